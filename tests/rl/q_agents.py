"""Agents with a small network of action values, for the tests of the value-based algorithms."""

from typing import Any

from tests.rl.rollouts import agent_of, network_of, spec
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.models.networks import Network

FOUR = spec(num_actions=4)


def small_network(normalize: bool = False) -> Network:
    return network_of(FOUR, "action_values", seed=3, normalize_observations=normalize)


def q_agent[Agent: Algorithm](kind: type[Agent], settings: object, optimizer: str = "rmsprop", **config: Any) -> Agent:
    return agent_of(kind, settings, FOUR, optimizer, seed=3, **config)
