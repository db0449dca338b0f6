"""One source of settings: the command line, the variables, a run file or a preset."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Source:
    """The settings from one origin: the command line, environment variables, a file or a preset.

    It records where each value was set, so that error messages can cite the line or option.

    Attributes:
        name: Name of the file or preset. It is empty for the command line and the variables.
        values: The values by dotted name, such as ``gossip.topology``.
        places: The place of each dotted name, such as "line 3", "--lr" or "environment variable
            ZPALA_LR".
    """

    name: str
    values: Mapping[str, object]
    places: Mapping[str, str]

    def place(self, key: str) -> str:
        """Returns where the setting ``key`` was set, such as "run.toml, line 3" or "--lr".

        If that is unknown, it returns the place of the enclosing table, or the source's name.
        """
        part = key
        while part:
            if part in self.places:
                return f"{self.name}, {self.places[part]}" if self.name else self.places[part]
            part = part.rpartition(".")[0]
        return self.name or key
