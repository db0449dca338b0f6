"""Draws the guide's figure: the falling film without and with control.

zpala launch examples/falling_film.toml -n 1
python -m tests.benchmarks.film_picture runs/latest
"""

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.figure import Figure

import zpala
from examples.falling_film import FallingFilm
from tests.benchmarks.results import RESULTS
from tests.benchmarks.same_run import BEACON

SHOWN_STEP = 300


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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", type=Path, help="the run whose policy is shown")
    parser.add_argument("--trust", action="store_true", help="run the code of a run from another machine")
    parser.add_argument("--picture", type=Path, default=RESULTS / "falling-film.png")
    options = parser.parse_args()
    figure = Figure(figsize=(4.7, 3.6), dpi=110, layout="constrained")
    before, after = figure.subplots(2)
    draw_film(before, "without control", lambda observation: np.zeros(5, np.float32))
    draw_film(after, "five jets with the learned policy", zpala.Run(options.run).policy(trust=options.trust))
    figure.savefig(options.picture, metadata={"Software": None})


if __name__ == "__main__":
    main()
