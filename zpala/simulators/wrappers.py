"""Applies wrappers that are given by name, with Python literals as their arguments.

A name refers to ``gymnasium.wrappers``, or to a class in a module or file. Examples:
``NormalizeReward``, ``FrameStackObservation(stack_size=4)``,
``minigrid.wrappers:RGBImgObsWrapper``, ``path/to/file.py:Mine(3)``.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any

import gymnasium
import gymnasium.wrappers

from zpala.errors import UnsupportedEnvironment, suggest_names
from zpala.simulators.layers import is_parallel
from zpala.simulators.returned_values import single_number, values_of
from zpala.system.global_state import preserve_global_state
from zpala.system.user_code.files import file_label
from zpala.system.user_code.imports import load, parse_call, raised_at


class InnerRewards(gymnasium.Wrapper[Any, Any, Any, Any]):
    """A wrapper that sums an environment's rewards before other wrappers scale or clip them.

    It is applied innermost, so that reported returns are those of the environment itself.
    """

    total = 0.0
    has_non_scalar_rewards = False

    def step(self, action: Any) -> Any:
        """Steps the environment, and adds its reward to the running sum ``total``."""
        returned = values_of("step", self.env.step(action))
        try:
            self.total += single_number(returned[1], "the step")
        except UnsupportedEnvironment:  # An outer wrapper may combine several rewards into one.
            self.has_non_scalar_rewards = True
        return returned

    def pop_raw_reward(self, reward: float = 0.0) -> float:
        """Returns the environment's total reward since the last call, and resets the total.

        These are the environment's own rewards, before any wrapper has changed them.

        Args:
            reward: The reward that the outer wrappers returned. It is returned instead if the
                environment's own rewards are not finite scalars.
        """
        total = self.total
        self.total = 0.0
        if self.has_non_scalar_rewards or not math.isfinite(total):
            return reward
        return total


def inner_rewards(env: gymnasium.Env[Any, Any]) -> InnerRewards | None:
    """Searches the wrappers of ``env`` for the one that sums its unmodified rewards, or None."""
    while isinstance(env, gymnasium.Wrapper) and not isinstance(env, InnerRewards):
        env = env.env
    return env if isinstance(env, InnerRewards) else None


def parse_wrapper(text: str) -> tuple[str, list[Any], dict[str, Any]]:
    """Splits a string such as ``Name(1, key=[2, 3])`` into name, arguments and keyword arguments.

    Raises:
        ValueError: An argument is not a Python literal, or Gymnasium has no wrapper of that name.
    """
    name, args, kwargs = parse_call(text)
    if ":" not in name and name not in _gymnasium_wrappers():
        raise ValueError(
            f"gymnasium.wrappers has no {name!r}. {suggest_names(name, _gymnasium_wrappers())} "
            "Write your own as module:Class or file.py:Class"
        )
    return name, args, kwargs


def wrapper_label(text: str) -> str:
    """Normalises a wrapper string such as "dir/file.py:Mine(b=2,a=1)", for comparing machines.

    Folders are removed and keyword arguments are sorted, which gives "file.py:Mine(a=1, b=2)".
    """
    name, args, kwargs = parse_wrapper(text)
    arguments = ", ".join([*map(repr, args), *(f"{key}={kwargs[key]!r}" for key in sorted(kwargs))])
    return f"{file_label(name)}({arguments})" if arguments else file_label(name)


def wrap(env: gymnasium.Env[Any, Any], wrappers: Iterable[str]) -> gymnasium.Env[Any, Any]:
    """Returns ``env`` inside ``wrappers``, strings such as "FrameStackObservation(4)".

    The first wrapper is the innermost. Below it, ``InnerRewards`` records the unmodified rewards.

    Raises:
        UnsupportedEnvironment: A wrapper fails, or the result lacks one of its spaces.
    """
    for number, text in enumerate(wrappers):
        if number == 0:
            env = InnerRewards(env)
        env = _apply(text, env)
        if not isinstance(env, gymnasium.Env):
            raise UnsupportedEnvironment(f"wrapper {text} returned {env!r}, not a gymnasium.Env")
    for name in ("observation_space", "action_space"):
        space = getattr(env, name, None)
        if not isinstance(space, gymnasium.Space):
            raise UnsupportedEnvironment(
                f"{env}.{name} is {space!r} ({type(space)}). "
                "Set it in __init__ to a space of gymnasium.spaces"
            )
    return env


def wrap_agents(env: Any, wrappers: Sequence[str]) -> tuple[Any, Any]:
    """Returns a ``ParallelEnv`` inside ``wrappers``, and the ``InnerAgentRewards`` below them."""
    from zpala.simulators.agent_rewards import InnerAgentRewards  # PettingZoo is optional.

    inner = None
    if wrappers:
        env = inner = InnerAgentRewards(env)
    for text in wrappers:
        env = _apply(text, env)
        if not is_parallel(env):
            raise UnsupportedEnvironment(
                f"wrapper {text} returned {env!r}, not a pettingzoo.ParallelEnv"
            )
    return env, inner


def _apply(text: str, env: Any) -> Any:
    """Returns ``env`` inside the wrapper that ``text`` names, such as "TimeLimit(100)".

    Any failure is raised as UnsupportedEnvironment.
    """
    try:
        name, args, kwargs = parse_wrapper(text)
        wrapper = load(name) if ":" in name else getattr(gymnasium.wrappers, name)
        is_gymnasium_wrapper = isinstance(wrapper, type) and issubclass(wrapper, gymnasium.Wrapper)
        if is_parallel(env) and is_gymnasium_wrapper:
            raise ValueError(
                "Gymnasium's wrappers can't wrap a ParallelEnv. "
                "Use one of SuperSuit, such as supersuit:frame_stack_v1(4), or a subclass "
                "of pettingzoo.utils.BaseParallelWrapper"
            )
        with preserve_global_state():
            return wrapper(env, *args, **kwargs)
    except Exception as error:  # The user's wrapper can raise anything.
        prefix = "" if isinstance(error, ValueError) else f"{type(error).__name__}: "
        problem = f"{prefix}{error}{raised_at(error)}"
        raise UnsupportedEnvironment(f"wrapper {text}: {problem}") from error


def _gymnasium_wrappers() -> list[str]:
    """Returns the names of Gymnasium's wrappers for single environments."""
    return [name for name in gymnasium.wrappers.__all__ if name != "vector"]
