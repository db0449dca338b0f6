"""Measures the speed of a learner from within its process, in the same way for every library."""

import json
import multiprocessing
import re
import time
from pathlib import Path
from typing import NamedTuple

from zpala.callback import Callback

COMPILER_WAIT_S = 5.0  # wait after each update while the node compiles


class Reading(NamedTuple):
    """The state of a learner at the end of an update.

    ``time_s`` is that of the monotonic clock, which all processes share.
    """

    env_steps: int
    time_s: float
    cpu_s: float


class Stopwatch:
    """Times whole updates.

    The first update that learns is followed by a warm-up, and the warm-up by the measured window.

    Warm-up and window both end with an update, so each has at least one.

    Args:
        result: The path of a JSON file, which is written when the window ends.
        learning_starts: Updates before this number of env_steps only fill a replay buffer.
        warmup_s, window_s: The shortest durations of warm-up and window.
    """

    def __init__(self, result: str, learning_starts: int, warmup_s: float, window_s: float) -> None:
        self._result = Path(result)
        self._learning_starts = learning_starts
        self._warmup_s = warmup_s
        self._window_s = window_s
        self._first: Reading | None = None
        self._warmup_start_s = 0.0
        self._window_start: Reading | None = None
        self._updates = 0  # counts only the updates that have learned
        self.finished = False

    def updated(self, env_steps: int) -> None:
        """Call this after every update, with the number of env_steps so far."""
        if self.finished or env_steps < self._learning_starts:
            return
        now = Reading(env_steps, time.monotonic(), time.process_time())
        self._updates += 1
        if self._first is None:
            self._first = now
            self._warmup_start_s = now.time_s
        elif self._window_start is None:
            if now.time_s - self._warmup_start_s >= self._warmup_s:
                self._window_start = now
        elif now.time_s - self._window_start.time_s >= self._window_s:
            self._write(self._first, self._window_start, now)
            self.finished = True

    def restart(self) -> None:
        """Begins the warm-up again, and discards the window so far."""
        self._warmup_start_s = time.monotonic()
        self._window_start = None

    def _write(self, first: Reading, start: Reading, end: Reading) -> None:
        window_s = end.time_s - start.time_s
        result = {
            "env_steps_per_s": round((end.env_steps - start.env_steps) / window_s, 2),
            "window_s": round(window_s, 2),
            "cpu_share": round((end.cpu_s - start.cpu_s) / window_s, 3),
            "peak_mb": round(peak_bytes() / 1e6),
            "first_update_at": first.time_s,
            "window_at": start.time_s,
            "updates": self._updates,
        }
        self._result.write_text(json.dumps(result), encoding="utf-8")


class NodeStopwatch(Callback):
    """Runs a ``Stopwatch`` in a node, and stops the node afterwards. ``budget`` is the run's ``total_env_steps``.

    The node must have no workers: a child process is taken for the compiler, and the warm-up begins again after it.
    """

    def __init__(self, budget: int, result: str, learning_starts: int, warmup_s: float, window_s: float) -> None:
        self._budget = budget
        self._stopwatch = Stopwatch(result, learning_starts, warmup_s, window_s)

    def on_update(self) -> None:
        for compiler in multiprocessing.active_children():
            compiler.join(COMPILER_WAIT_S)  # so it has the core for itself, and ends sooner
            self._stopwatch.restart()
        self._stopwatch.updated(round(self.progress * self._budget))
        if self._stopwatch.finished:
            self.stop()


def peak_bytes() -> int:
    """Returns the highest resident memory of this process so far.

    The result of ``getrusage`` may be that of its parent instead.
    """
    (kibibytes,) = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text(encoding="utf-8"))
    return 1024 * int(kibibytes)
