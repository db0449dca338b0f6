"""Unsupported combinations of algorithm, action space and network: one table, checked before anything starts.

``networks.build_network`` checks combinations with observations, such as a network for images on vectors.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from zpala.errors import ConfigError
from zpala.rl.environments.action_spaces import NO_BOUND, Box, Discrete
from zpala.rl.environments.stepping import EnvironmentSpec
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.registry import ALGORITHMS


def refuse_combinations(
    name: str, kind: type[Algorithm], spec: EnvironmentSpec, network: Mapping[str, Any]
) -> None:
    """Raises ConfigError for the first rule that algorithm ``name`` breaks; the text has the field, the reason and the alternatives.

    Args:
        network: keyword arguments of ``build_network``.
    """
    learns_values, twin_critics, actions = (
        kind.HEADS == "action_values",
        kind.HEADS == "twin_critics",
        spec.actions.describe(),
    )
    bounded = (
        isinstance(spec.actions, Box)
        and max(map(abs, (*spec.actions.low, *spec.actions.high))) < NO_BOUND
    )
    policies, values = _names("actor_critic"), _names("action_values")
    rules = (
        (
            learns_values and not isinstance(spec.actions, Discrete),
            f"algorithm.name: {name} supports only Discrete actions, but those of {spec.id} are {actions}. Use {policies}.",
        ),
        (
            twin_critics and not bounded,
            f"algorithm.name: {name} supports only Box actions with finite bounds, but those of {spec.id} are {actions}. Use {policies}.",
        ),
        (
            (learns_values or twin_critics) and network["core"] != "none",
            f"network.lstm_size: {name} learns from single steps and can't use an LSTM. Set it to 0, or use {policies}.",
        ),
        (
            not kind.SUPPORTS_LSTM and network["core"] != "none",
            f"network.lstm_size: {name} doesn't use an LSTM. Set it to 0. If the algorithm passes the LSTM's state to network.step and "
            "network.unroll, write SUPPORTS_LSTM = True in its class.",
        ),
        (
            learns_values and network["separate_critic"] is True,
            f"network.separate_critic: {name} has no critic. Set it to auto.",
        ),
        (
            twin_critics and network["separate_critic"] is False,
            f"network.separate_critic: {name} always has separate critics. Set it to auto.",
        ),
        (
            not learns_values and network["dueling"],
            f"network.dueling: {name} doesn't learn action values. Set it to false, or use {values}.",
        ),
        (
            not twin_critics and network["critic_layer_norm"],
            f"network.critic_layer_norm: only the critics of sac have layer normalisation, and the algorithm is {name}. Set it to false.",
        ),
        (
            network["squash_actions"] and not isinstance(spec.actions, Box),
            f"network.squash_actions: it needs Box actions, but those of {spec.id} are {actions}. Set it to false.",
        ),
        (
            network["squash_actions"] and not kind.SUPPORTS_SQUASHING,
            f"network.squash_actions: {name} doesn't squash its actions. Set it to false. If the algorithm acts with "
            "distribution.actions(draws) and learns from the draws, write SUPPORTS_SQUASHING = True in its class.",
        ),
    )
    for broken, text in rules:
        if broken:
            raise ConfigError(text)


def _names(heads: str) -> str:
    *first, last = [name for name, kind in ALGORITHMS.items() if heads == kind.HEADS]
    return f"{', '.join(first)} or {last}"
