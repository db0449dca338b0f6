"""Resolving numeric addresses, names and unknown names."""

import socket
import threading
from collections.abc import Callable
from functools import cache, partial

import pytest

from tests.waiting import LIMIT_S
from zpala.gossip.hosts import parse_hosts
from zpala.transport import dns
from zpala.transport.dns import addresses_of, look_up, look_up_all
from zpala.transport.rank_claim import LocalMachine


@pytest.fixture
def silent(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """A DNS server that knows "node1", but not "unknown", and answers no other question until this is called."""
    may_answer = threading.Event()

    def answer(host: str) -> tuple[str, ...]:
        if host not in ("node1", "unknown"):
            may_answer.wait(LIMIT_S)
        if host == "unknown":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return (f"{host}'s address",)

    monkeypatch.setattr(dns, "addresses_of", answer)
    return may_answer.set


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_an_address_is_answered_at_once(address: str) -> None:
    assert look_up(address).result(0) == (address,)


def test_a_silent_name_server_blocks_nothing(silent: Callable[[], None]) -> None:
    future = look_up("node7")
    assert not future.done()
    silent()
    assert future.result(LIMIT_S) == ("node7's address",)
    assert "not known" in str(look_up("unknown").exception(LIMIT_S))


def test_localhost_is_ipv4_first() -> None:
    assert addresses_of("localhost")[0] == "127.0.0.1"


def test_many_names_at_once_with_a_timeout(silent: Callable[[], None], caplog: pytest.LogCaptureFixture) -> None:
    assert look_up_all(["node1", "node1", "unknown", "node7"], limit_s=2.0) == {
        "node1": ("node1's address",),
        "unknown": (),
    }
    hosts = parse_hosts("".join(f"n{rank}:5670\n" for rank in range(100)), "hosts.txt")
    machine = LocalMachine("node7", look_up=cache(partial(look_up_all, limit_s=2.0)))
    for _ in range(3):  # names are looked up once
        assert not any(machine.own_addresses(hosts).values())
    silent()
    advice = "within 2 s. Check the DNS server, or list the nodes by IP address."
    assert caplog.messages == [f"can't resolve node7 {advice}", f"can't resolve n0, n1, n2, n3 and 96 more {advice}"]
