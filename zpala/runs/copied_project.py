"""Points the settings of a run that was copied or moved with its project at the files of that copy.

Settings name the user's files by absolute paths. run.json records where the run has been, so each file has a path
relative to the run. If a file lies at that path from the run's present place, it is the copy.
"""

import json
import logging
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from zpala.config.cli_options import PLAYING_CODE
from zpala.runs.checkpoints import named_folder
from zpala.runs.manifest import Manifest
from zpala.system.user_code.pickled_objects import with_other_folders
from zpala.system.user_code.references import CodeReference
from zpala.system.user_code.source_discovery import checksum, source_files

_log = logging.getLogger(__name__)


def in_this_project(settings: Mapping[str, Any], manifest: Manifest, place: Path) -> tuple[dict[str, Any], Manifest]:
    """Returns ``settings`` and the sources of ``manifest`` with the paths of the copies around the run ``place``.

    ``place`` may also be a node or a checkpoint of the run. The pickles of ``manifest`` must be registered.
    """
    files = [source.path for source in manifest.sources.values()]
    copies = _find_copies([*files, str(settings.get("gossip.topology"))], place)
    sources = {
        name: source.model_copy(update={"path": copies.get(source.path, source.path)})
        for name, source in manifest.sources.items()
    }
    moved = manifest.model_copy(update={"sources": sources})
    roots = {str(manifest.import_root(name)): str(moved.import_root(name)) for name in sources}
    folders = {old: new for old, new in roots.items() if old != new}
    changed = {name: _with_copies(value, copies, folders) for name, value in settings.items()}
    if changed != settings:
        original, copy = next(iter(copies.items()))
        _log.warning("%s was copied or moved with its project, so %s runs instead of %s", place, copy, original)
    _warn_of_unused_copy(changed, copies, place)
    return changed, moved


def _warn_of_unused_copy(settings: Mapping[str, Any], copies: Mapping[str, str], place: Path) -> None:
    """Warns if a source file runs although the run's project or the working directory has another version of it.

    That happens if the project is installed, or if the run lies outside of it.
    """
    values = [settings.get(name) for name in (*PLAYING_CODE, "run.callbacks")]
    names = [name for value in values for name in (value if isinstance(value, list) else [value])]
    for name, path in source_files(name for name in names if isinstance(name, str)).items():
        other = Path(copies.get(str(path), name))
        if other.is_file() and checksum(other) != checksum(path):
            _log.warning("%s runs %s, although %s differs from it", place, path, other.absolute())
            return


def _find_copies(files: list[str], place: Path) -> dict[str, str]:
    """Maps each of the ``files`` that has moved along with the run to its new path."""
    folder = named_folder(place).resolve()
    run = next((run for run in (folder, *folder.parents[:4]) if (run / "nodes").is_dir()), None)
    if run is None:  # A checkpoint was copied alone.
        return {}
    copies = {}
    for earlier in _earlier_places(run):
        for file in filter(os.path.isabs, files):
            copy = os.path.realpath(run / os.path.relpath(file, earlier))
            if copy != file and os.path.isfile(copy):
                copies[file] = copy
    return copies


def _earlier_places(run: Path) -> Iterator[Path]:
    """Yields the paths that ``run`` had when its launcher or a node started, each node's latest last."""
    for file in [run / "run.json", *sorted(run.glob("nodes/*/run.json"))]:
        with suppress(OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError):
            facts = json.loads(file.read_bytes())
            for process in [*facts.get("earlier", []), facts]:
                if (directory := Path(process.get("directory") or "")).is_absolute():
                    yield directory if file.parent == run else directory.parents[1]


def _with_copies(value: object, copies: Mapping[str, str], folders: Mapping[str, str]) -> object:
    if isinstance(value, list):
        return [_with_copies(entry, copies, folders) for entry in value]
    if not isinstance(value, str):
        return value
    reference = CodeReference.parse(value)
    if reference.is_stored and folders:
        return with_other_folders(reference.name, folders) + reference.arguments
    if reference.place in copies:
        return f"{copies[reference.place]}:{reference.attribute}{reference.arguments}"
    return copies.get(value, value)
