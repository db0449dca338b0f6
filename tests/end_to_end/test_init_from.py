"""Real nodes that start from the weights of an earlier run, and keep a part of them."""

import shutil

import numpy as np
import pytest

from tests.end_to_end.processes import Processes
from zpala.errors import ExitCode
from zpala.runs.checkpoints import checkpoint_paths, load_checkpoint

# A node of A2C writes no checkpoint if its peer spends the budget before its first update.
BOTH_UPDATE = "--callback", "tests.end_to_end.start_barrier:AllUpdate('barrier', 2)"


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
    options = *normalised, "--freeze", "trunk,inputs", "--set", "algorithm.lr=1e-5", *BOTH_UPDATE
    for budget, resume in ((1000, "never"), (3000, "auto")):
        shutil.rmtree(processes.folder / "barrier", ignore_errors=True)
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


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["a2c", "ppo"])
def test_a_new_run_continues_an_earlier_checkpoint(processes: Processes, algorithm: str) -> None:
    """Only the second node has the checkpoint. A tiny learning rate shows which model both continue."""
    hosts = processes.hosts(2)

    def train(run: str, budget: int, *options: object, second: tuple[object, ...] = ()) -> None:
        common = "--algorithm", algorithm, "--num-steps", 32, "--run-dir", run, "--total-env-steps", budget, *options
        common += BOTH_UPDATE if algorithm == "a2c" else ()
        shutil.rmtree(processes.folder / "barrier", ignore_errors=True)
        nodes = [
            processes.node(hosts, "--name", "n0", *common),
            processes.node(hosts, "--name", "n1", *common, *second),
        ]
        assert [node.end() for node in nodes] == [ExitCode.FINISHED] * 2

    def old_files() -> dict[str, bytes]:
        return {str(file): file.read_bytes() for file in (processes.folder / "old").rglob("*") if file.is_file()}

    train("old", 1500)
    budget = load_checkpoint(processes.folder / "old/nodes/n0").summary.cluster_env_steps + 300
    train("old", budget, "--resume", "auto")
    before = old_files()
    origin = load_checkpoint(processes.folder / "old/nodes/n0/checkpoints/final-1500")
    newest = load_checkpoint(checkpoint_paths(origin.path.parent)[-1])
    assert not all(np.allclose(newest.model[name], array, atol=1e-6) for name, array in origin.model.items())

    go_back = "--init-from", origin.path, "--set", "run.init_state=true"
    spent = processes.node(hosts, "--algorithm", algorithm, "--run-dir", "spent", "--total-env-steps", 1500, *go_back)
    assert spent.end() == ExitCode.USAGE
    spent.wait_for("--total-env-steps")

    train("new", budget, "--lr", 1e-12, second=go_back)
    ends = [load_checkpoint(processes.folder / "new/nodes" / name) for name in ("n0", "n1")]
    own_steps = sum(end.summary.env_steps for end in ends)
    for end in ends:
        assert end.summary.cluster_env_steps >= budget
        assert own_steps < end.summary.cluster_env_steps, "the steps of the checkpoint count"
        assert end.state["optimizer_steps"] > origin.state["optimizer_steps"]
        assert end.summary.run.nonce[:8] > origin.summary.run.nonce[:8], "each attempt has its own start time"
        for name, array in origin.model.items():
            np.testing.assert_allclose(end.model[name], array, atol=1e-6, err_msg=name)
    assert old_files() == before
