"""A Gymnasium environment whose steps take as long as those of a slow simulator, without work for the processor.

Many nodes on one machine then run as fast as if each had a machine of its own.
"""

import time
from typing import Any

import gymnasium


class Sleeping(gymnasium.Wrapper[Any, Any, Any, Any]):
    """The environment ``id``, which sleeps in every step.

    Unlike ``slow``, it never makes up for a pause, so it suits timing.
    """

    def __init__(self, id: str, step_s: float) -> None:
        super().__init__(gymnasium.make(id))
        self._step_s = step_s

    def step(self, action: Any) -> tuple[Any, Any, bool, bool, dict[str, Any]]:
        time.sleep(self._step_s)
        return super().step(action)


class _Slow(gymnasium.Wrapper[Any, Any, Any, Any]):
    def __init__(self, environment: gymnasium.Env[Any, Any], step_s: float) -> None:
        super().__init__(environment)
        self._step_s = step_s
        self._free_at = 0.0

    def step(self, action: Any) -> tuple[Any, Any, bool, bool, dict[str, Any]]:
        """Sleeps until the next step is due, then steps the environment.

        Steps are due every ``step_s``, so late wake-ups don't add up.
        """
        now = time.perf_counter()
        self._free_at = max(self._free_at, now - self._step_s) + self._step_s
        time.sleep(max(0.0, self._free_at - now))
        return super().step(action)


def slow(id: str, step_s: float = 0.0) -> gymnasium.Env[Any, Any]:
    """Returns the environment ``id`` with steps that take at least ``step_s`` seconds.

    ``id`` must be in Gymnasium's registry, or come from an entry point of its package.
    """
    from zpala.environments.name_resolution import resolve

    resolve(id)  # lets the package register it
    environment = gymnasium.make(id)
    return _Slow(environment, step_s) if step_s else environment
