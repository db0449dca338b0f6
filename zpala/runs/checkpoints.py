"""Writes the checkpoints of one node atomically, verifies them when read, and removes old ones.

    checkpoints/000012/     one folder per checkpoint, numbered in the order of writing
    checkpoints/final/      the last checkpoint of a process that ended normally
    checkpoints/best/       the model with the best evaluation during training (evaluation.json),
                            without the files for resuming

Each of these folders holds:

    manifest.json           the xxh3 digests of the next six files
    state.json              counters and episode statistics
    record.toml             the settings and code that the model was trained with, see ``record``
    model.safetensors       the network's parameters by name
    learned.json            the state of wrappers such as NormalizeReward, if any has state
    optimizer.safetensors   the optimiser's state
    local.safetensors       the algorithm's other state
    replay.safetensors      the replay buffer, in one checkpoint only. It is written last, so it
                            can't take the disk space that the model needs.
    replay.xxh3             the buffer's digest; the buffer is valid once this file exists

No folder is ever renamed, because a mounted bucket can rename only files. The first file in a new
folder is manifest.unfinished. When the other files are on the disk, it is renamed to manifest.json,
and the checkpoint exists. Removal takes these steps in reverse. If the process is killed meanwhile,
the other checkpoints stay, and the next process removes the unfinished folder. A checkpoint that
can't be read is skipped with a warning, and the one before it is used.
"""

from __future__ import annotations

import json
import logging
import os
import secrets
import shutil
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

import numpy as np
import xxhash
from numpy.typing import NDArray
from pydantic import BaseModel, Field
from safetensors import SafetensorError
from safetensors.numpy import load_file, save, save_file

from zpala.config.measures import RETURN, Measure, parse_measure
from zpala.errors import RunDirectoryError
from zpala.runs.ranking import best_of
from zpala.system.paths import file_digest, flush_to_disk
from zpala.version import __version__

FORMAT_VERSION = 2
FINAL = "final"
BEST = "best"
EVALUATION = "evaluation.json"  # the output of ``zpala eval --json``, beside the evaluated model
KEPT = 3  # number of newest checkpoints to keep; besides them, one is kept every few hours
_NEXT_BEST = "next_best"  # holds the best model while the folder ``BEST`` is rewritten
_UNFINISHED = "manifest.unfinished"  # the manifest's name while a checkpoint is written or removed
_RECORD = "record.toml"
_REPLAY_DIGEST = "replay.xxh3"
_MANIFEST = "manifest.json"
_STATE = "state.json"
_MODEL = "model.safetensors"
_WRAPPER_STATES = "learned.json"
_OPTIMIZER = "optimizer.safetensors"
_LOCAL = "local.safetensors"
_REPLAY = "replay.safetensors"
# A manifest can list these files.
_VERIFIED = (_STATE, _RECORD, _MODEL, _WRAPPER_STATES, _OPTIMIZER, _LOCAL)
# Reading a damaged file can raise these errors.
_UNREADABLE = (
    OSError,
    ValueError,
    LookupError,
    TypeError,
    AttributeError,
    OverflowError,
    RecursionError,
    SafetensorError,
)

_Count = Annotated[int, Field(ge=0, lt=2**63)]
Tensors = Mapping[str, NDArray[Any]]

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Content:
    """The data that a checkpoint saves: model, optimiser state, counters and more for resuming.

    Attributes:
        model: The network's parameters by name, as float32.
        optimizer: The optimiser's state by name, as flat float32 vectors.
        state: Counters, episode statistics and ``task``, a checksum of the environment's settings
            and code. It must be serialisable as JSON.
        local: The algorithm's other state, such as random generators and a target network.
        replay: The replay buffer, if it is to be written. Reading a checkpoint leaves this empty,
            see ``verified_replay``.
        wrapper_states: The state of each environment's wrappers, serialisable as JSON. It is empty
            if the wrappers have no state.
        record: The settings, code and versions that the model was trained with, as TOML.
    """

    model: Tensors
    optimizer: Tensors
    state: Mapping[str, Any]
    local: Tensors = field(default_factory=dict)
    replay: Tensors = field(default_factory=dict)
    wrapper_states: Sequence[Any] = ()
    record: str = ""


@dataclass(frozen=True, slots=True)
class Checkpoint(Content):
    """A checkpoint that was read from the disk.

    Attributes:
        node: The name of the node that wrote it.
        path: The folder that it was read from.
    """

    node: str = ""
    path: Path = Path()


class _State(BaseModel, strict=True):
    """The entries of state.json that commands compute with. Another machine may have written it."""

    class Report(BaseModel, strict=True):
        time_s: float = 0.0

    env_steps: _Count = 0
    cluster_env_steps: _Count = 0
    updates: _Count = 0
    finish_reason: str = ""
    best_by: str = ""
    report: Report = Report()
    run: dict[str, Any] = {}


class CheckpointFolder:
    """Writes and removes the checkpoints of one node. Only one thread may write at a time.

    Args:
        path: The node's folder ``checkpoints``, which need not exist yet.
        node: The node's name, which is stored in each checkpoint.
        keep_every_s: Besides the newest and the best checkpoints, one is kept per this many seconds
            of training.
    """

    def __init__(self, path: Path, node: str, keep_every_s: float) -> None:
        self._path = path
        self._node = node
        self._keep_every_s = keep_every_s

    def prepare(self) -> None:
        """Removes half-written checkpoints that a killed process left. Call it before ``write``."""
        for path in self._path.glob("*"):
            if path.match(".*.tmp") or _is_unfinished(path):
                shutil.rmtree(path, ignore_errors=True)

    def newest(self) -> Path | None:
        """Returns the folder of the newest checkpoint, or None if there is none."""
        paths = checkpoint_paths(self._path)
        return paths[-1] if paths else None

    def write(self, content: Content, *, final: bool = False) -> Path:
        """Writes one checkpoint, removes those that are no longer needed, and returns its folder.

        Args:
            final: Whether this is the process's last checkpoint. Its folder is then called "final"
                instead of a number. If the disk becomes full after the model, the other files are
                left out and an error is logged.

        Raises:
            OSError: Nothing was written. Earlier checkpoints remain, but the "final" folder of an
                earlier process may have been renamed to a number.
        """
        # ``final`` must be the newest checkpoint, so that of an earlier process gets a number.
        if is_checkpoint(self._path / FINAL):
            _move(self._path / FINAL, self._path / self._next_name())
        _remove(self._path / FINAL)  # a folder without a manifest may be left
        target = self._path / (FINAL if final else self._next_name())
        with _creating(target):
            _write_files(target, content, self._node, allow_partial=final)
            if not final:
                _add_replay(target, content.replay)
        # The process may be killed soon, so a final checkpoint is completed before the slow replay
        # buffer is added.
        if final and _read_state(target) is not None:
            _add_replay(target, content.replay)
        self._remove_older_replays()
        self._remove_superseded()
        return target

    def write_model(self, content: Content) -> Path:
        """Writes a temporary checkpoint of a model that is to be evaluated, and returns its folder.

        The folder is hidden and has no replay buffer. After the evaluation, pass it to
        ``keep_as_best`` or remove it.

        Raises:
            OSError: The checkpoint can't be written.
        """
        path = self._path / f".{secrets.token_hex(4)}.tmp"
        with _creating(path):
            _write_files(path, content, self._node, allow_partial=False)
        return path

    def keep_as_best(self, path: Path) -> None:
        """Saves the checkpoint ``path`` as the best model, by moving it to the folder "best".

        The previous best model is deleted. May raise OSError.
        """
        next_best = self._path / _NEXT_BEST
        if is_checkpoint(next_best):  # the last replacement was interrupted
            _move(next_best, self._path / BEST)
        _move(path, next_best)
        _move(next_best, self._path / BEST)

    def adopt(self, copy: Path, name: str) -> None:
        """Verifies the folder ``copy`` from another machine, and makes it the checkpoint ``name``.

        Raises RunDirectoryError if the copy is incomplete or damaged, or OSError.
        """
        # The files for resuming are missing if the node's disk was full.
        _read(copy, complete=_read_state(copy) is not None)
        if name == BEST:
            self.keep_as_best(copy)
        else:
            _move(copy, self._path / name)

    def keep_only(self, names: Collection[str]) -> None:
        """Deletes all checkpoints but "best" and the folders in ``names``. May raise OSError."""
        for path in checkpoint_paths(self._path):
            if path.name not in names:
                _remove(path)

    def _next_name(self) -> str:
        """Returns the folder name of the next numbered checkpoint, such as "000013"."""
        numbers = [int(path.name) for path in self._path.glob("[0-9]*") if path.name.isdecimal()]
        return f"{max(numbers, default=0) + 1:06d}"

    def _remove_older_replays(self) -> None:
        """Deletes the replay buffer from all checkpoints but the newest that has one."""
        newest = checkpoint_with_replay(self._path)
        for path in checkpoint_paths(self._path):
            if path != newest:
                _remove_replay(path)

    def _remove_superseded(self) -> None:
        """Deletes old checkpoints to free disk space. Ignores failures.

        These stay: the newest ``KEPT`` checkpoints that have all their files, the newest one in any
        case, the one with the replay buffer, and the first of every ``keep_every_s`` seconds of
        training. Nothing is deleted while fewer than ``KEPT`` have all their files.
        """
        paths = checkpoint_paths(self._path)
        states = {path: _read_state(path) for path in paths}
        complete = [path for path in paths if states[path] is not None]
        # The newest checkpoint is kept even if it has only its model.
        keep = {*complete[-KEPT:], *paths[-1:], checkpoint_with_replay(self._path)}
        if len(complete) < KEPT:
            return
        previous_interval = -1
        for path in complete:
            # The intervals are in training time, because the machine's clock may jump.
            trained_s = float((states[path] or {}).get("report", {}).get("time_s", 0.0))
            interval = int(trained_s // self._keep_every_s)
            if interval != previous_interval:
                previous_interval = interval
                keep.add(path)
        for path in paths:
            if path not in keep:
                with suppress(OSError):
                    _remove(path)


def checkpoint_paths(folder: Path) -> list[Path]:
    """Returns the folders of a node's checkpoints in ``folder``, oldest first.

    These are the numbered folders and then "final", but not "best". Half-written checkpoints are
    left out. The content is not verified.
    """
    numbered = sorted(
        (path for path in folder.glob("[0-9]*") if path.name.isdecimal()),
        key=lambda path: int(path.name),
    )
    return [
        path for path in (*numbered, folder / FINAL) if path.is_dir() and not _is_unfinished(path)
    ]


def checkpoint_with_replay(folder: Path) -> Path | None:
    """Returns the newest checkpoint in ``folder`` that has a replay buffer, or None."""
    for path in reversed(checkpoint_paths(folder)):
        if (path / _REPLAY_DIGEST).exists():
            return path
    return None


def verified_replay(path: Path) -> Path:
    """Verifies the checksum of the replay buffer in checkpoint ``path``, and returns its file.

    Raises:
        RunDirectoryError: The file is damaged or can't be read.
    """
    file = path / _REPLAY
    try:
        if file_digest(file).encode() != (path / _REPLAY_DIGEST).read_bytes():
            raise RunDirectoryError(f"{file}: damaged: its checksum differs from {_REPLAY_DIGEST}")
    except OSError as error:
        raise RunDirectoryError(f"{file}: can't be read ({error})") from None
    return file


def newest_state(node: Path) -> dict[str, Any] | None:
    """Returns the counters and statistics (state.json) of a node's newest checkpoint, or None.

    ``node`` is the node's directory. Checkpoints with missing files are skipped.
    """
    states = map(_read_state, reversed(checkpoint_paths(node / "checkpoints")))
    return next((state for state in states if state is not None), None)


def best_checkpoint(nodes: Iterable[Path], measure: Measure | None = None) -> Path | None:
    """Returns the folder of the checkpoint that scored best in the evaluations during training.

    Only models with the same environment settings and code as the newest checkpoint count, because
    other evaluations can't be compared.

    Args:
        nodes: The directories of the nodes to search.
        measure: The metric to rank by, and whether lower is better. The default is the setting
            ``run.best_by`` of the checkpoint with the most environment steps.

    Returns:
        The folder, or None if no evaluation has this metric.
    """
    folders = [node / "checkpoints" for node in nodes]
    paths = [path for folder in folders for path in (_best_in(folder), *checkpoint_paths(folder))]
    states = {path: state for path in paths if (state := _read_state(path)) is not None}
    newest = max(
        states.values(), key=lambda state: int(state.get("cluster_env_steps", 0)), default={}
    )
    scores = {
        path: evaluated_score(path)
        for path, state in states.items()
        if state.get("task") == newest.get("task")
    }
    if measure is None:
        measure = parse_measure(newest["best_by"]) if "best_by" in newest else Measure(RETURN)
    evaluations = {path: score["outcomes"] for path, score in scores.items() if score is not None}
    return best_of(evaluations, measure)


def task_of(path: Path) -> str | None:
    """Returns a checksum of the environment that checkpoint ``path`` was trained on.

    It covers the environment's arguments, wrappers and code, so returns are comparable if the
    checksums are equal. The result is None if the checkpoint is incomplete or has no checksum.
    """
    return (_read_state(path) or {}).get("task")


def cluster_env_steps_of(path: Path) -> int:
    """Returns the env_steps of all nodes at checkpoint ``path``, or 0 if it is incomplete."""
    return int((_read_state(path) or {}).get("cluster_env_steps", 0))


def _best_in(folder: Path) -> Path:
    """Returns the path of the best model in a node's checkpoints ``folder``. It may not exist.

    It is ``folder/best``, or ``folder/next_best`` while a new best model replaces the old one.
    """
    return folder / (_NEXT_BEST if is_checkpoint(folder / _NEXT_BEST) else BEST)


def evaluated_score(path: Path) -> dict[str, Any] | None:
    """Reads the result of evaluating checkpoint ``path``, or returns None if there is none.

    The result comes from the checkpoint's evaluation.json. It has the fields of ``Score``, such as
    "mean" (the mean return) and "outcomes" (the return and metrics of each episode).
    """
    try:
        score = dict(json.loads((path / EVALUATION).read_text(encoding="utf-8"))["scores"][0])
    except _UNREADABLE:
        return None
    return score if "outcomes" in score else None


def is_checkpoint(path: Path) -> bool:
    """Returns whether ``path`` is the folder of a checkpoint, that is, has a manifest.json."""
    return (path / _MANIFEST).exists()


def portable_files(path: Path) -> list[Path]:
    """Returns the files of checkpoint ``path`` that are copied to other machines.

    The replay buffer is left out. manifest.json comes last, because it marks a checkpoint as
    complete. The list is empty if ``path`` is not a checkpoint.
    """
    files = [path / name for name in (*_VERIFIED, EVALUATION, _MANIFEST)]
    # A link in a stranger's run could name any file of the user.
    existing = [file for file in files if file.exists() and not file.is_symlink()]
    return existing if is_checkpoint(path) else []


def refers_to_best(path: Path) -> bool:
    """Returns whether ``path`` is ``<run directory>/best``, a shorthand for the run's best model.

    Users may give this path although no such folder exists. If it does exist, the result is False.
    """
    return path.name == BEST and not path.exists() and path.parent.is_dir()


def named_folder(path: Path) -> Path:
    """Normalises a path that the user gave to the folder of a run, node or checkpoint.

    A file becomes its folder, and a folder called "nodes" or "checkpoints" becomes its parent.
    Other paths stay unchanged.
    """
    folder = path.parent if path.is_file() else path
    if folder.name in ("nodes", "checkpoints") and folder.is_dir():
        return folder.parent
    return folder


def result_path(run: Path, name: str) -> Path:
    """Returns the default path for an output file, such as a video of the model at ``run``.

    The path depends on what ``run`` is:

    * The directory of a run or node: ``run/<name>``.
    * A checkpoint: ``<its node's directory>/<checkpoint>-<name>``, because the checkpoint may be
      removed later.
    * The shorthand ``<run directory>/best``: ``<run directory>/best-<name>``.
    """
    if refers_to_best(run):
        return named_folder(run.parent) / f"{BEST}-{name}"
    folder = named_folder(run)
    if not is_checkpoint(folder):
        return folder / name
    folder = folder.resolve()
    parent = folder.parents[1] if folder.parent.name == "checkpoints" else folder.parent
    return parent / f"{folder.name}-{name}"


def load_checkpoint(directory: Path, *, complete: bool = False) -> Checkpoint:
    """Reads the newest intact checkpoint of a node, or a given checkpoint.

    Args:
        directory: A node's directory, or the folder of one checkpoint.
        complete: Whether to also read the optimiser's and the algorithm's state, for resuming.

    Raises:
        RunDirectoryError: There is no checkpoint, or none can be read.
    """
    if is_checkpoint(directory):
        return _read(directory, complete)
    first_error: RunDirectoryError | None = None
    for path in reversed(checkpoint_paths(directory / "checkpoints")):
        try:
            return _read(path, complete)
        except RunDirectoryError as error:
            _log.warning("%s; trying the previous checkpoint", error)
            first_error = first_error or error
    if first_error is not None:
        raise first_error
    raise RunDirectoryError(
        f"{directory / 'checkpoints'}: no checkpoint yet. "
        "A node saves one every run.checkpoint_interval_s seconds and when it ends. "
        f"See {directory / 'log.txt'}."
    )


def _read(path: Path, complete: bool) -> Checkpoint:
    """Reads one checkpoint and verifies its digests. Raises RunDirectoryError if that fails.

    With ``complete``, it also reads the optimiser's and the algorithm's state, for resuming.
    """
    file = path / _MANIFEST
    needed = [_STATE, _RECORD, _MODEL]
    if (path / _WRAPPER_STATES).exists():  # the file may be missing because the disk was full
        needed.append(_WRAPPER_STATES)
    try:
        manifest = json.loads(file.read_text(encoding="utf-8"))
        if int(manifest["format_version"]) > FORMAT_VERSION:
            raise RunDirectoryError(
                f"{file}: format_version {manifest['format_version']}; "
                f"this zpala reads up to {FORMAT_VERSION}. Update zpala."
            )
        digests: Mapping[str, str] = {
            name: digest for name, digest in manifest["files"].items() if complete or name in needed
        }
        if not digests.keys() <= set(_VERIFIED):
            raise RunDirectoryError(f"{file}: it lists other files than a checkpoint has")
        missing = [name for name in (_STATE, _MODEL) if name not in digests]
        missing += [name for name in digests if not (path / name).exists()]
        if missing:
            raise RunDirectoryError(f"{path}: incomplete: missing {', '.join(missing)}")
        parts: dict[str, Any] = {}
        for name, digest in digests.items():
            file = path / name
            if file_digest(file) != digest:
                raise RunDirectoryError(f"{file}: damaged: its checksum differs from {_MANIFEST}")
            parts[name] = _load(file)
    except _UNREADABLE as error:
        raise RunDirectoryError(f"{file}: can't be read ({error})") from None
    state = parts[_STATE]
    return Checkpoint(
        model=parts[_MODEL],
        optimizer=parts.get(_OPTIMIZER, {}),
        state=state,
        local=parts.get(_LOCAL, {}),
        wrapper_states=parts.get(_WRAPPER_STATES, ()),
        record=parts.get(_RECORD, ""),
        node=str(state.get("node", path.parent.parent.name)),
        path=path,
    )


@contextmanager
def _creating(path: Path) -> Iterator[None]:
    """Gives the ``with`` block an empty folder ``path``, and then marks it as a valid checkpoint.

    An earlier checkpoint at ``path`` is deleted first. The block must write the files, and their
    checksums into manifest.unfinished, which is then renamed to manifest.json. If the block raises,
    the folder is removed.
    """
    _remove(path)
    try:
        path.mkdir(parents=True, exist_ok=True)
        (path / _UNFINISHED).touch()
        yield
        flush_to_disk(path)
        os.replace(path / _UNFINISHED, path / _MANIFEST)
    except BaseException:
        if not is_checkpoint(path):
            shutil.rmtree(path, ignore_errors=True)
        raise
    flush_to_disk(path)
    flush_to_disk(path.parent)


def _move(source: Path, target: Path) -> None:
    """Moves the checkpoint folder ``source`` to ``target``, replacing any checkpoint there.

    ``source`` is removed only when ``target`` is complete, so a crash can't lose it.
    """
    with _creating(target):
        for file in _files_in(source):
            if file.name == _MANIFEST:
                copy = target / _UNFINISHED
                shutil.copyfile(file, copy)
            else:
                copy = target / file.name
                _link_or_copy(file, copy)
            flush_to_disk(copy)
    _remove(source)


def _link_or_copy(file: Path, copy: Path) -> None:
    """Creates ``copy`` as a hard link to ``file``, or as a real copy if linking fails."""
    try:
        os.link(file, copy)
    except OSError:
        shutil.copyfile(file, copy)


def _remove(path: Path) -> None:
    """Deletes the checkpoint folder ``path`` if it exists.

    It is first marked as unfinished, so that a half-deleted checkpoint is never loaded.
    """
    if is_checkpoint(path):
        os.replace(path / _MANIFEST, path / _UNFINISHED)
    for file in _files_in(path):
        if file.name != _UNFINISHED:
            file.unlink()
    shutil.rmtree(path, ignore_errors=True)


def _is_unfinished(path: Path) -> bool:
    """Returns whether the checkpoint folder ``path`` is half-written, half-deleted or empty."""
    names = [file.name for file in _files_in(path)]
    return not names or _UNFINISHED in names


def _files_in(path: Path) -> list[Path]:
    """Returns the files of a checkpoint.

    Hidden files are left out: NFS keeps them while a removed file is still open.
    """
    try:
        return [
            file for file in path.iterdir() if not file.name.startswith(".") and not file.is_dir()
        ]
    except (FileNotFoundError, NotADirectoryError):
        return []


def _load(file: Path) -> Any:
    """Reads a file of a checkpoint by its suffix: as NumPy arrays by name, as JSON or as text."""
    if file.suffix == ".safetensors":
        return load_file(file)
    text = file.read_text(encoding="utf-8")
    if file.name == _STATE:
        _State.model_validate_json(text)
    return json.loads(text) if file.suffix == ".json" else text


def _write_files(folder: Path, content: Content, node: str, *, allow_partial: bool) -> None:
    """Writes ``content`` into a checkpoint's ``folder``, except for the replay buffer.

    The model comes before the state for resuming, in case the disk becomes full. The checksums go
    into manifest.unfinished, which the caller renames to make the checkpoint valid.

    Args:
        node: The name of the node, which is stored in state.json.
        allow_partial: Whether a write error after the model is only logged instead of raised.
    """
    document = {
        "node": node,
        "zpala_version": __version__,
        "saved_at": time.time(),  # noqa: TID251
        **content.state,
    }
    lines = ",\n".join(
        f"{json.dumps(name)}: {json.dumps(value, allow_nan=False)}"
        for name, value in document.items()
    )
    files = {
        _STATE: f"{{\n{lines}\n}}\n".encode(),
        _RECORD: content.record.encode(),
        _MODEL: _to_safetensors(content.model),
    }
    if content.wrapper_states:
        files[_WRAPPER_STATES] = json.dumps(content.wrapper_states).encode()
    files |= {
        _OPTIMIZER: _to_safetensors(content.optimizer),
        _LOCAL: _to_safetensors(content.local),
    }
    digests = {name: xxhash.xxh3_128_hexdigest(data) for name, data in files.items()}
    manifest_text = json.dumps({"format_version": FORMAT_VERSION, "files": digests}, indent=2)
    manifest = manifest_text.encode() + b"\n"
    for name, data in {_UNFINISHED: manifest, **files}.items():
        file = folder / name
        try:
            file.write_bytes(data)
            flush_to_disk(file)
        except OSError as error:
            file.unlink(missing_ok=True)
            if not allow_partial or name in (_UNFINISHED, _STATE, _RECORD, _MODEL):
                raise
            _log.error(
                "%s can't be written (%s): this checkpoint contains only the model: "
                "zpala eval works, resuming doesn't",
                name,
                error.strerror or error,
            )
            return


def _add_replay(path: Path, replay: Tensors) -> None:
    """Adds the replay buffer, if there is one, to a checkpoint without copying it in memory.

    If the disk is full, the buffer is left out with a warning.
    """
    if not replay:
        return
    file = path / _REPLAY
    unfinished = path / f"{_REPLAY_DIGEST}.unfinished"
    try:
        save_file({name: np.asarray(array, order="C") for name, array in replay.items()}, file)
        flush_to_disk(file)
        unfinished.write_bytes(file_digest(file).encode())
        flush_to_disk(unfinished)
        os.replace(unfinished, path / _REPLAY_DIGEST)
        flush_to_disk(path)
    except (OSError, SafetensorError) as error:
        _remove_replay(path)
        _log.warning(
            "the replay buffer can't be written (%s): the checkpoint doesn't contain it", error
        )


def _remove_replay(path: Path) -> None:
    """Removes the replay buffer from a checkpoint. A buffer that can't be removed stays."""
    with suppress(OSError):
        (path / _REPLAY_DIGEST).unlink(missing_ok=True)
        (path / _REPLAY).unlink(missing_ok=True)


def _to_safetensors(arrays: Tensors) -> bytes:
    """Returns the content of a .safetensors file that holds ``arrays``."""
    return save({name: np.asarray(array, order="C") for name, array in arrays.items()})


def _read_state(path: Path) -> dict[str, Any] | None:
    """Returns the counters and statistics (state.json) of checkpoint ``path``.

    The result is None if they can't be read, or if any file of the checkpoint is missing.
    """
    try:
        names = json.loads((path / _MANIFEST).read_text(encoding="utf-8"))["files"]
        return _load(path / _STATE) if all((path / name).exists() for name in names) else None
    except _UNREADABLE:
        return None
