"""Loads the user's code by name, and describes its exceptions with their file and line.

A name is ``package.module:attribute``, ``path/to/file.py:attribute``, or the name of a stored
object (see ``objects.py``).
"""

from __future__ import annotations

import ast
import importlib
import traceback
from pathlib import Path
from types import ModuleType
from typing import Any

from zpala.errors import ConfigError, Error
from zpala.system.global_state import preserve_global_state
from zpala.system.paths import user_path
from zpala.system.user_code.files import (
    PACKAGE,
    belongs_to_user,
    file_label,
    import_file,
    searched_first,
)
from zpala.system.user_code.objects import is_stored_object, stored_object


class NotDefined(ConfigError):
    """The error for ``file.py:attribute`` or ``module:attribute`` if the attribute is missing.

    Attributes:
        module: The imported module, from which the caller can suggest another attribute.
    """

    module: ModuleType


@preserve_global_state(importing=True)
def load(name: str) -> Any:
    """Returns the user's function, class or object called ``name``, importing it on first use.

    ``name`` is ``module:attribute``, ``path/to/file.py:attribute``, or ``object:...`` for an object
    that zpala has pickled.

    Raises:
        NotDefined: The file or module has no such attribute.
        ConfigError: There is no such file, module or pickle, or its code raised an exception.
    """
    place, _, attribute = name.rpartition(":")
    try:
        if is_stored_object(name):
            return stored_object(name)
        if place.endswith(".py"):
            module = _import_file(place)
        else:
            module = _import_module(place, attribute)
    except (Exception, SystemExit) as error:  # the user's code may raise anything
        # In this case nothing was found, so no code of the user ran.
        if isinstance(error, ConfigError) and not raised_at(error):
            raise
        action = f"load {file_label(name)}" if is_stored_object(name) else f"import {place}"
        advice = f". {install_advice(error)}" if install_advice(error) else ""
        raise ConfigError(
            f"can't {action}: {type(error).__name__}: {error}{raised_at(error)}{advice}"
        ) from error
    if not hasattr(module, attribute):
        missing = NotDefined(f"{place} has no {attribute!r}")
        missing.module = module
        raise missing
    return getattr(module, attribute)


def install_advice(error: BaseException) -> str:
    """Returns advice for an ImportError, such as "Install another version of numpy", else ""."""
    if not isinstance(error, ImportError) or not error.name:
        return ""
    package, dot, _ = error.name.partition(".")
    if package in ("pkg_resources", "distutils"):
        return 'Install "setuptools<81"'
    if dot or type(error) is ImportError:  # the installed version lacks a module or a name
        return f"Install another version of {package}"
    return "Install the package that has it"


def parse_call(text: str) -> tuple[str, list[Any], dict[str, Any]]:
    """Parses ``Name(1, key=[2, 3])`` into the name, positional arguments and keyword arguments.

    Raises:
        ValueError: The text is not one call, or an argument is not a Python literal.
    """
    name, bracket, rest = text.partition("(")
    try:
        call = ast.parse(f"f({rest}" if bracket else "f()", mode="eval").body
        if (
            not isinstance(call, ast.Call)
            or not isinstance(call.func, ast.Name)
            or any(keyword.arg is None for keyword in call.keywords)
        ):
            raise ValueError("it is not one call")
        args = [ast.literal_eval(value) for value in call.args]
        kwargs = {str(keyword.arg): ast.literal_eval(keyword.value) for keyword in call.keywords}
    except (SyntaxError, ValueError):
        raise ValueError(
            f"can't read {text!r}: "
            "write Name or Name(key=value), with numbers, quoted strings, lists, True or None"
        ) from None
    return name.strip(), args, kwargs


def raised_at(error: BaseException) -> str:
    """Returns " (file:line)" for the place where ``error`` was raised.

    The last place in the user's code is preferred to a place in a package. The result is empty if
    zpala raised the error and no code of the user was involved.
    """
    if isinstance(error, SyntaxError) and error.filename:
        return f" ({error.filename}:{error.lineno})"
    frames = [
        frame
        for frame in traceback.extract_tb(error.__traceback__)
        if not frame.filename.startswith("<")
    ]
    user_frames = [frame for frame in frames if belongs_to_user(Path(frame.filename))]
    if not user_frames and (not frames or PACKAGE in Path(frames[-1].filename).parents):
        return ""
    frame = (user_frames or frames)[-1]
    return f" ({frame.filename}:{frame.lineno})"


def _import_module(name: str, attribute: str) -> ModuleType:
    """Imports module ``name``, searching the working directory first.

    Raises ConfigError if it is missing. ``attribute`` is used only in that message.
    """
    try:
        with searched_first():
            return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name is None or not (name == error.name or name.startswith(f"{error.name}.")):
            raise
        raise ConfigError(
            f"module {name!r} not found. Install it, add its folder to PYTHONPATH, "
            f"or name the file: path/to/{name}.py:{attribute}"
        ) from None


def _import_file(name: str) -> ModuleType:
    """Imports the Python file at the path ``name``. Raises ConfigError if it is missing."""
    path = user_path(name)
    if not path.is_file():
        searched_in = "" if path.is_absolute() else f" in {Path.cwd()}"
        raise ConfigError(f"file {str(path)!r} not found{searched_in}")
    return import_file(path)


def describe(error: BaseException) -> str:
    """Formats ``error`` as "Type: message (file:line)". A zpala error gives only its message."""
    if isinstance(error, Error):
        return str(error)
    return f"{type(error).__name__}: {error}{raised_at(error)}"
