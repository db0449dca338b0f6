"""The memory of real child processes, their forks and their daemons."""

import os
import subprocess
import sys
import time
from multiprocessing.connection import Connection

import pytest

from tests.waiting import LIMIT_S
from zpala.system.child_process import ChildProcess
from zpala.system.process_memory import bytes_by_owner

pytestmark = pytest.mark.slow

SIZE = 100_000_000
SOLVER = f"""
import os, sys, time
if sys.argv[1] == "daemon" and os.fork():
    os._exit(0)
os.setsid()
mesh = b"x" * {SIZE}
print(flush=True)
time.sleep(1000)
"""


def grow(parent: Connection, way: str) -> None:
    """Takes ``SIZE`` bytes when the parent asks for it."""
    parent.send("started")
    parent.recv()
    if way == "forks":
        shared = b"x" * SIZE
        for _ in range(64):
            if os.fork() == 0:
                time.sleep(1000)
                os._exit(len(shared))
    else:
        solver = subprocess.Popen([sys.executable, "-S", "-c", SOLVER, way], stdout=subprocess.PIPE)
        assert solver.stdout is not None
        solver.stdout.readline()
    parent.send("grown")
    time.sleep(1000)


def answer(child: ChildProcess) -> object:
    assert child.connection.poll(LIMIT_S)
    return child.connection.recv()


@pytest.mark.parametrize("way", ["forks", "solver", "daemon"])
def test_a_child_owns_the_memory_of_all_that_it_starts_and_shared_pages_count_once(way: str) -> None:
    with ChildProcess(grow, way) as child, ChildProcess(grow, way) as idle:
        assert [answer(child), answer(idle)] == ["started", "started"]
        before = bytes_by_owner([child, idle])
        child.connection.send(None)
        assert answer(child) == "grown"
        after = bytes_by_owner([child, idle])
    assert 0.95 * SIZE < after[child.pid] - before[child.pid] < 2 * SIZE  # Each fork has a few pages of its own.
    assert after[idle.pid] == pytest.approx(before[idle.pid], abs=SIZE / 20)
