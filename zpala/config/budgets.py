"""Reads and describes the budget of a run: ``run.total_env_steps``, and the duration ``run.time``, such as "10m"."""

import math
import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Any

from zpala.gossip.budget import Budget
from zpala.gossip.messages import RunTime

DAYS_MAX = 1000
_UNITS_S = {"d": 86_400, "h": 3600, "m": 60, "s": 1}
_PART = re.compile(r"([0-9]{1,12}(?:\.[0-9]{1,20})?) ?(d|days?|h|hours?|m|mins?|minutes?|s|secs?|seconds?) ?")
_CLOCK = re.compile(r"([0-9]{1,5}):([0-5][0-9]):([0-5][0-9])")


def parse_duration(value: object) -> int:
    """Returns the seconds of "90s", "1.5h", "1h30m" or "1:30:00", rounded up. Raises ValueError.

    A number without a unit is refused, because Slurm's ``--time 10`` means minutes, and most programs mean seconds.
    """
    text = str(value).strip().lower()
    if clock := _CLOCK.fullmatch(text):
        text = "{}h{}m{}s".format(*clock.groups())
    if not re.fullmatch(f"(?:{_PART.pattern}){{1,4}}", text):
        raise ValueError("expected a duration with its unit, such as 90s, 10m, 1h30m or 2d")
    seconds = math.ceil(sum(Decimal(number) * _UNITS_S[unit[0]] for number, unit in _PART.findall(text)))
    if not 0 < seconds <= DAYS_MAX * _UNITS_S["d"]:
        raise ValueError(f"expected a duration from 1s to {DAYS_MAX}d")
    return seconds


def format_duration(duration_s: float) -> str:
    """Returns the standard form of a duration: 5400 gives "1h30m"."""
    seconds = round(duration_s)
    parts = []
    for unit, unit_s in _UNITS_S.items():
        count, seconds = divmod(seconds, unit_s)
        if count:
            parts.append(f"{count}{unit}")
    return "".join(parts) or "0s"


def budget_of(settings: Mapping[str, Any]) -> Budget:
    """Returns the budget in ``settings``, which have dotted names. Raises ValueError for an invalid duration."""
    time = settings.get("run.time")
    return Budget(settings.get("run.total_env_steps"), None if time is None else parse_duration(time))


def describe_budget(budget: Budget) -> str:
    """Returns a text such as "1,000,000 env_steps", "10m", or both with "or" between them."""
    limits = []
    if budget.env_steps is not None:
        limits.append(f"{budget.env_steps:,} env_steps")
    if budget.time_s is not None:
        limits.append(format_duration(budget.time_s))
    return " or ".join(limits)


def doubled_budget(budget: Budget) -> str:
    """Returns the command-line options that give a run twice its ``budget``."""
    options = []
    if budget.env_steps is not None:
        options.append(f"--total-env-steps {2 * budget.env_steps}")
    if budget.time_s is not None:
        options.append(f"--time {format_duration(2 * budget.time_s)}")
    return " ".join(options)


def describe_spent_budget(budget: Budget, env_steps: int, time: RunTime) -> str:
    """Returns a predicate such as "has used 10m ..." with advice, if a run has spent its ``budget``, or else ""."""
    if budget.env_steps is not None and env_steps >= budget.env_steps:
        advice = "Increase --total-env-steps" + ("" if budget.time_s is None else ", or set it to none")
        return f"has {env_steps:,} env_steps, which count towards the budget of {budget.env_steps:,}. {advice}"
    if budget.time_s is not None and budget.fraction(env_steps, time) >= 1.0:
        advice = "Increase --time" + ("" if budget.env_steps is None else ", or set it to none")
        used, limit = format_duration(sum(time)), format_duration(budget.time_s)
        return f"has used {used}, which count towards the budget of {limit}. {advice}"
    return ""
