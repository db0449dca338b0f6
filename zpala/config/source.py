"""One source of settings (command line, variables, run file or preset), which remembers where each value was set."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Source:
    """Values from one place.

    Args:
        name: the file's name; "" when ``places`` says it all.
        values: dotted name (``gossip.topology``) -> value.
        places: dotted name -> place for errors: "line 3", "--lr", "environment variable ZPALA_LR".
    """

    name: str
    values: Mapping[str, object]
    places: Mapping[str, str]

    def place(self, key: str) -> str:
        """Where ``key``, or else the table around it, was set."""
        part = key
        while part:
            if part in self.places:
                return f"{self.name}, {self.places[part]}" if self.name else self.places[part]
            part = part.rpartition(".")[0]
        return self.name or key
