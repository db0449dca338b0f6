"""Measures the time to a score over the number of machines.

    python -m examples.benchmarks.scaling RUN.toml --target 5 --arms 1x4,4x1,8x1 --seeds 1,2,3

An arm NxE is N nodes with E environments each; ``NxE*F`` multiplies the learning rate by F. All nodes run on this machine, so wall time
says nothing about N machines. Where each node has a machine of its own, time is proportional to the env_steps *of one node*: these are
counted, until the cluster's last 100 episodes have reached the target. Then the nodes' averaged model plays 100 fresh episodes as a check.
``--step-ms`` gives each environment step the duration of a slow simulator's: updates and exchanges then keep the pace to each other that
they have on separate machines, and the processor is free meanwhile.

``--picture results.png results.jsonl`` draws what ``--out`` has collected: env_steps of one node until the run ended at its target.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import torch

from zpala.config.precedence import load_config
from zpala.results.evaluate import play
from zpala.rl.learning.hyperparameters import value_at
from zpala.runs.checkpoints import load_checkpoint
from zpala.runs.directory import node_directories
from zpala.runs.trained_models import mean_parameters

SLOW = Path(__file__).with_name("slow_simulator.py")
EPISODES = 100  # of one evaluation
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7")


@dataclass(frozen=True, slots=True)
class Arm:
    """``lr_factor``: of the run file's learning rate."""

    nodes: int
    num_envs: int
    lr_factor: float = 1.0

    @classmethod
    def parse(cls, text: str) -> Arm:
        shape, _, factor = text.partition("*")
        nodes, _, num_envs = shape.partition("x")
        return cls(int(nodes), int(num_envs), float(factor or 1.0))

    def __str__(self) -> str:
        return f"{self.nodes}x{self.num_envs}" + (f"*{self.lr_factor:g}" if self.lr_factor != 1 else "")


def train(arm: Arm, seed: int, run: Path, options: argparse.Namespace) -> None:
    """One run, until the cluster's last 100 episodes have reached the target or the budget is spent."""
    config = load_config(options.run, {}, {})
    settings = {
        "run.total_env_steps": options.budget * arm.nodes,
        "run.target_return": options.target,
        "run.log_interval_s": 1.0,
        "run.seed": seed,
        "environment.num_envs": arm.num_envs,
        "algorithm.lr": value_at(config.algorithm.lr, 0.0) * arm.lr_factor,
    }
    if options.step_ms and arm.nodes > 1:
        arguments = {"id": config.environment.id, "step_s": options.step_ms / 1000}
        settings |= {"environment.id": f"{SLOW}:slow", "environment.args": json.dumps(arguments)}
    command = [sys.executable, "-P", "-m", "zpala", "launch", str(options.run), "-n", str(arm.nodes), "--run-dir", str(run)]
    for name, value in settings.items():
        command += ["--set", f"{name}={value}"]
    for text in options.set:
        command += ["--set", text]
    with (run.parent / f"{run.name}.log").open("w") as log:
        status = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT).returncode
    if status not in (0, 10):  # 10: the budget is spent
        raise RuntimeError(f"{' '.join(command)}: exit status {status}\n{Path(log.name).read_text()[-2000:]}")


def env_steps_of_run(run: Path) -> float:
    """env_steps of one node when the run ended, mean over the nodes."""
    return statistics.mean(float(load_checkpoint(node).state["env_steps"]) for node in node_directories(run))


def averaged_return(run: Path, seed: int) -> float:
    """Mean return of the nodes' averaged final model over fresh episodes with sampled actions."""
    config = load_config(run / "config.toml", {}, {})
    if "step_s" in config.environment.args:
        arguments = {**config.environment.args, "step_s": 0.0}
        config = config.model_copy(update={"environment": config.environment.model_copy(update={"args": arguments})})
    parameters = mean_parameters([load_checkpoint(node) for node in node_directories(run)])
    return statistics.mean(episode.return_ for episode in play(config, parameters, episodes=EPISODES, stochastic=True, seed=seed))


def draw(results: Path, picture: Path) -> None:
    """One line per task: the median over the seeds, every seed as a dot, and how many times as fast as one node."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot
    from matplotlib.ticker import FuncFormatter

    rows = [json.loads(line) for line in results.read_text().splitlines()]
    figure, axes = pyplot.subplots(figsize=(6.4, 4.0), dpi=110, layout="constrained")
    for task, colour in zip(dict.fromkeys(row["task"] for row in rows), COLOURS, strict=False):
        found = [(row["nodes"], row["env_steps"]) for row in rows if row["task"] == task and row["env_steps"] is not None]
        nodes = sorted({each for each, _ in found})
        medians = [statistics.median(steps for each, steps in found if each == count) for count in nodes]
        axes.scatter([count for count, _ in found], [steps for _, steps in found], color=colour, alpha=0.35, s=18, linewidths=0)
        axes.plot(nodes, medians, color=colour, marker="o", label=task)
        for count, median in zip(nodes[1:], medians[1:], strict=True):
            text = f"{medians[0] / median:.1f}x"
            axes.annotate(text, (count, median), textcoords="offset points", xytext=(6, 8), color=colour, weight="bold")
    axes.set_xscale("log", base=2)
    axes.set_xticks(sorted({row["nodes"] for row in rows}))
    axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
    axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,.0f}"))
    axes.set(xlabel="machines", ylabel="environment steps per machine", ylim=(0, None))
    axes.grid(visible=True, linewidth=0.5, alpha=0.4)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, title="CartPole until a mean return of 475", alignment="left")
    figure.savefig(picture, metadata={"Software": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", type=Path, help="run file; with --picture the results of earlier runs")
    parser.add_argument("--picture", type=Path, help="draw and end")
    parser.add_argument("--arms", type=lambda text: [Arm.parse(part) for part in text.split(",")], default=[], help="such as 1x16,4x4*2")
    parser.add_argument("--seeds", type=lambda text: [int(part) for part in text.split(",")], default=[1, 2, 3])
    parser.add_argument("--target", type=float, default=475.0, help="mean return")
    parser.add_argument("--budget", type=int, default=500_000, help="env_steps of one node")
    parser.add_argument("--step-ms", type=float, default=0.0, help="duration of an environment step of arms with several nodes")
    parser.add_argument("--set", action="append", default=[], metavar="SECTION.FIELD=VALUE", help="as of zpala launch")
    parser.add_argument("--out", type=Path, help="a line of JSON for every run is added to this file")
    options = parser.parse_args()
    if options.picture is not None:
        draw(options.run, options.picture)
        return
    torch.set_num_threads(1)
    for arm in options.arms:
        found: list[float | None] = []
        scores: list[float] = []
        for seed in options.seeds:
            with tempfile.TemporaryDirectory() as folder:
                run = Path(folder) / "run"
                train(arm, seed, run, options)
                ended = env_steps_of_run(run)
                found.append(ended if ended < 0.99 * options.budget else None)
                scores.append(averaged_return(run, seed))
            if options.out is not None:
                facts = {"task": options.run.stem, "nodes": arm.nodes, "arm": str(arm), "seed": seed, "target": options.target}
                facts |= {"env_steps": found[-1], "averaged_model": scores[-1], "set": options.set}
                with options.out.open("a") as file:
                    file.write(json.dumps(facts) + "\n")
        median = statistics.median(options.budget if each is None else each for each in found)
        texts = [f"{each:,.0f}" if each else f">{options.budget:,}" for each in found]
        print(
            f"{arm!s:>8}  median {median:,.0f}  all {' '.join(texts)}  averaged model {' '.join(f'{each:.1f}' for each in scores)}",
            flush=True,
        )


if __name__ == "__main__":
    main()
