"""Pure functions that choose the experience-sharing strategy, and whether the nodes write an experience log."""

import math
from typing import NamedTuple

from zpala.config.sections import Config
from zpala.experience.strategies.own_rollouts import OwnRollouts
from zpala.experience.strategies.shared_batch import SharedBatch
from zpala.experience.strategies.shared_replay import SharedReplay
from zpala.experience.transition_records import StepFormat
from zpala.rl.algorithm_lookup import find_algorithm
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.off_policy import OffPolicy
from zpala.rl.spec import EnvironmentSpec

# A log stores each observation twice. With larger observations, such as Atari's 28 kB, a log of the default size would
# have few transitions.
LOGGED_OBSERVATION_BYTES = 16_000


class SharingStrategyChoice(NamedTuple):
    """The chosen experience-sharing strategy (own rollouts, shared batch or shared replay), and the reason for it.

    ``is_fallback`` means that the settings ask to share transitions, but the algorithm or the batch size prevents it.
    """

    strategy: type[OwnRollouts | SharedBatch | SharedReplay]
    reason: str
    is_fallback: bool = False


def choose_strategy(config: Config, spec: EnvironmentSpec, algorithm: Algorithm) -> SharingStrategyChoice:
    """Chooses whether and how the nodes share their transitions.

    All nodes choose the same strategy if ``config`` has the whole run's ``num_envs``.
    """
    name = config.algorithm.label
    if algorithm.shortest_rollout() is None:
        return SharingStrategyChoice(OwnRollouts, f"{name} learns only from the steps of its current model")
    if not getattr(config.algorithm, "share_steps", True):
        return SharingStrategyChoice(OwnRollouts, "algorithm.share_steps is false")
    if not config.gossip.enabled:
        return SharingStrategyChoice(OwnRollouts, "gossip.enabled is false")
    if config.run.deterministic:
        return SharingStrategyChoice(OwnRollouts, "run.deterministic is true")
    if not algorithm.CAPABILITIES.uneven_steps:
        advice = "If these keep all data about a step in rollout.extra, declare uneven_steps=True in its CAPABILITIES"
        return SharingStrategyChoice(OwnRollouts, f"{name} has its own act or begin. {advice}", is_fallback=True)
    batch = config.algorithm.num_steps * spec.num_slots(config.environment.num_envs)
    batch_mb = batch * StepFormat(spec, algorithm.per_step()).dtype.itemsize / 1e6
    if batch_mb > config.gossip.max_batch_mb:
        reason = f"a batch has {batch_mb:.3g} MB. To exchange it, increase gossip.max_batch_mb"
        return SharingStrategyChoice(OwnRollouts, reason, is_fallback=True)
    if isinstance(algorithm, OffPolicy):
        return SharingStrategyChoice(SharedReplay, f"{name} can learn from any step, whichever node has made it")
    return SharingStrategyChoice(SharedBatch, f"{name} can take the {batch:,} env_steps of an update from any nodes")


def steps_unevenly(config: Config) -> bool:
    """Returns whether these settings allow asynchronous collection, in which no environment waits for another."""
    settings = config.environment
    return min(settings.worker_count, settings.num_envs) > 1 and not config.run.deterministic


def why_too_large(config: Config, spec: EnvironmentSpec) -> str:
    """Returns why the observations are too large for the experience log, or "" if they aren't."""
    size = math.prod(spec.observation_shape) * spec.observation_dtype.itemsize
    if size <= LOGGED_OBSERVATION_BYTES or config.run.experience_mb not in ("auto", 0):
        return ""
    return f"an observation has {size / 1e3:,.0f} kB. To log such large ones, give run.experience_mb a size"


def why_no_log(config: Config, spec: EnvironmentSpec, algorithm: Algorithm) -> str:
    """Returns why a node doesn't write its transitions to disk, or "" if it does."""
    if config.run.experience_mb == 0:
        return "run.experience_mb is 0"
    if reason := why_too_large(config, spec):
        return reason
    # Logging would slow down fast environments, and this algorithm never reuses its transitions.
    if algorithm.shortest_rollout() is None and config.environment.worker_count == 0:
        return f"{config.algorithm.label} writes one only if its simulators run in workers. Train with --workers 1"
    return ""


def why_no_log_replay(config: Config, spec: EnvironmentSpec) -> str:
    """Returns why the algorithm doesn't sample its transitions from the experience log, or "" if it does."""
    if find_algorithm(config.algorithm.name).update is not OffPolicy.update:
        return f"{config.algorithm.label} has its own update, which must see every step"
    return why_too_large(config, spec)
