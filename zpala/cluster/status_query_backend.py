"""The backend of ``zpala status`` and ``zpala stop`` for a node that another command has started.

It queries the node's status on the node's port. The node's directory, if there is one, shows whether an unresponsive
node is starting or finishing, and how a process has ended.
"""

import platform
from pathlib import Path

from zpala.cluster.reconciler import NodeAction, ObservedNodeStatus, ProcessStage
from zpala.errors import Error, NetworkError, RunDirectoryError
from zpala.gossip.hosts import Host
from zpala.gossip.messages import Status
from zpala.gossip.phases import Phase
from zpala.runs.directory import STOP_REQUEST, write_atomically
from zpala.runs.process_status import ProcessStatus, read_process_facts
from zpala.transport.status_client import NoReplyReason, StatusReply, ask_node, probe
from zpala.transport.token import Credential

POLL_S = 0.2


class NodeAbsent(NetworkError):
    """No node listens on the expected port, and no files explain why."""


class StatusQueryBackend:
    """Observes and stops the node ``host`` through its TCP port, and through its ``directory`` if that is known.

    ``launched`` says that ``zpala launch`` has started the run, so a node without files has not started yet.
    """

    poll_s = POLL_S

    def __init__(
        self, host: Host, directory: Path | None, key: Credential | None, answer_s: float, *, launched: bool = False
    ) -> None:
        self.host = host
        self._directory = directory
        self._key = key
        self._answer_s = answer_s
        self._launched = launched
        self._is_stopping = False
        self._has_left_file = False
        self._awaits_exit_code = False  # The node's files had no exit status when it was told to stop.
        self._last_probe: StatusReply | None = None

    def observe(self) -> ObservedNodeStatus:
        self.poll_s = POLL_S
        facts = self._facts()
        if facts is None and self._launched:
            return ObservedNodeStatus(ProcessStage.IDLE)
        if facts is not None and facts.alive and _is_silent(facts):
            return ObservedNodeStatus(ProcessStage.TRAINING, phase=Phase.LEAVING if facts.reason else "")
        # Another program may have the port of an ended node. Files from elsewhere may be outdated.
        is_current = facts is not None and (self._launched or self._awaits_exit_code or facts.host == platform.node())
        if facts is not None and is_current and facts.exit_code is not None:
            return ObservedNodeStatus(ProcessStage.ENDED, facts.exit_code)
        if self._has_left_file and facts is not None and not _is_silent(facts):
            self._stop()  # The node has begun to answer, and may not have seen the stop request file.
        if self._is_stopping:
            return self._while_stopping()
        answer = ask_node(self.host, self._key, self._answer_s)
        if (status := answer.status) is not None:
            if facts is not None and is_current and _is_replaced(facts, status):
                return ObservedNodeStatus(ProcessStage.ENDED)
            phase = status.reported_state.phase
            return ObservedNodeStatus(
                ProcessStage.TRAINING, phase=phase, status=status, round_trip_s=answer.round_trip_s
            )
        return self._without_answer(answer, self._facts())  # It may have ended meanwhile.

    def _while_stopping(self) -> ObservedNodeStatus:
        """Observes a node that was told to stop. It no longer answers, but its port stays open until it exits.

        A port forwarder may still accept connections after the node has exited. The exit is then visible only as the
        closing of a connection that was open at that moment. So the port is probed without pauses, and an exit that was
        seen once is remembered.
        """
        if self._last_probe is None or not self._last_probe.is_absent:
            self._last_probe = probe(self.host)
        if (answer := self._last_probe) is None:
            self.poll_s = 0.001  # The probe itself waits.
            return ObservedNodeStatus(ProcessStage.TRAINING, phase=Phase.LEAVING)
        if answer.is_absent:
            return ObservedNodeStatus(ProcessStage.ENDED)
        # A container's name and address may vanish when its node ends, but a network failure looks the same.
        raise NetworkError(f"it has accepted the request to stop, but its end was not seen: {answer.advice}")

    def _without_answer(self, answer: StatusReply, facts: ProcessStatus | None) -> ObservedNodeStatus:
        """Infers an unresponsive node's status from its run.json (``facts``), or raises NetworkError if it can't."""
        error_type = NodeAbsent if answer.is_absent else NetworkError
        error = error_type(f"{answer.problem}: {answer.advice}")
        if facts is None:
            raise error
        if facts.alive and (answer.is_absent or facts.reason):
            return ObservedNodeStatus(ProcessStage.TRAINING, phase=Phase.LEAVING)
        if facts.exit_code is not None:
            return ObservedNodeStatus(ProcessStage.ENDED, facts.exit_code)
        has_no_keys = self._launched and self._key is None  # The keys are deleted when a launch ends.
        if facts.host != platform.node() and self.host.address.startswith("127."):
            raise NetworkError(
                f"it was started on {facts.host}, and only programs there can connect to it: run this command there"
            )
        if answer.is_absent or (has_no_keys and not facts.alive):
            return ObservedNodeStatus(ProcessStage.ENDED)
        raise error

    def perform(self, action: NodeAction) -> None:
        """Asks the node to stop, whatever the ``action``: this backend can do nothing else."""
        self._stop()

    def _stop(self) -> None:
        facts = self._facts()
        self._has_left_file = False
        if self._directory is not None and facts and facts.alive and _is_silent(facts):
            try:
                write_atomically(self._directory / STOP_REQUEST, "")
            except OSError as error:
                text = f"can't write into {self._directory} ({error.strerror}). Send it SIGTERM."
                raise RunDirectoryError(text) from None
            self._has_left_file = True
        else:
            answer = ask_node(self.host, self._key, self._answer_s, stop=self._run_id())
            if answer.problem is NoReplyReason.REJECTED:
                raise Error(f"refused: {answer.advice}")
            if answer.problem is not None:
                raise NetworkError(f"{answer.problem}: {answer.advice}")
        self._is_stopping = True
        self._awaits_exit_code = facts is not None and facts.exit_code is None

    def close(self) -> None:
        pass

    def _facts(self) -> ProcessStatus | None:
        return None if self._directory is None else read_process_facts(self._directory)

    def _run_id(self) -> bytes:
        """Returns the run id that a stop request must name, so that it can't stop another run. b"" matches any run."""
        if self._directory is None:
            return b""
        own = self._facts()
        if own is not None and own.alive:  # The node's live process has locked the directory.
            return b""
        nodes = filter(None, map(read_process_facts, self._directory.parent.glob("*/")))
        known = [facts for facts in nodes if facts.run]
        return bytes.fromhex(max(known, key=lambda facts: facts.started).run) if known else bytes(8)


def _is_replaced(facts: ProcessStatus, status: Status) -> bool:
    """Returns whether the node's process (``facts``) has ended, and a node of another run answers on its port."""
    return not facts.alive and bool(facts.run and status.run_id) and facts.run != status.run_id.hex()


def _is_silent(facts: ProcessStatus) -> bool:
    """Returns whether a node can't answer queries, because it is starting its environments or has ended training."""
    return not facts.answers or facts.reason is not None
