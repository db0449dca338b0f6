"""Starts and ends real ``zpala`` processes for tests, and waits for their output."""

import os
import re
import select
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

import numpy as np

from tests.benchmarks.slow_environments import CARTPOLE
from tests.ports import free_ports
from tests.programs import run_program
from tests.waiting import LIMIT_S
from zpala.cluster.fork_server_preload import preload_nodes
from zpala.runs.checkpoints import load_checkpoint
from zpala.runs.metrics_log import read_rows
from zpala.system.child_process import ChildProcess, run_command

ZPALA = (sys.executable, "-m", "zpala")
# A line of progress with 1,000 env_steps or more. It counts the current rollout, too, which a checkpoint doesn't.
AFTER_AN_UPDATE = r"env_steps \d+,\d{3}"
NOTICE = r"\d s\)$"  # Notices of waits and of progress end with the time, as in "(5 s)".
# CartPole with a network so small that an update takes a millisecond, and rows often enough to see what happened when.
SMALL = (
    "--preset",
    "cartpole",
    "--num-envs",
    "4",
    "--set",
    "network.hidden_sizes=[16]",
    "--set",
    "run.log_interval_s=0.25",
)
# At most 2,000 env_steps per second and node on any machine, so that a small budget outlasts the test.
PACED = ("--env", CARTPOLE, "--env-arg", "step_s=0.002")


def start(command: Sequence[str], stdout: int, stderr: int, cwd: Path, variables: Mapping[str, str]) -> ChildProcess:
    """Runs ``command`` in a child. Most nodes are copies of the fork server, which has imported PyTorch.

    ``variables`` of libraries need an interpreter of their own, because the libraries read them when they are imported.
    """
    options: dict[str, Any] = {"stdout": stdout, "stderr": stderr, "cwd": cwd, "variables": variables}
    if tuple(command[: len(ZPALA)]) == ZPALA and all(name.startswith(("ZPALA_", "XDG_")) for name in variables):
        return ChildProcess(run_command, command[len(ZPALA) :], start_method=preload_nodes(), **options)
    return ChildProcess(run_program, command, **options)


class Process:
    """A process whose stdout and stderr are one stream, read here only."""

    def __init__(self, command: Sequence[str], cwd: Path, variables: Mapping[str, str]) -> None:
        stdout, end = os.pipe()
        try:
            self._child = start(command, end, end, cwd, variables)
        finally:
            os.close(end)
        self._stdout = os.fdopen(stdout, "rb", 0)
        os.set_blocking(stdout, False)
        self._rest = b""
        self._open = True
        self.pid = self._child.pid
        self.lines: list[str] = []

    @property
    def text(self) -> str:
        return "\n".join(self.lines)

    @property
    def results(self) -> list[str]:
        """The lines without the notices that a command prints when it takes some seconds."""
        return [line for line in self.lines if not re.search(NOTICE, line)]

    @property
    def start_lines(self) -> list[str]:
        """The ``results`` of a node until it has a run. On a busy machine, news of slow peers may follow them."""
        lines = self.results
        last = next(index for index, line in enumerate(lines) if re.search("(starting|joining) run", line))
        return lines[: last + 1]

    def read_on(self) -> None:
        """Reads what it has said by now."""
        while self._open and self._read(0.0):
            pass

    def wait_for(self, pattern: str, limit_s: float = LIMIT_S, *, after: int = 0) -> re.Match[str]:
        """Waits for a line with ``pattern``, and returns the match. The first ``after`` lines don't count."""
        deadline = time.monotonic() + limit_s
        read = after
        while True:
            for line in self.lines[read:]:
                if found := re.search(pattern, line):
                    return found
            read = len(self.lines)
            assert self._open, f"the process ended without a line with {pattern!r}:\n{self.text}"
            assert self._read(deadline), f"no line with {pattern!r} within {limit_s:g} s:\n{self.text}"

    def wait_for_env_steps(self, count: int) -> None:
        """Waits for a new line of progress with at least ``count`` env_steps."""
        while int(self.wait_for(r"env_steps (\d[\d,]*)", after=len(self.lines))[1].replace(",", "")) < count:
            pass

    def end(self, limit_s: float = LIMIT_S) -> int:
        """Waits for the end; returns the exit status, which is 128 + N after an uncaught signal N."""
        deadline = time.monotonic() + limit_s
        while self._open:
            assert self._read(deadline), f"still running after {limit_s:g} s:\n{self.text}"
        status = self._child.wait(max(deadline - time.monotonic(), 1.0))
        assert status is not None, f"it has closed its output, but still runs:\n{self.text}"
        return status

    def running(self) -> bool:
        return self._child.poll() is None

    def send(self, number: signal.Signals) -> None:
        self._child.send_signal(number)

    def close(self) -> None:
        """Kills what is left."""
        self._child.close()
        self._stdout.close()

    def _read(self, deadline: float) -> bool:
        """Reads what is there, waiting for it; False: the deadline passed."""
        ready, _, _ = select.select([self._stdout], [], [], max(deadline - time.monotonic(), 0.0))
        if not ready:
            return False
        data = os.read(self._stdout.fileno(), 1 << 16)
        *lines, self._rest = (self._rest + data).split(b"\n")
        if not data:
            self._open = False
            lines, self._rest = [self._rest], b""
        self.lines += [text for line in lines if (text := line.decode(errors="replace").rstrip())]
        return True


class Processes:
    """Starts processes in ``folder`` and ends all of them with the test."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._started: list[Process] = []

    def __call__(
        self, *arguments: object, cwd: Path | None = None, command: Sequence[str] = ZPALA, **variables: str
    ) -> Process:
        """Starts ``zpala`` with ``arguments``, and with additional environment ``variables``."""
        process = Process([*command, *map(str, arguments)], cwd or self.folder, variables)
        self._started.append(process)
        return process

    def node(self, peers: Path, *arguments: object, command: Sequence[str] = ZPALA) -> Process:
        """``zpala node`` with a small network; its run directory is ``run`` unless ``arguments`` say another."""
        directory = () if "--run-dir" in arguments else ("--run-dir", "run")
        return self("node", "--peers", peers, *SMALL, *directory, *arguments, command=command)

    def hosts(self, count: int, file: str = "hosts.txt") -> Path:
        """A hosts file of ``count`` nodes n0, n1, ... on free ports of this machine."""
        path = self.folder / file
        path.write_text("".join(f"n{index} 127.0.0.1:{port}\n" for index, port in enumerate(free_ports(count))))
        return path

    def close(self) -> None:
        for process in self._started:
            process.close()


def stdout_of(*arguments: object, cwd: Path, limit_s: float = LIMIT_S) -> str:
    """What ``zpala`` with ``arguments`` writes to stdout. It must end with status 0 within ``limit_s`` seconds."""
    with TemporaryFile() as stdout, TemporaryFile() as stderr:
        with start((*ZPALA, *map(str, arguments)), stdout.fileno(), stderr.fileno(), cwd, {}) as process:
            status = process.wait(limit_s)
        out, error = (os.pread(file.fileno(), 1 << 24, 0).decode() for file in (stdout, stderr))
    assert status == 0, out + error
    return out


def vector(node_directory: Path) -> np.ndarray:
    """The final parameters of a node, float64, in the order of their names."""
    model = load_checkpoint(node_directory).model
    return np.concatenate([model[name].ravel().astype(np.float64) for name in sorted(model)])


def spread(node_directories: Sequence[Path]) -> float:
    """max_i ||x_i - mean|| / ||mean|| of the final parameters."""
    vectors = np.stack([vector(path) for path in node_directories])
    mean = vectors.mean(axis=0)
    return float(np.linalg.norm(vectors - mean, axis=1).max() / np.linalg.norm(mean))


def log_of(node_directory: Path) -> str:
    """The log.txt of a node, which also has the details that the node doesn't print."""
    return (node_directory / "log.txt").read_text(encoding="utf-8")


def column(node_directory: Path, key: str) -> list[float]:
    """The values of ``key`` in the rows of a node's metrics, in order."""
    return [float(row[key]) for row in read_rows(node_directory / "metrics.jsonl")]


def children(pid: int) -> list[int]:
    """The processes that ``pid`` has started and that live."""
    pids: list[int] = []
    for file in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(FileNotFoundError, ProcessLookupError):  # The thread has just ended.
            pids += map(int, file.read_text().split())
    return pids


def launched_nodes(pid: int) -> list[int]:
    """The nodes of the ``zpala launch`` that is process ``pid``."""
    return [node for server in children(pid) for node in children(server)]


def alive(pid: int) -> bool:
    """Is there such a process, and is it no zombie?"""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False
