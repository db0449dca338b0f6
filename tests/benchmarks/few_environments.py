"""Counts the env_steps that one node needs for a return on CartPole, with 2, 8 or all 16 of the run's environments.

    python -m tests.benchmarks.few_environments

The plan gives a node fewer environments if each needs a core and a process. Such simulators keep the cores busy with
any number, so the env_steps decide the time, and CartPole needs no delay to stand in for them. Results are appended to
the data file, and those that it has are not repeated.
"""

import argparse
from collections.abc import Sequence
from itertools import product
from pathlib import Path

from tests.benchmarks.defaults import seeds
from tests.benchmarks.results import Result, append_result, markdown_table, read_results, select, source_commit
from tests.benchmarks.scaling_rules import Task, train

ALGORITHMS = ("a2c", "ppo")
ENVIRONMENTS = (2, 8, 16)
LEVEL = 150
ENV_STEPS_MAX = 100_000
BUDGET = 1_000_000


def table(results: Sequence[Result]) -> str:
    """Returns a row for each algorithm, with the thousands of env_steps for each number of environments and seed."""

    def cell(runs: Sequence[Result]) -> str:
        return " / ".join(f"{run['env_steps'] / 1000:.0f}" if run["reached"] else "not reached" for run in runs)

    rows = [
        [name, *(cell(select(results, algorithm=name, environments=count)) for count in ENVIRONMENTS)]
        for name in ALGORITHMS
    ]
    return markdown_table(["algorithm", *(f"{count} environments" for count in ENVIRONMENTS)], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=seeds, default=[1, 2, 3], metavar="FIRST-LAST")
    parser.add_argument("--data", type=Path, default=Path("few-environments.jsonl"))
    options = parser.parse_args()
    for seed, algorithm, environments in product(options.seeds, ALGORITHMS, ENVIRONMENTS):
        arm = {"algorithm": algorithm, "environments": environments, "seed": seed}
        if select(read_results(options.data), **arm):
            continue
        command = f"--env CartPole-v1 --algorithm {algorithm} --set node.num_envs={environments}"
        run = train(Task(command, LEVEL, ENV_STEPS_MAX, BUDGET), nodes=1, rule="true", seed=seed)
        result = {"reached": run["reached"], "return": run["return"], "env_steps": run["env_steps_per_node"]}
        append_result(options.data, arm | result | {"commit": source_commit()})
    print(table(read_results(options.data)))


if __name__ == "__main__":
    main()
