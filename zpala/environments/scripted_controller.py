"""Runs the user's hand-written controller (such as a PID) in the environment's process, and checks its actions."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import deepcopy
from functools import partial
from types import MappingProxyType
from typing import Any

import numpy as np
from gymnasium import spaces
from numpy.typing import NDArray

from zpala.environments.settings import ControllerSetting
from zpala.environments.spaces.actions import sizes, starts
from zpala.environments.spaces.storage_format import StorageFormat
from zpala.errors import ConfigError
from zpala.rl.action_spaces import Actions
from zpala.rl.observation_layout import unpack
from zpala.rl.spec import MASK
from zpala.system.user_code.imports import load
from zpala.system.user_code.references import CodeReference
from zpala.system.user_code.signatures import signature_of

ROUNDING = 1e-6  # An action may exceed a bound by this share of the bound, because of float32.

Act = Callable[[Any], Any]  # from an observation to an action


class ControllerRunner:
    """Runs the user's hand-written controller for one environment instance.

    Each slot (an agent or a sub-environment) gets a fresh copy of the controller in every episode.

    It raises ConfigError for an invalid action, and passes on the exceptions of the user's code.
    """

    def __init__(self, setting: ControllerSetting, format: StorageFormat) -> None:
        self._format = format
        self._space = format.action_space
        self._generator = np.random.default_rng(0)
        self._running: dict[int, Act] = {}
        self._actions: Actions = np.empty(0)  # the latest action of each slot
        if isinstance(setting, str):
            self._create = _factory(setting)
        else:
            constant: Any = setting
            with suppress(ValueError):  # On a shape mismatch, ``propose`` reports the required shape.
                constant = np.full(self._space.shape or (), setting)
            self._create = lambda: lambda observation: constant

    def propose(
        self,
        observations: Mapping[int, Any],
        rows: NDArray[Any],
        begins: NDArray[np.bool_],
        given: Mapping[int, Any] = MappingProxyType({}),
    ) -> None:
        """Computes the hand-written controller's action for each observation, and stores the actions in ``rows``.

        ``observations`` and ``given`` are keyed by the agent's or environment's index in ``rows``. ``begins`` is True
        for the first observation of an episode. An action in ``given`` is used instead of calling the controller.
        """
        spec = self._format.spec
        actions = np.zeros((len(rows), *spec.actions.shape), np.float32 if self._is_continuous else np.int64)
        if len(self._actions):  # An agent that seems to have ended gets no new action, but may still act.
            actions = self._actions
        if spec.masked is not None:
            actions = self._format.random_actions(rows, [self._generator] * len(rows))
        for slot, observation in observations.items():
            if begins[slot] or slot not in self._running:
                self._running[slot] = self._create()
            # The observation may be the environment instance's own array, which the controller must not change.
            action = self._checked(given[slot] if slot in given else self._running[slot](deepcopy(observation)))
            if spec.masked is not None:
                self._check_mask(action, unpack(spec.masked, rows)[MASK][slot])
            actions[slot] = action.reshape(spec.actions.shape)
        self._actions = actions
        self.repeat(rows)

    def repeat(self, rows: NDArray[Any]) -> None:
        """Writes the hand-written controller's latest actions into the stored observations ``rows``.

        For an episode's final observation they are placeholders, because the controller isn't called for it.
        """
        self._format.spec.store_controller_actions(rows, self._actions)

    @property
    def _is_continuous(self) -> bool:
        return isinstance(self._space, spaces.Box)

    def _checked(self, returned: Any) -> NDArray[Any]:
        """Validates the hand-written controller's action, and returns it flattened. Discrete actions are zero-based."""
        space: Any = self._space
        try:
            action = np.asarray(returned.tolist() if hasattr(returned, "tolist") else returned)
        except ValueError:  # The nested lists are ragged.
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
    """Returns a function that creates a fresh copy of the user's hand-written controller ``name`` for each episode."""
    reference = CodeReference.parse(name)
    args, kwargs = reference.literals()
    loaded = load(reference.name)
    if isinstance(loaded, type):
        try:
            signature_of(loaded).bind(*args, **kwargs)
        except TypeError as error:
            raise ConfigError(f"{error}. Give arguments as in --controller '{reference.label}(gain=2)'") from None
        return partial(loaded, *args, **kwargs)
    if not callable(loaded):
        raise ConfigError(f"it is a {type(loaded).__name__}. Name a function, or a class that has __call__")

    def create() -> Act:
        copy = deepcopy(loaded)  # An object begins each episode with its original state. A function isn't copied.
        return lambda observation: copy(observation, *args, **kwargs)

    return create
