"""Turns the description of a study into checked groups of runs, one for each variant and environment."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from zpala.cluster.launch import Launcher, StudyFindings, choose_nodes, is_over, settings_of_launch
from zpala.cluster.plan import RemoteOptions
from zpala.cluster.ray_launch import lasting_path
from zpala.cluster.study.display import PlannedRun
from zpala.cluster.study.folder import OWN_NODES, Experiment, StudyFolder, env_label
from zpala.cluster.study.plan import Demand
from zpala.config.cli_options import command_line_source, table_of
from zpala.config.precedence import load_config
from zpala.config.sections import Config, fields
from zpala.config.settings_source import SettingsSource
from zpala.config.study import Study, Variant
from zpala.config.task_preset import is_preset_open
from zpala.errors import Error, RunDirectoryError
from zpala.rl.algorithms.a2c import A2CSettings
from zpala.runs.directory import RUNS, directory_name
from zpala.runs.progress import DisplayState

# It gets the run file and the overrides, and returns the settings and the overrides with TOML's types.
Loader = Callable[[SettingsSource | None, Mapping[str, object]], tuple[Config, Mapping[str, object]]]


@dataclass(slots=True)
class Group:
    """The runs of one variant on one environment, which differ only in their seeds."""

    variant: Variant
    given: set[str]  # see ``StudyRecord.given``
    launcher: Launcher
    runs: list[PlannedRun]

    @property
    def unfinished(self) -> list[PlannedRun]:
        return [run for run in self.runs if run.state != DisplayState.FINISHED]

    def experiment(self) -> Experiment:
        return Experiment(self.variant.name, self.given, self.launcher.manifest, self.runs[0].nodes)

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
                loaded.append((variant, *load(study.run_file, study.overrides_of(variant, env))))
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
    groups = []
    for (variant, config, overrides), directories in zip(loaded, all_directories, strict=True):
        with _naming(variant, env_label(config.environment.id) if study.envs else ""):
            launcher = checker.launcher_for(variant, config, overrides, *next(iter(directories.items())))
        runs = []
        for seed, directory in directories.items():
            run = PlannedRun(variant.name, seed, launcher, directory or launcher.for_run(seed, None).earlier_run())
            if run.directory is not None and is_over(run.directory):
                run.state = DisplayState.FINISHED
            runs.append(run)
        given = {table_of(name) or name for name in [*overrides, *(study.run_file.values if study.run_file else ())]}
        if variant.nodes:
            given.add(OWN_NODES)
        groups.append(Group(variant, given, launcher, runs))
    return folder, groups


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
        self._findings = StudyFindings({}, [])
        self._presets: dict[str, str | None] = {}  # by the settings that choose them, so that variants share a check

    def launcher_for(
        self, variant: Variant, config: Config, overrides: Mapping[str, object], seed: int, directory: Path | None
    ) -> Launcher:
        """Returns the launcher of a group, whose first run has ``seed`` and ``directory``."""
        study = self._study
        folder = self._folder
        earlier_nodes = folder.earlier_nodes() if folder else None
        nodes = choose_nodes(variant.nodes or study.nodes, self._machines, None, earlier_nodes)
        # Otherwise a variant with another learning rate would lose the preset that its baseline gets.
        # A hyperparameter that all runs share declines the baseline's preset, too.
        tuned = _tuned_settings(variant) - study.overrides.keys()
        if tuned and (preset := self._preset_without(tuned, overrides, nodes)):
            config = load_config(study.run_file, overrides, task_preset=preset)
        resume = self._resume
        if folder is not None:
            # All seeds take the defaults and the measurements with which the group began.
            if earlier := folder.earlier_run(variant.name, config.environment.id):
                directory = earlier
            else:
                resume = False  # A new default in the user's code may be the fix for a failed run.
        config = config.with_run(directory=directory)
        seeds = () if folder else study.seeds
        config = settings_of_launch(config, study.run_file, overrides, nodes, resume=resume, seeds=seeds)
        config = config.with_run(seed=seed, directory=directory)
        return Launcher(config, nodes, self._resume, self._verbose, study=self._findings)

    def _preset_without(
        self, tuned: set[str], overrides: Mapping[str, object], nodes: int | RemoteOptions | None
    ) -> str | None:
        others = {name: value for name, value in overrides.items() if name not in tuned}
        plain = load_config(self._study.run_file, others)
        if not is_preset_open(plain):
            return None
        key = repr(others)
        if key not in self._presets:
            self._presets[key] = Launcher(plain, nodes, False, self._verbose, study=self._findings).config.preset
        return self._presets[key]


def _tuned_settings(variant: Variant) -> set[str]:
    """Returns the names of the hyperparameters of A2C and of the network that ``variant`` changes."""
    names = {name for name, _ in fields(A2CSettings) if name.startswith(("algorithm.", "network."))}
    return (names - {"algorithm.name", "network.name"}) & variant.settings.values.keys()


@contextmanager
def _naming(variant: Variant, env: str) -> Iterator[None]:
    """Makes an error cite the line of a variant's setting, or else name the variant and the environment ``env``."""
    try:
        yield
    except Error as error:
        text = str(error)
        as_options = command_line_source(variant.settings.values)
        for setting in variant.settings.values:
            text = text.replace(f"{as_options.place(setting)}: ", f"{variant.settings.place(setting)}: ", 1)
        subjects = [f"variant {variant.name}"] if variant.settings.places and text == str(error) else []
        error.args = (": ".join(filter(None, [*subjects, env, text])),)
        raise
