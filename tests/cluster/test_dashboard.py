"""``zpala dashboard`` and a node's HTTP port, while real nodes train, are stopped and killed."""

import json
import os
import signal
import socket
import threading
import time
from contextlib import ExitStack
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, cast

import pytest

from tests.end_to_end.processes import Processes
from tests.ports import free_ports
from tests.waiting import LIMIT_S, wait_until
from zpala.cluster import dashboard
from zpala.cluster.dashboard import WatchedRun
from zpala.cluster.reconciler import ObservedNodeStatus, ProcessStage
from zpala.cluster.status import NodeReport, StatusPoller
from zpala.errors import RunDirectoryError
from zpala.gossip.hosts import parse_hosts
from zpala.gossip.messages import EpisodeMeans, ProcessProgress, ReportedState, Status
from zpala.node.reporting import liveness_probe
from zpala.results.curves import CLUSTER_RETURN, NODE_RETURN, RunCurves, curve
from zpala.runs.metrics_log import read_rows, returns_of


def ask(port: int, path: str, method: str = "GET", **headers: str) -> tuple[int, str, Any]:
    """Status, text and headers of the answer."""
    connection = HTTPConnection("127.0.0.1", port, timeout=LIMIT_S)
    try:
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode(), response.headers
    finally:
        connection.close()


def wait_for_states(port: int, expected: dict[str, str]) -> None:
    deadline = time.monotonic() + LIMIT_S
    found: dict[str, str] = {}
    while found != expected:
        assert time.monotonic() < deadline, found
        found = {node["name"]: node["state"] for node in json.loads(ask(port, "/state.json")[1])[0]["nodes"]}


def has_logged_return(report: NodeReport, run: Path) -> bool:
    """Returns whether the node's status reply has the returns of a row in its metrics.jsonl."""
    status = report.observed_status.status
    rows = read_rows(run / "nodes" / report.host.name / "metrics.jsonl")
    return status is not None and CLUSTER_RETURN in status.returns and status.returns in map(returns_of, rows)


@pytest.mark.slow
def test_a_run_is_shown_and_cannot_be_changed(processes: Processes) -> None:
    hosts, probe_port = processes.hosts(3), free_ports(1)[0]
    settings = ("--total-env-steps", 10**9, "--set", f"node.probe_port={probe_port}")
    nodes = [processes.node(hosts, "--name", f"n{i}", *settings[: 4 if i == 0 else 2]) for i in range(3)]
    for node in nodes:
        node.wait_for("averaged with 2/2 peers")
    port = int(processes("dashboard", "run", "--port", 0).wait_for(r"http://127.0.0.1:(\d+)").group(1))
    wait_for_states(port, {"n0": "running", "n1": "running", "n2": "running"})
    nodes[0].wait_for(r"training return \d")
    wait_until(lambda: has_logged_return(StatusPoller(hosts, None).reports()[0], hosts.parent / "run"))
    nodes[1].send(signal.SIGSTOP)
    nodes[2].send(signal.SIGKILL)
    wait_for_states(port, {"n0": "running", "n1": "unreachable", "n2": "failed"})

    lines = json.loads(ask(port, "/lines.json")[1])["lines"]
    assert [rank["node"] for rank in lines] == ["n0", "n1", "n2", ""]
    assert all(max(value or 0 for value in rank["sps"]) > 0 for rank in lines)
    status, text, headers = ask(port, "/")
    assert (status, "page.js" in text) == (200, True)
    assert headers["Content-Security-Policy"].startswith("default-src 'none'")
    assert ask(port, "/state.json", Host="rebound.example")[0] == 400
    assert [ask(port, path, "POST")[0] for path in ("/", "/state.json")] == [405, 405]

    assert [ask(probe_port, path)[0] for path in ("/healthz", "/other")] == [200, 404]


HOST = parse_hosts("n0 127.0.0.1:5670", "hosts.txt")[0]


def test_the_table_has_the_return_of_the_curves(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "hosts.txt").write_text("n0 127.0.0.1:5670", encoding="utf-8")
    (tmp_path / "config.toml").touch()
    (tmp_path / "nodes" / "n0").mkdir(parents=True)
    row = {
        "time_s": 1.0,
        "env_steps": 100,
        "cluster_env_steps": 300,
        "cluster_nodes": 2,
        "charts/episodic_return": 20.0,
    }
    (tmp_path / "nodes" / "n0" / "metrics.jsonl").write_text(json.dumps(row), encoding="utf-8")
    run = WatchedRun(tmp_path / "hosts.txt", None, tmp_path)
    run._read()
    returns = []
    # The node's share of the run's last episodes has another mean than its own last episodes.
    reported_state = ReportedState(phase="running", progress=ProcessProgress(episodes=EpisodeMeans(99.0, 50)))
    for newer in ({}, {NODE_RETURN: 25.0, CLUSTER_RETURN: 30.0}):
        status = Status(
            node="n0", rank=0, run_id=b"", config_fingerprint={}, reported_state=reported_state, peers=(), returns=newer
        )
        monkeypatch.setattr(
            run._nodes,
            "reports",
            lambda status=status: [NodeReport(HOST, ObservedNodeStatus(ProcessStage.TRAINING, status=status))],
        )
        run._ask()
        returns += [node["training_return"] for node in cast(Any, run.state["nodes"])]
    assert returns == [20.0, 25.0]
    assert run.state["env_steps"] == 300, "with those of nodes that have left the run"
    assert "only of n0" in str(run.state["facts"])


def test_without_a_run_directory_the_curves_come_from_the_replies(tmp_path: Path) -> None:
    (tmp_path / "hosts.txt").write_text("n0 127.0.0.1:5670", encoding="utf-8")
    run = WatchedRun(tmp_path / "hosts.txt", None)
    for env_steps, total in ((0, 0), (10, 10), (10, 10), (25, 25), (5, 30)):  # The node restarts before the last reply.
        returns = {NODE_RETURN: total / 10, CLUSTER_RETURN: total / 5}
        reported_state = ReportedState(phase="running", progress=ProcessProgress(env_steps=env_steps))
        status = Status(
            node="n0",
            rank=0,
            run_id=b"",
            config_fingerprint={},
            reported_state=reported_state,
            peers=(),
            returns=returns,
        )
        run._extend_curves([NodeReport(HOST, ObservedNodeStatus(ProcessStage.TRAINING, status=status))])
    chart = cast(Any, dashboard.chart_lines([run.curves], over_time=False))
    assert (chart["x"][0], chart["x"][-1]) == (10, 30)
    assert [(line["return"][0], line["return"][-1]) for line in chart["lines"]] == [(1.0, 3.0), (2.0, 6.0)]


def test_new_rows_are_read_although_the_clock_of_another_machine_is_ahead(tmp_path: Path) -> None:
    (tmp_path / "hosts.txt").write_text("n0 127.0.0.1:5670\nn1 127.0.0.1:5671", encoding="utf-8")
    (tmp_path / "config.toml").touch()
    files = [tmp_path / "nodes" / name / "metrics.jsonl" for name in ("n0", "n1")]
    for file in files:
        file.parent.mkdir(parents=True)
        file.write_text('{"time_s": 1, "env_steps": 100}\n', encoding="utf-8")
    os.utime(files[1], (1e10, 1e10))
    run = WatchedRun(tmp_path / "hosts.txt", None, tmp_path)
    run._read()
    with files[0].open("a", encoding="utf-8") as appended:
        appended.write('{"time_s": 2, "env_steps": 200}\n')
    run._read()
    assert [curve.newest("env_steps") for curve in run.curves.curves] == [200, 100]


def test_a_run_that_cannot_be_read_is_a_problem_instead_of_an_empty_page(tmp_path: Path) -> None:
    (tmp_path / "nodes/n0/manifests").mkdir(parents=True)
    (tmp_path / "hosts.txt").write_text("n0 127.0.0.1:5670", encoding="utf-8")
    for name in ("config.toml", "nodes/n0/metrics.jsonl", "nodes/n0/manifests/000001.toml"):
        (tmp_path / name).touch()
    with pytest.raises(RunDirectoryError, match="damaged"):
        WatchedRun(tmp_path / "hosts.txt", None, tmp_path)._read()


def test_silent_connections_take_few_threads_of_a_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(liveness_probe, "CONNECTIONS_MAX", 1)
    listener = socket.create_server(("127.0.0.1", 0))
    server = liveness_probe._HealthServer(listener, liveness_probe.LivenessProbe(None, ""))
    with ExitStack() as stack:
        stack.callback(server.server_close)
        stack.callback(server.shutdown)
        threading.Thread(target=server.serve_forever).start()
        _, second = (stack.enter_context(socket.create_connection(listener.getsockname())) for _ in range(2))
        second.settimeout(liveness_probe.REQUEST_S / 2)
        assert second.recv(1) == b"", "it should be closed at once"


def test_a_node_that_hangs_is_not_healthy(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 1.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    health = liveness_probe.LivenessProbe(None, "127.0.0.1", start_limit_s=3000.0)
    assert health.answer("/healthz")[0] == 200
    health.working()
    now += 2999
    assert health.answer("/healthz")[0] == 200, "a simulator may still be starting"
    now += 2
    assert health.answer("/healthz")[0] == 503
    health.finished()
    assert health.answer("/healthz")[0] == 200, "the last evaluation may take any time"


def test_a_chart_shows_the_chosen_metric_of_the_environment() -> None:
    rows = [{"time_s": t, "env_steps": t, "env/is_success": t / 10, "env/energy": 3.0} for t in (1.0, 2.0)]
    runs = [RunCurves("", "", (curve("n0", rows), curve("n1", rows[:1])))]
    for metric, last in ((None, 0.2), ("env/energy", 3.0), ("env/unknown", 0.2)):
        found = cast(Any, dashboard.chart_lines(runs, over_time=False, metric=metric))
        assert found["metrics"] == ["env/is_success", "env/energy"]
        assert [line["metric"][-1] for line in found["lines"]] == [last, None, last]
    without = dashboard.chart_lines(
        [RunCurves("", "", (curve("n0", [{"time_s": 1.0, "env_steps": 1}]),))], over_time=False
    )
    assert without["metrics"] == []


def test_the_losses_and_the_entropy_have_charts() -> None:
    losses = {"losses/entropy": 0.5, "losses/value_loss": 7.0, "losses/mine": 2.0}
    runs = [RunCurves("", "", (curve("n0", [{"time_s": 1.0, "env_steps": 1, **losses}]),))]
    charts = dashboard.chart_lines(runs, over_time=False)
    assert charts["metrics"] == ["losses/mine"]
    for line in charts["lines"]:
        assert [line[chart][-1] for chart in ("entropy", "value_loss", "td_loss", "metric")] == [0.5, 7.0, None, 2.0]


def test_every_evaluation_is_a_point_of_the_chart() -> None:
    rows: list[dict[str, Any]] = [{"time_s": step, "env_steps": step} for step in range(1, 2000)]
    evaluations = {301: 5.0, 304: 9.0, 307: 1.0}
    for step, value in evaluations.items():
        rows[step + 20] |= {"eval/return": value, "eval/cluster_env_steps": step}
    chart = cast(
        Any, dashboard.chart_lines([RunCurves("", "", (curve("n0", rows),))], over_time=False, metric="eval/return")
    )
    for line in chart["lines"]:
        assert evaluations.items() <= set(zip(chart["x"], line["metric"], strict=True))
