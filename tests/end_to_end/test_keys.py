"""Real nodes with keys: they connect, unknown keys are rejected, and errors can be corrected during the run."""

import signal
import socket
from pathlib import Path

import pytest

from tests.end_to_end.processes import PACED, SMALL, Processes, column, log_of, spread
from tests.ports import free_ports
from tests.waiting import LIMIT_S
from zpala.errors import ExitCode
from zpala.transport.keys import SecretKey, new_key

BUDGET = 20_000


def make_keys(folder: Path, names: list[str]) -> list[SecretKey]:
    return [new_key(folder, name) for name in names]


def write_hosts(path: Path, ports: list[int], public: list[str]) -> Path:
    path.write_text(
        "".join(f"n{line} 127.0.0.1:{port} {key}\n" for line, (port, key) in enumerate(zip(ports, public, strict=True)))
    )
    return path


def mechanism(port: int) -> bytes:
    """Returns the security mechanism in the ZMTP 3.0 greeting of the node on ``port``, and answers with NULL."""
    greeting = b""
    with socket.create_connection(("127.0.0.1", port), timeout=LIMIT_S) as raw:
        raw.sendall(b"\xff" + bytes(8) + b"\x7f\x03")
        while len(greeting) < 32:
            received = raw.recv(64)
            assert received, "the node has hung up before it said what it asks"
            greeting += received
        raw.sendall(b"\x00" + b"NULL".ljust(20, b"\0") + bytes(32))
    return greeting[12:32].rstrip(b"\0")


@pytest.mark.slow
def test_the_same_command_twice_with_a_folder_of_keys_is_one_run(processes: Processes, tmp_path: Path) -> None:
    keys = make_keys(tmp_path / "zpala", ["k0", "k1"])  # The default folder is $XDG_CONFIG_HOME/zpala.
    hosts = write_hosts(tmp_path / "hosts.txt", free_ports(2), [key.public for key in keys])
    command = ("node", "--peers", hosts, *SMALL, *PACED, "--run-dir", "run", "--total-env-steps", BUDGET, "--insecure")
    pair = [processes(*command, "--set", "gossip.max_staleness=64", XDG_CONFIG_HOME=str(tmp_path)) for _ in range(2)]
    for process in pair:
        process.wait_for("node.insecure has no effect")
        process.wait_for("averaged with 1/1 peers")
    assert [process.end() for process in pair] == [0, 0], pair[0].text + pair[1].text
    directories = [tmp_path / "run/nodes" / name for name in ("n0", "n1")]
    assert all("connections are encrypted and authenticated" in log_of(directory) for directory in directories)
    assert spread(directories) <= 0.01
    assert min(column(directory, "gossip/exchanges")[-1] for directory in directories) > 10
    assert [
        column(directory, key)[-1] for directory in directories for key in ("gossip/keys_denied", "gossip/unconfirmed")
    ] == [0.0] * 4
    for path in (tmp_path / "run").rglob("*"):
        if path.is_file():
            assert not any(
                key.secret in path.read_bytes() or key.secret.hex().encode() in path.read_bytes() for key in keys
            ), path


@pytest.mark.slow
def test_unknown_keys_are_rejected_by_name_and_accepted_after_the_correction(
    processes: Processes, tmp_path: Path
) -> None:
    ports, keys = free_ports(2), make_keys(tmp_path / "keys", ["k0", "k1", "stranger"])
    public = [key.public for key in keys]
    right = write_hosts(tmp_path / "hosts.txt", ports, public[:2])
    forged = write_hosts(tmp_path / "forged.txt", ports, [public[0], public[2]])
    long = ("--total-env-steps", "2_000_000", "--set", "gossip.max_staleness=64")
    first = processes.node(right, *long, "--name", "n0", "--key", keys[0].path)
    first.wait_for("n0: line 1 of ")

    stranger = processes.node(forged, *long, "--name", "n1", "--key", keys[2].path, "--run-dir", "stranger")
    first.wait_for(f"a connection from 127.0.0.1 was rejected: its key {public[2]} is not in hosts.txt")
    stranger.wait_for(
        f"127.0.0.1:{ports[0]}.*: the peer rejects this node, because .* doesn't contain this node's key {public[2]}"
    )
    assert mechanism(ports[0]) == b"CURVE"
    first.wait_for("a connection to this node was rejected: the peer doesn't use keys")
    assert first.running()
    assert stranger.running()
    stranger.send(signal.SIGTERM)
    assert stranger.end() == ExitCode.STOPPED
    assert "averaged with 1/1" not in stranger.text

    mended = processes.node(right, *long, "--name", "n1", "--key", keys[1].path)
    for process in (first, mended):
        process.wait_for("averaged with 1/1 peers")
    assert len([line for line in first.lines if public[2] in line]) == 1
    for process in (first, mended):
        process.send(signal.SIGTERM)
    assert [process.end() for process in (first, mended)] == [ExitCode.STOPPED] * 2
    assert column(tmp_path / "run/nodes/n0", "gossip/keys_denied")[-1] >= 1
    assert column(tmp_path / "run/nodes/n0", "gossip/handshakes_failed")[-1] >= 1
