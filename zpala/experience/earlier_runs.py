"""Imports the transitions of earlier runs into a new run (``run.steps_from``), without executing any of their code."""

from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from zpala.errors import ConfigError
from zpala.experience.files import LogFileChunk, LogFileHeader, log_files, read_file
from zpala.experience.transition_records import IMPORTED, VERSION, StepFormat, Steps
from zpala.gossip.messages import ExperienceLogId

PART_BYTES = 2**21


class ImportedSteps(NamedTuple):
    """Consecutive transitions of an experience log in an earlier run, starting at position ``first``."""

    run: Path
    log: ExperienceLogId
    first: int
    steps: Steps


def step_files(run: Path) -> list[Path]:
    """Returns the experience log files of all nodes of ``run``, oldest first. Raises ConfigError if it has none."""
    paths = [path for node in run.glob("nodes/*") for path in log_files(node) if path.lstat().st_size]
    if not paths:
        raise ConfigError(
            f"run.steps_from: {run} has no logged steps on this machine. Name a run directory that has files in "
            "nodes/*/steps. Runs with large observations have none, and a2c has them only with workers."
        )
    for path in paths:  # A symbolic link in an untrusted run could name any file of the user.
        if path.is_symlink():
            raise ConfigError(f"run.steps_from: {path} is a link. Replace it by the file itself.")
    return sorted(paths, key=lambda path: path.name)


def read_runs(
    runs: Sequence[Path], header: LogFileHeader, step_format: StepFormat, *, has_wrappers: bool, insists: bool
) -> Iterator[ImportedSteps]:
    """Yields the transitions of ``runs``, oldest first, in the format of a new run whose files have this ``header``.

    Transitions are deduplicated by experience log and position, because several runs may contain the same log.
    Unless ``insists`` is set, the earlier environment must have had the same code and settings as the new one.
    ``has_wrappers`` says whether the new environment has wrappers. If it has none, the raw rewards are used.

    Raises:
        ConfigError: A run has no transitions, or they are invalid or incompatible with the new run.
        RunDirectoryError: A file is damaged, or is not an experience log in the current format.
    """
    lengths: Counter[ExperienceLogId] = Counter()
    empty = list(dict.fromkeys(runs))
    # The copies of a log in several runs may begin at different positions, so the files of all are sorted together.
    files = sorted(((path, run) for run in empty for path in step_files(run)), key=lambda file: file[0].name)
    for path, run in files:
        for part in read_file(path, PART_BYTES, is_strict=True):
            _check_fit(run, part, header, step_format, insists)
            empty = [other for other in empty if other != run]
            log, first, data = part.chunk
            steps = step_format.converted(np.frombuffer(data, part.header.dtype)[max(0, lengths[log] - first) :])
            if not len(steps):
                continue
            first = max(first, lengths[log])
            lengths[log] = first + len(steps)
            steps[VERSION] = IMPORTED
            if not has_wrappers:  # A wrapper of the earlier run may have scaled the rewards.
                steps["rewards"] = steps["raw_rewards"]
            if problems := step_format.problems(steps):
                raise ConfigError(
                    f"run.steps_from: the log of {run} is damaged: {'; '.join(problems)}. Leave out that run."
                )
            yield ImportedSteps(run, log, first, steps)
    if empty:
        raise ConfigError(f"run.steps_from: the log of {empty[0]} has no whole step. Leave out that run.")


def _check_fit(run: Path, file: LogFileChunk, header: LogFileHeader, step_format: StepFormat, insists: bool) -> None:
    units = file.header.units
    differences = {
        "observations": units.observations != header.units.observations,
        "actions": units.actions != header.units.actions,
        "agents": len(units.agents) != len(header.units.agents),
        "action memory": units.has_action_memory != header.units.has_action_memory,
        "action masks": units.has_action_masks != header.units.has_action_masks,
    }
    differing = " and ".join(name for name, differs in differences.items() if differs)
    if differing or not step_format.can_convert(file.header.dtype):
        raise ConfigError(
            f"run.steps_from: the steps of {run} have other {differing or 'fields'} "
            "than this run. Use the spaces, wrappers and --action-memory of that run, or leave it out."
        )
    if file.header.task != header.task and not insists:
        raise ConfigError(
            f"run.steps_from: the environment of {run} had other code, arguments or wrappers, so its rewards may be "
            "wrong now. Any change of code in its files counts, also in a controller there. To use its steps anyway, "
            "add --set algorithm.keep_replay=true."
        )
