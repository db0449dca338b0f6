"""Finds an algorithm by name, shipped or the user's own, and creates it.

Your own algorithm is a subclass of ``Algorithm`` in a file (``path/to/mine.py:Class``) or a module (``module:Class``) on this machine.
"""

from __future__ import annotations

import difflib
import inspect
from collections.abc import Mapping

import torch

from zpala.errors import ConfigError
from zpala.rl.algorithms.a2c import A2C
from zpala.rl.algorithms.dqn import DQN
from zpala.rl.algorithms.nstep_q import NStepQ
from zpala.rl.algorithms.ppo import PPO
from zpala.rl.algorithms.sac import SAC
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.hyperparameters import AlgorithmSettings
from zpala.rl.learning.optimizers import Optimizer
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import Network
from zpala.system.user_code.imports import NotDefined, load, raised_at

ALGORITHMS: Mapping[str, type[Algorithm]] = {
    "a2c": A2C,
    "ppo": PPO,
    "nstep_q": NStepQ,
    "dqn": DQN,
    "sac": SAC,
}


def find_algorithm(name: str) -> type[Algorithm]:
    """The class for ``name``: one of ``ALGORITHMS``, ``path/to/mine.py:Class`` or ``module:Class``.

    Raises:
        ConfigError: it doesn't exist, isn't an algorithm, or its file or module raised.
    """
    if name in ALGORITHMS:
        return ALGORITHMS[name]
    module_name, _, attribute = name.rpartition(":")
    if not module_name:
        close = difflib.get_close_matches(name.lower(), ALGORITHMS, n=1, cutoff=0.5)
        hint = f" Did you mean {close[0]!r}?" if close else ""
        raise ConfigError(
            f"unknown algorithm {name!r}.{hint} Known: {', '.join(ALGORITHMS)}; your own: path/to/mine.py:Class or module:Class"
        )
    try:
        found = load(name)
    except NotDefined as error:
        module = error.module
        classes = [
            each
            for each, value in vars(module).items()
            if _is_algorithm(value) and value.__module__ == module.__name__
        ]
        have = (
            f"its algorithms are {', '.join(classes)}"
            if classes
            else "it has no subclass of zpala.Algorithm"
        )
        raise ConfigError(f"{name}: {module_name} has no class {attribute!r}; {have}") from None
    except ConfigError as error:
        raise ConfigError(f"{name}: {error}") from error
    if not _is_algorithm(found):
        what = f"not a subclass of Algorithm: write class {attribute}(Algorithm), and import it with from zpala import Algorithm"
        raise ConfigError(
            f"{name}: {attribute} is {what if inspect.isclass(found) else f'a {type(found).__name__}, not a class'}"
        )
    kind: type[Algorithm] = found
    if missing := sorted(kind.__abstractmethods__):
        raise ConfigError(
            f"{name}: {attribute} does not define {', '.join(missing)}: zpala/rl/learning/algorithm.py describes the methods"
        )
    settings: object = kind.Settings
    if not (inspect.isclass(settings) and issubclass(settings, AlgorithmSettings)):
        raise ConfigError(
            f"{name}: {attribute}.Settings must be a subclass of zpala.AlgorithmSettings"
        )
    return kind


def build_algorithm(
    settings: AlgorithmSettings,
    network: Network,
    flat: FlatParameters,
    optimizer: Optimizer,
    *,
    seed: int,
) -> Algorithm:
    """Creates the algorithm ``settings.name``. See ``Algorithm``.

    Raises:
        ConfigError: see ``find_algorithm``; or the constructor of the user's class raised.
    """
    kind = find_algorithm(settings.name)
    if flat.parameters.is_cuda:
        # convolutions and LSTMs would round their inputs to 10 bits
        torch.backends.cudnn.allow_tf32 = False
    try:
        algorithm = kind(network, flat, optimizer, settings, seed=seed)
    except Exception as error:
        if settings.name in ALGORITHMS:
            raise
        raise ConfigError(
            f"can't create {settings.name}: {type(error).__name__}: {error}{raised_at(error)}"
        ) from error
    if settings.name not in ALGORITHMS:  # the shipped ones clip in their CUDA graphs
        optimizer.max_grad_norm = algorithm.max_grad_norm
    return algorithm


def _is_algorithm(value: object) -> bool:
    return inspect.isclass(value) and issubclass(value, Algorithm) and value is not Algorithm
