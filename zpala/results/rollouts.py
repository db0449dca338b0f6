"""Loads a trained agent, and lets it play in environments."""

import logging
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from zpala.config.sections import Config
from zpala.environments.adapters.atari_buttons import changed_buttons, describe_buttons
from zpala.environments.adapters.create import is_vector, takes_num_envs
from zpala.environments.adapters.instance_identity import EVALUATION_MAX, Instance, temporary_instances
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.stepping.episodes import Episode
from zpala.environments.stepping.pool import EnvironmentPool, PoolOptions
from zpala.environments.stepping.preflight import is_shipped
from zpala.errors import ConfigError, RunDirectoryError
from zpala.rl.action_spaces import Discrete
from zpala.rl.algorithm_lookup import build_algorithm, network_for
from zpala.rl.learning.algorithm import Algorithm, Context
from zpala.rl.learning.optimizers import build_optimizer
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.spec import EnvironmentSpec
from zpala.runs.manifest import Manifest, check_observation_parts, make_manifest, warn_of_changes
from zpala.runs.trained_models import Parameters
from zpala.system.global_state import network_lock, preserved_random_states

_log = logging.getLogger(__name__)


class PolicyStep(NamedTuple):
    """The episodes that the previous step has ended, and the actions for the next step."""

    ended: list[Episode]
    actions: NDArray[Any]  # one row for each agent of each environment


def isolated(settings: EnvironmentConfig) -> EnvironmentConfig:
    """Returns evaluation settings with one worker process per environment instance, unless they can share a process.

    Sharing may be unsafe if training used worker processes, or ran only a single instance of the user's environment.
    """
    was_alone = settings.num_envs == 1 and not is_vector(settings) and not is_shipped(settings)
    if settings.worker_count or was_alone:
        return settings.model_copy(update={"workers": EVALUATION_MAX})
    return settings


@contextmanager
def playing_pool(
    settings: EnvironmentConfig, instances: Sequence[Instance], seeds: Sequence[int], options: PoolOptions
) -> Iterator[EnvironmentPool]:
    """Yields a started environment pool for evaluation. The wrappers' running statistics are frozen.

    The pool seeds the global random generators, which get their earlier states back afterwards.
    """
    with (
        preserved_random_states,
        EnvironmentPool(isolated(settings), instances, seeds, replace(options, frozen=True)) as pool,
    ):
        pool.start()
        # An environment instance that joined late would make the results depend on timing.
        retry_states = [retry_state for group in pool.groups for retry_state in group.retry_states]
        while not all(
            retry_state.is_up or retry_state.failures or retry_state.attempts > 1 for retry_state in retry_states
        ):
            pool.recv()
        yield pool


@contextmanager
def recording_pool(settings: EnvironmentConfig, seed: int, options: PoolOptions) -> Iterator[EnvironmentPool]:
    """Yields an environment pool for a video or episode plot of one instance, whose first reset gets ``seed``."""
    count = settings.num_envs if takes_num_envs(settings.id) else 1  # A vector factory may support only one size.
    with (
        temporary_instances(count, evaluation=True) as instances,
        playing_pool(settings, instances, [seed] * count, options) as pool,
    ):
        yield pool


def action_sampler(manifest: Manifest, stochastic: bool | None, seed: int) -> torch.Generator | None:
    """Returns the generator for actions, or None for the best ones. With ``stochastic=None``, the run decides."""
    samples = manifest.samples_actions if stochastic is None else stochastic
    return torch.Generator().manual_seed(seed) if samples else None


def turns(agent: Algorithm, pool: EnvironmentPool, sampler: torch.Generator | None) -> Iterator[PolicyStep]:
    """Steps ``pool`` with the actions of ``agent`` indefinitely, and yields before every step.

    ``sampler`` is the random generator for actions. With None, the agent acts greedily.
    """
    row = pool.row
    episode_starts = np.ones(len(row.valid), np.bool_)
    ended: list[Episode] = []
    while True:
        observations = torch.from_numpy(row.next_observation)
        with torch.no_grad():
            actions = agent.choose(observations, torch.from_numpy(episode_starts), sampler).numpy()
        yield PolicyStep(ended, actions)
        ended = pool.step(actions)
        episode_starts = row.terminated | row.truncated | ~row.valid


def controller_turns(pool: EnvironmentPool) -> Iterator[PolicyStep]:
    """Steps the environments with the user's hand-written controller indefinitely, and yields before every step."""
    ended: list[Episode] = []
    while True:
        actions = pool.format.spec.controller_actions(pool.row.next_observation)
        yield PolicyStep(ended, actions)
        ended = pool.step(actions)


def compare_with_training(config: Config, spec: EnvironmentSpec, manifest: Manifest) -> list[str]:
    """Warns of differences from the training run's ``manifest``, and raises if the observations don't fit the model.

    It returns the names of the user's files whose code has been edited since.
    """
    current_manifest = make_manifest(config, spec)
    check_observation_parts(manifest, current_manifest, "the model")
    warn_of_changes(manifest, current_manifest, "the model")
    trained_on = manifest.settings["environment.id"]
    if isinstance(spec.actions, Discrete) and (
        buttons := changed_buttons(trained_on, config.environment.id, spec.actions.n)
    ):
        text = "the model was trained on %s, whose actions press other buttons, so it acts wrongly: %s"
        _log.warning(text, trained_on, describe_buttons(buttons))
    shared = manifest.sources.keys() & current_manifest.sources.keys()
    edited = shared & manifest.code_differences(current_manifest).keys()
    # Only training has found the files that the user's code imports late. The files of callbacks are never imported.
    imported = {getattr(module, "__dict__", {}).get("__file__") for module in list(sys.modules.values())}
    paths = imported.intersection(manifest.edited_files())
    edited |= {name for name, file in manifest.sources.items() if name not in shared and file.path in paths}
    return sorted(edited)


def load_agent(config: Config, spec: EnvironmentSpec, parameters: Parameters, device: torch.device) -> Algorithm:
    """Builds the run's algorithm with ``parameters``, only to choose actions, not to train."""
    try:
        with network_lock, torch.random.fork_rng(devices=[]):  # The environments may draw from that generator.
            network = network_for(config.algorithm, spec, config.network, config.run.seed)
        flat = FlatParameters(network, device)
        flat.load({name: torch.from_numpy(np.ascontiguousarray(array)) for name, array in parameters.items()})
    except (RuntimeError, ValueError) as error:
        raise RunDirectoryError(f"the checkpoint does not fit the network of its manifest: {error}") from None
    optimizer = build_optimizer(config.algorithm, flat)
    try:
        return build_algorithm(Context(network, flat, optimizer, config.algorithm, seed=0))
    except ConfigError as error:
        raise ConfigError(f"algorithm: {error}.") from None
