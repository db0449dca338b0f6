"""``zpala env check`` in a process of its own, so that it ends with a reason whatever the environment does to its process."""

from __future__ import annotations

import json
import sys
import time
from dataclasses import asdict, dataclass, field
from typing import Final

from zpala.config.sections import Config, EnvironmentConfig
from zpala.errors import ConfigError, describe_status
from zpala.system.child_process import Child, ChildFailed, ChildHangs
from zpala.system.stdio import print_error

START_LIMIT_S = 300.0  # importing PyTorch from a network drive takes minutes
MARGIN_S = 10.0  # beyond environment.timeout_s, after which the other process names the call that hangs
ADVICE_LIMIT_S = 20.0  # for wrappers and options that help, when there is an error
# Stages of an examination.
CREATING: Final = "when it was imported or created"
STEPPING: Final = "when it was stepped"
REPEATING: Final = "when it was created and stepped again"
CHECKING: Final = "Gymnasium's checker"
DONE: Final = ""


@dataclass(slots=True)
class Examination:
    """One environment with all findings. Unknown fields are None."""

    id: str
    wrappers: tuple[str, ...] = ()
    observation: str | None = None
    action: str | None = None
    num_envs: int = 1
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
        """The properties, then errors and warnings."""
        rewards = episodes = speed = None
        if self.steps:
            rewards = f"{self.reward_min:g} to {self.reward_max:g} in {self.steps:,} random steps"
            speed = f"{self.steps_per_s:,.0f} env_steps/s with {self.num_envs} environments"
        if self.episodes:
            episodes = f"{self.episodes:,} of {self.length_min:,} to {self.length_max:,} env_steps, mean return {self.return_mean:.4g}"
        rows: list[tuple[str, str | None]] = [
            ("environment", " in ".join([self.id, *self.wrappers])),
            ("usable", "yes" if self.usable else "no"),
            ("observation", self.observation),
            ("action", self.action),
            ("reward", rewards),
            ("episodes", episodes),
            ("speed", speed),
            *(("error", text) for text in self.errors),
            *(("works with", text) for text in self.use),
            *(("warning", text) for text in self.warnings),
        ]
        return "\n".join(f"{name:<12} {text}" for name, text in rows if text is not None)

    def json(self) -> str:
        """The same as one JSON document."""
        return json.dumps({**asdict(self), "usable": self.usable}, indent=2)


def examine_apart(config: EnvironmentConfig, steps: int) -> Examination:
    """``environment_check.examine`` in another process. Prints the last output of the environment on stderr.

    Raises:
        ConfigError: the name is unknown.
    """
    command = [sys.executable, "-P", "-m", "zpala.diagnostics.environment_check", Config(environment=config).to_toml(), str(steps)]
    found, stage, failure = Examination(config.id, config.wrappers, num_envs=config.num_envs), CREATING, "it called exit()"
    advice_until: float | None = None
    with Child("the environment", command, {}) as child:
        try:
            for event in child.events(START_LIMIT_S):
                if "invalid" in event:
                    raise ConfigError(event["invalid"])
                if "found" in event:
                    found, stage = Examination(**event["found"]), event["stage"]
                child.limit_s = config.timeout_s + MARGIN_S
                if found.errors:  # the other process looks for wrappers and options that help
                    advice_until = advice_until or time.monotonic() + ADVICE_LIMIT_S
                    child.limit_s = min(child.limit_s, advice_until - time.monotonic())
        except ChildHangs:
            failure = f"it has not returned from a call for {config.timeout_s:g} s. If it is just slow, increase environment.timeout_s"
        except ChildFailed as error:
            status = error.exit_code
            failure = describe_status(status) if status > 128 else f"it ended its process with exit status {status}"
        finally:
            child.kill()
        for line in child.last_output if stage == DONE or not found.errors else ():  # not of a failed search for advice
            print_error(line)
    if stage != DONE and not found.errors:
        (found.warnings if stage == CHECKING else found.errors).append(f"{stage}: {failure}")
    return found
