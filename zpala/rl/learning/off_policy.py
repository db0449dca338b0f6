"""The base class of DQN and SAC: it keeps the replay buffer and decides when to learn."""

from __future__ import annotations

import logging
import math
import time
from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, ClassVar, Literal

import torch
from numpy.typing import NDArray
from pydantic import Field
from torch import Tensor

from zpala.errors import ConfigError
from zpala.rl.learning.algorithm import Algorithm, Statistics
from zpala.rl.learning.hyperparameters import AlgorithmSettings
from zpala.rl.learning.optimizers import Optimizer
from zpala.rl.learning.replay_buffer import Replay, Transitions, bytes_needed
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import Network
from zpala.rl.rollout import Rollout
from zpala.rl.spec import EnvironmentSpec

SPARE_TIME_WINDOW = 200  # number of env_steps over which optimiser steps are counted
# A node has enough time for a number of optimiser steps if it makes at least this share of them.
ENOUGH_STEPS_SHARE = 0.75
# Nodes that divide a batch keep at least this many transitions each, because prioritised replay
# normalises its weights within a batch.
BATCH_MIN = 8
# Many optimiser steps on fewer transitions would overfit the trained model that a node has copied.
JOINING_STEPS = 1_000

_log = logging.getLogger(__name__)


class ReplaySettings(AlgorithmSettings):
    """Settings that DQN and SAC share."""

    capacity: int = Field(
        100_000,
        ge=1,
        description="Size of each node's replay buffer in env_steps, "
        "steps that only reset included.",
    )
    batch_size: int = Field(
        32, ge=1, description="Transitions per optimiser step, of all nodes together."
    )
    train_frequency: float = Field(4.0, gt=0, description="env_steps of a node per optimiser step.")
    min_train_frequency: float = Field(
        1.0,
        gt=0,
        description="While slow environments step, a node makes more optimiser steps, "
        "down to this many env_steps of all nodes per step. With run.deterministic it makes none.",
    )
    learning_starts: int = Field(
        1_000, ge=0, description="env_steps of all nodes before the first optimiser step."
    )
    keep_replay: bool | Literal["auto"] = Field(
        "auto",
        description="Save the replay buffer in checkpoints. "
        "auto: as often as that costs little time, if the disk has room.",
    )
    scale_with_nodes: bool = Field(
        True, description="Divide the run among the live nodes, and increase lr with their number."
    )

    @property
    def densest_frequency(self) -> float:
        """The fewest environment steps per optimiser step that the settings allow.

        A node learns this often only if it has time left while it waits for its environments. The
        environment steps of all nodes count.
        """
        return min(self.train_frequency, self.min_train_frequency)


class SpareTime:
    """Chooses a node's batch size from how often it learns while it waits for its environments.

    A node that has time for k times the optimiser steps of a single-node run uses 1/k of the batch
    size. k is at most the number of nodes.
    """

    def __init__(self, settings: ReplaySettings) -> None:
        self._settings = settings
        self._env_steps = 0
        self._steps = 0
        # The node's optimiser steps per env_step, as a multiple of the most that it makes alone.
        self._speed_up = 1
        self._logged: set[tuple[int, bool]] = set()

    def batch_size(self, nodes: int) -> int:
        """Returns the number of transitions per optimiser step on this node, one of ``nodes``.

        It is ``settings.batch_size`` / k if the node has had time for k times the optimiser steps
        of a single-node run. k is at most ``nodes``, and batches don't shrink below ``BATCH_MIN``.
        """
        full_size = self._settings.batch_size
        divided_size = math.ceil(full_size / min(self._speed_up, nodes))
        return max(divided_size, min(BATCH_MIN, full_size))

    def count(self, env_steps: int, steps: int, nodes: int) -> None:
        """Counts one rollout's ``env_steps`` and optimiser ``steps``, to adapt the batch size.

        Every ``SPARE_TIME_WINDOW`` environment steps, their ratio sets the divisor of the batch
        size: the more optimiser steps, the smaller the batches. The divisor is at most ``nodes``,
        the number of live nodes.
        """
        self._env_steps += env_steps
        self._steps += steps
        if self._env_steps < SPARE_TIME_WINDOW:
            return
        ratio = self._steps / self._env_steps
        self._env_steps = 0
        self._steps = 0
        speed_up = ratio * self._settings.densest_frequency / ENOUGH_STEPS_SHARE
        has_time = speed_up >= nodes
        # Powers of two keep the number of batch sizes small, because each size is compiled anew.
        self._speed_up = nodes if has_time else 2 ** math.floor(math.log2(max(speed_up, 1.0)))
        if (nodes, has_time) not in self._logged:
            self._logged.add((nodes, has_time))
            self._report(ratio, nodes, has_time)

    def _report(self, ratio: float, nodes: int, has_time: bool) -> None:
        """Logs that the node lacks time for the allowed optimiser steps, or how batches are split.

        ``ratio`` is the measured number of optimiser steps per environment step, and ``has_time``
        says whether it is near the allowed maximum. A single node with enough time logs nothing.
        """
        allowed = nodes / self._settings.densest_frequency
        if not has_time:
            _log.info(
                "the environments leave spare time for only %.3g of the %.3g optimiser steps per "
                "env_step that algorithm.min_train_frequency allows%s. If env_steps are expensive, "
                "lower algorithm.train_frequency: the environments then wait for more steps.",
                ratio,
                allowed,
                f" with {nodes} nodes, so further nodes gain less" if nodes > 1 else "",
            )
        elif nodes > 1:
            _log.info(
                "with %d nodes, each makes up to %.3g optimiser steps per env_step, "
                "with %d of the %d transitions of a batch",
                nodes,
                allowed,
                self.batch_size(nodes),
                self._settings.batch_size,
            )


class OffPolicy(Algorithm):
    """The base class of DQN and SAC, which fills a replay buffer and decides when to learn.

    A subclass defines ``_learn``, which makes one optimiser step. This class calls it at least once
    per ``train_frequency`` env_steps, if possible while the environments step. If there is time
    left, more steps follow, up to one per ``min_train_frequency`` env_steps. With slow
    environments, SAC then needs fewer env_steps (Chen et al. 2021, arXiv 2101.05982).

    With N nodes, each has 1/N of the run's env_steps. As far as there is time, a node makes N times
    as many optimiser steps per env_step, each with 1/N of the batch. So the average of the nodes
    makes the same steps as a single node, N times sooner.

    A node that resumes without a saved replay buffer fills a new one first. A node that joins a run
    collects ``JOINING_STEPS`` of its own, or ``learning_starts`` if that is more.

    Attributes:
        NUMBERS: Names of the statistics that ``_learn`` returns. A step may leave out the last
            ones.
        replay: The replay buffer. It is None until the first update, because evaluation needs none.
    """

    LEARNS_MEANWHILE = True
    NUMBERS: ClassVar[tuple[str, ...]]

    def __init__(
        self,
        network: Network,
        flat: FlatParameters,
        optimizer: Optimizer,
        settings: Any,
        *,
        seed: int,
    ) -> None:
        super().__init__(network, flat, optimizer, settings, seed=seed)
        self.replay: Replay | None = None
        # Batches are sampled independently of exploration, and always with a CPU generator.
        self._batch_generator = torch.Generator().manual_seed(seed ^ 0x5265706C6179)
        self._streams["draws"] = self._batch_generator
        self._last_batch: Transitions | None = None
        # A replay buffer from a checkpoint waits here until the first rollout.
        self._saved_replay: Mapping[str, Tensor] = {}

        self._env_steps = 0  # env_steps stored since the start of the run
        self._has_started = False  # ``learning_starts`` was reached; it stays true when nodes die
        self._joining_steps = 0  # env_steps that this node needs because it has joined late
        self._steps_due = 0.0  # optimiser steps that ``train_frequency`` asks for
        self._steps_made = 0  # optimiser steps since the last ``update``
        self._step_s = 0.0  # moving average of the duration of an optimiser step
        self._spare_time = SpareTime(settings)
        # Whether ``learn_meanwhile`` was allowed to make steps since the last ``update``.
        self._offered_spare_time = False

        # The mean of each statistic in the last update that computed it.
        self._means: dict[str, float] = {}
        # How many optimiser steps have computed each statistic since the last ``update``.
        self._counts: Counter[str] = Counter()

    @classmethod
    def check_memory(
        cls, settings: Any, spec: EnvironmentSpec, num_envs: int, available_bytes: int
    ) -> None:
        """Checks that the full replay buffer fits into memory, because it is allocated at once.

        In ``num_envs``, every agent of a multi-agent environment counts as one environment.

        Raises:
            ConfigError: The capacity needs too much memory, or is less than one rollout.
        """
        # The settings can't check this themselves, because ``num_envs`` depends on the agents.
        rollout_size = settings.num_steps * num_envs
        if settings.capacity < rollout_size:
            raise ConfigError(
                f"algorithm.capacity = {settings.capacity:,} is less than one rollout of "
                f"{settings.num_steps} steps in {num_envs} columns, "
                f"one for each agent of each environment. Use at least {rollout_size:,}."
            )
        alpha = cls._priority_alpha(settings)
        needed_bytes = bytes_needed(spec, settings.capacity, num_envs, priority_alpha=alpha)
        if needed_bytes > available_bytes:
            # The memory is nearly proportional to the capacity.
            fitting_capacity = int(0.95 * settings.capacity * available_bytes / needed_bytes)
            raise ConfigError(
                f"algorithm.capacity = {settings.capacity:,} env_steps of {spec.id} need "
                f"{needed_bytes / 1e9:.1f} GB of memory, but this node may use "
                f"{available_bytes / 1e9:.1f} GB. Use at most about {fitting_capacity:,}."
            )

    def learn_meanwhile(
        self, env_steps: int, learning_rate: float, progress: float, time_left: Callable[[], float]
    ) -> bool:
        """Learns from the replay buffer while the environments are busy with a step.

        It first makes the optimiser steps that ``train_frequency`` requires for the ``env_steps``
        collected in this rollout. More follow, up to the limit of ``min_train_frequency``, while
        they fit into ``time_left()``, the seconds until the environments finish.

        Returns:
            False if a loss or gradient was not finite.
        """
        if self.replay is None or not self._can_learn(self.replay):
            return True
        settings = self.settings
        self._offered_spare_time = True
        steps_required = self._steps_due + env_steps / settings.train_frequency
        while True:
            next_step = self._steps_made + 1
            if next_step > steps_required:
                steps_allowed = self.nodes * env_steps / settings.densest_frequency
                if next_step > steps_allowed or time_left() < self._step_s:
                    return True
            if not self._step_once(self.replay, learning_rate, progress):
                return False

    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        """Adds the rollout to the replay buffer, and makes the optimiser steps that are still due.

        One step is due per ``train_frequency`` environment steps, once the run has collected
        ``learning_starts`` of them.

        Returns:
            The means of the statistics over the optimiser steps since the last update. Without a
                step, the earlier means are repeated. ``replay_fill`` is the fraction of the replay
                buffer that can be sampled, and ``replay_ratio`` is the number of optimiser steps
                per env_step.
        """
        replay = self._get_or_create_replay(rollout)
        replay.add(rollout)
        env_steps = rollout.valid_steps()
        self._env_steps += env_steps
        if self._env_steps >= max(self._joining_steps, self.settings.learning_starts / self.nodes):
            self._has_started = True
        finite = True
        if self._can_learn(replay):
            self._steps_due += env_steps / self.settings.train_frequency
            while finite and self._steps_due >= self._steps_made + 1:
                finite = self._step_once(replay, learning_rate, progress)
            # Extra steps in spare time don't count towards the steps that are due later.
            self._steps_due = max(0.0, self._steps_due - self._steps_made)
        if self._offered_spare_time:
            self._spare_time.count(env_steps, self._steps_made, self.nodes)
        self._offered_spare_time = False
        self._counts.clear()
        replay_statistics = {
            "replay_fill": len(replay) / replay.capacity,
            "replay_ratio": self._steps_made / max(env_steps, 1),
        }
        self._steps_made = 0
        return Statistics(finite, {**self._means, **replay_statistics})

    def last_batch(self, rollout: Rollout) -> Mapping[str, NDArray[Any]]:
        """Returns the batch that was last sampled from the replay buffer."""
        if self._last_batch is None:
            return {}
        return {name: tensor.numpy() for name, tensor in self._last_batch._asdict().items()}

    def restarted(self) -> None:
        """Ends the episodes of the newest transitions, because the environments were reset."""
        if self.replay is not None:
            self.replay.interrupt()

    def replay_state(self) -> Mapping[str, Tensor]:
        """Returns the replay buffer, step counters and mean losses as tensors for a checkpoint.

        The result is empty if there is no buffer yet, or if the setting ``keep_replay`` is off.
        """
        if self.replay is None or not self.settings.keep_replay:
            return {}
        progress = torch.tensor(
            [self._env_steps, self._steps_due, *self._means.values()], dtype=torch.float64
        )
        return {**self.replay.state(), "progress": progress}

    def load_replay_state(self, state: Mapping[str, Tensor]) -> None:
        """Keeps a checkpoint's replay buffer ``state`` until the first ``update`` restores it."""
        self._saved_replay = state

    # Methods that subclasses define or call

    @abstractmethod
    def _learn(
        self, replay: Replay, learning_rate: float, progress: float
    ) -> tuple[bool, list[float]]:
        """Samples one batch from ``replay``, and makes one optimiser step on it.

        Returns:
            Whether the loss and the gradient were finite, and the statistics to log, in the order
                of the names in ``NUMBERS``.
        """

    def _sample_batch(self, replay: Replay, **options: Any) -> Transitions:
        """Samples a batch of transitions. ``options`` are passed to ``Replay.sample``."""
        self._last_batch = replay.sample(
            self._spare_time.batch_size(self.nodes),
            self._batch_generator,
            gamma=self.settings.gamma,
            **options,
        )
        return self._last_batch

    @staticmethod
    def _priority_alpha(settings: Any) -> float:
        """Returns the exponent of prioritised replay. 0 means uniform sampling."""
        return 0.0

    def _can_learn(self, replay: Replay) -> bool:
        """Returns whether ``learning_starts`` steps have been collected and ``replay`` has data."""
        return self._has_started and len(replay) > 0

    def _step_once(self, replay: Replay, learning_rate: float, progress: float) -> bool:
        """Makes one optimiser step, records its duration and statistics, and averages with peers.

        Returns:
            False if the loss or the gradient was not finite.
        """
        start_s = time.perf_counter()
        finite, numbers = self._learn(replay, learning_rate, progress)
        duration_s = time.perf_counter() - start_s
        weight = 0.1 if self._step_s else 1.0
        self._step_s += (duration_s - self._step_s) * weight
        self._steps_made += 1
        for name, number in zip(self.NUMBERS, numbers, strict=False):
            self._counts[name] += 1
            mean = self._means.get(name, number)
            self._means[name] = mean + (number - mean) / self._counts[name]
        if finite:
            self.average()
        return finite

    def _get_or_create_replay(self, rollout: Rollout) -> Replay:
        """Returns the replay buffer. The first call creates it, and restores a saved one."""
        if self.replay is None:
            self.replay = Replay(
                rollout.spec,
                self.settings.capacity,
                rollout.num_envs,
                priority_alpha=self._priority_alpha(self.settings),
                pinned=self.device.type == "cuda",
            )
            saved = self._saved_replay
            self._saved_replay = {}
            if saved:
                self.replay.load_state(saved)
                env_steps, self._steps_due, *means = saved["progress"].tolist()
                self._means = dict(zip(self.NUMBERS, means, strict=False))
                self._env_steps = int(env_steps)
            elif self.nodes > 1 and self.optimizer.steps:
                self._joining_steps = max(JOINING_STEPS, self.settings.learning_starts)
        return self.replay
