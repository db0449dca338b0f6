"""A node uses the cores of its machine."""

from __future__ import annotations

import pytest

from tests.end_to_end.processes import Processes
from zpala.system.cgroups import available_cores

pytestmark = pytest.mark.slow


@pytest.mark.skipif(available_cores() < 2, reason="needs two cores")
def test_a_node_with_images_has_a_thread_for_every_core(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OMP_WAIT_POLICY", raising=False)
    arguments = ("node", "--peers", processes.hosts(1), "--env", "ALE/Pong-v5", "--num-envs", 1)
    node = processes(*arguments, PYTHONUNBUFFERED="1")  # with a variable it is not forked: it imports PyTorch itself, as a user's node does
    assert int(node.wait_for(r"(\d+) thread\(s\)").group(1)) == available_cores()
