"""Metrics that the environment reports: numbers and booleans in ``info`` at an episode's end.

For example, ``info["is_success"]`` becomes the metric ``env/is_success``.
"""

import logging
import math
import re
import zlib
from collections.abc import Iterable, Mapping
from itertools import repeat
from typing import Any

import numpy as np
from numpy.typing import NDArray

NAMES_MAX = 32  # The largest number of different metrics in one run.
_KEYS_MAX = 10_000  # It limits the memory for an environment that invents new keys forever.
_LENGTH_MAX = 80  # The largest number of characters in a metric's name.
# The largest value that is reported. It fits TensorBoard's float32, and sums of it stay finite.
VALUE_MAX = 3e38
# Gymnasium, its wrappers, Stable-Baselines3, ALE, EnvPool and ManiSkill write these keys into
# ``info``. They are not metrics.
_IGNORED_KEYS = frozenset(
    {
        "episode",
        "final_info",
        "final_obs",
        "final_observation",
        "terminal_observation",
        "TimeLimit.truncated",
        "action_mask",
        "lives",
        "frame_number",
        "episode_frame_number",
        "env_id",
        "elapsed_step",
        "elapsed_steps",
    }
)

_log = logging.getLogger(__name__)
_first_keys: dict[str, str] = {}  # maps each name to the first key of ``info`` that has led to it
_ambiguous: set[str] = set()  # the names to which several keys have led


def metrics_of(info: Any) -> dict[str, float]:
    """Returns the scalars in the ``info`` of an episode's last step, as "env/<key>": value.

    Bookkeeping keys such as "lives" are skipped, but NaN and infinity are included. Characters that
    TensorBoard doesn't allow in a name become "_". If that makes the names of two keys equal, a changed key gets
    a checksum as a suffix.
    """
    if not isinstance(info, Mapping):
        return {}
    numbers = {
        str(key): number
        for key, value in info.items()
        if key not in _IGNORED_KEYS and (number := _number(value)) is not None
    }
    for key in numbers:
        _note_key(key)
    return {_metric_name(key): number for key, number in numbers.items()}


def metrics_of_ended(infos: Any, ended: NDArray[np.intp], num_envs: int) -> list[dict[str, float]]:
    """Returns ``metrics_of`` for each of the environments ``ended``, from the info of a vector environment's step."""
    columns = _numeric_columns(infos, ended, num_envs)
    if columns is None:
        return [metrics_of(last_info(infos, environment, num_envs)) for environment in ended.tolist()]
    for key in columns:
        _note_key(key)
    names = [_metric_name(key) for key in columns]
    rows = zip(*columns.values(), strict=True) if columns else repeat((), len(ended))
    return list(map(dict, map(zip, repeat(names), rows, strict=False)))


def _numeric_columns(infos: Any, ended: NDArray[np.intp], num_envs: int) -> dict[str, list[float]] | None:
    """Returns each key's numbers for the environments ``ended``, or None unless arrays have them for all of these."""
    if not isinstance(infos, Mapping):
        return None
    if infos.get("final_info") is not None:
        return _numeric_columns(infos["final_info"], ended, num_envs)
    columns = {}
    for key, values in infos.items():
        is_mask = isinstance(key, str) and key.startswith("_") and key[1:] in infos
        if key in _IGNORED_KEYS or is_mask or isinstance(values, Mapping | str | int | float | None):
            continue
        if not isinstance(values, np.ndarray) or values.dtype == object:
            if getattr(values, "shape", None) == ():
                continue
            return None
        if values.shape == (num_envs,) and values.dtype.kind in "biuf":
            if f"_{key}" in infos and not np.asarray(infos[f"_{key}"])[ended].all():
                return None
            columns[str(key)] = values[ended].astype(np.float64).tolist()
    return columns


def _plain_name(key: str) -> str:
    return re.sub(r"[^-/\w.]+", "_", key)[:_LENGTH_MAX] or "_"


def _metric_name(key: str) -> str:
    name = _plain_name(key)
    if name == key or name not in _ambiguous:
        return f"env/{name}"
    checksum = zlib.crc32(key.encode(errors="surrogatepass"))
    return f"env/{name[: _LENGTH_MAX - 9]}_{checksum:08x}"


def _note_key(key: str) -> None:
    """Remembers the name of ``key``, because a colliding key may appear only in another episode."""
    name = _plain_name(key)
    if len(_first_keys) < _KEYS_MAX:
        _first_keys.setdefault(name, key)
    first = _first_keys.get(name, key)
    if first != key and name not in _ambiguous:
        _ambiguous.add(name)
        text = "info has the keys %r and %r, which would both become env/%s. They are reported as %s and %s"
        _log.warning(text, first, key, name, _metric_name(first), _metric_name(key))


def mean_info(infos: Iterable[Mapping[str, Any]]) -> dict[str, float]:
    """Averages the agents' ``infos``: each numeric key gets its mean over the agents with it."""
    return metric_means(
        {name: number for name, value in info.items() if (number := _number(value)) is not None} for info in infos
    )


def last_info(infos: Any, environment: int, num_envs: int) -> Any:
    """Extracts the info of one environment's last step of an episode from a vector info.

    ``infos`` is either a list with a dictionary for each environment, or it has an array for each
    name and perhaps a mask ``_name``.
    """
    if not isinstance(infos, Mapping):
        info = _element(infos, environment, num_envs)
        return info.get("final_info", info) if isinstance(info, Mapping) else {}
    # In the autoreset mode SAME_STEP, the entries outside "final_info" belong to the reset.
    if infos.get("final_info") is not None:
        return last_info(infos["final_info"], environment, num_envs)
    masks = {f"_{name}" for name in infos}
    return {
        name: _element(values, environment, num_envs)
        for name, values in infos.items()
        if name not in masks and (f"_{name}" not in infos or _element(infos[f"_{name}"], environment, num_envs))
    }


class MetricFilter:
    """Drops episode metrics that are not finite, and those beyond the first ``NAMES_MAX`` distinct names.

    The ``wanted`` names are reserved, so the limit never drops them.
    """

    def __init__(self, wanted: Iterable[str] = ()) -> None:
        self._names = set(wanted)
        self._warned: set[str] = set()
        self._has_overflowed = False

    def __call__(self, metrics: Mapping[str, float]) -> dict[str, float]:
        kept = {}
        for name, value in metrics.items():
            if name not in self._names and len(self._names) >= NAMES_MAX:
                if not self._has_overflowed:
                    self._has_overflowed = True
                    text = "info has more than %d numbers: %s and further ones are not reported"
                    _log.warning(text, NAMES_MAX, name)
            elif abs(value) <= VALUE_MAX:
                self._names.add(name)
                kept[name] = value
            elif name not in self._warned and len(self._warned) < NAMES_MAX:
                self._warned.add(name)
                text = "%s was %s at the end of an episode; its mean leaves out such values"
                _log.warning(text, name, value)
        return kept


def metric_means(episodes: Iterable[Mapping[str, float]]) -> dict[str, float]:
    """Returns the mean of every metric over the episodes that have it."""
    values: dict[str, list[float]] = {}
    for metrics in episodes:
        for name, value in metrics.items():
            values.setdefault(name, []).append(value)
    return {name: sum(numbers) / len(numbers) for name, numbers in values.items()}


def _number(value: Any) -> float | None:
    """Converts a number or boolean of Python, NumPy or PyTorch to a float; else returns None."""
    if not isinstance(value, int | float):
        if getattr(value, "shape", None) != () or not hasattr(value, "item"):
            return None
        value = value.item()
    try:
        return float(value) if isinstance(value, int | float) else None
    except OverflowError:  # A Python integer can be too large for a float.
        return math.inf


def _element(values: Any, index: int, length: int) -> Any:
    try:
        return values[index] if len(values) == length else None
    except IndexError, KeyError, TypeError:
        return None
