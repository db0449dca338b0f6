"""Decides which runs ``zpala eval`` and ``zpala plot`` use, and which of them are seeds of one variant."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from zpala.config.study import BASELINE
from zpala.errors import FINISHED_CODES, ExitCode, RunDirectoryError
from zpala.runs.absent_nodes import has_seen_end
from zpala.runs.process_status import read_process_facts
from zpala.runs.study import read_study

NODES = "nodes"  # the name of the number of nodes among an experiment's settings
ENVIRONMENT = "environment.id"  # For Atari, ``experiment_of`` replaces its value with the protocol.
_ALGORITHM = "algorithm.name"
_NOT_STARTED = "not started"
_NO_FAILURE = (None, *FINISHED_CODES, ExitCode.STOPPED, ExitCode.HANGUP, ExitCode.INTERRUPTED)


class SelectedRun(NamedTuple):
    """A path that the user has named, or a run of a study that the user has named."""

    path: Path
    name: str  # its name in messages
    in_study: bool = False
    variant: str = ""  # empty unless its study has named variants


class Experiment(NamedTuple):
    """The facts of a run that decide which other runs repeat it with another seed."""

    variant: str
    game: str
    protocol: str
    settings: Mapping[str, object]  # ``experiment_of`` its manifest, and ``NODES``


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
                selected.append(SelectedRun(path / run.directory, name, True, run.variant if has_variants else ""))
    if not selected:
        raise RunDirectoryError(f"{paths[0]}: no run of this study has started. Repeat the study's command, or wait.")
    unique: dict[Path, SelectedRun] = {}
    for candidate in sorted(selected, key=lambda run: not run.in_study):  # Only a study knows the variant.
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


def variant_labels(runs: Sequence[Experiment]) -> list[str]:
    """Returns a label for each run. Runs of one game with the same label differ only in their seeds.

    A label is the variant's name in a study, or else as few settings as tell the runs apart, such as "ppo, 4 nodes". If
    the runs of a named variant differ, as while a study is extended, it has both.
    """
    names = {
        variant: _distinguishing_settings([run for run in runs if run.variant == variant])
        for variant in {run.variant for run in runs}
    }
    labels = []
    for run in runs:
        parts = [_setting_text(name, run.settings[name]) for name in names[run.variant] if name in run.settings]
        labels.append(", ".join(filter(None, [run.variant, *parts])) or _setting_text(NODES, run.settings[NODES]))
    return labels


def _distinguishing_settings(runs: Sequence[Experiment]) -> list[str]:
    """Returns the names of as few settings as tell the runs of each game apart.

    Different games may have different settings. A setting that a run lacks, because a later version of zpala has added
    it, is no difference.
    """
    chosen = []
    if len({run.protocol for run in runs if run.protocol}) > 1:
        chosen.append(ENVIRONMENT)
    if not runs[0].variant and len({str(run.settings.get(_ALGORITHM)) for run in runs}) > 1:
        chosen.append(_ALGORITHM)
    for name in dict.fromkeys(
        (ENVIRONMENT, _ALGORITHM, NODES, "preset", *(key for run in runs for key in run.settings))
    ):
        values: dict[tuple[str, ...], set[str]] = {}
        for run in runs:
            if name in run.settings:
                group = (run.game, *(str(run.settings.get(setting)) for setting in chosen))
                values.setdefault(group, set()).add(str(run.settings[name]))
        if any(len(distinct) > 1 for distinct in values.values()):
            chosen.append(name)
    return chosen


def _setting_text(name: str, value: object) -> str:
    if name == NODES:
        return f"{value} node{'' if value == 1 else 's'}"
    if name in (ENVIRONMENT, _ALGORITHM, "preset"):
        return str(value)
    if name.endswith(".py"):
        return f"{name} {value}"
    return f"{name.rpartition('.')[2]} {value}"


def differences_between_games(runs: Sequence[Experiment], labels: Sequence[str]) -> list[str]:
    """Returns a sentence for each setting that differs between the Atari games of a label, which share a summary."""
    games: dict[tuple[str, str], dict[str, dict[str, None]]] = {}  # by label and setting, then by value
    for run, label in zip(runs, labels, strict=True):
        if run.protocol:
            for name, value in run.settings.items():
                games.setdefault((label, name), {}).setdefault(str(value), {})[run.game] = None
    sentences = []
    for (label, name), games_by_value in games.items():
        if len(games_by_value) > 1:
            values = "; ".join(f"{value} for {', '.join(names)}" for value, names in games_by_value.items())
            sentences.append(f"the games of {label} differ in {name}: {values}")
    return sentences
