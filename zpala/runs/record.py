"""The record of a run: its resolved settings, its spaces, the user's code and data, and the
versions of zpala and other packages. Everything that asks what a run is reads this one manifest.

A node keeps the revisions of its record in ``records/``, and adds one whenever it resumes with a
change. Every checkpoint contains the revision that it was trained with, so it can be copied without
its run. Reading a record executes nothing; ``trust`` decides whether the code that it names may
run.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
from base64 import b64encode
from collections.abc import Mapping
from importlib.util import decode_source
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel, Field

from zpala.config.toml_files import toml_document, toml_tables
from zpala.errors import ConfigError, RunDirectoryError
from zpala.gossip.codec import shortened
from zpala.runs.directory import package_versions, write_atomically
from zpala.system.user_code.files import original_path, shipped_path, source_bytes
from zpala.system.user_code.objects import comparable_name, is_stored_object, pickle_of
from zpala.system.user_code.sources import checksum, source_files

if TYPE_CHECKING:
    from zpala.config.sections import Config
    from zpala.rl.spec import EnvironmentSpec

Differences = dict[str, tuple[object, object]]  # name -> (old value, new value)

FORMAT_VERSION = 1
_RECORDS = "records"  # the folder in a node's directory
_REVISIONS = f"{_RECORDS}/[0-9]*.toml"
# The settings whose names begin like these don't affect learning.
_LOCAL_SETTINGS = (
    "run.directory",
    "run.checkpoint_",
    "run.eval_",
    "run.log_interval_s",
    "run.wandb",
    "node.",
    "gossip.wait_for",
    "gossip.start_timeout_s",
)
# These settings of the environment don't affect the return of a policy.
_STEPPING_SETTINGS = tuple(
    f"environment.{name}" for name in ("num_envs", "workers", "cores", "timeout_s")
)
# Older records lack these settings, so their defaults count as absent.
_LATER_DEFAULTS = (
    ("network.log_std_init", 0.0),
    ("network.state_dependent_std", False),
    ("algorithm.critic_lr_factor", 1.0),
)

_log = logging.getLogger(__name__)


class SourceFile(BaseModel, frozen=True):
    """A copy of one of the user's Python files: its path during training, checksum and text."""

    path: str
    checksum: str
    text: str

    def content(self) -> bytes:
        """Returns the recorded content. An unchanged file is read, to keep its encoding."""
        path = Path(self.path)
        if path.is_file() and checksum(path) == self.checksum:
            return path.read_bytes()
        return self.text.encode()


class DataFile(BaseModel, frozen=True):
    """A file of ``--data``: its absolute path, its size in bytes, and its xxh3 checksum."""

    path: str
    size: int
    checksum: str


class Record(BaseModel, frozen=True):
    """The settings, spaces, user code and package versions that a node trains with.

    A node saves it in its directory and in every checkpoint. It saves a new revision whenever it
    resumes with a change.

    Attributes:
        revision: The revision's number in the node's directory, from 1, or 0 before it is written.
        task: A checksum of everything that decides the return of a policy: the environment with its
            arguments, wrappers and code.
        settings: All settings by dotted name, including those that are None.
        workers: The number of worker processes that was used, also if the setting is "auto".
        spaces: The observation and action spaces as text, see ``EnvironmentSpec.spaces``.
        versions: The versions of Python and of packages. That of zpala has a digest of its code.
        sources: The user's files that the run imports, by a name that is equal on all machines.
        objects: The user's functions and objects that can't be imported, such as lambdas, as Base64
            pickles. The keys are their names in the settings.
        data: The files of ``--data``, by their paths relative to the working directory.
    """

    format_version: int = Field(FORMAT_VERSION, le=FORMAT_VERSION)
    revision: int = 0
    task: str
    settings: dict[str, Any]
    workers: int = 0
    spaces: dict[str, str]
    versions: dict[str, str]
    sources: dict[str, SourceFile]
    objects: dict[str, str]
    data: dict[str, DataFile] = {}

    def learning(self) -> dict[str, object]:
        """Returns the settings, spaces and checksums of files that affect learning, by name.

        Use it to compare runs. Local settings, such as those of logging, are left out. File paths
        lose their folders, so that the result is equal on all machines.
        """
        settings = {
            name: _comparable(value)
            for name, value in self.settings.items()
            if not name.startswith(_LOCAL_SETTINGS) and (name, value) not in _LATER_DEFAULTS
        }
        return {**settings, **self.spaces, **self.checksums()}

    def checksums(self) -> dict[str, str]:
        """Returns the checksums of the user's source and data files, by name."""
        return {name: file.checksum for name, file in (self.data | self.sources).items()}

    def differences(self, now: Record) -> Differences:
        """Returns (old, new) for each setting, space or file that differs in the record ``now``.

        Only entries that affect learning are compared. A missing entry is None.
        """
        return _differences(self.learning(), now.learning())

    def edited_files(self) -> list[str]:
        """Returns the paths of the user's files that have changed since they were recorded."""
        paths = {shipped_path(file.path): file.checksum for file in self.sources.values()}
        return [
            path for path in paths if os.path.isfile(path) and checksum(Path(path)) != paths[path]
        ]

    def import_roots(self) -> list[Path]:
        """Returns the folders from which the user's files are imported."""
        folders = []
        for name, source in self.sources.items():
            depth = len([part for part in PurePosixPath(name).parts if not part.isdecimal()])
            folders.append(Path(*Path(source.path).parts[:-depth]))
        return list(dict.fromkeys(folders))

    def to_toml(self) -> str:
        """Serialises this record as a TOML document. ``parse_record`` is the inverse."""
        return toml_document(self.model_dump(), multiline_strings=True)


def make_record(config: Config, spec: EnvironmentSpec) -> Record:
    """Collects the settings, spaces, user code and package versions of a run in a ``Record``.

    Call it after importing the user's code. On another machine, it has the launcher's paths.
    """
    names = config.user_code_names()
    return Record(
        task=task_checksum(config),
        # A launch has new keys each time, which don't make a new revision.
        settings={name: _at_origin(value) for name, value in config.values().items()}
        | {"node.key": None},
        workers=config.environment.worker_count,
        spaces={name: shortened(space) for name, space in spec.spaces.items()},
        versions=package_versions(),
        sources={name: _source_file(path) for name, path in source_files(names).items()},
        objects={
            name: b64encode(pickle_of(name)).decode() for name in names if is_stored_object(name)
        },
    )


def parse_record(text: str, place: Path) -> Record:
    """Parses the TOML ``text`` of a ``Record``: the settings, code and versions of a run.

    Raises:
        RunDirectoryError: The text is not a record. The message names the path ``place``.
    """
    try:
        return Record.model_validate(toml_tables(text))
    except (ValueError, RecursionError) as error:
        reason = str(error).partition("\n")[0]
        raise RunDirectoryError(
            f"{place}: the record of the run is missing, damaged or in a newer format ({reason}). "
            "Copy the run again, or update zpala."
        ) from None


def read_revisions(node: Path) -> list[Record]:
    """Returns the history of a node's settings, code and package versions, oldest first.

    ``node`` is the node's directory. It has one ``Record`` for the first start, and one for each
    resume with a change. May raise RunDirectoryError.
    """
    return [_read(file) for file in sorted(node.glob(_REVISIONS))]


def newest_record(node: Path) -> Record | None:
    """Returns the settings, code and package versions that a node last trained with, or None.

    ``node`` is the node's directory. May raise RunDirectoryError.
    """
    files = sorted(node.glob(_REVISIONS))
    return _read(files[-1]) if files else None


def add_revision(node: Path, record: Record) -> Record:
    """Appends ``record`` (settings, code, versions) to the history in the node directory ``node``.

    It becomes the next numbered file in ``node/records``. Nothing is written if it equals the
    newest one.

    Returns:
        The record with its revision number.

    Raises:
        RunDirectoryError: The record can't be read or written.
    """
    newest = newest_record(node)
    number = 0 if newest is None else newest.revision
    renumbered = record.model_copy(update={"revision": number})
    if newest is not None and newest.to_toml() == renumbered.to_toml():
        return newest
    added = record.model_copy(update={"revision": number + 1})
    file = node / _RECORDS / f"{added.revision:06d}.toml"
    try:
        file.parent.mkdir(exist_ok=True)
        write_atomically(file, added.to_toml())
    except OSError as error:
        raise RunDirectoryError(
            f"{file}: can't write the record ({error.strerror}). "
            "Solve this, or give another --run-dir."
        ) from None
    return added


def check_observation_parts(trained: Record, now: Record, model: str) -> None:
    """Raises ConfigError if the keys of a Dict observation differ from those in training.

    The model would mistake one part of the observation for another.

    Args:
        trained: The settings and spaces that the model was trained with.
        now: The current settings and spaces.
        model: The model's name, for the message.
    """
    if trained.spaces.keys() != now.spaces.keys():
        changes = describe_differences(_differences(trained.spaces, now.spaces))
        raise ConfigError(
            f"{model} was trained with other parts of the observation: {changes}. "
            "Give the environment the spaces that it had then, or train a new model."
        )


def warn_of_changes(trained: Record, now: Record, model: str) -> None:
    """Logs warnings for spaces, source files and package versions that changed since training.

    Args:
        trained: The spaces, code and versions that the model was trained with.
        now: The current spaces, code and versions.
        model: The model's name, for the warnings.
    """
    if changed := _differences(trained.spaces, now.spaces):
        _log.warning(
            "%s was trained with other spaces, so it may act wrongly: %s",
            model,
            describe_differences(changed),
        )
    for name, file in now.sources.items():
        if name in trained.sources and trained.sources[name].checksum != file.checksum:
            _log.warning(
                "%s has changed since %s was trained. The current version runs; "
                "the record has the earlier one",
                file.path,
                model,
            )
    if changed := _differences(trained.versions, now.versions):
        _log.warning("%s was trained with other versions: %s", model, describe_differences(changed))


def describe_differences(differences: Differences) -> str:
    """Returns the differences in one line, such as ``algorithm.gamma 0.99 -> 0.9``."""
    return ", ".join(f"{name} {before!r} -> {now!r}" for name, (before, now) in differences.items())


def digest(value: object) -> str:
    """Returns the SHA-256 of ``value`` as JSON, in hex digits. The order of keys doesn't matter."""
    return hashlib.sha256(json.dumps(value, sort_keys=True, default=repr).encode()).hexdigest()


def task_checksum(config: Config) -> str:
    """Returns a checksum of the environment's settings and code, which decide a policy's return.

    It includes wrappers and evaluation arguments, but not the settings of how it is stepped.
    """
    settings = {
        name: _comparable(value)
        for name, value in config.values().items()
        if name.startswith(("environment.", "run.eval_args")) and name not in _STEPPING_SETTINGS
    }
    wrappers = [text.partition("(")[0] for text in config.environment.wrappers]
    files = source_files([config.environment.id, *wrappers])
    return digest([settings, {name: checksum(path) for name, path in files.items()}])


def _source_file(path: Path) -> SourceFile:
    """Reads a Python file, and returns its path, checksum and text."""
    return SourceFile(
        path=original_path(str(path)),
        checksum=checksum(path),
        text=decode_source(source_bytes(path)),
    )


def _at_origin(value: object) -> object:
    """Returns a setting's value with the launcher's paths in place of those of shipped files."""
    if isinstance(value, list):
        return [_at_origin(entry) for entry in value]
    return original_path(value) if isinstance(value, str) else value


def _comparable(value: object) -> object:
    """Removes from a setting's value what may differ between machines for the same code.

    ``/path/to/file.py:Class(1)`` becomes ``file.py:Class(1)``. The name of a pickled object
    (``object:...``) loses the hash of its pickle. Lists are converted entry by entry.
    """
    if isinstance(value, list):
        return [_comparable(entry) for entry in value]
    if not isinstance(value, str):
        return value
    file, separator, attribute = value.partition(".py:")
    return os.path.basename(file) + separator + attribute if separator else comparable_name(value)


def _differences(before: Mapping[str, object], now: Mapping[str, object]) -> Differences:
    """Returns (old, new) by name for the entries that differ. A missing entry is None."""
    pairs = {name: (before.get(name), now.get(name)) for name in sorted(before.keys() | now.keys())}
    # The digests are compared, too, because NaN != NaN.
    return {
        name: (old, new)
        for name, (old, new) in pairs.items()
        if old != new and digest(old) != digest(new)
    }


def _read(file: Path) -> Record:
    """Reads a ``Record`` from a TOML file. Raises RunDirectoryError if that fails."""
    try:
        return parse_record(file.read_text(encoding="utf-8", errors="replace"), file)
    except OSError as error:
        raise RunDirectoryError(f"{file}: can't read the record ({error.strerror}).") from None
