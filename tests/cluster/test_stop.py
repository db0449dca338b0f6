"""``zpala stop`` with nodes that it can't stop. ``end_to_end/test_resume.py`` has the others."""

import json
import signal
import socket
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from pathlib import Path

import pytest
from torch import nn

import zpala
from tests.cluster.test_status import HOST, other_program, training, write_facts
from tests.ports import free_ports
from tests.waiting import LIMIT_S, wait_until
from zpala.cluster import status_query_backend as backend
from zpala.cluster import stop as tool
from zpala.cluster.reconciler import ProcessStage, SignalNode
from zpala.errors import NetworkError
from zpala.gossip.hosts import Host
from zpala.transport import dns
from zpala.transport.peers_option import read_hosts
from zpala.transport.status_client import StatusReply, probe


@pytest.mark.slow
def test_every_node_that_does_not_stop_has_its_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tool, "START_S", 3.0)
    ports = free_ports(3)
    hosts = tmp_path / "hosts.txt"
    hosts.write_text("".join(f"n{i} 127.0.0.1:{port}\n" for i, port in enumerate(ports)), encoding="utf-8")
    with (
        training(lambda: zpala.Gossip(nn.Linear(2, 2), peers=hosts, name="n0", wait_for=1)),
        socket.create_server(("127.0.0.1", ports[1])),  # as a node that hangs
    ):
        write_facts(tmp_path, "n0", exit_code=75, host="the machine of a stranger who has sent these files")
        assert tool.stop(tmp_path, None)[0].text.startswith("refused: it is in another run")
        results = tool.stop(hosts, None)
    assert [result.ended for result in results] == [False, False, True]
    refused, silent, closed = tool.as_text(results).splitlines()
    assert refused == "n0: refused: it is part of another program; end that on its machine"
    assert silent.startswith("n1: unreachable: no answer: ")
    assert closed.startswith(f"n2: not running: port closed: no program listens on port {ports[2]}")


def test_a_node_at_the_second_address_of_its_name_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (port,) = free_ports(1)
    own_file = tmp_path / "own.txt"
    own_file.write_text(f"n0 127.0.0.1:{port}\n", encoding="utf-8")
    file = tmp_path / "hosts.txt"
    file.write_text(f"n0 gpu1:{port}\n", encoding="utf-8")
    (host,) = read_hosts(file)[1]
    with training(lambda: zpala.Gossip(nn.Linear(2, 2), peers=own_file, name="n0")):
        monkeypatch.setattr(dns, "addresses_of", lambda host: ("127.0.0.2", "127.0.0.1"))
        assert tool.stop(file, None)[0].text.startswith("refused")
        assert probe(host) is None
    wait_until(lambda: probe(host) is not None)
    assert tool.stop(file, None)[0].ended


def test_the_nodes_of_a_run_directory_that_ended_before(tmp_path: Path) -> None:
    hosts = "".join(f"n{i} 127.0.0.1:{port}\n" for i, port in enumerate(free_ports(3)))
    (tmp_path / "hosts.txt").write_text(hosts)
    for index, status in enumerate((0, 75, 7)):
        write_facts(tmp_path, f"n{index}", exit_code=status)
    results = tool.stop(tmp_path, None)
    assert all(result.ended for result in results)
    assert [result.text for result in results[:2]] == ["finished already", "stopped already"]
    assert results[2].text.startswith("failed: ended with exit status 7: environment")


def told_to_stop(
    host: Host, monkeypatch: pytest.MonkeyPatch, directory: Path | None = None
) -> backend.StatusQueryBackend:
    """Returns the backend of a node that has accepted the request to stop."""
    node = backend.StatusQueryBackend(host, directory, None, answer_s=1.0)
    with monkeypatch.context() as patch:
        patch.setattr(backend, "ask_node", lambda *arguments, stop: StatusReply())
        node.perform(SignalNode(host.rank, signal.SIGTERM))
    return node


@pytest.mark.parametrize(
    ("first_bytes", "stage"),
    [
        (b"", ProcessStage.ENDED),
        (b"SSH-2.0-OpenSSH\r\n", ProcessStage.ENDED),
        (b"\xff" + bytes(8) + b"\x7f", ProcessStage.TRAINING),
    ],
    ids=["forwarder", "ssh", "zeromq"],
)
def test_a_node_has_ended_when_no_node_is_behind_its_open_port(
    monkeypatch: pytest.MonkeyPatch, first_bytes: bytes, stage: ProcessStage
) -> None:
    with other_program(first_bytes) as port:
        assert told_to_stop(replace(HOST, port=port), monkeypatch).observe().stage is stage


def test_a_node_that_holds_its_port_in_silence_has_not_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zpala.transport.status_client.ANSWER_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        node = told_to_stop(replace(HOST, port=listener.getsockname()[1]), monkeypatch)
        assert node.observe().stage is ProcessStage.TRAINING
    assert node.observe().stage is ProcessStage.ENDED


def test_an_end_that_was_seen_counts_although_the_port_is_open_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """A port forwarder closes the connection that reached the node, and may keep later ones open."""
    with other_program(b"") as port:
        node = told_to_stop(replace(HOST, port=port), monkeypatch)
        assert node.observe().stage is ProcessStage.ENDED
    with socket.create_server(("127.0.0.1", port)):
        assert node.observe().stage is ProcessStage.ENDED


def test_a_node_that_greets_is_probed_again_as_soon_as_it_hangs_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """It exits soon after that, and behind some port forwarders, only an open connection shows the exit."""
    monkeypatch.setattr("zpala.transport.status_client.PROBE_S", LIMIT_S)
    monkeypatch.setattr("zpala.transport.status_client.ANSWER_S", LIMIT_S)
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        node = told_to_stop(replace(HOST, port=listener.getsockname()[1]), monkeypatch)
        observed = pool.submit(node.observe)
        with listener.accept()[0] as connection:
            connection.sendall(b"\xff" + bytes(8) + b"\x7f")
            assert not wait([observed], timeout=0.1).done
        assert observed.result(LIMIT_S).stage is ProcessStage.TRAINING
        assert node.poll_s < 0.01
    node.observe()
    assert node.poll_s == backend.POLL_S


@pytest.mark.parametrize(("exit_code_before", "stage"), [(None, ProcessStage.ENDED), (75, ProcessStage.TRAINING)])
def test_only_a_new_exit_status_from_a_container_ends_the_wait_for_a_silent_port(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, exit_code_before: int | None, stage: ProcessStage
) -> None:
    monkeypatch.setattr("zpala.transport.status_client.ANSWER_S", 0.01)
    write_facts(tmp_path, "n0", host="container", exit_code=exit_code_before)
    directory = tmp_path / "nodes/n0"
    with socket.create_server(("127.0.0.1", 0)) as listener:
        node = told_to_stop(replace(HOST, port=listener.getsockname()[1]), monkeypatch, directory)
        assert node.observe().stage is ProcessStage.TRAINING
        (directory / "run.json").write_text(json.dumps({"host": "container", "exit_code": 75}))
        assert node.observe().stage is stage


def test_a_node_whose_name_vanishes_is_not_said_to_run(monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(name: str) -> tuple[str, ...]:
        raise socket.gaierror(name)

    node = told_to_stop(replace(HOST, address="container"), monkeypatch)
    monkeypatch.setattr(dns, "addresses_of", unknown)
    with pytest.raises(NetworkError, match="container"):
        node.observe()
