"""The findings of ``zpala env check``, as text and as JSON."""

import json
from dataclasses import asdict, dataclass, field


@dataclass(slots=True)
class EnvironmentCheckReport:
    """The report on one environment. A field is None while it is unknown."""

    id: str
    wrappers: tuple[str, ...] = ()
    observation: str | None = None
    action: str | None = None
    preset: str | None = None  # the one that the spaces choose
    num_envs: int = 1
    agents: int = 1  # in each environment
    workers: str | None = None  # the number that "auto" chose, with the reason
    steps: int = 0
    reward_min: float | None = None
    reward_max: float | None = None
    episodes: int = 0
    length_min: int | None = None
    length_max: int | None = None
    return_mean: float | None = None
    steps_per_s: float | None = None  # the speed of one environment instance
    errors: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    not_checked: list[str] = field(default_factory=list)

    @property
    def usable(self) -> bool:
        return not self.errors

    def lines(self) -> list[str]:
        """Returns a line for each finding so far: the properties, then warnings and errors."""
        agents = rewards = episodes = speed = None
        if self.agents > 1:
            agents = f"{self.agents} in each environment, with one policy"
        if self.steps:
            rewards = f"{self.reward_min:g} to {self.reward_max:g} in {self.steps:,} random steps"
        if self.steps_per_s is not None:
            digits = ",.0f" if self.steps_per_s >= 10 else ".2g"
            speed = f"{self.steps_per_s:{digits}} env_steps/s in one simulator"
        if self.episodes:
            unit = "steps" if self.agents > 1 else "env_steps"
            episodes = (
                f"{self.episodes:,} of {self.length_min:,} to {self.length_max:,} {unit}, mean "
                f"return {self.return_mean:.4g}"
            )
        rows: list[tuple[str, str | None]] = [
            ("environment", " in ".join([self.id, *self.wrappers])),
            ("workers", self.workers),
            ("agents", agents),
            ("observation", self.observation),
            ("action", self.action),
            ("preset", self.preset and f"{self.preset}, by default"),
            ("speed", speed),
            ("reward", rewards),
            ("episodes", episodes),
            *(("warning", text) for text in self.warnings),
            *(("error", text) for text in self.errors),
            *(("not checked", text) for text in self.not_checked),
        ]
        return [_line(name, text) for name, text in rows if text is not None]

    def verdict(self) -> str:
        if self.usable and self.not_checked:
            return _line("usable", "yes, as far as it was checked")
        return _line("usable", "yes" if self.usable else "no")

    def json(self) -> str:
        return json.dumps({**asdict(self), "usable": self.usable}, indent=2)


def _line(name: str, text: str) -> str:
    return f"{name:<12} {text}"
