"""Launches a study: checks all its variants and environments, plans the machine, and trains the unfinished runs."""

import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from zpala.cluster.launch import Launcher, StudyFindings, choose_nodes, is_over, settings_of_launch
from zpala.cluster.plan import RemoteOptions
from zpala.cluster.ray_launch import lasting_path
from zpala.cluster.study.display import SUBMITTED, PlannedRun, StudyDisplay
from zpala.cluster.study.folder import OWN_NODES, Experiment, StudyFolder, env_label
from zpala.cluster.study.plan import Demand, StudyPlan, plan_nodes, plan_study
from zpala.cluster.study.scheduler import Scheduler
from zpala.config.cli_options import command_line_source, table_of
from zpala.config.precedence import load_config
from zpala.config.sections import Config, fields
from zpala.config.settings_source import SettingsSource
from zpala.config.study import Study, Variant
from zpala.config.task_preset import is_preset_open
from zpala.environments.adapters.create import takes_instance
from zpala.environments.adapters.instance_identity import PARAMETER
from zpala.errors import ConfigError, Error, ExitCode, RunDirectoryError, list_names
from zpala.node.reporting.next_commands import zpala_executable
from zpala.node.setup.plan_messages import PLAN_PREFIX
from zpala.rl.algorithms.a2c import A2CSettings
from zpala.runs.directory import RUNS, directory_name, read_facts
from zpala.runs.progress import DisplayState
from zpala.system.signals import exit_status_after

# It gets the run file and the overrides, and returns the settings and the overrides with TOML's types.
Loader = Callable[[SettingsSource | None, Mapping[str, object]], tuple[Config, Mapping[str, object]]]


class StudyResult(NamedTuple):
    """The study's folder, if it has one, and the exit status: that of a signal, of the first failed run, or 0."""

    folder: Path | None
    status: int


@dataclass(slots=True)
class _Group:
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


def launch_study(
    study: Study,
    machines: RemoteOptions,
    *,
    resume: bool | None,
    verbose: bool = False,
    repeat: str,
    load: Loader = lambda run_file, overrides: (load_config(run_file, overrides), overrides),
) -> StudyResult:
    """Trains the runs of ``study`` that have not finished, or only lists them with ``machines.dry_run``.

    It raises ``Error`` only before any run trains. ``repeat`` tells the user how to continue the study.
    """
    if resume:
        raise ConfigError("a study continues if you repeat its command, without --resume (in Python, resume=True).")
    is_local = not isinstance(choose_nodes(study.nodes, machines, None), RemoteOptions)
    if machines.detach and machines.slurm is None:
        raise ConfigError("a study uses the machines for one run after another. Leave out --detach.")
    if study.parallel and not is_local:
        raise ConfigError("--parallel (study.parallel) is for the runs on this machine. Leave it out.")
    folder, groups = _prepare(study, machines, resume, verbose, load)
    path = None if folder is None else folder.path
    obstacles = (_why_one_at_a_time(group.launcher.config) for group in groups)
    obstacle = next(filter(None, obstacles), "") if is_local and not study.parallel else ""
    parallel = 1 if obstacle else study.parallel
    _decide_nodes(groups, parallel, is_local=is_local)
    if folder is not None:
        folder.check([group.experiment() for group in groups])
    runs = [run for group in groups for run in group.runs]
    for run in runs:
        if folder is None and run.directory and read_facts(run.directory).nodes != run.nodes:
            run.directory = None  # A numbered run with other nodes belongs to another command.
            run.state = DisplayState.NOT_STARTED
        if not (folder and run.directory and folder.is_outdated(run.directory)):
            run.read_progress()

    display = StudyDisplay(runs, verbose=verbose)
    groups = [group for group in groups if group.unfinished]
    plan, plan_lines = _plan_machine(groups, parallel, obstacle, folder) if is_local and groups else (None, [])
    # With this order, the first results cover all variants and environments.
    seeds = list(dict.fromkeys(run.seed for run in runs))
    unfinished = sorted((run for group in groups for run in group.unfinished), key=lambda run: seeds.index(run.seed))
    display.tell(_describe_study(runs, len(unfinished)), *(plan_lines or _describe_machines(unfinished, machines)))
    display.tell(*_describe_groups(groups, plan, display), f"study folder {path}" if path else "")
    if machines.dry_run:
        display.show_runs()
        if machines.peers is not None and groups:
            groups[0].launcher.check_hosts()
        return StudyResult(path, ExitCode.FINISHED)

    scheduler = Scheduler(unfinished, path, display)
    with ExitStack() as stack:
        stack.callback(display.pause)
        if folder is not None:
            display.tell(*stack.enter_context(folder.opened()))
        if plan is not None:
            scheduler.run_here(plan, max(group.launcher.planner.machine.gpus for group in groups))
        elif unfinished and machines.slurm is not None:
            scheduler.run_on_slurm()
        else:
            scheduler.run_in_turn()
    display.summarise()
    display.tell(*_next_commands(runs, path, repeat))
    return StudyResult(path, _exit_status(runs, scheduler.received))


def _prepare(
    study: Study, machines: RemoteOptions, resume: bool | None, verbose: bool, load: Loader
) -> tuple[StudyFolder | None, list[_Group]]:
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
    earlier_nodes = folder.earlier_nodes() if folder else None
    findings = StudyFindings({}, [])
    groups = []
    presets: dict[str, str | None] = {}  # by the settings that choose them, so that variants share a preflight check

    def preset_without(
        tuned: set[str], overrides: Mapping[str, object], nodes: int | RemoteOptions | None
    ) -> str | None:
        others = {name: value for name, value in overrides.items() if name not in tuned}
        plain = load_config(study.run_file, others)
        if not is_preset_open(plain):
            return None
        if repr(others) not in presets:
            presets[repr(others)] = Launcher(plain, nodes, False, verbose, study=findings).config.preset
        return presets[repr(others)]

    for (variant, config, overrides), directories in zip(loaded, all_directories, strict=True):
        with _naming(variant, env_label(config.environment.id) if study.envs else ""):
            nodes = choose_nodes(variant.nodes or study.nodes, machines, None, earlier_nodes)
            # Otherwise a variant with another learning rate would lose the preset that its baseline gets.
            if (tuned := _tuned_settings(variant)) and (preset := preset_without(tuned, overrides, nodes)):
                config = load_config(study.run_file, overrides, task_preset=preset)
            seed, directory = next(iter(directories.items()))
            if folder is not None:
                directory = folder.earlier_run(variant.name, config.environment.id) or directory
            config = config.with_run(directory=directory)
            seeds = () if folder else study.seeds
            config = settings_of_launch(config, study.run_file, overrides, nodes, resume=resume, seeds=seeds)
            config = config.with_run(seed=seed, directory=directory)
            launcher = Launcher(config, nodes, resume, verbose, study=findings)
        runs = []
        for seed, directory in directories.items():
            run = PlannedRun(variant.name, seed, launcher, directory or launcher.for_run(seed, None).earlier_run())
            if run.directory is not None and is_over(run.directory):
                run.state = DisplayState.FINISHED
            runs.append(run)
        names = [
            *overrides,
            *(study.run_file.values if study.run_file else ()),
            *([OWN_NODES] if variant.nodes else ()),
        ]
        groups.append(_Group(variant, {table_of(name) or name for name in names}, launcher, runs))
    return folder, groups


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


def _decide_nodes(groups: Sequence[_Group], parallel: int | None, *, is_local: bool) -> None:
    """Gives each run its variant's or the user's number of nodes, or else that of the earlier runs or of the plan."""
    for group in groups:
        for run in group.runs:
            run.nodes = group.launcher.given_nodes
    undecided = [group for group in groups if not group.launcher.given_nodes]
    if not undecided:
        return
    runs = [run for group in undecided for run in group.runs]
    nodes = next((read_facts(run.directory).nodes for run in runs if run.directory and run.directory.exists()), 0)
    if not nodes and is_local:
        nodes = plan_nodes([group.demand() for group in groups if group.unfinished], parallel)
        nodes = max(group.launcher.planner.allowed_nodes(nodes) for group in undecided)
    nodes = nodes or min(group.launcher.count_nodes() for group in undecided)
    for run in runs:
        run.nodes = nodes


def _plan_machine(
    groups: Sequence[_Group], parallel: int | None, obstacle: str, folder: StudyFolder | None
) -> tuple[StudyPlan, list[str]]:
    """Returns the plan for the unfinished runs on this machine, and the lines that describe it.

    ``obstacle`` is the reason why the runs must take turns, or "".
    """
    demands = [group.demand() for group in groups]
    is_timed = any(group.launcher.config.run.time is not None for group in groups)
    kept_cores = folder.cores_per_node if folder and folder.has_begun else None
    plan = plan_study(demands, parallel, kept_cores)
    lines = []
    if folder is not None and is_timed:
        folder.cores_per_node = kept_cores or plan.cores_per_node
    if kept_cores and plan.cores_per_node < kept_cores:
        lines.append(f"the earlier runs had {kept_cores} cores for each node, so they got more done in the same time")
    line = f"{PLAN_PREFIX}{plan.runs} run(s) at a time on {demands[0].machine.cores} core(s)"
    return plan, [f"{line}, because {obstacle}" if obstacle else line, *lines]


def _why_one_at_a_time(config: Config) -> str:
    if takes_instance(config.environment.id):
        return f"the environments of two runs would get the same {PARAMETER}.index"
    return "" if config.node.probe_port is None else "two runs would get the same node.probe_port"


def _describe_study(runs: Sequence[PlannedRun], unfinished: int) -> str:
    variants, envs = (
        list(dict.fromkeys(names)) for names in zip(*((run.variant, run.env) for run in runs), strict=True)
    )
    seeds = list(dict.fromkeys(run.seed for run in runs))
    parts = [f"a study of {len(runs)} run(s): {list_names(envs)}", f"seed(s) {list_names(seeds)}"]
    if len(variants) > 1:
        parts.append(f"variants {list_names(variants)}")
    if unfinished < len(runs):
        parts.append(f"{len(runs) - unfinished} finished before")
    return "; ".join(parts)


def _describe_machines(runs: Sequence[PlannedRun], machines: RemoteOptions) -> list[str]:
    if not runs:
        return []
    if machines.slurm is not None:
        return [f"{PLAN_PREFIX}{sum(run.nodes for run in runs)} job(s) on Slurm, all submitted at once"]
    nodes = " or ".join(map(str, sorted({run.nodes for run in runs})))
    return [f"{PLAN_PREFIX}one run after another, with {nodes} node(s) {'on Ray' if machines.ray else 'over ssh'}"]


def _describe_groups(groups: Sequence[_Group], plan: StudyPlan | None, display: StudyDisplay) -> list[str]:
    """Returns each line about the runs' plans and environments once, with the runs that it applies to."""
    sources: dict[str, list[PlannedRun]] = {}
    for group in groups:
        lines = group.launcher.facts
        if plan is not None:
            share = group.launcher.planner.describe_share(group.runs[0].nodes, plan.cores_per_node)
            lines = [share.replace(PLAN_PREFIX, "each run: "), *lines]
        for line in lines:
            sources.setdefault(line, []).append(group.runs[0])
    firsts = [group.runs[0] for group in groups]

    def subjects(runs: list[PlannedRun]) -> str:
        if len(runs) == len(firsts):
            return ""
        for name_of in (attrgetter("env"), attrgetter("variant")):
            names = dict.fromkeys(map(name_of, runs))
            if len(runs) == sum(name_of(run) in names for run in firsts):
                return f"{list_names(list(names), 4)}: "
        return f"{list_names([f'({display.label(run, with_seed=False)})' for run in runs], 4)}: "

    return [subjects(runs) + line for line, runs in sources.items()]


def _next_commands(runs: Sequence[PlannedRun], folder: Path | None, repeat: str) -> list[str]:
    paths = [folder] if folder else [run.directory for run in runs if run.directory]
    arguments = shlex.join(map(str, paths))
    zpala = zpala_executable()
    states = {run.state for run in runs}
    if states == {DisplayState.FINISHED}:
        return [f"table: {zpala} eval {arguments}", f"figure: {zpala} plot {arguments} --out curves.png"]
    if SUBMITTED in states:
        return [f"watch: {repeat}", f"state: {zpala} status {arguments}", f"stop: {zpala} stop {arguments}"]
    return [f"continue: {repeat}"]


def _exit_status(runs: Sequence[PlannedRun], received: Sequence[int]) -> int:
    states = {run.state for run in runs}
    if received and states != {DisplayState.FINISHED}:
        return exit_status_after(received[0])
    if DisplayState.FAILED in states:
        return next(run.status for run in runs if run.state == DisplayState.FAILED)
    if states & {DisplayState.STOPPED, DisplayState.NOT_STARTED}:
        return ExitCode.STOPPED
    return max(run.status for run in runs)
