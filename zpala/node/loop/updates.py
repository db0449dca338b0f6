"""Runs the algorithm's updates with the scheduled learning rate, and checks the results."""

import math
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from numpy.typing import NDArray
from safetensors import SafetensorError
from safetensors.numpy import save_file

from zpala.errors import ConfigError, Error, ExitCode
from zpala.gossip.magnitudes import bounded
from zpala.gossip.messages import NO_EXTREMES, Magnitudes
from zpala.node.reporting.metrics import MetricsAggregator
from zpala.node.reporting.reward_loss_outliers import RewardLossOutlierCheck, RewardSizeCheck
from zpala.rl.learning.algorithm import Algorithm, learn_from
from zpala.rl.learning.hyperparameters import value_at
from zpala.rl.learning.off_policy import OffPolicy
from zpala.rl.rollout import Rollout
from zpala.system.wait_notices import FIRST_NOTICE_S, tell


class Updater:
    """Runs the algorithm's learning update on each rollout. It saves a batch with a non-finite loss in ``faults``."""

    def __init__(self, algorithm: Algorithm, report: MetricsAggregator, faults: Path) -> None:
        self.algorithm = algorithm
        self.report = report
        self._progress = report.progress
        self._faults = faults
        self._outliers = RewardLossOutlierCheck(clips_rewards=algorithm.settings.clip_rewards)
        self._reward_size = RewardSizeCheck(algorithm)
        self._began_at = math.inf  # the beginning of the update that is under way
        self._lr_factor = 1.0
        self._largest_lr = 0.0  # the largest scheduled learning rate since ``take_magnitudes``
        self.extremes = NO_EXTREMES
        self.has_peers = False  # A node that is alone doesn't measure its ``extremes``, to save the time.

    @property
    def lacks_steps(self) -> bool:
        """Whether the node must collect more transitions before it can learn."""
        return False

    def begin(self, lr_factor: float) -> None:
        self._lr_factor = lr_factor

    def learn(self, rollout: Rollout) -> float:
        """Runs the algorithm's learning update on ``rollout``, and returns its duration in seconds."""
        self._began_at = began_at = time.monotonic()
        lr = self._lr()
        with self.report.timed("learn"):
            statistics = learn_from(self.algorithm, rollout, lr, self._progress.fraction)
        if not statistics.finite:
            raise self._not_finite(rollout.copies())
        if rollout.has_illegal_actions():
            raise ConfigError(
                f"algorithm.name: {self.algorithm.settings.label} has chosen an action that the "
                "environment's action mask forbids. Choose only actions whose output of the "
                "network exceeds -1e30, also when exploring."
            )
        self._began_at = math.inf
        self._outliers.check(
            rollout, statistics.named, self._progress.cluster_env_steps + self._progress.open_env_steps
        )
        self._reward_size.check(rollout)
        self.report.learning_check.see_update(rollout, statistics.named)
        self.report.updated(statistics, lr, self._lr_factor)
        return time.monotonic() - began_at

    def learn_meanwhile(self, env_steps: int, time_left: Callable[[], float]) -> bool:
        """Lets an off-policy algorithm learn from its replay buffer while the environments step.

        ``time_left`` estimates the seconds until an environment needs an action. Returns whether the optimiser stepped.
        """
        return False

    def tell_of_long_update(self) -> None:
        """Logs a notice if the current learning update takes long. Any thread may call it."""
        waited_s = time.monotonic() - self._began_at
        if waited_s >= FIRST_NOTICE_S:
            tell(f"update {self._progress.node_updates + 1} to finish ({waited_s:.0f} s)")

    def take_magnitudes(self) -> Magnitudes:
        """Returns the largest learning rate since the last call."""
        magnitudes = Magnitudes(learning_rate=bounded(self._largest_lr))
        self._largest_lr = 0.0
        return magnitudes

    def _lr(self) -> float:
        scheduled = value_at(self.algorithm.settings.lr, self._progress.fraction)
        self._largest_lr = max(self._largest_lr, scheduled)
        return self._lr_factor * scheduled

    def _not_finite(self, batch: Mapping[str, NDArray[Any]]) -> Error:
        return Error(_save_batch(batch, self._faults, self._progress.node_updates), ExitCode.NUMERICAL)


class ReplayUpdater(Updater):
    """An updater that also learns from the replay buffer while the environments step, unless ``is_deterministic``."""

    algorithm: OffPolicy

    def __init__(
        self, algorithm: OffPolicy, report: MetricsAggregator, faults: Path, *, is_deterministic: bool
    ) -> None:
        super().__init__(algorithm, report, faults)
        self._is_deterministic = is_deterministic

    @property
    def lacks_steps(self) -> bool:
        return self.algorithm.lacks_steps

    def begin(self, lr_factor: float) -> None:
        super().begin(lr_factor)
        self._schedule = self._lr(), self._progress.fraction  # cached, so that the user's schedule runs once per round

    def learn_meanwhile(self, env_steps: int, time_left: Callable[[], float]) -> bool:
        if self._is_deterministic:
            return False
        steps_before = self.algorithm.optimizer.steps
        with self.report.timed("learn"):
            if not self.algorithm.learn_meanwhile(env_steps, *self._schedule, time_left):
                raise self._not_finite({})
        return self.algorithm.optimizer.steps > steps_before

    def _not_finite(self, batch: Mapping[str, NDArray[Any]]) -> Error:
        if (sampled := self.algorithm.last_batch) is not None:
            batch = {name: tensor.numpy() for name, tensor in sampled._asdict().items()}
        return super()._not_finite(batch)


def _save_batch(batch: Mapping[str, NDArray[Any]], faults: Path, updates: int) -> str:
    """Saves the batch of a non-finite loss in the folder ``faults``. Returns the error message."""
    path = faults / f"nonfinite-update-{updates}.safetensors"
    try:
        faults.mkdir(parents=True, exist_ok=True)
        save_file(dict(batch), path)
        saved = f"is saved in {path}"
    except (OSError, SafetensorError) as error:
        saved = f"can't be saved ({error})"
    return (
        f"the loss or gradient of update {updates} is not finite. The node stops, so that it "
        f"doesn't spread wrong parameters. The batch {saved}. Reduce --lr, or check the batch for "
        "rewards and observations that are not finite."
    )
