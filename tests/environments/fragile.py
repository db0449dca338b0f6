"""Simulators that crash at a chosen moment. Files count the instances and faults, so that workers can take part."""

import os
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
from pettingzoo import ParallelEnv

from zpala.environments.adapters.instance_identity import Instance
from zpala.environments.stepping.worker import INTERRUPT_S

LENGTH = 5  # of an episode
SLOW_S = INTERRUPT_S + 0.5
RELEASE = threading.Event()  # It ends a hang in the test's own process.
LEAK_BYTES = 200_000_000
_LEAKS: list[bytes] = []
_PROGRAMS: list[subprocess.Popen[bytes]] = []  # A Popen warns if it is collected while its program runs.


class Fragile(gymnasium.Env[np.ndarray, np.int64]):
    """Shows its generation (0: the first instance), its step and its ``level``. Every step pays 1.

    Args:
        faults: A fault and its place ("create", "reset N", "step N", "close") for each generation of ``victim``.
        program: Whether each instance starts a program in a new session, which ``close`` forgets.
    """

    observation_space = gymnasium.spaces.Box(0.0, np.inf, (3,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)

    def __init__(
        self,
        folder: str,
        faults: list[tuple[str, str]],
        zpala_instance: Instance,
        victim: int = 1,
        program: bool = False,
    ) -> None:
        self.level = 0
        self._prefix = Path(folder, str(zpala_instance.index))
        self._generation = len(self._note("created"))
        is_victim = zpala_instance.index == victim and self._generation < len(faults)
        self._fault, self._place = faults[self._generation] if is_victim else ("", "")
        self._resets = self._steps = self._step_of_episode = 0
        if program:
            _PROGRAMS.append(subprocess.Popen(["sleep", "1000"], start_new_session=True))
            self._note("programs", _PROGRAMS[-1].pid)
        self._fail_at("create")

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[np.ndarray, dict[str, Any]]:
        if seed is not None:
            self._note("seeds", seed)
        self._resets += 1
        self._step_of_episode = 0
        self._fail_at(f"reset {self._resets}")
        return self._observation(), {}

    def step(self, action: np.int64) -> tuple[np.ndarray, float, bool, bool, dict[str, Any]]:
        self._steps += 1
        self._step_of_episode += 1
        reward = float("nan") if self._fail_at(f"step {self._steps}") else 1.0
        return self._observation(), reward, self._step_of_episode == LENGTH, False, {}

    def close(self) -> None:
        self._fail_at("close")
        self._note("closed", self._generation)

    def _observation(self) -> np.ndarray:
        return np.array([self._generation, self._step_of_episode, self.level], np.float32)

    def _note(self, name: str, value: int = 0) -> list[int]:
        """Appends ``value`` to a file, and returns the earlier values."""
        path = Path(f"{self._prefix}.{name}")
        earlier = noted(path)
        with path.open("a") as file:
            print(value, file=file)
        return earlier

    def _fail_at(self, place: str) -> bool:
        if place != self._place:
            return False
        match self._fault:
            case "raise":
                raise ConnectionError(f"no answer in generation {self._generation}")
            case "exit":
                os._exit(3)
            case "hang":
                self._note("hangs", self._generation)
                RELEASE.wait(1000)
            case "leak":
                _LEAKS.append(b"x" * LEAK_BYTES)
                return False
            case "slow":
                time.sleep(SLOW_S)
        return True


def noted(path: Path) -> list[int]:
    return [int(line) for line in path.read_text().split()] if path.exists() else []


class Counter(gymnasium.Wrapper[Any, Any, Any, Any]):
    """Learns the number of steps that it has seen."""

    steps = 0

    def step(self, action: Any) -> Any:
        returned = self.env.step(action)
        self.steps += 1
        return returned

    def state_dict(self) -> int:
        return self.steps

    def load_state_dict(self, state: int) -> None:
        self.steps = state


class Buggy(gymnasium.Env[np.ndarray, np.int64]):
    """Raises in step ``step`` of each episode, or with the probability ``chance`` in any step."""

    observation_space = gymnasium.spaces.Box(0.0, 1.0, (1,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)

    def __init__(self, step: int = 0, chance: float = 0.0, length: int = 60) -> None:
        self._bad_step, self._chance, self._length = step, chance, length
        self._steps = 0

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[np.ndarray, dict[str, Any]]:
        super().reset(seed=seed)
        self._steps = 0
        return np.zeros(1, np.float32), {}

    def step(self, action: np.int64) -> tuple[np.ndarray, float, bool, bool, dict[str, Any]]:
        self._steps += 1
        if self._steps == self._bad_step or self.np_random.random() < self._chance:
            raise KeyError("a bug")
        return np.zeros(1, np.float32), 0.0, self._steps == self._length, False, {}


class Crowd(ParallelEnv):  # type: ignore[misc]
    """The first of two agents leaves in the first step, and the second step raises."""

    def __init__(self) -> None:
        self.possible_agents = ["first", "second"]

    def observation_space(self, agent: str) -> gymnasium.Space[Any]:
        return Buggy.observation_space

    def action_space(self, agent: str) -> gymnasium.Space[Any]:
        return Buggy.action_space

    def reset(self, seed: int | None = None, options: Any = None) -> Any:
        self.agents = list(self.possible_agents)
        return dict.fromkeys(self.agents, np.zeros(1, np.float32)), {}

    def step(self, actions: dict[str, Any]) -> Any:
        self.agents.remove("first")
        return dict.fromkeys(actions, np.zeros(1, np.float32)), dict.fromkeys(actions, 1.0), {"first": True}, {}, {}


def make_vector(num_envs: int, folder: str, faults: list[tuple[str, str]]) -> gymnasium.vector.VectorEnv[Any, Any, Any]:
    envs = [Fragile(folder, faults, Instance(index, Path(folder))) for index in reversed(range(num_envs))]
    return gymnasium.vector.SyncVectorEnv([envs.pop] * num_envs)
