"""Remembers the folders that the user's code adds to ``sys.path``, and when it has added them."""

from __future__ import annotations

import os
import sys

_added_by_import: dict[str, bool] = {}


def note_added_folders(before: list[str], *, importing: bool) -> None:
    """Remembers the folders that were added since ``sys.path`` was ``before``."""
    for entry in sys.path:
        if entry not in before:
            _added_by_import.setdefault(os.path.realpath(entry), importing)


def added_after_import(folder: str) -> bool:
    """Returns whether code that runs after its import, such as a constructor, has added ``folder``."""
    return not _added_by_import.get(os.path.realpath(folder), True)
