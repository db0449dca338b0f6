"""Asks the user's controller for actions, in the process of its simulator, and checks them."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from functools import partial
from typing import Any

import numpy as np
from gymnasium import spaces
from numpy.typing import NDArray

from zpala.errors import ConfigError
from zpala.rl.action_spaces import Actions
from zpala.rl.observations import unpack
from zpala.rl.spec import MASK
from zpala.simulators.actions import sizes, starts
from zpala.simulators.settings import ControllerSetting
from zpala.simulators.simulator import Simulator
from zpala.system.user_code.imports import load
from zpala.system.user_code.references import Reference

ROUNDING = 1e-6  # An action may exceed a bound by this share of the bound, because of float32.

Act = Callable[[Any], Any]  # from an observation to an action


class Controller:
    """The controllers of one simulator: each column has its own, and a new one in every episode.

    It raises ConfigError for an action that doesn't fit, and passes on the exceptions of the user's code.
    """

    def __init__(self, setting: ControllerSetting, simulator: Simulator) -> None:
        self._simulator = simulator
        self._space = simulator.action_space
        self._generator = np.random.default_rng(0)
        self._running: dict[int, Act] = {}
        if isinstance(setting, str):
            self._create = _factory(setting)
            if simulator.own_action_space != self._space:
                raise ConfigError(
                    f"its actions are {simulator.own_action_space}, but a wrapper changes them to {self._space}. "
                    "Leave out that wrapper, or apply it in the function that creates the environment"
                )
        else:
            constant: Any = setting
            with suppress(ValueError):  # ``propose`` names the shape that it needs.
                constant = np.full(self._space.shape or (), setting)
            self._create = lambda: lambda observation: constant

    def propose(self, rows: NDArray[Any], begins: NDArray[np.bool_]) -> Actions:
        """Returns each column's action for the simulator's latest observations, as a rollout stores it.

        ``rows`` are these observations as they are stored, and ``begins`` marks the first ones of episodes.
        """
        spec = self._simulator.format.spec
        actions = np.zeros((len(rows), *spec.actions.shape), np.float32 if self._is_continuous else np.int64)
        if spec.masked is not None:  # An agent that seems to have ended gets no proposal, but may still act.
            actions = self._simulator.format.random_actions(rows, [self._generator] * len(rows))
        for column, observation in self._simulator.own_observations().items():
            if begins[column] or column not in self._running:
                self._running[column] = self._create()
            # The observation may be the simulator's own array, which the controller must not change.
            action = self._checked(self._running[column](deepcopy(observation)))
            if spec.masked is not None:
                self._check_mask(action, unpack(spec.masked, rows)[MASK][column])
            actions[column] = action.reshape(spec.actions.shape)
        return actions

    @property
    def _is_continuous(self) -> bool:
        return isinstance(self._space, spaces.Box)

    def _checked(self, returned: Any) -> NDArray[Any]:
        """Returns an action of the environment as a flat array. Choices then count from 0."""
        space: Any = self._space
        try:
            action = np.asarray(returned.tolist() if hasattr(returned, "tolist") else returned)
        except ValueError:  # Its lists have different lengths.
            action = np.asarray(None)
        if action.dtype.kind not in "biuf" or action.squeeze().shape != tuple(n for n in space.shape if n != 1):
            raise ConfigError(f"it returned {returned!r}. Return numbers of the shape {space.shape}, for {space}")
        action = action.astype(np.float64).ravel()
        if not np.isfinite(action).all():
            raise ConfigError(f"it returned {returned!r}, which is not finite. Check its divisions and roots")
        if self._is_continuous:
            clipped: NDArray[Any] = action.clip(space.low.ravel(), space.high.ravel())
            if not np.allclose(action, clipped, rtol=ROUNDING, atol=0.0):
                raise ConfigError(f"it returned {returned!r}, which is outside of {space}. Clip it with numpy.clip")
            return clipped
        choices = action - starts(space)
        if (choices % 1).any() or (choices < 0).any() or (choices >= sizes(space)).any():
            raise ConfigError(f"it returned {returned!r}. Return one of the integers in {space}")
        return choices.astype(np.int64)

    def _check_mask(self, choices: NDArray[np.int64], mask: NDArray[np.uint8]) -> None:
        if not mask[np.cumsum((0, *sizes(self._space)[:-1])) + choices].all():
            action = (choices + starts(self._space)).squeeze()
            raise ConfigError(f"it chose {action}, which the action mask {mask} forbids. Return a legal action")


def _factory(name: str) -> Callable[[], Act]:
    """Returns a function that creates the controller ``name`` for one episode."""
    reference = Reference.parse(name)
    args, kwargs = reference.literals()
    loaded = load(reference.name)
    if isinstance(loaded, type):
        try:
            inspect.signature(loaded).bind(*args, **kwargs)
        except TypeError as error:
            raise ConfigError(f"{error}. Give arguments as in --controller '{reference.label}(gain=2)'") from None
        return partial(loaded, *args, **kwargs)
    if not callable(loaded):
        raise ConfigError(f"it is a {type(loaded).__name__}. Name a function, or a class that has __call__")

    def create() -> Act:
        copy = deepcopy(loaded)  # An object begins each episode with its original state. A function isn't copied.
        return lambda observation: copy(observation, *args, **kwargs)

    return create
