"""Makes the Atari runs of the appendix "Atari and the papers", and prints their returns beside the published ones.

    python -m tests.benchmarks.papers claims                  # the runs that test the papers' claims
    python -m tests.benchmarks.papers paac                    # PAAC's games, 80 million env_steps each
    python -m tests.benchmarks.papers paac --stop-at 2000     # a short run, which the command above continues
    python -m tests.benchmarks.papers record                  # trains nothing; updates the page, its data and plot

Each run is one ``zpala launch``, which is printed. After Ctrl-C or a crash, repeat the command to resume.
"""

import argparse
import json
import math
import re
import shlex
import statistics
import subprocess
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import numpy as np

import zpala
from tests.benchmarks.nodes import POLL_S, NewRows, Row, learning_curve
from tests.benchmarks.pictures import count_runs, draw_band
from tests.benchmarks.results import RESULTS, Result, markdown_table, read_results, select, write_results, write_table
from tests.benchmarks.same_run import COLOURS
from tests.end_to_end.processes import ZPALA
from zpala.errors import FINISHED_CODES
from zpala.node.setup.run_choice import has_finished
from zpala.runs.metrics_log import read_rows

DATA = RESULTS / "papers.jsonl"
PICTURE = RESULTS / "papers.png"
PAGE = RESULTS / "papers.md"
CURVE_POINTS = 200


@dataclass(frozen=True, slots=True)
class Run:
    """The options of ``zpala launch``, and the published return. ``stop_at`` env_steps end it before its budget."""

    options: str
    published: str = ""
    stop_at: int | None = None


def four_nodes(preset: str, game: str, env_steps: int, seed: int = 953) -> Run:
    return Run(f"--preset {preset} --env {game}NoFrameskip-v4 -n 4 --total-env-steps {env_steps} --seed {seed}")


# PALA claims to need 2.5 million env_steps where the others need 4 million. The shorter runs keep that ratio.
SHORT_BUDGETS = {"pala": 750_000, "gala": 1_200_000}
FURTHER_GAMES = ("Pong", "Qbert", "SpaceInvaders", "Seaquest", "BeamRider")
CLAIMS = {
    "paac-pong": Run("--preset paac -n 1 --target-return 18", "optimal after 15 million", stop_at=20_000_000),
    "a2c-breakout": Run("--preset a2c-atari -n 1", "280 after 10 million"),
    "gala-4-breakout": Run("--preset gala --env BreakoutNoFrameskip-v4 -n 4 --total-env-steps 4000000"),
    "pala-4-breakout": four_nodes("pala", "Breakout", 2_500_000),
    "pala-4-second-breakout": four_nodes("pala", "Breakout", 2_500_000, seed=954),
    "pala-1-pong": Run("examples/pong.toml -n 1 --seed 955 --target-return 18", "PAAC: optimal after 15 million"),
    **{
        f"{preset}-4-{game.lower()}": four_nodes(preset, game, env_steps)
        for game in FURTHER_GAMES
        for preset, env_steps in SHORT_BUDGETS.items()
    },
}
# The rows that compare both presets, with the ends of their runs' names.
GAMES = {"Breakout": "breakout", "Breakout, second seed": "second-breakout"}
GAMES |= {game: game.lower() for game in FURTHER_GAMES}
# github.com/Alfredvc/paac has a trained model or a result for these games. The returns are those of its README.
PAAC_RETURNS = {
    "BeamRider": "",
    "Boxing": "",
    "Breakout": "",
    "MsPacman": "",
    "NameThisGame": "",
    "Pong": "optimal after 15 million",
    "Qbert": "about 14,500 after 80 million",
    "Seaquest": "1,704",
    "SpaceInvaders": "",
}
PAAC = {
    f"paac-full-{game.lower()}": Run(f"--preset paac --env {game}NoFrameskip-v4 -n 1", published)
    for game, published in PAAC_RETURNS.items()
}


def kept_rows(directory: Path) -> list[Row]:
    """Returns the first node's metrics, without those of the updates that a crash has undone."""
    file = directory / "nodes/n0/metrics.jsonl"
    rows: list[Row] = []
    for row in read_rows(file) if file.exists() else ():
        while rows and rows[-1]["env_steps"] > row["env_steps"]:
            rows.pop()
        rows.append(row)
    return rows


def is_over(directory: Path, stop_at: int | None) -> bool:
    rows = kept_rows(directory)
    if not rows:
        return False
    return has_finished(directory) or (stop_at is not None and rows[-1]["cluster_env_steps"] >= stop_at)


def train(run: Run, directory: Path, stop_at: int | None) -> None:
    """Starts or resumes a run, and stops it at its first row of metrics after ``stop_at`` env_steps.

    A smaller budget would end the run, too, but it would also shorten the learning rate's schedule.
    """
    arguments = ["launch", *shlex.split(run.options), "--run-dir", str(directory)]
    print("zpala", *arguments, flush=True)
    new_rows = NewRows(directory / "nodes/n0")
    launch = subprocess.Popen([*ZPALA, *arguments])
    try:
        while launch.poll() is None:
            time.sleep(POLL_S)
            if stop_at is not None and any(row["cluster_env_steps"] >= stop_at for row in new_rows.read()):
                launch.terminate()
                launch.wait()
    except KeyboardInterrupt:  # The nodes have received Ctrl-C, too, and write their checkpoints.
        raise SystemExit(launch.wait()) from None
    if launch.returncode not in FINISHED_CODES and not is_over(directory, stop_at):
        raise SystemExit(launch.returncode)


def evaluation_returns(node: Path, episodes: int = 30, *, stochastic: bool = True) -> list[float]:
    """Plays new episodes with a node's last model. By default, it samples its actions as in PAAC's test.py."""
    (score,) = zpala.evaluate(node, episodes=episodes, stochastic=stochastic).scores
    return [outcome["return"] for outcome in score.outcomes]


def cpu_seconds(node: Path) -> float:
    rows = pairwise(read_rows(node / "metrics.jsonl"))
    return math.fsum(max(0.0, row["time_s"] - last["time_s"]) * row.get("system/cpu_share", 0.0) for last, row in rows)


def run_commit(node: Path) -> str:
    commit: str | None = json.loads((node / "run.json").read_text(encoding="utf-8"))["commit"]
    return (commit or "")[:8]


def read_run(name: str, run: Run, directory: Path, stored: Sequence[Result] = ()) -> Result:
    """Returns the result so far. The curve has seconds, env_steps, and the training return.

    A run that is over is not evaluated again if ``stored`` has its result with the same env_steps and commit.
    """
    rows = kept_rows(directory)
    node = directory / "nodes/n0"
    commit = run_commit(node)
    env_steps = rows[-1]["cluster_env_steps"]
    if recorded := select(stored, name=name, is_over=True, env_steps=env_steps, commit=commit):
        return recorded[0]
    has_ended = is_over(directory, run.stop_at)
    return {
        "name": name,
        "command": f"zpala launch {run.options}",
        "commit": commit,
        "is_over": has_ended,
        "env_steps": env_steps,
        "cpu_hours": round(sum(map(cpu_seconds, directory.glob("nodes/*"))) / 3600, 4),
        "resumes": (node / "log.txt").read_text(encoding="utf-8").count("resuming from "),
        "evaluation": evaluation_returns(node) if has_ended else [],
        "curve": learning_curve(rows, CURVE_POINTS),
    }


def read_runs(runs: Mapping[str, Run], folder: Path, stored: Sequence[Result] = ()) -> dict[str, Result]:
    """Returns the results of those ``runs`` that have begun in ``folder``."""
    return {name: read_run(name, run, folder / name, stored) for name, run in runs.items() if kept_rows(folder / name)}


def mean_and_error(returns: Sequence[float]) -> str:
    return f"{statistics.mean(returns):,.1f} ± {statistics.stdev(returns) / math.sqrt(len(returns)):,.1f}"


def table(runs: Mapping[str, Run], results: Mapping[str, Result]) -> str:
    rows = []
    for name, run in runs.items():
        if result := results.get(name):
            training = f"{result['curve'][-1][2]:,.1f}" if result["curve"] else ""
            evaluation = mean_and_error(result["evaluation"]) if result["is_over"] else "unfinished"
            rows.append([name, f"{result['env_steps']:,}", training, evaluation, run.published])
    return markdown_table(["run", "env_steps", "training return", "evaluation return", "published"], rows)


def published_table(results: Sequence[Result]) -> str:
    runs = {name: run for name, run in CLAIMS.items() if run.published}
    return table(runs, {result["name"]: result for result in results})


def training_return_after(result: Result, cpu_hours: float) -> float:
    """Assumes that all env_steps of a run take the same CPU time."""
    _, env_steps, returns = np.array(result["curve"]).T
    return float(np.interp(result["env_steps"] * cpu_hours / result["cpu_hours"], env_steps, returns))


def games_table(results: Sequence[Result]) -> str:
    """Compares ``pala`` with ``gala``. A run that is missing or unfinished has empty cells."""
    finished = {result["name"]: result for result in select(results, is_over=True)}
    rows = []
    for game, ending in GAMES.items():
        pair = [finished.get(f"{preset}-4-{ending}", {}) for preset in ("pala", "gala")]
        evaluations = [mean_and_error(run["evaluation"]) if run else "" for run in pair]
        hours = [f"{run['cpu_hours']:.2f}" if "cpu_hours" in run else "" for run in pair]
        at_equal_time = ["", ""]
        if all(hours):
            shorter_hours = min(run["cpu_hours"] for run in pair)
            at_equal_time = [f"{training_return_after(run, shorter_hours):,.1f}" for run in pair]
        if any(pair):
            rows.append([game, *evaluations, *hours, *at_equal_time])
    headings = ["game"]
    for quantity in ("evaluation return", "core hours", "training return at equal CPU time"):
        headings += [f"{quantity}: `pala`", "`gala`"]
    return markdown_table(headings, rows)


def draw_breakout(results: Sequence[Result], picture: Path) -> None:
    """Draws the training returns of three presets on Breakout."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6.0, 2.9), dpi=100, layout="constrained")
    axes = figure.subplots()
    labels = {"pala": "zpala's preset pala", "gala": "GALA's settings", "a2c": "stable-baselines3's A2C settings"}
    for (preset, label), colour in zip(labels.items(), COLOURS, strict=False):
        runs = [run for run in select(results, is_over=True) if re.fullmatch(f"{preset}-.*breakout", run["name"])]
        curves = [[(env_steps / 1e6, value) for _, env_steps, value in run["curve"]] for run in runs]
        draw_band(axes, curves, colour, f"{label}, {count_runs(len(runs))}")
    axes.set(xlabel="million env_steps of all nodes", ylabel="training return", xlim=(0, None), ylim=(0, None))
    axes.set_title("Breakout: three sets of settings, all run by zpala", fontsize="medium")
    axes.legend(frameon=False, loc="lower right", fontsize="small")
    figure.savefig(picture, metadata={"Software": None})


def draw(results: Sequence[Result], picture: Path) -> None:
    """Draws each game over env_steps, and over the CPU time of each run, which is spread evenly over its env_steps."""
    from matplotlib.figure import Figure

    finished = select(results, is_over=True)
    runs = {
        (game, preset): [run for run in finished if re.fullmatch(f"{preset}-4-.*{game.lower()}", run["name"])]
        for game in ("Breakout", *FURTHER_GAMES)
        for preset in SHORT_BUDGETS
    }
    games = [game for game, preset in runs if preset == "gala" and runs[game, preset]]
    figure = Figure(figsize=(2.3 * len(games), 4.4), dpi=100, layout="constrained")
    grid = figure.subplots(2, len(games), sharey="col", squeeze=False)
    for game, (over_steps, over_time) in zip(games, grid.T, strict=True):
        over_steps.set(title=game, xlabel="million env_steps")
        over_time.set(xlabel="CPU minutes")
        for preset, colour in zip(SHORT_BUDGETS, COLOURS, strict=False):
            for run in runs[game, preset]:
                _, env_steps, returns = np.array(run["curve"]).T
                label = preset if run is runs[game, preset][0] else None
                over_steps.plot(env_steps / 1e6, returns, color=colour, label=label)
                if "cpu_hours" in run:
                    over_time.plot(60 * run["cpu_hours"] * env_steps / run["env_steps"], returns, color=colour)
    for axes in grid.flat:
        axes.grid(visible=True, linewidth=0.5, alpha=0.4)
        axes.spines[["top", "right"]].set_visible(False)
    for axes in grid[:, 0]:
        axes.set(ylabel="training return")
    figure.legend(*grid[0, 0].get_legend_handles_labels(), loc="outside upper center", ncols=2, frameon=False)
    figure.savefig(picture, metadata={"Software": None})


def merge(stored: Sequence[Result], new: Mapping[str, Result]) -> dict[str, Result]:
    """Returns the results by name. A run that began anew replaces a stored one once it is over or has come further."""
    results = {result["name"]: result for result in stored}
    for name, result in new.items():
        old = results.get(name)
        if old is None or result["is_over"] or (not old["is_over"] and result["env_steps"] > old["env_steps"]):
            results[name] = result
    return results


def record(folder: Path) -> str:
    """Updates the data, the plot and the page's tables, and returns the runs' table."""
    stored = read_results(DATA)
    by_name = merge(stored, read_runs(CLAIMS, folder, stored))
    results = list(by_name.values())
    write_results(DATA, results)
    draw(results, PICTURE)
    write_table(PAGE, "atari", published_table(results))
    write_table(PAGE, "games", games_table(results))
    return table(CLAIMS, by_name)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", choices=("claims", "paac", "record"))
    parser.add_argument("--only", nargs="+", choices=[*CLAIMS, *PAAC], metavar="RUN", help="train only these runs")
    parser.add_argument("--stop-at", type=int, metavar="ENV_STEPS", help="stop each run early, with its schedule")
    parser.add_argument("--runs", type=Path, default=Path("runs"), help="folder of the run directories")
    options = parser.parse_args(arguments)
    if options.task == "record":
        print(record(options.runs))
        return
    runs = CLAIMS if options.task == "claims" else PAAC
    for name in options.only or runs:
        if name not in runs:
            parser.error(f"--only {name}: the runs of {options.task} are {', '.join(runs)}")
        stop_at = options.stop_at or runs[name].stop_at
        if not is_over(options.runs / name, stop_at):
            train(runs[name], options.runs / name, stop_at)
    print(table(runs, read_runs(runs, options.runs)))


if __name__ == "__main__":
    main()
