"""Names for functions and classes that a Python program gives in place of names, because settings can only store names.

An object that a file or module has becomes ``path/to/file.py:attribute`` or ``module:attribute``, which any process can import. Others,
such as a lambda or a class of a notebook's cell, become attributes of this module: only this process and its copies
have them. Their names end with random digits, so that another program never takes its own object for them.
"""

from __future__ import annotations

import functools
import importlib
import os
import secrets
import sys
import sysconfig
import threading
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

from zpala.system.paths import user_path
from zpala.system.user_code.files import OBJECTS, SCRIPT, file_label, import_file, script_file, searched_first

_lock = threading.Lock()
_STANDARD_LIBRARY = Path(sysconfig.get_path("stdlib"))


def name_of(value: Any) -> str:
    """The name that settings store for the function or class ``value``."""
    for module in (sys.modules.get(getattr(value, "__module__", None) or ""), SCRIPT):
        place = None if module is None else _place(module)
        if module is None or place is None:
            continue
        found = [name for name, other in list(vars(module).items()) if other is value]
        own = getattr(value, "__name__", None)
        if found:
            return f"{place}:{own if own in found else found[0]}"
    with _lock:
        kept = vars(sys.modules[__name__])
        name = next((name for name, other in kept.items() if other is value), None)
        if name is None:
            given = getattr(value, "__name__", "" if callable(value) else type(value).__name__)
            label = given if given.isidentifier() else "function"  # a lambda
            name = f"{label}_{secrets.token_hex(4)}"
            kept[name] = value
        return f"{OBJECTS}:{name}"


@functools.cache
def function_named(name: str) -> Callable[..., Any]:
    """The function ``path/to/file.py:function`` or ``module:function``. Raises what its import raises, or ValueError if there is none."""
    place, _, attribute = name.rpartition(":")
    if place.endswith(".py"):
        module = import_file(user_path(place))
    else:
        with searched_first():
            module = importlib.import_module(place)
    found = getattr(module, attribute, None)
    if not callable(found):
        raise ValueError(f"{place} has no function {attribute!r}" if has_file(name) else f"{_missing(name)} in its place")
    return found  # type: ignore[no-any-return]


def missing(name: str) -> str:
    """Why this program has no environment, algorithm or network called ``name``, and what to do."""
    return f"{_missing(name)} as before: zpala.train(RUN, resume=True, env=..., callbacks=[...]), or zpala.evaluate(RUN, env=...)"


def _missing(name: str) -> str:
    where = "was defined in a notebook or within a function, so only the program that trained has it"
    return f"{file_label(name)} {where}. Define it again in Python, and pass it"


def has_file(name: str) -> bool:
    """Whether other processes can import ``name``."""
    return not name.startswith(f"{OBJECTS}:")


def is_of_program(name: str) -> bool:
    """Whether ``name`` is an object of this program itself: of its script or notebook, or one that no file has."""
    file = script_file()
    return not has_file(name) or (file is not None and os.path.realpath(name.rpartition(":")[0]) == file)


def _place(module: ModuleType) -> str | None:
    """How other processes can import ``module``: its file, or its name if it is installed. None if they can't."""
    file = getattr(module, "__file__", None)
    if file is None or not file.endswith(".py"):
        return None if module is SCRIPT or module.__spec__ is None else module.__name__
    if not os.path.isfile(file):
        return None
    path = Path(file).resolve()
    installed = {"site-packages", "dist-packages"} & set(path.parts) or _STANDARD_LIBRARY in path.parents
    return module.__name__ if installed and module is not SCRIPT else str(path)
