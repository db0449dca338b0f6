"""Kills a process repeatedly while it writes checkpoints; one must always be readable. ``--kills N``, default 200."""

import argparse
import random
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

from zpala.runs.checkpoints import CheckpointContent, CheckpointFolder, load_checkpoint

FLOATS = 400_000


def content(number: int) -> CheckpointContent:
    """Every value of the checkpoint is its number, so that a mixture of two would show."""
    vector = np.full(FLOATS, number, dtype=np.float32)
    return CheckpointContent(
        model={"w": vector}, optimizer={"v": vector}, state={"report": {"time_s": float(number)}, "number": number}
    )


def write_for_ever(node: Path, first: int) -> None:
    folder = CheckpointFolder(node / "checkpoints", "n0", limit=4)
    folder.prepare()
    number = first
    while True:
        folder.write(content(number), final=number % 5 == 0)
        sys.stdout.write(f"{number}\n")
        sys.stdout.flush()
        number += 1


def kill_while_writing(node: Path, kills: int, rng: random.Random) -> int:
    """Kills a writer ``kills`` times at random moments, and returns how many kills interrupted a write.

    Raises if a checkpoint is lost.
    """
    interrupted, written = 0, 0
    for _ in range(kills):
        command = [sys.executable, "-m", "tests.soak.checkpoints", "--write", str(node), "--first", str(written + 1)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            written = int(process.stdout.readline())
            time.sleep(rng.uniform(0.0, 0.03))
            process.send_signal(signal.SIGKILL)
            written = max([written, *(int(line) for line in process.stdout if line.endswith("\n"))])
        interrupted += any((node / "checkpoints").glob("*/checksums.unfinished"))
        found = load_checkpoint(node, complete=True)
        number = int(found.state["number"])
        assert number >= written, f"checkpoint {written} was complete, and the newest one that can be read is {number}"
        assert (found.model["w"] == number).all()
        assert (found.optimizer["v"] == number).all()
        written = number
    return interrupted


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--write", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--first", type=int, default=1, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.write is not None:
        write_for_ever(given.write, given.first)
    with tempfile.TemporaryDirectory() as folder:
        interrupted = kill_while_writing(Path(folder), given.kills, random.Random(0))
    print(
        f"{given.kills} kills, {interrupted} of them during a write: there was always a checkpoint that could be read"
    )


if __name__ == "__main__":
    main()
