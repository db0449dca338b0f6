"""Trains a GPU node on Breakout with two slower CPU nodes, and then alone for as many updates. It needs no GPU.

    taskset -c 0 python -m tests.benchmarks.mixed_nodes examples/docs/results/mixed-nodes.jsonl --seed 1

All nodes share one core, and a CPU node gets a sixth of the GPU node's time. The GPU node has only a GPU's settings.
"""

import argparse
import os
from pathlib import Path

import psutil

from tests.benchmarks.nodes import LocalNodes
from tests.benchmarks.record import result_of
from tests.benchmarks.results import Result, append_result
from zpala.errors import ExitCode
from zpala.node.setup.machine_plan import GAMES_MAX

GPU_NODE = ("--set", f"node.num_envs={GAMES_MAX}", "--set", "node.overlap=true")
CPU_NICENESS = 8


def train(cpu_nodes: int, env_steps: int, seed: int) -> Result:
    options = ("--env", "ALE/Breakout-v5", "--total-env-steps", env_steps, "--seed", seed)
    ranks = range(1 + cpu_nodes)
    with LocalNodes([""] * len(ranks)) as nodes:
        for rank in ranks:
            nodes.start(rank, *options, *(() if rank else GPU_NODE))
        nodes.next_rows()
        for rank in ranks[1:]:
            for thread in psutil.Process(nodes.running[rank].pid).threads():
                os.setpriority(os.PRIO_PROCESS, thread.id, CPU_NICENESS)
        nodes.wait(ExitCode.FINISHED)
        last = [nodes.rows(rank)[-1] for rank in ranks]
        counts = {f"node_{name}": [row[name] for row in last] for name in ("env_steps", "updates")}
        return result_of(nodes.folder / "run", "mixture" if cpu_nodes else "alone", episodes=30) | counts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--env-steps", type=int, default=240_000, help="the budget of the three nodes")
    options = parser.parse_args()
    mixture = train(2, options.env_steps, options.seed)
    append_result(options.data, mixture)
    append_result(options.data, train(0, mixture["node_env_steps"][0], options.seed))


if __name__ == "__main__":
    main()
