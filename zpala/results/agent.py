"""Loads a trained agent, and lets it play in environments."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from zpala.config.sections import Config, EnvironmentConfig
from zpala.errors import ConfigError, RunDirectoryError
from zpala.node.build import network_lock
from zpala.node.probe import specification
from zpala.rl.environments.instances import Instance, temporary_instances
from zpala.rl.environments.stepping import Environments, EnvironmentSpec, Episode
from zpala.rl.environments.wrapper_state import WrapperState
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.optimizers import OptimizerSettings, build_optimizer
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import build_network
from zpala.rl.registry import build_algorithm, find_algorithm
from zpala.rl.rollout import Rollout
from zpala.runs.record import Record, check_observation_parts, make_record, warn_of_changes
from zpala.runs.trained_models import Parameters


class Turn(NamedTuple):
    """One step of a playing agent: the episodes that have just ended, and its next actions.

    Attributes:
        ended: The episodes that ended in the previous step.
        actions: The actions for the next step, with one row for each agent of each environment.
    """

    ended: list[Episode]
    actions: NDArray[Any]


def turns(
    agent: Algorithm,
    environments: Environments,
    wrapper_states: Sequence[WrapperState],
    sampler: torch.Generator | None,
) -> Iterator[Turn]:
    """Resets the environments, and lets ``agent`` play in them without end.

    Before every step, it yields the chosen actions and the episodes that have just ended, so that
    the caller can render or stop there.

    Args:
        agent: The algorithm that chooses the actions.
        environments: The environments to step.
        wrapper_states: The states of the environments' wrappers after training, such as the
            statistics that normalise observations. They are loaded and stay frozen.
        sampler: The random generator for sampling actions. With None, the agent takes its best
            action.
    """
    columns = environments.spec.columns(environments.num_envs)
    rollout = Rollout(environments.spec, 1, columns)
    observations = rollout.observation(0, 0, columns)
    environments.load_wrapper_states(wrapper_states, fixed=True)
    environments.reset(observations)
    episode_starts = torch.ones(columns, dtype=torch.bool)
    ended: list[Episode] = []
    while True:
        with torch.no_grad():
            actions = agent.choose(torch.from_numpy(observations), episode_starts, sampler).numpy()
        yield Turn(ended, actions)
        ended = environments.step(actions, rollout.row(0, 0, columns))
        episode_starts = (rollout.terminated | rollout.truncated | ~rollout.valid)[0]
        rollout.carry()


def specification_here(
    config: EnvironmentConfig, instance: Instance | None = None
) -> EnvironmentSpec:
    """Creates the environment briefly on this machine, and returns a description of its spaces.

    ``instance`` gives the simulator its own folder, and an index from which it can derive a port.
    The default is a temporary one.

    Raises:
        ConfigError: The environment can't be created, for example because its package is missing.
    """
    with temporary_instances(1, evaluation=True) as (temporary,):
        return specification(config, instance or temporary, lambda create, limit_s: create())


def checked_specification(
    config: Config, record: Record, instance: Instance | None = None
) -> EnvironmentSpec:
    """Returns a description of the environment's spaces, and warns of changes since training.

    It creates the environment briefly. ``record`` has the settings, spaces, code and package
    versions of training. ``instance`` gives the simulator its own folder and port index.

    Raises:
        ConfigError: The environment can't be created, or its observations have other parts than in
            training.
    """
    spec = specification_here(config.environment, instance)
    compare_with_training(config, spec, record)
    return spec


def compare_with_training(config: Config, spec: EnvironmentSpec, record: Record) -> None:
    """Warns if the spaces, the user's code or package versions have changed since training.

    ``config`` and ``spec`` describe the current settings and spaces, and ``record`` describes those
    of training.

    Raises:
        ConfigError: The observation has other parts than in training.
    """
    current_record = make_record(config, spec)
    check_observation_parts(record, current_record, "the model")
    warn_of_changes(record, current_record, "the model")


def load_agent(
    config: Config, spec: EnvironmentSpec, parameters: Parameters, device: torch.device
) -> Algorithm:
    """Builds the run's algorithm with ``parameters``, only to choose actions, not to train.

    Raises:
        RunDirectoryError: The parameters don't fit the network.
        ConfigError: The algorithm refuses its settings.
    """
    heads = find_algorithm(config.algorithm.name).HEADS
    try:
        with network_lock:
            network = build_network(
                spec,
                channels_last=False,
                seed=config.run.seed,
                heads=heads,
                **config.network.values(),
            )
        flat = FlatParameters(network, device)
        flat.load(
            {
                name: torch.from_numpy(np.ascontiguousarray(array))
                for name, array in parameters.items()
            }
        )
    except (RuntimeError, ValueError) as error:
        raise RunDirectoryError(
            f"the checkpoint does not fit the network of its record: {error}"
        ) from None
    optimizer = build_optimizer(OptimizerSettings(), flat.numel, device)
    try:
        return build_algorithm(config.algorithm, network, flat, optimizer, seed=0)
    except ConfigError as error:
        raise ConfigError(f"algorithm: {error}.") from None
