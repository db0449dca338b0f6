"""Loads the settings that a run directory has stored, and decides first whether they may run code.

Settings can name any function and its arguments, so loading the settings of an untrusted run could execute
arbitrary code. Such a setting is loaded only if the current command supplies it, if the user passes ``--trust``, or
if this user has trained with it on this machine. Training records the checksums of trusted settings and code
outside the run directory, as empty files in ``$XDG_STATE_HOME/zpala/trusted``.
"""

import atexit
import logging
import os
import shutil
import sys
import tempfile
from collections.abc import Collection, Iterable, Mapping
from importlib.machinery import all_suffixes
from pathlib import Path
from typing import Any

from zpala.config.cli_options import PLAYING_CODE, table_of, with_separate_entries
from zpala.config.precedence import load_config
from zpala.config.sections import GIVEN_TABLE, Config
from zpala.config.settings_source import SettingsSource
from zpala.config.toml_files import file_source
from zpala.environments.adapters.instance_identity import EVALUATION_MAX
from zpala.errors import ConfigError, RunDirectoryError
from zpala.rl.models.settings import NETWORK_NAMES
from zpala.runs.copied_project import in_this_project
from zpala.runs.directory import check_run_format
from zpala.runs.manifest import Manifest, digest, manifest_of_run
from zpala.runs.migrations import upgraded_settings
from zpala.system.paths import state_folder
from zpala.system.user_code.file_importer import SHIPPED_VARIABLE, absolute_file, import_root, shipped_path
from zpala.system.user_code.pickled_objects import add_pickles
from zpala.system.user_code.references import CodeReference
from zpala.system.user_code.source_discovery import source_files
from zpala.transport.topology_files import shipped_topologies

_ADVICE = "If you trust the run and its files, add --trust, or trust=True in Python."
# A trained agent needs only the settings with these prefixes.
_PLAYING_SETTINGS = ("environment.", "network.", "algorithm.", "run.seed")
_CODE_SUFFIXES = tuple(all_suffixes())
_FOLDERS_MAX = 10_000  # A folder with more subfolders is not searched, and counts as untrusted.

# The checksums that this process trusts, kept in memory in case it can't write them to files.
_noted: set[str] = set()
_log = logging.getLogger(__name__)


def note_as_trusted(manifest: Manifest) -> None:
    """Records the settings and code in ``manifest`` as this user's, so they load without ``--trust``. Never raises."""
    if not _needing_trust(manifest.settings):
        return
    checksums = {_settings_checksum(manifest.settings), *_object_checksums(manifest), *_source_checksums(manifest)}
    folders = [import_root(Path(file.path)) for file in manifest.sources.values()]
    _note({*checksums, *map(_folder_checksum, [Path.cwd(), *folders])})


def note_study_as_trusted(tables: Iterable[Mapping[str, object]]) -> None:
    """Records the ``tables`` of settings that this user gave for a study, so that ``admit_study`` takes them."""
    if checksums := {_settings_checksum(table) for table in tables if _needing_trust(table)}:
        _note(checksums)


def admit_study(
    tables: Collection[Mapping[str, object]], manifests: Iterable[Manifest], place: Path, *, trust: bool
) -> None:
    """Makes the objects that the runs of a study have pickled loadable. ``tables`` has its stored settings.

    Without ``trust``, it raises RunDirectoryError if these could execute code that this user has not given here.
    """
    for manifest in manifests:
        if manifest.objects and (trust or _was_trained_here(manifest.settings, manifest)):
            add_pickles(manifest.pickles())  # This unpickles nothing, and the check below reads their headers.
    for table in () if trust else tables:
        if not _is_trusted(_settings_checksum(table)):
            _without_code(table, {}, place)
        _refuse_unknown_files(table, {}, place)


def _note(checksums: set[str]) -> None:
    _noted.update(checksums)
    try:
        folder = _trusted_folder()
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for checksum in checksums:
            (folder / checksum).touch()
    except OSError as error:
        _log.info(
            "can't record this run as trusted (%s), so zpala eval will need --trust. "
            "XDG_STATE_HOME chooses another folder",
            error,
        )


def settings_for_playing(manifest: Manifest, place: Path, overrides: Mapping[str, object], *, trust: bool) -> Config:
    """Returns the settings of ``manifest`` that are needed to run a trained model, changed by ``overrides``.

    ``place`` names the run in messages. If ``environment.workers`` is "auto", worker processes are
    used only if training used them.
    """
    _refuse_other_python(manifest, PLAYING_CODE, overrides, place)
    settings = _admitted(manifest.settings, manifest, overrides, place, trust, _PLAYING_SETTINGS)
    config = load_config(SettingsSource(f"the manifest of {place}", settings, {}), overrides, is_stored=True)
    if config.environment.workers == "auto":
        return config.with_workers(EVALUATION_MAX if manifest.workers else 0)
    return config


def settings_of_agent(manifest: Manifest, place: Path, overrides: Mapping[str, object], *, trust: bool) -> Config:
    """Returns the settings to run a trained model, but ignores any override of the user's hand-written controller.

    A residual policy keeps the controller that it was trained to correct. Any other policy gets no controller, so
    a controller that was only a baseline is never loaded and needs no ``--trust``. An override counts only in place of
    a corrected controller that another Python has pickled.
    """
    overrides = dict(overrides)
    if not manifest.controller:
        overrides["environment.controller"] = None
    elif not manifest.other_python("environment.controller"):
        overrides.pop("environment.controller", None)
    return settings_for_playing(manifest, place, overrides, trust=trust)


def settings_for_comparing(
    manifest: Manifest, place: Path, overrides: Mapping[str, object], *, trust: bool
) -> tuple[Config, Config | None]:
    """Returns the evaluation settings of the agent, and of the user's hand-written controller (None without one)."""
    config = settings_for_playing(manifest, place, {**overrides, "environment.compare_only": True}, trust=trust)
    agent = settings_of_agent(manifest, place, overrides, trust=trust) if manifest.controller else config
    if config.environment.controller is None:
        return agent, None
    return agent, config.model_copy(update={"environment": config.environment.with_controller_in_loop()})


def settings_for_resuming(run: Path, overrides: Mapping[str, object], *, trust: bool) -> Config:
    """Returns the settings in the config.toml of ``run``, changed by ``overrides``.

    Without ``trust``, it raises RunDirectoryError if they could run code that this user has not trained with here.
    """
    check_run_format(run)
    source = file_source(run / "config.toml")
    manifest = manifest_of_run(run)
    stored = source.values
    if manifest is not None:
        # An earlier command may have replaced an object in config.toml, and ended before it wrote a manifest.
        unchanged = [name for name, value in stored.items() if value == manifest.settings.get(name)]
        _refuse_other_python(manifest, unchanged, overrides, run)
        given = {f"{GIVEN_TABLE}.{name}": value for name, value in manifest.given.items()}
        stored = given | upgraded_settings(stored, manifest, manifest.format_version)
    settings = _admitted(stored, manifest, overrides, run, trust)
    return load_config(SettingsSource(source.name, settings, source.places), overrides, is_stored=True)


def may_run_code(name: str, value: object) -> bool:
    """Returns whether the setting ``name`` needs the user's trust if it has ``value`` and comes from a stored run."""
    return bool(_needing_trust({name: value}))


def _refuse_other_python(manifest: Manifest, needed: Iterable[str], given: Mapping[str, object], place: Path) -> None:
    """Raises ConfigError if another Python has pickled any of the ``needed`` settings, unless ``given`` replaces it."""
    pickled = {name: python for name in needed if name not in given and (python := manifest.other_python(name))}
    if pickled:
        options = " ".join(_option_for(name, manifest.settings[name]) for name in pickled)
        raise ConfigError(
            f"{place}: {min(pickled.values())} has pickled {' and '.join(pickled)}, which this Python can't load. "
            f"The model is intact. Name that code again: {options}. In Python, pass the objects themselves."
        )


def _option_for(setting: str, value: object) -> str:
    if setting == "environment.id":
        return "--env FILE.py:NAME"
    return f"--set '{setting}=[FILE.py:NAME]'" if isinstance(value, list) else f"--set {setting}=FILE.py:NAME"


def _admitted(
    stored: Mapping[str, Any],
    manifest: Manifest | None,
    given: Mapping[str, object],
    place: Path,
    trust: bool,
    prefixes: tuple[str, ...] = ("",),
) -> dict[str, Any]:
    """Returns a run's ``stored`` settings whose names have one of the ``prefixes``, and makes their code loadable.

    ``given`` has the settings of the current command. Without ``trust``, it raises RunDirectoryError if the other
    settings could execute code that this user has not trained with here.
    """
    settings = {name: value for name, value in stored.items() if name.startswith(prefixes)}
    if not trust and not _was_trained_here(stored, manifest):
        settings = _without_code(settings, given, place)
    elif manifest is not None:
        settings = _with_recorded_code(settings, manifest, place, trust=trust)
    if not trust:
        _refuse_unknown_files(settings, given, place)
    return settings


def _without_code(settings: Mapping[str, Any], given: Mapping[str, object], place: Path) -> dict[str, Any]:
    """Drops the settings that could run code.

    Raises RunDirectoryError unless ``given``, the settings of the current command, replaces each of them.
    """
    replaced = with_separate_entries(given)
    untrusted = _needing_trust(settings)
    listed = [f"{name} = {value!r}" for name, value in untrusted.items() if name not in replaced]
    if listed:
        raise RunDirectoryError(
            f"{place}: these settings can run any code, "
            f"and you have not trained with them on this machine: {'; '.join(listed)}. {_ADVICE}"
        )
    return {name: value for name, value in settings.items() if name not in untrusted}


def _refuse_unknown_files(settings: Mapping[str, Any], given: Mapping[str, object], place: Path) -> None:
    """Raises RunDirectoryError if ``settings`` may import code that this user has not trained with.

    A setting such as ``env:make`` may equal one that the user has trained with, and still import an untrusted
    env.py from the working directory, or any module that a library tries to import. So each folder that is searched
    must be one that the user has trained from, or contain only trusted code. The user's own settings for this
    command, ``given``, are not checked.
    """
    names: list[str] = []
    for setting, value in _needing_trust(settings).items():
        if setting not in given and table_of(setting) is None:
            names += value if isinstance(value, list) else [str(value)]
    calls = [absolute_file(name) for name in names]
    folders = [import_root(path) for path in source_files(calls).values()]
    for folder in dict.fromkeys([*folders, Path.cwd()] if calls else []):
        if not _is_trusted(_folder_checksum(folder)) and (path := _unknown_code(folder)):
            raise RunDirectoryError(
                f"{place}: this run could import {path}, which you have not trained with on this "
                f"machine. Give the command in the folder in which you trained. {_ADVICE}"
            )


def _unknown_code(root: Path) -> Path | None:
    """Returns an importable file below ``root`` that this user has not trained with, or None."""
    for number, (folder, _, names) in enumerate(os.walk(root, followlinks=True)):
        if number > _FOLDERS_MAX:
            return root
        for path in (Path(folder, name) for name in names if name.endswith(_CODE_SUFFIXES)):
            text = path.read_text(encoding="utf-8", errors="replace") if path.is_file() else ""
            if not _is_trusted(_source_checksum(str(path.relative_to(root)), text)):
                return path
    return None


def _needing_trust(settings: Mapping[str, Any]) -> dict[str, object]:
    return {name: value for name, value in with_separate_entries(settings).items() if _needs_trust(name, value)}


def _needs_trust(name: str, value: object) -> bool:
    """Returns whether a setting imports code, passes a value to an environment or opens network connections.

    ``value`` is not validated yet, so it may have any type.
    """
    if table_of(name) is not None:
        return table_of(name) != "run.target"
    if name in ("environment.id", "environment.controller") or name.startswith("algorithm."):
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
    reference = CodeReference.parse(str(text))
    try:
        args, kwargs = reference.literals()
    except ValueError:
        return False
    # A comment could be a path, too.
    is_plain = reference.name.isidentifier() and not {":", "#"} & set(str(text))
    return is_plain and _has_only_numbers([*args, *kwargs.values()])


def _has_only_numbers(value: object) -> bool:
    """Returns whether ``value`` is a number, None, or nested lists or tuples of only those."""
    if isinstance(value, list | tuple):
        return all(map(_has_only_numbers, value))
    return value is None or isinstance(value, int | float)


def _was_trained_here(settings: Mapping[str, Any], manifest: Manifest | None) -> bool:
    pickles = [] if manifest is None else _object_checksums(manifest)
    return all(map(_is_trusted, [_settings_checksum(settings), *pickles]))


def _is_trusted(checksum: str) -> bool:
    try:
        return checksum in _noted or (_trusted_folder() / checksum).exists()
    except OSError:
        return False


def _trusted_folder() -> Path:
    """Returns the folder with one empty file per checksum of trusted settings or code.

    On a machine of ``zpala launch --peers``, it lies beside the uploaded files and is removed with them. Raises OSError
    without a home directory.
    """
    shipped = os.environ.get(SHIPPED_VARIABLE)
    return (Path(shipped).parent if shipped else state_folder()) / "trusted"


def _settings_checksum(settings: Mapping[str, Any]) -> str:
    return digest(_needing_trust(settings))


def _object_checksums(manifest: Manifest) -> list[str]:
    return [digest(["object", name, pickle]) for name, pickle in manifest.objects.items()]


def _source_checksums(manifest: Manifest) -> list[str]:
    return [_source_checksum(name, file.text) for name, file in manifest.sources.items()]


def _source_checksum(name: str, text: str) -> str:
    return digest(["source", name, text])


def _folder_checksum(folder: Path) -> str:
    """Returns a checksum of the folder's path, not of its content."""
    return digest(["folder", str(folder)])


def _with_recorded_code(settings: Mapping[str, Any], manifest: Manifest, place: Path, *, trust: bool) -> dict[str, Any]:
    """Registers a run's pickled objects, and points the settings at the user's source files.

    These are the files of a copied project, or else the originals, or else the copies in the manifest.
    """
    add_pickles(manifest.pickles())
    settings, manifest = in_this_project(settings, manifest, place)
    if all(os.path.exists(shipped_path(file.path)) for file in manifest.sources.values()):
        return dict(settings)
    if not trust and not all(map(_is_trusted, _source_checksums(manifest))):
        raise RunDirectoryError(
            f"{place}: files of this run are missing, "
            f"and you have not trained with their recorded copies on this machine. {_ADVICE}"
        )
    copies = _write_copies(manifest, place)
    return {name: _with_copies(value, copies) for name, value in settings.items()}


def _write_copies(manifest: Manifest, place: Path) -> dict[str, Path]:
    """Writes the manifest's source files to a temporary folder on ``sys.path``. Maps original paths to the copies."""
    copies = {}
    try:
        folder = Path(tempfile.mkdtemp(prefix="zpala-sources-")).resolve()
        atexit.register(shutil.rmtree, folder, ignore_errors=True)
        for name, file in manifest.sources.items():
            copy = (folder / name).resolve()
            if not copy.is_relative_to(folder):
                raise RunDirectoryError(
                    f"{place}: the manifest is damaged: {name!r} is not the name of a source file. Copy the run again."
                )
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_text(file.text, encoding="utf-8")
            copies[file.path] = copy
    except OSError as error:
        raise RunDirectoryError(
            f"{place}: can't write the recorded copies of missing files ({error}). Set TMPDIR to a folder."
        ) from None
    sys.path.append(str(folder))
    missing = ", ".join(path for path in copies if not os.path.exists(path))
    _log.warning(
        "this machine doesn't have %s: unless the working directory has them, the copies in the manifest of %s run",
        missing,
        place,
    )
    return copies


def _with_copies(value: object, copies: Mapping[str, Path]) -> object:
    """Replaces the path of a missing source file in a setting's value.

    A file of that name in the working directory is preferred to the manifest's copy in ``copies``.
    """
    if isinstance(value, list):
        return [_with_copies(entry, copies) for entry in value]
    for original, copy in copies.items():
        if isinstance(value, str) and value.startswith(f"{original}:"):
            nearby = absolute_file(f"{original}:").removesuffix(":")
            return value.replace(original, nearby if os.path.exists(nearby) else str(copy), 1)
    return value
