"""The start of a run, and joining it later. This module runs in the proxy thread.

Nodes wait until enough of them are connected. Then the node with the highest version starts the run; in a tie, the
lowest rank does. That node gives the run its id and its parameters. A new node has version 0, so a checkpoint
always wins over new parameters. All other nodes join the run, at its start as well as later: they load the
parameters and the optimiser state of a node that is training, the *donor*.

A training node may have to *rejoin*, that is, replace its state with a peer's. This happens when it is outvoted or its
model is outdated; see ``plausibility``. It also happens when two runs have begun at the same time, because some nodes
were not connected yet; then the younger run joins the older one. During a rejoin, the learner continues without
waiting for peers. If no peer can send its state, the node keeps its own.
"""

import math
import re
from collections import Counter
from collections.abc import Sequence

from zpala.errors import ExitCode
from zpala.gossip.absences import Absences
from zpala.gossip.events import StartTraining
from zpala.gossip.heartbeats import ProcessTable
from zpala.gossip.hosts import Host, labels_of
from zpala.gossip.membership import LocalNodeState, Member
from zpala.gossip.messages import ABSENCES_MAX, ProcessEntry, TrainingStateData, VerdictState
from zpala.gossip.phases import ACTIVE, COPYING, LEARNING, Phase, PhaseTrigger
from zpala.gossip.protocol_arguments import PriorTraining
from zpala.gossip.run_clock import RunClock
from zpala.gossip.state_transfer import Donor, Joiner

# A node looks for a running cluster for at least this time, unless all nodes are connected.
DISCOVER_S = 1.5
MISSING_SHOWN = 10  # The largest number of node names in one log line.
# After this many failed transfers, a rejoining node keeps its own state.
REJOIN_FAILURES = 3
RUN_ID_PATTERN = re.compile("[0-9a-f]{16}")
# Once a node has trained for this time plus ``ClusterSpec.start_limit_s``, it no longer switches to another run.
YOUNG_S = 30.0
# If the node that has started a run dies before it is copied, the others start anew within this share of the budget.
RESTART_SHARE_MAX = 0.01


def run_to_join(peers: Sequence[Member]) -> bytes:
    """Returns the id of the run that most peers are active in, or b"" if there is none. The smallest id wins a tie."""
    counts = Counter(peer.run_id for peer in peers if peer.reported_state.phase in ACTIVE)
    return min(counts, key=lambda run_id: (-counts[run_id], run_id), default=b"")


def leads(rank: int, version: int, seen: Sequence[ProcessEntry]) -> bool:
    """Returns whether the node ``rank`` is the leader that starts the run. ``seen`` lists the other live nodes.

    All of them must still be waiting. The node with the highest model version leads; in a tie, the lowest rank does.
    A node whose checkpoint is implausible doesn't compete.
    """
    if any(node.phase != Phase.WAITING for node in seen):
        return False
    return all((-version, rank) < (-node.version, node.rank) for node in seen if node.standing.verdict.is_trusted)


class Startup:
    """Takes a node from the phase WAITING to RUNNING, by starting a run or joining one."""

    def __init__(
        self,
        node: LocalNodeState,
        known: ProcessTable,
        clock: RunClock,
        joiner: Joiner,
        donor: Donor,
        absences: Absences,
        new_run_id: bytes,
        history: PriorTraining,
        start_limit_s: float,
    ) -> None:
        self._node = node
        self._settings = node.settings
        self._known = known
        self._clock = clock
        self._joiner = joiner
        self._donor = donor
        self._absences = absences
        # The run gets this id if this node starts it.
        self._own_run_id = new_run_id if history.resumed is None else history.resumed.run_id
        self._history = history
        # Two runs may discover each other only after a slowly starting node that links them has come up.
        self._young_s = YOUNG_S + start_limit_s
        self._predecessor_noticed = False
        # The donor of the current rejoin. None means any peer.
        self._source: Member | None = None
        self._failures_before = 0  # The count of failed transfers when ``rejoin`` was called.
        self._lost_run_id = b""  # The run whose donors have all gone while this node was JOINING.
        self._saw_start = False  # Whether no donor had made an update when this node began to join.
        self._may_replace_lost_run = True

    def deadline(self, now: float) -> float:
        if self._node.phase in COPYING:
            return self._joiner.give_up_at
        if self._node.phase is not Phase.WAITING:
            return math.inf
        limits_s = (DISCOVER_S, self._settings.start_timeout_s)
        ends = (self._node.since + limit_s for limit_s in limits_s)
        return min((end for end in ends if end > now), default=math.inf)

    def step(self, now: float) -> None:
        """Advances this node towards the phase RUNNING, unless the learner is loading or copying a training state."""
        self._report_earlier_training()
        if self._joiner.arrived or self._donor.capturing:
            return
        if self._node.phase is Phase.REJOINING:
            self._join_again(now)
        elif self._node.phase is Phase.WAITING:
            self._look_for_run(now)
        elif self._node.phase is Phase.JOINING:
            self._join(now)
        elif self._node.standing.verdict.state is VerdictState.OUTVOTED:
            self._repair(now)

    # ---- waiting ---------------------------------------------------------------------------------

    def _look_for_run(self, now: float) -> None:
        """Joins the run of other nodes, or starts one if none exists and enough nodes wait."""
        node = self._node
        peers = [peer for peer in node.members if peer.live and peer.established]
        distant = [entry for entry in self._known.detector.others(now) if entry.phase == Phase.WAITING]
        seen = [peer.entry for peer in peers] + distant
        run_id = run_to_join(peers)
        if run_id and not self._history.may_join(run_id):
            node.fail(
                ExitCode.NETWORK,
                f"the other nodes are in run {run_id.hex()}, and this node's checkpoint is of run "
                f"{self._own_run_id.hex()}. Joining would replace what it has learned. "
                "Stop the others and resume all together. Or, to join them, start this node with "
                "--resume never, and another --run-dir if it has one.",
            )
        elif run_id:
            node.out.log("info", f"joining run {run_id.hex()}")
            node.run_id = run_id
            self._clock.join_run()
            self._saw_start = not any(peer.updates for peer in peers)
            node.fire(PhaseTrigger.RUN_FOUND, now)
        elif self._lost_run_id and (reason := self._finish_reason_of(self._lost_run_id)):
            node.finish_reason = reason
        elif not self._may_start(len(seen) + 1):
            self._give_up_if_due(now)
        elif not node.standing.verdict.is_trusted:
            return  # Another node starts the run.
        elif self._has_enough_nodes(len(seen) + 1, now) and leads(node.rank, node.version, seen):
            connected = {node.rank, *(peer.rank for peer in seen)}
            missing = [host for host in self._expected() if host.rank not in connected]
            # Distant nodes may already be in a run that the nodes in between haven't found yet, so dial them first.
            if undialled := {host.rank for host in missing if host.rank not in node.members}:
                node.sought |= undialled
                return
            if self._settings.require_first_node and node.hosts[0] in missing:
                self._wait_for_first_node(now)
                return
            is_unexpected = self._settings.wait_for == "all" and not node.hosts.is_rendezvous
            without = f" without {labels_of(missing)}" if missing else ""
            without += self._causes_of(missing)
            node.out.log(
                "warning" if missing and is_unexpected else "info", f"starting run {self._own_run_id.hex()}{without}"
            )
            # The state is captured now, so that the others get it even if the first update is slow.
            self._donor.capture()

    def _wait_for_first_node(self, now: float) -> None:
        """Fails once the start timeout has passed, because this node must not start a run without the first one."""
        node = self._node
        limit_s = self._settings.start_timeout_s
        if now >= node.since + limit_s:
            node.fail(
                ExitCode.NETWORK,
                f"found neither a run nor the first node, {node.hosts[0].label}, within {limit_s:g} s, and "
                f"gossip.require_first_node forbids a start without it{self._causes_of([node.hosts[0]])}. "
                "Unless the run has ended, read that node's log.",
            )

    def _causes_of(self, missing: Sequence[Host]) -> str:
        """Returns a clause for each of the first ``missing`` nodes whose cause is known, to append to a sentence."""
        absences = [absence for host in missing if (absence := self._absences.recorded(host.rank))]
        return "".join(f"; {absence.text}" for absence in absences[:ABSENCES_MAX])

    def _finish_reason_of(self, run_id: bytes) -> str:
        """Returns why the run has ended according to any peer, even one that has left, or "" if none has said so."""
        reasons = (peer.reported_state.finish_reason for peer in self._node.members if peer.run_id == run_id)
        return next(filter(None, reasons), "")

    def _may_start(self, connected: int) -> bool:
        """Returns False while starting would spend the budget of a run again whose model an absent node may have.

        A node that has lost its donors may start if it has a checkpoint of their run, if that run had only just begun,
        or if all nodes are back.
        """
        return self._may_replace_lost_run or connected >= len(self._expected())

    def _give_up_if_due(self, now: float) -> None:
        node = self._node
        if now >= node.since + self._settings.start_timeout_s:
            node.fail(
                ExitCode.NETWORK,
                f"this node lost the other nodes of run {self._lost_run_id.hex()} before it had copied their "
                f"model, and they did not come back within {self._settings.start_timeout_s:g} s"
                f"{self._causes_of(self._expected())}. This node has not trained. "
                "Resume the other nodes, and then start this one again.",
            )

    def _has_enough_nodes(self, connected: int, now: float) -> bool:
        """Returns whether the run can start with ``connected`` nodes, this one included."""
        node = self._node
        wait_for = self._settings.wait_for
        expected = len(self._expected())
        if wait_for != "all":  # With a rendezvous, more nodes may still come.
            expected = max(expected, min(wait_for, len(node.hosts)))
        if connected >= expected:
            return True
        if node.hosts.awaits_peer and connected == 1:
            return False
        if now < max(node.since + DISCOVER_S, node.unknown_until) or node.members.is_searching(now):
            return False  # A run may be under way.
        if wait_for != "all" and connected >= wait_for:
            return True
        return now >= node.since + self._settings.start_timeout_s

    def _expected(self) -> list[Host]:
        hosts = self._node.hosts
        return [host for host in hosts if hosts.is_present(host.rank)]

    def captured(self, version: int, now: float) -> None:
        """Starts the run if this node is WAITING, now that the learner has copied its state for joining nodes."""
        if self._node.phase is Phase.REJOINING:
            self._donor.withdraw()  # The capture was requested before this node began to rejoin.
        elif self._node.fire(PhaseTrigger.RUN_STARTED, now):
            self._node.run_id = self._own_run_id
            self._clock.start_run(now)
            self._node.version = self._node.first_version = version
            self._node.out.learner(StartTraining())

    # ---- joining ---------------------------------------------------------------------------------

    def _join(self, now: float) -> None:
        node = self._node
        if donors := self._donors():
            self._joiner.advance(donors, now)
            return
        if any(member.established for member in node.live()):
            self._joiner.reset()
            return  # The faulty neighbours will be repaired, or will leave and get substitutes.
        if not self._finish_reason_of(node.run_id):
            node.out.log("warning", "no other node of the run is connected any more: waiting again")
        has_just_begun = self._saw_start and self._known.fraction <= RESTART_SHARE_MAX
        self._may_replace_lost_run = has_just_begun or node.run_id == self._own_run_id
        self._lost_run_id = node.run_id
        self._joiner.reset()
        node.run_id = b""
        node.fire(PhaseTrigger.DONORS_LOST, now)

    def _report_earlier_training(self) -> None:
        """Warns if this node joins a run in which its rank has trained before, without resuming from a checkpoint.

        The node fails instead if the user has asked for a new run.
        """
        node = self._node
        if self._predecessor_noticed or not self._known.has_predecessor or node.run_id in (b"", self._own_run_id):
            return
        self._predecessor_noticed = True
        donor_names = [node.name(member) for member in self._donors()[:MISSING_SHOWN]]
        names = ", ".join(donor_names) or "other nodes"
        fact = f"run {node.run_id.hex()}, in which this node has trained before, is still running on {names}"
        advice = "For a new run, stop all nodes with zpala stop, and start them with --resume never"
        if self._history.starts_anew:
            node.fail(
                ExitCode.NETWORK,
                f"{fact}. {advice}. To rejoin the old run, add --run-dir with its directory, and --resume auto.",
            )
        else:
            node.out.log(
                "warning", f"{fact}: this node continues with the model and the env_steps of that run. {advice}"
            )

    def _donors(self) -> list[Member]:
        """Returns the connected peers that can send their training state. Pure data collectors are only a fallback."""
        connected = [member for member in self._node.live() if member.established and not member.verdict.is_faulty]
        return [member for member in connected if member.learns] or connected

    def state_loaded(self, state: TrainingStateData, now: float) -> None:
        """Enters RUNNING once the learner has loaded a peer's training state, and serves it to joining nodes."""
        node = self._node
        self._joiner.reset()
        self._donor.hold(state, self._joiner.extra_state, now)
        self._known.merge(state.processes, state.run_id, now)
        node.donor_return = state.model_return
        node.copied_at = now
        self._report_earlier_training()
        if node.phase is Phase.JOINING:
            node.version = node.first_version = state.version
            node.out.learner(StartTraining())
        else:
            node.version = max(node.version, state.version)  # A learner's version never falls.
        node.fire(PhaseTrigger.STATE_LOADED, now)

    # ---- joining again ---------------------------------------------------------------------------

    def rejoin(self, source: Member | None, now: float) -> None:
        """Begins to replace this running node's training state with that of ``source``, or of any peer if None."""
        self._source = source
        self._failures_before = self._node.counters["adoption_failures"]
        self._donor.withdraw()
        self._node.fire(PhaseTrigger.STATE_OUTDATED, now)

    def _repair(self, now: float) -> None:
        """Begins to replace this outvoted node's state, as soon as a neighbour can send a plausible one."""
        if self._node.is_learning and self._donors():
            self._node.counters["rejoins"] += 1
            self.rejoin(None, now)

    def yields_to_run(self, run: str, now: float) -> bool:
        """Joins a peer's run and returns True, if the peer's run began slightly before this node's run.

        A node never leaves a run that it has resumed, or in which it has trained for longer than ``YOUNG_S`` plus
        ``ClusterSpec.start_limit_s``. It never joins a much older run, which is probably a leftover. ``run`` is the
        peer's run id in hex digits.
        """
        node = self._node
        young = node.phase in LEARNING and now - node.since < self._young_s
        if not young or not RUN_ID_PATTERN.fullmatch(run) or run >= node.run_id.hex():
            return False
        older_s = int.from_bytes(node.run_id[:4]) - int(run[:8], 16)
        if older_s > self._settings.start_timeout_s + self._young_s or not self._history.may_join(bytes.fromhex(run)):
            return False
        node.out.log("info", f"two runs have begun at the same time: joining {run}")
        node.run_id = bytes.fromhex(run)
        self._clock.join_run()
        self.rejoin(None, now)
        return True

    def _join_again(self, now: float) -> None:
        """Advances the download of a peer's training state while REJOINING, or gives up if no peer can send one."""
        donors = [donor for donor in self._donors() if self._source in (None, donor)]
        failures = self._node.counters["adoption_failures"] - self._failures_before
        if failures < REJOIN_FAILURES and donors:
            self._joiner.advance(donors, now)
        elif failures >= REJOIN_FAILURES or self._source is not None or now > self._node.since + self._settings.dead_s:
            self._node.out.log("warning", "no other node can send its state: keeping this node's own")
            self.stay(now)

    def stay(self, now: float) -> None:
        """Cancels the download of a peer's training state in the phase REJOINING, so that this node keeps its own."""
        if self._node.fire(PhaseTrigger.COPY_CANCELLED, now):
            self._joiner.reset()
