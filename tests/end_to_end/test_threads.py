"""A node uses the cores of its machine."""

from pathlib import Path

import pytest

from tests.end_to_end.processes import Processes
from zpala.system.cgroups import available_cores

pytestmark = pytest.mark.slow


@pytest.mark.skipif(available_cores() < 2, reason="needs two cores")
def test_a_node_with_images_has_a_thread_for_every_core(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OMP_WAIT_POLICY", raising=False)
    arguments = ("node", "--peers", processes.hosts(1), "--env", "ALE/Pong-v5", "--num-envs", 1)
    # With a variable, it is not forked: it imports PyTorch itself, as a user's node does.
    node = processes(*arguments, PYTHONUNBUFFERED="1")
    assert int(node.wait_for(r"(\d+) thread\(s\)").group(1)) == available_cores()


ONE_THREAD = """
import os, gymnasium, threadpoolctl

def make():
    threads = {library["num_threads"] for library in threadpoolctl.threadpool_info()}
    assert (threads, os.environ["OMP_NUM_THREADS"]) == ({1}, "1")
    return gymnasium.make("CartPole-v1")
"""


def test_the_cores_of_a_simulator_decide_its_threads_and_their_number_for_each_seed(
    processes: Processes, tmp_path: Path
) -> None:
    (tmp_path / "cores.py").write_text(ONE_THREAD)
    cores = available_cores()
    options = "--env cores.py:make --algorithm ppo --set algorithm.num_steps=4 --set environment.cores=1"
    options += f" --num-envs {cores + 2}"
    launcher = processes(
        "launch", "-n", 1, *options.split(), "--total-env-steps", 50, "--seeds", "1,3", OMP_NUM_THREADS="2"
    )
    assert launcher.end() == 0, launcher.text
    logs = sorted(tmp_path.glob("runs/*__s[13]__*/nodes/n0/log.txt"))
    assert [f"this node steps {cores} environment(s)" in log.read_text() for log in logs] == [True, True]
