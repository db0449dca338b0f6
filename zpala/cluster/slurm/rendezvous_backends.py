"""The backends for nodes that use the rendezvous in the run directory, with or without a launcher's Slurm job.

These backends connect to no node, because a login machine may not reach the compute machines. Each node writes its
status into the rendezvous, and Slurm reports the state of its job.
"""

import re
import signal
import time
from collections import deque
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from zpala.cluster.plan import find_plan
from zpala.cluster.reconciler import NodeAction, ObservedNodeStatus, ProcessStage, SignalNode
from zpala.cluster.slurm.commands import Job, RunJobCache, SlurmClient, job_file
from zpala.cluster.slurm.job import FINAL_CODES, STARTS, JobRestartState, memory_advice, read_history, write_history
from zpala.cluster.slurm.script import PREPARES
from zpala.errors import (
    FINISHED_CODES,
    ConfigError,
    Error,
    ExitCode,
    NetworkError,
    RunDirectoryError,
    SlurmStateUnknown,
    SlurmUnanswered,
)
from zpala.gossip import codec
from zpala.gossip.hosts import Host
from zpala.gossip.membership import Liveness
from zpala.gossip.messages import Status
from zpala.gossip.phases import Phase
from zpala.runs.log_tailing import GrowingFile, last_lines
from zpala.runs.rendezvous import BEAT_S, VISIBLE_S, Rendezvous, RendezvousEntry, facts_of, hosts_of
from zpala.system.stdio import printable

# A job that waits for one of these reasons never starts by itself.
_BLOCKED = (
    "PartitionTimeLimit",
    "PartitionNodeLimit",
    "PartitionConfig",
    "BadConstraints",
    "DependencyNeverSatisfied",
    "PerJob",
    "JobHeldAdmin",
    "JobHoldMaxRequeue",
    "requeued held",
)
# Only a job that has run its node ends with one of these exit statuses.
_REPORTED = (ExitCode.STOPPED, ExitCode.TARGET_MISSED, ExitCode.NETWORK, ExitCode.NUMERICAL, ExitCode.OUTVOTED)
# Slurm writes one of these errors into the output of a job that exceeds its memory: without and with cgroups.
_OUT_OF_MEMORY = re.compile(r"error: .*(exceeded (\w+ )?memory limit|oom.kill event)", re.IGNORECASE)
_QUOTED_LINES = 10  # The error of the command "module" has several lines.


class RendezvousBackend:
    """Observes and stops a node that was started without ``zpala launch``, through the rendezvous files in ``run``."""

    poll_s = 2.0

    def __init__(self, run: Path, host: Host) -> None:
        self.host = host
        self._run = run
        self._rendezvous = Rendezvous(run)
        self._beat: tuple[int, int] | None = None  # the start number and heartbeat counter that were read last
        self._beat_at = 0.0

    def observe(self) -> ObservedNodeStatus:
        is_first = self._beat is None
        entry = self._entry()
        first_at = self._beat_at
        # Only a change of the heartbeat counter shows that the process is alive.
        while is_first and self._beat_at == first_at and self._silence_s(entry) < 2 * BEAT_S:
            time.sleep(0.2)
            entry = self._entry()
        if entry is None:
            return ObservedNodeStatus(ProcessStage.IDLE)
        silence_s = self._silence_s(entry)
        if entry.exit_code is not None or silence_s > VISIBLE_S:
            return ObservedNodeStatus(ProcessStage.ENDED, entry.exit_code)
        if silence_s >= 2 * BEAT_S:
            text = f"no heartbeat for {silence_s:.0f} s: it was killed, or its files arrive late"
            return ObservedNodeStatus(ProcessStage.TRAINING, failure=NetworkError(text))
        return _training(entry)

    def perform(self, action: NodeAction) -> None:
        """Writes a stop request file for the node, whatever the ``action``: this backend can do nothing else."""
        try:
            if (entry := self._entry()) is not None:
                self._rendezvous.request_stop(entry)
        except OSError as error:
            raise RunDirectoryError(
                f"can't write into {self._rendezvous.path} ({error.strerror}). Stopping a run needs a new file there."
            ) from None

    def close(self) -> None:
        pass

    def _entry(self) -> RendezvousEntry | None:
        try:
            entry = self._rendezvous.newest(self.host.rank)
        except OSError as error:
            raise NetworkError(f"can't read {self._rendezvous.path} ({error.strerror})") from None
        if entry is not None and (entry.start, entry.beat) != self._beat:
            self._beat = (entry.start, entry.beat)
            self._beat_at = time.monotonic()
        return entry

    def _silence_s(self, entry: RendezvousEntry | None) -> float:
        if entry is None or entry.exit_code is not None:
            return VISIBLE_S
        return time.monotonic() - self._beat_at


class SlurmBackend(RendezvousBackend):
    """Observes and stops one node's Slurm job, through Slurm's commands and the rendezvous files in ``run``."""

    def __init__(self, run: Path, host: Host, queue: RunJobCache) -> None:
        super().__init__(run, host)
        self.output: deque[str] = deque(maxlen=1000)  # lines of the job's output that have not been shown yet
        self._queue = queue
        self._output_file = GrowingFile(job_file(run, host.rank, ".out"))
        self._history = JobRestartState()

    def observe(self) -> ObservedNodeStatus:
        job, doubt = self._job()
        history = read_history(self._run, self.host.rank)
        if history != self._history:
            self._history = history
            self._queue.expect_change()
        self.output.extend(self._output_file.take_lines())
        if job is not None and not job.has_ended:
            return self._in_queue(job)
        if job is None or history.job not in ("", job.id):
            by_files = super().observe()
            if by_files.stage is ProcessStage.TRAINING and by_files.failure is None:  # Its heartbeat advances.
                return replace(by_files, job=printable(history.job))
        is_finished = False
        with suppress(OSError):
            is_finished = self._rendezvous.listing().is_finished()
        if doubt and not is_finished and (history.exit_code is None or isinstance(doubt, SlurmUnanswered)):
            raise doubt
        if job is not None and history.job not in ("", job.id):
            history = JobRestartState()
        observed_status = self._ended(job, history)
        if is_finished and observed_status.exit_code == ExitCode.STOPPED:  # It was queued when the run ended.
            return ObservedNodeStatus(ProcessStage.ENDED, ExitCode.FINISHED)
        if observed_status.exit_code not in FINISHED_CODES and self._lacked_memory(job, history):
            failure = Error(f"its job has needed more memory than Slurm had given it. {memory_advice(history)}")
            return replace(observed_status, exit_code=ExitCode.UNEXPECTED, failure=failure)
        return observed_status

    def perform(self, action: NodeAction) -> None:
        job, _ = self._job()
        if job is None or job.has_ended:
            super().perform(action)
        if job is None or job.has_ended or not isinstance(action, SignalNode):
            return
        slurm = self._queue.slurm
        try:
            if strays := set(self._queue.held(self.host.rank)) - {job.id}:
                slurm.call("scancel", *sorted(strays))
            if action.number == signal.SIGKILL:
                slurm.call("scancel", job.id)
            else:
                slurm.stop_job(job, self._rendezvous, self._entry())
        except NetworkError as error:
            if "permission denied" in str(error):
                raise Error(f"refused: {error}") from None
            raise
        finally:
            self._queue.forget()
        if not job.is_running:  # A queued job can't write its own history, and Slurm will soon forget it.
            with suppress(OSError):
                history = JobRestartState(job=job.id, exit_code=ExitCode.STOPPED, is_stopped=True)
                write_history(self._run, self.host.rank, history)

    def _job(self) -> tuple[Job | None, SlurmStateUnknown | None]:
        """Returns the node's Slurm job or None, and an error if Slurm can't tell whether the node has a job."""
        try:
            job = self._queue.by_rank().get(self.host.rank)
        except SlurmStateUnknown as doubt:
            return None, doubt
        if job is not None and job.state == "REVOKED":
            return None, SlurmStateUnknown(f"another cluster of the federation has taken its job {job.id}.")
        return job, None

    def _lacked_memory(self, job: Job | None, history: JobRestartState) -> bool:
        """Returns whether Slurm has killed the job for exceeding its memory limit.

        The job's output still shows this after Slurm has forgotten the job.
        """
        if history.is_stopped or history.exit_code in FINAL_CODES:  # The supervisor ended the job itself.
            return False
        if job is not None and job.state == "OUT_OF_MEMORY":
            return True
        output = self._last_output().rpartition(PREPARES)[2]
        return bool(history.job and _OUT_OF_MEMORY.search(output.rpartition(STARTS)[2]))

    def _last_output(self) -> str:
        return "\n".join(last_lines(job_file(self._run, self.host.rank, ".out")))

    def _failure_in_output(self) -> Error | None:
        """Returns the error that the Slurm job's output file shows, or None. It is for a job that saved no result."""
        _, announcement, output = self._last_output().rpartition(PREPARES)
        if "DUE TO TIME LIMIT" in output:
            return Error("its job was not requeued after its time limit. Repeat the command.", ExitCode.STOPPED)
        if not announcement or STARTS in output or "CANCELLED AT" in output:
            return None
        lines = [printable(line.strip()) for line in output.splitlines() if line.strip()]
        quote = " ".join(lines[-_QUOTED_LINES:]) or "none"
        return ConfigError(f"its job has ended before it started the node. Check --setup and --python. Output: {quote}")

    def _in_queue(self, job: Job) -> ObservedNodeStatus:
        if job.is_running or job.is_ending:
            entry = self._entry()
            observed_status = ObservedNodeStatus(ProcessStage.TRAINING, phase=Phase.LEAVING if job.is_ending else "")
            if entry and entry.job == job.id and entry.exit_code is None and job.is_running:
                observed_status = _training(entry)
            return replace(observed_status, job=job.id, machine=job.machine)
        failure = None
        if any(word in job.reason for word in _BLOCKED):
            failure = ConfigError(
                f"Slurm will not start its job as it is: {job.reason}. Stop the run, and repeat "
                "the command with other options in --slurm."
            )
        return ObservedNodeStatus(ProcessStage.QUEUED, failure=failure, job=job.id, reason=job.reason or job.state)

    def _ended(self, job: Job | None, history: JobRestartState) -> ObservedNodeStatus:
        """Returns the status of a node whose job has ended. ``job`` is None if squeue doesn't list one any more."""
        if history.exit_code is not None:
            failure = Error(printable(history.problem)) if history.problem else None
            return ObservedNodeStatus(ProcessStage.ENDED, history.exit_code, failure, job=printable(history.job))
        may_have_failed = job is None or (job.state in ("FAILED", "TIMEOUT") and job.exit_code not in _REPORTED)
        if may_have_failed and (failure := self._failure_in_output()):
            return ObservedNodeStatus(ProcessStage.ENDED, failure.exit_code, failure, job=job.id if job else "")
        if job is None:
            return (
                ObservedNodeStatus(ProcessStage.ENDED, ExitCode.STOPPED)
                if history.job
                else ObservedNodeStatus(ProcessStage.IDLE)
            )
        observed_status = ObservedNodeStatus(ProcessStage.ENDED, job.exit_code or None, job=job.id, machine=job.machine)
        if job.state == "COMPLETED":  # Its history file may not be visible yet.
            return replace(observed_status, exit_code=ExitCode.FINISHED)
        if not job.has_failed:
            return replace(observed_status, exit_code=ExitCode.STOPPED)
        if history.job or job.state != "FAILED" or job.exit_code in _REPORTED:
            return observed_status
        output = job_file(self._run, self.host.rank, ".out")
        failure = RunDirectoryError(
            f"its job has failed before it wrote into the run directory ({job.reason}). All "
            "machines must share that directory and this Python, and the quota must have room. "
            f"Any output is in {output.parent}."
        )
        return replace(observed_status, exit_code=ExitCode.USAGE, failure=failure)


def _training(entry: RendezvousEntry) -> ObservedNodeStatus:
    """Returns the observed status of a live process, with the ``Status`` from its rendezvous ``entry``."""
    status = None
    with suppress(codec.ProtocolError):
        status = codec.decode_down(bytes.fromhex(entry.status)) if entry.answers else None
    machine = printable(entry.machine)
    if not isinstance(status, Status):
        phase = Phase.LEAVING if entry.cluster_env_steps and not entry.answers else ""
        return ObservedNodeStatus(ProcessStage.TRAINING, phase=phase, machine=machine)
    # Membership is elastic here, so only the live nodes count as peers.
    live = tuple(peer for peer in status.peers if peer.liveness == Liveness.ALIVE)
    status = replace(status, peers=live)
    return ObservedNodeStatus(ProcessStage.TRAINING, phase=status.reported_state.phase, status=status, machine=machine)


def queue_of(run: Path) -> RunJobCache:
    """Returns a cache of ``run``'s jobs on the Slurm cluster it was submitted to, or else on this shell's cluster."""
    with suppress(RunDirectoryError):  # A copy of a run has no jobs.
        if (plan := find_plan(run)) is not None and plan.site is not None:
            return RunJobCache(run, SlurmClient(plan.site))
    return RunJobCache(run, SlurmClient.of_this_shell())


class RendezvousBackends:
    """Holds one backend per rank, for a run whose nodes rendezvous in the directory ``run``. ``update`` adds more."""

    def __init__(self, run: Path) -> None:
        self.nodes: list[RendezvousBackend] = []
        self._run = run
        self._queue = queue_of(run)

    def update(self) -> list[RendezvousBackend]:
        """Adds backends for nodes that were submitted or started since the last call, and returns all backends."""
        facts = facts_of(self._run)
        submitted = set(range(facts.nodes if facts else 0))
        if submitted:  # An earlier command may have submitted more.
            with suppress(SlurmStateUnknown):  # The backends report this error.
                submitted |= self._queue.living().keys()
        started: set[int] = set()
        with suppress(OSError):
            started = set(Rendezvous(self._run).listing().starts)
        for host in hosts_of((), 1 + max([0, *submitted, *started]))[len(self.nodes) :]:
            if host.rank in submitted:
                self.nodes.append(SlurmBackend(self._run, host, self._queue))
            else:
                self.nodes.append(RendezvousBackend(self._run, host))
        return self.nodes
