"""Asks running nodes for their state, or to stop, over their own port. For ``zpala status`` and ``zpala stop``."""

from __future__ import annotations

import errno
import socket
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from enum import StrEnum

import zmq

from zpala.gossip import codec
from zpala.gossip.hosts import Host, HostList
from zpala.gossip.membership import Phase
from zpala.gossip.messages import Query, Reject, Status, Stop
from zpala.network import sockets
from zpala.network.authentication import failed_handshakes, reason
from zpala.network.dns import look_up
from zpala.network.keys import SecretKey

THREADS = 32
PROBE_S = 0.2  # time without a connection before the port is probed
CONNECT_S = 2.0
ANSWER_S = 3.0
LOOKUP_S = 7.0


class NoAnswer(StrEnum):
    """Why a node didn't send its status."""

    NO_KEY = "no key"
    UNKNOWN_NAME = "unknown name"
    UNREACHABLE = "unreachable"
    PORT_CLOSED = "port closed"
    SILENT = "no answer"  # although its port is open
    KEY_REJECTED = "key rejected"
    KEY_MISMATCH = "key mismatch"
    OTHER_VERSION = "other version"
    REJECTED = "rejected"


@dataclass(frozen=True, slots=True)
class Answer:
    """The answer of one node. ``round_trip_s``: seconds between request and answer.

    ``status`` is None without an answer; then ``problem`` and ``advice`` explain why.
    """

    host: Host
    status: Status | None = None
    round_trip_s: float = 0.0
    problem: NoAnswer | None = None
    advice: str = ""


def ask(
    hosts: HostList,
    keys: Sequence[SecretKey] = (),
    answer_s: float = ANSWER_S,
    *,
    stop: bytes | None = None,
) -> list[Answer]:
    """Asks ``THREADS`` nodes at a time, each for at most about 7 seconds and ``answer_s`` per address of its name.

    Args:
        keys: the secret keys of this machine.
        stop: the nodes of this run (its nonce; empty: of any run) end, each as after SIGTERM. They answer first.
    """
    own = next((key for key in keys if any(host.key == key.public for host in hosts)), None)
    context: sockets.Context = zmq.Context()
    try:
        with ThreadPoolExecutor(min(THREADS, len(hosts))) as pool:
            return list(pool.map(lambda host: _ask(context, host, own, answer_s, stop=stop), hosts))
    finally:
        context.destroy()


def _ask(
    context: sockets.Context,
    host: Host,
    key: SecretKey | None,
    answer_s: float,
    *,
    stop: bytes | None,
) -> Answer:
    if host.key is not None and key is None:
        advice = "no secret key of a line in hosts.txt; give --key, or run this on a node's machine"
        return Answer(host, problem=NoAnswer.NO_KEY, advice=advice)
    try:
        addresses = look_up(host.address).result(LOOKUP_S)
    except (OSError, UnicodeError, TimeoutError):
        advice = f"the name {host.address} has no address; check hosts.txt and the DNS server"
        return Answer(host, problem=NoAnswer.UNKNOWN_NAME, advice=advice)
    question = codec.encode(Query() if stop is None else Stop(node=host.name, run=stop))
    failures = []
    for address in addresses:
        answer = _ask_at(context, host, address, key, question, answer_s)
        if answer.status is not None:
            return answer
        failures.append(answer)
    # A program that listens on one address tells more than a closed port, and a closed port more than an address out of reach.
    return min(
        failures,
        key=lambda answer: (
            answer.problem is NoAnswer.UNREACHABLE,
            answer.problem is NoAnswer.PORT_CLOSED,
        ),
    )


def _ask_at(
    context: sockets.Context,
    host: Host,
    address: str,
    key: SecretKey | None,
    question: bytes,
    answer_s: float,
) -> Answer:
    """Asks the node at one of its addresses."""
    place = sockets.monitor_address()
    with (
        closing(
            sockets.dealer_socket(
                context, sockets.endpoint(address, host.port), 0, CONNECT_S, key, host.key, place
            )
        ) as dealer,
        closing(sockets.monitor_socket(context, place)) as monitor,
    ):
        try:
            return _converse(
                host, address, question, dealer, monitor, answer_s, keyed=key is not None
            )
        finally:
            dealer.disable_monitor()


def _converse(
    host: Host,
    address: str,
    question: bytes,
    dealer: sockets.Socket,
    monitor: sockets.Socket,
    answer_s: float,
    *,
    keyed: bool,
) -> Answer:
    """Sends the question as soon as there is a connection."""
    asked_at: float | None = None
    advice = "the node is starting or hangs, or another program has its port; read its log.txt"
    silence = Answer(host, problem=NoAnswer.SILENT, advice=advice)
    probe_at = time.monotonic() + PROBE_S
    deadline = probe_at + answer_s
    while (now := time.monotonic()) < deadline:
        if asked_at is None and sockets.try_to_send(dealer, [question]):
            asked_at = now
        if asked_at is None and now > probe_at:
            if (problem := _probe(host, address)) is not None:
                return problem
            probe_at = deadline
        if dealer.poll(20):
            try:
                message = codec.decode_down(dealer.recv())
            except codec.ProtocolError as error:
                return Answer(host, problem=NoAnswer.OTHER_VERSION, advice=error.detail)
            if isinstance(message, Status):
                if message.condition.phase not in set(Phase):
                    return Answer(
                        host,
                        problem=NoAnswer.OTHER_VERSION,
                        advice=f"its phase {message.condition.phase!r} is unknown here",
                    )
                return Answer(host, message, time.monotonic() - (asked_at or now))
            if isinstance(message, Reject):
                rejection = (
                    NoAnswer.OTHER_VERSION if "version" in message.mine else NoAnswer.REJECTED
                )
                return Answer(host, problem=rejection, advice=message.mine)
        with suppress(zmq.Again):
            for event, value in failed_handshakes(monitor):
                if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
                    advice = "its copy of hosts.txt doesn't contain this machine's public key"
                    return Answer(host, problem=NoAnswer.KEY_REJECTED, advice=advice)
                if event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
                    return Answer(host, problem=NoAnswer.KEY_MISMATCH, advice=reason(value, keyed))
                # a timeout: a node that starts listens before it answers
                if asked_at is None and keyed and value != errno.EAGAIN:
                    advice = "its key is not that of its line in hosts.txt; check the line"
                    silence = Answer(host, problem=NoAnswer.KEY_MISMATCH, advice=advice)
    return silence


def wait_until_closed(hosts: Sequence[Host], limit_s: float) -> list[bool]:
    """Waits until the ports of ``hosts`` are closed, for at most ``limit_s`` seconds. Returns whether each one is."""
    deadline = time.monotonic() + limit_s

    def wait(host: Host) -> bool:
        try:
            addresses = look_up(host.address).result(LOOKUP_S)
        except (OSError, UnicodeError, TimeoutError):
            return False
        while not _is_closed(host, addresses):
            if time.monotonic() > deadline:
                return False
            time.sleep(PROBE_S)
        return True

    with ThreadPoolExecutor(THREADS) as pool:
        return list(pool.map(wait, hosts))


def _is_closed(host: Host, addresses: Sequence[str]) -> bool:
    """Whether the port of ``host`` refuses connections at one of its ``addresses``, and accepts them at none."""
    answers = [_probe(host, address) for address in addresses]
    return None not in answers and any(
        answer is not None and answer.problem is NoAnswer.PORT_CLOSED for answer in answers
    )


def _probe(host: Host, address: str) -> Answer | None:
    """The problem of a port; None if it accepts connections. Only for silent nodes, because a node counts this as a failed handshake."""
    try:
        socket.create_connection((address, host.port), CONNECT_S).close()
    except ConnectionRefusedError:
        advice = f"no program listens on port {host.port}; start the node, then read its log.txt"
        return Answer(host, problem=NoAnswer.PORT_CLOSED, advice=advice)
    except OSError:
        advice = f"{address}:{host.port} does not answer; check the machine and its firewall"
        return Answer(host, problem=NoAnswer.UNREACHABLE, advice=advice)
    return None
