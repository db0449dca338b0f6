"""On machines with separate disks, the run directory of any one node is enough."""

import signal

import pytest

import zpala
from tests.end_to_end.processes import PACED, Process, Processes
from zpala.errors import ConfigError
from zpala.results.curves import GAP_S, read_runs
from zpala.results.plot import plot_runs
from zpala.runs.metrics_log import read_rows

BUDGET = 20_000


@pytest.mark.slow
def test_a_copy_of_a_late_nodes_directory_has_the_model_and_the_curve_of_the_run(processes: Processes) -> None:
    hosts = processes.hosts(4)  # The first line stays spare, so n1 evaluates.

    def start(name: str) -> Process:
        settings = ("--set", "gossip.wait_for=2", "--set", "run.eval_episodes=1", "--eval-every", BUDGET // 2)
        return processes.node(hosts, "--name", name, "--run-dir", name, *PACED, "--total-env-steps", BUDGET, *settings)

    early = [start("n1"), start("n2")]
    for name, node in zip(("n1", "n2"), early, strict=True):
        metrics = processes.folder / name / "nodes" / name / "metrics.jsonl"
        node.wait_for("env_steps [1-9]")
        while max(row["time_s"] for row in read_rows(metrics)) < 2 * GAP_S:
            node.wait_for("env_steps", after=len(node.lines))
    for node in early:  # They must not spend the budget while the other process starts.
        node.send(signal.SIGSTOP)
    late = start("n3")
    late.wait_for("waiting for the other nodes")
    for node in early:
        node.send(signal.SIGCONT)
    assert [node.end() for node in (*early, late)] == [0, 0, 0], late.text
    late.wait_for(r"best model is on n1 \(127.0.0.1:")

    copy = (processes.folder / "n3").rename(processes.folder / "copy")
    evaluation = zpala.evaluate(copy, episodes=1, trust=True)
    assert [score.node for score in evaluation.scores] == ["n3"]
    assert "no files of n1, n2. zpala uses the model of n3." in evaluation.missing[0]
    with pytest.raises(ConfigError, match=r"is on n1 \(127.0.0.1:"):
        zpala.load_policy(copy / "best")
    zpala.load_policy(processes.folder / "n1/best", trust=True)

    (run,) = read_runs([copy])
    (curve,) = run.curves
    assert run.label == "3 nodes"
    assert curve.positions("env_steps")[-1] >= BUDGET > curve.positions("env_steps_per_node")[-1]
    assert 60 * curve.positions("minutes")[0] > curve.metric("time_s")[0] + GAP_S
    text = plot_runs([copy], out=None)
    assert "n3 has no data before" in text
    assert "may have continued" not in text
    assert len(read_runs([processes.folder / "n2"])[0].coverage()) == 1, "n2 has seen the whole run"
