"""Races zpala against stable-baselines3 and skrl on batched simulators. It needs two idle cores for three hours.

    pip install envpool gymnax stable-baselines3 skrl
    python -m tests.benchmarks.batched.race --data race.jsonl

Every run lasts five minutes, start included. The target of a task is the best peer's final return, as a mean over the
seeds. The result compares the times at which the mean curves of zpala and of that peer first reach it.
The program skips the runs that the data file has.
"""

import argparse
import math
import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from itertools import product
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from tests.benchmarks.batched import contestants
from tests.benchmarks.results import (
    ROOT,
    Result,
    append_result,
    markdown_table,
    number,
    read_results,
    select,
    source_commit,
)

# The laboratory has none of these tasks.
TASKS = ("envpool/HalfCheetah-v4", "envpool/Hopper-v4", "gymnax/FourRooms-misc", "gymnax/Catch-bsuite")


def curve_of(contestant: str, task: str, seed: int, seconds: int) -> list[list[float]]:
    """Trains for ``seconds``, and returns pairs of the time since the start and the training return."""
    arguments = [contestants.__name__, contestant, task, str(seed)]
    if contestant == "zpala":
        arguments = ["zpala", "launch", "--env", f"{contestants.__name__}:make", "--env-arg", f"task={task}"]
        arguments += ["--seed", str(seed), "--time", f"{seconds}s"]
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "returns.jsonl")
        search_path = os.pathsep.join([str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])])
        variables = os.environ | {contestants.LOG_VARIABLE: str(log), "PYTHONPATH": search_path}
        began = time.monotonic()
        with subprocess.Popen([sys.executable, "-m", *arguments], cwd=folder, env=variables) as process:
            with suppress(subprocess.TimeoutExpired):
                raise RuntimeError(f"{contestant} has ended early on {task}, with status {process.wait(seconds)}")
            process.terminate()
        points: list = read_results(log)
    return [[round(at - began, 1), round(return_, 3)] for at, return_ in points if at - began <= seconds]


def mean_curve(runs: list[Result], seconds: int) -> NDArray[np.float64]:
    """Returns the mean return after each second. It is -inf until every run has a return."""
    curves = []
    for run in runs:
        times, returns = np.transpose([[-1.0, -math.inf], *run["curve"]])
        curves.append(returns[np.searchsorted(times, np.arange(seconds + 1), side="right") - 1])
    return np.mean(curves, axis=0)


def report(results: list[Result], tasks: list[str], seconds: int) -> str:
    rows = []
    shares = []
    for task in tasks:
        names = ("zpala", *contestants.PEERS)
        curves = {name: mean_curve(select(results, contestant=name, task=task), seconds) for name in names}
        _, peer = max((curves[name][-1], name) for name in contestants.PEERS)
        target = curves[peer][-1]
        ours, theirs = (min(np.flatnonzero(curves[name] >= target), default=math.inf) for name in ("zpala", peer))
        shares.append(ours / theirs if math.isfinite(target) else math.nan)
        rows.append([task, peer, number(target), theirs, ours, number(curves["zpala"][-1])])
    table = markdown_table(
        ["task", "best peer", "its return", "its seconds", "zpala's seconds", "zpala's return"], rows
    )
    return f"{table}\n\nzpala needs {math.prod(shares) ** (1 / len(shares)):.2f} of the time, in the geometric mean."


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, required=True, help="append the runs to this file")
    parser.add_argument("--tasks", nargs="+", default=list(TASKS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[21, 22, 23])
    parser.add_argument("--seconds", type=int, default=300)
    options = parser.parse_args()
    for seed, task, contestant in product(options.seeds, options.tasks, ("zpala", *contestants.PEERS)):
        case = {"contestant": contestant, "task": task, "seed": seed, "seconds": options.seconds}
        if not select(read_results(options.data), **case):
            curve = curve_of(contestant, task, seed, options.seconds)
            append_result(options.data, case | {"commit": source_commit(), "curve": curve})
    print(report(select(read_results(options.data), seconds=options.seconds), options.tasks, options.seconds))


if __name__ == "__main__":
    main()
