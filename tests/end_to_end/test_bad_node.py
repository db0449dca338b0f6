"""A real node with a fault is outvoted, and its model is not saved."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tests.end_to_end.processes import SMALL, Processes, column
from tests.waiting import wait_until
from zpala.errors import ExitCode
from zpala.gossip.messages import VerdictState
from zpala.runs.process_status import read_process_facts

pytestmark = pytest.mark.slow

MODULE = Path(__file__).with_name("rescaled_environment.py")
ENVIRONMENT = f"{MODULE}:make"


@pytest.mark.parametrize("algorithm", ["a2c", "ppo", "dqn"])
def test_a_node_with_wrong_rewards_ends_and_the_others_say_why(processes: Processes, algorithm: str) -> None:
    command = ("node", "--peers", processes.hosts(3), *SMALL, "--run-dir", "run", "--env", ENVIRONMENT)
    options = ("--algorithm", algorithm, "--workers", 0, "--total-env-steps", 10**9)
    *healthy, bad = (
        processes(*command, *options, "--name", f"n{rank}", ZPALA_TEST_REWARD_FACTOR=factor)
        for rank, factor in enumerate(("1", "1", "1000"))
    )
    assert bad.end() == ExitCode.OUTVOTED, bad.text
    nodes = processes.folder / "run/nodes"
    assert not (nodes / "n2/checkpoints/final").exists()
    facts = read_process_facts(nodes / "n2")
    assert facts is not None
    assert facts.verdict is VerdictState.ENDED
    for node in healthy:
        node.wait_for("n2 was outvoted 3 times.*reward")
        node.send(signal.SIGTERM)
    for rank, node in enumerate(healthy):
        assert node.end() == ExitCode.STOPPED
        node.wait_for(rf"\[n{rank}\] n2 was outvoted")
        assert column(nodes / f"n{rank}", "gossip/repairs")[-1] == 0
        if algorithm != "a2c":
            assert column(nodes / f"n{rank}", "experience/implausible_env_steps")[-1] > 0
            assert node.text.count("implausible steps of n2:") == 1


def test_a_wrong_step_directly_before_a_stop_is_not_saved(processes: Processes) -> None:
    command = ("node", "--peers", processes.hosts(2), *SMALL, "--run-dir", "run", "--lr", f"{MODULE}:rate")
    options = ("--algorithm", "a2c", "--workers", 0, "--total-env-steps", 10**9)
    healthy, bad = (
        processes(*command, *options, "--name", name, ZPALA_TEST_MARK=str(processes.folder / f"{name}.mark"))
        for name in ("n0", "n1")
    )
    nodes = processes.folder / "run/nodes"
    for node in (healthy, bad):
        node.wait_for_env_steps(1)
    wait_until(lambda: any(column(nodes / "n1", "gossip/exchanges")))
    (processes.folder / "n1.mark").touch()
    assert bad.end() == ExitCode.STOPPED, bad.text
    healthy.send(signal.SIGTERM)
    assert healthy.end() == ExitCode.STOPPED
    assert [(nodes / name / "checkpoints/final").exists() for name in ("n0", "n1")] == [True, False]
