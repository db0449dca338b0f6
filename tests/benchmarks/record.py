"""Evaluates the finished runs of a study, or one run, and appends them to a data file of the results.

    python -m tests.benchmarks.record runs/atari3 examples/docs/results/atari-scores.jsonl

Each run's agent plays new episodes, once with sampled and once with greedy actions.
"""

import argparse
import json
import math
import re
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

import zpala
from tests.benchmarks.nodes import learning_curve
from tests.benchmarks.results import Result, append_result
from zpala.config.study import BASELINE
from zpala.node.setup.run_choice import has_finished
from zpala.runs.directory import node_directories
from zpala.runs.manifest import manifest_of_run
from zpala.runs.metrics_log import read_rows
from zpala.runs.study import read_study

CURVE_POINTS = 200


def cpu_seconds(node: Path) -> float:
    rows = pairwise(read_rows(node / "metrics.jsonl"))
    return math.fsum(max(0.0, row["time_s"] - last["time_s"]) * row.get("system/cpu_share", 0.0) for last, row in rows)


def evaluation_returns(run: Path, episodes: int, *, stochastic: bool) -> list[float]:
    (score,) = zpala.evaluate(run, episodes=episodes, stochastic=stochastic).scores
    return [outcome["return"] for outcome in score.outcomes]


def result_of(run: Path, variant: str, episodes: int) -> Result:
    """Returns a run's row of the data file. Its variant is its preset unless the study names one."""
    settings = manifest_of_run(run).settings
    nodes = node_directories(run)
    rows = list(read_rows(nodes[0] / "metrics.jsonl"))
    return {
        "variant": settings["preset"] if variant == BASELINE else variant,
        "game": re.sub(r"^ALE/|(NoFrameskip)?-v\d+$", "", settings["environment.id"]),
        "budget": settings["run.total_env_steps"],
        "seed": settings["run.seed"],
        "nodes": len(nodes),
        "commit": (json.loads((nodes[0] / "run.json").read_bytes())["commit"] or "")[:8],
        "env_steps": rows[-1]["cluster_env_steps"],
        "cpu_s": round(sum(map(cpu_seconds, nodes)), 1),
        "sampled": evaluation_returns(run, episodes, stochastic=True),
        "greedy": evaluation_returns(run, episodes, stochastic=False),
        "curve": learning_curve(rows, CURVE_POINTS),
    }


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="a study's folder, or a run directory")
    parser.add_argument("data", type=Path)
    parser.add_argument("--episodes", type=int, default=30)
    options = parser.parse_args(arguments)
    study = read_study(options.folder)
    variants = {options.folder / run.directory: run.variant for run in study} if study else {options.folder: BASELINE}
    if unfinished := [str(run) for run in variants if not has_finished(run)]:
        parser.error(f"these runs have not finished: {', '.join(unfinished)}")
    for run, variant in variants.items():
        append_result(options.data, result_of(run, variant, options.episodes))


if __name__ == "__main__":
    main()
