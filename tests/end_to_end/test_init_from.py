"""Real nodes that start from the weights of an earlier run, and keep a part of them."""

from __future__ import annotations

import numpy as np
import pytest

from tests.end_to_end.processes import Processes
from zpala.errors import ExitCode
from zpala.runs.checkpoints import load_checkpoint


@pytest.mark.slow
def test_one_node_has_the_weights_and_all_keep_what_is_frozen(processes: Processes) -> None:
    """The second node has them. Counters are new. After resuming, the same parameters are frozen."""
    old_steps = 10_000  # more than the new run can have, which ends some hundred env_steps after its budget
    normalised = "--set", "network.normalize_observations=true"
    first = processes.node(
        processes.hosts(1, "old.txt"), *normalised, "--total-env-steps", old_steps, "--run-dir", "old"
    )
    assert first.end() == ExitCode.FINISHED
    old = load_checkpoint(processes.folder / "old/nodes/n0").model
    hosts = processes.hosts(2)
    options = *normalised, "--freeze", "trunk,inputs", "--set", "algorithm.lr=1e-5"
    for budget, resume in ((1000, "never"), (3000, "auto")):
        nodes = [
            processes.node(hosts, "--name", name, *options, *more, "--total-env-steps", budget, "--resume", resume)
            for name, more in (("n0", ()), ("n1", ("--init-from", "old/nodes")))
        ]
        assert [node.end() for node in nodes] == [ExitCode.FINISHED] * 2
        for name in ("n0", "n1"):
            new = load_checkpoint(processes.folder / "run/nodes" / name)
            assert budget <= new.state["cluster_env_steps"] < old_steps
            for parameter, array in new.model.items():
                np.testing.assert_allclose(array, old[parameter], atol=0.01, err_msg=parameter)
                assert np.array_equal(array, old[parameter]) == parameter.startswith(("trunk.", "inputs.")), parameter
