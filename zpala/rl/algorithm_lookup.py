"""Finds a built-in algorithm or the user's algorithm by name, and creates it.

The user's algorithm is a subclass of ``Algorithm`` on this machine, in a file
(``path/to/mine.py:Class``) or in a module (``module:Class``).
"""

import difflib
import inspect
from collections.abc import Mapping
from functools import partial
from typing import Any

import torch

from zpala.errors import ConfigError
from zpala.rl.algorithms.a2c import A2C
from zpala.rl.algorithms.dqn import DQN
from zpala.rl.algorithms.nstep_q import NStepQ
from zpala.rl.algorithms.ppo import PPO
from zpala.rl.algorithms.sac import SAC
from zpala.rl.learning.algorithm import Algorithm, Capabilities, Context, overridden_methods
from zpala.rl.learning.hyperparameters import AlgorithmSettings
from zpala.rl.learning.policy_gradient_base import PolicyGradient
from zpala.rl.models.networks import ActorCritic, Network, build_network
from zpala.rl.models.settings import NetworkConfig
from zpala.rl.models.user_network import unshared, why_not_flat
from zpala.rl.spec import EnvironmentSpec
from zpala.system.user_code.imports import AttributeNotFound, load, raised_at
from zpala.system.user_code.references import CodeReference

ALGORITHMS: Mapping[str, type[Algorithm]] = {"a2c": A2C, "ppo": PPO, "nstep_q": NStepQ, "dqn": DQN, "sac": SAC}


def find_algorithm(name: str) -> type[Algorithm]:
    """Returns the class of the algorithm ``name``. Raises ConfigError if it is missing or invalid."""
    if name in ALGORITHMS:
        return ALGORITHMS[name]
    reference = CodeReference.parse(name)
    attribute = reference.attribute
    if not reference.place:
        similar = difflib.get_close_matches(name.lower(), ALGORITHMS, n=1, cutoff=0.5)
        hint = f" Did you mean {similar[0]!r}?" if similar else ""
        raise ConfigError(
            f"unknown algorithm {name!r}.{hint} Known: {', '.join(ALGORITHMS)}; "
            "your own: path/to/mine.py:Class or module:Class"
        )
    if reference.arguments:
        raise ConfigError(f"{name}: its name takes no arguments. Give each with --set algorithm.KEY=VALUE.")
    try:
        loaded = load(name)
    except AttributeNotFound as error:
        module = error.module
        class_names = [
            class_name
            for class_name, value in vars(module).items()
            if _is_algorithm(value) and value.__module__ == module.__name__
        ]
        if class_names:
            hint = f"its algorithms are {', '.join(class_names)}"
        else:
            hint = "it has no subclass of zpala.Algorithm"
        raise ConfigError(f"{name}: {reference.place} has no class {attribute!r}; {hint}") from None
    except ConfigError as error:
        raise ConfigError(f"{name}: {error}") from error
    if not _is_algorithm(loaded):
        if not inspect.isclass(loaded):
            raise ConfigError(f"{name}: {attribute} is a {type(loaded).__name__}, not a class")
        raise ConfigError(
            f"{name}: {attribute} is not a subclass of Algorithm: "
            f"write class {attribute}(Algorithm), and import it with from zpala import Algorithm"
        )
    algorithm_class: type[Algorithm] = loaded
    if missing := sorted(algorithm_class.__abstractmethods__):
        raise ConfigError(
            f"{name}: {attribute} does not define {', '.join(missing)}: "
            "zpala/rl/learning/algorithm.py describes the methods"
        )
    settings_class: object = algorithm_class.Settings
    if not (inspect.isclass(settings_class) and issubclass(settings_class, AlgorithmSettings)):
        raise ConfigError(f"{name}: {attribute}.Settings must be a subclass of zpala.AlgorithmSettings")
    capabilities: object = algorithm_class.CAPABILITIES
    if not isinstance(capabilities, Capabilities):
        raise ConfigError(f"{name}: {attribute}.CAPABILITIES must be an instance of zpala.Capabilities")
    for base in ALGORITHMS.values():
        if issubclass(algorithm_class, base) and capabilities.heads != base.CAPABILITIES.heads:
            raise ConfigError(
                f"{name}: {attribute}.CAPABILITIES lacks heads={base.CAPABILITIES.heads!r}, which {base.__name__} "
                f"needs. "
                f"To keep all that it declares, write CAPABILITIES = {base.__name__}.CAPABILITIES"
            )
    return algorithm_class


def own_methods(name: str) -> set[str]:
    """Returns the methods in which the algorithm ``name`` differs from the shipped one that it extends, if any."""
    algorithm_class = find_algorithm(name)
    base = next((base for base in algorithm_class.__mro__ if base in ALGORITHMS.values()), Algorithm)
    return overridden_methods(algorithm_class, base)


def runs_shipped_steps(name: str) -> bool:
    """Returns whether the algorithm ``name`` is a shipped one, apart from its settings and a term in the loss.

    Only then are CUDA graphs, overlap and the reuse of activations known to leave its results unchanged.
    """
    return own_methods(name) <= {"extra_loss"}


def network_for(
    settings: AlgorithmSettings, spec: EnvironmentSpec, config: NetworkConfig, seed: int, **options: bool
) -> Network:
    """Builds the network of the algorithm that ``settings`` name, with its ``extra_module``; see ``build_network``."""
    algorithm_class = find_algorithm(settings.name)
    network = build_network(spec, config, algorithm_class.CAPABILITIES.heads, seed=seed, **options)
    if issubclass(algorithm_class, PolicyGradient) and isinstance(network, ActorCritic):
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(seed)
            _add_extra_module(network, algorithm_class, settings, spec)
    return network


def _add_extra_module(
    network: ActorCritic, algorithm_class: type[PolicyGradient], settings: AlgorithmSettings, spec: EnvironmentSpec
) -> None:
    create: Any = partial(algorithm_class.extra_module, settings, network.policy.in_features, spec)
    place = f"{settings.label}: extra_module"
    if inspect.isfunction(inspect.getattr_static(algorithm_class, "extra_module")):
        raise ConfigError(f"{place} runs before the algorithm exists. Write @classmethod above it.")
    try:
        module = create()
        if isinstance(module, torch.nn.Module):
            module = unshared(create)
    except Exception as error:
        raise ConfigError(f"{place} failed: {type(error).__name__}: {error}{raised_at(error)}") from error
    if module is None:
        return
    if not isinstance(module, torch.nn.Module):
        raise ConfigError(f"{place} returned a {type(module).__name__}. Return one module, such as an nn.ModuleDict.")
    if problem := why_not_flat(module):
        raise ConfigError(f"{place}: {problem}.")
    network.extra_module = module


def build_algorithm(context: Context) -> Algorithm:
    """Creates the algorithm that the settings name. Raises ConfigError if the user's class fails."""
    settings = context.settings
    algorithm_class = find_algorithm(settings.name)
    if context.flat.parameters.is_cuda:
        # With TF32, convolutions and LSTMs would round their inputs to 10 bits of mantissa.
        cudnn: Any = torch.backends.cudnn
        cudnn.allow_tf32 = False  # ``cudnn.flags`` raises unless this older flag agrees.
        cudnn.conv.fp32_precision = cudnn.rnn.fp32_precision = "ieee"
    try:
        return algorithm_class(context)
    except Exception as error:
        if settings.name in ALGORITHMS:
            raise
        raise ConfigError(f"can't create {settings.name}: {type(error).__name__}: {error}{raised_at(error)}") from error


def _is_algorithm(value: object) -> bool:
    return inspect.isclass(value) and issubclass(value, Algorithm) and value is not Algorithm
