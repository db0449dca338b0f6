"""Trains the preset ``pala`` on Atari games with sticky actions, and compares it with published learners.

    python -m tests.benchmarks.atari_games atari3     # the games of Atari-3, two seeds, 2.5 million env_steps
    python -m tests.benchmarks.atari_games further    # six games drawn at random, 1 million env_steps
    python -m tests.benchmarks.atari_games other --games Breakout Pong --env-steps 1000000 --set algorithm.gamma=0.997
    python -m tests.benchmarks.atari_games tables     # trains nothing

Each run is one ``zpala launch``, with one thread per node. Its last model then plays new episodes, once with sampled
and once with greedy actions. examples/docs/results/atari-published.jsonl has the published returns and sources.

Each result is appended to the data file at once, and those that it has are not repeated, whatever their commit. After
Ctrl-C or a crash, repeat the command to resume. To use several cores, start the same command several times.
"""

import argparse
import fcntl
import math
import random
import re
import shlex
import statistics
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import product
from pathlib import Path

from tests.benchmarks import papers
from tests.benchmarks.nodes import learning_curve
from tests.benchmarks.results import RESULTS, Result, append_result, markdown_table, number, read_results, select
from tests.benchmarks.same_run import COLOURS
from zpala.environments.settings import EnvironmentConfig
from zpala.results.atari_scores import game_name, summarise
from zpala.system.global_state import torch_threads

CURVE_POINTS = 50
OURS = {"sampled": "zpala", "greedy": "zpala, greedy actions"}
PLAYS = tuple(OURS)
DRAW_SEED = 0

Returns = Mapping[str, float]  # by game


@dataclass(frozen=True, slots=True)
class Experiment:
    games: Sequence[str]
    env_steps: int
    seeds: Sequence[int]


def published_returns(env_steps: int) -> dict[str, Returns]:
    """Returns the published returns after ``env_steps``, by learner."""
    rows = select(read_results(RESULTS / "atari-published.jsonl"), env_steps=env_steps)
    return {row["learner"]: row["returns"] for row in rows}


ATARI_3 = Experiment(("BattleZone", "NameThisGame", "Phoenix"), 2_500_000, (2001, 2002))
# The draw is among the 13 games that have PPO's return after 1 million env_steps.
DRAWN_GAMES = random.Random(DRAW_SEED).sample(sorted(published_returns(1_000_000)["PPO"]), 7)
FURTHER_GAMES = sorted(set(DRAWN_GAMES) - {"DemonAttack"})  # That game has helped to choose the preset's horizon.
FURTHER = Experiment(FURTHER_GAMES, 1_000_000, (2001,))
EXPERIMENTS = {"atari3": ATARI_3, "further": FURTHER, "other": Experiment((), 1_000_000, (2001,))}


# ---- measuring -------------------------------------------------------------------------------------------------------


def env_id(game: str) -> str:
    """Returns the id with sticky actions for a game's name, such as Pong. Any other string is an id already."""
    return f"ALE/{game}-v5" if game.isalnum() else game


def run_key(game: str, budget: int, seed: int, nodes: int, settings: Sequence[str]) -> Result:
    """Returns the fields that identify a run in the data file."""
    return {"kind": "game", "game": game, "budget": budget, "seed": seed, "nodes": nodes, "settings": list(settings)}


def launch_options(key: Result) -> str:
    run = f"--total-env-steps {key['budget']} --seed {key['seed']} -n {key['nodes']} --workers 0"
    settings = [word for setting in ("node.threads=1", *key["settings"]) for word in ("--set", setting)]
    return shlex.join(["--preset", "pala", "--env", env_id(key["game"]), *run.split(), *settings])


def directory_name(key: Result) -> str:
    words = [key["game"], str(key["budget"]), f"n{key['nodes']}", f"s{key['seed']}", *key["settings"]]
    return re.sub(r"[^\w.=-]", "_", "-".join(words))


@contextmanager
def claim(directory: Path) -> Iterator[bool]:
    """Yields whether this process may make the run in ``directory``, because no other one is making it."""
    directory.parent.mkdir(parents=True, exist_ok=True)
    with directory.with_name(f"{directory.name}.lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            is_claimed = True
        except BlockingIOError:
            is_claimed = False
        yield is_claimed


@torch_threads(1)  # An evaluation must not take the core of another run.
def train_and_evaluate(key: Result, directory: Path, episodes: int) -> Result:
    """Starts or resumes a run. Its times cover the training only, and its curve has the training return."""
    options = launch_options(key)
    if not papers.is_over(directory, stop_at=None):
        papers.train(papers.Run(options), directory, stop_at=None)
    if not papers.is_over(directory, stop_at=None):
        raise SystemExit(f"{directory} was stopped before its end. Repeat the command to resume it.")
    rows = papers.kept_rows(directory)
    first_node = directory / "nodes/n0"
    return key | {
        "command": f"zpala launch {options}",
        "commit": papers.run_commit(first_node),
        "env_steps": rows[-1]["cluster_env_steps"],
        "cpu_s": round(sum(map(papers.cpu_seconds, directory.glob("nodes/*"))), 1),
        "wall_minutes": round(rows[-1]["time_s"] / 60, 2),
        "sampled": papers.evaluation_returns(first_node, episodes, stochastic=True),
        "greedy": papers.evaluation_returns(first_node, episodes, stochastic=False),
        "curve": learning_curve(rows, CURVE_POINTS),
    }


def measure(keys: Sequence[Result], data: Path, folder: Path, episodes: int) -> None:
    """Appends the runs that ``data`` lacks, except those that another process is making."""
    for key in keys:
        directory = folder / directory_name(key)
        with claim(directory) as is_claimed:
            if is_claimed and not select(read_results(data), **key):
                append_result(data, train_and_evaluate(key, directory, episodes))


# ---- reporting -------------------------------------------------------------------------------------------------------


def runs_by_game(results: Sequence[Result], experiment: Experiment) -> dict[str, list[Result]]:
    """Returns the runs of the unchanged preset with the experiment's budget and seeds."""
    runs = select(results, kind="game", budget=experiment.env_steps, settings=[])
    return {
        game: [run for run in select(runs, game=game) if run["seed"] in experiment.seeds] for game in experiment.games
    }


def mean_return(runs: Sequence[Result], play: str) -> float:
    return statistics.fmean(statistics.fmean(run[play]) for run in runs)


def with_error(returns: Sequence[float]) -> str:
    """Returns the mean and its standard error."""
    return f"{number(statistics.fmean(returns))} ± {number(statistics.stdev(returns) / math.sqrt(len(returns)))}"


def atari_3_percent(returns: Returns) -> float:
    by_rom = {game_name(EnvironmentConfig(id=env_id(game))): value for game, value in returns.items()}
    return 100 * summarise(by_rom)["Atari-3"]


def atari_3_learners(results: Sequence[Result]) -> dict[str, Returns]:
    """Returns the published learners and zpala, the best first. Only the seeds that have all three games count."""
    runs = runs_by_game(results, ATARI_3)
    seeds = set.intersection(*({run["seed"] for run in of_game} for of_game in runs.values()))
    learners = published_returns(ATARI_3.env_steps)
    if seeds:
        complete = {game: [run for run in runs[game] if run["seed"] in seeds] for game in runs}
        learners |= {OURS[play]: {game: mean_return(complete[game], play) for game in runs} for play in PLAYS}
    return {name: learners[name] for name in sorted(learners, key=lambda name: -atari_3_percent(learners[name]))}


def atari_3_of_seeds(results: Sequence[Result]) -> list[float]:
    """Returns zpala's score in percent, with sampled actions, for each seed that has all three games."""
    by_seed = [atari_3_learners(select(results, seed=seed)) for seed in ATARI_3.seeds]
    return [atari_3_percent(learners[OURS["sampled"]]) for learners in by_seed if OURS["sampled"] in learners]


def atari_3_table(results: Sequence[Result]) -> str:
    rows = [
        [name, *(number(returns[game]) for game in ATARI_3.games), f"{atari_3_percent(returns):.0f} %"]
        for name, returns in atari_3_learners(results).items()
    ]
    return markdown_table(["learner", *ATARI_3.games, "Atari-3"], rows)


def draw_atari_3(results: Sequence[Result], picture: Path) -> None:
    """Draws a bar for each published learner, and one for zpala with sampled actions, with a dot for each seed."""
    from matplotlib.figure import Figure

    scores = {name: atari_3_percent(returns) for name, returns in atari_3_learners(results).items()}
    del scores[OURS["greedy"]]
    figure = Figure(figsize=(7.0, 2.9), dpi=110, layout="constrained")
    axes = figure.subplots()
    colours = [COLOURS[0] if name == OURS["sampled"] else "0.7" for name in scores]
    bars = axes.barh(list(scores), list(scores.values()), color=colours, height=0.65)
    labels = axes.bar_label(bars, fmt="{:.0f} %", label_type="center")
    labels[list(scores).index(OURS["sampled"])].set_color("white")
    seeds = atari_3_of_seeds(results)
    axes.plot(seeds, [OURS["sampled"]] * len(seeds), "k.")
    axes.invert_yaxis()
    axes.margins(x=0.1)
    axes.set(xlabel="Atari-3 after 2.5 million env_steps, % of human play\nGrey bars are published. Dots are seeds.")
    axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(picture, metadata={"Software": None})


def further_table(results: Sequence[Result]) -> str:
    """Compares zpala with PPO's training return on each of the drawn games, even if it has no run yet."""
    runs = runs_by_game(results, FURTHER)
    published = published_returns(FURTHER.env_steps)["PPO"]
    rows = [
        [OURS[play], *(number(mean_return(runs[game], play)) if runs[game] else "" for game in runs)] for play in PLAYS
    ]
    rows.append(["PPO", *(number(published[game]) for game in runs)])
    return markdown_table(["learner", *runs], rows)


def runs_table(results: Sequence[Result]) -> str:
    rows = [
        [
            run["game"],
            " ".join(f"`{setting}`" for setting in run["settings"]),
            run["nodes"],
            run["seed"],
            f"{run['env_steps']:,}",
            *(with_error(run[play]) for play in PLAYS),
            number(run["wall_minutes"]),
            number(run["cpu_s"] / 60),
            number(1000 * run["cpu_s"] / run["env_steps"]),
        ]
        for run in sorted(select(results, kind="game"), key=directory_name)
    ]
    headings = ["game", "changed settings", "nodes", "seed", "env_steps", "sampled actions", "greedy actions"]
    return markdown_table([*headings, "minutes", "CPU minutes", "CPU ms per env_step"], rows)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", choices=[*EXPERIMENTS, "tables"])
    parser.add_argument("--games", nargs="+", help="names such as Pong, or the ids of any environments")
    parser.add_argument("--env-steps", type=int, help="the budget of each run, over which the learning rate falls")
    parser.add_argument("--seeds", type=int, nargs="+")
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help="changes a setting of pala")
    parser.add_argument("--episodes", type=int, default=30, help="new episodes of each evaluation")
    parser.add_argument("--runs", type=Path, default=Path("runs/atari-games"), help="folder of the run directories")
    parser.add_argument("--data", type=Path, default=Path("atari-scores.jsonl"))
    options = parser.parse_args(arguments)
    if options.episodes < 2:
        parser.error("--episodes: a standard error needs at least 2")
    if experiment := EXPERIMENTS.get(options.task):
        games = options.games or experiment.games
        if not games:
            parser.error(f"{options.task} needs --games")
        budget = options.env_steps or experiment.env_steps
        pairs = product(options.seeds or experiment.seeds, games)
        keys = [run_key(game, budget, seed, options.nodes, options.set) for seed, game in pairs]
        measure(keys, options.data, options.runs, options.episodes)
    results = read_results(options.data)
    print(atari_3_table(results), further_table(results), runs_table(results), sep="\n\n")


if __name__ == "__main__":
    main()
