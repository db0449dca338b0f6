"""The base class of algorithms with a replay buffer, such as DQN and SAC."""

import logging
import time
from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Literal

import torch
from pydantic import Field
from torch import Tensor

from zpala.rl.learning.algorithm import Algorithm, Context, Statistics
from zpala.rl.learning.hyperparameters import AlgorithmSettings
from zpala.rl.learning.replay_buffer import EmptyReplayError, FrameReplayBuffer, ReplayBuffer, Transitions
from zpala.rl.rollout import Rollout

SPARE_TIME_WINDOW = 200  # number of env_steps over which optimiser steps are counted
# A node logs a hint if it makes less than this fraction of the optimiser steps that ``min_train_frequency`` allows.
ENOUGH_STEPS_SHARE = 0.75
# If the run has more environments than the settings specify, each contributes this many steps to a round. With a
# smaller value, environments would wait for communication between nodes. With a larger one, nodes would make many
# optimiser steps between two gossip exchanges.
ROUND_STEPS = 8
# A node that has loaded a trained model collects this many transitions before it learns, to avoid overfitting.
JOINING_STEPS = 1_000
# Transitions imported from earlier runs count towards the update-to-data ratio gradually, this many per new env_step.
# Counting all at once would be offline training, in which the critics' errors grow unchecked.
CATCH_UP = 7

_log = logging.getLogger(__name__)


class ReplaySettings(AlgorithmSettings):
    """The settings of an ``OffPolicy`` algorithm, which DQN and SAC share."""

    capacity: int = Field(
        100_000,
        ge=1,
        description="Size of each node's replay buffer in env_steps. Without a log, steps that only reset count, too.",
    )
    batch_size: int = Field(32, ge=1, description="Transitions per optimiser step.")
    train_frequency: float = Field(4.0, gt=0, description="env_steps of all nodes per optimiser step.")
    min_train_frequency: float = Field(
        1.0,
        gt=0,
        description="While slow environments step, a node makes more optimiser steps, "
        "down to this many env_steps of all nodes per step. With run.deterministic it makes none.",
    )
    learning_starts: int = Field(
        1_000,
        ge=0,
        description="Number of env_steps in the replay buffer, from any node, before learning begins.",
    )
    keep_replay: bool | Literal["auto"] = Field(
        "auto",
        description="Resume with the earlier transitions. auto: unless the environment has changed; checkpoints "
        "contain a buffer that is not in the log as often as that costs little time, if the disk has room.",
    )
    n_steps: int = Field(
        1, ge=1, description="Steps of the n-step target; fewer at the end of an episode, and at the newest step."
    )
    share_steps: bool = Field(
        True, description="Exchange transitions, so that every node learns from the env_steps of all."
    )
    scale_with_nodes: bool = Field(
        True, description="If each node learns from its own rollouts, increase lr with the number of live nodes."
    )

    @property
    def densest_frequency(self) -> float:
        """The fewest env_steps of all nodes per optimiser step, which a node reaches if it has enough idle time."""
        return min(self.train_frequency, self.min_train_frequency)


class OffPolicy(Algorithm):
    """The base class of algorithms that learn from a replay buffer, such as DQN, SAC or your TD3.

    A subclass defines ``act``, ``choose``, and ``learn``, which makes one optimiser step. This
    class samples the replay buffer. It calls ``learn`` at least once per
    ``train_frequency`` env_steps, if possible while the environments step. If there is time left,
    more steps follow, up to one per ``min_train_frequency`` env_steps. With slow environments, SAC
    then needs fewer env_steps (Chen et al. 2021, arXiv 2101.05982).

    The replay buffer is usually a view of the node's experience log. In two cases it is a separate buffer, which
    ``update`` fills and checkpoints include: the observations are too large for a log, or a subclass overrides
    ``update``. Such a subclass may change the rollout before it calls ``super().update``, for example to add intrinsic
    rewards. Its buffer therefore lacks the transitions that a straggler skips when it loads a peer's state.

    Nodes exchange their transitions. So each node has all transitions, and makes as many optimiser steps as a single
    machine would make for them. That needs ``Capabilities.uneven_steps``.

    A node that has a trained model but lacks its transitions first collects 1,000 env_steps, or
    ``learning_starts`` if that is more.

    Attributes:
        batch_generator: The CPU generator that samples the batches. ``learn`` may use it, too.
        replay: The replay buffer. It may be None until the first update, because evaluation needs none.
        env_steps: Total number of env_steps in the model's updates so far.
        last_batch: The newest batch, which is saved for debugging if a loss is not finite.
    """

    Settings = ReplaySettings

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.replay = context.replay
        # Batches are sampled independently of exploration, and always with a CPU generator.
        self.batch_generator = torch.Generator().manual_seed(context.seed ^ 0x5265706C6179)
        self.last_batch: Transitions | None = None
        # A replay buffer from a checkpoint waits here until the first rollout.
        self._saved_replay: Mapping[str, Tensor] = {}

        self.env_steps = 0
        self.keep("env_steps")
        self._steps_due = 0.0  # optimiser steps that ``train_frequency`` asks for
        self._steps_made = 0  # optimiser steps since the last ``update``
        self._step_s = 0.0  # moving average of the duration of an optimiser step
        # The env_steps and optimiser steps in the current window of ``_judge_spare_time``.
        self._window_env_steps = 0
        self._window_steps = 0
        self._has_logged_spare_time = False
        # Whether ``learn_meanwhile`` was allowed to make steps since the last ``update``.
        self._offered_spare_time = False

        # The mean of each statistic in the last update that computed it.
        self._means: dict[str, float] = {}
        # How many optimiser steps have computed each statistic since the last ``update``.
        self._counts: Counter[str] = Counter()

    @abstractmethod
    def learn(self, batch: Transitions, learning_rate: float, progress: float) -> Statistics:
        """Makes one optimiser step on a batch from the replay buffer, which is on the CPU.

        Different steps may return different statistics. Each statistic is logged as its mean over an update.
        """

    def shortest_rollout(self) -> int | None:
        return ROUND_STEPS

    @property
    def lacks_steps(self) -> bool:
        """Whether the replay buffer has too few transitions for an already trained model, which would overfit them."""
        stored = 0 if self.replay is None else self.replay.added
        learning_starts: int = self.settings.learning_starts
        return stored < min(JOINING_STEPS, self.env_steps // 2) or stored < learning_starts <= self.env_steps

    def learn_meanwhile(
        self, env_steps: int, learning_rate: float, progress: float, time_left: Callable[[], float]
    ) -> bool:
        """Makes the optimiser steps that are due, and further ones that fit into the time left.

        The node calls it while it waits for its environments, but never with ``run.deterministic``. ``env_steps``
        estimates the transitions collected for the next rollout so far. ``time_left()`` estimates the seconds until the
        node has other work.

        Returns:
            False if a loss or gradient was not finite.
        """
        if self.replay is None or not self._can_learn(self.replay):
            return True
        settings = self.settings
        self._offered_spare_time = True
        steps_required = self._steps_due + self._with_earlier(self.replay, env_steps) / settings.train_frequency
        while True:
            next_step = self._steps_made + 1
            if next_step > steps_required:
                steps_allowed = env_steps / settings.densest_frequency
                if next_step > steps_allowed or time_left() < self._step_s:
                    return True
            if not self._step_once(self.replay, learning_rate, progress):
                return False

    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        """Makes the optimiser steps that are due, after adding the rollout to the replay buffer.

        A replay buffer that is backed by the experience log has these transitions already.

        Returns:
            The means of the statistics over the optimiser steps since the last update. Without a
                step, the earlier means are repeated. ``replay_fill`` is the fraction of the replay
                buffer that can be sampled, and ``replay_ratio`` is the number of optimiser steps
                per env_step.
        """
        replay = self._store_rollout(rollout)
        env_steps = rollout.valid_steps()
        counted_steps = self._with_earlier(replay, env_steps)
        self.env_steps += env_steps
        finite = True
        if self._can_learn(replay):
            self._steps_due += counted_steps / self.settings.train_frequency
            while finite and self._steps_due >= self._steps_made + 1:
                finite = self._step_once(replay, learning_rate, progress)
            # Extra steps in spare time don't count towards the steps that are due later.
            self._steps_due = max(0.0, self._steps_due - self._steps_made)
        if self._offered_spare_time and not self._has_logged_spare_time:
            self._judge_spare_time(env_steps)
        self._offered_spare_time = False
        self._counts.clear()
        replay_statistics = {
            "replay_fill": len(replay) / replay.capacity,
            "replay_ratio": self._steps_made / max(env_steps, 1),
        }
        self._steps_made = 0
        return Statistics(finite, {**self._means, **replay_statistics, **self._further_statistics()})

    def add_to_replay(self, rollout: Rollout) -> None:
        """Stores transitions without optimiser steps, because the model loaded from a peer has learned from them."""
        if self.settings.clip_rewards:
            rollout.rewards.clamp_(-1.0, 1.0)
        self._store_rollout(rollout)

    def state_loaded(self) -> None:
        """Resets the count of optimiser steps since the last update, because their result was overwritten."""
        self._steps_made = 0

    def replay_state(self) -> Mapping[str, Tensor]:
        """Returns the replay buffer as views of CPU memory, or nothing if checkpoints don't keep it."""
        return self.replay.state() if isinstance(self.replay, FrameReplayBuffer) and self.settings.keep_replay else {}

    def load_replay_state(self, state: Mapping[str, Tensor]) -> None:
        """Keeps a checkpoint's replay buffer ``state``, to restore it when the first rollout is stored."""
        self._saved_replay = state

    def _further_statistics(self) -> dict[str, float]:
        return {}

    def _can_learn(self, replay: ReplayBuffer) -> bool:
        has_started = self.env_steps + replay.imported >= self.settings.learning_starts
        return len(replay) > 0 and has_started and not self.lacks_steps

    def _with_earlier(self, replay: ReplayBuffer, env_steps: int) -> int:
        """Returns ``env_steps`` plus the imported transitions that these unlock for the update-to-data ratio.

        Each new env_step unlocks up to ``CATCH_UP`` of the transitions that were imported from earlier runs.
        """
        left = max(0, replay.imported - CATCH_UP * self.env_steps)
        return env_steps + min(left, CATCH_UP * env_steps)

    def _judge_spare_time(self, env_steps: int) -> None:
        """Measures optimiser steps per env_step, and logs a hint if idle time allows far fewer than the settings do."""
        self._window_env_steps += env_steps
        self._window_steps += self._steps_made
        if self._window_env_steps < SPARE_TIME_WINDOW:
            return
        ratio = self._window_steps / self._window_env_steps
        allowed = 1 / self.settings.densest_frequency
        self._window_env_steps = 0
        self._window_steps = 0
        if ratio < ENOUGH_STEPS_SHARE * allowed:
            self._has_logged_spare_time = True
            _log.info(
                "the environments leave spare time for only %.3g of the %.3g optimiser steps per "
                "env_step that algorithm.min_train_frequency allows. If env_steps are expensive, "
                "lower algorithm.train_frequency: the environments then wait for more steps.",
                ratio,
                allowed,
            )

    def _step_once(self, replay: ReplayBuffer, learning_rate: float, progress: float) -> bool:
        """Makes one optimiser step, and returns whether it was finite."""
        start_s = time.perf_counter()
        settings = self.settings
        self._steps_made += 1
        try:
            self.last_batch = replay.sample(
                settings.batch_size, self.batch_generator, n_steps=settings.n_steps, gamma=settings.gamma
            )
        except EmptyReplayError:  # Transitions from peers have evicted all others, and are not yet validated.
            return True
        statistics = self.learn(self.last_batch, learning_rate, progress)
        duration_s = time.perf_counter() - start_s
        weight = 0.1 if self._step_s else 1.0
        self._step_s += (duration_s - self._step_s) * weight
        for name, number in statistics.named.items():
            self._counts[name] += 1
            mean = self._means.get(name, number)
            self._means[name] = mean + (number - mean) / self._counts[name]
        return statistics.finite

    def _store_rollout(self, rollout: Rollout) -> ReplayBuffer:
        """Adds the rollout to the replay buffer, unless the experience log backs that buffer, and returns the buffer.

        The first call creates the buffer, and restores a saved one.
        """
        if self.replay is None:
            self.replay = FrameReplayBuffer(
                rollout.spec,
                self.settings.capacity,
                rollout.num_envs,
                pinned=self.device.type == "cuda",
            )
            saved = self._saved_replay
            self._saved_replay = {}
            if saved:
                self.replay.load_state(saved)
        if isinstance(self.replay, FrameReplayBuffer):
            self.replay.add(rollout)
        return self.replay
