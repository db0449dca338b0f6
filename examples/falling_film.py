"""Five jets flatten the waves on a falling liquid film (Viquerat et al. 2024, arXiv 2402.17402).

git clone https://github.com/jviquerat/beacon && git -C beacon checkout c732225
sed -i.orig 's/sigma, 1)/sigma)/' beacon/beacon/shkadov/shkadov.py    # for NumPy 2.4
pip install gym numba matplotlib
zpala launch examples/falling_film.toml -n 1
"""

import contextlib
import importlib
import random
import sys
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
from numpy.typing import NDArray


class FallingFilm(gymnasium.Env[NDArray[np.float32], NDArray[np.float32]]):
    """Adapts beacon's class ``shkadov``.

    Each jet sees the flow rate upstream, and the reward punishes waves downstream.

    Args:
        beacon: The folder of the clone.
    """

    metadata = {"render_modes": ["rgb_array"], "render_fps": 25}  # noqa: RUF012

    def __init__(self, beacon: str = "beacon", jets: int = 5, render_mode: str | None = None) -> None:
        folder = Path(beacon, "beacon", "shkadov").resolve()
        if not folder.is_dir():
            raise FileNotFoundError(
                f"{folder} doesn't exist. Clone beacon, and name the clone with --env-arg beacon=FOLDER"
            )
        sys.path.append(str(folder))
        with contextlib.chdir(folder):  # It reads its initial state from the working directory.
            self.film = importlib.import_module("shkadov").shkadov(n_jets=jets)
        self.render_mode = render_mode
        self.observation_space = gymnasium.spaces.Box(-np.inf, np.inf, self.film.observation_space.shape, np.float32)
        self.action_space = gymnasium.spaces.Box(-1.0, 1.0, (jets,), np.float32)

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[NDArray[np.float32], dict[str, Any]]:
        super().reset(seed=seed)
        if seed is not None:  # It uses the global generators. zpala gives each film a process.
            random.seed(seed)
            np.random.seed(seed % 2**32)
        observation, _ = self.film.reset()
        return observation.astype(np.float32), {}

    def step(self, action: NDArray[np.float32]) -> tuple[NDArray[np.float32], float, bool, bool, dict[str, Any]]:
        observation, reward, done, truncated, _ = self.film.step(action.tolist())  # It overwrites the list.
        # It sets both flags at its time limit, where its authors bootstrap.
        return observation.astype(np.float32), float(reward), done and not truncated, truncated, {}

    def render(self) -> NDArray[np.uint8]:
        """Returns a side view u8[160, width, 3]: the liquid is blue, and the jets are red bars."""
        film = self.film
        heights = np.linspace(2.0, 0.0, 160)[:, None]
        frame = np.where((heights < film.h)[..., None], (70, 130, 200), (255, 255, 255))
        for jet, strength in enumerate(film.u):
            middle = film.jet_pos + jet * film.jet_space
            low, high = sorted((1.0, 1.0 + strength))
            frame[(low - 0.01 <= heights[:, 0]) & (heights[:, 0] <= high + 0.01), middle - 4 : middle + 4] = (
                210,
                50,
                40,
            )
        return frame.astype(np.uint8)
