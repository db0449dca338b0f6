"""Imports the user's Python code by name: ``package.module`` or ``path/to/file.py``.

Exceptions of the code are not changed; ``raised_at`` gives their file and line.
"""

from __future__ import annotations

import ast
import importlib
import sysconfig
import traceback
from collections.abc import Iterable
from pathlib import Path
from types import ModuleType
from typing import Any

from zpala.errors import ConfigError, Error
from zpala.system.global_state import own_settings_kept
from zpala.system.paths import user_path
from zpala.system.user_code.files import OBJECTS, import_file, searched_first
from zpala.system.user_code.objects import missing

PACKAGE = Path(__file__).resolve().parents[2]
_INSTALLED = [Path(sysconfig.get_path(kind)) for kind in ("stdlib", "purelib", "platlib")]


@own_settings_kept(importing=True)
def import_named(name: str, attribute: str) -> ModuleType:
    """The module or the file ``name``, imported once.

    Args:
        attribute: name that the caller needs from it, for error texts.
    Raises:
        ConfigError: there is none.
    """
    if name.endswith(".py"):
        return _import_file(name)
    if name == OBJECTS and not hasattr(importlib.import_module(name), attribute):
        raise ConfigError(missing(f"{name}:{attribute}"))
    try:
        with searched_first():
            return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name is None or not (name == error.name or name.startswith(f"{error.name}.")):
            raise
        raise ConfigError(
            f"module {name!r} not found. Install it, add its folder to PYTHONPATH, or name the file: path/to/{name}.py:{attribute}"
        ) from None


def import_attribute(name: str) -> tuple[ModuleType, Any]:
    """Module and attribute of ``module:attribute`` or ``path/to/file.py:attribute``; the attribute is None if it is missing.

    Raises:
        ConfigError: there is none, or it raised.
    """
    module_name, _, attribute = name.rpartition(":")
    try:
        module = import_named(module_name, attribute)
    except (Exception, SystemExit) as error:  # of the user's code
        if isinstance(error, ConfigError) and not raised_at(error):  # the module was not found, so none of its code ran
            raise
        raise ConfigError(f"can't import {module_name}: {type(error).__name__}: {error}{raised_at(error)}") from error
    return module, getattr(module, attribute, None)


def parse_call(text: str) -> tuple[str, list[Any], dict[str, Any]]:
    """Name, positional and keyword arguments of ``Name(1, key=[2, 3])``.

    Raises:
        ValueError: an argument is not a Python literal.
    """
    name, bracket, rest = text.partition("(")
    try:
        call = ast.parse(f"f({rest}" if bracket else "f()", mode="eval").body
        if not isinstance(call, ast.Call) or not isinstance(call.func, ast.Name) or None in [each.arg for each in call.keywords]:
            raise ValueError("it is not one call")
        args = [ast.literal_eval(value) for value in call.args]
        kwargs = {str(keyword.arg): ast.literal_eval(keyword.value) for keyword in call.keywords}
    except (SyntaxError, ValueError):
        raise ValueError(f"can't read {text!r}: write Name or Name(key=value), with numbers, quoted strings, lists, True or None") from None
    return name.strip(), args, kwargs


def raised_at(error: BaseException) -> str:
    """Where ``error`` was raised, as `` (file:line)``: in the user's code, else in a package; empty if it was in zpala."""
    if isinstance(error, SyntaxError) and error.filename:
        return f" ({error.filename}:{error.lineno})"
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if not frame.filename.startswith("<")]
    own = [frame for frame in frames if not _is_within(frame.filename, [PACKAGE, *_INSTALLED])]
    if not own and (not frames or _is_within(frames[-1].filename, [PACKAGE])):
        return ""
    frame = (own or frames)[-1]
    return f" ({frame.filename}:{frame.lineno})"


def _is_within(file: str, folders: Iterable[Path]) -> bool:
    return any(folder in Path(file).parents for folder in folders)


def _import_file(name: str) -> ModuleType:
    path = user_path(name)
    if not path.is_file():
        raise ConfigError(f"file {str(path)!r} not found" + ("" if path.is_absolute() else f" in {Path.cwd()}"))
    return import_file(path)


def describe(error: Exception) -> str:
    """Type, text, and the line that raised it, if the text has no place already."""
    return str(error) if isinstance(error, Error) else f"{type(error).__name__}: {error}{raised_at(error)}"
