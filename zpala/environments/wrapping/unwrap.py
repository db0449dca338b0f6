"""Finds the environment inside a wrapper, and recognises PettingZoo's environments.

PettingZoo is an optional package, so this module never imports it.
"""

import sys
from collections.abc import Iterator
from typing import Any

import gymnasium


def is_parallel(env: object) -> bool:
    return isinstance(env, getattr(sys.modules.get("pettingzoo"), "ParallelEnv", ()))


def is_turn_based(env: object) -> bool:
    return isinstance(env, getattr(sys.modules.get("pettingzoo"), "AECEnv", ()))


def is_pettingzoo(env: object) -> bool:
    return is_parallel(env) or is_turn_based(env)


def layers_of(env: Any) -> Iterator[Any]:
    """Yields the wrappers of ``env``, the outermost first, and then the environment itself."""
    while env is not None:
        yield env
        if isinstance(env, gymnasium.Wrapper):
            env = env.env
        elif (isinstance(env, gymnasium.Env) or is_pettingzoo(env)) and env.unwrapped is not env:
            env = vars(env).get("aec_env", vars(env).get("env"))
        else:
            return
