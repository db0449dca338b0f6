"""Describes a machine's plan to the user."""

from zpala.config.task_preset import describe_preset, preset_for
from zpala.node.loop.growing_batch import MANY_NODES
from zpala.node.setup.machine_plan import (
    BUDGET_PER_NODE,
    SMALL_BUDGET,
    Learning,
    Machine,
    MachinePlan,
    Workload,
    busy_cores,
    fills_cores,
    nodes_for_budget,
)

PLAN_PREFIX = "plan: "
TIMES = " \N{MULTIPLICATION SIGN} "


def describe_plan(plan: MachinePlan, machine: Machine, workload: Workload) -> str:
    """Returns one line with the nodes, each node's environments, threads and workers, the resources and the preset."""
    node = plan.node
    spec = workload.spec
    parts = [_count(plan.nodes, "node"), _count(node.environments, "game" if spec.atari else "environment")]
    parts.append(_count(node.threads, "thread"))
    workers = f", with {_count(node.started_workers, 'worker')} per node," if node.workers else ""
    gpus = f" and {_count(min(machine.gpus, plan.nodes), 'GPU')}" if machine.gpus else ""
    preset = describe_preset(workload.config, preset_for(workload.config, spec))
    return f"{PLAN_PREFIX}{TIMES.join(parts)}{workers} on {_count(machine.cores, 'core')}{gpus}{preset}"


def describe_idle_cores(
    plan: MachinePlan, default: MachinePlan, machine: Machine, workload: Workload, how_to_add: str
) -> list[str]:
    """Returns a line with advice if ``plan`` leaves most cores idle, or if the budget in env_steps leaves any idle.

    ``how_to_add`` says how to get the ``default``.
    """
    busy = busy_cores(plan, machine, workload)
    is_budget_small = default.nodes == plan.nodes and default.limit == SMALL_BUDGET
    if busy >= (machine.cores if is_budget_small else machine.cores / 2):
        return []
    line = f"{PLAN_PREFIX}about {machine.cores - busy} of {machine.cores} cores will be idle"
    if default.nodes > plan.nodes and busy_cores(default, machine, workload) > busy and how_to_add:
        return [f"{line}. {how_to_add}"]
    if default.nodes == plan.nodes and default.limit:
        return [f"{line}, because {default.limit}"]
    return [line]


def describe_cost(nodes: int, machine: Machine, workload: Workload, learning: Learning) -> list[str]:
    """Returns lines on the cost of a run's ``nodes``, if they take many GPUs, or if its budget suits fewer."""
    lines = []
    if nodes >= MANY_NODES and machine.gpus and fills_cores(workload):
        gain = f"{nodes} GPU nodes learn far less than {nodes} times sooner than one"
        lines.append(f"{PLAN_PREFIX}{gain}. If you need several seeds, a study uses the GPUs better: --seeds 1-{nodes}")
    suited = nodes_for_budget(workload, learning)
    if suited is not None and nodes > suited and not workload.config.run.targets:
        cost = f"{nodes} nodes may need twice the env_steps of one for the same return"
        remedy = f"For {nodes}, give --total-env-steps {nodes * BUDGET_PER_NODE}, or --time instead"
        lines.append(f"{PLAN_PREFIX}{cost}, so this budget suits only {suited}. {remedy}")
    return lines


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"
