"""When a Slurm job restarts its node, when it gives up, and how it limits the output. The node is simulated."""

import itertools
import json
import math
import os
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.node.test_rendezvous_client import entry
from tests.ports import free_ports
from tests.system.chatty import LAST_LINE, flooding_python
from zpala.cluster.slurm import job
from zpala.cluster.slurm.commands import SlurmClient, job_file
from zpala.cluster.slurm.job import JobRestartState, JobSupervisor, read_history
from zpala.errors import ExitCode
from zpala.gossip.messages import EndReason
from zpala.runs.rendezvous import Rendezvous
from zpala.system.output_rate_limit import FILE_MAX_BYTES

KILLED = 137
STARTS_MAX = 10  # The run finishes after this number of starts.


class Controller(SlurmClient):
    """A Slurm that accepts every command, and lists no job."""

    def call(self, *command: str) -> tuple[str, str]:
        return "", ""


class MachineLost(BaseException):
    """Ends the job at once, as the loss of its machine does."""


@dataclass
class Scenario:
    """Every process of the node makes ``env_steps`` and then ends, while the run's count grows by ``growth``."""

    run: Path
    env_steps: int
    growth: int
    crashes_after_s: float  # With inf, the job loses its machine instead.
    starts: int = 0
    now: float = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    def run_node(self, variables: dict[str, str]) -> int:
        rendezvous = Rendezvous(self.run)
        self.starts += 1
        counts = {"env_steps": self.env_steps, "cluster_env_steps": 500 + self.growth * self.starts}
        rendezvous.create(entry(0, start=self.starts, machine=os.uname().nodename, **counts))
        if self.starts == STARTS_MAX:
            rendezvous.finish("budget")
            return ExitCode.FINISHED
        if self.crashes_after_s == math.inf:
            raise MachineLost
        self.now += self.crashes_after_s
        return KILLED


@pytest.mark.parametrize(
    ("env_steps", "growth", "crashes_after_s", "starts"),
    [
        pytest.param(0, 1000, 10.0, 4, id="it crashes before its first step while a peer trains"),
        pytest.param(50, 1000, 10.0, 4, id="it crashes after a few steps while a peer trains"),
        pytest.param(0, 1000, 3600.0, 4, id="it hangs and then crashes while a peer trains"),
        pytest.param(0, 1000, math.inf, 4, id="its job ends before its first step while a peer trains"),
        pytest.param(50, 0, math.inf, 5, id="it only repeats the steps that its first start has lost"),
        pytest.param(50, 50, math.inf, STARTS_MAX, id="its short jobs make progress"),
        pytest.param(50, 50, 3600.0, STARTS_MAX, id="it trains for an hour between crashes"),
    ],
)
def test_a_node_is_restarted_only_while_it_makes_progress_itself(
    env_steps: int, growth: int, crashes_after_s: float, starts: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for folder in ("slurm", "rendezvous"):
        (tmp_path / folder).mkdir()
    scenario = Scenario(tmp_path, env_steps, growth, crashes_after_s)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(job, "time", scenario)
    monkeypatch.setattr(job, "ending_signals", tuple)
    monkeypatch.setattr(job, "snapshot_variables", lambda run: {})
    monkeypatch.setattr(JobSupervisor, "_run_node", scenario.run_node)
    while read_history(tmp_path, 0).exit_code is None:
        with suppress(MachineLost):  # Slurm requeues the job.
            JobSupervisor(tmp_path, 0, 60.0, Controller()).run()
    expected = ExitCode.FINISHED if starts == STARTS_MAX else ExitCode.UNEXPECTED
    assert (scenario.starts, read_history(tmp_path, 0).exit_code) == (starts, expected)


@pytest.mark.slow
def test_the_output_of_a_job_stays_small(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for folder in ("slurm", "rendezvous"):
        (tmp_path / folder).mkdir()
    output = job_file(tmp_path, 0, ".out")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(sys, "executable", flooding_python(tmp_path, f"2>>'{output}'"))
    assert JobSupervisor(tmp_path, 0, 60.0, Controller())._run_node(dict(os.environ)) == 0
    assert output.stat().st_size < FILE_MAX_BYTES
    assert output.read_text().endswith(f"{LAST_LINE}\n")


def supervise(run: Path, monkeypatch: pytest.MonkeyPatch, run_node: Callable[[dict[str, str]], int]) -> JobRestartState:
    """Runs one job on a simulated clock, with ``run_node`` in place of its node."""
    for folder in ("slurm", "rendezvous"):
        (run / folder).mkdir()
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(job, "time", Scenario(run, 0, 0, 0.0))
    monkeypatch.setattr(job, "ending_signals", tuple)
    monkeypatch.setattr(job, "snapshot_variables", lambda run: {})
    monkeypatch.setattr(JobSupervisor, "_run_node", staticmethod(run_node))
    JobSupervisor(run, 0, 60.0, Controller()).run()
    return read_history(run, 0)


@pytest.mark.parametrize("is_taken", [True, False])
def test_a_job_moves_after_an_error_of_the_network_only_if_its_port_is_taken(
    is_taken: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (port,) = free_ports(1)
    (tmp_path / "config.toml").write_text(f'[node]\nlisten = "127.0.0.1:{port}"\n')
    with socket.create_server(("127.0.0.1", port if is_taken else 0)):
        history = supervise(tmp_path, monkeypatch, lambda variables: ExitCode.NETWORK)
    assert (history.moves, history.exit_code) == ((1, None) if is_taken else (0, ExitCode.NETWORK))


@pytest.mark.parametrize("reason", [EndReason.MEMORY, None])
def test_a_job_advises_more_memory_if_its_node_ends_at_its_limit(
    reason: EndReason | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    starts = itertools.count()

    def run_node(variables: dict[str, str]) -> int:
        (tmp_path / "nodes/n0").mkdir(parents=True, exist_ok=True)
        (tmp_path / "nodes/n0/run.json").write_text(json.dumps({"started": str(next(starts)), "reason": reason}))
        return ExitCode.UNEXPECTED

    assert ("--mem" in supervise(tmp_path, monkeypatch, run_node).problem) == (reason is EndReason.MEMORY)
