"""The manifest of a run: its settings, spaces, user code, data and package versions.

A node keeps the revisions of its manifest in ``manifests/``, and adds one whenever it resumes with a change. Every
checkpoint contains the revision that it was trained with, so it can be copied without its run. Reading a manifest
executes nothing; ``code_trust.py`` decides whether the code that it names may run.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
from base64 import b64decode, b64encode
from collections.abc import Mapping
from contextlib import suppress
from importlib.util import decode_source
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel

from zpala.config.precedence import field_defaults, names_that_differ
from zpala.config.task_preset import preset_for
from zpala.config.toml_files import toml_document, toml_tables, with_toml_types
from zpala.environments.settings import SimulatorProfile
from zpala.errors import ConfigError, RunDirectoryError
from zpala.gossip.codec import shortened
from zpala.runs.directory import FORMAT_VERSION, check_format, package_versions, write_atomically, writing
from zpala.runs.migrations import upgraded_fields
from zpala.system.user_code.file_importer import original_path, shipped_path, source_bytes
from zpala.system.user_code.installed_packages import installed_versions
from zpala.system.user_code.pickled_objects import other_python_of, pickle_of
from zpala.system.user_code.references import CodeReference, comparable_name
from zpala.system.user_code.source_discovery import checksum, code_checksum, source_files, tree_checksum

if TYPE_CHECKING:
    from zpala.config.sections import Config
    from zpala.rl.spec import EnvironmentSpec

Differences = dict[str, tuple[object, object]]  # name -> (old value, new value)

_FOLDER = "manifests"  # the folder in a node's directory
_REVISIONS = f"{_FOLDER}/[0-9]*.toml"
# Settings with these prefixes don't affect learning.
_LOCAL_SETTINGS = (
    "run.directory",
    "run.checkpoint_",
    "run.eval_",
    "run.experience_mb",
    "run.log_interval_s",
    "run.wandb",
    "node.",
    "gossip.wait_for",
    "gossip.start_timeout_s",
    "gossip.require_first_node",
    "gossip.voting",
)
# A run may change these when it moves to another machine, although they change its results.
PLAN_SETTINGS = ("node.num_envs", "node.overlap", "node.games_per_core")
_SAMPLING = "run.eval_stochastic"
_CONTROLLER = ("controller", "compare_only", "max_correction")
# These settings of the environment don't affect the result of an action, so earlier transitions stay valid.
_STEPPING_SETTINGS = tuple(
    f"environment.{name}"
    for name in ("num_envs", "workers", "cores", "timeout_s", "action_memory", "depth_images", *_CONTROLLER)
)

# The first ``task_checksum`` had these settings. It has a later one only if that differs from its default.
_FIRST_TASK_SETTINGS = tuple(
    f"environment.{name}" for name in ("id", "args", "wrappers", "life_loss", "max_episode_steps", "crash_penalty")
)

_log = logging.getLogger(__name__)


class SourceFile(BaseModel, frozen=True):
    """A copy of one of the user's Python files: its path during training, checksum and text."""

    path: str
    checksum: str
    text: str

    def content(self) -> bytes:
        """Returns the file's content as it was recorded. If unchanged, it is read from disk, to keep its encoding."""
        path = Path(self.path)
        if path.is_file() and checksum(path) == self.checksum:
            return path.read_bytes()
        return self.text.encode()

    def code_checksum(self) -> str:
        """Returns a checksum that comments, docstrings and formatting don't change."""
        try:
            return tree_checksum(self.text)
        except SyntaxError, ValueError, RecursionError:
            return self.checksum


class DataFile(BaseModel, frozen=True):
    """A user's data file, named with ``--data``: its absolute path, its size in bytes, and its xxh3 checksum."""

    path: str
    size: int
    checksum: str


class Manifest(BaseModel, frozen=True):
    """The settings, spaces, user code and package versions that a node trains with."""

    format_version: int = FORMAT_VERSION  # the format in which it was stored; ``parse_manifest`` translates the rest
    first_format: int = FORMAT_VERSION  # the format in which the run began
    revision: int = 0  # its number in the node's directory, from 1, or 0 before it is written
    task: str  # the ``task_checksum``; stored transitions and returns stay valid while it is unchanged
    controller: str = ""  # the checksum of the hand-written controller that a residual policy corrects, or ""
    settings: dict[str, Any]  # by dotted name, including those that are None
    # The settings that the user gave, as written, if they affect learning or the plan. The others came from the preset
    # or the defaults, so a command that leaves them out continues the run, also after zpala has changed them.
    given: dict[str, Any] = {}
    samples_by_default: bool = False  # the meaning of ``run.eval_stochastic = "auto"``, chosen when the run began
    task_preset: str | None = None  # the preset that suited the spaces when the run began; it may have used another
    workers: int = 0  # the number of worker processes that the preflight check has chosen or found in the settings
    simulator: SimulatorProfile = SimulatorProfile()  # A resumed run is planned with the same measurements.
    spaces: dict[str, str]  # see ``EnvironmentSpec.spaces``
    versions: dict[str, str]  # the versions of Python, zpala with a digest of its code, and the imported packages
    sources: dict[str, SourceFile]  # the user's files, by a name that is equal on all machines
    objects: dict[str, str]  # Base64 pickles, such as of lambdas, by their names in the settings
    data: dict[str, DataFile] = {}  # by their paths relative to the working directory

    def learning(self) -> dict[str, object]:
        """Returns all that affects learning, by name: settings, Gymnasium spaces and the checksums of the user's files.

        File paths lose their folders, so that the result is equal on all machines.
        """
        settings = {name: _comparable(value) for name, value in self.settings.items() if affects_learning(name)}
        return {**settings, **self.spaces, **self.checksums()}

    @property
    def samples_actions(self) -> bool:
        """Whether the trained agent samples its actions, unless a command asks otherwise."""
        setting = self.settings.get(_SAMPLING, "auto")
        return self.samples_by_default if setting == "auto" else bool(setting)

    def with_sampling(self, samples: bool) -> Manifest:
        """Returns a copy in which ``run.eval_stochastic`` is ``samples``."""
        return self.model_copy(update={"settings": {**self.settings, _SAMPLING: samples}})

    def continuing(self, earlier: Manifest) -> Manifest:
        """Returns a copy that keeps the choices with which the run of the manifest ``earlier`` began."""
        return self.model_copy(
            update={
                "first_format": earlier.first_format,
                "samples_by_default": earlier.samples_by_default,
                "task_preset": earlier.task_preset,
            }
        )

    @property
    def evaluation_task(self) -> str:
        """A checksum of the environment, ``run.eval_args``, ``run.eval_stochastic`` and a residual policy's controller.

        Two evaluations are comparable if this checksum is equal.
        """
        args = {name: _comparable(value) for name, value in self.settings.items() if name.startswith("run.eval_args")}
        if self.samples_actions or self.first_format > 5:  # The stored checksums of format 5 lack this entry.
            args[_SAMPLING] = self.samples_actions
        return digest([self.task, self.controller, args])

    def checksums(self) -> dict[str, str]:
        """Returns the checksums of the user's source and data files, by name."""
        return {name: file.checksum for name, file in (self.data | self.sources).items()}

    def differences(self, now: Manifest) -> Differences:
        """Returns (old, new) for each setting, space or file that affects learning and differs in the manifest ``now``.

        A setting that only one manifest has doesn't count, so a run continues with a later version of zpala that
        has more settings.
        """
        one_sided = self.settings.keys() ^ now.settings.keys()
        if not (self.spaces and now.spaces):
            one_sided |= self.spaces.keys() | now.spaces.keys()
        differences = _differences(self.learning(), now.learning())
        return {name: values for name, values in differences.items() if name not in one_sided}

    def local_differences(self, now: Manifest) -> Differences:
        """Returns (old, new) for each setting that differs in the manifest ``now``, but doesn't affect learning."""
        differences = _differences(self.settings, now.settings)
        if self.samples_actions == now.continuing(self).samples_actions:
            differences.pop(_SAMPLING, None)
        return {name: values for name, values in differences.items() if name.startswith(_LOCAL_SETTINGS)}

    def edited_files(self) -> list[str]:
        """Returns the paths of the user's files whose code has changed since they were recorded."""
        files = {shipped_path(file.path): file for file in self.sources.values()}
        changed = [path for path in files if os.path.isfile(path) and checksum(Path(path)) != files[path].checksum]
        return [path for path in changed if code_checksum(Path(path)) != files[path].code_checksum()]

    def code_differences(self, now: Manifest) -> Differences:
        """Returns the ``differences`` without the files in which only comments, docstrings or formatting differ."""
        differences = self.differences(now)
        for name in differences.keys() & self.sources.keys() & now.sources.keys():
            if self.sources[name].code_checksum() == now.sources[name].code_checksum():
                del differences[name]
        return differences

    def import_roots(self) -> list[Path]:
        """Returns the folders from which the user's files are imported."""
        return list(dict.fromkeys(map(self.import_root, self.sources)))

    def import_root(self, name: str) -> Path:
        """Returns the folder from which the source file ``name`` is imported."""
        depth = len([part for part in PurePosixPath(name).parts if not part.isdecimal()])
        return Path(*Path(self.sources[name].path).parts[:-depth])

    def pickles(self) -> dict[str, bytes]:
        return {name: b64decode(pickle) for name, pickle in self.objects.items()}

    def other_python(self, setting: str) -> str:
        """Returns the Python that pickled an object of ``setting`` if this one can't load it, or else ""."""
        value = self.settings.get(setting)
        names = [CodeReference.parse(str(entry)).name for entry in (value if isinstance(value, list) else [value])]
        pickles = [b64decode(self.objects[name]) for name in names if name in self.objects]
        return next(filter(None, map(other_python_of, pickles)), "")

    def to_toml(self) -> str:
        return toml_document(self.model_dump(), multiline_strings=True)


def affects_learning(setting: str) -> bool:
    return not setting.startswith(_LOCAL_SETTINGS)


def make_manifest(config: Config, spec: EnvironmentSpec | None) -> Manifest:
    """Builds a run's manifest, with file paths as on the launcher's machine. Import the user's code first.

    ``spec`` is None if the launcher hasn't created the environment to check it. The manifest then has no spaces.
    """
    names = config.user_code_names()
    return Manifest(
        task=task_checksum(config),
        controller=_controller_checksum(config) if config.environment.is_corrected else "",
        # Every launch generates new keys, which must not cause a new revision.
        settings={name: _at_origin(value) for name, value in config.values().items()} | {"node.key": None},
        given={
            name: _at_origin(value)
            for name, value in sorted(with_toml_types(config.given.source.values).items())
            if affects_learning(name) or name in PLAN_SETTINGS
        },
        samples_by_default=spec is not None and _plays_better_by_sampling(config, spec),
        task_preset=None if spec is None else preset_for(config, spec),
        workers=config.environment.worker_count,
        spaces={name: shortened(space) for name, space in (spec.spaces if spec else {}).items()},
        versions=installed_versions(names) | package_versions(),
        sources={name: _source_file(path) for name, path in source_files(names).items()},
        objects={name: b64encode(pickle_of(name)).decode() for name in names if CodeReference.parse(name).is_stored},
    )


def _plays_better_by_sampling(config: Config, spec: EnvironmentSpec) -> bool:
    """Returns whether the run is of a kind whose most probable actions often repeat a loop, as on Atari.

    A residual policy is not: only its most probable action is the controller's before it has learned.
    """
    from zpala.rl.action_spaces import Box
    from zpala.rl.learning.policy_gradient_base import PolicyGradientSettings

    is_policy_gradient = isinstance(config.algorithm, PolicyGradientSettings)
    return is_policy_gradient and spec.images and not isinstance(spec.actions, Box) and spec.controller is None


def continuing_run(run: Path, manifest: Manifest) -> Manifest:
    """Returns ``manifest`` with the choices that any node of ``run`` has made before, so that new nodes share them."""
    for node in sorted(run.glob("nodes/*/")):
        with suppress(RunDirectoryError):  # The node that owns the manifest reports the error.
            if earlier := newest_manifest(node):
                return manifest.continuing(earlier)
    return manifest


def parse_manifest(text: str, place: Path) -> Manifest:
    """Parses the TOML of a manifest of any readable format, or raises a RunDirectoryError that names ``place``."""
    try:
        tables: Any = toml_tables(text)
        with suppress(LookupError, TypeError):  # ``model_validate`` reports missing or mistyped keys.
            check_format(place, tables["format_version"], tables["versions"]["zpala"])
        stored = Manifest.model_validate(tables)
        return stored.model_copy(update=upgraded_fields(stored, tables.get("chosen", ())))
    except (ValueError, TypeError, RecursionError) as error:
        reason = str(error).partition("\n")[0]
        raise RunDirectoryError(
            f"{place}: the manifest of the run is missing or damaged ({reason}). Copy the run again."
        ) from None


def read_revisions(node: Path) -> list[Manifest]:
    """Returns the manifest's revisions in a node's directory, oldest first."""
    return [_read(file) for file in sorted(node.glob(_REVISIONS))]


def newest_manifest(node: Path) -> Manifest | None:
    """Returns the newest manifest in a node's directory, if any. May raise RunDirectoryError."""
    files = sorted(node.glob(_REVISIONS))
    return _read(files[-1]) if files else None


def manifest_of_run(run: Path) -> Manifest | None:
    """Returns the launcher's newest manifest in ``run``, or else any node's. May raise RunDirectoryError."""
    return next(filter(None, map(newest_manifest, [run, *sorted(run.glob("nodes/*"))])), None)


def add_revision(node: Path, manifest: Manifest) -> Manifest:
    """Saves ``manifest`` in a node's directory unless it equals the newest one. Returns it with its revision number."""
    newest = newest_manifest(node)
    number = 0
    if newest is not None:
        number = newest.revision
        manifest = manifest.continuing(newest)
    renumbered = manifest.model_copy(update={"revision": number})
    # A new measurement alone is no revision.
    if (
        newest is not None
        and newest.model_copy(update={"simulator": manifest.simulator}).to_toml() == renumbered.to_toml()
    ):
        return newest
    added = manifest.model_copy(update={"revision": number + 1})
    file = node / _FOLDER / f"{added.revision:06d}.toml"
    with writing(file):
        file.parent.mkdir(exist_ok=True)
        write_atomically(file, added.to_toml())
    return added


def check_observation_parts(trained: Manifest, now: Manifest, model: str) -> None:
    """Raises ConfigError if the keys of a Dict observation differ from training, as the model would mix them up."""
    if trained.spaces.keys() != now.spaces.keys():
        changes = describe_differences(_differences(trained.spaces, now.spaces))
        raise ConfigError(
            f"{model} was trained with other parts of the observation: {changes}. "
            "Give the environment the spaces that it had then, or train a new model."
        )


def warn_of_changes(trained: Manifest, now: Manifest, model: str) -> None:
    """Logs warnings for spaces, source files and package versions that changed since training."""
    if changed := _differences(trained.spaces, now.spaces):
        _log.warning(
            "%s was trained with other spaces, so it may act wrongly: %s", model, describe_differences(changed)
        )
    for name, file in now.sources.items():
        if name in trained.sources and trained.sources[name].checksum != file.checksum:
            _log.warning(
                "%s has changed since %s was trained. The current version runs; the manifest has the earlier one",
                file.path,
                model,
            )
    # A package that only one side lists belongs to other code or settings, which are reported by themselves.
    if changed := {name: pair for name, pair in _differences(trained.versions, now.versions).items() if all(pair)}:
        _log.warning("%s was trained with other versions: %s", model, describe_differences(changed))


def describe_differences(differences: Differences) -> str:
    """Returns the differences in one line, such as ``algorithm.gamma 0.99 -> 0.9``."""
    return ", ".join(f"{name} {before!r} -> {now!r}" for name, (before, now) in differences.items())


def digest(value: object) -> str:
    """Returns the SHA-256 of ``value`` as JSON, in hex digits. The order of keys doesn't matter."""
    return hashlib.sha256(json.dumps(value, sort_keys=True, default=repr).encode()).hexdigest()


def task_checksum(config: Config) -> str:
    """Returns a checksum of the training environment's code, and of the settings that affect its transitions."""
    values = config.values()
    names = {*_FIRST_TASK_SETTINGS, *names_that_differ(values, field_defaults(type(config.algorithm)))}
    settings = {
        name: _comparable(values[name])
        for name in names
        if name.startswith("environment.") and name not in _STEPPING_SETTINGS
    }
    files = source_files([config.environment.id, *config.environment.wrappers])
    return digest([settings, {name: code_checksum(path) for name, path in files.items()}])


def _controller_checksum(config: Config) -> str:
    settings = config.environment
    checksums = {name: code_checksum(path) for name, path in source_files(settings.controller_names).items()}
    return digest([_comparable(settings.controller), settings.max_correction, checksums])


def _source_file(path: Path) -> SourceFile:
    return SourceFile(path=original_path(str(path)), checksum=checksum(path), text=decode_source(source_bytes(path)))


def _at_origin(value: object) -> object:
    """Maps the paths of uploaded files in a setting's value back to their paths on the launcher's machine."""
    if isinstance(value, list):
        return [_at_origin(entry) for entry in value]
    return original_path(value) if isinstance(value, str) else value


def _comparable(value: object) -> object:
    """Strips the machine-dependent parts from a setting's value: the folders of files, and a pickle's hash."""
    if isinstance(value, list):
        return [_comparable(entry) for entry in value]
    return comparable_name(value) if isinstance(value, str) else value


def _differences(before: Mapping[str, object], now: Mapping[str, object]) -> Differences:
    """Returns (old, new) by name for the entries that differ. A missing entry is None."""
    pairs = {name: (before.get(name), now.get(name)) for name in sorted(before.keys() | now.keys())}
    # The digests are compared, too, because NaN != NaN.
    return {name: (old, new) for name, (old, new) in pairs.items() if old != new and digest(old) != digest(new)}


def _read(file: Path) -> Manifest:
    try:
        return parse_manifest(file.read_text(encoding="utf-8", errors="replace"), file)
    except OSError as error:
        raise RunDirectoryError(f"{file}: can't read the manifest ({error.strerror}).") from None
