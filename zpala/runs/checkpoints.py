"""Checkpoints of one node: written atomically and verified when read. Old ones are removed.

    checkpoints/000012/     one folder per checkpoint, numbered in the order of writing
    checkpoints/final/      the last one of a process that ended in order
    checkpoints/best/       the model with the best evaluation during training (evaluation.json), without the files for resuming
        manifest.json       size and xxh3 digest of every other file
        state.json          counters and episode statistics
        record.toml         what the run was when the model was trained, see ``record``
        model.safetensors   the network's parameters by name
        learned.json        what wrappers of the environments have learned, such as NormalizeReward; missing if they learn nothing
        optimizer.safetensors, local.safetensors
        replay.safetensors  the replay buffer, in one checkpoint only. It is written last, so it can't take the model's space.
        replay.xxh3         its digest; the buffer counts from the moment that this file exists

No folder is ever renamed, because a mounted bucket can rename only files. The first file in a new folder is manifest.unfinished. When the
other files are on the disk, it is renamed to manifest.json, and the checkpoint exists. Removal takes these steps in reverse. If the process
is killed meanwhile, the other checkpoints stay, and the next process removes the unfinished folder. A checkpoint that can't be read is
skipped with a warning, and the one before it is used.
"""

from __future__ import annotations

import json
import logging
import os
import secrets
import shutil
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import xxhash
from numpy.typing import NDArray
from safetensors import SafetensorError
from safetensors.numpy import load_file, save, save_file

from zpala.config.measures import RETURN, Measure, parse_measure
from zpala.errors import RunDirectoryError
from zpala.runs.ranking import best_of
from zpala.system.paths import flush_to_disk
from zpala.version import __version__

FORMAT_VERSION = 2
FINAL = "final"
BEST = "best"
EVALUATION = "evaluation.json"  # output of ``zpala eval --json``, beside the model that it is about
KEPT = 3  # newest checkpoints; besides them, one is kept every few hours
_NEXT_BEST = "next_best"  # holds the best model while the folder ``BEST`` is rewritten
_UNFINISHED = "manifest.unfinished"  # the manifest's name while a checkpoint is written or removed
_CHUNK = 1 << 22  # bytes per read when a file is verified
_RECORD = "record.toml"
_REPLAY_DIGEST = "replay.xxh3"
_MANIFEST, _STATE, _MODEL, _LEARNED, _OPTIMIZER, _LOCAL, _REPLAY = (
    "manifest.json",
    "state.json",
    "model.safetensors",
    "learned.json",
    "optimizer.safetensors",
    "local.safetensors",
    "replay.safetensors",
)
# the files that a manifest can list
_VERIFIED = (_STATE, _RECORD, _MODEL, _LEARNED, _OPTIMIZER, _LOCAL)

Tensors = Mapping[str, NDArray[Any]]

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Content:
    """Content of a checkpoint.

    Attributes:
        model: parameters by name, f32.
        optimizer: the optimiser's vectors by name, f32[numel].
        state: must be JSON: counters, episode statistics, and the ``task`` of the record.
        local: other state of the algorithm: random generators, a target network.
        replay: the replay buffer, if it is to be written. Reading leaves it empty, see ``verified_replay``.
        learned: JSON for each environment: what its wrappers have learned. Empty if they learn nothing.
        record: The node's ``Record`` as TOML.
    """

    model: Tensors
    optimizer: Tensors
    state: Mapping[str, Any]
    local: Tensors = field(default_factory=dict)
    replay: Tensors = field(default_factory=dict)
    learned: Sequence[Any] = ()
    record: str = ""


@dataclass(frozen=True, slots=True)
class Checkpoint(Content):
    """A checkpoint that was read from ``path``. ``node``: the name of the node that wrote it."""

    node: str = ""
    path: Path = Path()


class CheckpointFolder:
    """The folder ``checkpoints`` of one node. One thread writes at a time.

    Args:
        path: may be missing.
        node: name of the node, for the files.
        keep_every_s: besides the newest and the best, one checkpoint per interval of this many seconds of training is kept.
    """

    def __init__(self, path: Path, node: str, keep_every_s: float) -> None:
        self._path = path
        self._node = node
        self._keep_every_s = keep_every_s

    def prepare(self) -> None:
        """Call before the first ``write``: removes partial checkpoints of a killed process."""
        for path in self._path.glob("*"):
            if path.match(".*.tmp") or _is_unfinished(path):
                shutil.rmtree(path, ignore_errors=True)

    def newest(self) -> Path | None:
        """The folder of the newest checkpoint; None if there is none."""
        paths = checkpoint_paths(self._path)
        return paths[-1] if paths else None

    def write(self, content: Content, *, final: bool = False) -> Path:
        """Writes one checkpoint and removes those that are no longer needed; returns its folder.

        If the disk is full, ``final`` writes the model without the rest and logs a warning.

        Raises:
            OSError: nothing was written. Earlier checkpoints remain, but the earlier ``final`` may have got a number.
        """
        # of an earlier process: ``final`` is always the newest
        if is_checkpoint(self._path / FINAL):
            _move(self._path / FINAL, self._path / self._next_name())
        _remove(self._path / FINAL)  # it may be left without a manifest
        target = self._path / (FINAL if final else self._next_name())
        with _creating(target):
            _write_files(target, content, self._node, allow_partial=final)
            if not final:
                _add_replay(target, content.replay)
        # the process may be killed soon, so the model doesn't wait for the buffer
        if final and _read_state(target) is not None:
            _add_replay(target, content.replay)
        self._remove_older_replays()
        self._remove_superseded()
        return target

    def write_model(self, content: Content) -> Path:
        """Writes a checkpoint that is no part of the folder until ``keep_as_best``. It may be removed. Raises OSError."""
        path = self._path / f".{secrets.token_hex(4)}.tmp"
        with _creating(path):
            _write_files(path, content, self._node, allow_partial=False)
        return path

    def keep_as_best(self, path: Path) -> None:
        """Replaces the best model with that of ``write_model``, which has been evaluated. Raises OSError."""
        next_best = self._path / _NEXT_BEST
        if is_checkpoint(next_best):  # the last replacement was interrupted
            _move(next_best, self._path / BEST)
        _move(path, next_best)
        _move(next_best, self._path / BEST)

    def adopt(self, copy: Path, name: str, edit_record: Callable[[bytes], bytes]) -> None:
        """Verifies the ``portable_files`` in the hidden folder ``copy``, and makes them the checkpoint ``name``, with an edited record.

        Raises:
            ValueError: The copy is incomplete or damaged.
            OSError: It can't be written.
        """
        manifest = _verified_manifest(copy)
        record = edit_record((copy / _RECORD).read_bytes())
        manifest["files"][_RECORD] = xxhash.xxh3_128_hexdigest(record)
        (copy / _RECORD).write_bytes(record)
        (copy / _MANIFEST).write_text(json.dumps(manifest, indent=2) + "\n", encoding="utf-8")
        if name == BEST:
            self.keep_as_best(copy)
        else:
            _move(copy, self._path / name)

    def keep_only(self, names: Collection[str]) -> None:
        """Removes all checkpoints but the best one and ``names``. Raises OSError."""
        for path in checkpoint_paths(self._path):
            if path.name not in names:
                _remove(path)

    def _next_name(self) -> str:
        numbers = (
            [int(path.name) for path in self._path.glob("[0-9]*") if path.name.isdecimal()]
            if self._path.is_dir()
            else []
        )
        return f"{max(numbers, default=0) + 1:06d}"

    def _remove_older_replays(self) -> None:
        newest = checkpoint_with_replay(self._path)
        for path in checkpoint_paths(self._path):
            if path != newest:
                _remove_replay(path)

    def _remove_superseded(self) -> None:
        """Never raises: a checkpoint that can't be removed stays."""
        found = checkpoint_paths(self._path)
        states = {path: _read_state(path) for path in found}
        complete = [path for path in found if states[path] is not None]
        # the newest may have only its model
        keep = {*complete[-KEPT:], *found[-1:], checkpoint_with_replay(self._path)}
        if len(complete) < KEPT:
            return
        interval = -1
        for path in complete:
            # the machine's clock may jump
            trained_s = float((states[path] or {}).get("report", {}).get("time_s", 0.0))
            if int(trained_s // self._keep_every_s) != interval:
                interval = int(trained_s // self._keep_every_s)
                keep.add(path)
        for path in found:
            if path not in keep:
                with suppress(OSError):
                    _remove(path)


def checkpoint_paths(folder: Path) -> list[Path]:
    """The checkpoints in ``folder``, oldest first; ``final`` is always the newest. Unfinished ones are left out, damaged ones are not."""
    numbered = sorted(
        (path for path in folder.glob("[0-9]*") if path.name.isdecimal()),
        key=lambda path: int(path.name),
    )
    return [
        path for path in (*numbered, folder / FINAL) if path.is_dir() and not _is_unfinished(path)
    ]


def checkpoint_with_replay(folder: Path) -> Path | None:
    """The newest checkpoint in ``folder`` that has a replay buffer; None if there is none."""
    return next(
        (path for path in reversed(checkpoint_paths(folder)) if (path / _REPLAY_DIGEST).exists()),
        None,
    )


def verified_replay(path: Path) -> Path:
    """The safetensors file with the replay buffer of the checkpoint ``path``. Raises RunDirectoryError if it is damaged."""
    file = path / _REPLAY
    try:
        if _digest_of(file).encode() != (path / _REPLAY_DIGEST).read_bytes():
            raise RunDirectoryError(f"{file}: damaged: its checksum differs from {_REPLAY_DIGEST}")
    except OSError as error:
        raise RunDirectoryError(f"{file}: can't be read ({error})") from None
    return file


def newest_state(node: Path) -> dict[str, Any] | None:
    """The state in the newest complete checkpoint of a node, without reading its model; None if there is none."""
    states = map(_read_state, reversed(checkpoint_paths(node / "checkpoints")))
    return next((state for state in states if state is not None), None)


def best_checkpoint(nodes: Iterable[Path], measure: Measure | None = None) -> Path | None:
    """The model of ``nodes`` (their directories) with the best evaluation during training; None if no evaluation has the measure.

    Evaluations of different tasks can't be compared, so only the models of the newest task count.

    Args:
        measure: by default ``run.best_by`` of the checkpoint with the most env_steps.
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
    return best_of(
        {path: score["outcomes"] for path, score in scores.items() if score is not None}, measure
    )


def task_of(path: Path) -> str | None:
    """The ``Record.task`` of the checkpoint ``path``; None if it can't be read."""
    return (_read_state(path) or {}).get("task")


def _best_in(folder: Path) -> Path:
    """The place of the best evaluated model among the checkpoints in ``folder``."""
    return folder / (_NEXT_BEST if is_checkpoint(folder / _NEXT_BEST) else BEST)


def evaluated_score(path: Path) -> dict[str, Any] | None:
    """The ``Score`` of the checkpoint ``path`` in its evaluation during training, as JSON; None if there was none."""
    try:
        score = dict(json.loads((path / EVALUATION).read_text(encoding="utf-8"))["scores"][0])
    except (OSError, ValueError, KeyError, TypeError, IndexError):
        return None
    return score if "outcomes" in score else None


def is_checkpoint(path: Path) -> bool:
    """Whether ``path`` is the folder of one checkpoint."""
    return (path / _MANIFEST).exists()


def portable_files(path: Path) -> list[Path]:
    """The files of the checkpoint ``path`` without its replay buffer, the manifest last; none if ``path`` is no checkpoint."""
    files = [path / name for name in (*_VERIFIED, EVALUATION, _MANIFEST)]
    return [file for file in files if file.exists()] if is_checkpoint(path) else []


def fingerprint(path: Path) -> str:
    """A digest that is equal for a checkpoint and its copies, also with an edited record; empty if ``path`` is no checkpoint."""
    return " ".join(
        _digest_of(file) for file in portable_files(path) if file.name in (_STATE, EVALUATION)
    )


def newest_env_steps(folder: Path) -> int | None:
    """The node's env_steps in the newest readable checkpoint of ``folder``; None if there is none."""
    for path in reversed(checkpoint_paths(folder)):
        with suppress(OSError, ValueError, KeyError, TypeError, OverflowError):
            return int(json.loads((path / _STATE).read_bytes())["env_steps"])
    return None


def names_best(path: Path) -> bool:
    """Whether ``path`` is RUN/best, which is no folder but stands for the best model of RUN."""
    return path.name == BEST and not path.exists() and path.parent.is_dir()


def named_folder(path: Path) -> Path:
    """The folder of a run, node or checkpoint; ``path`` can also be a file in it, or its folder ``nodes`` or ``checkpoints``."""
    folder = path.parent if path.is_file() else path
    return folder.parent if folder.name in ("nodes", "checkpoints") and folder.is_dir() else folder


def result_path(run: Path, name: str) -> Path:
    """Where a file made from ``run`` (see ``named_folder``) goes by default: into it, or, if it is a checkpoint, which is removed later,
    into the directory of its node."""
    if names_best(run):
        return named_folder(run.parent) / f"{BEST}-{name}"
    folder = named_folder(run)
    if not is_checkpoint(folder):
        return folder / name
    folder = folder.resolve()
    return (
        folder.parents[1] if folder.parent.name == "checkpoints" else folder.parent
    ) / f"{folder.name}-{name}"


def load_checkpoint(directory: Path, *, complete: bool = False) -> Checkpoint:
    """Reads the newest intact checkpoint of a node, or a given one.

    Args:
        directory: ``RUN/nodes/NAME``, or the folder of one checkpoint below it.
        complete: also read the files that only resuming needs.
    Raises:
        RunDirectoryError: there is no checkpoint, or none can be read.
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
        f"{directory / 'checkpoints'}: no checkpoint yet. A node saves one every run.checkpoint_interval_s seconds and when it ends. "
        f"See {directory / 'log.txt'}."
    )


def _read(path: Path, complete: bool) -> Checkpoint:
    """Reads one checkpoint and verifies its digests; raises RunDirectoryError."""
    file = path / _MANIFEST
    # if the disk was full, it is missing
    needed = [_STATE, _RECORD, _MODEL, *([_LEARNED] if (path / _LEARNED).exists() else [])]
    try:
        manifest = json.loads(file.read_text(encoding="utf-8"))
        if int(manifest["format_version"]) > FORMAT_VERSION:
            raise RunDirectoryError(
                f"{file}: format_version {manifest['format_version']}; this zpala reads up to {FORMAT_VERSION}. Update zpala."
            )
        digests: Mapping[str, str] = {
            name: digest for name, digest in manifest["files"].items() if complete or name in needed
        }
        if missing := [name for name in digests if not (path / name).exists()]:
            raise RunDirectoryError(f"{path}: incomplete: missing {', '.join(missing)}")
        parts: dict[str, Any] = {}
        for name, digest in digests.items():
            file = path / name
            if _digest_of(file) != digest:
                raise RunDirectoryError(f"{file}: damaged: its checksum differs from {_MANIFEST}")
            parts[name] = _load(file)
    except (OSError, ValueError, KeyError, TypeError, AttributeError, SafetensorError) as error:
        raise RunDirectoryError(f"{file}: can't be read ({error})") from None
    state = parts[_STATE]
    return Checkpoint(
        model=parts[_MODEL],
        optimizer=parts.get(_OPTIMIZER, {}),
        state=state,
        local=parts.get(_LOCAL, {}),
        learned=parts.get(_LEARNED, ()),
        record=parts.get(_RECORD, ""),
        node=str(state.get("node", path.parent.parent.name)),
        path=path,
    )


def _verified_manifest(path: Path) -> dict[str, Any]:
    """The manifest of a checkpoint from another machine, without reading any other path that it may name. Raises ValueError."""
    try:
        manifest = dict(json.loads((path / _MANIFEST).read_bytes()))
        digests = manifest["files"] = dict(manifest["files"])
    except (FileNotFoundError, KeyError, TypeError):
        raise ValueError(f"{_MANIFEST} is missing or lists no files") from None
    if not {_STATE, _RECORD, _MODEL} <= digests.keys() <= set(_VERIFIED):
        raise ValueError(f"{_MANIFEST} lists other files than a checkpoint has")
    for name, digest in digests.items():
        # if the node's disk was full, the others are missing
        is_needed = name in (_STATE, _RECORD, _MODEL)
        if (path / name).exists() and _digest_of(path / name) != digest:
            raise ValueError(f"the checksum of {name} differs from {_MANIFEST}")
        if is_needed and not (path / name).exists():
            raise ValueError(f"{name} is missing")
    return manifest


@contextmanager
def _creating(path: Path) -> Iterator[None]:
    """Makes ``path`` a checkpoint, in place of an earlier one. The block writes its files, and the manifest as ``_UNFINISHED``."""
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
    """Moves a checkpoint file by file. At any moment, at least one of the two folders has all of it."""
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
    """A hard link takes neither time nor space, but not every file system has them."""
    try:
        os.link(file, copy)
    except OSError:
        shutil.copyfile(file, copy)


def _remove(path: Path) -> None:
    """Removes the checkpoint ``path`` if it exists. It counts as unfinished until it is gone."""
    if is_checkpoint(path):
        os.replace(path / _MANIFEST, path / _UNFINISHED)
    for file in _files_in(path):
        if file.name != _UNFINISHED:
            file.unlink()
    shutil.rmtree(path, ignore_errors=True)


def _is_unfinished(path: Path) -> bool:
    """Whether the folder ``path`` is being written or removed, or was so when its process was killed."""
    names = [file.name for file in _files_in(path)]
    return not names or _UNFINISHED in names


def _files_in(path: Path) -> list[Path]:
    """The files of a checkpoint, without the hidden ones that NFS keeps while a removed file is open."""
    try:
        return [
            file for file in path.iterdir() if not file.name.startswith(".") and not file.is_dir()
        ]
    except (FileNotFoundError, NotADirectoryError):
        return []


def _load(file: Path) -> Any:
    if file.suffix == ".safetensors":
        return load_file(file)
    text = file.read_text(encoding="utf-8")
    return json.loads(text) if file.suffix == ".json" else text


def _write_files(folder: Path, content: Content, node: str, *, allow_partial: bool) -> None:
    """Writes the most useful files first, in case the disk is full."""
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
        _MODEL: _packed(content.model),
    }
    if content.learned:
        files[_LEARNED] = json.dumps(content.learned).encode()
    files |= {_OPTIMIZER: _packed(content.optimizer), _LOCAL: _packed(content.local)}
    digests = {name: xxhash.xxh3_128_hexdigest(data) for name, data in files.items()}
    manifest = (
        json.dumps({"format_version": FORMAT_VERSION, "files": digests}, indent=2).encode() + b"\n"
    )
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
                "%s can't be written (%s): this checkpoint contains only the model: zpala eval works, resuming doesn't",
                name,
                error.strerror or error,
            )
            return


def _add_replay(path: Path, replay: Tensors) -> None:
    """Writes the replay buffer, if there is one, without copying it. If the disk is full, it is left out with a warning."""
    if not replay:
        return
    file = path / _REPLAY
    unfinished = path / f"{_REPLAY_DIGEST}.unfinished"
    try:
        save_file({name: np.asarray(array, order="C") for name, array in replay.items()}, file)
        flush_to_disk(file)
        unfinished.write_bytes(_digest_of(file).encode())
        flush_to_disk(unfinished)
        os.replace(unfinished, path / _REPLAY_DIGEST)
        flush_to_disk(path)
    except (OSError, SafetensorError) as error:
        _remove_replay(path)
        _log.warning(
            "the replay buffer can't be written (%s): the checkpoint doesn't contain it", error
        )


def _remove_replay(path: Path) -> None:
    """Never raises: a buffer that can't be removed stays."""
    with suppress(OSError):
        (path / _REPLAY_DIGEST).unlink(missing_ok=True)
        (path / _REPLAY).unlink(missing_ok=True)


def _packed(arrays: Tensors) -> bytes:
    return save({name: np.asarray(array, order="C") for name, array in arrays.items()})


def _digest_of(file: Path) -> str:
    digest = xxhash.xxh3_128()
    with file.open("rb") as stream:
        while chunk := stream.read(_CHUNK):
            digest.update(chunk)
    return digest.hexdigest()


def _read_state(path: Path) -> dict[str, Any] | None:
    """``state.json`` of a complete checkpoint; None if a file is missing."""
    try:
        names = json.loads((path / _MANIFEST).read_text(encoding="utf-8"))["files"]
        state = json.loads((path / _STATE).read_text(encoding="utf-8"))
        return (
            state
            if isinstance(state, dict) and all((path / name).exists() for name in names)
            else None
        )
    except (OSError, ValueError, KeyError, TypeError):
        return None
