"""A program that ends the process group of a ``ChildProcess`` when the parent is gone.

The watchdog leads that group. Only the parent holds the pipe on the watchdog's stdin. The parent
writes the child's process id to it, and the kernel closes it when the parent ends, even after
``kill -9``. A thread in the child couldn't do this job, because a hung environment may hold the
GIL. The watchdog imports nothing of zpala, so it starts within milliseconds. It inherits blocked
signals, so it outlives a SIGTERM that a scheduler sends to all processes.

Programs may leave the group, for example if an environment starts them with ``setsid``. They still
inherit the environment variable ``MARK``, by which ``kill_marked`` finds them.
"""

import os
import signal
import sys
import time
from contextlib import suppress

POLL_S = 0.05
MARK = "STARTED_BY_ZPALA"
_SEARCHES_MAX = 20  # a process may start another one between the search and the kill


def kill_marked(mark: str) -> None:
    """Kills all processes whose environment variable ``MARK`` equals ``mark``."""
    entry = f"{MARK}={mark}".encode()
    for _ in range(_SEARCHES_MAX):
        marked = [int(name) for name in os.listdir("/proc") if name.isdigit() and entry in variables_of(name)]
        if not marked:
            return
        for pid in marked:
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)


def variables_of(pid: str) -> list[bytes]:
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            return file.read().split(b"\0")
    except OSError:  # the process has ended, or belongs to another user
        return []


def watch(grace_s: float, mark: str) -> None:
    """Waits until the parent exits, then sends SIGTERM to the watched child process.

    Once the child has ended, or after ``grace_s`` seconds, it kills the process group. It also kills all
    processes whose environment variable ``MARK`` equals ``mark``.
    """
    try:
        with suppress(OSError, ValueError):  # the child has ended, or there is none
            child = int(sys.stdin.buffer.read())
            deadline = time.monotonic() + grace_s
            os.kill(child, signal.SIGTERM)
            while time.monotonic() < deadline:
                time.sleep(POLL_S)
                os.kill(child, 0)
            os.kill(child, signal.SIGKILL)  # first, so that it starts no more programs
        kill_marked(mark)
    finally:
        os.killpg(0, signal.SIGKILL)


if __name__ == "__main__":
    watch(float(sys.argv[1]), sys.argv[2])
