"""Launches a study: checks all its variants and environments, plans the machine, and trains the unfinished runs."""

import platform
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import torch

from zpala.cluster.launch import choose_nodes
from zpala.cluster.plan import RemoteOptions
from zpala.cluster.study.display import PlannedRun, StudyDisplay
from zpala.cluster.study.folder import StudyFolder
from zpala.cluster.study.groups import Group, Loader, given_settings, prepare_groups
from zpala.cluster.study.messages import describe_groups, describe_machines, describe_study, next_commands
from zpala.cluster.study.plan import StudyPlan, cores_for_equal_environments, plan_nodes, plan_study
from zpala.cluster.study.scheduler import Scheduler
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.config.study import Study
from zpala.environments.adapters.create import takes_instance
from zpala.environments.adapters.instance_identity import PARAMETER
from zpala.errors import ConfigError, ExitCode
from zpala.node.setup.plan_messages import PLAN_PREFIX
from zpala.runs.directory import read_facts
from zpala.runs.progress import DisplayState
from zpala.system.signals import exit_status_after


class StudyResult(NamedTuple):
    """The study's folder, if it has one, and the exit status: that of a signal, of the first failed run, or 0."""

    folder: Path | None
    status: int


def launch_study(
    study: Study,
    machines: RemoteOptions,
    *,
    resume: bool | None,
    verbose: bool = False,
    repeat: str,
    load: Loader = lambda run_file, overrides, places: (load_config(run_file, overrides, places), overrides),
) -> StudyResult:
    """Trains the runs of ``study`` that have not finished, or only lists them with ``machines.dry_run``.

    It raises ``Error`` only before any run trains. ``repeat`` tells the user how to continue the study.
    """
    if resume:
        raise ConfigError(
            "a study continues if you name its folder or repeat its command, without --resume (in Python, resume=True)."
        )
    is_local = not isinstance(choose_nodes(study.nodes, machines, None), RemoteOptions)
    if machines.detach and machines.slurm is None:
        raise ConfigError("a study uses the machines for one run after another. Leave out --detach.")
    if study.parallel and not is_local:
        raise ConfigError("--parallel (study.parallel) is for the runs on this machine. Leave it out.")
    folder, groups = prepare_groups(study, machines, resume, verbose, load)
    path = None if folder is None else folder.path
    obstacles = (_why_one_at_a_time(group.launcher.config) for group in groups)
    obstacle = next(filter(None, obstacles), "") if is_local and not study.parallel else ""
    parallel = 1 if obstacle else study.parallel
    _decide_nodes(groups, parallel, is_local=is_local)
    settings = given_settings(study, groups)
    if folder is not None:
        folder.check([group.experiment(settings) for group in groups])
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
    display.tell(describe_study(runs, len(unfinished)), *(plan_lines or describe_machines(unfinished, machines)))
    if folder is not None and groups:
        display.tell(_note_hardware(folder, groups, machines, is_local=is_local))
    display.tell(*describe_groups(groups, plan, display), f"study folder {path}" if path else "")
    if machines.dry_run:
        display.show_runs()
        if machines.peers is not None and groups:
            groups[0].launcher.check_hosts()
        return StudyResult(path, ExitCode.FINISHED)

    scheduler = Scheduler(unfinished, path, display)
    with ExitStack() as stack:
        stack.callback(display.pause)
        if folder is not None:
            display.tell(*stack.enter_context(folder.opened(settings)))
        if plan is not None:
            scheduler.run_here(plan, max(group.launcher.planner.machine.gpus for group in groups))
        elif unfinished and machines.slurm is not None:
            scheduler.run_on_slurm()
        else:
            scheduler.run_in_turn()
    display.summarise()
    display.tell(*next_commands(runs, path, repeat))
    return StudyResult(path, _exit_status(runs, scheduler.received))


def _decide_nodes(groups: Sequence[Group], parallel: int | None, *, is_local: bool) -> None:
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
    groups: Sequence[Group], parallel: int | None, obstacle: str, folder: StudyFolder | None
) -> tuple[StudyPlan, list[str]]:
    """Returns the plan for the unfinished runs on this machine, and the lines that describe it.

    ``obstacle`` is the reason why the runs must take turns, or "".
    """
    demands = [group.demand() for group in groups]
    is_timed = any(group.launcher.config.run.time is not None for group in groups)
    kept_cores = folder.record.cores_per_node if folder and folder.has_begun else None
    plan = plan_study(demands, parallel, kept_cores)
    machine = max((demand.machine for demand in demands), key=lambda machine: machine.gpus)
    lines = []
    if folder is not None and is_timed:
        folder.record.cores_per_node = kept_cores or plan.cores_per_node
    elif folder is not None:  # Otherwise the last runs would get more environments, and learn differently.
        folder.record.cores_per_node = kept_cores or cores_for_equal_environments(demands, plan.cores_per_node)
    if kept_cores and plan.cores_per_node < kept_cores:
        earlier = f"the earlier runs had {kept_cores} cores for each node"
        if is_timed:
            raise ConfigError(
                f"{earlier}, and the new ones would get {plan.cores_per_node} for the same time. "
                "Lower --parallel, use a larger machine, or give the study another --run-dir."
            )
        lines.append(f"{earlier}, so they may have had more environments")
    if is_timed and plan.runs > 1 and plan.slots > (machine.gpus or machine.cores):
        raise ConfigError(
            f"--parallel {parallel}: the runs would share a {'GPU' if machine.gpus else 'core'}, so the last ones "
            "would get more done in their --time. Lower it, or give a budget in env_steps."
        )
    line = f"{PLAN_PREFIX}{plan.runs} run(s) at a time on {demands[0].machine.cores} core(s)"
    return plan, [f"{line}, because {obstacle}" if obstacle else line, *lines]


def _note_hardware(folder: StudyFolder, groups: Sequence[Group], machines: RemoteOptions, *, is_local: bool) -> str:
    """Records where the runs will train, and returns a line if earlier ones have trained elsewhere.

    Raises ConfigError if they would move from a GPU to the CPU, unless the user has asked for that.
    """
    record = folder.record
    if not folder.has_begun:
        record.hardware = []
        record.uses_gpu = False
    if is_local:
        planners = [group.launcher.planner for group in groups]
        if record.uses_gpu and any(planner.device == "auto" and not planner.machine.gpus for planner in planners):
            raise ConfigError(
                f"{folder.path}: this study has trained on a GPU, and this machine has none that works. "
                "To continue it on the CPU, where a run may learn differently, add --device cpu."
            )
        record.uses_gpu |= any(planner.machine.gpus for planner in planners)
        hardware = f"{platform.node()} with {planners[0].machine.cores} core(s) and {torch.cuda.device_count()} GPU(s)"
    elif machines.slurm is not None:
        hardware = "Slurm"
    else:
        hardware = "Ray" if machines.ray else f"the machines of {machines.peers}"
    others = [other for other in record.hardware if other != hardware]
    record.hardware = [*others, hardware]
    return f"earlier runs have trained on {' and on '.join(others)}, and these train on {hardware}" if others else ""


def _why_one_at_a_time(config: Config) -> str:
    if takes_instance(config.environment.id):
        return f"the environments of two runs would get the same {PARAMETER}.index"
    return "" if config.node.probe_port is None else "two runs would get the same node.probe_port"


def _exit_status(runs: Sequence[PlannedRun], received: Sequence[int]) -> int:
    states = {run.state for run in runs}
    if received and states != {DisplayState.FINISHED}:
        return exit_status_after(received[0])
    if DisplayState.FAILED in states:
        return next(run.status for run in runs if run.state == DisplayState.FAILED)
    if states & {DisplayState.STOPPED, DisplayState.NOT_STARTED}:
        return ExitCode.STOPPED
    return max(run.status for run in runs)
