"""A day of research: a task with a curriculum, evaluations that keep the best model, fine-tuning, and a comparison.

    python examples/research_day.py --nodes 4

A robot on a grid sees a target with its camera and senses its own position. First it learns to reach the target, which
gets farther away as soon as 80 % of the episodes succeed. Then every move costs energy, and the best model learns to
save it, with a frozen camera.
"""

import argparse
from collections.abc import Mapping
from typing import Any

import gymnasium
import numpy as np
import torch
from gymnasium import spaces
from torch import Tensor, nn

import zpala

SIZE = 9
MOVES = np.array([(0, 0), (0, 1), (1, 0), (0, -1), (-1, 0)])


class Reach(gymnasium.Env[dict[str, np.ndarray], np.int64]):
    """Actions: stay, or move to one of four neighbouring cells.

    The reward is 1 on the target, less the energy of all moves.

    Args:
        distance: how far the target is at most from the start, in cells along each axis.
        cost: energy of a move.
    """

    def __init__(self, distance: int = 1, cost: float = 0.0) -> None:
        self.distance, self.cost = distance, cost
        camera, position = spaces.Box(0, 255, (1, SIZE, SIZE), np.uint8), spaces.Box(0.0, 1.0, (2,))
        self.observation_space: spaces.Space[Any] = spaces.Dict(camera=camera, position=position)
        self.action_space = spaces.Discrete(len(MOVES))

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
        super().reset(seed=seed)
        self._place = self.np_random.integers(SIZE, size=2)
        self._target = self._place
        while (self._target == self._place).all():
            offset = self.np_random.integers(-self.distance, self.distance + 1, size=2)
            self._target = np.clip(self._place + offset, 0, SIZE - 1)
        self._steps = self._moves = 0
        return self._observation(), {}

    def step(self, action: np.int64) -> tuple[dict[str, np.ndarray], float, bool, bool, dict[str, Any]]:
        self._place = np.clip(self._place + MOVES[action], 0, SIZE - 1)
        self._steps += 1
        self._moves += int(action != 0)
        success = bool((self._place == self._target).all())
        metrics = {
            "is_success": success,
            "moves": self._moves,
            "distance_left": int(np.abs(self._place - self._target).sum()),
        }
        return self._observation(), success - self.cost * (action != 0), success, self._steps >= 4 * SIZE, metrics

    def _observation(self) -> dict[str, np.ndarray]:
        camera = np.zeros((1, SIZE, SIZE), np.uint8)
        camera[0, *self._target] = 255
        return {"camera": camera, "position": (self._place / (SIZE - 1)).astype(np.float32)}


class TwoEncoders(nn.Module):
    """Camera f32[batch, 1, 9, 9] and position f32[batch, 2] -> features f32[batch, 128]."""

    def __init__(self, shape: Mapping[str, tuple[int, ...]]) -> None:
        super().__init__()
        self.camera = nn.Sequential(nn.Flatten(), nn.LazyLinear(64), nn.ReLU())
        self.position = nn.Sequential(nn.LazyLinear(64), nn.ReLU())
        self.both = nn.Sequential(nn.Linear(128, 128), nn.ReLU())

    def forward(self, observations: Mapping[str, Tensor]) -> Tensor:
        features: Tensor = self.both(
            torch.cat([self.camera(observations["camera"]), self.position(observations["position"])], dim=1)
        )
        return features


class Farther(zpala.Callback):
    """Moves the target one cell farther away when 80 % of the last 100 episodes have reached it."""

    def __init__(self) -> None:
        self.successes: list[bool] = []

    def on_episode(self, episode: Any) -> None:
        if episode.env_args != self.env_args:
            return  # the episode began with another distance
        self.successes = [*self.successes[-99:], bool(episode.metrics["env/is_success"])]
        distance = self.env_args.get("distance", 1)
        if sum(self.successes) >= 80 and distance < SIZE - 1:
            self.set_env_args(distance=distance + 1)
            self.successes = []


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=4, help="nodes on this machine, which average their models")
    parser.add_argument("--env-steps", type=int, default=200_000, help="budget of each of the two runs")
    options = parser.parse_args()

    task: dict[str, Any] = {"env": Reach, "algorithm": "ppo", "network": TwoEncoders, "nodes": options.nodes}
    task |= {"total_env_steps": options.env_steps, "eval_every": options.env_steps // 10}
    evaluation = {"run.eval_episodes": 50, "run.eval_patience": 4}
    hardest = {"run.eval_args": {"distance": SIZE - 1}, **evaluation}
    first = zpala.train(**task, callbacks=[Farther()], settings=hardest)
    print(first.evaluate(checkpoint="best", env=lambda: Reach(SIZE - 1)).table())

    costs = {"environment.args": {"distance": SIZE - 1, "cost": 0.02}, **evaluation}
    second = zpala.train(**task, init_from=first / "best", freeze="*camera*", settings=costs)
    print(second.evaluate(checkpoint="best").table())
    zpala.plot([first, second], second / "success.png", metric="env/is_success")
    print(f"both runs: {second / 'success.png'}")
