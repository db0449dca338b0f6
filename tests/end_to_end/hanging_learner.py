"""``zpala`` with a learner that hangs on request: ``hanging_learner.py FILE node --peers ...``.

After SIGUSR2, its next update hangs in the way that FILE names. ``free`` waits in C without the GIL, as for a device
that doesn't answer, until another SIGUSR2. ``stop`` stops the whole process, like a paused machine, until SIGCONT.
"""

import ctypes
import os
import signal
import sys
from pathlib import Path

from zpala.cli import commands as cli
from zpala.rl.algorithms.a2c import A2C
from zpala.rl.learning.algorithm import Statistics
from zpala.rl.rollout import Rollout


def hang(kind: str) -> None:
    match kind:
        case "free":
            ctypes.CDLL(None).pause()  # until a signal
        case "stop":
            os.kill(os.getpid(), signal.SIGSTOP)
        case _:
            raise ValueError(kind)


def say(text: str) -> None:
    """One write, not print: other threads write lines as well."""
    os.write(sys.stdout.fileno(), f"fault: {text}\n".encode())


def main() -> None:
    file = Path(sys.argv[1])
    sys.argv = ["zpala", *sys.argv[2:]]
    told: list[int] = []
    signal.signal(signal.SIGUSR2, lambda number, frame: told.append(number))
    update = A2C.update

    def hang_when_told(self: A2C, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        if told:
            told.clear()
            kind = file.read_text()
            say(f"hangs, {kind}")
            hang(kind)
            told.clear()
            say("goes on")
        return update(self, rollout, learning_rate, progress)

    A2C.update = hang_when_told  # type: ignore[method-assign]
    cli.main()


if __name__ == "__main__":
    main()
