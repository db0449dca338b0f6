"""Rejects unsupported combinations of algorithm, action space and network before a run starts.

It also rejects the overrides that a shipped algorithm would never call, because they would have no effect in silence.
"""

import inspect
from collections.abc import Callable
from types import CodeType
from typing import Any

from zpala.errors import ConfigError
from zpala.rl.action_spaces import Box, Discrete
from zpala.rl.algorithm_lookup import ALGORITHMS
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.policy_gradient_base import PolicyGradient
from zpala.rl.models.settings import NetworkConfig
from zpala.rl.spec import EnvironmentSpec


def refuse_combinations(
    name: str, algorithm_class: type[Algorithm], spec: EnvironmentSpec, network: NetworkConfig
) -> None:
    """Raises ConfigError if the algorithm ``name`` doesn't support the actions or the network."""
    _refuse_unused_overrides(name, algorithm_class)
    learns_action_values = algorithm_class.CAPABILITIES.heads == "action_values"
    has_twin_critics = algorithm_class.CAPABILITIES.heads == "twin_critics"
    has_lstm = network.lstm_size > 0
    actions = spec.actions.describe()
    has_finite_bounds = isinstance(spec.actions, Box) and spec.actions.is_bounded
    policy_algorithms = _algorithms_with("actor_critic")
    value_algorithms = _algorithms_with("action_values")
    rules = (
        (
            learns_action_values and not isinstance(spec.actions, Discrete),
            f"algorithm.name: {name} supports only Discrete actions, "
            f"but those of {spec.id} are {actions}. Use {policy_algorithms}.",
        ),
        (
            has_twin_critics and not has_finite_bounds,
            f"algorithm.name: {name} supports only Box actions with finite bounds, "
            f"but those of {spec.id} are {actions}. Use {policy_algorithms}.",
        ),
        (
            (learns_action_values or has_twin_critics) and has_lstm,
            f"network.lstm_size: {name} learns from single steps and can't use an LSTM. "
            f"Set it to 0, or use --algorithm {policy_algorithms}.",
        ),
        (
            not algorithm_class.CAPABILITIES.lstm and has_lstm,
            f"network.lstm_size: {name} doesn't use an LSTM. Set it to 0. "
            "If the algorithm passes the LSTM's state to network.step and network.unroll, "
            "declare lstm=True in its CAPABILITIES.",
        ),
        (
            learns_action_values and network.separate_critic is True,
            f"network.separate_critic: {name} has no critic. Set it to auto.",
        ),
        (
            has_twin_critics and network.separate_critic is False,
            f"network.separate_critic: {name} always has separate critics. Set it to auto.",
        ),
        (
            not learns_action_values and network.dueling,
            f"network.dueling: {name} doesn't learn action values. Set it to false, or use {value_algorithms}.",
        ),
        (
            not has_twin_critics and network.critic_layer_norm,
            "network.critic_layer_norm: only the critics of sac have layer normalisation, "
            f"and the algorithm is {name}. Set it to false.",
        ),
        (
            network.squash_actions and not isinstance(spec.actions, Box),
            f"network.squash_actions: it needs Box actions, but those of {spec.id} are {actions}. Set it to false.",
        ),
        (
            network.squash_actions and not algorithm_class.CAPABILITIES.squashing,
            f"network.squash_actions: {name} doesn't squash its actions. Set it to false. "
            "If the algorithm acts with distribution.actions(draws) and learns from the draws, "
            "declare squashing=True in its CAPABILITIES.",
        ),
    )
    for is_broken, message in rules:
        if is_broken:
            raise ConfigError(message)


def _refuse_unused_overrides(name: str, algorithm_class: type[Algorithm]) -> None:
    base = next((base for base in ALGORITHMS.values() if issubclass(algorithm_class, base)), None)
    if base is None:
        return
    has_hook = issubclass(base, PolicyGradient)
    for method in ("minimize",) if has_hook else ("minimize", "extra_loss", "extra_module"):
        is_overridden = getattr(algorithm_class, method, None) is not getattr(base, method, None)
        if is_overridden and not _is_called(method, algorithm_class, base):
            advice = "define extra_loss" if has_hook else "subclass A2C or PPO, or write your own update"
            raise ConfigError(
                f"algorithm.name: {name} defines {method}, which {base.__name__} never calls. "
                f"To add a term to the loss, {advice}."
            )


def _is_called(method: str, algorithm_class: type[Algorithm], base: type[Algorithm]) -> bool:
    """Returns whether another of the user's methods, or a function that one of them calls, mentions ``method``."""
    pending: list[Callable[..., Any]] = [
        function
        for name, function in inspect.getmembers(algorithm_class, inspect.isfunction)
        if name != method and function is not getattr(base, name, None)
    ]
    seen = set()
    while pending:
        function = inspect.unwrap(pending.pop())
        if function in seen or not inspect.isfunction(function):
            continue
        seen.add(function)
        names = _names_in(function.__code__)
        if method in names:
            return True
        pending += [value for value in map(function.__globals__.get, names) if inspect.isfunction(value)]
    return False


def _names_in(code: CodeType) -> set[str]:
    nested = [_names_in(constant) for constant in code.co_consts if isinstance(constant, CodeType)]
    return set(code.co_names).union(*nested)


def _algorithms_with(heads: str) -> str:
    """Returns the built-in algorithms with these ``Capabilities.heads``, such as "a2c or ppo"."""
    *others, last = [name for name, algorithm in ALGORITHMS.items() if heads == algorithm.CAPABILITIES.heads]
    return f"{', '.join(others)} or {last}"
