"""Turns the description of a study into checked groups of runs, one for each variant and environment."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from zpala.cluster.env_preflight import Findings
from zpala.cluster.launch import Launcher, choose_nodes, is_over, settings_of_launch
from zpala.cluster.plan import RemoteOptions
from zpala.cluster.ray_launch import lasting_path
from zpala.cluster.study.comparability import Experiment
from zpala.cluster.study.display import PlannedRun
from zpala.cluster.study.folder import StudyFolder, env_label
from zpala.cluster.study.plan import Demand
from zpala.config.cli_options import with_separate_entries
from zpala.config.sections import Config
from zpala.config.settings_source import SettingsSource
from zpala.config.study import NODES_FIELD, Study, Variant
from zpala.errors import Error, RunDirectoryError
from zpala.runs.directory import RUNS, directory_name
from zpala.runs.progress import DisplayState
from zpala.runs.study import StudySettings
from zpala.system.tables_and_progress import progress

# It gets the arguments of ``load_config``, and returns the settings, and the overrides with TOML's types.
Loader = Callable[[SettingsSource | None, Mapping[str, object], Mapping[str, str]], tuple[Config, Mapping[str, object]]]


@dataclass(slots=True)
class Group:
    """The runs of one variant on one environment, which differ only in their seeds."""

    variant: Variant
    overrides: Mapping[str, object]  # those of the study and of the variant, with TOML's types
    launcher: Launcher
    runs: list[PlannedRun]

    @property
    def unfinished(self) -> list[PlannedRun]:
        return [run for run in self.runs if run.state != DisplayState.FINISHED]

    def experiment(self, settings: StudySettings) -> Experiment:
        name = self.variant.name
        shared = settings.run_file | settings.overrides
        return Experiment(name, settings.variants[name], shared, self.launcher.manifest, self.runs[0].nodes)

    def demand(self) -> Demand:
        planner = self.launcher.planner
        nodes = self.runs[0].nodes or None
        return Demand(planner.machine, planner.workload, planner.learning, len(self.unfinished), nodes)


def prepare_groups(
    study: Study, machines: RemoteOptions, resume: bool | None, verbose: bool, load: Loader
) -> tuple[StudyFolder | None, list[Group]]:
    """Loads the settings of all runs, finds their directories, and then makes the slower preflight checks."""
    loaded = []
    for env in study.envs or [None]:
        for variant in study.variants:
            with _naming(variant, ""):
                places = variant.settings.places if variant.is_in_file else {}
                loaded.append((variant, *load(study.run_file, study.overrides_of(variant, env), places)))
    path = loaded[0][1].run.directory or (RUNS / directory_name(study.name) if study.name else None)
    folder = None if path is None else StudyFolder(lasting_path(path) if machines.ray else path)
    has_only_seeds = not study.envs and len(loaded) == 1 and not study.variants[0].settings.places

    def directories_of(variant: Variant, config: Config) -> dict[int, Path | None]:
        seeds = study.seeds or [config.run.seed]
        if folder is None:
            return dict.fromkeys(seeds)
        env = config.environment.id
        return {seed: folder.add(variant.name, env, seed, has_only_seeds=has_only_seeds) for seed in seeds}

    all_directories = [directories_of(variant, config) for variant, config, _ in loaded]
    if resume is False and folder is not None and folder.has_begun:
        raise RunDirectoryError(f"{folder.path}: this study has begun. For a new one, give another --run-dir.")
    checker = _Checker(study, folder, machines, resume, verbose)
    groups: list[Group] = []
    with progress("trying each variant on each environment") as advance:
        for (variant, config, overrides), directories in zip(loaded, all_directories, strict=True):
            advance(len(groups) / len(loaded))
            with _naming(variant, env_label(config.environment.id) if study.envs else ""):
                launcher = checker.launcher_for(variant, config, *next(iter(directories.items())))
            runs = []
            for seed, directory in directories.items():
                run = PlannedRun(variant.name, seed, launcher, directory or launcher.for_run(seed, None).earlier_run())
                if run.directory is not None and is_over(run.directory):
                    run.state = DisplayState.FINISHED
                runs.append(run)
            groups.append(Group(variant, overrides, launcher, runs))
    return folder, groups


def given_settings(study: Study, groups: Sequence[Group]) -> StudySettings:
    """Returns the settings that the command gave for ``study``, with TOML's types."""
    shared: dict[str, object] = {}
    variants = {}
    for group in reversed(groups):  # A pickled object takes its name from the first group, which starts first.
        own = group.variant.settings.values
        shared |= {name: group.overrides[name] for name in study.overrides if name not in own}
        variants[group.variant.name] = {name: group.overrides[name] for name in own}
        if group.variant.nodes:
            variants[group.variant.name][NODES_FIELD] = group.variant.nodes
    has_own_envs = any("environment.id" in table for table in variants.values())
    return StudySettings(
        run_file=with_separate_entries(study.run_file.values if study.run_file else {}),
        overrides=with_separate_entries(shared),
        variants=variants,
        has_envs=bool(study.envs or "environment.id" in shared) and not has_own_envs,
    )


class _Checker:
    """Makes the preflight checks of a study."""

    def __init__(
        self, study: Study, folder: StudyFolder | None, machines: RemoteOptions, resume: bool | None, verbose: bool
    ) -> None:
        self._study = study
        self._folder = folder
        self._machines = machines
        self._resume = resume
        self._verbose = verbose
        self._findings = Findings(machines.dry_run)

    def launcher_for(self, variant: Variant, config: Config, seed: int, directory: Path | None) -> Launcher:
        """Returns the launcher of a group, whose first run has ``seed`` and ``directory``."""
        study = self._study
        folder = self._folder
        earlier_nodes = folder.earlier_nodes() if folder else None
        nodes = choose_nodes(variant.nodes or study.nodes, self._machines, None, earlier_nodes)
        resume = self._resume
        if folder is not None:
            # All seeds take the defaults and the measurements with which the group began.
            if earlier := folder.earlier_run(variant.name, config.environment.id):
                directory = earlier
            else:
                resume = False  # A new default in the user's code may be the fix for a failed run.
        config = config.with_run(directory=directory)
        seeds = () if folder else study.seeds
        config = settings_of_launch(config, nodes, resume=resume, seeds=seeds)
        config = config.with_run(seed=seed, directory=directory)
        return Launcher(config, nodes, self._resume, self._verbose, study=self._findings)


@contextmanager
def _naming(variant: Variant, env: str) -> Iterator[None]:
    """Begins an error with the names of ``variant``, if it has settings, and of the environment ``env``."""
    try:
        yield
    except Error as error:
        subject = f"variant {variant.name}" if variant.settings.places else ""
        error.args = (": ".join(filter(None, [subject, env, str(error)])),)
        raise
