"""Reads and restores the state that wrappers and environments build up while they are stepped.

An example is the reward scale of ``NormalizeReward``. Checkpoints store the state as JSON. The
state of each wrapper, and of the environment itself, is

* the result of its ``state_dict()``, if it also has ``load_state_dict(state)``, as in PyTorch;
* otherwise its running statistics. These are objects in its own attributes that have the numbers ``mean``, ``var``
  and ``count`` and a method ``update``, like ``RunningMeanStd`` of Gymnasium and stable-baselines3. An object that
  meets only some of these conditions could be a setting, which a checkpoint must not overwrite.
"""

import logging
from base64 import b64decode, b64encode
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cache
from itertools import cycle
from typing import Any

import gymnasium
import numpy as np
from gymnasium.vector import VectorEnv

from zpala.environments.wrapping.unwrap import is_pettingzoo
from zpala.errors import UnsupportedEnvironment
from zpala.system.optional_torch import torch_unless_deferred

# The state of one environment and its wrappers, as JSON. A key is the name of a class, followed by
# the attribute for running statistics. Its list has one entry per object, the outermost first.
WrapperState = dict[str, list[Any]]

_log = logging.getLogger(__name__)

_FIELDS = ("mean", "var", "count")


def read_wrapper_state(env: Any) -> WrapperState:
    """Returns the ``state_dict`` or running statistics of ``env`` and each wrapper, in a form that JSON can store.

    It raises UnsupportedEnvironment if a ``state_dict`` fails or can't be stored.
    """
    state: WrapperState = defaultdict(list)
    for layer in _layers(env):
        if _has_state(layer):
            try:
                state[type(layer).__name__].append(encoded(layer.state_dict()))
            except Exception as error:  # The user's code can raise anything.
                raise UnsupportedEnvironment(
                    f"{type(layer).__name__}.state_dict(): {type(error).__name__}: {error}"
                ) from error
        for name, statistics in _statistics(layer):
            state[name].append({field: encoded(getattr(statistics, field)) for field in _FIELDS})
    return dict(state)


def load_wrapper_state(env: Any, state: WrapperState, *, fixed: bool = False) -> None:
    """Loads saved ``state_dict`` results and running statistics into ``env`` and its wrappers.

    A wrapper without saved state stays unchanged. ``fixed`` freezes the running statistics of wrappers that have
    Gymnasium's property ``update_running_mean``, as an evaluation needs.
    """
    # Cycle through the entries, because a vector environment may now have more environments.
    entries = {name: cycle(saved) for name, saved in state.items()}
    for layer in _layers(env):
        if _has_state(layer) and type(layer).__name__ in state:
            try:
                layer.load_state_dict(decoded(next(entries[type(layer).__name__])))
            except Exception as error:  # The user's code can raise anything.
                raise UnsupportedEnvironment(
                    f"{type(layer).__name__}.load_state_dict(): {type(error).__name__}: {error}"
                ) from error
        for name, statistics in _statistics(layer):
            if name in state:
                _load_statistics(name, statistics, next(entries[name]))
                if fixed and hasattr(type(layer), "update_running_mean"):
                    layer.update_running_mean = False


def _load_statistics(name: str, statistics: Any, entry: Mapping[str, Any]) -> None:
    saved = {field: decoded(entry[field]) for field in _FIELDS}
    saved_shape = np.shape(saved["mean"])
    needed_shape = np.shape(statistics.mean)
    # A single number, whose shape is empty, fits every shape.
    if saved_shape and needed_shape and saved_shape != needed_shape:
        _warn_shape_changed(name, saved_shape, needed_shape)
        return
    for field, value in saved.items():
        setattr(statistics, field, value)


def is_finite(state: Any) -> bool:
    if isinstance(state, dict) and isinstance(state.get("array"), str):
        return bool(np.isfinite(decoded(state)).all())
    if isinstance(state, dict):
        return all(map(is_finite, state.values()))
    return not isinstance(state, list) or all(map(is_finite, state))


@cache
def _warn_shape_changed(name: str, before: tuple[int, ...], now: tuple[int, ...]) -> None:
    _log.warning("%s starts anew: its statistics had the shape %s, and it needs %s", name, before, now)


def _layers(env: Any, seen: set[int] | None = None) -> Iterator[Any]:
    """Yields ``env`` and all environments in it, including those of a vector environment."""
    seen = set() if seen is None else seen
    if id(env) in seen:
        return
    seen.add(id(env))
    yield env
    for value in list(vars(env).values()):
        parts = value if isinstance(value, list | tuple) else [value]
        if parts and _is_environment(parts[0]):  # Check the first item before scanning a long list.
            for part in filter(_is_environment, parts):
                yield from _layers(part, seen)


def _is_environment(value: Any) -> bool:
    return isinstance(value, gymnasium.Env | VectorEnv) or is_pettingzoo(value)


def _has_state(layer: Any) -> bool:
    if is_pettingzoo(layer):  # PettingZoo's wrappers forward every attribute, so ask the class.
        layer = type(layer)
    can_save = callable(getattr(layer, "state_dict", None))
    return can_save and callable(getattr(layer, "load_state_dict", None))


def _statistics(layer: Any) -> Iterator[tuple[str, Any]]:
    """Yields (dotted name, object) for the running statistics of a wrapper or environment without ``state_dict``."""
    if _has_state(layer):
        return
    for attribute, value in vars(layer).items():
        fields = getattr(value, "__dict__", {})
        if (
            all(_is_number(fields.get(field)) for field in _FIELDS)
            and callable(getattr(value, "update", None))
            and not _is_environment(value)
        ):
            yield f"{type(layer).__name__}.{attribute}", value


def _is_number(value: Any) -> bool:
    if isinstance(value, np.ndarray):
        return value.dtype.kind in "iuf"
    return isinstance(value, int | float | np.number) or _is_tensor(value)


def _is_tensor(value: Any) -> bool:
    torch = torch_unless_deferred()
    return torch is not None and isinstance(value, torch.Tensor)


def encoded(value: Any) -> Any:
    """Returns ``value`` in a form that JSON can store. Raises TypeError for unsupported types."""
    if isinstance(value, float) and not np.isfinite(value):  # JSON has no NaN or infinity.
        value = np.float64(value)
    if _is_tensor(value):
        return {"tensor": encoded(value.detach().cpu().numpy())}
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufc":
        data = b64encode(np.ascontiguousarray(value).tobytes()).decode()
        return {
            "array": data,
            "dtype": value.dtype.str,
            "shape": None if isinstance(value, np.generic) else list(value.shape),
        }
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, list):
        return [encoded(item) for item in value]
    if isinstance(value, tuple):
        return {"tuple": [encoded(item) for item in value]}
    if isinstance(value, Mapping):
        return {"items": [[encoded(key), encoded(item)] for key, item in value.items()]}
    raise TypeError(
        f"a checkpoint can't hold {value!r}. Return numbers, strings, arrays, tensors, and lists and dicts of them"
    )


def decoded(value: Any) -> Any:
    """Converts the JSON form that ``encoded`` made back to arrays, tensors and containers."""
    if isinstance(value, list):
        return [decoded(item) for item in value]
    if not isinstance(value, dict):
        return value
    if "tensor" in value:
        import torch

        return torch.from_numpy(decoded(value["tensor"]))
    if "tuple" in value:
        return tuple(decoded(value["tuple"]))
    if "items" in value:
        return {decoded(key): decoded(item) for key, item in value["items"]}
    array = np.frombuffer(b64decode(value["array"]), value["dtype"])
    return array[0] if value["shape"] is None else array.reshape(value["shape"]).copy()
