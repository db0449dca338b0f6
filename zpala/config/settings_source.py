"""The sources of settings: the command line, a run file or a preset, and all that the user gave."""

from collections.abc import Mapping
from dataclasses import dataclass, field

BATCHED_PRESET = "batched"


@dataclass(frozen=True, slots=True)
class SettingsSource:
    """The settings from one source (command line, TOML file or preset), and the line or option that set each."""

    name: str  # It is empty for the command line.
    values: Mapping[str, object]  # The keys are dotted names, such as "gossip.topology".
    places: Mapping[str, str]  # "line 3" or "--lr", with the same keys
    is_preset: bool = False

    def place(self, key: str) -> str:
        """Returns where the setting ``key``, or else its enclosing table, was set: "run.toml, line 3" or "--lr"."""
        part = key
        while part:
            if part in self.places:
                return f"{self.name}, {self.places[part]}" if self.name else self.places[part]
            part = part.rpartition(".")[0]
        return self.name or key


@dataclass(frozen=True, slots=True)
class GivenSettings:
    """The settings that the user gave for a run, in its command and run file. Comparisons of configs ignore them.

    Attributes:
        source: The values as the user wrote them. Each entry of a table has its own name: "environment.args.size".
        leaves_preset: Whether the user has named neither a preset nor an algorithm, except a subclass of A2C.
        is_preset_open: Whether the choice of the preset still waits for the spaces of the task. Without
            ``leaves_preset``, the user has named only PPO.
    """

    source: SettingsSource = field(default=SettingsSource("", {}, {}), compare=False)
    leaves_preset: bool = field(default=False, compare=False)
    is_preset_open: bool = field(default=False, compare=False)

    def accepted(self, task_preset: str | None) -> str | None:
        """Returns ``task_preset`` if it applies to these settings, or else None.

        Naming PPO declines all presets except that of batched simulators, for which PPO's defaults are far too slow.
        """
        applies = self.leaves_preset or (self.is_preset_open and task_preset == BATCHED_PRESET)
        return task_preset if applies else None
