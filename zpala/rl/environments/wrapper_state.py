"""What wrappers and environments learn while they are stepped, such as the scale of ``NormalizeReward``, as JSON for a checkpoint.

Of every wrapper, and of the environment itself, this is

* the result of ``state_dict()``, if it also has ``load_state_dict(state)``: PyTorch's names;
* otherwise its running statistics: objects in its attributes with the numbers ``mean`` and ``count`` (or ``n``), as ``RunningMeanStd`` of
  Gymnasium and stable-baselines3.
"""

from __future__ import annotations

import logging
from base64 import b64decode, b64encode
from collections import defaultdict
from collections.abc import Iterator, Mapping, MutableMapping
from functools import cache
from types import ModuleType
from typing import Any

import gymnasium
import numpy as np
import torch
from gymnasium.vector import AsyncVectorEnv, VectorEnv

from zpala.errors import UnsupportedEnvironment
from zpala.rl.environments.layers import is_pettingzoo

# JSON: states by the names of class and attribute, the outermost wrapper first
Learned = dict[str, list[Any]]

_log = logging.getLogger(__name__)

_FIELDS = ("mean", "count", "n", "var", "std", "M2", "S")  # of running statistics
_DEPTH = 3  # how far below a wrapper statistics are found: an attribute, a key of it, ...
_LARGE = 300  # attributes or items; objects with more are data
# of ``AsyncVectorEnv``, which finds attributes only by name; these are Gymnasium's
_IN_PROCESSES = ("obs_rms", "return_rms")


def learned(env: Any) -> Learned:
    """What ``env``, a single or a vector environment, has learned; empty if it learns nothing.

    Raises:
        UnsupportedEnvironment: a ``state_dict()`` has a value that can't be saved.
    """
    found: Learned = defaultdict(list)
    for layer in _layers(env):
        if _has_state(layer):
            try:
                found[type(layer).__name__].append(encoded(layer.state_dict()))
            except Exception as error:  # of any type: it is the user's
                raise UnsupportedEnvironment(
                    f"{type(layer).__name__}.state_dict(): {type(error).__name__}: {error}"
                ) from error
        for name, statistics in _statistics(layer):
            fields = _fields(statistics)
            found[name].append(
                {
                    field: encoded(fields[field])
                    for field in _FIELDS
                    if _is_number(fields.get(field))
                }
            )
    return dict(found)


def load_learned(env: Any, state: Learned, *, fixed: bool = False) -> None:
    """Loads a result of ``learned``. Wrappers that it doesn't have stay as they are, and statistics of observations of another shape.

    Args:
        fixed: running statistics no longer change, as evaluation needs them.
    Raises:
        UnsupportedEnvironment: a ``load_state_dict()`` raised.
    """
    loaded: dict[str, int] = defaultdict(int)

    def following(name: str) -> Any:
        """The next state of this name, and after the last one the first: a vector environment may have become larger."""
        loaded[name] += 1
        return state[name][(loaded[name] - 1) % len(state[name])]

    for layer in _layers(env):
        if _has_state(layer) and type(layer).__name__ in state:
            try:
                layer.load_state_dict(decoded(following(type(layer).__name__)))
            except Exception as error:  # of any type: it is the user's
                raise UnsupportedEnvironment(
                    f"{type(layer).__name__}.load_state_dict(): {type(error).__name__}: {error}"
                ) from error
        changed = defaultdict(list)
        for name, statistics in list(_statistics(layer)):
            if name in state:
                fields, loading = (
                    _fields(statistics),
                    {field: decoded(value) for field, value in following(name).items()},
                )
                before, now = np.shape(loading["mean"]), np.shape(fields["mean"])
                if before and now and before != now:  # a single number fits all
                    _log_shapes(name, before, now)
                else:
                    fields.update(loading)
                if (
                    fixed
                    and hasattr(statistics, "update")
                    and not isinstance(statistics, dict | gymnasium.Env | VectorEnv)
                ):
                    statistics.update = _unchanged
            changed[name].append(statistics)
        if isinstance(layer, AsyncVectorEnv):  # these were copies
            for name, copies in changed.items():
                layer.set_attr(name.rpartition(".")[2], copies)


def is_finite(state: Any) -> bool:
    """Whether a result of ``learned``, or a part of one, is free of NaN and infinity."""
    if isinstance(state, dict) and isinstance(state.get("array"), str):
        return bool(np.isfinite(decoded(state)).all())
    if isinstance(state, dict):
        return all(map(is_finite, state.values()))
    return not isinstance(state, list) or all(map(is_finite, state))


@cache
def _log_shapes(name: str, before: tuple[int, ...], now: tuple[int, ...]) -> None:
    """Logged once, not for every environment."""
    _log.warning(
        "%s starts anew: its statistics had the shape %s, and it needs %s", name, before, now
    )


def _unchanged(*args: Any, **kwargs: Any) -> None:
    """Instead of the ``update`` of running statistics."""


def _layers(env: Any, seen: set[int] | None = None) -> Iterator[Any]:
    """``env``, and all environments in its attributes: what it wraps, or the parts of a vector environment."""
    seen = set() if seen is None else seen
    if id(env) in seen:
        return
    seen.add(id(env))
    yield env
    for value in list(vars(env).values()):
        for part in value if isinstance(value, list | tuple) else [value]:
            if _is_environment(part):
                yield from _layers(part, seen)


def _is_environment(value: Any) -> bool:
    return isinstance(value, gymnasium.Env | VectorEnv) or is_pettingzoo(value)


def _has_state(layer: Any) -> bool:
    if is_pettingzoo(layer):  # its wrappers forward every attribute
        layer = type(layer)
    return callable(getattr(layer, "state_dict", None)) and callable(
        getattr(layer, "load_state_dict", None)
    )


def _statistics(layer: Any) -> Iterator[tuple[str, Any]]:
    """The running statistics of one wrapper or environment, with their names."""
    if isinstance(layer, AsyncVectorEnv):
        for name in _IN_PROCESSES:
            if all(layer.call("has_wrapper_attr", name)):
                yield from (
                    (f"{type(layer).__name__}.{name}", copy) for copy in layer.get_attr(name)
                )
    elif not _has_state(layer):
        yield from _statistics_below(type(layer).__name__, layer, _DEPTH)


def _statistics_below(name: str, holder: Any, depth: int) -> Iterator[tuple[str, Any]]:
    fields = _fields(holder)
    if len(fields) > _LARGE:
        return
    if _is_number(fields.get("mean")) and (
        _is_number(fields.get("count")) or _is_number(fields.get("n"))
    ):
        yield name, holder
    for key, value in list(fields.items()) if depth else ():
        if not _is_environment(value) and not isinstance(
            value, gymnasium.Space | type | ModuleType
        ):
            yield from _statistics_below(f"{name}.{key}", value, depth - 1)


def _fields(holder: Any) -> MutableMapping[Any, Any]:
    """The attributes of an object, or the items of a dictionary or list."""
    if isinstance(holder, dict):
        return holder
    return (
        dict(enumerate(holder))
        if isinstance(holder, list | tuple)
        else getattr(holder, "__dict__", {})
    )


def _is_number(value: Any) -> bool:
    """Also an array of numbers."""
    return isinstance(value, int | float | np.number | torch.Tensor) or (
        isinstance(value, np.ndarray) and value.dtype.kind in "iuf"
    )


def encoded(value: Any) -> Any:
    """``value`` as JSON. Raises TypeError."""
    if isinstance(value, float) and not np.isfinite(value):  # which JSON doesn't have
        value = np.float64(value)
    if isinstance(value, torch.Tensor):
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
        return [encoded(each) for each in value]
    if isinstance(value, tuple):
        return {"tuple": [encoded(each) for each in value]}
    if isinstance(value, Mapping):
        return {"items": [[encoded(key), encoded(each)] for key, each in value.items()]}
    raise TypeError(
        f"a checkpoint can't hold {value!r}. Return numbers, strings, arrays, tensors, and lists and dicts of them"
    )


def decoded(value: Any) -> Any:
    """The reverse of ``encoded``."""
    if isinstance(value, list):
        return [decoded(each) for each in value]
    if not isinstance(value, dict):
        return value
    if "tensor" in value:
        return torch.from_numpy(decoded(value["tensor"]))
    if "tuple" in value:
        return tuple(decoded(value["tuple"]))
    if "items" in value:
        return {decoded(key): decoded(each) for key, each in value["items"]}
    array = np.frombuffer(b64decode(value["array"]), value["dtype"])
    return array[0] if value["shape"] is None else array.reshape(value["shape"]).copy()
