"""The lines that a study prints before and after its runs."""

import shlex
from collections.abc import Sequence
from operator import attrgetter
from pathlib import Path

from zpala.cluster.plan import RemoteOptions
from zpala.cluster.study.display import SUBMITTED, PlannedRun, StudyDisplay
from zpala.cluster.study.groups import Group
from zpala.cluster.study.plan import StudyPlan
from zpala.config.budgets import describe_budget
from zpala.errors import list_names
from zpala.node.reporting.next_commands import zpala_executable
from zpala.node.setup.plan_messages import PLAN_PREFIX
from zpala.runs.progress import DisplayState


def describe_study(runs: Sequence[PlannedRun], unfinished: int) -> str:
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


def describe_machines(runs: Sequence[PlannedRun], machines: RemoteOptions) -> list[str]:
    if not runs:
        return []
    if machines.slurm is not None:
        return [f"{PLAN_PREFIX}{sum(run.nodes for run in runs)} job(s) on Slurm, all submitted at once"]
    nodes = " or ".join(map(str, sorted({run.nodes for run in runs})))
    return [f"{PLAN_PREFIX}one run after another, with {nodes} node(s) {'on Ray' if machines.ray else 'over ssh'}"]


def describe_groups(groups: Sequence[Group], plan: StudyPlan | None, display: StudyDisplay) -> list[str]:
    """Returns each line about the runs' plans, settings and environments once, with the runs that it applies to."""
    sources: dict[str, list[PlannedRun]] = {}
    for group in groups:
        config = group.launcher.config
        preset = "no preset" if config.preset is None else f"preset {config.preset}"
        lines = [f"{config.algorithm.label}, {preset}, {describe_budget(config.run.budget)}", *group.launcher.facts]
        if plan is not None:
            share = group.launcher.planner.describe_share(group.runs[0].nodes, plan.cores_per_node)
            lines = [*(line.replace(PLAN_PREFIX, "each run: ") for line in share), *lines]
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


def next_commands(runs: Sequence[PlannedRun], folder: Path | None, repeat: str) -> list[str]:
    paths = [folder] if folder else [run.directory for run in runs if run.directory]
    arguments = shlex.join(map(str, paths))
    zpala = zpala_executable()
    states = {run.state for run in runs}
    if states == {DisplayState.FINISHED}:
        return [f"table: {zpala} eval {arguments}", f"figure: {zpala} plot {arguments} --out curves.png"]
    if SUBMITTED in states:
        return [f"watch: {repeat}", f"state: {zpala} status {arguments}", f"stop: {zpala} stop {arguments}"]
    return [f"continue: {repeat}"]
