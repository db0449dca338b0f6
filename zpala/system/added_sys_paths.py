"""Remembers the folders that the user's code adds to ``sys.path``, and whether it did so at import time."""

import os
import sys

_added_by_import: dict[str, bool] = {}


def note_added_folders(before: list[str], *, importing: bool) -> None:
    """Records the folders added to ``sys.path`` since its copy ``before``, and whether an import added them."""
    for entry in sys.path:
        if entry not in before:
            _added_by_import.setdefault(os.path.realpath(entry), importing)


def added_after_import(folder: str) -> bool:
    """Returns whether the user's code added ``folder`` to ``sys.path`` after import time, such as in a constructor."""
    return not _added_by_import.get(os.path.realpath(folder), True)
