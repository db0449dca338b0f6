"""Measures by which a run judges its models: the return or a metric of the environment, with the direction in which it is better."""

from __future__ import annotations

import math
import re
from typing import NamedTuple

RETURN = "return"
AT_LEAST, AT_MOST = ">=", "<="
# by convention, so their targets need no direction
HIGHER_IS_BETTER = (RETURN, "env/is_success", "env/success")


class Measure(NamedTuple):
    """``name`` is "return" or a metric such as "env/waiting_time". Its text is that of ``run.best_by``: "min env/waiting_time"."""

    name: str
    lower_is_better: bool = False

    def __str__(self) -> str:
        return f"{'min' if self.lower_is_better else 'max'} {self.name}"

    def merit(self, value: float) -> float:
        """Returns ``value`` with the sign that makes higher better."""
        return -value if self.lower_is_better else value


class Target(NamedTuple):
    """The mean of ``measure`` that ends a run."""

    measure: Measure
    value: float

    def __str__(self) -> str:
        if self.measure.name == RETURN:
            return f"{RETURN} {self.value:g}"
        return f"{self.measure.name} {AT_MOST if self.measure.lower_is_better else AT_LEAST} {self.value:g}"


def parse_measure(text: str) -> Measure:
    """Parses "max return" or "min env/waiting_time". Raises ValueError."""
    match = re.fullmatch(rf"(min|max)\s+({RETURN}|env/\S+)", text.strip())
    if match is None:
        raise ValueError(
            "expected min or max, then return or a metric of the environment, such as 'min env/waiting_time'"
        )
    return Measure(match[2], lower_is_better=match[1] == "min")


def parse_bound(bound: object) -> tuple[str, float]:
    """Splits "<= 10" into its comparison and its number. A number alone has the comparison "". Raises ValueError."""
    text = str(bound).strip()
    comparison = text[:2] if text.startswith((AT_LEAST, AT_MOST)) else ""
    try:
        value = float(text.removeprefix(comparison))
    except ValueError:
        value = math.nan
    if not math.isfinite(value):
        raise ValueError(f"expected a number after {AT_LEAST} or {AT_MOST}")
    return comparison, value


def parse_target(name: str, bound: float | str, best_by: Measure) -> Target:
    """The target of the measure ``name``. Raises ValueError if neither ``bound``, ``best_by`` nor convention gives its direction."""
    comparison, value = parse_bound(bound)
    if comparison:
        return Target(Measure(name, lower_is_better=comparison == AT_MOST), value)
    if name == best_by.name:
        return Target(best_by, value)
    if name in HIGHER_IS_BETTER:
        return Target(Measure(name), value)
    raise ValueError(
        f"the target of {name} doesn't say whether lower or higher is better. Write --target '{name}<={value:g}' or "
        f'\'{name}>={value:g}\', with the quotes; in a run file or in Python, the value is "<= {value:g}" or ">= {value:g}"'
    )
