"""Draws the guide's picture: the falling film without and with control, and the returns of one and eight machines.

    python -m tests.benchmarks.same_run film --nodes 8 --seeds 31 32 33
    zpala launch examples/falling_film.toml -n 1
    python -m tests.benchmarks.film_picture runs/latest

The minutes are computed from the env_steps: machines divide the time of the simulation, but not that of the updates.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.figure import Figure

import zpala
from examples.falling_film import FallingFilm
from tests.benchmarks.results import RESULTS, read_results
from tests.benchmarks.same_run import BEACON, COLOURS, mean_curve

SIMULATION_S = 0.0048  # per env_step of a machine with two cores, with the resets; timed by ``tests.benchmarks.peers``
UPDATE_S = 0.55 / 3200  # per env_step of all machines
RETURN_WITHOUT_CONTROL = -2.29
SHOWN_STEP = 300


def minutes(env_steps: Any, machines: int) -> Any:
    return env_steps * (SIMULATION_S / machines + UPDATE_S) / 60


def draw_film(axes: Any, title: str, policy: Callable[[Any], Any]) -> None:
    environment = FallingFilm(str(BEACON))
    observation, _ = environment.reset(seed=1)
    for _ in range(SHOWN_STEP):
        observation, *_ = environment.step(policy(observation))
    film = environment.film
    axes.fill_between(film.x, film.h, color="#4682C8", linewidth=0)
    jets = film.x[film.jet_pos + film.jet_space * np.arange(film.n_jets)]
    axes.plot(jets, np.full_like(jets, 0.15), "^", color="white", markeredgecolor="black")
    axes.set(title=title, xlim=(100, film.L), ylim=(0, 2), xticks=[], yticks=[])
    axes.spines[:].set_visible(False)


def draw_returns(axes: Any, data: Path) -> None:
    results = [result for result in read_results(data) if result["arm"]["task"] == "film"]
    for machines, colour in zip((1, 8), COLOURS, strict=False):
        seeds = [result for result in results if result["arm"]["nodes"] == machines]
        grid, returns = mean_curve(seeds)
        label = "1 machine" if machines == 1 else f"{machines} machines"
        axes.plot(minutes(grid, machines), returns, color=colour, linewidth=2, label=label)
        for result in seeds:
            axes.plot(minutes(grid, machines), mean_curve([result])[1], color=colour, alpha=0.3, linewidth=0.8)
    # Column 2 is the mean return of five runs, every 320 env_steps. zpala's curves average the last 100 episodes.
    published = np.loadtxt(BEACON / "beacon/doc/fig/shkadov/ppo_5_jets.dat")
    smoothed = [published[max(0, row - 124) : row + 1, 2].mean() for row in range(len(published))]
    axes.plot(minutes(published[:, 0], 1), smoothed, "--", color="0.2", linewidth=1.2, label="published, 1 machine")
    axes.axhline(RETURN_WITHOUT_CONTROL, color="0.6", linestyle=":", label="without control")
    axes.set(xlabel="minutes", ylabel="return", xlim=(0, None))
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, loc="center right")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", type=Path, help="the run whose policy is shown")
    parser.add_argument("--trust", action="store_true", help="run the code of a run from another machine")
    parser.add_argument("--data", type=Path, default=RESULTS / "same-run.jsonl")
    parser.add_argument("--picture", type=Path, default=RESULTS / "falling-film.png")
    options = parser.parse_args()
    figure = Figure(figsize=(10, 3.6), dpi=110, layout="constrained")
    axes = figure.subplot_mosaic([["before", "returns"], ["after", "returns"]])
    draw_film(axes["before"], "without control", lambda observation: np.zeros(5, np.float32))
    draw_film(axes["after"], "five jets with the learned policy", zpala.Run(options.run).policy(trust=options.trust))
    draw_returns(axes["returns"], options.data)
    figure.savefig(options.picture, metadata={"Software": None})


if __name__ == "__main__":
    main()
