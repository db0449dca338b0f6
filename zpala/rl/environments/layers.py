"""Recognises PettingZoo's environments without importing that optional package, and finds the environment inside a wrapper."""

from __future__ import annotations

import sys
from typing import Any

import gymnasium


def is_parallel(env: object) -> bool:
    """Whether ``env`` is a ``pettingzoo.ParallelEnv``, whose agents act at once."""
    return isinstance(env, getattr(sys.modules.get("pettingzoo"), "ParallelEnv", ()))


def is_turn_based(env: object) -> bool:
    """Whether ``env`` is a ``pettingzoo.AECEnv``, whose agents act one after the other."""
    return isinstance(env, getattr(sys.modules.get("pettingzoo"), "AECEnv", ()))


def is_pettingzoo(env: object) -> bool:
    """Whether ``env`` is an environment or a wrapper of PettingZoo."""
    return is_parallel(env) or is_turn_based(env)


def wrapped_by(env: Any) -> Any:
    """The environment directly inside the wrapper ``env``; None if ``env`` is no wrapper."""
    if isinstance(env, gymnasium.Wrapper):
        return env.env
    if isinstance(env, gymnasium.Env) or is_pettingzoo(env):
        return None if env.unwrapped is env else vars(env).get("aec_env", vars(env).get("env"))
    return None
