"""Metrics of the environment itself: numbers and booleans in ``info`` at the end of an episode.

``info["is_success"]`` becomes ``env/is_success``.
"""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Iterable, Mapping
from typing import Any

NAMES_MAX = 32  # of one run
_LENGTH_MAX = 80  # characters of a name
_VALUE_MAX = 3e38  # of a 32-bit float, as TensorBoard has them; sums of such values are finite
WHOLE = "info of each environment"  # by its index, in the info of a vector environment
# Written by Gymnasium, its wrappers, Stable-Baselines3, ALE, EnvPool and ManiSkill.
_OTHERS = frozenset(
    {
        "episode",
        "final_info",
        "final_obs",
        "final_observation",
        "terminal_observation",
        "TimeLimit.truncated",
        "action_mask",
    }
)
_OTHERS |= {
    "lives",
    "frame_number",
    "episode_frame_number",
    "env_id",
    "elapsed_step",
    "elapsed_steps",
}

_log = logging.getLogger(__name__)


def metrics_of(info: Any) -> dict[str, float]:
    """The numbers in ``info`` of an episode's last step by metric, NaN and infinity included.

    Characters that TensorBoard doesn't allow in a name become "_".
    """
    found: dict[str, float] = {}
    for name, value in info.items() if isinstance(info, Mapping) else ():
        if name not in _OTHERS and (number := _number(value)) is not None:
            found["env/" + (re.sub(r"[^-/\w.]+", "_", str(name))[:_LENGTH_MAX] or "_")] = number
    return found


def mean_info(infos: Iterable[Mapping[str, Any]]) -> dict[str, float]:
    """The mean of every number in the ``infos`` of several agents, over the agents that have it."""
    return metric_means(
        {name: number for name, value in info.items() if (number := _number(value)) is not None}
        for info in infos
    )


def last_info(infos: Any, environment: int, num_envs: int) -> Any:
    """The info of the step that ended an episode of ``environment``, from ``infos`` of a vector environment.

    ``infos`` has an array for each name, and perhaps a mask ``_name``, or is a list with one dictionary for each environment.
    """
    if not isinstance(infos, Mapping):
        own = _element(infos, environment, num_envs)
        return own.get("final_info", own) if isinstance(own, Mapping) else {}
    if infos.get("final_info") is not None:  # autoreset mode SAME_STEP: the others are of the reset
        return last_info(infos["final_info"], environment, num_envs)
    if WHOLE in infos:
        return infos[WHOLE].get(environment)
    masks = {f"_{name}" for name in infos}
    return {
        name: _element(values, environment, num_envs)
        for name, values in infos.items()
        if name not in masks
        and (f"_{name}" not in infos or _element(infos[f"_{name}"], environment, num_envs))
    }


class MetricFilter:
    """Keeps finite numbers of at most ``NAMES_MAX`` names, and warns once of each name or limit that drops others."""

    def __init__(self, wanted: Iterable[str] = ()) -> None:
        """``wanted``: names that are always kept."""
        self._names = set(wanted)
        self._warned: set[str] = set()

    def __call__(self, metrics: Mapping[str, float]) -> dict[str, float]:
        kept = {}
        for name, value in metrics.items():
            if name not in self._names and len(self._names) >= NAMES_MAX:
                self._warn(
                    "",
                    f"info has more than {NAMES_MAX} numbers: {name} and further ones are not reported",
                )
            elif abs(value) <= _VALUE_MAX:
                self._names.add(name)
                kept[name] = value
            else:
                self._warn(
                    name,
                    f"{name} was {value} at the end of an episode; its mean leaves out such values",
                )
        return kept

    def _warn(self, about: str, text: str) -> None:
        if about not in self._warned and len(self._warned) <= NAMES_MAX:
            self._warned.add(about)
            _log.warning("%s", text)


def metric_means(episodes: Iterable[Mapping[str, float]]) -> dict[str, float]:
    """The mean of every metric over the episodes that have it."""
    values: dict[str, list[float]] = {}
    for metrics in episodes:
        for name, value in metrics.items():
            values.setdefault(name, []).append(value)
    return {name: sum(found) / len(found) for name, found in values.items()}


def _number(value: Any) -> float | None:
    """A number or boolean of Python, NumPy or torch; None for anything else."""
    if not isinstance(value, int | float):
        if getattr(value, "shape", None) != () or not hasattr(value, "item"):
            return None
        value = value.item()
    try:
        return float(value) if isinstance(value, int | float) else None
    except OverflowError:  # a whole number of Python
        return math.inf


def _element(values: Any, index: int, length: int) -> Any:
    """``values[index]`` of an array or list of this length; None of anything else."""
    try:
        return values[index] if len(values) == length else None
    except (IndexError, KeyError, TypeError):
        return None
