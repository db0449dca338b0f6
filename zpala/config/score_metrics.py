"""The metrics by which a run ranks its models, and the targets that end a run."""

import math
import re
from typing import NamedTuple

RETURN = "return"
AT_LEAST = ">="
AT_MOST = "<="
# For these metrics, higher is better by convention, so their targets need no direction.
HIGHER_IS_BETTER = (RETURN, "env/is_success", "env/success")


class ScoreMetric(NamedTuple):
    """A metric that ranks models, with its direction: the episode return or a metric of the environment.

    As a string, it has the form of the setting ``run.best_by``: "min env/waiting_time".
    """

    name: str
    lower_is_better: bool = False

    def __str__(self) -> str:
        return f"{'min' if self.lower_is_better else 'max'} {self.name}"

    def merit(self, value: float) -> float:
        """Returns ``value``, negated if lower is better, so that a higher result is better."""
        return -value if self.lower_is_better else value


class MetricTarget(NamedTuple):
    """A stopping condition for training: the mean of the metric ``measure`` reaches the threshold ``value``."""

    measure: ScoreMetric
    value: float

    def __str__(self) -> str:
        if self.measure.name == RETURN:
            return f"{RETURN} {self.value:g}"
        comparison = AT_MOST if self.measure.lower_is_better else AT_LEAST
        return f"{self.measure.name} {comparison} {self.value:g}"


def parse_measure(text: str) -> ScoreMetric:
    """Parses a string such as "max return" or "min env/waiting_time", or raises ValueError."""
    match = re.fullmatch(rf"(min|max)\s+({RETURN}|env/\S+)", text.strip())
    if match is None:
        raise ValueError(
            "expected min or max, then return or a metric of the environment, such as 'min env/waiting_time'"
        )
    return ScoreMetric(match[2], lower_is_better=match[1] == "min")


def parse_bound(bound: object) -> tuple[str, float]:
    """Splits a bound such as "<= 10" into its comparison, which may be "", and its number."""
    text = str(bound).strip()
    comparison = text[:2] if text.startswith((AT_LEAST, AT_MOST)) else ""
    try:
        value = float(text.removeprefix(comparison))
    except ValueError:
        value = math.nan
    if not math.isfinite(value):
        raise ValueError(f"expected a number after {AT_LEAST} or {AT_MOST}")
    return comparison, value


def parse_target(name: str, bound: float | str, best_by: ScoreMetric) -> MetricTarget:
    """Returns the ``MetricTarget`` for the metric ``name`` and the threshold ``bound``, or raises ValueError.

    A bound without a comparison takes its direction from ``best_by`` or ``HIGHER_IS_BETTER``.
    """
    comparison, value = parse_bound(bound)
    if comparison:
        return MetricTarget(ScoreMetric(name, lower_is_better=comparison == AT_MOST), value)
    if name == best_by.name:
        return MetricTarget(best_by, value)
    if name in HIGHER_IS_BETTER:
        return MetricTarget(ScoreMetric(name), value)
    raise ValueError(
        f"the target of {name} doesn't say whether lower or higher is better. "
        f"Write --target '{name}<={value:g}' or '{name}>={value:g}', with the quotes; "
        f'in a run file or in Python, the value is "<= {value:g}" or ">= {value:g}"'
    )
