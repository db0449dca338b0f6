"""The client of ``zpala status`` and ``zpala stop``, which talks to nodes over their own ports."""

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
from zpala.gossip.messages import Reject, Status, StatusQuery, StopNodeRequest
from zpala.gossip.phases import Phase
from zpala.transport import dns, sockets
from zpala.transport.authentication import advice_on_hangups, explain_failure
from zpala.transport.keys import SecretKey
from zpala.transport.links import REFUSALS
from zpala.transport.token import Credential

THREADS = 32
PROBE_S = 0.2  # time without a connection before the port is probed
CONNECT_S = 2.0
ANSWER_S = 3.0
ZMTP_SIGNATURE = b"\xff"  # ZeroMQ sends this byte first on every connection that it accepts.
NOT_RUNNING_ADVICE = "read the node's log.txt if it has ended, or start it"


class NoReplyReason(StrEnum):
    """The reason why a node didn't send its status."""

    NO_KEY = "no key"
    UNKNOWN_NAME = "unknown name"
    UNREACHABLE = "unreachable"
    PORT_CLOSED = "port closed"
    OTHER_PROGRAM = "other program"
    SILENT = "no answer"  # The port is open, but nothing answers.
    KEY_REJECTED = "key rejected"
    KEY_MISMATCH = "key mismatch"
    OTHER_VERSION = "other version"
    REJECTED = "rejected"


@dataclass(frozen=True, slots=True)
class StatusReply:
    """One node's reply to ``zpala status`` or ``zpala stop``, or the reason why there is none."""

    status: Status | None = None
    round_trip_s: float = 0.0
    problem: NoReplyReason | None = None  # the reason why ``status`` is None
    advice: str = ""  # explains the problem, and says what to do

    @property
    def is_absent(self) -> bool:
        """Whether a probe has proved that no node listens on the port. A timeout doesn't prove that."""
        return self.problem in (NoReplyReason.PORT_CLOSED, NoReplyReason.OTHER_PROGRAM)


def ask(hosts: Sequence[Host], key: Credential | None) -> list[StatusReply]:
    """Asks the nodes ``hosts`` in parallel for their status."""
    with ThreadPoolExecutor(min(THREADS, len(hosts))) as pool:
        return list(pool.map(lambda host: ask_node(host, key), hosts))


def key_among(hosts: HostList, keys: Sequence[SecretKey]) -> SecretKey | None:
    """Returns the first of ``keys`` that belongs to one of the nodes, or None."""
    return next((key for key in keys if any(host.key == key.public for host in hosts)), None)


def ask_node(
    host: Host, key: Credential | None, answer_s: float = ANSWER_S, *, stop: bytes | None = None
) -> StatusReply:
    """Returns one node's status, or the reason why none of its addresses gave one.

    It waits ``answer_s`` seconds at each address. With ``stop``, the node answers and then ends as after SIGTERM.
    ``stop`` is the id of the run that the node must belong to, or empty for any run.
    """
    if host.key is not None and key is None:
        advice = "this machine has no secret key of a node; give --key, or run this on a node's machine"
        return StatusReply(problem=NoReplyReason.NO_KEY, advice=advice)
    if not (addresses := _addresses_of(host)):
        return _unresolved(host)
    question = codec.encode(StatusQuery() if stop is None else StopNodeRequest(node=host.name, run=stop))
    failures = []
    for address in addresses:
        endpoint = sockets.endpoint(address, host.port)
        context: sockets.Context = zmq.Context.instance()
        dealer = sockets.dealer_socket(context, endpoint, 0, CONNECT_S, key, host.key)
        with closing(dealer):
            answer = _converse(host, address, question, dealer, answer_s, key)
        if answer.status is not None:
            return answer
        failures.append(answer)
    return _most_informative(failures)


def _most_informative(failures: Sequence[StatusReply]) -> StatusReply:
    """Picks the failure to report. An address that may have a node comes first, and an unreachable one last."""
    return min(failures, key=lambda answer: (answer.problem is NoReplyReason.UNREACHABLE, answer.is_absent))


def _unresolved(host: Host) -> StatusReply:
    advice = f"this machine can't resolve {host.address}; check the name and the DNS server"
    return StatusReply(problem=NoReplyReason.UNKNOWN_NAME, advice=advice)


def _converse(
    host: Host, address: str, question: bytes, dealer: sockets.MonitoredSocket, answer_s: float, key: Credential | None
) -> StatusReply:
    """Sends ``question`` to one address of the node, and waits for the answer or a problem."""
    asked_at: float | None = None
    refusals = 0
    advice = (
        "its port is open but silent; the node may be starting, ending or hanging, "
        "or another program may have the port; read its log.txt"
    )
    silence = StatusReply(problem=NoReplyReason.SILENT, advice=advice)
    probe_at = time.monotonic() + PROBE_S
    deadline = probe_at + answer_s
    while (now := time.monotonic()) < deadline:
        if asked_at is None and sockets.try_to_send(dealer.socket, [question]):
            asked_at = now
        if asked_at is None and now > probe_at:
            if (problem := _probe(host, address, deadline - now)) is not None:
                return problem
            probe_at = deadline
        if dealer.socket.poll(20):
            try:
                message = codec.decode_down(dealer.socket.recv())
            except codec.ProtocolError as error:
                other_version = StatusReply(problem=NoReplyReason.OTHER_VERSION, advice=error.detail)
                return _probe(host, address, answer_s) or other_version
            if isinstance(message, Status):
                if message.reported_state.phase not in set(Phase):
                    advice = f"its phase {message.reported_state.phase!r} is unknown here"
                    return StatusReply(problem=NoReplyReason.OTHER_VERSION, advice=advice)
                return StatusReply(message, time.monotonic() - (asked_at or now))
            if isinstance(message, Reject):
                rejection = NoReplyReason.OTHER_VERSION if message.field == "version" else NoReplyReason.REJECTED
                return StatusReply(problem=rejection, advice=message.mine)
        for event, value in dealer.failed_handshakes():
            if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
                advice = "its copy of hosts.txt doesn't contain this machine's public key"
                return StatusReply(problem=NoReplyReason.KEY_REJECTED, advice=advice)
            if event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
                return StatusReply(problem=NoReplyReason.KEY_MISMATCH, advice=explain_failure(value, key))
            # EAGAIN is a timeout, which is normal: a starting node listens before it answers.
            if asked_at is None and value != errno.EAGAIN:
                refusals += 1
        if asked_at is None and refusals >= REFUSALS:
            # A port forwarder without a node behind it hangs up, too.
            advice = f"it breaks off the handshake; check {advice_on_hangups(key)}"
            return _probe(host, address, answer_s) or StatusReply(problem=NoReplyReason.KEY_MISMATCH, advice=advice)
    if asked_at is None:
        return silence
    # ZeroMQ mistakes any program's first bytes for an old version of its protocol, so a successful send doesn't prove
    # that a node is listening.
    return _probe(host, address, answer_s) or silence


def probe(host: Host) -> StatusReply | None:
    """Returns why the node's port has no node or can't be reached, or None if a node may be behind it.

    If a node sends ZeroMQ's greeting, the probe stays connected for ``PROBE_S`` seconds, or until that node closes its
    sockets. So a caller that probes in a loop is connected nearly all the time.
    """
    answers = [_probe(host, address, ANSWER_S, lingers=True) for address in _addresses_of(host)]
    if not answers:
        return _unresolved(host)
    failures = [answer for answer in answers if answer is not None]
    return _most_informative(failures) if len(failures) == len(answers) else None


def _addresses_of(host: Host) -> tuple[str, ...]:
    try:
        return dns.look_up(host.address).result(dns.LIMIT_S)
    except OSError, UnicodeError, TimeoutError:
        return ()


def _probe(host: Host, address: str, wait_s: float, *, lingers: bool = False) -> StatusReply | None:
    """Connects to the node's port, and waits ``wait_s`` seconds for the first byte. Returns the problem, or None.

    An accepted connection doesn't prove that a node runs, because a port forwarder accepts before it connects onwards.
    A node sends ZeroMQ's greeting, or is silent while it starts or ends. It never closes the connection first.

    Use this only for silent nodes, because a node counts the attempt as a failed handshake.
    """
    try:
        with socket.create_connection((address, host.port), CONNECT_S) as connection:
            first_byte = _first_byte(connection, wait_s)
            if lingers and first_byte == ZMTP_SIGNATURE:
                connection.settimeout(PROBE_S)
                with suppress(OSError), connection.makefile("rb") as stream:
                    stream.read(64)  # ZeroMQ sends its whole greeting of 64 bytes only after it has received one.
    except ConnectionRefusedError:
        advice = f"no program listens on port {host.port}; {NOT_RUNNING_ADVICE}"
        return StatusReply(problem=NoReplyReason.PORT_CLOSED, advice=advice)
    except ConnectionResetError:
        first_byte = b""
    except OSError as error:
        advice = f"can't connect to {host.host_port} ({error.strerror or error}); check the machine and its firewall"
        return StatusReply(problem=NoReplyReason.UNREACHABLE, advice=advice)
    if first_byte in (None, ZMTP_SIGNATURE):
        return None
    if first_byte:
        advice = f"the program on port {host.port} doesn't speak ZeroMQ, so it is no node"
        return StatusReply(problem=NoReplyReason.OTHER_PROGRAM, advice=advice)
    evidence = f"port {host.port} hangs up without an answer, as a port forwarder does if it reaches no node"
    return StatusReply(problem=NoReplyReason.PORT_CLOSED, advice=f"{evidence}; {NOT_RUNNING_ADVICE}")


def _first_byte(connection: socket.socket, wait_s: float) -> bytes | None:
    """Returns the first byte that arrives, b"" if the other side hangs up, or None after ``wait_s`` seconds."""
    connection.settimeout(wait_s)
    try:
        return connection.recv(1)
    except TimeoutError:
        return None
