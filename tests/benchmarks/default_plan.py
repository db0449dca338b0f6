"""Times the default of ``zpala launch`` against 1, 2 and 4 nodes, until a fixed training return.

    python -m tests.benchmarks.default_plan --seeds 1-3

The time is that of the whole command, with its start. An arm with the default's number of nodes has the same plan, so
it runs only once. Every run appends its result to the ``--data`` file at once. Runs that are already in that file are
skipped. The levels are low, so that two idle cores should need about 20 minutes in all.
"""

import argparse
import json
import math
import re
import statistics
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks.defaults import seeds
from tests.benchmarks.results import Result, append_result, markdown_table, read_results, select, source_commit
from tests.end_to_end.processes import ZPALA
from zpala.errors import ExitCode

NODES = (1, 2, 4)
RUN_LIMIT_S = 300.0
STOP_LIMIT_S = 120.0


class Task(NamedTuple):
    """The options of ``zpala launch``, and the training return at which the run ends."""

    options: tuple[str, ...]
    level: float


TASKS = {
    "breakout": Task(("--env", "ALE/Breakout-v5"), 6.0),
    "cartpole": Task(("--preset", "cartpole"), 475.0),
    "ppo-1-ms": Task(
        ("--env", f"{Path(__file__).with_name('computing_simulator.py')}:make", "--algorithm", "ppo"), 80.0
    ),
}


def default_nodes(task: Task) -> int:
    command = [*ZPALA, "launch", *task.options, "--no-resume", "--dry-run"]
    output = subprocess.run(command, capture_output=True, text=True, timeout=RUN_LIMIT_S, check=True).stdout
    return int(output.removeprefix("plan: ").split()[0])


def train(task: Task, nodes: int | None, seed: int) -> Result:
    """Runs one launch, and returns its plan and its seconds. These are None if it has missed the level in time."""
    command = [*ZPALA, "launch", *task.options, "--seed", str(seed), "--target-return", str(task.level)]
    if nodes is not None:
        command += ["-n", str(nodes)]
    with tempfile.TemporaryDirectory(prefix="zpala-plan-") as folder:
        began = time.monotonic()
        with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as launcher:
            try:
                output = launcher.communicate(timeout=RUN_LIMIT_S)[0]
            except subprocess.TimeoutExpired:
                launcher.terminate()
                output = launcher.communicate(timeout=STOP_LIMIT_S)[0]
        seconds = round(time.monotonic() - began, 1)
    if launcher.returncode not in (ExitCode.FINISHED, ExitCode.STOPPED, ExitCode.TARGET_MISSED):
        raise RuntimeError(f"the launch has failed:\n{output}")
    plan = next(line for line in output.splitlines() if line.startswith("plan: "))
    env_steps = int(re.findall(r" and ([\d,]+) env_steps", output)[-1].replace(",", ""))
    return {
        "plan": plan.removeprefix("plan: "),
        "env_steps": env_steps,
        "seconds": seconds if launcher.returncode == 0 else None,
    }


def table(results: Sequence[Result]) -> str:
    """Returns the median seconds of each arm, and the ratio of the default's to the best."""

    def median_s(runs: Sequence[Result]) -> float:
        return float(statistics.median([run["seconds"] or math.inf for run in runs] or [math.inf]))

    rows = []
    for name, level in dict.fromkeys((result["task"], result["level"]) for result in results):
        runs = select(results, task=name, level=level)
        defaults = select(runs, is_default=True)
        times = [median_s(select(runs, nodes=nodes)) for nodes in NODES]
        cells = [f"{seconds:.0f}" if seconds < math.inf else "not reached" for seconds in times]
        rows.append([name, f"{level:g}", defaults[0]["nodes"], *cells, f"{median_s(defaults) / min(times):.2f}"])
    headings = ["task", "return", "default nodes", *(f"-n {nodes}, s" for nodes in NODES), "default / best"]
    return markdown_table(headings, rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--seeds", type=seeds, default=[1, 2, 3], metavar="FIRST-LAST")
    parser.add_argument("--data", type=Path, default=Path("default-plan.jsonl"))
    parser.add_argument("--level", type=float, help="another training return for the --tasks")
    options = parser.parse_args()
    tasks = {name: TASKS[name]._replace(level=options.level or TASKS[name].level) for name in options.tasks}
    planned = {name: default_nodes(task) for name, task in tasks.items()}
    for seed in options.seeds:
        for name, task in tasks.items():
            for nodes in dict.fromkeys((planned[name], *NODES)):
                arm = {"task": name, "level": task.level, "nodes": nodes, "seed": seed}
                if select(read_results(options.data), **arm):
                    continue
                is_default = nodes == planned[name]
                result: Result = arm | {"is_default": is_default} | train(task, None if is_default else nodes, seed)
                if not result["plan"].startswith(f"{nodes} node"):
                    raise RuntimeError(f"{name}: the default had {nodes} node(s), and now has {result['plan']}")
                append_result(options.data, result | {"commit": source_commit()})
                print(json.dumps(result, ensure_ascii=False), flush=True)
    print(table(read_results(options.data)))


if __name__ == "__main__":
    main()
