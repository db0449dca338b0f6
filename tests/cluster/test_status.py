"""``zpala status`` with real nodes and with each kind of problem. A node is a thread with its own sockets here."""

from __future__ import annotations

import io
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from torch import nn

import zpala
from zpala.cluster import status as tool
from zpala.cluster.status import NodeReport, as_text, compared, look, node_state
from zpala.errors import RunDirectoryError
from zpala.gossip import codec
from zpala.gossip.hosts import parse_hosts
from zpala.gossip.membership import Phase
from zpala.gossip.messages import Condition, PeerStatus, Query, Status
from zpala.network.binding import free_ports
from zpala.network.keys import new_key
from zpala.network.status_client import Answer, NoAnswer
from zpala.runs.directory import create_node_directory
from zpala.runs.node_state import ProcessFacts, State

pytestmark = pytest.mark.timeout(60)

HOST = parse_hosts("n0 127.0.0.1:5670", "hosts.txt")[0]


@contextmanager
def training(*starts: Callable[[], zpala.Gossip]) -> Iterator[None]:
    """Nodes that average all the time; all of them have started."""
    stop = threading.Event()
    started = threading.Barrier(len(starts) + 1, timeout=30)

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
            thread.join(30)


def found(hosts: Path, key: Path | None = None, until: Callable[[dict[str, str]], bool] = lambda problems: True) -> dict[str, str]:
    """The problem of every node, as soon as ``until`` holds."""
    deadline = time.monotonic() + 30
    while True:
        problems = {report.answer.host.name: report.label if report.advice else "" for report in look(hosts, key)}
        if until(problems) or time.monotonic() > deadline:
            return problems


def test_every_problem_has_its_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ports = free_ports(3)
    hosts = tmp_path / "hosts.txt"
    lines = [f"n{i} 127.0.0.1:{port}\n" for i, port in enumerate(ports)]
    hosts.write_text("".join([*lines, "n3 no-such-host.invalid:5670\n"]), encoding="utf-8")
    with training(*[lambda i=i: zpala.Gossip(nn.Linear(2, 2), peers=hosts, name=f"n{i}", wait_for=2) for i in range(2)]):
        expected = {"n0": "", "n1": "", "n2": "port closed", "n3": "unknown name"}
        assert found(hosts, until=lambda problems: problems == expected) == expected
        text = as_text(look(hosts, None))
        assert f"n2 (127.0.0.1:{ports[2]}): port closed: no program listens on port {ports[2]}" in text
        monkeypatch.setitem(codec._PREFIXES, Query, codec.MAGIC + bytes([codec.VERSION + 1, codec._PREFIXES[Query][-1]]))
        assert found(hosts)["n0"] == "other version"


def test_nodes_that_differ_from_most_others() -> None:
    """Nodes with other settings reject each other and stop, so this can be seen only for a moment."""
    hosts = parse_hosts("".join(f"n{i} 127.0.0.1:{5670 + i}\n" for i in range(5)), "hosts.txt")

    def status(rank: int, network: str = "mlp", run: int = 1) -> NodeReport:
        peers = (PeerStatus(rank=0, liveness="alive", averaged=rank != 4),)
        agreement = {"network": network}
        condition = Condition(phase="running", updates=10)
        sent = Status(node="", rank=rank, run_id=bytes([run] * 8), agreement=agreement, condition=condition, peers=peers)
        return NodeReport(Answer(hosts[rank], sent), None, Phase.RUNNING)

    reports = compared([status(0), status(1), status(2, network="nature_cnn"), status(3, run=2), status(4)])
    assert [report.label for report in reports] == ["running", "running", "other network", "other run", "does not average"]
    assert reports[2].advice.startswith("its network is nature_cnn, that of most nodes mlp")


def test_a_run_directory_tells_how_its_nodes_ended(tmp_path: Path) -> None:
    hosts = "".join(f"n{i} 127.0.0.1:{port}\n" for i, port in enumerate(free_ports(3)))
    for index, status in enumerate((0, 130, None)):
        directory = create_node_directory(tmp_path, f"n{index}", config_toml="", hosts_text=hosts, command=[])
        if status is not None:
            directory.finish(status)
    reports = look(tmp_path, None)
    assert [report.state for report in reports] == [State.FINISHED, State.INTERRUPTED, State.STARTING]  # this process holds the lock
    assert not any(report.advice for report in reports)
    assert "finished" in as_text(reports)
    with pytest.raises(RunDirectoryError, match="no run directory"):
        look(tmp_path / "nodes", None)


@pytest.mark.parametrize(
    ("problem", "process", "expected", "has_advice"),
    [
        (NoAnswer.PORT_CLOSED, None, NoAnswer.PORT_CLOSED, True),
        (NoAnswer.PORT_CLOSED, ProcessFacts(exit_code=10), State.FINISHED, False),
        (NoAnswer.PORT_CLOSED, ProcessFacts(exit_code=7), State.FAILED, True),
        (NoAnswer.PORT_CLOSED, ProcessFacts(), State.KILLED, True),
        (NoAnswer.PORT_CLOSED, ProcessFacts(host="another machine"), NoAnswer.UNREACHABLE, True),
        (NoAnswer.SILENT, ProcessFacts(exit_code=75), NoAnswer.SILENT, True),  # it is being resumed
    ],
)
def test_files_tell_the_state_only_if_the_port_is_closed(
    problem: NoAnswer, process: ProcessFacts | None, expected: State | NoAnswer, has_advice: bool
) -> None:
    state, advice = node_state(Answer(HOST, problem=problem, advice="start it"), process)
    assert state is expected
    assert bool(advice) == has_advice


def test_without_a_terminal_every_state_is_printed_until_the_reader_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    class Reader(io.StringIO):
        def write(self, text: str) -> int:
            if self.getvalue().count("n0") == 2:
                raise BrokenPipeError
            return super().write(text)

    reader = Reader()
    monkeypatch.setattr(sys, "stdout", reader)
    monkeypatch.setattr(tool, "look", lambda peers, key, control: [NodeReport(Answer(HOST), None, State.FINISHED)])
    monkeypatch.setattr(tool, "WATCH_S", 0.0)
    tool.watch(Path("hosts.txt"), None, as_text)
    assert reader.getvalue().count("n0") == 2


def test_a_key_that_the_node_does_not_know(tmp_path: Path) -> None:
    keys = [new_key(tmp_path / name) for name in ("a", "b")]
    port = free_ports(1)[0]
    for name, key in zip(("a.txt", "b.txt"), keys, strict=True):
        (tmp_path / name).write_text(f"n0 127.0.0.1:{port} {key.public}\n", encoding="utf-8")
    with training(lambda: zpala.Gossip(nn.Linear(2, 2), peers=tmp_path / "a.txt", key=tmp_path / "a")):
        assert found(tmp_path / "a.txt", tmp_path / "a", until=lambda problems: problems == {"n0": ""}) == {"n0": ""}
        assert found(tmp_path / "b.txt", tmp_path / "b") == {"n0": "key mismatch"}
        assert found(tmp_path / "a.txt", tmp_path / "b") == {"n0": "no key"}
    with socket.create_server(("127.0.0.1", port)):  # as a node that starts its environments
        assert found(tmp_path / "a.txt", tmp_path / "a") == {"n0": "no answer"}
