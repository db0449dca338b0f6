"""Measures how much sooner N machines make the run of one, with the preset ``ppo-mujoco`` and no other change than ``-n``.

    python -m examples.benchmarks.same_run Hopper-v4 --nodes 1 4 8 --seeds 1 2 3

Every run makes the first quarter of the preset's budget. All nodes run on this machine, so the program counts env_steps per node, which
are proportional to the time if each node has a machine and the simulator is slow. ``--step-ms`` makes it that slow without using the
processor. The speed-up compares the first points at which the mean curves of the seeds reach 80 % of one node's final return.

Runs are appended to the data file, and those that it has already are not repeated.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

import zpala
from examples.benchmarks.learning import source_commit
from examples.benchmarks.published import curve
from zpala.config.precedence import load_config
from zpala.rl.learning.hyperparameters import value_at

PRESET = "ppo-mujoco"
ENV_STEPS = 250_000  # of all nodes together
GRID = np.linspace(0, ENV_STEPS, 251)
NEAR = 0.8  # of one node's final return
HEADER = "| nodes | final returns | env_steps per node until 80 % | speed-up |\n|---|---|---|---|"

Result = dict[str, Any]


def train(env: str, nodes: int, seed: int, step_ms: float) -> Result:
    """Makes one run, and returns its learning curve."""
    preset = load_config(None, {"preset": PRESET}, {})
    progress = ENV_STEPS / preset.run.total_env_steps
    first_lr, last_lr = (value_at(preset.algorithm.lr, share) for share in (0.0, progress))
    options: dict[str, Any] = {"env": env}
    if step_ms:
        options = {"env": "examples.benchmarks.slow_simulator:slow", "env_args": {"id": env, "step_s": step_ms / 1000}, "workers": 0}
    with tempfile.TemporaryDirectory() as folder:
        run_file = Path(folder) / "run.toml"
        run_file.write_text(f"preset = '{PRESET}'\nalgorithm.lr = [{first_lr}, {last_lr}]\nrun.log_interval_s = 1.0\n", encoding="utf-8")
        run = zpala.train(run_file, nodes=nodes, seed=seed, total_env_steps=ENV_STEPS, run_dir=Path(folder) / "run", **options)
        last = {name: column[-1] for name, column in run.metrics("n0").items()}
        counts = {name: last[name] for name in ("time_s", "updates", "gossip/exchanges", "gossip/gate_wait_s")}
        return {"env": env, "nodes": nodes, "seed": seed, "step_ms": step_ms, "commit": source_commit(), **counts, "curve": curve(run)}


def mean_curve(results: Sequence[Result]) -> NDArray[np.float64]:
    """Returns the mean return of ``results`` at the env_steps of ``GRID``."""
    curves = [np.interp(GRID, *np.transpose(result["curve"])) for result in results]
    mean: NDArray[np.float64] = np.mean(curves, axis=0)
    return mean


def env_steps_until(results: Sequence[Result], level: float) -> float | None:
    """Returns the env_steps of all nodes at which the mean curve first reaches ``level``, or None."""
    reached = GRID[mean_curve(results) >= level]
    return float(reached[0]) if len(reached) else None


def table(results: Sequence[Result]) -> str:
    """Returns the Markdown table for the runs of one environment, which must include those of one node."""
    arms = {nodes: [result for result in results if result["nodes"] == nodes] for nodes in sorted({result["nodes"] for result in results})}
    level = NEAR * mean_curve(arms[1])[-1]
    alone = env_steps_until(arms[1], level) or 0.0
    lines = [HEADER]
    for nodes, arm in arms.items():
        returns = " / ".join(f"{result['curve'][-1][1]:,.0f}" for result in arm)
        env_steps = env_steps_until(arm, level)
        if env_steps is None:
            lines.append(f"| {nodes} | {returns} | more than {ENV_STEPS / nodes:,.0f} | less than {nodes * alone / ENV_STEPS:.1f} |")
        else:
            lines.append(f"| {nodes} | {returns} | {env_steps / nodes:,.0f} | {nodes * alone / env_steps:.1f} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("env", help="a MuJoCo task, such as Hopper-v4")
    parser.add_argument("--nodes", type=int, nargs="+", default=[1, 4, 8])
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--step-ms", type=float, default=0.0, help="shortest duration of an env_step in runs with several nodes")
    parser.add_argument("--out", type=Path, default=Path("same-run.jsonl"), help="the data file")
    options = parser.parse_args()
    options.out.touch()
    stored = [json.loads(line) for line in options.out.read_text(encoding="utf-8").splitlines()]
    known = {(result["env"], result["nodes"], result["seed"], result["step_ms"]): result for result in stored}
    results = []
    for seed in options.seeds:
        for nodes in sorted({1, *options.nodes}):
            key = options.env, nodes, seed, options.step_ms if nodes > 1 else 0.0
            if key not in known:
                known[key] = train(*key)
                with options.out.open("a", encoding="utf-8") as file:
                    print(json.dumps(known[key]), file=file)
            results.append(known[key])
    print(table(results))


if __name__ == "__main__":
    main()
