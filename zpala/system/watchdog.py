"""The program that leads the process group of a ``ChildProcess``, and ends the group when the parent is gone, even after ``kill -9``.

Only the parent holds the pipe on stdin. It writes the child's process id, and the kernel closes the pipe when the parent ends. A thread in
the child couldn't do this job, because a hanging simulator may hold the interpreter's lock. The program imports nothing of zpala, so it
starts within milliseconds. It inherits blocked signals, so it outlives a SIGTERM that a scheduler sends to all processes.
"""

import os
import signal
import sys
import time

POLL_S = 0.05


def watch(grace_s: float) -> None:
    """Waits for the end of the parent. Then it gives the child ``grace_s`` seconds to end after SIGTERM, and kills the whole group."""
    try:
        child = int(sys.stdin.buffer.read())
        deadline = time.monotonic() + grace_s
        os.kill(child, signal.SIGTERM)
        while time.monotonic() < deadline:
            time.sleep(POLL_S)
            os.kill(child, 0)  # raises when the child has ended
    finally:
        os.killpg(0, signal.SIGKILL)


if __name__ == "__main__":
    watch(float(sys.argv[1]))
