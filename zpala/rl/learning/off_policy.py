"""Base of the algorithms that learn from a replay buffer: timing of optimiser steps, and checkpoints."""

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
from zpala.rl.environments.stepping import EnvironmentSpec
from zpala.rl.learning.algorithm import Algorithm, Statistics
from zpala.rl.learning.hyperparameters import AlgorithmSettings
from zpala.rl.learning.optimizers import Optimizer
from zpala.rl.learning.replay_buffer import Replay, Transitions, bytes_needed
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import Network
from zpala.rl.rollout import Rollout

SPARE_TIME_WINDOW = 200  # env_steps over which the optimiser steps in spare time are counted
ENOUGH_STEPS = 0.75  # share of a number of optimiser steps that counts as having time for them
BATCH_MIN = 8  # of a divided batch; prioritised replay normalises its weights within a batch

_log = logging.getLogger(__name__)


class ReplaySettings(AlgorithmSettings):
    """Settings that DQN and SAC share."""

    capacity: int = Field(
        100_000,
        ge=1,
        description="Size of each node's replay buffer in env_steps, steps that only reset included.",
    )
    batch_size: int = Field(
        32, ge=1, description="Transitions per optimiser step, of all nodes together."
    )
    train_frequency: float = Field(4.0, gt=0, description="env_steps of a node per optimiser step.")
    min_train_frequency: float = Field(
        1.0,
        gt=0,
        description="While slow environments step, a node makes more optimiser steps, down to this many env_steps of all nodes per step. "
        "With run.deterministic it makes none.",
    )
    learning_starts: int = Field(
        1_000, ge=0, description="env_steps of all nodes before the first optimiser step."
    )
    keep_replay: bool | Literal["auto"] = Field(
        "auto",
        description="Save the replay buffer in checkpoints. auto: as often as that costs little time, if the disk has room.",
    )
    scale_with_nodes: bool = Field(
        True, description="Divide the run among the live nodes, and increase lr with their number."
    )

    @property
    def densest_frequency(self) -> float:
        """The env_steps of all nodes per optimiser step if there is enough spare time."""
        return min(self.train_frequency, self.min_train_frequency)


class SpareTime:
    """Measures for how many optimiser steps the environments leave time, divides the batch accordingly, and logs both."""

    def __init__(self, settings: ReplaySettings) -> None:
        self._settings = settings
        self._env_steps = 0
        self._steps = 0
        # optimiser steps per env_step, as a multiple of the most that one node alone makes
        self._speed_up = 1
        self._logged: set[tuple[int, bool]] = set()

    def batch_size(self, nodes: int) -> int:
        """Returns the size of this node's batches. It is divided only as far as the node makes more optimiser steps in return."""
        whole = self._settings.batch_size
        return max(math.ceil(whole / min(self._speed_up, nodes)), min(BATCH_MIN, whole))

    def count(self, env_steps: int, steps: int, nodes: int) -> None:
        """Counts the env_steps and the optimiser steps of one update."""
        self._env_steps += env_steps
        self._steps += steps
        if self._env_steps < SPARE_TIME_WINDOW:
            return
        ratio = self._steps / self._env_steps
        self._env_steps = 0
        self._steps = 0
        speed_up = ratio * self._settings.densest_frequency / ENOUGH_STEPS
        has_time = speed_up >= nodes
        # Powers of two keep the number of sizes small, because each is compiled anew.
        self._speed_up = nodes if has_time else 2 ** math.floor(math.log2(max(speed_up, 1.0)))
        if (nodes, has_time) not in self._logged:
            self._logged.add((nodes, has_time))
            self._report(ratio, nodes, has_time)

    def _report(self, ratio: float, nodes: int, has_time: bool) -> None:
        allowed = nodes / self._settings.densest_frequency
        if not has_time:
            _log.info(
                "the environments leave spare time for only %.3g of the %.3g optimiser steps per env_step that "
                "algorithm.min_train_frequency allows%s. If env_steps are expensive, lower algorithm.train_frequency: the environments "
                "then wait for more steps.",
                ratio,
                allowed,
                f" with {nodes} nodes, so further nodes gain less" if nodes > 1 else "",
            )
        elif nodes > 1:
            text = "with %d nodes, each makes up to %.3g optimiser steps per env_step, with %d of the %d transitions of a batch"
            _log.info(text, nodes, allowed, self.batch_size(nodes), self._settings.batch_size)


class OffPolicy(Algorithm):
    """Stores every rollout, and makes at least one optimiser step per ``train_frequency`` env_steps. Subclasses define ``_learn``.

    Optimiser steps that are due run while the environments step, if they can. If there is time left, more follow, up to one per
    ``min_train_frequency`` env_steps: with slow environments, SAC then needs fewer env_steps (Chen et al. 2021, arXiv 2101.05982).

    With N nodes, each has 1/N of the run's env_steps. As far as there is time, it makes N times as many optimiser steps for each of them,
    with 1/N of the batch. So the average of the nodes makes the steps of one node, N times sooner.

    A node that resumes without a saved replay buffer fills a new one first.

    Attributes:
        NUMBERS: names of the statistics that ``_learn`` returns. A step may leave out the last ones.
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
        # created with the first rollout, because evaluation needs none
        self.replay: Replay | None = None
        # For batches: independent of exploration, and always of the CPU.
        self._draws = self._streams["draws"] = torch.Generator().manual_seed(seed ^ 0x5265706C6179)
        self._env_steps = 0  # stored since the start
        self._owed = 0.0  # optimiser steps that are due
        self._steps = 0  # optimiser steps since the last ``update``
        self._step_s = 0.0  # mean duration of an optimiser step
        # each statistic's mean in the last update that computed it
        self._means: dict[str, float] = {}
        # optimiser steps since the last ``update`` that computed each statistic
        self._counts: Counter[str] = Counter()
        self._spare_time = SpareTime(settings)
        self._started = False  # ``learning_starts`` has been reached; it stays so when nodes die
        # ``learn_meanwhile`` could make steps since the last ``update``
        self._offered_spare_time = False
        self._batch: Transitions | None = None  # the newest one
        # replay buffer from a checkpoint, loaded with the first rollout
        self._saved: Mapping[str, Tensor] = {}

    @classmethod
    def check_memory(
        cls, settings: Any, spec: EnvironmentSpec, num_envs: int, available_bytes: int
    ) -> None:
        """Checks the size of the full replay buffer, which is allocated at the start. See ``Algorithm``."""
        # the settings alone don't tell the number of agents
        if settings.capacity < settings.num_steps * num_envs:
            raise ConfigError(
                f"algorithm.capacity = {settings.capacity:,} is less than one rollout of {settings.num_steps} steps in {num_envs} columns, "
                f"one for each agent of each environment. Use at least {settings.num_steps * num_envs:,}."
            )
        needed = bytes_needed(
            spec, settings.capacity, num_envs, priority_alpha=cls._priority_alpha(settings)
        )
        if needed > available_bytes:
            # memory is nearly proportional to the capacity
            fits = int(0.95 * settings.capacity * available_bytes / needed)
            raise ConfigError(
                f"algorithm.capacity = {settings.capacity:,} env_steps of {spec.id} need {needed / 1e9:.1f} GB of memory, but this "
                f"node may use {available_bytes / 1e9:.1f} GB. Use at most about {fits:,}."
            )

    def learn_meanwhile(
        self, env_steps: int, learning_rate: float, progress: float, time_left: Callable[[], float]
    ) -> bool:
        if self.replay is None or not self._learns(self.replay):
            return True
        settings = self.settings
        self._offered_spare_time = True
        while self._owed + env_steps / settings.train_frequency >= self._steps + 1 or (
            self.nodes * env_steps / settings.densest_frequency >= self._steps + 1
            and time_left() >= self._step_s
        ):
            if not self._step_once(self.replay, learning_rate, progress):
                return False
        return True

    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        """Stores the rollout, then makes the optimiser steps that are still due, none before ``learning_starts``.

        Statistics are means over the steps since the last update; without a step, those of the last update that had one. ``replay_fill``
        is the fraction of the replay buffer that can be sampled, ``replay_ratio`` the number of optimiser steps per env_step.
        """
        replay = self._replay_for(rollout)
        replay.add(rollout)
        self._env_steps += (env_steps := rollout.valid_steps())
        if self.nodes * self._env_steps >= self.settings.learning_starts:
            self._started = True
        finite = True
        if self._learns(replay):
            self._owed += env_steps / self.settings.train_frequency
            while finite and self._owed >= self._steps + 1:
                finite = self._step_once(replay, learning_rate, progress)
            # steps beyond those that were due don't replace later ones
            self._owed = max(0.0, self._owed - self._steps)
        if self._offered_spare_time:
            self._spare_time.count(env_steps, self._steps, self.nodes)
        self._offered_spare_time = False
        self._counts.clear()
        ratio, self._steps = self._steps / max(env_steps, 1), 0
        shown = {"replay_fill": len(replay) / replay.capacity, "replay_ratio": ratio}
        return Statistics(finite, {**self._means, **shown})

    def last_batch(self, rollout: Rollout) -> Mapping[str, NDArray[Any]]:
        return (
            {}
            if self._batch is None
            else {name: tensor.numpy() for name, tensor in self._batch._asdict().items()}
        )

    def restarted(self) -> None:
        """The newest transitions end their episodes."""
        if self.replay is not None:
            self.replay.interrupt()

    def replay_state(self) -> Mapping[str, Tensor]:
        if self.replay is None or not self.settings.keep_replay:
            return {}
        progress = torch.tensor(
            [self._env_steps, self._owed, *self._means.values()], dtype=torch.float64
        )
        return {**self.replay.state(), "progress": progress}

    def load_replay_state(self, state: Mapping[str, Tensor]) -> None:
        self._saved = state

    # -- for subclasses ----------------------------------------------------------------------------------------------------------------

    @abstractmethod
    def _learn(
        self, replay: Replay, learning_rate: float, progress: float
    ) -> tuple[bool, list[float]]:
        """One optimiser step from one batch; returns whether loss and gradient were finite, and the values of ``NUMBERS``."""

    def _drawn(self, replay: Replay, **options: Any) -> Transitions:
        """A batch; for ``options`` see ``Replay.sample``."""
        self._batch = replay.sample(
            self._spare_time.batch_size(self.nodes),
            self._draws,
            gamma=self.settings.gamma,
            **options,
        )
        return self._batch

    @staticmethod
    def _priority_alpha(settings: Any) -> float:
        """See ``Replay``."""
        return 0.0

    def _learns(self, replay: Replay) -> bool:
        return self._started and len(replay) > 0

    def _step_once(self, replay: Replay, learning_rate: float, progress: float) -> bool:
        """One optimiser step, with its duration and statistics, then averages. False if loss or gradient was not finite."""
        began = time.perf_counter()
        finite, numbers = self._learn(replay, learning_rate, progress)
        took_s = time.perf_counter() - began
        self._step_s += (took_s - self._step_s) * (0.1 if self._step_s else 1.0)
        self._steps += 1
        for name, number in zip(self.NUMBERS, numbers, strict=False):
            self._counts[name] += 1
            mean = self._means.get(name, number)
            self._means[name] = mean + (number - mean) / self._counts[name]
        if finite:
            self.average()
        return finite

    def _replay_for(self, rollout: Rollout) -> Replay:
        if self.replay is None:
            alpha, pinned = self._priority_alpha(self.settings), self.device.type == "cuda"
            self.replay = Replay(
                rollout.spec,
                self.settings.capacity,
                rollout.num_envs,
                priority_alpha=alpha,
                pinned=pinned,
            )
            saved, self._saved = self._saved, {}
            if saved:
                self.replay.load_state(saved)
                self._env_steps, self._owed, *means = saved["progress"].tolist()
                self._means = dict(zip(self.NUMBERS, means, strict=False))
                self._env_steps = int(self._env_steps)
        return self.replay
