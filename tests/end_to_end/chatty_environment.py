"""CartPole that prints in every way that real simulators do, never with a newline."""

import ctypes
import os
import subprocess
from typing import Any

from gymnasium.envs.classic_control import CartPoleEnv

print("{from the import", end="", flush=True)


class Chatty(CartPoleEnv):
    """See the module."""

    def __init__(self) -> None:
        super().__init__()
        self._steps = 0
        subprocess.run(["printf", "{from a process"], check=True)
        ctypes.CDLL(None).printf(b"{from C, at the exit")

    def step(self, action: Any) -> Any:
        self._steps += 1
        if self._steps % 100 == 0:
            print(".", end="", flush=True)
            os.write(1, b"{")
        return super().step(action)  # type: ignore[no-untyped-call]
