"""Whole runs on a pretended CUDA device, and with ``make test-gpu`` on a real one."""

from __future__ import annotations

import shutil
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.end_to_end.processes import ZPALA, Process, Processes
from tests.simulators import tank
from zpala.errors import ExitCode

HANG_S = 900.0
PRETENDED = (sys.executable, "-m", "tests.end_to_end.pretended_node")

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * HANG_S)]


@dataclass
class Gpu:
    """Runs nodes that find a GPU by themselves."""

    processes: Processes
    command: tuple[str, ...]

    def train(self, hosts: Path, options: str, *, replays: bool = True) -> Process:
        """Runs a node to its end, and checks that it has used the GPU."""
        node = self.processes("node", "--peers", hosts, *options.split(), command=self.command)
        assert node.end(HANG_S) == ExitCode.FINISHED, node.text
        assert ", cuda:0, " in node.text
        assert "without a CUDA graph" not in node.text
        if self.command == PRETENDED:
            assert (int(node.wait_for(r"has replayed (\d+) graphs").group(1)) > 0) == replays
        return node


@pytest.fixture(
    params=[pytest.param(PRETENDED, id="pretended"), pytest.param(ZPALA, id="real", marks=pytest.mark.cuda)]
)
def gpu(request: pytest.FixtureRequest, processes: Processes) -> Gpu:
    shutil.copy(tank.__file__, processes.folder)
    return Gpu(processes, request.param)


NOT_THREAD_SAFE = """
import threading, tank

class Tank(tank.Tank):
    def step(self, action):
        with open("threads.txt", "a") as file:
            print(threading.get_native_id(), file=file)
        return super().step(action)
"""


def test_simulators_without_workers_step_in_one_thread(gpu: Gpu, processes: Processes) -> None:
    (processes.folder / "unsafe.py").write_text(NOT_THREAD_SAFE)
    gpu.train(processes.hosts(1), "--env unsafe.py:Tank --workers 0 --num-envs 4 --total-env-steps 80")
    assert len(set((processes.folder / "threads.txt").read_text().split())) == 1
