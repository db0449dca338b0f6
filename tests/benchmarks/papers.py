"""Draws the tables that compare recorded runs with the returns and settings of papers."""

import math
import statistics
from collections.abc import Sequence

import numpy as np

from tests.benchmarks.results import Result, commits, markdown_table, median_and_range, select

# The published result for a preset and a game, from github.com/Alfredvc/paac and github.com/DLR-RM/rl-baselines3-zoo.
ATARI_RESULTS = {
    ("paac", "Pong"): "optimal after 15 million",
    ("a2c-atari", "Breakout"): "280 after 10 million",
}
# The means and standard deviations of ppo_continuous_action.py: https://docs.cleanrl.dev/rl-algorithms/ppo/
CLEANRL_RETURNS = {"Hopper": "2,383 ± 272", "Walker2d": "2,288 ± 572", "HalfCheetah": "1,443 ± 46"}


def training_return(run: Result) -> float:
    return run["curve"][-1][-1]


def training_return_after(run: Result, cpu_s: float) -> float:
    """Assumes that all env_steps of a run take the same CPU time."""
    _, env_steps, returns = np.array(run["curve"]).T
    return float(np.interp(run["env_steps"] * cpu_s / run["cpu_s"], env_steps, returns))


def evaluation_return(run: Result) -> str:
    returns = run["sampled"]
    return f"{statistics.mean(returns):,.1f} ± {statistics.stdev(returns) / math.sqrt(len(returns)):,.1f}"


def one_node_table(results: Sequence[Result]) -> str:
    rows = []
    for (preset, game), published in ATARI_RESULTS.items():
        for run in select(results, variant=preset, game=game, nodes=1):
            returns = [f"{training_return(run):,.1f}", evaluation_return(run)]
            rows.append([f"`{preset}`", game, f"{run['env_steps']:,}", *returns, published, run["commit"]])
    headings = ["preset", "game", "env_steps", "training return", "evaluation return", "published", "commit"]
    return markdown_table(headings, rows)


def games_table(results: Sequence[Result]) -> str:
    """Compares four nodes of ``pala`` with four of ``gala``. A cell lists its seeds."""
    rows = []
    for game in dict.fromkeys(run["game"] for run in select(results, nodes=4)):
        runs = select(results, game=game, nodes=4)
        presets = [select(runs, variant=preset) for preset in ("pala", "gala")]
        evaluations = [" / ".join(map(evaluation_return, seeds)) for seeds in presets]
        at_equal_time = ["", ""]
        if all("cpu_s" in run for run in runs):
            cpu_s = min(run["cpu_s"] for run in runs)
            at_equal_time = [
                " / ".join(f"{training_return_after(run, cpu_s):,.1f}" for run in seeds) for seeds in presets
            ]
        rows.append([game, *evaluations, *at_equal_time, commits(runs)])
    headings = ["evaluation return: `pala`", "`gala`", "training return at equal CPU time: `pala`", "`gala`"]
    return markdown_table(["game", *headings, "commits"], rows)


def mujoco_table(results: Sequence[Result]) -> str:
    rows = []
    for robot, published in CLEANRL_RETURNS.items():
        returns = [training_return(run) for run in select(results, game=robot)]
        rows.append([robot, len(returns), median_and_range(returns), published])
    return markdown_table(["robot", "seeds", "training return", "CleanRL: mean ± standard deviation"], rows)
