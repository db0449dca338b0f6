"""A simulated learner that runs a real ``Strategy`` on a real ``TransitionStore``.

It supplies the strategy's ``EnvironmentStepper``, ``GossipLink`` and ``LearningRateScaling``.

No call can wait in virtual time. So a call that would wait returns at once, and the learner rests after a turn in which
nothing has happened. Learning moves the learner's clock ahead of the cluster's, and it rests until they are equal.
"""

from __future__ import annotations

import json
import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, NamedTuple

from tests.sim.learner import Learner
from tests.sim.step_ledger import RECORD
from zpala.experience.progress_counters import ProgressCounters
from zpala.experience.strategies.own_rollouts import OwnRollouts
from zpala.experience.strategies.pending_steps import Batch, EncodedTransition
from zpala.experience.strategies.shared_batch import SharedBatch
from zpala.experience.strategies.shared_replay import SharedReplay
from zpala.experience.strategies.strategy import BatchRoundSettings, GossipLink, Strategy
from zpala.gossip.budget import Budget
from zpala.gossip.events import (
    ApplyAveragingDelta,
    ClusterView,
    LoadPeerState,
    StartTraining,
    TransitionChunk,
    TransitionsArrived,
)
from zpala.gossip.experience_replication import PAYLOAD_BYTES
from zpala.gossip.messages import BatchRoundStatus, ExperienceLogId
from zpala.gossip.snapshots import Vector
from zpala.gossip.transition_store import TransitionStore

if TYPE_CHECKING:
    from tests.sim.node import SimulatedNode

STEPS_PER_PERIOD = 4  # A simulator makes about this many steps in its node's ``period_s``.
TICKS_PER_STEP = 2  # A resting learner looks this often for finished steps.
LEARNING_SHARE = 0.1  # Learning from a round takes this fraction of the node's period.
TRAIN_FREQUENCY = 2  # env_steps per optimiser step, off-policy
HELD_STEPS = 10**5
WRITE_DELAY_S = 1.0
CHECKPOINT_EVERY = 3  # updates
NO_VIEW = ClusterView()


@dataclass(frozen=True, slots=True, kw_only=True)
class Training:
    """The settings of a cluster whose nodes run a ``Strategy``. ``slots`` has each node's number of simulators."""

    slots: Sequence[int]
    shares_steps: bool = True
    is_off_policy: bool = False
    has_shared_disk: bool = False
    is_crowded: bool = False  # whether there are more simulators than the run file has, and their fragments are short

    def round_settings(self, wait_s: float) -> BatchRoundSettings:
        return BatchRoundSettings(
            num_steps=STEPS_PER_PERIOD,
            slots=min(self.slots) if self.is_crowded else sum(self.slots),
            shortest=STEPS_PER_PERIOD if self.is_crowded else 2,
            size_max=HELD_STEPS // 4,
            wait_s=wait_s,
        )


class Checkpoint(NamedTuple):
    version: int
    vector: Vector
    lineage: int
    extra_state: bytes


@dataclass(slots=True)
class Disk:
    logs: dict[ExperienceLogId, bytes] = field(default_factory=dict)
    checkpoint: Checkpoint | None = None  # the one with the highest version


class RoundLearner(Learner):
    """A node with simulators and a strategy. Its optimiser's state holds the index of its model's lineage.

    Only nodes that share their steps resume from a disk.

    Attributes:
        learning_s: The duration of learning from one round.
        simulates: Whether its simulators begin further steps.
        has_changes: Whether anything has happened in this turn, so that the next follows at once.
        peer_state: A peer's state that waits until the learner listens.
        batches: The numbers of the steps in each update.
        timeouts: The number of updates before which it gave up waiting for a peer.
    """

    def __init__(self, node: SimulatedNode, start: Vector, period_s: float, drift: float, training: Training) -> None:
        super().__init__(node, start, period_s, drift)
        self.training = training
        self.learning_s = LEARNING_SHARE * period_s
        self.simulates = True
        self.has_changes = False
        self.busy_until = -math.inf
        self.peer_state: LoadPeerState | None = None
        self.state_loads = 0
        self.batches: list[list[int]] = []
        self.timeouts = 0
        self.slot[:] = 0
        self.store = TransitionStore(RECORD.size, HELD_STEPS)
        self.sampler = SimulatedWork(self)
        self.link = SimulatedLink(self)
        self.strategy = self._build_strategy()
        self.disk = Disk()
        self._turns = self._train()
        self._end_reason = ""
        if training.shares_steps:
            self._resume(node.cluster.disks[0 if training.has_shared_disk else node.rank])

    def _build_strategy(self) -> Strategy:
        node, training = self.node, self.training
        round_settings = training.round_settings(node.cluster.settings.exchange_timeout_s)
        log = ExperienceLogId(*node.process)
        slots = training.slots[node.rank]
        progress = ProgressCounters(Budget(node.cluster.budget))
        if training.shares_steps:
            strategy_class = SharedReplay if training.is_off_policy else SharedBatch
            return strategy_class(round_settings, log, slots, progress, self.clock)
        own_settings = replace(round_settings, slots=slots)
        return OwnRollouts(own_settings, log, progress, CheckedScaling(self), averages_each_step=training.is_off_policy)

    def _resume(self, disk: Disk) -> None:
        self.disk = disk
        if disk.checkpoint is not None:
            self.version, self.vector[:], self.slot[0], extra_state = disk.checkpoint
            self.strategy.load_offsets(json.loads(extra_state))

    def clock(self) -> float:
        return max(self.node.cluster.now, self.busy_until)

    @property
    def lineage(self) -> frozenset[int]:
        return self.node.cluster.steps.lineages[int(self.slot[0])]

    def extra_state(self) -> bytes:
        return json.dumps(self.strategy.offsets()).encode() if self.strategy.SHARES_STEPS else b""

    def violation(self, text: str) -> None:
        self.node.cluster.violation(f"node {self.node.rank} {text}")

    # ---- the calls that ``strategy.py`` prescribes
    # ------------------------------------------------------------------------

    def _train(self) -> Iterator[None]:
        """Yields whenever virtual time has to pass. ``update`` continues it."""
        while True:
            self.strategy.poll(self.link)
            self.load_if_arrived()
            self.link.average()
            self.proceed()
            yield
            if self._end_reason:
                break
            yield from self._round()
        while not self.strategy.try_to_finish(self.link):
            yield from self._rest()
        self.load_if_arrived()
        super().finish(self._end_reason)

    def _round(self) -> Iterator[None]:
        strategy, link = self.strategy, self.link
        state_loads = self.state_loads
        self.sampler.optimizer_steps = 0
        strategy.begin_round(link)
        while not strategy.advance(self.sampler, link):
            if self.finish_reason or link.view.finish_reason or self.state_loads > state_loads:
                return
            yield from self._rest()
        batch = strategy.batch()
        self._check_batch(batch)
        learning_s = self.sampler.update(strategy.needed)
        self.next_update()
        yield
        self._record_update(batch)
        strategy.commit(batch, link, learning_s)
        self._check_counts()
        self._save_if_due()

    # ---- time and events ---------------------------------------------------------------------------------------------

    def update(self) -> None:
        if self.state == "learning" and self.node.cluster.now >= self.due_at:  # An event may have replaced this call.
            self.has_changes = False
            self.sampler.write()
            next(self._turns, None)

    def next_update(self, rest_s: float = 0.0) -> None:
        self.due_at = self.clock() + rest_s
        self.node.cluster.at(self.due_at, self.update, self.node)

    def _rest(self) -> Iterator[None]:
        tick_s = self.period_s / STEPS_PER_PERIOD / TICKS_PER_STEP
        self.next_update(0.0 if self.has_changes else tick_s * self.node.cluster.rng.uniform(0.7, 1.3))
        yield

    def boot(self) -> None:
        for log, data in self.disk.logs.items():
            self.store.add(TransitionChunk(log, 0, data))

    def receive(self, event: Any) -> None:
        link = self.link
        if isinstance(event, StartTraining):
            self.state = "catching up"
            self.node.joined()
            self.strategy.join(link)
        elif isinstance(event, TransitionsArrived):
            link.have_steps_arrived = True
        elif isinstance(event, LoadPeerState) and self.state in ("learning", "hung"):
            self.peer_state = event
        else:
            super().receive(event)
        if self.state == "catching up" and (link.have_steps_arrived or not link.catches_up):
            link.take_steps()
            self.state = "learning"
            self.next_update()
        is_resting = self.state == "learning" and self.due_at > self.clock()
        if is_resting and isinstance(event, TransitionsArrived | ClusterView | LoadPeerState):
            self.next_update()

    def finish(self, reason: str) -> None:
        """Leaves the loop. The strategy decides when the final averaging begins."""
        self.end_wait()
        self.state = "learning"
        self._end_reason = reason
        self.next_update()

    # ---- the model and the log ---------------------------------------------------------------------------------------

    def load_if_arrived(self) -> None:
        if self.peer_state is not None:
            self.load_peer_state(self.peer_state)

    def load_peer_state(self, event: LoadPeerState) -> None:
        self.peer_state = None
        if self.state not in ("finished", "drained"):
            self.state_loads += 1
            self.has_changes = True
            if self.strategy.SHARES_STEPS:
                self.strategy.load_offsets(json.loads(event.extra_state))
            self.strategy.state_loaded()
            if self.state == "waiting":
                self.version = 0
        super().load_peer_state(event)

    @property
    def is_snapshot_due(self) -> bool:
        return bool(self.deltas) or self._changed or self.learns == self.strategy.follows

    def publish(self, waiting: bool = False) -> None:
        if self.state != "catching up":
            self.learns = not self.strategy.follows or self.state == "finished"
            super().publish(waiting)

    def read_store(self, log: ExperienceLogId) -> None:
        """Gives the ledger and the strategy the steps of ``log`` that they haven't seen."""
        while (seen := self.strategy.steps.lengths[log]) < self.store.length(log):
            (_, first, data), _ = self.store.read(log, seen, PAYLOAD_BYTES)
            steps = [
                (slot, EncodedTransition(position, version, RECORD.pack(number, slot, version)))
                for position, (number, slot, version) in enumerate(RECORD.iter_unpack(data), first)
            ]
            self.node.cluster.steps.logged(self.node.process, [step.record for _, step in steps])
            first_needed = (
                0 if log == self.strategy.log else self.strategy.first_needed(log, self.training.slots[log.rank])
            )
            needed = [(slot, step) for slot, step in steps if step.position >= first_needed]
            self.strategy.add(log, first + len(steps), needed)
            self.has_changes = True

    def _record_update(self, batch: Batch) -> None:
        records = [step.record for steps in batch.values() for step in steps]
        self.slot[0] = self.node.cluster.steps.learned(self.node.process, int(self.slot[0]), records)
        self.batches.append([RECORD.unpack(record)[0] for record in records])

    def _save_if_due(self) -> None:
        last = self.disk.checkpoint
        if self.updates % CHECKPOINT_EVERY == 0 and (last is None or last.version < self.version):
            self.disk.checkpoint = Checkpoint(self.version, self.vector.copy(), int(self.slot[0]), self.extra_state())

    # ---- checks ------------------------------------------------------------------------------------------------------

    def _check_batch(self, batch: Batch) -> None:
        strategy = self.strategy
        versions = [step.version for steps in batch.values() for step in steps]
        if len(versions) != strategy.needed:
            self.violation(f"has {len(versions)} steps in a batch of {strategy.needed}")
        if strategy.SHARES_STEPS and not self.link.keeps_state:
            self.violation("lets its peers copy half of an update")
        if isinstance(strategy, SharedReplay) and self.sampler.optimizer_steps < strategy.needed // TRAIN_FREQUENCY:
            self.violation("ends a round with optimiser steps that are still due")
        if isinstance(strategy, SharedBatch):
            self.timeouts += strategy._expects_steps()
            oldest = strategy.progress.learned - strategy.age_max
            if self.link.view.rounds and min(versions) < oldest:
                self.violation("learns from a step that is too old")
            for stream, earlier in (strategy.reused_steps(batch) or {}).items():
                positions = [step.position for step in (*earlier, *batch[stream])]
                if positions != sorted(set(positions)) or any(step.version < oldest for step in earlier):
                    self.violation("lengthens a piece with wrong steps")

    def _check_counts(self) -> None:
        """Checks the strategy's progress. Steps that are shared are checked by ``VirtualCluster.unsettled``."""
        progress = self.strategy.progress
        if not progress.updates == self.updates == len(self.batches):
            self.violation(f"has miscounted its {len(self.batches)} updates")
        if not self.strategy.SHARES_STEPS and progress.env_steps != (learned := sum(map(len, self.batches))):
            self.violation(f"has used up {progress.env_steps} of its steps, but has learned from {learned}")


class SimulatedWork:
    """Is the ``EnvironmentStepper`` of ``learner``. Its steps and its algorithm take random times."""

    def __init__(self, learner: RoundLearner) -> None:
        self.optimizer_steps = 0  # in this round
        self._learner = learner
        self._cluster = learner.node.cluster
        self._under_way: dict[int, tuple[float, int]] = {}  # slot -> the end of its step, and its policy's version
        self._unwritten: deque[tuple[float, bytes]] = deque()

    def start_steps(self) -> None:
        learner = self._learner
        for slot in range(learner.training.slots[learner.node.rank]):
            if learner.simulates and slot not in self._under_way:
                step_s = learner.period_s / STEPS_PER_PERIOD * self._cluster.rng.uniform(0.25, 1.25)
                self._under_way[slot] = learner.clock() + step_s, learner.strategy.progress.learned

    def finish_steps(self, wait_s: float) -> None:
        learner, cluster = self._learner, self._cluster
        strategy, process = learner.strategy, learner.node.process
        if finished := [slot for slot, (ends_at, _) in self._under_way.items() if ends_at <= cluster.now]:
            data = b"".join(cluster.steps.make(process, slot, self._under_way.pop(slot)[1]) for slot in finished)
            self._unwritten.append((cluster.now + WRITE_DELAY_S, data))
            learner.store.add(TransitionChunk(strategy.log, strategy.steps.lengths[strategy.log], data))
            learner.read_store(strategy.log)
            if not strategy.SHARES_STEPS and strategy.steps.waiting.total() > 2 * strategy.size:
                learner.violation("doesn't learn from a whole batch")

    def time_left(self) -> float:
        return min((ends_at for ends_at, _ in self._under_way.values()), default=math.inf) - self._learner.clock()

    def learn(self, env_steps: int, time_left: Callable[[], float]) -> bool:
        learner = self._learner
        due = env_steps // TRAIN_FREQUENCY - self.optimizer_steps if learner.training.is_off_policy else 0
        for _ in range(due):
            self._step(learner.learning_s * TRAIN_FREQUENCY / learner.strategy.size)
        return due > 0

    def update(self, env_steps: int) -> float:
        """Makes the remaining optimiser steps of a round, and returns their duration."""
        learner = self._learner
        began = learner.clock()
        if learner.training.is_off_policy:
            self.learn(env_steps, self.time_left)
        else:
            self._step(learner.learning_s)
        return learner.clock() - began

    def write(self) -> None:
        """Lets the steps reach the disk whose delay is over."""
        logs, own = self._learner.disk.logs, self._learner.strategy.log
        while self._unwritten and self._unwritten[0][0] <= self._cluster.now:
            logs[own] = logs.get(own, b"") + self._unwritten.popleft()[1]

    def _step(self, duration_s: float) -> None:
        learner = self._learner
        self.optimizer_steps += 1
        learner.busy_until = learner.clock() + duration_s
        learner.has_changes = True
        learner.strategy.stepped(learner.link)


class SimulatedLink:
    """Is the ``GossipLink`` between the strategy of ``learner`` and its node's protocol."""

    def __init__(self, learner: RoundLearner) -> None:
        self.applied: list[ApplyAveragingDelta] = []
        self.have_steps_arrived = False
        self.catches_up = False
        self.keeps_state = False
        self._learner = learner
        self._node = learner.node
        self._last_view = NO_VIEW

    @property
    def view(self) -> ClusterView:
        return self._learner.view or NO_VIEW

    def average(self) -> None:
        self.applied = []
        if self._learner.peer_state is None:
            self.applied += self._learner.deltas
            self._learner.apply_and_publish(waiting=False)

    def listen(self, wait_s: float) -> None:
        learner = self._learner
        learner.load_if_arrived()
        if learner.is_snapshot_due:
            self.average()
        self.take_steps()
        learner.has_changes |= self.view is not self._last_view
        self._last_view = self.view

    def take_steps(self) -> None:
        if self.have_steps_arrived:
            self.have_steps_arrived = False
            self._call(self._node.protocol.on_steps_taken)
            for log in self._learner.store.lengths():
                self._learner.read_store(log)

    def offer(self, own_round: BatchRoundStatus) -> None:
        self._call(self._node.protocol.on_round, own_round)

    def catch_up(self) -> None:
        self.catches_up = True

    def copy_leader(self) -> None:
        self._call(self._node.protocol.on_behind)

    def keep_state(self) -> None:
        self.keeps_state = True  # No copy is needed, because the simulated model changes only when the update ends.

    def updated(self, version: int) -> None:
        learner = self._learner
        self.keeps_state = False
        learner.move()
        learner.version = max(learner.version, version)
        learner.updates += 1

    def _call(self, method: Callable[..., Any], *arguments: object) -> None:
        self._node.do(method(*arguments, self._node.cluster.now))


class CheckedScaling:
    """Is a ``LearningRateScaling`` that checks that it is restarted with each model that a peer's replaces."""

    def __init__(self, learner: RoundLearner) -> None:
        self._learner = learner
        self._restarts = 0

    def begin(self, link: GossipLink) -> float:
        if self._restarts < self._learner.state_loads:
            self._learner.violation("keeps the delayed step of a model that was replaced")
        return 1.0

    def restart(self) -> None:
        self._restarts += 1
