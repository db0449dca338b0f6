"""Measures what a second core, gossip and learning cost on Breakout, in alternating runs.

    python -m tests.benchmarks.atari_speed
    python -m tests.benchmarks.atari_speed one two --preset gala --seconds 10 --runs 1

The machine must do nothing else. All arms have all its cores.
"""

import argparse
import statistics
import time
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from ale_py.vector_env import AtariVectorEnv

from tests.benchmarks.nodes import LocalNodes
from tests.benchmarks.results import Result, append_result, markdown_table, select, source_commit
from zpala.system.cgroups import available_cores

GAME = "breakout"
GAMES = 16
WARM_UP_S = 2.0
EMULATORS = "emulators"
# The number of nodes, and whether they average.
ARMS = {"one": (1, True), "two-apart": (2, False), "two": (2, True), "four": (4, True)}
# The rows of the table: an arm, the arm with which it is compared, and the descriptions of both.
COMPARISONS = (
    ("one", "two-apart", "one", "two nodes without gossip"),
    ("two", "two-apart", "two, with gossip", "two nodes without gossip"),
    ("four", EMULATORS, "four", "the emulators without learning"),
)


def emulators_alone(seconds: float) -> Result:
    games = AtariVectorEnv(GAME, GAMES, num_threads=available_cores(), repeat_action_probability=0.0)
    games.reset(seed=0)
    env_steps = 0
    began = time.monotonic()
    while time.monotonic() < began + seconds:
        games.step(games.action_space.sample())
        env_steps += GAMES
    return {"env_steps_per_s": round(env_steps / (time.monotonic() - began))}


def training(arm: str, preset: str, seconds: float) -> Result:
    count, averages = ARMS[arm]
    options = ["--preset", preset, "--env", GAME, f"--set=gossip.enabled={averages}", "--set=run.log_interval_s=1"]
    with LocalNodes([""] * count) as nodes:
        for rank in range(count):
            nodes.start(rank, *options)
        while nodes.next_rows()[-1]["time_s"] < WARM_UP_S + seconds:
            pass
        timed = [[row for row in nodes.rows(rank) if row["time_s"] >= WARM_UP_S] for rank in range(count)]
    times_s, env_steps, updates, exchanges = (
        np.array([rows[-1][name] - rows[0][name] for rows in timed])
        for name in ("time_s", "env_steps", "updates", "gossip/exchanges")
    )
    return {
        "env_steps_per_s": round(sum(env_steps / times_s)),
        "exchanges_per_update": round(float(exchanges.sum() / updates.sum()), 2),
    }


def table(results: Sequence[Result]) -> str:
    arms = {result["arm"] for result in results}
    speeds = {arm: statistics.mean(run["env_steps_per_s"] for run in select(results, arm=arm)) for arm in arms}
    rows = [
        [nodes, f"{speeds[arm]:,.0f}", compared_with, f"{speeds[arm] / speeds[other_arm]:.2f}"]
        for arm, other_arm, nodes, compared_with in COMPARISONS
        if {arm, other_arm} <= arms
    ]
    return markdown_table(["nodes", "env_steps/s", "compared with", "share of that speed"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("arms", nargs="*", default=[EMULATORS, *ARMS], help=", ".join([EMULATORS, *ARMS]))
    parser.add_argument("--preset", default="pala")
    parser.add_argument("--seconds", type=float, default=15.0)
    parser.add_argument("--runs", type=int, default=2)
    parser.add_argument("--data", type=Path, help="append the results to this file")
    options = parser.parse_args()
    results = []
    for arm in options.runs * options.arms:
        speed = emulators_alone(options.seconds) if arm == EMULATORS else training(arm, options.preset, options.seconds)
        result = {"arm": arm, "preset": options.preset, "commit": source_commit(), **speed}
        print(result, flush=True)
        results.append(result)
        if options.data:
            append_result(options.data, result)
    print(table(results))


if __name__ == "__main__":
    main()
