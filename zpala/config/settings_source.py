"""One source of settings: the command line, a run file or a preset."""

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class SettingsSource:
    """The settings from one source (command line, TOML file or preset), and the line or option that set each."""

    name: str  # It is empty for the command line.
    values: Mapping[str, object]  # The keys are dotted names, such as "gossip.topology".
    places: Mapping[str, str]  # "line 3" or "--lr", with the same keys

    def place(self, key: str) -> str:
        """Returns where the setting ``key``, or else its enclosing table, was set: "run.toml, line 3" or "--lr"."""
        part = key
        while part:
            if part in self.places:
                return f"{self.name}, {self.places[part]}" if self.name else self.places[part]
            part = part.rpartition(".")[0]
        return self.name or key
