"""Steps a vector environment on PyTorch's or JAX's arrays as if it had NumPy's, with Gymnasium's conversion.

Gymnasium's wrapper ``ArrayConversion`` needs the library and the device in advance, and fails on an ``info`` that has
strings or arrays of objects. So this module calls its function for each array.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np
from gymnasium.vector import VectorEnv, VectorWrapper

from zpala.environments.step_validation import values_of


class NumpyVector(VectorWrapper[Any, Any, Any, Any, Any]):
    """Takes and returns NumPy arrays. The simulator's actions get the library and the device of its observations."""

    def __init__(self, env: VectorEnv[Any, Any, Any]) -> None:
        super().__init__(env)
        self._for_simulator: Callable[[Any], Any] | None = None  # None for a simulator on NumPy

    def reset(self, **arguments: Any) -> Any:
        returned = values_of("reset", self.env.reset(**arguments))
        array = _first_array(returned[0])
        if not _is_foreign(array):
            return returned
        from array_api_compat import array_namespace, device
        from gymnasium.wrappers.array_conversion import array_conversion

        self._for_simulator = partial(array_conversion, xp=array_namespace(array), device=device(array))
        self._for_zpala = partial(array_conversion, xp=np)
        return map_arrays(self._as_numpy, tuple(returned))

    def step(self, actions: Any) -> Any:
        if self._for_simulator is None:
            return values_of("step", self.env.step(actions))
        returned = values_of("step", self.env.step(self._for_simulator(actions)))
        return map_arrays(self._as_numpy, tuple(returned))

    def _as_numpy(self, value: Any) -> Any:
        if not _is_foreign(value) or value.shape[:1] != (self.num_envs,):  # zpala reads only batches.
            return value
        return self._for_zpala(value.detach() if getattr(value, "requires_grad", False) else value)


def map_arrays(function: Callable[[Any], Any], nested: Any) -> Any:
    """Returns a copy of the dictionaries and tuples ``nested``, with ``function`` applied to all other values."""
    if isinstance(nested, Mapping):
        return {key: map_arrays(function, value) for key, value in nested.items()}
    if isinstance(nested, tuple):
        return tuple(map_arrays(function, value) for value in nested)
    return function(nested)


def _first_array(nested: Any) -> Any:
    while isinstance(nested, Mapping | tuple) and nested:
        nested = next(iter(nested.values())) if isinstance(nested, Mapping) else nested[0]
    return nested


def _is_foreign(value: Any) -> bool:
    return hasattr(value, "__dlpack__") and not isinstance(value, np.ndarray)
