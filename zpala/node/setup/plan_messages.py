"""Describes a machine's plan to the user."""

from __future__ import annotations

from zpala.node.setup.machine_plan import Machine, MachinePlan
from zpala.rl.spec import EnvironmentSpec

PLAN_PREFIX = "plan: "  # ``zpala launch`` shows the log lines of its nodes that begin like this.
TIMES = " \N{MULTIPLICATION SIGN} "


def describe_plan(plan: MachinePlan, machine: Machine, spec: EnvironmentSpec) -> str:
    """Returns one line with the nodes, each node's environments, threads and workers, and the machine's resources."""
    node = plan.node
    parts = [_count(plan.nodes, "node"), _count(node.environments, "game" if spec.atari else "environment")]
    parts.append(_count(node.threads, "thread"))
    workers = f", with {_count(node.started_workers, 'worker')} per node," if node.workers else ""
    gpus = f" and {_count(min(machine.gpus, plan.nodes), 'GPU')}" if machine.gpus else ""
    return f"{PLAN_PREFIX}{TIMES.join(parts)}{workers} on {_count(machine.cores, 'core')}{gpus}"


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"
