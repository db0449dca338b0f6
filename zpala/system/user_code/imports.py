"""Loads the user's code by name, and describes its exceptions with their file and line."""

import importlib
import traceback
from pathlib import Path
from types import ModuleType
from typing import Any

from zpala.errors import ConfigError, Error
from zpala.system.global_state import preserve_global_state
from zpala.system.paths import user_path
from zpala.system.user_code.file_importer import PACKAGE, belongs_to_user, import_file, searched_first
from zpala.system.user_code.pickled_objects import stored_object
from zpala.system.user_code.references import CodeReference


class AttributeNotFound(ConfigError):
    """Raised if the user's ``module`` lacks the requested attribute. The caller can search it for an alternative."""

    module: ModuleType


@preserve_global_state(importing=True)
def load(name: str) -> Any:
    """Returns the function, class or object called ``name``; see ``references.py`` for the forms.

    Raises:
        AttributeNotFound: The file or module has no such attribute.
        ConfigError: There is no such file, module or pickle, or its code raised an exception.
    """
    reference = CodeReference.parse(name)
    attribute = reference.attribute + reference.arguments  # Arguments must not be ignored.
    try:
        if reference.is_stored:
            return stored_object(name)
        module = _import_file(reference.place) if reference.is_file else _import_module(reference)
    except (Exception, SystemExit) as error:  # the user's code may raise anything
        # In this case nothing was found, so no code of the user ran.
        if isinstance(error, ConfigError) and not raised_at(error):
            raise
        action = f"load {reference.label}" if reference.is_stored else f"import {reference.place}"
        advice = f". {install_advice(error)}" if install_advice(error) else ""
        raise ConfigError(f"can't {action}: {type(error).__name__}: {error}{raised_at(error)}{advice}") from error
    if not hasattr(module, attribute):
        missing = AttributeNotFound(f"{reference.place} has no {attribute!r}")
        missing.module = module
        raise missing
    return getattr(module, attribute)


def install_advice(error: BaseException) -> str:
    """Returns advice for an ImportError, such as "Install another version of numpy", else ""."""
    if not isinstance(error, ImportError) or not error.name:
        return ""
    if "libstdc++.so.6: version" in str(error):  # conda's packages may need a newer libstdc++ than the system's
        return (
            "Another package has loaded an older C++ library first. With conda, "
            "export LD_PRELOAD=$CONDA_PREFIX/lib/libstdc++.so.6"
        )
    package, dot, _ = error.name.partition(".")
    if package in ("pkg_resources", "distutils"):
        return 'Install "setuptools<81"'
    if dot or type(error) is ImportError:  # the installed version lacks a module or a name
        return f"Install another version of {package}"
    return "Install the package that has it"


def raised_at(error: BaseException) -> str:
    """Returns " (file:line)" for the place where ``error`` was raised.

    The last place in the user's code is preferred to a place in a package. The result is empty if
    zpala raised the error and no code of the user was involved.
    """
    if isinstance(error, SyntaxError) and error.filename:
        return f" ({error.filename}:{error.lineno})"
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if not frame.filename.startswith("<")]
    user_frames = [frame for frame in frames if belongs_to_user(Path(frame.filename))]
    if not user_frames and (not frames or PACKAGE in Path(frames[-1].filename).parents):
        return ""
    frame = (user_frames or frames)[-1]
    return f" ({frame.filename}:{frame.lineno})"


def _import_module(reference: CodeReference) -> ModuleType:
    name = reference.place
    try:
        with searched_first():
            return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name is None or not (name == error.name or name.startswith(f"{error.name}.")):
            raise
        raise ConfigError(
            f"module {name!r} not found. Install it, add its folder to PYTHONPATH, "
            f"or name the file: path/to/{name}.py:{reference.attribute}"
        ) from None


def _import_file(name: str) -> ModuleType:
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
