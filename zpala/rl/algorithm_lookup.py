"""Finds a built-in algorithm or the user's algorithm by name, and creates it.

The user's algorithm is a subclass of ``Algorithm`` on this machine, in a file
(``path/to/mine.py:Class``) or in a module (``module:Class``).
"""

import difflib
import inspect
from collections.abc import Mapping
from typing import Any

import torch

from zpala.errors import ConfigError
from zpala.rl.algorithms.a2c import A2C
from zpala.rl.algorithms.dqn import DQN
from zpala.rl.algorithms.nstep_q import NStepQ
from zpala.rl.algorithms.ppo import PPO
from zpala.rl.algorithms.sac import SAC
from zpala.rl.learning.algorithm import Algorithm, Capabilities, Context
from zpala.rl.learning.hyperparameters import AlgorithmSettings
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
