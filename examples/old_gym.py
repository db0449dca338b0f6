"""Environments with the interface of ``gym``, which Gymnasium has replaced.

After ``pip install gym gym-sokoban "setuptools<81"``:

    zpala launch -n 2 --env examples/old_gym.py:make --env-arg id=gym_sokoban:Sokoban-small-v0

The id is PACKAGE:ID for an environment that is registered in gym or Gymnasium, or MODULE:CLASS. Further --env-arg are
its arguments.
"""

import importlib
import inspect
from typing import Any

import gymnasium
from gymnasium import spaces


class Converted(gymnasium.Env[Any, Any]):
    """Adapts any version of gym's interface.

    ``step`` may return 4 or 5 values, and the seed may go to ``reset`` or to ``seed()``.
    """

    def __init__(self, env: Any, render_mode: str | None) -> None:
        self.env, self.render_mode = env, render_mode
        self.observation_space, self.action_space = converted(env.observation_space), converted(env.action_space)

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        takes_seed = "seed" in inspect.signature(self.env.reset).parameters
        if seed is not None and not takes_seed and hasattr(self.env, "seed"):
            self.env.seed(seed)
        returned = self.env.reset(seed=seed) if takes_seed else self.env.reset()
        return (
            returned
            if isinstance(returned, tuple) and len(returned) == 2 and isinstance(returned[1], dict)
            else (returned, {})
        )

    def step(self, action: Any) -> tuple[Any, Any, bool, bool, dict[str, Any]]:
        observation, reward, *ends, info = self.env.step(action)
        truncated = ends[1] if len(ends) == 2 else info.get("TimeLimit.truncated", False)
        return observation, reward, ends[0] and not (len(ends) == 1 and truncated), truncated, info

    def render(self) -> Any:
        if "mode" in inspect.signature(self.env.render).parameters:
            return self.env.render(mode=self.render_mode)
        self.env.render_mode = self.render_mode
        return self.env.render()

    def close(self) -> None:
        if hasattr(self.env, "close"):
            self.env.close()


def converted(space: Any) -> spaces.Space[Any]:
    """Returns the Gymnasium space with the same class name and fields."""
    match type(space).__name__.removesuffix("Space"):
        case "Box":
            return spaces.Box(space.low, space.high, space.shape, space.dtype)
        case "Discrete":
            return spaces.Discrete(int(space.n), start=int(getattr(space, "start", 0)))
        case "MultiDiscrete":
            return spaces.MultiDiscrete(space.nvec)
        case "MultiBinary":
            return spaces.MultiBinary(space.n)
        case "Dict":
            return spaces.Dict({key: converted(inner) for key, inner in space.spaces.items()})
        case "Tuple":
            return spaces.Tuple([converted(inner) for inner in space.spaces])
        case other:
            raise ValueError(f"{other} is no space that zpala supports")


def make(id: str, render_mode: str | None = None, **arguments: Any) -> gymnasium.Env[Any, Any]:
    package, _, name = id.rpartition(":")
    found = getattr(importlib.import_module(package), name, None) if package else None
    if found is not None:
        return Converted(found(**arguments), render_mode)
    registry = gymnasium if name in gymnasium.registry else importlib.import_module("gym")
    made = registry.make(name, disable_env_checker=True, **arguments)
    # gym's own wrappers need the interface of its last version, and an old NumPy
    env = Converted(made.unwrapped, render_mode)
    return gymnasium.wrappers.TimeLimit(env, made.spec.max_episode_steps) if made.spec.max_episode_steps else env
