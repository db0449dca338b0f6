"""Measures one node on Gymnasium's vector CartPole: its env_steps per CPU second, or its env_steps to a return of 475.

    python -m tests.benchmarks.batched.cartpole speed --copies 64 1024 8192
    python -m tests.benchmarks.batched.cartpole learning --seeds 11 12 13

The node doesn't compile its steps, because the compiler's process would not count as its CPU time.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from itertools import product
from pathlib import Path

from tests.benchmarks.record import cpu_seconds
from tests.benchmarks.results import ROOT, Result, append_result, source_commit
from zpala.runs.metrics_log import read_rows

BUDGETS = {"speed": ["--total-env-steps", "300k"], "learning": ["--total-env-steps", "3M", "--target-return", "475"]}


def measure(checkout: Path, options: list[str]) -> Result:
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "zpala", "launch", "-n", "1", "--env", "CartPole-v1", "--run-dir", "run"]
        variables = os.environ | {"PYTHONPATH": str(checkout.resolve())}
        subprocess.run([*command, "--set", "node.compile=false", *options], cwd=folder, env=variables, check=True)
        node = Path(folder, "run/nodes/n0")
        first, *_, last = read_rows(node / "metrics.jsonl")
        speed = round((last["env_steps"] - first["env_steps"]) / cpu_seconds(node))
    return {"env_steps": last["env_steps"], "return": last.get("charts/cluster_return"), "env_steps_per_cpu_s": speed}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("measure", choices=BUDGETS)
    parser.add_argument("--copies", nargs="+", type=int, default=[1024])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1])
    parser.add_argument("--preset", help="by default, the task chooses it")
    parser.add_argument("--checkout", type=Path, default=ROOT, help="measure the zpala of this folder")
    parser.add_argument("--data", type=Path, help="append the results to this file")
    options = parser.parse_args()
    commit = source_commit(options.checkout)
    preset = ["--preset", options.preset] if options.preset else []
    for copies, seed in product(options.copies, options.seeds):
        arguments = [*BUDGETS[options.measure], *preset, "--num-envs", str(copies), "--seed", str(seed)]
        case = {"measure": options.measure, "preset": options.preset, "copies": copies, "seed": seed, "commit": commit}
        result = case | measure(options.checkout, arguments)
        print(result, flush=True)
        if options.data:
            append_result(options.data, result)


if __name__ == "__main__":
    main()
