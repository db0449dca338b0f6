"""Compares an agent with the user's hand-written controller, by the paired returns of episodes with the same seeds."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np

from zpala.results.estimates import t_quantile
from zpala.runs.model_ranking import Outcome

ROUNDING = 1e-9  # Returns count as equal if they differ by less than this share of their size.
ADVISED_EPISODES_MAX = 1_000
_VERDICTS: dict[float, Literal["better", "worse", "not distinguishable"]] = {
    1.0: "better",
    -1.0: "worse",
    0.0: "not distinguishable",
}


@dataclass(frozen=True, slots=True)
class Comparison:
    """The paired difference between the returns of an agent and of the user's hand-written controller.

    A crashed episode gets the lowest return of all episodes, so that crashes benefit neither side. If only one side
    crashes in all its episodes, the verdict is against that side.

    Attributes:
        verdict: "better" or "worse" if the interval excludes 0, and otherwise "not distinguishable".
        agent: The agent's mean return.
        controller: The controller's mean return.
        interval: The 95 % confidence interval of ``agent - controller``, by Student's t. It is None for a
            single pair, and for a deterministic environment, in which all episodes are the same.
        pairs: The number of differences.
        unit: "episodes", or "seeds" if each difference is the mean of one run. The interval then includes the
            variation between the seeds, and that between the episodes.
        crashes: The numbers of the agent's and of the controller's episodes that have crashed.
        wins: The numbers of episodes in which the agent, and in which the controller, had the higher return.
        early_endings: The numbers of episodes that ended earlier for the agent, and earlier for the controller.
        worst: The agent's and the controller's return in the episode with the lowest difference.
        worst_seed: The seed with which ``zpala.plot_episode`` draws that episode, or None if it can't.

    Example:
        ```python
        comparison = zpala.evaluate("runs/latest", controller=0).comparison
        print(comparison.verdict, comparison.interval)
        ```
    """

    verdict: Literal["better", "worse", "not distinguishable"]
    agent: float
    controller: float
    interval: tuple[float, float] | None
    pairs: int
    unit: Literal["episodes", "seeds"] = "episodes"
    crashes: tuple[int, int] = (0, 0)
    wins: tuple[int, int] = (0, 0)
    early_endings: tuple[int, int] = (0, 0)
    worst: tuple[float, float] = (0.0, 0.0)
    worst_seed: int | None = None

    def describe(self, agent: str = "the agent") -> str:
        """Returns the verdict and its figures in plain words."""
        relation = "not distinguishable from" if self.verdict == "not distinguishable" else f"{self.verdict} than"
        returns = f"evaluation return {_rounded(self.agent, 4)} against {_rounded(self.controller, 4)}"
        if self.pairs == 1:
            return f"one episode can't tell whether {agent} is better than the controller: {returns}. Play at least two"
        certainty = f"no interval, because all {self.pairs} {self.unit} have the same return"
        if self.interval is not None:
            low, high = (_rounded(end, 3, sign="+") for end in self.interval)
            certainty = f"95 % interval {low} to {high}, from {self.pairs} {self.unit}"
        difference = _rounded(self.agent - self.controller, 3, sign="+")
        text = f"{agent} is {relation} the controller: {returns}, a difference of {difference}"
        if any(self.crashes):
            certainty += "; {} of its episodes and {} of the controller's have crashed".format(*self.crashes)
            certainty += ", and count here as the worst one"
        details = (
            f"it won {self.wins[0]} episodes and lost {self.wins[1]}; where it did worst in comparison, it had "
            f"{_rounded(self.worst[0], 4)} against {_rounded(self.worst[1], 4)}"
        )
        if any(self.early_endings):
            details += "; {} of its episodes ended early, and {} of the controller's".format(*self.early_endings)
        return f"{text} ({certainty})\n{details}"

    def next_steps(self, command: Callable[[str], str]) -> list[str]:
        """Returns lines that advise the user what to do, given how the agent compares with the hand-written controller.

        ``command`` maps a subcommand, "eval" or "plot", to its command line for the same agent.
        """
        lines = [] if self.verdict == "better" else ["keep your controller: the agent has not shown a better return"]
        if self.worst_seed is not None and any(self.wins):
            lines.append(f"worst episode: {command('plot')} --episode --seed {self.worst_seed}")
        if (
            self.verdict == "not distinguishable"
            and self.unit == "episodes"
            and self.interval
            and self.agent > self.controller
        ):
            # The interval shrinks with the square root of the number of episodes. Twice the number at which it would
            # just exclude 0 gives a statistical power of about 80 %.
            margin = (self.interval[1] - self.interval[0]) / 2
            episodes = 10 * math.ceil(2 * self.pairs * (margin / (self.agent - self.controller)) ** 2 / 10)
            if episodes <= ADVISED_EPISODES_MAX:
                lines.append(f"more episodes may decide: {command('eval')} --episodes {episodes}")
        return lines


def _rounded(value: float, digits: int, sign: str = "") -> str:
    """Formats ``value`` with at least ``digits`` significant digits, and a large one without an exponent."""
    if abs(value) >= 10 ** (digits - 1):
        return f"{value:{sign}.0f}"
    return f"{value:{sign}.{digits}g}"


def compare(agents: Sequence[Sequence[Outcome]], controller: Sequence[Outcome]) -> Comparison:
    """Compares the episodes of one agent, or of one per training seed, with the hand-written controller's.

    Episodes are paired by index.
    """
    returns, crashed, lengths = (
        np.array([[outcome[name] for outcome in outcomes] for outcomes in (controller, *agents)], dtype)
        for name, dtype in (("return", float), ("crashed", bool), ("length", int))
    )
    returns[crashed] = returns.min()
    are_seeds = len(agents) > 1
    differences = returns[1:] - returns[0]
    mean = float(differences.mean())
    # All seeds play the same episodes, so the variance between seeds doesn't include the variance between episodes.
    samples = [means for means in (differences.mean(axis=0), differences.mean(axis=1)) if len(means) > 1]
    margin = ROUNDING * float(np.abs(returns).max()) if samples else math.inf
    interval = None
    if np.ptp(returns, axis=1).max() > margin or are_seeds:
        errors = [t_quantile(len(means) - 1) * means.std(ddof=1) / math.sqrt(len(means)) for means in samples]
        margin += math.hypot(*errors)
        interval = (mean - margin, mean + margin)
    lead = math.copysign(1.0, mean) if abs(mean) > margin else 0.0
    if samples and crashed[0].all() != crashed[1:].all():  # The crashes' imputed return may tie with the other side.
        lead = 1.0 if crashed[0].all() else -1.0
    agent, worst = np.unravel_index(differences.argmin(), differences.shape)
    seed = None if are_seeds else agents[0][worst].get("seed")
    return Comparison(
        verdict=_VERDICTS[lead],
        agent=float(returns[1:].mean()),
        controller=float(returns[0].mean()),
        interval=interval,
        pairs=len(agents) if are_seeds else len(controller),
        unit="seeds" if are_seeds else "episodes",
        crashes=(int(crashed[1:].sum()), int(crashed[0].sum())),
        wins=(int((differences > 0.0).sum()), int((differences < 0.0).sum())),
        early_endings=(int((lengths[1:] < lengths[0]).sum()), int((lengths[0] < lengths[1:]).sum())),
        worst=(float(returns[1 + agent, worst]), float(returns[0, worst])),
        worst_seed=None if seed is None else int(seed),
    )
