"""Decides which runs ``zpala eval`` and ``zpala plot`` use."""

from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from zpala.config.study import BASELINE
from zpala.errors import FINISHED_CODES, ExitCode, RunDirectoryError
from zpala.runs.absent_nodes import has_seen_end
from zpala.runs.process_status import read_process_facts
from zpala.runs.study import read_study

_NOT_STARTED = "not started"
_NO_FAILURE = (None, *FINISHED_CODES, ExitCode.STOPPED, ExitCode.HANGUP, ExitCode.INTERRUPTED)


class SelectedRun(NamedTuple):
    """A path that the user has named, or a run of a study that the user has named."""

    path: Path
    name: str  # its name in messages
    study: Path | None = None  # the folder of its study
    variant: str = ""  # empty unless its study has named variants


def select_runs(paths: Sequence[Path], *, unfinished: bool) -> tuple[list[SelectedRun], list[str]]:
    """Replaces the folders of studies by their runs. Also returns sentences that name the runs that are left out.

    A study's unfinished runs count only with ``unfinished``, or while none of its runs has finished.
    """
    if not paths:
        raise RunDirectoryError("the list of runs is empty. Name a study or at least one run.")
    paths = list({path.resolve(): path for path in paths}.values())  # runs/latest is a second name of a folder.
    selected = []
    left_out = []
    for path in paths:
        study = read_study(path)
        if study is None:
            selected.append(SelectedRun(path, str(path)))
            continue
        has_variants = any(run.variant != BASELINE for run in study)
        states = [unfinished_state(list((path / run.directory).glob("nodes/*/"))) for run in study]
        for run, state in zip(study, states, strict=True):
            name = str(run.directory if len(paths) == 1 else path / run.directory)
            if state == _NOT_STARTED or (state and not unfinished and not all(states)):
                left_out.append((name, f"left out ({state})"))
            else:
                selected.append(SelectedRun(path / run.directory, name, path, run.variant if has_variants else ""))
    if not selected:
        raise RunDirectoryError(f"{paths[0]}: no run of this study has started. Repeat the study's command, or wait.")
    unique: dict[Path, SelectedRun] = {}
    for candidate in sorted(selected, key=lambda run: not run.study):  # Only a study knows the variant.
        unique.setdefault(candidate.path.resolve(), candidate)
    return list(unique.values()), name_runs(left_out)


def unfinished_state(nodes: Collection[Path]) -> str:
    """Returns why the run with the node directories ``nodes`` has no final result, or "" if it has finished."""
    if not nodes:
        return _NOT_STARTED
    processes = list(filter(None, map(read_process_facts, nodes)))
    if any(process.alive for process in processes):
        return "still running"
    if has_seen_end(nodes):
        return ""
    return "unfinished" if all(process.exit_code in _NO_FAILURE for process in processes) else "failed"


def name_runs(remarks: Iterable[tuple[str, str]]) -> list[str]:
    """Turns pairs of a run's name and a remark into one line for each remark, such as "left out (failed): a, b"."""
    names: dict[str, list[str]] = {}
    for name, remark in remarks:
        names.setdefault(remark, []).append(name)
    return [f"{remark}: {', '.join(runs)}" for remark, runs in names.items()]
