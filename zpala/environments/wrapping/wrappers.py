"""Applies wrappers that are given by name, with Python literals as their arguments.

A name refers to ``gymnasium.wrappers``, or to a class in a module or file. Examples:
``NormalizeReward``, ``FrameStackObservation(stack_size=4)``,
``minigrid.wrappers:RGBImgObsWrapper``, ``path/to/file.py:Mine(3)``.
"""

import math
from collections.abc import Sequence
from typing import Any

import gymnasium
import gymnasium.wrappers

from zpala.environments.step_validation import single_number, values_of
from zpala.environments.wrapping.unwrap import is_parallel, layers_of
from zpala.errors import UnsupportedEnvironment, suggest_names
from zpala.system.global_state import preserve_global_state
from zpala.system.user_code.imports import load, raised_at
from zpala.system.user_code.references import CodeReference

_GYMNASIUM_WRAPPERS = [name for name in gymnasium.wrappers.__all__ if name != "vector"]


class RecordRawRewards(gymnasium.Wrapper[Any, Any, Any, Any]):
    """A wrapper that sums an environment's rewards before other wrappers scale or clip them.

    It is applied innermost, so that reported returns are those of the environment itself. It also
    keeps the latest raw observation, for the user's hand-written controller.
    """

    total = 0.0
    has_non_scalar_rewards = False
    own_observation: Any = None

    def reset(self, **arguments: Any) -> Any:
        returned = values_of("reset", self.env.reset(**arguments))
        self.own_observation = returned[0]
        return returned

    def step(self, action: Any) -> Any:
        returned = values_of("step", self.env.step(action))
        self.own_observation = returned[0]
        try:
            self.total += single_number(returned[1], "the step")
        except UnsupportedEnvironment:  # An outer wrapper may combine several rewards into one.
            self.has_non_scalar_rewards = True
        return returned

    def pop_raw_reward(self, reward: float = 0.0) -> float:
        """Returns the sum of raw rewards since the last call, or ``reward`` if they aren't finite scalars."""
        total = self.total
        self.total = 0.0
        if self.has_non_scalar_rewards or not math.isfinite(total):
            return reward
        return total


def inner_rewards(env: gymnasium.Env[Any, Any]) -> RecordRawRewards | None:
    return next((layer for layer in layers_of(env) if isinstance(layer, RecordRawRewards)), None)


def parse_wrapper(text: str) -> tuple[CodeReference, list[Any], dict[str, Any]]:
    """Parses a wrapper's string. Raises ValueError for bad arguments or an unknown name."""
    reference = CodeReference.parse(text)
    args, kwargs = reference.literals()
    if not reference.place and (name := reference.attribute) not in _GYMNASIUM_WRAPPERS:
        raise ValueError(
            f"gymnasium.wrappers has no {name!r}. {suggest_names(name, _GYMNASIUM_WRAPPERS)} "
            "Write your own as module:Class or file.py:Class"
        )
    return reference, args, kwargs


def wrapper_label(text: str) -> str:
    """Normalises "dir/file.py:Mine(b=2,a=1)" to "file.py:Mine(a=1, b=2)", so nodes can compare their wrappers."""
    reference, args, kwargs = parse_wrapper(text)
    arguments = ", ".join([*map(repr, args), *(f"{key}={kwargs[key]!r}" for key in sorted(kwargs))])
    return f"{reference.label}({arguments})" if arguments else reference.label


def wrap(env: gymnasium.Env[Any, Any], wrappers: Sequence[str]) -> gymnasium.Env[Any, Any]:
    """Returns ``env`` inside ``RecordRawRewards`` and ``wrappers``, the first of them innermost."""
    if wrappers:
        env = RecordRawRewards(env)
    for text in wrappers:
        env = _apply(text, env)
        if not isinstance(env, gymnasium.Env):
            raise UnsupportedEnvironment(f"wrapper {text} returned {env!r}, not a gymnasium.Env")
    for name in ("observation_space", "action_space"):
        space = getattr(env, name, None)
        if not isinstance(space, gymnasium.Space):
            raise UnsupportedEnvironment(
                f"{env}.{name} is {space!r} ({type(space)}). Set it in __init__ to a space of gymnasium.spaces"
            )
    return env


def wrap_agents(env: Any, wrappers: Sequence[str]) -> tuple[Any, Any]:
    """Returns a ``ParallelEnv`` inside ``wrappers``, and the ``RecordRawAgentRewards`` below them."""
    from zpala.environments.wrapping.raw_agent_rewards import RecordRawAgentRewards  # PettingZoo is optional.

    inner = None
    if wrappers:
        env = inner = RecordRawAgentRewards(env)
    for text in wrappers:
        env = _apply(text, env)
        if not is_parallel(env):
            raise UnsupportedEnvironment(f"wrapper {text} returned {env!r}, not a pettingzoo.ParallelEnv")
    return env, inner


def _apply(text: str, env: Any) -> Any:
    """Returns ``env`` inside the wrapper that ``text`` names, or raises UnsupportedEnvironment."""
    try:
        reference, args, kwargs = parse_wrapper(text)
        name = reference.name
        wrapper = load(name) if reference.place else getattr(gymnasium.wrappers, name)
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
