"""``zpala status`` with real nodes and with each kind of problem. A node is a thread with its own sockets here."""

import io
import json
import platform
import shutil
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest
from torch import nn

import zpala
from tests.ports import free_ports
from tests.waiting import LIMIT_S
from zpala.cluster import status as tool
from zpala.cluster.reconciler import ObservedNodeStatus, ProcessStage
from zpala.cluster.status import NodeReport, StatusPoller, as_text, compared
from zpala.errors import RunDirectoryError
from zpala.gossip import codec
from zpala.gossip.hosts import parse_hosts
from zpala.gossip.messages import (
    Absence,
    AbsenceCause,
    EpisodeMeans,
    PeerStatusEntry,
    ProcessProgress,
    ReportedState,
    Status,
    StatusQuery,
    Verdict,
    VerdictState,
)
from zpala.node.reporting.console import format_line
from zpala.runs.directory import create_node_directory
from zpala.runs.progress import DisplayState
from zpala.transport.keys import new_key

HOST = parse_hosts("n0 127.0.0.1:5670", "hosts.txt")[0]


@contextmanager
def training(*starts: Callable[[], zpala.Gossip]) -> Iterator[None]:
    """Nodes that average all the time; all of them have started."""
    stop = threading.Event()
    started = threading.Barrier(len(starts) + 1, timeout=LIMIT_S)

    def run(start: Callable[[], zpala.Gossip]) -> None:
        with start() as gossip:
            started.wait()
            while not stop.wait(0.01):
                gossip.step()

    threads = [threading.Thread(target=run, args=(start,)) for start in starts]
    for thread in threads:
        thread.start()
    try:
        started.wait()
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join(LIMIT_S)


@contextmanager
def other_program(first_bytes: bytes) -> Iterator[int]:
    """Yields a port that sends ``first_bytes`` to each client. Without any, it hangs up as a port forwarder does."""

    def serve() -> None:
        with suppress(OSError), ExitStack() as connections:
            while True:
                connection = connections.enter_context(listener.accept()[0])
                with suppress(ConnectionError):
                    connection.sendall(first_bytes)
                if not first_bytes:
                    connection.close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield listener.getsockname()[1]
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join(LIMIT_S)


def look(peers: Path, key: Path | None) -> list[NodeReport]:
    return StatusPoller(peers, key, answer_s=1.0).reports()


def wait_for_problems(hosts: Path, key: Path | None = None, **expected: str) -> None:
    """Waits until the advice for each named node begins with the ``expected`` problem."""
    deadline = time.monotonic() + LIMIT_S
    while True:
        problems = {report.host.name: report.advice.partition(":")[0] for report in look(hosts, key)}
        if expected.items() <= problems.items():
            return
        assert time.monotonic() < deadline, problems


def test_every_problem_has_its_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ports = free_ports(3)
    hosts = tmp_path / "hosts.txt"
    lines = [f"n{i} 127.0.0.1:{port}\n" for i, port in enumerate(ports)]
    hosts.write_text("".join([*lines, "n3 no-such-host.invalid:5670\n"]), encoding="utf-8")
    with training(
        *[lambda i=i: zpala.Gossip(nn.Linear(2, 2), peers=hosts, name=f"n{i}", wait_for=2) for i in range(2)]
    ):
        no_contact = "no contact with n3 (no-such-host.invalid"
        wait_for_problems(hosts, n0=no_contact, n1="", n2="port closed", n3="unknown name")
        text = as_text(look(hosts, None))
        assert f"n2 (127.0.0.1:{ports[2]}): port closed: no program listens on port {ports[2]}" in text
        monkeypatch.setitem(
            codec._PREFIXES, StatusQuery, codec.MAGIC + bytes([codec.VERSION + 1, codec._PREFIXES[StatusQuery][-1]])
        )
        wait_for_problems(hosts, n0="other version")


def test_a_cause_is_shown_once_and_mere_silence_only_for_an_isolated_node() -> None:
    hosts = parse_hosts("".join(f"n{i} 127.0.0.1:{5670 + i}\n" for i in range(3)), "hosts.txt")
    absences = (Absence(3, AbsenceCause.NO_OUTGOING, "n3 is closed"), Absence(4, AbsenceCause.SILENT, "n4 is silent"))
    statuses = [
        Status(
            node=f"n{rank}",
            rank=rank,
            run_id=b"",
            config_fingerprint={},
            reported_state=ReportedState(phase="running"),
            peers=(),
            isolation=isolation,
            absences=absences,
        )
        for rank, isolation in enumerate(["", "", "is alone"])
    ]
    reports = compared(hosts.hosts, [ObservedNodeStatus(ProcessStage.TRAINING, status=status) for status in statuses])
    assert [report.advice for report in reports] == ["n3 is closed", "", "it is alone; n3 is closed; n4 is silent"]


def test_nodes_that_differ_from_most_others() -> None:
    """Nodes with other settings reject each other and stop, so this can be seen only for a moment."""
    hosts = parse_hosts("".join(f"n{i} 127.0.0.1:{5670 + i}\n" for i in range(5)), "hosts.txt")

    def status(rank: int, network: str = "mlp", run: int = 1) -> ObservedNodeStatus:
        peers = (PeerStatusEntry(rank=0, liveness="alive", averaged=rank != 4),)
        config_fingerprint = {"network": network}
        reported_state = ReportedState(phase="running", progress=ProcessProgress(updates=10))
        sent = Status(
            node=f"n{rank}",
            rank=rank,
            run_id=bytes([run] * 8),
            config_fingerprint=config_fingerprint,
            reported_state=reported_state,
            peers=peers,
        )
        return ObservedNodeStatus(ProcessStage.TRAINING, phase="running", status=sent)

    reports = compared(
        hosts.hosts, [status(0), status(1), status(2, network="nature_cnn"), status(3, run=2), status(4)]
    )
    assert [report.advice.partition(";")[0] for report in reports] == [
        "",
        "",
        "its network is nature_cnn, that of most nodes mlp",
        "it belongs to run 0202020202020202, most nodes to 0101010101010101",
        "",
    ], "the first exchange of the last node may still be under way"
    last = status(4).status
    assert last is not None
    isolated = replace(last, isolation="has not averaged")
    assert (
        compared([hosts[4]], [ObservedNodeStatus(ProcessStage.TRAINING, status=isolated)])[0].advice
        == "it has not averaged"
    )
    witness = replace(last, verdicts=((0, Verdict(VerdictState.ENDED, "step", 1e6, 1.0)),))
    gone, _ = compared([hosts[0], hosts[4]], [ObservedNodeStatus(), ObservedNodeStatus(status=witness)])
    assert "outvoted" in gone.advice
    assert "its parameters by 1e+06" in gone.advice
    starting = Status(
        node="n0",
        rank=0,
        run_id=bytes([1] * 8),
        config_fingerprint={"network": "mlp"},
        reported_state=ReportedState(phase="joining"),
        peers=(),
    )
    late_peer = compared([hosts[0], hosts[4]], [ObservedNodeStatus(ProcessStage.TRAINING, status=starting), status(4)])
    assert [report.advice for report in late_peer] == ["", ""]
    header, row = (" ".join(line.split()) for line in as_text(reports).splitlines()[:2])
    assert header == "node state env_steps since start averaged with", "empty columns are left out"
    assert row == "n0 running 0 1/1 peers"


def test_a_running_and_an_ended_node_show_the_training_return_of_the_log() -> None:
    row = {"charts/cluster_return": 30.0, "charts/episodic_return": 20.0}
    reported_state = ReportedState(phase="running", progress=ProcessProgress(episodes=EpisodeMeans(99.0, 50)))
    status = Status(
        node="n0", rank=0, run_id=b"", config_fingerprint={}, reported_state=reported_state, peers=(), returns=row
    )
    reports = [
        NodeReport(HOST, ObservedNodeStatus(ProcessStage.TRAINING, status=status)),
        NodeReport(HOST, ObservedNodeStatus(ProcessStage.ENDED, 0), last_row=row),
    ]
    assert "training return 30.0" in format_line(row)
    assert as_text(reports).count("30.0") == 2
    assert [node["return"] for node in json.loads(tool.as_json(reports))["nodes"]] == [30.0, 30.0]


def test_a_run_with_a_budget_in_time_shows_the_time_left() -> None:
    state = ReportedState(phase="running")
    status = Status(
        node="n0", rank=0, run_id=b"", config_fingerprint={}, reported_state=state, peers=(), time_left_s=90.0
    )
    reports = [NodeReport(HOST, ObservedNodeStatus(ProcessStage.TRAINING, phase="running", status=status))]
    assert "1m30s" in as_text(reports)
    assert json.loads(tool.as_json(reports))["nodes"][0]["time_left_s"] == 90.0


def write_facts(run: Path, node: str, /, **facts: object) -> None:
    (run / "nodes" / node).mkdir(parents=True)
    (run / "nodes" / node / "run.json").write_text(json.dumps({"host": platform.node(), **facts}))


def test_a_run_directory_tells_how_its_nodes_ended(tmp_path: Path) -> None:
    hosts = "".join(f"n{i} 127.0.0.1:{port}\n" for i, port in enumerate(free_ports(3)))
    (tmp_path / "hosts.txt").write_text(hosts)
    write_facts(tmp_path, "n0", exit_code=0)
    write_facts(tmp_path, "n1", exit_code=130)
    create_node_directory(tmp_path, "n2", config_toml="", hosts_text=hosts)
    reports = look(tmp_path, None)
    assert [report.observed_status.state for report in reports] == [
        DisplayState.FINISHED,
        DisplayState.STOPPED,
        DisplayState.STARTING,
    ]  # this process holds the lock
    assert not any(report.advice for report in reports)
    assert "finished" in as_text(reports)
    with pytest.raises(RunDirectoryError, match="no run directory"):
        look(tmp_path / "nodes", None)
    with pytest.raises(RunDirectoryError, match="this is a copy of"):
        look(shutil.copytree(tmp_path, tmp_path.with_name(f"{tmp_path.name}-copy")), None)


@pytest.mark.parametrize(
    ("facts", "expected", "advice"),
    [
        ({"exit_code": 10}, DisplayState.FINISHED, ""),
        ({"exit_code": 75, "host": "another machine"}, DisplayState.STOPPED, ""),
        ({"exit_code": 7}, DisplayState.FAILED, "ended with exit status 7"),
        ({}, DisplayState.FAILED, "its process was killed"),
        ({"host": "another machine"}, DisplayState.UNREACHABLE, "it was started on another machine"),
    ],
)
def test_files_tell_the_state_of_a_node_whose_port_is_closed(
    tmp_path: Path, facts: dict[str, object], expected: DisplayState, advice: str
) -> None:
    (tmp_path / "hosts.txt").write_text(f"n0 127.0.0.1:{free_ports(1)[0]}")
    write_facts(tmp_path, "n0", **facts)
    (report,) = look(tmp_path, None)
    assert report.observed_status.state is expected
    assert report.advice.startswith(advice)
    assert bool(report.advice) == bool(advice)


def test_without_a_terminal_every_state_is_printed_until_the_reader_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    class Reader(io.StringIO):
        def write(self, text: str) -> int:
            if self.getvalue().count("n0") == 2:
                raise BrokenPipeError
            return super().write(text)

    reader = Reader()
    monkeypatch.setattr(sys, "stdout", reader)
    monkeypatch.setattr(
        StatusPoller, "reports", lambda self: [NodeReport(HOST, ObservedNodeStatus(ProcessStage.ENDED, 0))]
    )
    monkeypatch.setattr(tool, "WATCH_S", 0.0)
    tool.watch(Path("hosts.txt"), None, as_text)
    assert reader.getvalue().count("n0") == 2


def test_a_key_that_the_node_does_not_know(tmp_path: Path) -> None:
    keys = [new_key(tmp_path / name) for name in ("a", "b")]
    port = free_ports(1)[0]
    for name, key in zip(("a.txt", "b.txt"), keys, strict=True):
        (tmp_path / name).write_text(f"n0 127.0.0.1:{port} {key.public}\n", encoding="utf-8")
    with training(lambda: zpala.Gossip(nn.Linear(2, 2), peers=tmp_path / "a.txt", key=tmp_path / "a")):
        wait_for_problems(tmp_path / "a.txt", tmp_path / "a", n0="")
        wait_for_problems(tmp_path / "b.txt", tmp_path / "b", n0="key mismatch")
        wait_for_problems(tmp_path / "a.txt", tmp_path / "b", n0="no key")
    with socket.create_server(("127.0.0.1", port)):  # as a node that starts its environments
        wait_for_problems(tmp_path / "a.txt", tmp_path / "a", n0="no answer")


@pytest.mark.parametrize("has_key", [False, True])
@pytest.mark.parametrize(
    ("first_bytes", "problem"),
    [(b"", "port closed"), pytest.param(b"SSH-2.0-OpenSSH\r\n", "other program", marks=pytest.mark.slow)],
)
def test_an_open_port_is_not_taken_for_a_node(tmp_path: Path, first_bytes: bytes, problem: str, has_key: bool) -> None:
    public = new_key(tmp_path / "key").public if has_key else ""
    with other_program(first_bytes) as port:
        (tmp_path / "hosts.txt").write_text(f"n0 127.0.0.1:{port} {public}")
        wait_for_problems(tmp_path / "hosts.txt", tmp_path / "key" if has_key else None, n0=problem)


def test_another_node_on_the_port_is_not_taken_for_the_node(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    for file, name in (("new.txt", "n0"), ("hosts.txt", "n0"), ("other.txt", "gpu")):
        (tmp_path / file).write_text(f"{name} 127.0.0.1:{port}")
    write_facts(tmp_path, "n0", run=8 * "ab", answers=True)
    with training(lambda: zpala.Gossip(nn.Linear(2, 2), peers=tmp_path / "new.txt")):
        (killed,) = StatusPoller(tmp_path, None, LIMIT_S).reports()
        (renamed,) = StatusPoller(tmp_path / "other.txt", None, LIMIT_S).reports()
    assert killed.observed_status.state is DisplayState.FAILED
    assert "n0" in renamed.advice
