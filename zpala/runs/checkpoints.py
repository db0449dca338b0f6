"""Writes the checkpoints of one node atomically, verifies them when read, and removes old ones.

    checkpoints/000012/     one folder per checkpoint, numbered in the order of writing
    checkpoints/final/      the last checkpoint of a process that ended normally
    checkpoints/best/       the model with the best evaluation during training (evaluation.json),
                            without the files for resuming
    checkpoints/final-N/    the model of a finished run with the budget N, after that run was extended
    checkpoints/best-N/     the best model at N env_steps, after the task or the score metric has changed
    checkpoints/suspected-N/  the last state of a node that ended at N env_steps while it was suspected of a fault

Older numbered checkpoints are kept at growing intervals, see ``retention``. The folders with a number N form
the *archive*, which zpala never deletes.

Each of these folders holds:

    checksums.json          the format's version, and the list of checksums (xxh3) of the next six files
    state.json              counters and episode statistics
    manifest.toml           the run's manifest: the model's training settings and code, see ``manifest``
    model.safetensors       the network's parameters by name
    learned.json            the state of wrappers such as NormalizeReward, if any has state
    optimizer.safetensors   the optimiser's state
    local.safetensors       the algorithm's other state, such as generators and a target network
    replay.safetensors      the replay buffer, in one checkpoint only. It is written last, so it
                            can't take the disk space that the model needs.
    replay.xxh3             the buffer's digest; the buffer is valid once this file exists

No folder is ever renamed, because a mounted bucket can rename only files. The first file in a new folder is
checksums.unfinished. When the other files are on the disk, it is renamed to checksums.json, which commits the
checkpoint. Removal takes these steps in reverse. If the process is killed meanwhile, the other checkpoints stay,
and the next process removes the unfinished folder. A checkpoint that can't be read is skipped with a warning, and
the one before it is used.
"""

import itertools
import json
import logging
import os
import re
import secrets
import shutil
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any

import numpy as np
import xxhash
from numpy.typing import NDArray
from pydantic import BaseModel, Field
from safetensors import SafetensorError
from safetensors.numpy import load_file, save, save_file

from zpala.config.score_metrics import RETURN, ScoreMetric, parse_measure
from zpala.errors import RunDirectoryError
from zpala.gossip.messages import FINISH_REASONS, RunTime, Seconds
from zpala.runs.directory import FORMAT_VERSION, REPLAY_FILE, check_format
from zpala.runs.migrations import is_retracted
from zpala.runs.model_ranking import best_of
from zpala.runs.retention import DEFAULT_LIMIT, NEWEST, retained
from zpala.system.paths import file_digest, flush_to_disk
from zpala.version import __version__

FINAL = "final"
BEST = "best"
SUSPECTED = "suspected"
EVALUATION = "evaluation.json"  # the output of ``zpala eval --json``, beside the evaluated model
ARCHIVED = rf"({FINAL}|{BEST}|{SUSPECTED})-[0-9]{{1,19}}s?(-[0-9]{{1,6}})?"  # the pattern of the names in the archive
_NEXT_BEST = "next_best"  # holds the best model while the folder ``BEST`` is rewritten
_OWN_FOLDERS = rf"[0-9]+|{FINAL}|{BEST}|{_NEXT_BEST}|{ARCHIVED}"
_UNFINISHED = "checksums.unfinished"  # the name of checksums.json while a checkpoint is written or removed
_MANIFEST = "manifest.toml"
_REPLAY_DIGEST = "replay.xxh3"
_CHECKSUMS = "checksums.json"
_STATE = "state.json"
_MODEL = "model.safetensors"
_WRAPPER_STATES = "learned.json"
_OPTIMIZER = "optimizer.safetensors"
_LOCAL = "local.safetensors"
_ESSENTIAL = (_STATE, _MANIFEST, _MODEL)  # Without these files, a checkpoint is useless.
# The checkpoint's list of checksums may name only these files.
_VERIFIED = (*_ESSENTIAL, _WRAPPER_STATES, _OPTIMIZER, _LOCAL)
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


class CheckpointSummary(BaseModel, strict=True, frozen=True):
    """The entries of a checkpoint's state.json that commands use, validated because the file is untrusted."""

    class Report(BaseModel, strict=True, frozen=True):
        time_s: float = 0.0  # training time of the node, across resumes

    class Run(BaseModel, strict=True, frozen=True):
        nonce: str = ""  # the run's random id
        counts: tuple[tuple[int, int, int], ...] = ()  # the rank, incarnation and env_steps of the run's processes

    node: str = ""
    env_steps: _Count = 0
    cluster_env_steps: _Count = 0  # It orders checkpoints, because the machines' clocks differ.
    updates: _Count = 0
    cluster_time_s: Seconds = 0.0
    cluster_start_s: Seconds = 0.0
    budget: _Count = 0  # ``run.total_env_steps``, or 0 without it
    budget_s: _Count = 0  # ``run.time`` in seconds, or 0 without it
    finish_reason: str = ""
    verdict: str = ""  # the ``VerdictState`` of the node when it saved
    task: str | None = None  # see ``Manifest.task``
    evaluation_task: str = ""  # see ``Manifest.evaluation_task``
    best_by: str = str(ScoreMetric(RETURN))
    plan: dict[str, bool | int | str] = {}  # the node's num_envs, overlap and device, which earlier versions lack
    report: Report = Report()
    run: Run = Run()

    @property
    def time(self) -> RunTime:
        return RunTime(self.cluster_time_s, self.cluster_start_s)


@dataclass(frozen=True, slots=True)
class CheckpointContent:
    """The data that a checkpoint saves. The module's docstring describes the file of each field."""

    model: Tensors  # float32
    optimizer: Tensors  # flat float32 vectors
    state: Mapping[str, Any]  # serialisable as JSON, with the entries of ``CheckpointSummary`` and more
    local: Tensors = field(default_factory=dict)
    replay: Tensors = field(default_factory=dict)  # It is empty after reading; use ``verified_replay``.
    wrapper_states: Sequence[Any] = ()  # one per environment, serialisable as JSON
    manifest: str = ""  # TOML


@dataclass(frozen=True, slots=True)
class Checkpoint(CheckpointContent):
    """A checkpoint that was read from the folder ``path``."""

    path: Path = Path()
    summary: CheckpointSummary = field(default_factory=CheckpointSummary)  # the validated part of ``state``
    is_fallback: bool = False  # whether it stands in for a newer checkpoint that is damaged

    @property
    def node(self) -> str:
        return self.summary.node


class CheckpointFolder:
    """Writes and removes the checkpoints of one node. Only one thread may write at a time.

    It keeps ``limit`` checkpoints besides "best" and the archive. The methods may raise OSError.
    """

    def __init__(self, path: Path, node: str, limit: int = DEFAULT_LIMIT) -> None:
        self._path = path
        self._node = node
        self._limit = limit

    def prepare(self) -> None:
        """Removes half-written checkpoints that a killed process left. Call it before ``write``."""
        for path in self._path.glob("*"):
            if path.match(".*.tmp") or (re.fullmatch(_OWN_FOLDERS, path.name) and _is_unfinished(path)):
                shutil.rmtree(path, ignore_errors=True)

    def newest(self) -> Path | None:
        paths = checkpoint_paths(self._path)
        return paths[-1] if paths else None

    def write(self, content: CheckpointContent, *, final: bool = False) -> Path:
        """Writes one checkpoint, removes those that are no longer needed, and returns its folder.

        ``final`` marks a process's last checkpoint, which is kept if at least its model fits on the disk. After an
        error, earlier checkpoints remain, but an earlier "final" may have become a numbered checkpoint.
        """
        # "final" must be the newest checkpoint, so an earlier process's "final" becomes a numbered one.
        if is_checkpoint(self._path / FINAL):
            self._archive_finished()
            _move(self._path / FINAL, self._path / self._next_name())
        _remove(self._path / FINAL)  # a folder without checksums.json may be left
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

    def write_suspected(self, content: CheckpointContent) -> Path:
        """Writes a checkpoint whose model may be broken into the archive, and returns its folder."""
        name = f"{SUSPECTED}-{content.state['cluster_env_steps']}"
        target = next(path for path in self._archive_paths(name) if not is_checkpoint(path))
        with _creating(target):
            _write_files(target, content, self._node, allow_partial=True)
        return target

    def write_model(self, content: CheckpointContent) -> Path:
        """Writes a temporary checkpoint to evaluate. Pass the returned folder to ``keep_as_best``, or remove it."""
        path = self._path / f".{secrets.token_hex(4)}.tmp"
        with _creating(path):
            _write_files(path, content, self._node, allow_partial=False)
        return path

    def keep_as_best(self, path: Path) -> None:
        """Moves the checkpoint ``path`` to the folder "best", replacing the previous best model.

        The previous model is kept as best-N if it was evaluated on another task or ranked by another metric, because
        then it has not been beaten.
        """
        best = self._path / BEST
        next_best = self._path / _NEXT_BEST
        if is_checkpoint(next_best):  # the last replacement was interrupted
            _move(next_best, best)
        old = _read_summary(best)
        new = _read_summary(path)
        if old and new and (old.evaluation_task, old.best_by) != (new.evaluation_task, new.best_by):
            self._archive(best, old.cluster_env_steps, "the best model of the earlier task or measure")
        _move(path, next_best)
        _move(next_best, best)

    def install(self, copy: Path, name: str) -> None:
        """Installs the folder ``copy``, fetched from another machine, as the checkpoint ``name``.

        It raises RunDirectoryError if the copy is incomplete or damaged.
        """
        # The files for resuming are missing if the node's disk was full.
        _read(copy, complete=_read_state(copy) is not None)
        if name == FINAL:  # The remote machine may fail before its archive has been fetched.
            self._archive_finished()
        if name == BEST:
            self.keep_as_best(copy)
        else:
            _move(copy, self._path / name)

    def keep_only(self, names: Collection[str]) -> None:
        """Deletes the numbered checkpoints and "final", except for those in ``names``."""
        for path in checkpoint_paths(self._path):
            if path.name not in names:
                _remove(path)

    def _archive_finished(self) -> None:
        """Copies the checkpoint "final" to final-N if its run has finished.

        N is the budget, such as 1000000 or 600s, so the name is the same on all nodes.
        """
        state = _read_summary(self._path / FINAL)
        if state is not None and state.finish_reason in FINISH_REASONS:
            budget = f"{state.budget_s}s" if state.budget_s else state.budget
            self._archive(self._path / FINAL, budget, "the model of the finished run")

    def _archive(self, source: Path, number: int | str, description: str) -> None:
        """Copies the checkpoint ``source`` to the permanent folder best-``number`` or final-``number``.

        The replay buffer is left out. Nothing is copied if such a folder has the same model already.
        """
        for target in self._archive_paths(f"{source.name}-{number}"):
            if not is_checkpoint(target):
                break
            if _model_digest(target) == _model_digest(source):
                return
        _copy(source, target, without=(REPLAY_FILE, _REPLAY_DIGEST))
        _log.info("%s is kept in %s", description, target)

    def _archive_paths(self, name: str) -> Iterator[Path]:
        yield self._path / name
        yield from (self._path / f"{name}-{copy}" for copy in itertools.count(2))

    def _next_name(self) -> str:
        numbers = [int(path.name) for path in self._path.glob("[0-9]*") if path.name.isdecimal()]
        return f"{max(numbers, default=0) + 1:06d}"

    def _remove_older_replays(self) -> None:
        newest = checkpoint_with_replay(self._path)
        for path in checkpoint_paths(self._path):
            if path != newest:
                _remove_replay(path)

    def _remove_superseded(self) -> None:
        """Deletes old checkpoints to free disk space. Ignores failures.

        The newest checkpoint and the checkpoint with the replay buffer are always kept. Nothing is deleted while
        fewer than ``NEWEST`` checkpoints are complete.
        """
        paths = checkpoint_paths(self._path)
        next_name = self._next_name()
        complete = {int(next_name if path.name == FINAL else path.name): path for path in _read_states(paths)}
        if len(complete) < NEWEST:
            return
        keep = {complete[number] for number in retained(list(complete), self._limit)}
        keep |= {paths[-1], checkpoint_with_replay(self._path) or paths[-1]}
        for path in paths:
            if path not in keep:
                with suppress(OSError):
                    _remove(path)


def checkpoint_paths(folder: Path) -> list[Path]:
    """Returns the numbered checkpoints in ``folder``, oldest first, and then "final".

    Half-written checkpoints are left out. The content is not verified.
    """
    numbered = sorted(
        (path for path in folder.glob("[0-9]*") if path.name.isdecimal()), key=lambda path: int(path.name)
    )
    return [path for path in (*numbered, folder / FINAL) if path.is_dir() and not _is_unfinished(path)]


def archived_paths(folder: Path) -> list[Path]:
    """Returns the checkpoints final-N, best-N and suspected-N in ``folder``."""
    return sorted(path for path in folder.glob("*-*") if re.fullmatch(ARCHIVED, path.name) and is_checkpoint(path))


def checkpoint_with_replay(folder: Path) -> Path | None:
    """Returns the newest checkpoint in ``folder`` that has a replay buffer, or None."""
    for path in reversed(checkpoint_paths(folder)):
        if (path / _REPLAY_DIGEST).exists():
            return path
    return None


def verified_replay(path: Path) -> Path:
    """Returns the file of a checkpoint's replay buffer, or raises RunDirectoryError if damaged."""
    file = path / REPLAY_FILE
    try:
        if file_digest(file).encode() != (path / _REPLAY_DIGEST).read_bytes():
            raise RunDirectoryError(f"{file}: damaged: its checksum differs from {_REPLAY_DIGEST}")
    except OSError as error:
        raise RunDirectoryError(f"{file}: can't be read ({error})") from None
    return file


def newest_state(node: Path) -> CheckpointSummary | None:
    """Returns the state.json of the newest complete checkpoint in the node directory ``node``, or None."""
    states = map(_read_state, reversed(checkpoint_paths(node / "checkpoints")))
    return next(filter(None, states), None)


def best_checkpoint(nodes: Iterable[Path], measure: ScoreMetric | None = None, like: Path | None = None) -> Path | None:
    """Returns the checkpoint in the directories ``nodes`` whose evaluation scored best, if any.

    Only models that were evaluated in the same environment as the checkpoint ``like`` are ranked; see
    ``Manifest.evaluation_task``. ``like`` defaults to the newest checkpoint. ``measure`` is the ranking metric, by
    default the ``run.best_by`` of ``like``.
    """
    folders = [node / "checkpoints" for node in nodes]
    paths = [path for folder in folders for path in (_best_in(folder), *checkpoint_paths(folder))]
    states = _read_states(paths)
    newest = max(states.values(), key=lambda state: state.cluster_env_steps, default=CheckpointSummary())
    if like is not None:
        newest = _read_state(like) or newest
    evaluations = {
        path: score["outcomes"]
        for path, state in states.items()
        if state.evaluation_task == newest.evaluation_task and (score := evaluated_score(path))
        if not is_retracted(path.parents[1], state.cluster_env_steps)
    }
    return best_of(evaluations, measure or parse_measure(newest.best_by))


def task_of(path: Path) -> str | None:
    """Returns the checksum of the environment that checkpoint ``path`` was trained on, or None if it is incomplete."""
    return (_read_state(path) or CheckpointSummary()).task


def cluster_env_steps_of(path: Path) -> int:
    """Returns the env_steps of all nodes together when checkpoint ``path`` was saved, or 0 if it is incomplete."""
    return (_read_state(path) or CheckpointSummary()).cluster_env_steps


def _best_in(folder: Path) -> Path:
    """Returns the path of the best checkpoint in ``folder``. It is "next_best" while "best" is being replaced."""
    return folder / (_NEXT_BEST if is_checkpoint(folder / _NEXT_BEST) else BEST)


def evaluated_score(path: Path) -> dict[str, Any] | None:
    """Returns the evaluation result (the fields of a ``Score``) in a checkpoint's evaluation.json, or None."""
    try:
        score = dict(_load(path / EVALUATION)["scores"][0])
    except _UNREADABLE:
        return None
    return score if "outcomes" in score else None


def is_checkpoint(path: Path) -> bool:
    return (path / _CHECKSUMS).exists()


def portable_files(path: Path) -> list[Path]:
    """Returns the files of a checkpoint that go to other machines: all but the replay buffer.

    checksums.json comes last, because it marks a checkpoint as complete.
    """
    files = [path / name for name in (*_VERIFIED, EVALUATION, _CHECKSUMS)]
    # A symlink in an untrusted run could point to any file of the user.
    existing = [file for file in files if file.exists() and not file.is_symlink()]
    return existing if is_checkpoint(path) else []


def refers_to_best(path: Path) -> bool:
    """Returns whether ``path`` is RUN/best, which is no folder but names the run's best model."""
    return path.name == BEST and not path.exists() and path.parent.is_dir()


def named_folder(path: Path) -> Path:
    """Returns the folder of the run, node or checkpoint that ``path`` refers to.

    A file, or a folder called "nodes" or "checkpoints", refers to its parent.
    """
    folder = path.parent if path.is_file() else path
    if folder.name in ("nodes", "checkpoints") and folder.is_dir():
        return folder.parent
    return folder


def result_path(run: Path, name: str) -> Path:
    """Returns the default path of the output file ``name``, such as a video, for the model at ``run``.

    If ``run`` is a checkpoint, the file goes into its node's directory, because the checkpoint may be removed later.
    No file goes into RUN/best: that path is an alias of the best model, and a real folder would shadow it.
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
    """Reads the newest intact checkpoint in a node's ``directory``. That may also be a checkpoint's own folder.

    Only with ``complete`` does it read the state of the optimiser and the algorithm, which resuming
    needs. It raises RunDirectoryError if no checkpoint can be read.
    """
    if is_checkpoint(directory):
        return _read(directory, complete)
    errors: list[RunDirectoryError] = []
    for path in reversed(checkpoint_paths(directory / "checkpoints")):
        try:
            checkpoint = _read(path, complete)
        except RunDirectoryError as error:
            errors.append(error)
            continue
        for skipped in errors:
            _log.warning("%s; trying the previous checkpoint", skipped)
        return replace(checkpoint, is_fallback=bool(errors))
    if errors:
        raise errors[0]
    for path in archived_paths(directory / "checkpoints"):
        if path.name.startswith(SUSPECTED):
            raise RunDirectoryError(
                f"{directory}: its only model was suspected of a fault. To use it anyway, name its folder: {path}"
            )
    raise RunDirectoryError(
        f"{directory / 'checkpoints'}: no checkpoint yet. "
        "A node saves one every run.checkpoint_interval_s seconds and when it ends. "
        f"See {directory / 'log.txt'}."
    )


def _read(path: Path, complete: bool) -> Checkpoint:
    """Reads one checkpoint and verifies its digests. Raises RunDirectoryError if that fails."""
    file = path / _CHECKSUMS
    needed = list(_ESSENTIAL)
    if (path / _WRAPPER_STATES).exists():  # the file may be missing because the disk was full
        needed.append(_WRAPPER_STATES)
    try:
        checksums = _load(file)
        check_format(path, checksums["format_version"], _written_by(path))
        digests = {name: digest for name, digest in checksums["files"].items() if complete or name in needed}
        if not digests.keys() <= set(_VERIFIED):
            raise RunDirectoryError(f"{file}: it lists other files than a checkpoint has")
        missing = [name for name in _ESSENTIAL if name not in digests]
        missing += [name for name in digests if not (path / name).exists()]
        if missing:
            raise RunDirectoryError(f"{path}: incomplete: missing {', '.join(missing)}")
        parts = {}
        for name, digest in digests.items():
            file = path / name
            if file_digest(file) != digest:
                raise RunDirectoryError(f"{file}: damaged: its checksum differs from {_CHECKSUMS}")
            parts[name] = _load(file)
        file = path / _STATE
        summary = CheckpointSummary.model_validate_json(file.read_bytes())
    except _UNREADABLE as error:
        raise RunDirectoryError(f"{file}: can't be read ({error})") from None
    return Checkpoint(
        model=parts[_MODEL],
        optimizer=parts.get(_OPTIMIZER, {}),
        state=parts[_STATE],
        local=parts.get(_LOCAL, {}),
        wrapper_states=parts.get(_WRAPPER_STATES, ()),
        manifest=parts[_MANIFEST],
        path=path,
        summary=summary,
    )


def _read_state(path: Path) -> CheckpointSummary | None:
    """Returns a checkpoint's state.json, or None if that is unreadable or any file of the checkpoint is missing."""
    with suppress(*_UNREADABLE):
        if all((path / name).exists() for name in _load(path / _CHECKSUMS)["files"]):
            return _read_summary(path)
    return None


def _read_summary(path: Path) -> CheckpointSummary | None:
    """Returns a checkpoint's state.json, even if the files for resuming are missing. Returns None if unreadable."""
    with suppress(*_UNREADABLE):
        if is_checkpoint(path):
            return CheckpointSummary.model_validate_json((path / _STATE).read_bytes())
    return None


def _model_digest(path: Path) -> object:
    with suppress(*_UNREADABLE):
        return _load(path / _CHECKSUMS)["files"][_MODEL]
    return None


def _read_states(paths: Iterable[Path]) -> dict[Path, CheckpointSummary]:
    return {path: state for path in paths if (state := _read_state(path))}


def _written_by(path: Path) -> object:
    """Returns the version of zpala that wrote a checkpoint. Every checkpoint format keeps it in state.json."""
    with suppress(*_UNREADABLE):
        return _load(path / _STATE)["zpala_version"]
    return "(unknown version)"


def _load(file: Path) -> Any:
    """Reads a file of a checkpoint by its suffix: as NumPy arrays by name, as JSON or as text."""
    if file.suffix == ".safetensors":
        return load_file(file)
    text = file.read_text(encoding="utf-8")
    return json.loads(text) if file.suffix == ".json" else text


@contextmanager
def _creating(path: Path) -> Iterator[None]:
    """Creates the empty folder ``path``, and commits it as a checkpoint if the block succeeds.

    The block must write the files, and their checksums into checksums.unfinished.
    """
    _remove(path)
    try:
        path.mkdir(parents=True, exist_ok=True)
        (path / _UNFINISHED).touch()
        yield
        flush_to_disk(path)
        os.replace(path / _UNFINISHED, path / _CHECKSUMS)
    except BaseException:
        if not is_checkpoint(path):
            shutil.rmtree(path, ignore_errors=True)
        raise
    flush_to_disk(path)
    flush_to_disk(path.parent)


def _move(source: Path, target: Path) -> None:
    """Moves the checkpoint ``source`` over ``target``. For crash safety, it deletes ``source`` last."""
    _copy(source, target)
    _remove(source)


def _copy(source: Path, target: Path, without: Collection[str] = ()) -> None:
    with _creating(target):
        for file in _files_in(source):
            if file.name in without:
                continue
            if file.name == _CHECKSUMS:
                copy = target / _UNFINISHED
                shutil.copyfile(file, copy)
            else:
                copy = target / file.name
                _link_or_copy(file, copy)
            flush_to_disk(copy)


def _link_or_copy(file: Path, copy: Path) -> None:
    try:
        os.link(file, copy)
    except OSError:  # a file system without hard links
        shutil.copyfile(file, copy)


def _remove(path: Path) -> None:
    """Deletes a checkpoint, after marking it as unfinished so that a half-deleted one is never loaded."""
    if is_checkpoint(path):
        os.replace(path / _CHECKSUMS, path / _UNFINISHED)
    for file in _files_in(path):
        if file.name != _UNFINISHED:
            file.unlink()
    shutil.rmtree(path, ignore_errors=True)


def _is_unfinished(path: Path) -> bool:
    """Returns whether the checkpoint folder ``path`` is half-written, half-deleted or empty."""
    names = [file.name for file in _files_in(path)]
    return not names or _UNFINISHED in names


def _files_in(path: Path) -> list[Path]:
    """Returns a checkpoint's files, without the hidden ones that NFS keeps for open files."""
    try:
        return [file for file in path.iterdir() if not file.name.startswith(".") and not file.is_dir()]
    except FileNotFoundError, NotADirectoryError:
        return []


def _write_files(folder: Path, content: CheckpointContent, node: str, *, allow_partial: bool) -> None:
    """Writes ``content`` into ``folder``, except for the replay buffer.

    The model comes before the state for resuming, in case the disk becomes full. With
    ``allow_partial``, an error after the model is only logged.
    """
    document = {
        "node": node,
        "zpala_version": __version__,
        "saved_at": time.time(),  # noqa: TID251
        **content.state,
    }
    lines = ",\n".join(f"{json.dumps(name)}: {json.dumps(value, allow_nan=False)}" for name, value in document.items())
    files = {
        _STATE: f"{{\n{lines}\n}}\n".encode(),
        _MANIFEST: content.manifest.encode(),
        _MODEL: save(_contiguous(content.model)),
    }
    if content.wrapper_states:
        files[_WRAPPER_STATES] = json.dumps(content.wrapper_states).encode()
    files |= {_OPTIMIZER: save(_contiguous(content.optimizer)), _LOCAL: save(_contiguous(content.local))}
    digests = {name: xxhash.xxh3_128_hexdigest(data) for name, data in files.items()}
    checksums_text = json.dumps({"format_version": FORMAT_VERSION, "files": digests}, indent=2)
    checksums = checksums_text.encode() + b"\n"
    for name, data in {_UNFINISHED: checksums, **files}.items():
        file = folder / name
        try:
            file.write_bytes(data)
            flush_to_disk(file)
        except OSError as error:
            file.unlink(missing_ok=True)
            if not allow_partial or name in (_UNFINISHED, *_ESSENTIAL):
                raise
            _log.error(
                "%s can't be written (%s): this checkpoint contains only the model: zpala eval works, resuming doesn't",
                name,
                error.strerror or error,
            )
            return


def _add_replay(path: Path, replay: Tensors) -> None:
    """Writes the replay buffer into the checkpoint ``path``, without a copy in RAM. A full disk only logs a warning."""
    if not replay:
        return
    file = path / REPLAY_FILE
    unfinished = path / f"{_REPLAY_DIGEST}.unfinished"
    try:
        save_file(_contiguous(replay), file)
        flush_to_disk(file)
        unfinished.write_bytes(file_digest(file).encode())
        flush_to_disk(unfinished)
        os.replace(unfinished, path / _REPLAY_DIGEST)
        flush_to_disk(path)
    except (OSError, SafetensorError) as error:
        _remove_replay(path)
        _log.warning("the replay buffer can't be written (%s): the checkpoint doesn't contain it", error)


def _remove_replay(path: Path) -> None:
    with suppress(OSError):
        (path / _REPLAY_DIGEST).unlink(missing_ok=True)
        (path / REPLAY_FILE).unlink(missing_ok=True)


def _contiguous(arrays: Tensors) -> dict[str, NDArray[Any]]:
    return {name: np.asarray(array, order="C") for name, array in arrays.items()}
