"""A real node with wrong rewards is outvoted and ends, with each of the three strategies."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tests.end_to_end.processes import SMALL, Processes, column
from zpala.errors import ExitCode
from zpala.gossip.messages import VerdictState
from zpala.runs.process_status import read_process_facts

pytestmark = pytest.mark.slow

ENVIRONMENT = f"{Path(__file__).with_name('rescaled_environment.py')}:make"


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
