"""Loads the settings that a run directory has stored, and decides first whether they may run code.

Settings can name any function and its arguments, so loading those of a stranger's run could execute
anything. Such a setting is loaded only if the current command gives it itself, if the user gives
``--trust``, or if this user has trained with it on this machine. To remember that, training notes
checksums outside the run directory, as empty files in ``$XDG_STATE_HOME/zpala/trusted``.
"""

from __future__ import annotations

import atexit
import logging
import os
import shutil
import sys
import tempfile
from base64 import b64decode
from collections.abc import Mapping
from importlib.machinery import all_suffixes
from pathlib import Path
from typing import Any

from zpala.config.options_and_variables import TABLES, table_of, variables_source
from zpala.config.precedence import load_config
from zpala.config.sections import NETWORK_NAMES, Config
from zpala.config.source import Source
from zpala.config.toml_files import file_source
from zpala.errors import RunDirectoryError
from zpala.network.topology_files import shipped_topologies
from zpala.runs.record import Record, digest, newest_record
from zpala.simulators.instances import EVALUATION_MAX
from zpala.system.paths import state_folder
from zpala.system.user_code.files import SHIPPED_VARIABLE, absolute_file, import_root, shipped_path
from zpala.system.user_code.imports import parse_call
from zpala.system.user_code.objects import add_pickles
from zpala.system.user_code.sources import source_files

_ADVICE = "If you trust the run and its files, add --trust, or trust=True in Python."
# A trained agent needs only the settings whose names begin like these.
_PLAYING_SETTINGS = ("environment.", "network.", "algorithm.", "run.seed")
_CODE_SUFFIXES = tuple(all_suffixes())
_FOLDERS_MAX = 10_000  # A folder with more subfolders is not searched, and counts as unknown.

# The checksums that this process has noted, in case it can't write them to files.
_noted: set[str] = set()
_log = logging.getLogger(__name__)


def note_as_trusted(record: Record) -> None:
    """Remembers that this user trains with the settings and code in ``record``.

    Loading the run later may then execute its code without ``--trust``. Checksums of the settings
    and code are saved outside the run, in ``$XDG_STATE_HOME/zpala/trusted``. Never raises.
    """
    if not _needing_trust(record.settings):
        return
    checksums = {
        _settings_checksum(record.settings),
        *_object_checksums(record),
        *_source_checksums(record),
    }
    folders = [import_root(Path(file.path)) for file in record.sources.values()]
    checksums.update(map(_folder_checksum, [Path.cwd(), *folders]))
    _noted.update(checksums)
    try:
        folder = _trusted_folder()
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for checksum in checksums:
            (folder / checksum).touch()
    except OSError as error:
        _log.info(
            "can't note this run as your own (%s), so zpala eval will need --trust. "
            "XDG_STATE_HOME chooses another folder",
            error,
        )


def settings_for_playing(
    record: Record, place: Path, overrides: Mapping[str, object], *, trust: bool
) -> Config:
    """Returns the saved settings for running a trained model: environment, network, algorithm.

    It also makes the run's pickled objects and missing source files loadable. If
    ``environment.workers`` is "auto", worker processes are used only if training used them.

    Args:
        record: The settings and code that the model was trained with.
        place: The path that ``record`` comes from, for messages.
        overrides: Values that replace the saved settings, by dotted name.
        trust: Whether the settings may execute code, even if this user has not trained with them on
            this machine (``--trust``).

    Raises:
        RunDirectoryError: The settings would execute such unknown code, and ``trust`` is False.
        ConfigError: The settings are invalid.
    """
    trusted = trust or _was_trained_here(record.settings, record)
    settings = {
        name: value for name, value in record.settings.items() if name.startswith(_PLAYING_SETTINGS)
    }
    if trusted:
        settings = _with_recorded_code(settings, record, place, trust=trust)
    else:
        settings = _without_code(settings, overrides, place)
    if not trust:
        _refuse_unknown_files(settings, overrides, place)
    config = load_config(Source(f"the record of {place}", settings, {}), overrides, {})
    if config.environment.workers == "auto":
        return config.with_workers(EVALUATION_MAX if record.workers else 0)
    return config


def settings_for_resuming(
    run: Path, overrides: Mapping[str, object], environ: Mapping[str, str], *, trust: bool
) -> Config:
    """Returns the settings for resuming ``run``: its config.toml with the user's current changes.

    It also makes the run's pickled objects and missing source files loadable, from the copies that
    the run has saved.

    Args:
        overrides: Values from the command line that replace the run's settings, by dotted name.
        environ: The environment variables, whose ``ZPALA_*`` also replace settings.
        trust: Whether the settings may execute code, even if this user has not trained with them on
            this machine (``--trust``).

    Raises:
        RunDirectoryError: The settings would execute such unknown code, and ``trust`` is False.
        ConfigError: The settings are invalid.
    """
    source = file_source(run / "config.toml")
    settings = dict(source.values)
    # zpala launch --peers keeps a record in the run directory itself. Otherwise any node's record
    # will do, because all nodes have the same code.
    directories = [run, *sorted(run.glob("nodes/*"))]
    record = next(filter(None, map(newest_record, directories)), None)
    given = {**variables_source(environ).values, **overrides}
    if not trust and not _was_trained_here(settings, record):
        settings = _without_code(settings, given, run)
    elif record is not None:
        settings = _with_recorded_code(settings, record, run, trust=trust)
    if not trust:
        _refuse_unknown_files(settings, given, run)
    return load_config(Source(source.name, settings, source.places), overrides, environ)


def _without_code(
    settings: Mapping[str, Any], given: Mapping[str, object], place: Path
) -> dict[str, Any]:
    """Drops the settings of a stranger's run that could execute code or use the network.

    Args:
        settings: The settings that the run has saved.
        given: The user's own settings for the current command. They must have a replacement for
            every dropped setting.
        place: The run's path, for the message.

    Returns:
        The remaining, harmless settings.

    Raises:
        RunDirectoryError: ``given`` lacks a replacement.
    """
    replaced = _flattened(given)
    untrusted = _needing_trust(settings)
    listed = [f"{name} = {value!r}" for name, value in untrusted.items() if name not in replaced]
    if listed:
        raise RunDirectoryError(
            f"{place}: these settings can run any code, "
            f"and you have not trained with them on this machine: {'; '.join(listed)}. {_ADVICE}"
        )
    return {name: value for name, value in settings.items() if name not in untrusted}


def _refuse_unknown_files(
    settings: Mapping[str, Any], given: Mapping[str, object], place: Path
) -> None:
    """Raises RunDirectoryError if ``settings`` may import code that this user doesn't know.

    A setting such as ``env:make`` may equal one that the user has trained with, and still import a
    stranger's env.py from the working directory, or any module that a library tries to import. So
    each folder that is searched must be one that the user has trained from, or have no unknown
    code. The user's own settings for this command, ``given``, are not checked.
    """
    names: list[str] = []
    for setting, value in _needing_trust(settings).items():
        if setting not in given and table_of(setting) is None:
            names += value if isinstance(value, list) else [str(value)]
    calls = [absolute_file(name.partition("(")[0]) for name in names]
    folders = [import_root(path) for path in source_files(calls).values()]
    for folder in dict.fromkeys([*folders, Path.cwd()] if calls else []):
        if not _is_trusted(_folder_checksum(folder)) and (path := _unknown_code(folder)):
            raise RunDirectoryError(
                f"{place}: this run could import {path}, which you have not trained with on this "
                f"machine. Give the command in the folder in which you trained. {_ADVICE}"
            )


def _unknown_code(root: Path) -> Path | None:
    """Returns a file below ``root`` that Python could import and that the user doesn't know."""
    for number, (folder, _, names) in enumerate(os.walk(root, followlinks=True)):
        if number > _FOLDERS_MAX:
            return root
        for path in (Path(folder, name) for name in names if name.endswith(_CODE_SUFFIXES)):
            text = path.read_text(encoding="utf-8", errors="replace") if path.is_file() else ""
            if not _is_trusted(_source_checksum(str(path.relative_to(root)), text)):
                return path
    return None


def _needing_trust(settings: Mapping[str, Any]) -> dict[str, object]:
    """Returns the settings that import code, pass arguments to it or use the network."""
    return {
        name: value for name, value in _flattened(settings).items() if _needs_trust(name, value)
    }


def _flattened(settings: Mapping[str, object]) -> dict[str, object]:
    """Returns ``settings`` with each dict in ``TABLES`` split into one setting per key.

    For example, ``{"environment.args": {"size": 3}}`` becomes ``{"environment.args.size": 3}``.
    """
    entries: dict[str, object] = {}
    for name, value in settings.items():
        if name in TABLES and isinstance(value, Mapping):
            entries |= {f"{name}.{key}": entry for key, entry in value.items()}
        else:
            entries[name] = value
    return entries


def _needs_trust(name: str, value: object) -> bool:
    """Returns whether a setting imports code, passes a value to an environment or uses the network.

    ``value`` is not validated yet, so it may have any type.
    """
    if table_of(name) is not None:
        return table_of(name) != "run.target"
    if name == "environment.id" or name.startswith("algorithm."):
        return ":" in str(value)
    if name == "environment.wrappers":
        return not isinstance(value, list) or not all(map(_is_harmless_wrapper, value))
    if name == "network.name":
        return value not in NETWORK_NAMES
    if name == "gossip.topology":
        return str(value) not in shipped_topologies()
    return name in ("run.callbacks", "run.wandb", "node.listen") and bool(value)


def _is_harmless_wrapper(text: object) -> bool:
    """Returns whether ``text`` names a Gymnasium wrapper whose arguments are only numbers.

    A string among the arguments could be a path.
    """
    try:
        name, args, kwargs = parse_call(str(text))
    except ValueError:
        return False
    is_plain = name.isidentifier() and not {":", "#"} & set(str(text))  # A comment could be a path.
    return is_plain and _has_only_numbers([*args, *kwargs.values()])


def _has_only_numbers(value: object) -> bool:
    """Returns whether ``value`` is a number, None, or nested lists or tuples of only those."""
    if isinstance(value, list | tuple):
        return all(map(_has_only_numbers, value))
    return value is None or isinstance(value, int | float)


def _was_trained_here(settings: Mapping[str, Any], record: Record | None) -> bool:
    """Returns whether this user has trained on this machine with ``settings``, so they are safe.

    Only settings that could run code or use the network are compared, and the pickled objects in
    ``record``.
    """
    pickles = [] if record is None else _object_checksums(record)
    return all(map(_is_trusted, [_settings_checksum(settings), *pickles]))


def _is_trusted(checksum: str) -> bool:
    """Returns whether ``checksum`` is of settings or code that this user has trained with here.

    ``note_as_trusted`` saves these checksums when training starts.
    """
    try:
        return checksum in _noted or (_trusted_folder() / checksum).exists()
    except OSError:
        return False


def _trusted_folder() -> Path:
    """Returns the folder with one empty file per checksum of trusted settings or code.

    On a machine of a launch, it goes away with the run. Raises OSError without a home directory.
    """
    shipped = os.environ.get(SHIPPED_VARIABLE)
    return (Path(shipped).parent if shipped else state_folder()) / "trusted"


def _settings_checksum(settings: Mapping[str, Any]) -> str:
    """Returns one checksum of those settings that could run code or use the network."""
    return digest(_needing_trust(settings))


def _object_checksums(record: Record) -> list[str]:
    """Returns a checksum of the name and pickle of each pickled object in ``record``."""
    return [digest(["object", name, pickle]) for name, pickle in record.objects.items()]


def _source_checksums(record: Record) -> list[str]:
    """Returns a checksum of the name and text of each of the user's files in ``record``."""
    return [_source_checksum(name, file.text) for name, file in record.sources.items()]


def _source_checksum(name: str, text: str) -> str:
    """Returns a checksum of a source file's relative name and text."""
    return digest(["source", name, text])


def _folder_checksum(folder: Path) -> str:
    """Returns a checksum of the path of a folder that is searched for code, not of its content."""
    return digest(["folder", str(folder)])


def _with_recorded_code(
    settings: Mapping[str, Any], record: Record, place: Path, *, trust: bool
) -> dict[str, Any]:
    """Makes the user's code that a run has saved loadable, and returns settings that refer to it.

    It registers the pickled objects. If source files are missing on this machine, it writes the
    saved copies to a temporary folder, and puts their paths into the returned settings.

    Args:
        record: The run's saved source files and pickles.
        place: The run's path, for messages.
        trust: Whether to accept copies that this user has not trained with (``--trust``).

    Raises:
        RunDirectoryError: The copies are needed, but are not accepted or can't be written.
    """
    add_pickles({name: b64decode(pickle) for name, pickle in record.objects.items()})
    if all(os.path.exists(shipped_path(file.path)) for file in record.sources.values()):
        return dict(settings)
    if not trust and not all(map(_is_trusted, _source_checksums(record))):
        raise RunDirectoryError(
            f"{place}: files of this run are missing, "
            f"and you have not trained with their recorded copies on this machine. {_ADVICE}"
        )
    copies = _write_copies(record, place)
    return {name: _with_copies(value, copies) for name, value in settings.items()}


def _write_copies(record: Record, place: Path) -> dict[str, Path]:
    """Writes a run's saved source files to a temporary folder, and appends it to ``sys.path``.

    Warns that the originals are missing. ``place`` is the run's path, for messages.

    Returns:
        The paths of the copies, keyed by the paths of their originals.
    """
    copies = {}
    try:
        folder = Path(tempfile.mkdtemp(prefix="zpala-sources-")).resolve()
        atexit.register(shutil.rmtree, folder, ignore_errors=True)
        for name, file in record.sources.items():
            copy = (folder / name).resolve()
            if not copy.is_relative_to(folder):
                raise RunDirectoryError(
                    f"{place}: the record is damaged: {name!r} is not the name of a source file. "
                    "Copy the run again."
                )
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_text(file.text, encoding="utf-8")
            copies[file.path] = copy
    except OSError as error:
        raise RunDirectoryError(
            f"{place}: can't write the recorded copies of missing files ({error}). "
            "Set TMPDIR to a folder."
        ) from None
    sys.path.append(str(folder))
    missing = ", ".join(path for path in copies if not os.path.exists(path))
    _log.warning(
        "this machine doesn't have %s: "
        "unless the working directory has them, the copies in the record of %s run",
        missing,
        place,
    )
    return copies


def _with_copies(value: object, copies: Mapping[str, Path]) -> object:
    """Returns a setting's value with the path of a missing source file replaced by its copy's.

    ``value`` is a name such as ``/path/to/file.py:Class(1)``, or a list of such names. ``copies``
    maps original paths to copies. A matching file in the working directory is preferred to a copy.
    """
    if isinstance(value, list):
        return [_with_copies(entry, copies) for entry in value]
    for original, copy in copies.items():
        if isinstance(value, str) and value.startswith(f"{original}:"):
            nearby = absolute_file(f"{original}:").removesuffix(":")
            return value.replace(original, nearby if os.path.exists(nearby) else str(copy), 1)
    return value
