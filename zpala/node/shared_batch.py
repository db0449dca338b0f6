"""Lets the nodes of PPO, SAC and DQN collect each batch together, and make the update of one machine.

One round of a node:

1. Its simulators step until ``Rounds`` finds that all nodes together have a batch.
2. It closes its *part* of the batch, and offers it to the peers (``gossip/parts.py``).
3. The simulators go on with the next part while the peers' parts arrive.
4. It packs all parts into one rollout, from which the algorithm learns as it would alone.

Each node shuffles the batch in its own way, and some may lack a part. So the models differ after an
update, and averaging keeps them close.

SAC and DQN add the batch to their replay buffer, and make most optimiser steps during step 1.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from zpala.averaging.connection import Connection
from zpala.config.sections import Config
from zpala.gossip.hosts import NODE_ENVS_MAX
from zpala.gossip.messages import PartId, Progress
from zpala.gossip.parts import NEWS_INTERVAL_S
from zpala.gossip.rounds import Rounds
from zpala.node.collectors import FirstReady, Meanwhile, new_rollout
from zpala.node.scaling import scales_with_nodes
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.off_policy import OffPolicy
from zpala.rl.rollout import Rollout
from zpala.rl.spec import EnvironmentSpec
from zpala.rl.steps import VERSION, StepFormat
from zpala.system.threads import POLL_INTERVAL_S

# No on-policy algorithm learns from a step whose action was chosen more than this many updates ago.
POLICY_AGE_MAX = 4
# The assumed duration of an exchange before one is measured. It must not be too short: fast simulators would then
# outrun the peers, and nodes in different rounds make no exchange that could correct it.
FIRST_EXCHANGE_S = 0.25
SETTLE_S = 1.0  # The neighbours' numbers of simulators are known this long after a round has begun.
JUDGED_ROUNDS = 5  # The log compares the times of learning and simulating after this many rounds.

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Sharing:
    """The batch that the nodes of a run collect together."""

    rank: int
    hosts: int  # number of lines in hosts.txt at the start
    num_steps: int  # rows of one machine's rollout
    columns: int  # one for every environment of the run's settings, or for every agent
    shortest: int  # the fewest steps that a column shall bring to a batch
    # With a replay buffer, neither the age of a step nor the size of a batch changes the learning.
    is_off_policy: bool
    format: StepFormat
    part_steps_max: int
    wait_s: float  # the longest wait for the parts of a round

    @property
    def batch(self) -> int:
        """The number of steps in a batch, unless there are too many simulators for that."""
        return self.num_steps * self.columns

    @property
    def part_bytes_max(self) -> int:
        return self.format.bytes_max(self.part_steps_max)

    def oldest_version(self, number: int) -> int:
        """Returns the oldest policy version whose steps may enter the batch of round ``number``."""
        return -1 if self.is_off_policy else number - POLICY_AGE_MAX


def plan_sharing(config: Config, spec: EnvironmentSpec, algorithm: Algorithm, rank: int, hosts: int) -> Sharing | None:
    """Returns the batch that the nodes share, or None if each learns from its own steps.

    The result depends only on the settings, in which ``environment.num_envs`` must be the run's.
    It logs the decision if there are several ``hosts``.
    """
    shortest = algorithm.shortest_rollout()
    if shortest is None or not scales_with_nodes(config) or config.run.deterministic:
        return None
    step_format = StepFormat(spec, algorithm.per_step())
    num_steps = config.algorithm.num_steps
    columns = spec.columns(config.environment.num_envs)
    batch_mb = num_steps * columns * step_format.step_bytes / 1e6
    obstacle = ""
    if batch_mb > config.gossip.max_batch_mb:
        obstacle = f"a batch has {batch_mb:.3g} MB. To exchange it, increase gossip.max_batch_mb"
    if not algorithm.SUPPORTS_UNEVEN_STEPS:
        obstacle = (
            f"{config.algorithm.label} has its own act or begin. If these keep all data about a "
            "step in rollout.extra, set SUPPORTS_UNEVEN_STEPS = True in the class"
        )
    if obstacle:
        if hosts > 1:
            text = "each node learns only from its own steps, so the run needs more env_steps: %s"
            _log.warning(text, obstacle)
        return None
    # A part can always hold a batch of the settings, and the shortest pieces of a node's environments.
    own_columns_max = max(columns, spec.columns(NODE_ENVS_MAX))
    sharing = Sharing(
        rank=rank,
        hosts=hosts,
        num_steps=num_steps,
        columns=columns,
        shortest=shortest,
        is_off_policy=isinstance(algorithm, OffPolicy),
        format=step_format,
        part_steps_max=max(num_steps * columns, shortest * own_columns_max),
        wait_s=config.gossip.exchange_timeout_s,
    )
    if hosts > 1 and sharing.is_off_policy:
        _log.info("the nodes exchange their transitions, and each makes the optimiser steps of one machine")
    elif hosts > 1:
        _log.info(
            "the nodes collect each batch of %s env_steps together, and all learn from it. It grows "
            "if the number of simulators exceeds %d",
            f"{sharing.batch:,}",
            sharing.batch // spec.columns(shortest),
        )
    return sharing


class SharedBatch:
    """Collects this node's part of every batch, and packs the parts of all nodes into a rollout.

    It calls ``learn`` before every wait for the simulators, with an estimate of the steps of all nodes.
    """

    def __init__(self, sharing: Sharing, collector: FirstReady, connection: Connection, learn: Meanwhile) -> None:
        self.own_env_steps = 0  # the env_steps in this node's part of the last ``collect``
        self._sharing = sharing
        self._collector = collector
        self._connection = connection
        self._learn = learn
        self._report = collector.report
        self._columns = collector.buffer.num_envs
        self._rounds = Rounds(sharing.rank, self._columns, sharing.batch, sharing.shortest)
        self._rollout: Rollout | None = None
        self._closed = -1  # the last round whose part this node has closed
        self._learned_steps = 0
        self._valid_share = 1.0  # the share of the last batch's steps that were env_steps
        self._rejected_parts = 0
        self._told_size = sharing.batch
        self._began = 0.0
        self._held_up_s = 0.0  # the time in this round for which simulators have waited for ``learn``
        self._window_ends_at = 0.0  # A window lasts as long as news needs to reach the peers.
        self._cells_before_window = 0
        self._has_told_of_age = False
        self._judged_rounds = 0
        self._learning_rounds = 0  # those of them in which learning took longer than collecting

    def collect(self, progress: Progress, run_progress: float, meanwhile: Callable[[int], None]) -> Rollout | None:
        """Returns the next batch, or None if a peer's model has replaced this node's meanwhile.

        It calls ``meanwhile`` several times a second, with the env_steps of this node's part.
        """
        collector = self._collector
        connection = self._connection
        rounds = self._rounds
        queue = collector.queue
        adoptions = connection.adoptions
        self.own_env_steps = 0
        self._began = time.monotonic()
        self._held_up_s = 0.0
        collector.version = connection.version
        rounds.begin(connection.version)
        deadline = self._began + self._sharing.wait_s  # It counts if the part is closed already.
        finished_cells = 0
        self._window_ends_at = 0.0
        while connection.adoptions == adoptions:
            self._take_news()
            if self._closed < rounds.number:
                if (news := rounds.news(queue.ready_steps)) is not None:
                    connection.report_round(news)
                if queue.is_full() or rounds.is_due(queue.ready_steps):
                    self._close_part()
                    deadline = time.monotonic() + self._sharing.wait_s
            is_closed = self._closed == rounds.number
            if may_step := self._check_allowance(finished_cells, is_closed):
                collector.send_actions(run_progress)
            if is_closed and (connection.view.complete_round == rounds.number or time.monotonic() >= deadline):
                return self._pack()
            meanwhile(self.own_env_steps if is_closed else finished_cells)
            wait_s = self._learn_meanwhile(finished_cells, POLL_INTERVAL_S if may_step else 0.0)
            if not queue.is_full():
                finished_cells += collector.receive_steps(wait_s)
            with self._report.timed("gossip"):
                connection.attend(progress, 0.0 if may_step else NEWS_INTERVAL_S)
        return None

    def learned(self, update_s: float) -> None:
        """Records the duration of an update, and tells the user once if learning limits the speed."""
        if not self._collector.algorithm.optimizer.steps:
            return  # The replay buffer is still being filled.
        learning_s = update_s + self._held_up_s
        collecting_s = time.monotonic() - self._began - learning_s
        self._judged_rounds += 1
        if learning_s > collecting_s:
            self._learning_rounds += 1
        if self._judged_rounds == JUDGED_ROUNDS and 2 * self._learning_rounds > JUDGED_ROUNDS:
            _log.warning("learning takes longer than simulating, so more nodes gain little speed")

    def _learn_meanwhile(self, finished_cells: int, spare_s: float) -> float:
        """Lets the algorithm use up to ``spare_s`` seconds, and returns the rest of them.

        Optimiser steps that are due may take longer. The other nodes are assumed to be as fast as
        this one, which has made ``finished_cells`` steps in this round.
        """
        if not self._sharing.is_off_policy:
            return spare_s
        rounds = self._rounds
        pool = self._collector.pool
        ends_at = time.monotonic() + spare_s
        stepped_at = time.monotonic() + pool.time_left()
        cells = min(finished_cells * rounds.columns // self._columns, rounds.size)
        env_steps = math.floor(cells * self._valid_share)
        self._learn(env_steps, lambda: pool.time_left() if time.monotonic() < ends_at else 0.0)
        self._held_up_s += max(0.0, time.monotonic() - stepped_at)
        return max(0.0, ends_at - time.monotonic())

    def _check_allowance(self, finished_cells: int, is_closed: bool) -> bool:
        """Begins a new window if it is time, and returns whether the simulators may make a step.

        ``finished_cells`` counts this round's steps. Slow simulators never reach the allowance.
        """
        queue = self._collector.queue
        view = self._connection.view
        now = time.monotonic()
        if now >= self._window_ends_at:
            exchange_s = view.exchange_p50_s if self._connection.deltas_applied else FIRST_EXCHANGE_S
            self._window_ends_at = now + exchange_s + NEWS_INTERVAL_S
            self._cells_before_window = finished_cells
        unheard = len(queue) if is_closed else finished_cells - self._cells_before_window
        # A joining peer counts: it could never catch up with a node that runs at full speed.
        is_alone = not view.live and not view.joining
        return not queue.is_full() and (is_alone or unheard < self._rounds.allowance)

    def _take_news(self) -> None:
        """Gives ``Rounds`` the peers' progress and parts, and adapts to the size of the batch."""
        rounds = self._rounds
        sharing = self._sharing
        view = self._connection.view
        rounds.set_peers(dict(view.rounds), view.live - view.neighbours_live)
        while self._connection.parts:
            arrived = self._connection.parts.popleft()
            try:
                rounds.add(arrived.part, arrived.columns, sharing.format.decode(arrived.data))
            except ValueError as error:
                self._rejected_parts += 1
                if self._rejected_parts == 1:
                    _log.warning("rejected the steps of rank %d: %s", arrived.part.rank, error)
        own_cells = min(rounds.size, sharing.part_steps_max)
        self._collector.queue.share(own_cells, sharing.shortest, rounds.size // rounds.columns)
        if time.monotonic() >= self._began + SETTLE_S:
            self._tell_of_growth()

    def _tell_of_growth(self) -> None:
        if self._rounds.size > self._told_size and not self._sharing.is_off_policy:
            self._told_size = self._rounds.size
            sharing = self._sharing
            agents = self._collector.buffer.spec.agents
            _log.warning(
                "the batch has grown from %s to %s env_steps, because each of %d simulators brings "
                "at least %d steps. Simulators beyond the first %d gain less",
                f"{sharing.batch:,}",
                f"{self._told_size:,}",
                self._rounds.columns // agents,
                sharing.shortest,
                sharing.batch // (agents * sharing.shortest),
            )

    def _close_part(self) -> None:
        """Takes this node's steps from the queue, and offers them to the peers."""
        number = self._closed = self._rounds.number
        step_format = self._sharing.format
        with self._report.timed("gossip"):
            # These steps would be too old if they waited for another round, and then came late.
            steps = self._collector.queue.take_steps(step_format, self._sharing.oldest_version(number + 1))
            self._connection.send_part(number, step_format.encode(steps))
        self._rounds.add(PartId(number, self._sharing.rank), self._columns, steps)
        self.own_env_steps = int(np.count_nonzero(steps["valid"]))
        is_too_old = steps[VERSION].astype(np.int64) < self._sharing.oldest_version(number)
        if is_too_old.any() and not self._has_told_of_age:
            self._has_told_of_age = True
            _log.warning(
                "no node learns from some steps of this one, because the others have made more "
                "than %d updates since their actions were chosen",
                POLICY_AGE_MAX,
            )

    def _pack(self) -> Rollout:
        """Fills the rollout with the steps of this round's update, and records their ages."""
        rounds = self._rounds
        sharing = self._sharing
        self._tell_of_growth()
        batch = [(part, steps) for part, steps in rounds.take_batch() if len(steps)]
        ages = [np.zeros(0, np.int64)]
        for _, steps in batch:
            versions = steps[VERSION].astype(np.int64)
            steps["valid"][versions < sharing.oldest_version(rounds.number)] = False
            ages.append(rounds.number - versions[steps["valid"] != 0])
        policy_ages = np.concatenate(ages)
        self._learned_steps += len(policy_ages)
        cells = sum(len(steps) for _, steps in batch)
        self._valid_share = len(policy_ages) / max(1, cells)
        self._report.shared_batch = {
            "batch/env_steps": len(policy_ages),
            "batch/learned_env_steps": self._learned_steps,
            "batch/parts": len({part.rank for part, _ in batch}),
            "batch/rejected_parts": self._rejected_parts,
            "batch/part_age_max": max((rounds.number - part.number for part, _ in batch), default=0),
            "batch/policy_age_mean": round(float(policy_ages.sum()) / max(1, len(policy_ages)), 4),
            "batch/policy_age_max": int(policy_ages.max(initial=0)),
        }
        # A peer's word about its simulators must not decide alone how much memory is taken.
        steps_max = max(sharing.batch, cells)
        rollout = self._rollout_with(math.ceil(steps_max / sharing.columns))
        with self._report.timed("gossip"):
            sharing.format.pack([steps for _, steps in batch], rollout)
        return rollout

    def _rollout_with(self, num_steps: int) -> Rollout:
        if self._rollout is None or self._rollout.num_steps != num_steps:
            collector = self._collector
            self._rollout = new_rollout(collector.algorithm, collector.buffer.spec, num_steps, self._sharing.columns)
        return self._rollout
