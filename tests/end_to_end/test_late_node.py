"""A node that starts after the others copies their state and ends with them."""

from __future__ import annotations

import signal
from pathlib import Path

import numpy as np
import pytest

from tests.end_to_end.processes import PACED, Process, Processes, column, spread, vector
from tests.rl.rollouts import network_of
from tests.simulators.pools import specification
from zpala.config.precedence import load_config
from zpala.errors import ExitCode
from zpala.runs.checkpoints import load_checkpoint
from zpala.runs.metrics_log import read_rows

BUDGET = 16_000  # several times what a node does while another one starts


def start_late(processes: Processes, *options: str, late_options: tuple[str, ...] = ()) -> tuple[Process, Process]:
    """Two nodes; the second is started once the first, which waits for nobody, has learned for some updates."""
    hosts = processes.hosts(2)
    early = processes.node(hosts, "--start-timeout", "0.5", *options)
    early.wait_for(r"starting run .* without n1 \(127.0.0.1:")
    early.wait_for(r"env_steps [1-9]")
    for _ in range(5):  # rows, more than a second: before, a new node gets the state of the start
        early.wait_for("env_steps", after=len(early.lines))
    late = processes.node(hosts, *options, *late_options)
    joined = late.wait_for("joining run ([0-9a-f]{16})")
    assert early.wait_for("starting run ([0-9a-f]{16})").group(1) == joined.group(1)
    return early, late


def directories(processes: Processes) -> list[Path]:
    return [processes.folder / "run/nodes" / name for name in ("n0", "n1")]


# Every batch is one minibatch, and so gives 3 optimiser steps.
PPO = (
    "--algorithm",
    "ppo",
    "--num-steps",
    "16",
    "--set",
    "algorithm.epochs=3",
    "--set",
    "algorithm.minibatch_size=256",
)


@pytest.mark.parametrize(
    ("options", "steps"), [pytest.param((), 1, id="a2c"), pytest.param(PPO, 3, id="ppo", marks=pytest.mark.slow)]
)
def test_it_adopts_before_its_first_update_and_ends_with_the_others(
    processes: Processes, options: tuple[str, ...], steps: int
) -> None:
    early, late = start_late(processes, *PACED, "--total-env-steps", str(BUDGET), *options)
    assert (late.end(limit_s=80.0), early.end()) == (0, 0), early.text + late.text
    adopted = int(late.wait_for(r"received parameters of version (\d+)").group(1))
    first_row = next(index for index, line in enumerate(late.lines) if line.startswith("[n1]"))
    assert adopted > 0
    assert any("received parameters" in line for line in late.lines[:first_row])

    early_directory, late_directory = directories(processes)
    state = load_checkpoint(late_directory).state
    assert state["updates"] > 0
    # On a busy machine, a node of PPO may miss updates of the shared batch, and copy the state again.
    is_exact = "has missed an update" not in late.text
    for counted in (state["version"], state["optimizer_steps"] / steps):  # Both go on from the donor's.
        assert counted == adopted + state["updates"] if is_exact else counted > state["updates"]

    for process in (early, late):
        process.wait_for("averaged with 1/1 peers")
    assert abs((early.ended_at or 0.0) - (late.ended_at or 0.0)) < 5.0
    assert spread([early_directory, late_directory]) <= 0.01
    first = next(read_rows(late_directory / "metrics.jsonl"))
    assert first["cluster_env_steps"] > first["env_steps"], "what was done before it came counts"
    assert column(early_directory, "env_steps")[-1] + column(late_directory, "env_steps")[-1] >= BUDGET


@pytest.mark.slow
def test_what_it_adopts_are_the_learned_parameters(processes: Processes) -> None:
    """Without gossip and without learning, what the late node ends with is what it began with."""
    options = ("--set=gossip.enabled=false", "--total-env-steps", "2_000_000")
    early, late = start_late(processes, *options, late_options=("--lr", "1e-30"))
    late.wait_for(r"\[n1\]  env_steps [1-9]")
    for process in (late, early):
        process.send(signal.SIGTERM)
    assert (late.end(), early.end()) == (ExitCode.STOPPED, ExitCode.STOPPED)
    early_end, late_end = map(vector, directories(processes))
    config = load_config(directories(processes)[1] / "config.toml", {}, {})
    network = network_of(specification(config.environment), seed=config.run.seed, name="mlp")
    start = np.concatenate(
        [tensor.detach().numpy().ravel().astype(float) for _, tensor in sorted(network.named_parameters())]
    )
    assert distance(late_end, start) > 0.01, "it did not begin with the initial parameters"
    assert distance(late_end, early_end) < distance(start, early_end), "but on the early node's way"


def distance(one: np.ndarray, other: np.ndarray) -> float:
    return float(np.linalg.norm(one - other) / np.linalg.norm(other))
