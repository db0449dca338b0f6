"""The time limit of all waits in tests. Child processes import this module, so it imports nothing slow."""

import time
from collections.abc import Callable

LIMIT_S = 600.0  # It only catches a hang. On a busy machine, a process may get a tenth of a core.


def wait_until[T](condition: Callable[[], T | None], limit_s: float = LIMIT_S) -> T:
    """Returns the first true result of ``condition``. The pauses grow, because some conditions run a command."""
    began = time.monotonic()
    while not (result := condition()):
        waited_s = time.monotonic() - began
        assert waited_s < limit_s, f"{condition} is not true after {limit_s:g} s"
        time.sleep(min(0.01 + waited_s / 20, 0.5))
    return result
