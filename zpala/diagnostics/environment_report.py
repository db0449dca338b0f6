"""The findings of ``zpala env check``, as text and as JSON."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field


@dataclass(slots=True)
class Examination:
    """The report of ``zpala env check`` on one environment. A field is None while it is unknown.

    Attributes:
        agents: Number of agents in each environment.
        workers: The number of worker processes that ``workers = "auto"`` chose, with the reason.
        steps: Number of random steps that the check has made.
        errors: Problems that would stop a run or make it learn from wrong data.
        warnings: Problems with which a run can still train.
        use: Command-line options with which the environment works despite ``errors``.
    """

    id: str
    wrappers: tuple[str, ...] = ()
    observation: str | None = None
    action: str | None = None
    num_envs: int = 1
    agents: int = 1
    workers: str | None = None
    steps: int = 0
    reward_min: float | None = None
    reward_max: float | None = None
    episodes: int = 0
    length_min: int | None = None
    length_max: int | None = None
    return_mean: float | None = None
    steps_per_s: float | None = None
    errors: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    use: list[str] = field(default_factory=list)

    @property
    def usable(self) -> bool:
        """Whether zpala can train on the environment."""
        return not self.errors

    def text(self) -> str:
        """Returns the report as text: the properties first, then errors and warnings."""
        agents = rewards = episodes = speed = None
        if self.agents > 1:
            agents = f"{self.agents} in each environment, with one policy"
        if self.steps:
            rewards = f"{self.reward_min:g} to {self.reward_max:g} in {self.steps:,} random steps"
            speed = f"{self.steps_per_s:,.0f} env_steps/s with {self.num_envs} environments"
        if self.episodes:
            unit = "steps" if self.agents > 1 else "env_steps"
            episodes = (
                f"{self.episodes:,} of {self.length_min:,} to {self.length_max:,} {unit}, mean "
                f"return {self.return_mean:.4g}"
            )
        rows: list[tuple[str, str | None]] = [
            ("environment", " in ".join([self.id, *self.wrappers])),
            ("usable", "yes" if self.usable else "no"),
            ("agents", agents),
            ("observation", self.observation),
            ("action", self.action),
            ("reward", rewards),
            ("episodes", episodes),
            ("workers", self.workers),
            ("speed", speed),
            *(("error", text) for text in self.errors),
            *(("works with", text) for text in self.use),
            *(("warning", text) for text in self.warnings),
        ]
        return "\n".join(f"{name:<12} {text}" for name, text in rows if text is not None)

    def json(self) -> str:
        """Returns the report as one JSON document."""
        return json.dumps({**asdict(self), "usable": self.usable}, indent=2)
