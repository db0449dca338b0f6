"""Gives each run of a study its directory, and keeps a later command from mixing its results with different ones."""

import itertools
import os
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from zpala.cluster.study.comparability import Experiment, setting_differences, unnamed_differences
from zpala.cluster.study.stored import settings_of, updated
from zpala.config.study import NODES_FIELD
from zpala.errors import ConfigError, ExitCode, RunDirectoryError
from zpala.node.setup.run_choice import has_finished
from zpala.runs.checkpoints import checkpoint_paths
from zpala.runs.directory import (
    STOP_REQUEST,
    UNFETCHED,
    LaunchMethod,
    directory_name,
    is_locked,
    lock,
    point_latest,
    read_facts,
    writing,
)
from zpala.runs.manifest import Differences, Manifest, describe_differences, manifest_of_run
from zpala.runs.process_status import read_process_facts
from zpala.runs.study import StudyRun, StudySettings, read_record, write_record
from zpala.system.user_code.file_importer import file_label
from zpala.system.user_code.references import comparable_name

_DISCARDED = "discarded"
_FAILURES = (ExitCode.UNEXPECTED, ExitCode.USAGE, ExitCode.NUMERICAL, ExitCode.ENVIRONMENT)


class StudyFolder:
    """The runs in the folder ``path``, and those that the current command adds. Only ``opened`` writes.

    Attributes:
        record: The content of study.json. ``opened`` replaces its runs and settings, and keeps other changes.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        if (path / "hosts.txt").exists() and (path / "run.json").exists():
            raise RunDirectoryError(f"{path} is the directory of a single run. Give the study another --run-dir.")
        if is_locked(path):
            raise RunDirectoryError(
                f"{path}: another zpala launch trains this study. Wait for its end, or use zpala stop "
                f"{shlex.quote(str(path))}."
            )
        self.record = record = read_record(path)
        self._settings = settings_of(path, record)
        self._earlier = {_key(run): run for run in record.runs if (path / run.directory).exists()}
        self._wanted: dict[tuple[str, str, int], StudyRun] = {}
        self._env_ids = {comparable_name(run.env): run.env for run in self._earlier.values()}
        self._taken = {run.directory for run in self._earlier.values()}
        self._begun: dict[StudyRun, Manifest] = {}
        self._outdated: set[StudyRun] = set()
        for run in self._earlier.values():
            self._read(run)

    def add(self, variant: str, env: str, seed: int, *, has_only_seeds: bool) -> Path:
        """Lists a run of the current command, and returns its directory."""
        key = (variant, comparable_name(env), seed)
        if key in self._wanted:
            raise ConfigError(f"two environments of the study are called {file_label(env)}. Rename one of them.")
        run = self._earlier.get(key)
        if run is None:
            name = directory_name(env_label(env))
            folders = (Path(variant, folder) for folder in _numbered(name))
            directories = (folder / f"seed-{seed}" for folder in itertools.chain([Path()][:has_only_seeds], folders))
            directory = next(directory for directory in directories if directory not in self._taken)
            # Reports group the runs by this id, which must not change if the user's project moves.
            env = self._env_ids.setdefault(comparable_name(env), env)
            run = StudyRun(variant=variant, env=env, seed=seed, directory=directory)
            self._taken.add(directory)
            self._read(run)
        self._wanted[key] = run
        return self.path / run.directory

    @property
    def has_begun(self) -> bool:
        return bool(self._begun)

    def earlier_run(self, variant: str, env: str) -> Path | None:
        """Returns the directory of a run of ``variant`` on ``env`` with a result, preferably an unfinished one."""
        runs = [self.path / run.directory for run in self._begun if _key(run)[:2] == (variant, comparable_name(env))]
        return min(filter(_has_result, runs), key=has_finished, default=None)

    def earlier_nodes(self) -> int | None:
        """Returns the number of nodes with which the study's runs began, unless their variant has its own."""
        return next(map(self._nodes, self._begun_with_shared_nodes()), None)

    def is_outdated(self, directory: Path) -> bool:
        """Returns whether ``opened`` will discard the run in ``directory``."""
        return any(self.path / run.directory == directory for run in self._outdated)

    def check(self, experiments: Sequence[Experiment]) -> None:
        """Raises RunDirectoryError if a run that has begun differs from its variant in ``experiments``.

        It also does so if a new one of them differs from another variant in something that neither names.

        A run without a result is only marked as outdated, because the change may be the fix for its failure.
        """
        for run in self._begun:
            differences = self._differences(run, experiments)
            directory = self.path / run.directory
            if differences and _has_result(directory):
                raise RunDirectoryError(
                    f"{directory} began with other settings or code than the variant {run.variant} has now: "
                    f"{describe_differences(differences)}. Give the variant a new name, or the study another "
                    f"--run-dir. To train the variant anew, delete {self._directories_of(run.variant)}."
                )
            if differences:
                self._outdated.add(run)
        self._check_new(experiments)
        shared = [experiment.nodes for experiment in experiments if NODES_FIELD not in experiment.named]
        for run in self._begun_with_shared_nodes() if shared else ():
            if self._nodes(run) != shared[0] and _has_result(self.path / run.directory):
                raise RunDirectoryError(
                    f"{self.path}: the study's runs have {self._nodes(run)} node(s), and the new ones would have "
                    f"{shared[0]}. Leave out -n. To compare numbers of nodes, add a variant: "
                    f"--variant NAME='-n {shared[0]}'."
                )

    def _check_new(self, experiments: Sequence[Experiment]) -> None:
        """Compares each experiment that has no result yet with every other variant, if possible on its environment."""
        with_result = {_key(run)[:2]: run for run in self._begun if _has_result(self.path / run.directory)}
        variants: dict[str, dict[str, Experiment]] = {}
        new = [experiment for experiment in experiments if (experiment.variant, experiment.env) not in with_result]
        kept = [experiment for experiment in experiments if (experiment.variant, experiment.env) in with_result]
        for experiment in [*map(self._experiment_of, with_result.values()), *kept]:
            variants.setdefault(experiment.variant, {})[experiment.env] = experiment
        for now in new:
            variants.setdefault(now.variant, {})[now.env] = now
            for variant, by_env in variants.items():
                other = by_env.get(now.env) or next(iter(by_env.values()))
                if variant != now.variant and (differences := unnamed_differences(other, now)):
                    raise RunDirectoryError(
                        f"{self.path}: the variant {now.variant} would differ from {variant} in something that no "
                        f"variant names: {describe_differences(differences)}. Give all variants the same value, "
                        f"or name it among the options of {now.variant}."
                    )

    @contextmanager
    def opened(self, command: StudySettings) -> Iterator[list[str]]:
        """Locks the folder, discards the outdated runs, and writes study.json. Yields lines for the user."""
        with writing(self.path):
            self.path.mkdir(parents=True, exist_ok=True)
            descriptor = lock(self.path)
        try:
            with writing(self.path):
                (self.path / STOP_REQUEST).unlink(missing_ok=True)
                lines = [self._discard(run) for run in self._begun if run in self._outdated]
                for run in self._wanted.values():
                    # A local launch that was killed in its first seconds leaves a directory that can't be resumed.
                    is_local = read_facts(self.path / run.directory).launcher is LaunchMethod.LOCAL
                    if is_local and run not in self._begun and not _has_result(self.path / run.directory):
                        self._discard(run)
            self.record.runs = self._runs()
            envs = [run.env for run in self._wanted.values()]
            self.record.settings = updated(self._settings, command, self.record, envs)
            write_record(self.path, self.record)
            point_latest(self.path)
            yield lines
        finally:
            with suppress(OSError):
                (self.path / STOP_REQUEST).unlink()
            os.close(descriptor)

    def _runs(self) -> list[StudyRun]:
        """Returns the runs by variant, in the command's order. The baseline stays first if the command omits it."""
        wanted = list(self._wanted.values())
        kept = [run for key, run in self._earlier.items() if key not in self._wanted and run not in self._outdated]
        baseline = [run.variant for run in self._earlier.values()][:1]
        variants = [run.variant for run in wanted]
        order = list(dict.fromkeys([*(set(baseline) - set(variants)), *variants, *(run.variant for run in kept)]))
        return sorted([*kept, *wanted], key=lambda run: order.index(run.variant))

    def _read(self, run: StudyRun) -> None:
        if manifest := manifest_of_run(self.path / run.directory):
            self._begun[run] = manifest

    def _nodes(self, run: StudyRun) -> int:
        return read_facts(self.path / run.directory).nodes

    def _begun_with_shared_nodes(self) -> list[StudyRun]:
        return [run for run in self._begun if NODES_FIELD not in self._settings.variants.get(run.variant, ())]

    def _experiment_of(self, run: StudyRun) -> Experiment:
        stored = self._settings
        named = stored.variants.get(run.variant, {})
        shared = stored.run_file | stored.overrides
        return Experiment(run.variant, named, shared, self._begun[run], self._nodes(run))

    def _differences(self, run: StudyRun, experiments: Sequence[Experiment]) -> Differences:
        """Compares ``run``, which has begun, with its variant in ``experiments``, if it is among them."""
        before = self._experiment_of(run)
        candidates = [other for other in experiments if other.variant == run.variant]
        now = max(candidates, key=lambda other: other.env == before.env, default=None)
        if now is None:
            return {}
        return setting_differences(before, now) | (
            {} if before.nodes == now.nodes else {"nodes": (before.nodes, now.nodes)}
        )

    def _directories_of(self, variant: str) -> str:
        tops = [run.directory.parts[0] for run in self._begun if run.variant == variant]
        names = dict.fromkeys(re.sub("^seed-[0-9]+$", "seed-*", top) for top in tops)
        return " and ".join(str(self.path / name) for name in names)

    def _discard(self, run: StudyRun) -> str:
        """Moves the directory of ``run`` out of the way, and returns a line that says so."""
        parent = self.path / _DISCARDED / run.directory.parent
        target = next(parent / name for name in _numbered(run.directory.name) if not (parent / name).exists())
        parent.mkdir(parents=True, exist_ok=True)
        (self.path / run.directory).rename(target)
        return f"{self.path / run.directory} had no result, and its settings or code have changed. It is now {target}"


def env_label(env: str) -> str:
    """Returns the short name of an environment: "Pong" for "ALE/Pong-v5", and a file without its folder."""
    return re.sub(r"^ALE/(\w+)-v5$", r"\1", file_label(env))


def _key(run: StudyRun) -> tuple[str, str, int]:
    return run.variant, comparable_name(run.env), run.seed


def _numbered(name: str) -> Iterator[str]:
    yield name
    yield from (f"{name}.{number}" for number in itertools.count(2))


def _has_result(run: Path) -> bool:
    """Returns whether ``run`` may still be training, has finished, or has a checkpoint and has not failed."""
    nodes = list(run.glob("nodes/*/"))
    if (run / UNFETCHED).exists() or any(map(is_locked, [run, *nodes])) or has_finished(run):
        return True
    has_failed = any(process and process.exit_code in _FAILURES for process in map(read_process_facts, nodes))
    return not has_failed and any(checkpoint_paths(node / "checkpoints") for node in nodes)
