"""A Gymnasium environment whose steps take as long as those of a slow simulator, without work for the processor.

Many nodes on one machine then run as fast as if each had a machine of its own.
"""

from __future__ import annotations

import os
import time
from typing import Any

import gymnasium

SLOWNESS_VARIABLE = "ZPALA_BENCH_SLOWNESS"  # makes one node slower: the arguments of an environment must be equal on all nodes


class _Slow(gymnasium.Wrapper[Any, Any, Any, Any]):
    def __init__(self, environment: gymnasium.Env[Any, Any], step_s: float) -> None:
        super().__init__(environment)
        self._step_s = step_s * float(os.environ.get(SLOWNESS_VARIABLE, "1"))
        self._free_at = 0.0

    def step(self, action: Any) -> tuple[Any, Any, bool, bool, dict[str, Any]]:
        """As the environment, at least ``step_s`` after the step before began: late wake-ups don't add up."""
        now = time.perf_counter()
        self._free_at = max(self._free_at, now - self._step_s) + self._step_s
        time.sleep(max(0.0, self._free_at - now))
        return super().step(action)


def slow(id: str, step_s: float = 0.0) -> gymnasium.Env[Any, Any]:
    """``id``: in Gymnasium's registry, or offered by an entry point of its package. ``step_s``: seconds of a step, at least."""
    from zpala.rl.environments.names import resolve

    resolve(id)  # lets the package register it
    environment = gymnasium.make(id)
    return _Slow(environment, step_s) if step_s else environment
