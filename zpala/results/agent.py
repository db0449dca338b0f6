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
from zpala.rl.environments.wrapper_state import Learned
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.optimizers import OptimizerSettings, build_optimizer
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import build_network
from zpala.rl.registry import build_algorithm, find_algorithm
from zpala.rl.rollout import Rollout
from zpala.runs.record import Record, make_record, refuse_other_parts, warn_of_changes
from zpala.runs.trained_models import Parameters


class Turn(NamedTuple):
    """The moment between two steps of the environments."""

    ended: list[Episode]  # the episodes that the last step has ended
    actions: NDArray[Any]  # the actions for the next step, [columns, ...]


def turns(
    agent: Algorithm,
    environments: Environments,
    learned: Sequence[Learned],
    sampler: torch.Generator | None,
) -> Iterator[Turn]:
    """Resets the environments and plays episodes without end. Yields before every step, so the caller can render or stop there.

    Args:
        learned: the state of the wrappers after training. Their running statistics stay fixed.
        sampler: draws actions from the policy; with None, the agent takes its best action.
    """
    count = environments.spec.columns(environments.num_envs)
    rollout = Rollout(environments.spec, 1, count)
    observations = rollout.observation(0, 0, count)
    environments.load_learned(learned, fixed=True)
    environments.reset(observations)
    begins = torch.ones(count, dtype=torch.bool)
    ended: list[Episode] = []
    while True:
        with torch.no_grad():
            actions = agent.choose(torch.from_numpy(observations), begins, sampler).numpy()
        yield Turn(ended, actions)
        ended = environments.step(actions, rollout.row(0, 0, count))
        begins = (rollout.terminated | rollout.truncated | ~rollout.valid)[0]
        rollout.carry()


def specification_here(
    config: EnvironmentConfig, instance: Instance | None = None
) -> EnvironmentSpec:
    """The spec of a trained run's environment. Raises ConfigError if this machine can't create it, such as without its package."""
    with temporary_instances(1, evaluation=True) as (temporary,):
        return specification(config, instance or temporary, lambda create, limit_s: create())


def checked_specification(
    config: Config, record: Record, instance: Instance | None = None
) -> EnvironmentSpec:
    """As ``specification_here``, and compares spaces, code and versions with the ``record`` of training. Raises ConfigError."""
    spec = specification_here(config.environment, instance)
    compare_with_training(config, spec, record)
    return spec


def compare_with_training(config: Config, spec: EnvironmentSpec, record: Record) -> None:
    """Logs what differs from the ``record`` of training. Raises ConfigError if the observation has other parts."""
    now = make_record(config, spec)
    refuse_other_parts(record, now, "the model")
    warn_of_changes(record, now, "the model")


def load_agent(
    config: Config, spec: EnvironmentSpec, parameters: Parameters, device: torch.device
) -> Algorithm:
    """The algorithm of the run with these parameters, to ask for actions only: its optimiser never steps."""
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
