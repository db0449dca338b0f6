"""The plausibility rule: a value is implausible if it is far above what the majority of the nodes has shown.

This module runs in the proxy thread. The rule protects against faults, not against attackers, so each node measures
its own ``Magnitudes`` and judges itself. It does so for every snapshot, before a peer can get that snapshot. The
process table relays each node's largest magnitudes and its ``Verdict``, so all nodes know both in any topology::

    plausible --> SUSPECTED   Half of the nodes have shown far less. The node stops averaging at once.
    SUSPECTED --> plausible   The others have caught up, as in a warm-up or a curriculum, or have died.
    SUSPECTED --> OUTVOTED    The others have trained on, and still show far less. The node copies a peer's state.
    OUTVOTED  --> REPAIRED    It has loaded that state. This counts as a strike.
    SUSPECTED --> ENDED       It is outvoted for the third time without a healthy spell, and exits.
    SUSPECTED --> DISPUTED    The vote is tied, as always with two nodes. The node trains on without averaging.

In a tie, the node's own past decides: after a sudden jump, it copies a peer's state. A tie never ends a node.
Neither does a value that may follow the node's own step count, before the majority has made as many steps.

Only the learning rate and the model are evidence. Rewards and observations are not; see ``extremes``.

Two healthy models may also be too far apart to average, after a sleep or a partition. ``UsualDistance`` applies the
rule to the distance of an exchange. The outdated side then copies the other, without a strike.
"""

import math
import statistics
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from zpala.errors import ExitCode
from zpala.gossip.extremes import find_record, has_seen_similar
from zpala.gossip.failure_detector import FailureDetector
from zpala.gossip.magnitudes import largest
from zpala.gossip.membership import LocalNodeState
from zpala.gossip.messages import (
    NO_MAGNITUDES,
    UNKNOWN_RETURN,
    Extremes,
    Magnitudes,
    ProcessEntry,
    Verdict,
    VerdictState,
)
from zpala.gossip.phases import EXITING, Phase
from zpala.gossip.protocol_arguments import PriorTraining

# A magnitude is far above another if it exceeds it by this factor. The first that does is named as the evidence.
FACTORS = Magnitudes(learning_rate=10.0, step=10.0, parameters=10.0, statistics=100.0)
# A value that follows a node's own step count ends it only after its peers have made this many more env_steps.
CONFIRMING_ENV_STEPS = 512
# Models that have been trained apart may differ in these magnitudes, so they cause no dispute.
OF_MODELS = ("step", "parameters", "statistics")
# A node's steps count as at least this fraction of its parameters. Without rewards, they may be nearly 0 for long.
STEP_FLOOR = 0.005
# A node with this many times fewer env_steps votes only on sudden jumps, because it has not seen what grows slowly.
SENIORITY = 10
STRIKES_MAX = 3
HEALTHY_UPDATES = 200  # A node's strikes expire after this many updates without another.

DISTANCE_FACTOR = 5.0  # Two models are far apart at this multiple of the usual distance.
DISTANCES_KEPT = 16
FIRST_DISTANCE = 0.02  # The usual distance before the first exchange.
# A model is behind if the other has made this many times more updates since they last met, and at least the minimum.
BEHIND_FACTOR = 5
BEHIND_UPDATES_MIN = 32
# After an absence, this factor is enough. The updates that a waking node may make before it reconnects don't count.
ABSENT_FACTOR = 2
WAKING_UPDATES = 16
UNRELATED_DISTANCE = 0.5  # Beyond this relative distance, the average of two models may be worse than both.
DISTANCE = "distance"  # The ``Verdict.magnitude`` of a node whose model was outdated at the end of the run.

_DESCRIPTIONS = {
    "learning_rate": "its learning rate is",
    "step": "an update has changed its parameters by",
    "parameters": "its parameters have the size",
    "statistics": "its running statistics have the size",
}
_NOTICES = {
    "reward": "its episodes don't count for the run's return and targets, and another node evaluates and decides",
    "observation": "such observations stay out of the running statistics",
}
VOTING_SWITCH = "The setting gossip.voting=false turns this check off"
_CONSEQUENCES = {
    VerdictState.SUSPECTED: ("is suspected of a fault", "It doesn't average or write checkpoints"),
    VerdictState.DISPUTED: ("is unlike its peers", "No majority says which side is right, so it doesn't average"),
    VerdictState.OUTVOTED: ("is outvoted", "Its model is discarded for a copy of a peer's"),
    VerdictState.REPAIRED: ("was outvoted", "It has continued with a copy of a peer's model"),
    VerdictState.ENDED: (f"was outvoted {STRIKES_MAX} times in a row", "It has left the run"),
}


def describe(name: str, verdict: Verdict) -> str:
    """Returns the verdict on the node ``name`` for the user: the evidence, and what was done. It has no full stop."""
    if verdict.state is VerdictState.PLAUSIBLE:
        return ""
    if verdict.state is VerdictState.UNUSUAL:
        return (
            f"{name} has seen {verdict.magnitude}s of size {verdict.value:.3g}, and the other nodes at most "
            f"{verdict.usual:.3g}. That is a discovery, or a different simulator. All steps are used, but until a peer "
            f"sees similar values, {_NOTICES[verdict.magnitude]}. {VOTING_SWITCH}"
        )
    if verdict.magnitude not in _DESCRIPTIONS:
        return f"{name} had an outdated model at the end of the run, and was left out of the final average"
    finding, consequence = _CONSEQUENCES[verdict.state]
    evidence = f"{_DESCRIPTIONS[verdict.magnitude]} {verdict.value:.3g}, against at most {verdict.usual:.3g} elsewhere"
    return f"{name} {finding}: {evidence}. {consequence}. {VOTING_SWITCH}"


class Voter(NamedTuple):
    """Another node with its largest magnitudes. ``experience`` is its env_steps, or before the start its version."""

    rank: int
    peaks: Magnitudes
    experience: int


class Evidence(NamedTuple):
    """One magnitude of this node that is far above that of at least half of the nodes."""

    magnitude: str
    value: float
    usual: float  # the largest value among the nodes ``against``
    against: list[Voter]
    nodes: int  # the number of nodes that vote, including this one
    is_sudden: bool  # whether the value is also far above this node's own earlier values

    @property
    def has_majority(self) -> bool:
        return 2 * len(self.against) > self.nodes


def _tolerated(peaks: Magnitudes, index: int) -> float:
    """Returns the largest value of a magnitude that is not far above ``peaks``."""
    if peaks[index] and Magnitudes._fields[index] == "step":
        return FACTORS.step * max(peaks.step, STEP_FLOOR * peaks.parameters)
    tolerated: float = FACTORS[index] * peaks[index]
    return tolerated


def _limit(voters: list[Voter], index: int) -> float:
    """Returns the largest value of a magnitude that is plausible if all ``voters`` vote; 0 if none has shown one."""
    limits = [_tolerated(voter.peaks, index) for voter in voters if voter.peaks[index]]
    return statistics.median_low(limits) if limits else 0.0


def find_evidence(values: Magnitudes, past: Magnitudes, experience: int, voters: list[Voter]) -> list[Evidence]:
    """Applies the rule to a node's new ``values``. ``past`` has its largest plausible ones. A 0 is no measurement."""
    evidence = []
    for index, (magnitude, value) in enumerate(zip(Magnitudes._fields, values, strict=True)):
        if not value:
            continue
        is_sudden = 0.0 < _tolerated(past, index) < value
        voting = [voter for voter in voters if is_sudden or SENIORITY * voter.experience >= experience]
        voting = [voter for voter in voting if voter.peaks[index]]
        against = [voter for voter in voting if _tolerated(voter.peaks, index) < value]
        nodes = len(voting) + 1
        if 2 * len(against) >= nodes:
            usual = max(voter.peaks[index] for voter in against)
            evidence.append(Evidence(magnitude, value, usual, against, nodes, is_sudden))
    return evidence


def _grown(entry: ProcessEntry, version: int) -> Voter:
    """Returns the vote of a checkpoint on one of ``version``, whose sizes may have grown with every further update."""
    growth = max(1.0, version / max(1, entry.version))
    return Voter(entry.rank, Magnitudes._make(growth * peak for peak in entry.standing.peaks), entry.version)


class Plausibility:
    """Judges this node's magnitudes, keeps ``LocalNodeState.standing`` up to date, and logs all nodes' verdicts."""

    def __init__(
        self, node: LocalNodeState, detector: FailureDetector, history: PriorTraining, *, shares_schedule: bool
    ) -> None:
        self.verdicts: list[tuple[int, Verdict]] = []  # the notices and verdicts of all ranks, including this node's
        self._node = node
        self._detector = detector
        # A fast node may reach a new phase of a curriculum or schedule first, which changes these magnitudes.
        self._of_progress = ("statistics",) if shares_schedule else ("statistics", "learning_rate")
        self._onset_env_steps = 0  # this node's env_steps when it was last suspected without having a strike
        self._accepted = NO_MAGNITUDES  # the largest values that were plausible
        self._pending = history.magnitudes  # the largest values since then
        # A converged model rarely makes the large steps that it made at first. So this node also votes with the largest
        # step from before it started, which it takes from its checkpoint and from the peers that it joins.
        self._earlier_step = history.largest_step
        self._latest = NO_MAGNITUDES
        # Peers see these values until the strikes expire. So an event that is frequent on most nodes becomes usual.
        self._rejected = NO_MAGNITUDES
        self._limits = (0.0,) * len(FACTORS)  # Values up to these wait for the next heartbeat.
        self._record = Verdict()  # the verdict while there is no evidence
        self._struck_at_update = 0
        self._suspected_at = 0.0
        self._env_steps_then: dict[int, int] = {}  # each voter's env_steps when the suspicion began
        self._logged: dict[int, tuple[int, int, bool, bool]] = {}
        self._unusual_since: dict[tuple[int, str], float] = {}  # by rank and field; infinite once it has been logged
        self._set(self._record)

    @property
    def largest_step(self) -> float:
        """The largest plausible step of the run, as far as this node knows it."""
        return max(self._earlier_step, self._accepted.step)

    def observe(self, magnitudes: Magnitudes, now: float) -> None:
        """Records new measurements. Unless one is unusually large, judging them can wait for the next heartbeat."""
        self._pending = largest(self._pending, magnitudes)
        self._latest = Magnitudes._make(new or old for new, old in zip(magnitudes, self._latest, strict=True))
        if any(value > limit for value, limit in zip(magnitudes, self._limits, strict=True)):
            self.judge(now)

    def judge(self, now: float) -> None:
        """Updates the verdict on this node."""
        node = self._node
        verdict = node.standing.verdict
        is_final = verdict.state is VerdictState.ENDED or verdict.magnitude == DISTANCE
        if is_final or node.phase in EXITING or not (node.settings.enabled and node.settings.voting):
            return
        if node.phase is Phase.WAITING:
            self._judge_checkpoint(now)
            return
        if not node.committed:
            return
        voters = self._voters(now)
        self._limits = tuple(_limit(voters, index) for index in range(len(FACTORS)))
        found = find_evidence(self._pending, self._accepted, node.progress.env_steps, voters)
        decisive = [evidence for evidence in found if evidence.has_majority or evidence.is_sudden]
        tied = [evidence for evidence in found if evidence.magnitude not in OF_MODELS]
        if not (decisive or tied):
            self._accept()
        elif verdict.state is not VerdictState.OUTVOTED:
            self._pursue((decisive or tied)[0], voters, now)

    def _voters(self, now: float) -> list[Voter]:
        """Returns the present nodes that are not outvoted.

        A new reward or state may cause a large step. So a peer votes on steps only if it has seen similar ones.
        """
        voters = []
        for entry in self._detector.present(self._node.in_run(), now):
            peaks, verdict, _ = entry.standing
            if not has_seen_similar(entry.extremes, self._node.progress.extremes):
                peaks = peaks._replace(step=0.0)
            if verdict.state not in (VerdictState.OUTVOTED, VerdictState.ENDED):
                voters.append(Voter(entry.rank, peaks, entry.env_steps))
        return voters

    def _judge_checkpoint(self, now: float) -> None:
        """Suspects this waiting node if its model is unlike the other nodes' checkpoints, so that it doesn't lead."""
        node = self._node
        waiting = [entry for entry in self._detector.live(node.members, now) if entry.phase == Phase.WAITING]
        voters = [_grown(entry, node.version) for entry in waiting]
        if found := find_evidence(self._pending, NO_MAGNITUDES, node.version, voters):
            if node.standing.verdict.is_trusted:
                text = describe("the checkpoint of this node", self._verdict(VerdictState.OUTVOTED, found[0]))
                node.out.log("warning", text)
            self._set(self._verdict(VerdictState.OUTVOTED, found[0]))
        else:
            self._set(self._record)

    def _accept(self) -> None:
        self._accepted = largest(self._accepted, self._pending)
        self._pending = NO_MAGNITUDES
        if self._record.strikes and self._node.progress.updates - self._struck_at_update >= HEALTHY_UPDATES:
            self._record = self._record._replace(strikes=0)
            self._rejected = NO_MAGNITUDES
        self._set(self._record)

    def _pursue(self, evidence: Evidence, voters: list[Voter], now: float) -> None:
        """Suspects this node, and draws the consequences once the other nodes have had the time to catch up."""
        node = self._node
        state = node.standing.verdict.state
        is_decisive = evidence.has_majority or evidence.is_sudden
        if node.standing.verdict.is_trusted or (state is VerdictState.DISPUTED and is_decisive):
            node.counters["suspicions"] += 1
            self._suspected_at = now
            if not self._record.strikes:
                self._onset_env_steps = node.progress.env_steps
            self._env_steps_then = {voter.rank: voter.experience for voter in voters}
            state = VerdictState.SUSPECTED
        elif state is VerdictState.SUSPECTED and self._is_confirmed(evidence):
            state = VerdictState.OUTVOTED if is_decisive else VerdictState.DISPUTED
        if state is VerdictState.DISPUTED:
            self._pending = self._latest  # The dispute ends with its cause.
        if state is VerdictState.OUTVOTED and self._must_end(evidence):
            state = VerdictState.ENDED
        self._set(self._verdict(state, evidence))

    def _must_end(self, evidence: Evidence) -> bool:
        """Returns whether this outvoted node has had its last strike, and can't just be ahead of the majority."""
        env_steps_min = self._onset_env_steps + CONFIRMING_ENV_STEPS if evidence.magnitude in self._of_progress else 0
        experienced = [voter for voter in evidence.against if voter.experience >= env_steps_min]
        return self._record.strikes + 1 >= STRIKES_MAX and 2 * len(experienced) > evidence.nodes

    def end_node(self) -> None:
        """Stops this node, whose verdict is ENDED. Call it after the peers and the learner have got that verdict."""
        text = (
            f"{describe('this node', self._node.standing.verdict)}. Compare its settings, code and environment with "
            "those of the other nodes, and test its hardware."
        )
        self._node.fail(ExitCode.OUTVOTED, text)

    def _is_confirmed(self, evidence: Evidence) -> bool:
        """Returns whether enough of the nodes that vote against this one have trained on since the suspicion began."""
        # An earlier report may have been under way when all nodes changed.
        heard_at_min = self._suspected_at + self._node.settings.suspect_s
        confirming = [
            voter
            for voter in evidence.against
            if voter.experience > self._env_steps_then.get(voter.rank, 0)
            and self._detector.processes[voter.rank].heard_at >= heard_at_min
        ]
        needed = evidence.nodes // 2 + 1 if evidence.has_majority else len(evidence.against)
        return len(confirming) >= needed

    def _verdict(self, state: VerdictState, evidence: Evidence) -> Verdict:
        return self._record._replace(
            state=state, magnitude=evidence.magnitude, value=evidence.value, usual=evidence.usual
        )

    def _set(self, verdict: Verdict) -> None:
        peaks = largest(self._accepted, largest(self._pending, self._rejected))
        peaks = peaks._replace(step=max(peaks.step, self._earlier_step))
        self._node.standing = self._node.standing._replace(peaks=peaks, verdict=verdict)

    def _usual_step(self, now: float) -> float:
        """Returns the median of the live peers' largest steps, or 0. A peer with a strike may show a faulty one."""
        standings = [entry.standing for entry in self._detector.live(self._node.in_run(), now)]
        steps = [peaks.step for peaks, verdict, _ in standings if peaks.step and verdict.may_decide]
        return statistics.median_low(steps) if steps else 0.0

    def state_loaded(self, now: float) -> None:
        """Records that a peer's state has replaced this node's. Call it before the phase changes."""
        node = self._node
        verdict = node.standing.verdict
        if node.phase is Phase.JOINING:
            self._pending = NO_MAGNITUDES
            self._earlier_step = self._usual_step(now) or self._earlier_step
            if not verdict.is_trusted:
                self._record = verdict._replace(state=VerdictState.REPAIRED, repairs=1)
        elif verdict.state is VerdictState.OUTVOTED:
            self._record = verdict._replace(
                state=VerdictState.REPAIRED, strikes=verdict.strikes + 1, repairs=verdict.repairs + 1
            )
            self._struck_at_update = node.progress.updates
            self._rejected = largest(self._rejected, self._pending)
            self._pending = self._latest = NO_MAGNITUDES
        else:
            return
        self._set(self._record)

    def set_aside(self) -> None:
        """Keeps this node out of the final averaging, because its model is outdated and it is too late for a copy."""
        self._set(self._record._replace(state=VerdictState.DISPUTED, magnitude=DISTANCE))

    def _collect_notices(self, now: float) -> Iterator[tuple[int, Verdict]]:
        """Yields the notices of unusual values. Each is logged once, if it outlasts the delay of the peers' reports."""
        node = self._node
        earlier = self._unusual_since
        self._unusual_since = {}
        records = {field: find_record(field, node, self._detector, now) for field in Extremes._fields}
        confirmed = map(max, node.standing.confirmed, (record.usual for record in records.values()), strict=True)
        node.standing = node.standing._replace(confirmed=Extremes._make(confirmed))
        for field, record in records.items():
            if record.unusual_rank is not None and record.rank < len(node.hosts):
                notice = Verdict(VerdictState.UNUSUAL, field, record.value, record.usual)
                since = earlier.get((record.rank, field), now)
                if now - since >= node.settings.suspect_s:
                    node.out.log("warning", describe(node.hosts[record.rank].name, notice))
                    since = math.inf
                self._unusual_since[record.rank, field] = since
                yield record.rank, notice

    def collect_verdicts(self, now: float) -> None:
        """Updates ``verdicts`` from the process table, and logs each new one.

        Of a node's repairs, only the first three and every hundredth are logged.
        """
        node = self._node
        self.verdicts = list(self._collect_notices(now))
        for rank, process in self._detector.processes.items():
            verdict = node.standing.verdict if rank == node.rank else process.entry.standing.verdict
            if verdict.state is VerdictState.PLAUSIBLE or rank >= len(node.hosts):
                continue
            self.verdicts.append((rank, verdict))
            if verdict.state is VerdictState.SUSPECTED and verdict.repairs:  # No heartbeat may have shown the repair.
                verdict = verdict._replace(state=VerdictState.REPAIRED)
            is_told_elsewhere = rank == node.rank and (not node.active or verdict.state is VerdictState.ENDED)
            if verdict.state is VerdictState.SUSPECTED or is_told_elsewhere:
                continue
            count = verdict.repairs + 1 if verdict.state is VerdictState.OUTVOTED else verdict.repairs
            is_disputed = verdict.state is VerdictState.DISPUTED
            news = (process.entry.incarnation, count, is_disputed, verdict.state is VerdictState.ENDED)
            is_new = self._logged.get(rank) != news
            self._logged[rank] = news
            if is_new and (count <= STRIKES_MAX or count % 100 == 0 or not verdict.state.is_repair):
                node.out.log("warning", describe(node.hosts[rank].name, verdict))


class ExchangeSide(NamedTuple):
    """The facts about one node of an exchange that decide whether its model is outdated."""

    rank: int
    version: int
    new_updates: int  # the growth of its version since the two nodes last averaged
    usual_distance: float
    jump: float  # its longest step since it last averaged with any peer, relative to its parameters
    model_return: float = UNKNOWN_RETURN  # see ``LocalNodeState.model_return``


def outdated_side(
    distance: float, first: ExchangeSide, second: ExchangeSide, *, was_absent: bool = False
) -> ExchangeSide | None:
    """Returns the side that must copy the other's state, or None if the two may average.

    Two sides that have both learned are averaged even if they are far apart, unless their models are unrelated. Then
    the side with the lower return yields. ``was_absent`` says that one has counted as dead since they last averaged.
    """
    if distance <= DISTANCE_FACTOR * max(first.usual_distance, second.usual_distance):
        return None
    is_unrelated = distance > UNRELATED_DISTANCE
    calmer, jumpier = sorted((first, second), key=lambda side: side.jump)
    if is_unrelated and calmer.jump < distance / 2 <= jumpier.jump:
        return jumpier
    slower, faster = sorted((first, second), key=lambda side: side.new_updates)
    if faster.new_updates >= max(BEHIND_UPDATES_MIN, BEHIND_FACTOR * slower.new_updates):
        return slower
    if is_unrelated:
        return min(first, second, key=lambda side: (side.model_return, side.version, -side.rank))
    comparable_updates = max(slower.new_updates, ABSENT_FACTOR * (slower.new_updates - WAKING_UPDATES))
    has_missed_progress = faster.new_updates > comparable_updates and faster.model_return >= slower.model_return
    return slower if was_absent and has_missed_progress else None


class UsualDistance:
    """Tracks the median distance of this node's recent exchanges, and its longest step since the last one."""

    def __init__(self) -> None:
        self.value = FIRST_DISTANCE
        self.jump = 0.0
        self.refused = 0.0  # the distance of the last refused exchange
        self._distances: deque[float] = deque(maxlen=DISTANCES_KEPT)

    def stepped(self, magnitudes: Magnitudes) -> None:
        if magnitudes.step:
            self.jump = max(self.jump, magnitudes.step / max(magnitudes.parameters, magnitudes.step))

    def averaged(self, distance: float) -> None:
        self._distances.append(distance)
        self.value = statistics.median_high(self._distances)
        self.jump = 0.0

    def state_loaded(self) -> None:
        """Counts the distance that has led to this copy, so that nodes that are always far apart average after all."""
        if self.refused:
            self.averaged(self.refused)
        self.refused = 0.0
        self.jump = 0.0
