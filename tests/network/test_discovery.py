"""``--peers`` without a file: the addresses of a DNS name, and a meeting in the run directory."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

import zpala
from zpala.errors import ConfigError, NetworkError
from zpala.gossip.hosts import parse_hosts
from zpala.network import discovery as peers_module
from zpala.network import dns as resolver
from zpala.network.discovery import hosts_at_start, hosts_text, meeting_place, read_hosts


def test_a_name_stands_for_its_addresses() -> None:
    text, hosts = read_hosts(Path("dns:localhost:5670"))
    assert [(host.address, host.port) for host in hosts] == [("127.0.0.1", 5670)]
    assert parse_hosts(text, "hosts.txt").agreed(1) == hosts.agreed(1)


def test_an_address_stands_for_itself() -> None:
    assert [host.host_port for host in read_hosts(Path("dns:127.0.0.9:80"))[1]] == ["127.0.0.9:80"]
    assert [host.host_port for host in read_hosts(Path("dns:::1:80"))[1]] == ["[::1]:80"]


def test_the_order_is_numerical_on_all_machines() -> None:
    addresses = ["10.0.0.10", "10.0.0.9", "9.255.0.1", "10.0.0.9"]
    expected = "9.255.0.1:7\n10.0.0.9:7\n10.0.0.10:7\n"
    assert hosts_text(set(addresses), 7) == hosts_text(sorted(set(addresses)), 7) == expected
    assert len(parse_hosts(expected, "x")) == 3


def test_a_machine_with_both_families_is_one_node() -> None:
    assert hosts_text({"fd00::2", "10.0.0.1", "fd00::1"}, 7) == "10.0.0.1:7\n"
    assert hosts_text({"fd00::10", "fd00::9"}, 7) == "[fd00::9]:7\n[fd00::10]:7\n"


@pytest.mark.parametrize(
    ("peers", "message"),
    [
        ("dns:localhost", "write dns:NAME:PORT"),
        ("dns::5670", "write dns:NAME:PORT"),
        ("dns:localhost:0", "a port from 1 to 65535"),
        ("dns:localhost:65536", "a port from 1 to 65535"),
        ("dns:localhost:http", "a port from 1 to 65535"),
        ("dns:no-such-host.invalid:5670", "no-such-host.invalid has no address"),
        ("dns:" + "x" * 80 + ".invalid:5670", "has no address"),
    ],
)
def test_what_is_no_name_of_nodes(peers: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message) as raised:
        read_hosts(Path(peers))
    assert peers in str(raised.value)


def test_a_node_waits_until_the_name_has_the_addresses_of_all(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A name server publishes the nodes one after the other, and may know old ones at first."""
    answers: list[tuple[str, ...]] = [
        (),
        ("10.0.0.2",),
        ("10.0.0.2",),
        ("10.0.0.2", "10.0.0.1", "10.0.0.9"),
        ("10.0.0.2", "10.0.0.1"),
    ]
    monkeypatch.setattr(resolver, "look_up_all", lambda names: {names[0]: answers.pop(0)})
    monkeypatch.setattr(peers_module, "POLL_INTERVAL_S", 0.0)
    text, hosts = hosts_at_start(Path("dns:nodes:7"), 2, 60.0)
    assert text == "10.0.0.1:7\n10.0.0.2:7\n"
    assert len(hosts) == 2
    assert [message.partition(": ")[2] for message in caplog.messages] == [
        "nodes has 0 addresses instead of 2",
        "nodes has 1 address instead of 2",
        "nodes has 3 addresses instead of 2",
    ]
    answers = [("10.0.0.1",)]
    with pytest.raises(NetworkError, match=r"dns:nodes:7: .*1 address.* 2 "):
        hosts_at_start(Path("dns:nodes:7"), 2, 0.0)


def test_a_name_needs_the_number_of_nodes() -> None:
    with pytest.raises(ConfigError, match="--wait-for N"):
        hosts_at_start(Path("dns:localhost:7"), "all", 0.0)
    with pytest.raises(ConfigError, match="wait_for=N"):
        zpala.Gossip(torch.nn.Linear(1, 1), peers="dns:localhost:7")


def test_nodes_meet_in_the_named_directory_or_in_that_of_their_job() -> None:
    part = {"SLURM_JOB_ID": "8", "SLURM_JOB_ID_HET_GROUP_0": "7"}
    assert meeting_place(Path("hosts.txt"), None, "ab", part) is None
    assert meeting_place(Path("dir:runs/a"), None, "ab", part) == Path("runs/a")
    assert meeting_place(Path("slurm:"), Path("b"), "ab", part) == Path("b")
    assert meeting_place(Path("slurm:"), None, "ab", part) == Path("runs/slurm-7-ab")
    for peers, run in (("slurm:", None), ("slurm:5670", Path("b")), ("dir:", None), ("dir:a", Path("b"))):
        with pytest.raises(ConfigError, match=f"--peers {peers}: "):
            meeting_place(Path(peers), run, "ab", {})
