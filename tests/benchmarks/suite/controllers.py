"""Lets agents correct the controllers of five simulators, and compares both on new episodes.

    pip install --group suite
    python -m tests.benchmarks.suite.controllers run                    # all runs that the data file lacks
    python -m tests.benchmarks.suite.controllers run tanks --seeds 1 --env-steps 1000 --data trial.jsonl
    python -m tests.benchmarks.suite.controllers report

Every agent is compared with its task's good controller, also if it has started from a poor one.
"""

import argparse
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from tests.benchmarks.nodes import POLL_S, LocalNodes
from tests.benchmarks.results import RESULTS, ROOT, Result, append_result, number, read_results, source_commit
from tests.benchmarks.suite.__main__ import HERE, RUN_LIMIT_S, worst_episode
from zpala.results.controller_comparison import compare
from zpala.results.evaluate import EvaluationOptions, evaluate_runs
from zpala.runs.checkpoints import best_checkpoint, cluster_env_steps_of

DATA = RESULTS / "controllers.jsonl"
EVALUATIONS = 3  # during training
PRESET = ("--preset", "sac-simulator")


@dataclass(frozen=True, slots=True)
class Task:
    """An environment with its good controller. With several ``nodes``, one is killed, and one joins late."""

    env: str
    controller: str
    options: Sequence[str] = PRESET
    episodes: int = 30
    nodes: int = 1


REACTOR = Task("examples.reactor:make", "examples.reactor:PI")
AIRCRAFT = Task(f"{HERE}.aircraft:make", f"{HERE}.aircraft:autopilot")
MOTOR = Task(f"{HERE}.motor:make", f"{HERE}.motor:PI")
# Every episode of the ponds has the same storm.
PONDS = Task(f"{HERE}.ponds:Ponds", f"{HERE}.ponds:equal_filling", (*PRESET, "--set=run.eval_episodes=1"), episodes=2)
TASKS = {
    "tanks": Task(f"{HERE}.tanks:Tanks", f"{HERE}.tanks:PI"),
    "aircraft": AIRCRAFT,
    "reactor": REACTOR,
    "motor": MOTOR,
    "ponds": PONDS,
    "reactor-badly-tuned": replace(REACTOR, options=(*PRESET, "--controller", f"{REACTOR.controller}(5, 60)")),
    "reactor-constant": replace(REACTOR, options=(*PRESET, "--controller=-1")),
    "motor-ppo": replace(MOTOR, options=("--algorithm", "ppo")),
    "motor-ppo-alone": replace(MOTOR, options=("--algorithm", "ppo", "--compare-only")),
    "aircraft-8-nodes": replace(AIRCRAFT, nodes=8),
}


def train(nodes: LocalNodes, task: Task, seed: int, env_steps: int) -> None:
    first_nodes = max(1, task.nodes - 1)
    options = ["--env", task.env, "--controller", task.controller, *task.options, "--seed", seed]
    options += ["--total-env-steps", env_steps, "--eval-every", env_steps // EVALUATIONS, "--wait-for", first_nodes]
    for rank in range(first_nodes):
        nodes.start(rank, *options, PYTHONPATH=str(ROOT))
    if task.nodes > 1:
        while nodes.next_rows()[-1]["cluster_env_steps"] < env_steps // 4:
            pass
        nodes.kill(1)
        nodes.start(first_nodes, *options, PYTHONPATH=str(ROOT))
    deadline = time.monotonic() + RUN_LIMIT_S
    while any(node.running() for node in nodes.running.values()) and time.monotonic() < deadline:
        time.sleep(POLL_S)
        for node in nodes.running.values():
            node.read_on()
    for node in nodes.running.values():
        if node.end():
            raise RuntimeError(f"a node has failed:\n{node.text}")


def measure(task: Task, seed: int, env_steps: int) -> Result:
    """Trains, and compares the first node's final model and the best one with the controller."""
    with LocalNodes([""] * task.nodes) as nodes:
        train(nodes, task, seed, env_steps)
        run = nodes.folder / "run"
        options = EvaluationOptions(task.episodes, seed=seed, num_envs=1)
        overrides = {"environment.controller": task.controller, "environment.workers": 0}
        controller, final = evaluate_runs([nodes.directory(0)], options, overrides=overrides, trust=True).scores
        (best,) = evaluate_runs([run / "best"], options, players="agents", overrides=overrides, trust=True).scores
        return {
            "final": asdict(compare([final.outcomes], controller.outcomes)),
            "best": asdict(compare([best.outcomes], controller.outcomes)),
            "best_at": cluster_env_steps_of(best_checkpoint(run.glob("nodes/*")) or run),
            "worst_in_training": worst_episode(run),
            "env_steps_by_node": [nodes.rows(rank)[-1]["env_steps"] for rank in range(task.nodes)],
        }


def marked(comparison: Result) -> str:
    """Returns the agent's return: bold if it is better than the controller's, and in italics if it is worse."""
    mark = {"better": "**", "worse": "*"}.get(comparison["verdict"], "")
    return f"{mark}{number(comparison['agent'])}{mark}"


def table(results: Sequence[Result]) -> str:
    lines = ["| task | controller | best model | final model | worst episode of training |", "|---" * 5 + "|"]
    for name in TASKS:
        cells = [
            (
                number(run["best"]["controller"]),
                marked(run["best"]),
                marked(run["final"]),
                "none ended" if run["worst_in_training"] is None else number(run["worst_in_training"]),
            )
            for run in sorted(results, key=lambda run: run["seed"])
            if run["task"] == name
        ]
        if cells:
            lines.append(f"| {name} | {' | '.join(' / '.join(seeds) for seeds in zip(*cells, strict=True))} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=["run", "report"])
    parser.add_argument("tasks", nargs="*", default=list(TASKS), help=f"among {', '.join(TASKS)}")
    parser.add_argument("--seeds", nargs="+", type=int, default=range(981, 984))
    parser.add_argument("--env-steps", type=int, default=10_000)
    parser.add_argument("--data", type=Path, default=DATA)
    options = parser.parse_args()
    for seed in options.seeds if options.command == "run" else ():
        for name in options.tasks:
            run = {"task": name, "seed": seed, "env_steps": options.env_steps}
            if not any(run.items() <= result.items() for result in read_results(options.data)):
                result = measure(TASKS[name], seed, options.env_steps)
                append_result(options.data, run | {"commit": source_commit()} | result)
    print(table(read_results(options.data)))


if __name__ == "__main__":
    main()
