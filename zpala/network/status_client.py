"""The client of ``zpala status`` and ``zpala stop``, which talks to nodes over their own ports."""

from __future__ import annotations

import errno
import socket
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from enum import StrEnum

import zmq

from zpala.gossip import codec
from zpala.gossip.hosts import Host, HostList
from zpala.gossip.membership import Phase
from zpala.gossip.messages import Query, Reject, Status, Stop
from zpala.network import dns, sockets
from zpala.network.authentication import explain_failure
from zpala.network.keys import SecretKey

THREADS = 32
PROBE_S = 0.2  # time without a connection before the port is probed
CONNECT_S = 2.0
ANSWER_S = 3.0


class NoAnswer(StrEnum):
    """The reason why a node didn't send its status."""

    NO_KEY = "no key"
    UNKNOWN_NAME = "unknown name"
    UNREACHABLE = "unreachable"
    PORT_CLOSED = "port closed"
    SILENT = "no answer"  # the port is open, but the node doesn't answer
    KEY_REJECTED = "key rejected"
    KEY_MISMATCH = "key mismatch"
    OTHER_VERSION = "other version"
    REJECTED = "rejected"


@dataclass(frozen=True, slots=True)
class Answer:
    """One node's reply to ``zpala status`` or ``zpala stop``, or the reason why there is none."""

    host: Host
    status: Status | None = None
    round_trip_s: float = 0.0
    problem: NoAnswer | None = None  # the reason why ``status`` is None
    advice: str = ""  # explains the problem, and says what to do


def ask(hosts: HostList, keys: Sequence[SecretKey] = ()) -> list[Answer]:
    """Asks all nodes in parallel for their status, with one of this machine's secret ``keys``."""
    key = key_among(hosts, keys)
    with ThreadPoolExecutor(min(THREADS, len(hosts))) as pool:
        return list(pool.map(lambda host: ask_node(host, key), hosts))


def key_among(hosts: HostList, keys: Sequence[SecretKey]) -> SecretKey | None:
    """Returns the first of ``keys`` that belongs to one of the nodes, or None."""
    return next((key for key in keys if any(host.key == key.public for host in hosts)), None)


def ask_node(host: Host, key: SecretKey | None, answer_s: float = ANSWER_S, *, stop: bytes | None = None) -> Answer:
    """Returns one node's status, or the reason why none of its addresses gave one.

    It waits ``answer_s`` seconds at each address. ``stop`` is the id of a run whose node shall
    stop, or empty for any run: the node answers first, and then ends as after SIGTERM.
    """
    if host.key is not None and key is None:
        advice = "no secret key of a line in hosts.txt; give --key, or run this on a node's machine"
        return Answer(host, problem=NoAnswer.NO_KEY, advice=advice)
    if not (addresses := _addresses_of(host)):
        advice = f"the name {host.address} has no address; check hosts.txt and the DNS server"
        return Answer(host, problem=NoAnswer.UNKNOWN_NAME, advice=advice)
    question = codec.encode(Query() if stop is None else Stop(node=host.name, run=stop))
    failures = []
    for address in addresses:
        endpoint = sockets.endpoint(address, host.port)
        context: sockets.Context = zmq.Context.instance()
        dealer = sockets.dealer_socket(context, endpoint, 0, CONNECT_S, key, host.key)
        with closing(dealer):
            answer = _converse(host, address, question, dealer, answer_s, keyed=key is not None)
        if answer.status is not None:
            return answer
        failures.append(answer)
    # Report the most informative failure. A program that listens tells more than a closed port, and
    # a closed port more than an unreachable address.
    return min(
        failures, key=lambda answer: (answer.problem is NoAnswer.UNREACHABLE, answer.problem is NoAnswer.PORT_CLOSED)
    )


def _converse(
    host: Host, address: str, question: bytes, dealer: sockets.NetworkSocket, answer_s: float, *, keyed: bool
) -> Answer:
    """Sends ``question`` to one address of the node, and waits for the answer or a problem."""
    asked_at: float | None = None
    advice = "the node is starting or hangs, or another program has its port; read its log.txt"
    silence = Answer(host, problem=NoAnswer.SILENT, advice=advice)
    probe_at = time.monotonic() + PROBE_S
    deadline = probe_at + answer_s
    while (now := time.monotonic()) < deadline:
        if asked_at is None and sockets.try_to_send(dealer.socket, [question]):
            asked_at = now
        if asked_at is None and now > probe_at:
            if (problem := _probe(host, address)) is not None:
                return problem
            probe_at = deadline
        if dealer.socket.poll(20):
            try:
                message = codec.decode_down(dealer.socket.recv())
            except codec.ProtocolError as error:
                return Answer(host, problem=NoAnswer.OTHER_VERSION, advice=error.detail)
            if isinstance(message, Status):
                if message.condition.phase not in set(Phase):
                    advice = f"its phase {message.condition.phase!r} is unknown here"
                    return Answer(host, problem=NoAnswer.OTHER_VERSION, advice=advice)
                return Answer(host, message, time.monotonic() - (asked_at or now))
            if isinstance(message, Reject):
                rejection = NoAnswer.OTHER_VERSION if "version" in message.mine else NoAnswer.REJECTED
                return Answer(host, problem=rejection, advice=message.mine)
        for event, value in dealer.failed_handshakes():
            if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
                advice = "its copy of hosts.txt doesn't contain this machine's public key"
                return Answer(host, problem=NoAnswer.KEY_REJECTED, advice=advice)
            if event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
                return Answer(host, problem=NoAnswer.KEY_MISMATCH, advice=explain_failure(value, keyed))
            # EAGAIN is a timeout, which is normal: a starting node listens before it answers.
            if asked_at is None and keyed and value != errno.EAGAIN:
                advice = "its key is not that of its line in hosts.txt; check the line"
                silence = Answer(host, problem=NoAnswer.KEY_MISMATCH, advice=advice)
    return silence


def is_closed(host: Host) -> bool:
    """Returns whether an address of the node refuses TCP connections, and none accepts them."""
    answers = [_probe(host, address) for address in _addresses_of(host)]
    return None not in answers and any(
        answer is not None and answer.problem is NoAnswer.PORT_CLOSED for answer in answers
    )


def _addresses_of(host: Host) -> tuple[str, ...]:
    try:
        return dns.look_up(host.address).result(dns.LIMIT_S)
    except (OSError, UnicodeError, TimeoutError):
        return ()


def _probe(host: Host, address: str) -> Answer | None:
    """Tries a plain TCP connection to the node's port. Returns the problem, or None if it works.

    Use it only for silent nodes, because a node counts the attempt as a failed handshake.
    """
    try:
        socket.create_connection((address, host.port), CONNECT_S).close()
    except ConnectionRefusedError:
        advice = f"no program listens on port {host.port}; start the node, then read its log.txt"
        return Answer(host, problem=NoAnswer.PORT_CLOSED, advice=advice)
    except OSError:
        advice = f"{address}:{host.port} does not answer; check the machine and its firewall"
        return Answer(host, problem=NoAnswer.UNREACHABLE, advice=advice)
    return None
