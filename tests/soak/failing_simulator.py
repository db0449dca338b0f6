"""The simulator of ``simulators.py``: it sleeps, starts a program, and fails about once a minute."""

import os
import random
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np

STEP_S = 0.05
LENGTH = 20  # steps per episode
LIFE_S = 60.0  # mean time until a fault
FAULTS = ("exception", "hang", "kill")


class FailingSimulator(gymnasium.Env[np.ndarray, np.int64]):
    """Shows a cue, and pays 1 for the action that it names. Each fault is appended to faults.txt in ``folder``."""

    observation_space = gymnasium.spaces.Box(0.0, 1.0, (2,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)

    def __init__(self, folder: str) -> None:
        self._faults = Path(folder, "faults.txt")
        self._rng = random.SystemRandom()
        self._program = subprocess.Popen(["sleep", "100000"], start_new_session=True)
        self._cue = 0
        self._steps = 0

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[np.ndarray, dict[str, Any]]:
        super().reset(seed=seed)
        self._steps = 0
        return self._next_cue(), {}

    def step(self, action: np.int64) -> tuple[np.ndarray, float, bool, bool, dict[str, Any]]:
        time.sleep(STEP_S)
        if self._rng.random() < STEP_S / LIFE_S:
            self._fail(self._rng.choice(FAULTS))
        self._steps += 1
        reward = float(action == self._cue)
        return self._next_cue(), reward, self._steps == LENGTH, False, {}

    def close(self) -> None:
        self._program.kill()
        self._program.wait()

    def _next_cue(self) -> np.ndarray:
        self._cue = int(self.np_random.integers(2))
        return np.array([1 - self._cue, self._cue], np.float32)

    def _fail(self, fault: str) -> None:
        with self._faults.open("a") as file:
            print(fault, file=file)
        if fault == "exception":
            raise ConnectionError("the simulator has closed the connection")
        if fault == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        # like native code, which no signal handler interrupts
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        time.sleep(100_000)
