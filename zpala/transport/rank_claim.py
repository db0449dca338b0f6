"""Finds this process's rank in hosts.txt, and reserves it by listening on that node's port.

The kernel allows only one listener per port, so processes that start at the same instant get
different ranks. The proxy takes over the listening socket, so the port is never free in between.
"""

import errno
import ipaddress
import random
import socket
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import cache

from zpala.errors import ConfigError, NetworkError, SecurityError, list_names
from zpala.gossip.hosts import Host, HostList, check_interface, labels_of, parse_port
from zpala.transport import sockets
from zpala.transport.dns import is_numeric, look_up_all
from zpala.transport.keys import SecretKey
from zpala.transport.token import ADVICE, Credential, Token

PORTS = range(20_000, 32_000)  # below the ports that the kernel uses for outgoing connections
PRIVILEGED_PORTS = 1024  # Only root may listen on lower ports.
WILDCARD = "*"

_Candidate = tuple[Host, str]  # a node that this process could be, and the address to listen on


class PortInUse(NetworkError):
    """This process can't become a node: every port that hosts.txt offers to it is in use."""


@dataclass(frozen=True, slots=True)
class RankClaim:
    """The line of hosts.txt that this process has reserved, by listening on its port."""

    rank: int
    listener: socket.socket
    key: Credential | None = None  # None if the connections are not encrypted
    # Of two processes with one rank, the later claim wins, even if the other process is slower to start.
    incarnation: int = field(default_factory=time.time_ns)

    def close(self) -> None:
        """Closes the listening socket. This frees the port, unless ZeroMQ has taken it over."""
        self.listener.close()


def is_own_address(address: str) -> bool:
    """Returns whether a numeric address belongs to this machine, by binding a socket to it."""
    try:
        family, _, _, _, target = socket.getaddrinfo(address, 0, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)[0]
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind(target)
    except OSError:
        return False
    return True


@dataclass(frozen=True, slots=True)
class LocalMachine:
    """This machine's name, and functions to recognise its addresses. Tests pass a fake machine."""

    hostname: str = field(default_factory=socket.gethostname)
    is_own: Callable[[str], bool] = is_own_address
    look_up: Callable[[tuple[str, ...]], dict[str, tuple[str, ...]]] = field(default_factory=lambda: cache(look_up_all))

    def own_addresses(self, hosts: HostList) -> dict[Host, list[str]]:
        """Maps each node to its IP addresses on this machine; nodes elsewhere get an empty list."""
        addresses = self.look_up(tuple(host.address for host in hosts))
        return {
            host: [address for address in addresses.get(host.address, ()) if self.is_own(address)] for host in hosts
        }


def claim_rank(
    hosts: HostList,
    *,
    name: str | None = None,
    listen: str | None = None,
    insecure: bool = False,
    keys: Sequence[SecretKey] = (),
    token: Token | None = None,
    machine: LocalMachine | None = None,
    resumed: Collection[str] = (),
) -> RankClaim:
    """Finds this process's line in hosts.txt, and reserves it by listening on its port.

    It takes the first line with an address of this machine and an unused port. If no address
    matches, it looks for the machine's own name. Lines whose names are in ``resumed`` come first,
    because this process has their checkpoints. If the lines have keys, only those count whose
    secret key is among ``keys``; otherwise ``token`` secures the connections. ``name``, ``listen``
    and ``insecure`` are the options of ``zpala node``.

    Raises PortInUse if the ports of all possible lines are in use, and SecurityError if the secret
    key is missing or other machines could connect without a token or keys.
    """
    machine = machine or LocalMachine()
    if name is not None:
        candidates = [_named(hosts, name, machine)]
    else:
        candidates = _nodes_on_this_machine(hosts, machine)
    if listen is not None:
        candidates = [_apply_listen_option(candidates, listen)]
    if hosts.keyed:
        candidates = _keep_nodes_with_secret_key(candidates, keys)
    for host, address in candidates:
        if not hosts.keyed and token is None and not insecure and not _is_loopback(address):
            where = "all addresses of this machine" if address == WILDCARD else address
            raise SecurityError(
                f"line {host.source_line} of the hosts file ({host.host_port}) accepts connections "
                f"from other machines ({where}, port {host.port}), but there is no token, so anyone could "
                f"join the run. {ADVICE}. Or, in a network that you trust, use --insecure. "
                "To try it on one machine, use 127.0.0.1."
            )
    for host, address in sorted(candidates, key=lambda candidate: candidate[0].name not in resumed):
        if (listener := _listen(host, address)) is not None:
            secret_key = next((key for key in keys if key.public == host.key), None)
            return RankClaim(host.rank, listener, secret_key if hosts.keyed else token)
    used = "; ".join(f"line {host.source_line} ({host.name}, port {host.port})" for host, _ in candidates)
    raise PortInUse(
        f"all lines of the hosts file for this node are in use: {used}. Stop the node or program "
        "that uses the port ('ss -ltnp' shows it), or add a line for another node."
    )


def _named(hosts: HostList, name: str, machine: LocalMachine) -> _Candidate:
    for host in hosts:
        if name in (host.name, host.host_port):
            return host, _listening_address(host, machine.own_addresses(hosts)[host], machine)
    raise ConfigError(f"the hosts file has no node {name!r}. It has: {labels_of(hosts.hosts)}.")


def _nodes_on_this_machine(hosts: HostList, machine: LocalMachine) -> list[_Candidate]:
    """Returns this machine's nodes. There may be several only if all have one address, or loopback addresses."""
    local_addresses = machine.own_addresses(hosts)
    matching = [host for host in hosts if local_addresses[host]]
    if not matching:
        matching = [host for host in hosts if _is_own_name(host.address, machine.hostname)]
    if not matching:
        raise _no_line_error(hosts, machine)
    candidates = [(host, _listening_address(host, local_addresses[host], machine)) for host in matching]
    has_several_addresses = len({host.address for host in matching}) > 1
    if has_several_addresses and not all(_is_loopback(address) for _, address in candidates):
        raise NetworkError(
            f"{len(candidates)} lines of the hosts file belong to this machine: "
            f"{labels_of(matching)}. Choose one with --name."
        )
    return candidates


def _no_line_error(hosts: HostList, machine: LocalMachine) -> NetworkError:
    """Returns the error for a machine that matches no line of hosts.txt. Unresolved names are reported separately."""
    addresses = machine.look_up(tuple(host.address for host in hosts))
    findings = []
    if tested := [host for host in hosts if addresses.get(host.address)]:
        findings.append(f"it can't listen on the address of {labels_of(tested)}")
    if unknown := [host.address for host in hosts if not addresses.get(host.address)]:
        findings.append(f"{list_names(unknown)} could not be resolved")
    advice = "Add a line with an address that the others can connect to, or choose a line with --name."
    if any(_is_link_local(address) for host in hosts for address in (host.address, *addresses.get(host.address, ()))):
        advice += (
            " Write each link-local address as [fe80::1%INTERFACE], with the name of this machine's "
            "network interface to that link ('ip address' lists the interfaces)."
        )
    return NetworkError(
        f"found no line for this machine ({machine.hostname}) in the hosts file: {'; '.join(findings)}. {advice}"
    )


def _keep_nodes_with_secret_key(candidates: list[_Candidate], keys: Sequence[SecretKey]) -> list[_Candidate]:
    public_keys = {key.public for key in keys}
    usable = [(host, address) for host, address in candidates if host.key in public_keys]
    if usable:
        return usable
    if any(key.secret.hex() == host.key for host, _ in candidates for key in keys):
        raise SecurityError(
            f"line {candidates[0][0].source_line} of the hosts file contains this node's secret "
            "key instead of its public key. It is not secret any more: delete its file, "
            "run 'zpala keys new' and put the public key that it prints on the line."
        )
    wanted = "; ".join(
        f"line {host.source_line} of the hosts file ({host.name}) has the public key {host.key}"
        for host, _ in candidates[:4]
    )
    if not keys:
        raise SecurityError(
            f"{wanted}, but this node has no secret key. Run 'zpala keys new' and put the public "
            "key that it prints on the line, in every copy of the file. "
            "Or name the secret key with --key."
        )
    ours = "; ".join(f"the secret key in {key.path} belongs to {key.public}" for key in keys[:4])
    raise SecurityError(
        f"{wanted}, but {ours}. Put this node's public key on its line, in every copy of the file, "
        "or name the right secret key with --key."
    )


def _listening_address(host: Host, local_addresses: list[str], machine: LocalMachine) -> str:
    """Returns the address on which the node ``host`` listens: a loopback address, or "*" for all.

    ``local_addresses`` are the node's IP addresses on this machine. If all are loopback addresses,
    the first one is chosen. A node listed under the machine's own name always gets "*", although
    /etc/hosts may map that name to 127.0.1.1.
    """
    only_loopback = bool(local_addresses) and all(map(_is_loopback, local_addresses))
    if only_loopback and not _is_own_name(host.address, machine.hostname):
        return local_addresses[0]
    return WILDCARD


def _apply_listen_option(candidates: list[_Candidate], listen: str) -> _Candidate:
    """Applies ``--listen``: its port selects one candidate line of hosts.txt, and overrides that line's port."""
    address, port = _parse_listen(listen)
    hosts = [host for host, _ in candidates]
    chosen = [host for host in hosts if host.port == port] or hosts
    if len(chosen) > 1:
        raise NetworkError(f"--listen {listen} matches {labels_of(chosen)}. Choose one with --name.")
    return replace(chosen[0], port=port or chosen[0].port), address


def _parse_listen(listen: str) -> tuple[str, int | None]:
    """Splits ``--listen`` into an IP address or "*", and a port or None."""
    host = listen
    port = None
    if not is_numeric(listen.strip("[]")) and ":" in listen:
        host, _, digits = listen.rpartition(":")
        try:
            port = parse_port(digits)
        except ConfigError as error:
            raise ConfigError(f"--listen {listen}: {error}") from None
    host = "127.0.0.1" if host == "localhost" else host.strip("[]")
    if host in ("", WILDCARD) or (is_numeric(host) and ipaddress.ip_address(host).is_unspecified):
        return WILDCARD, port
    if not is_numeric(host):
        raise ConfigError(
            f"--listen {listen}: {host!r} is not an IP address. Write one of this machine's, or * for all of them."
        )
    try:
        check_interface(host)
    except ConfigError as error:
        raise ConfigError(f"--listen {listen}: {error}") from None
    return host, port


def _listen(host: Host, address: str) -> socket.socket | None:
    """Returns a socket that listens on the node's port, or None if the port is in use."""
    where = f"line {host.source_line} of the hosts file ({host.name}): port {host.port}"
    try:
        return sockets.listening_socket(address, host.port)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            return None
        if error.errno == errno.EACCES and host.port < PRIVILEGED_PORTS:
            raise NetworkError(f"this user may not use {where}. Use a port above 1023.") from None
        raise ConfigError(
            f"{where} can't listen on {address} ({error.strerror}). 'ip address' lists this machine's addresses."
        ) from None


def _is_own_name(host: str, hostname: str) -> bool:
    """Returns whether ``host`` names the machine ``hostname``.

    If one of the two names has no domain, only the parts before the first dot are compared.
    """
    host = host.lower()
    hostname = hostname.lower()
    short_host = host.split(".")[0]
    if is_numeric(host) or short_host == "localhost":
        return False
    if "." in host and "." in hostname:
        return host == hostname
    return short_host == hostname.split(".")[0]


def _is_loopback(address: str) -> bool:
    return is_numeric(address) and ipaddress.ip_address(address).is_loopback


def _is_link_local(address: str) -> bool:
    """Returns whether ``address`` is an IPv6 address that works only together with an interface."""
    return is_numeric(address) and ":" in address and ipaddress.ip_address(address).is_link_local


def is_port_taken(listen: str | None, probe_port: int | None) -> bool:
    """Returns whether another program has a fixed port of a node: that of ``--listen``, or ``node.probe_port``."""
    address, listen_port = _parse_listen(listen or WILDCARD)
    for port in filter(None, (listen_port, probe_port)):
        try:
            sockets.listening_socket(address, port).close()
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return True
    return False


def listen_anywhere(listen: str | None) -> tuple[socket.socket, list[str]]:
    """Listens on a free port, and returns the socket with the addresses at which peers may find it.

    ``listen`` is the value of ``--listen``, which may fix the address and the port. Raises
    NetworkError if that can't be used.
    """
    address, port = _parse_listen(listen or WILDCARD)
    try:
        listener = sockets.listening_socket(address, port or 0)
    except OSError as error:
        raise NetworkError(
            f"--listen {listen}: can't listen there ({error.strerror}). Leave out the port, or "
            "name another address of this machine."
        ) from None
    if address != WILDCARD:
        return listener, [address]
    import psutil

    running = {name for name, interface in psutil.net_if_stats().items() if interface.isup}
    own = [
        ipaddress.ip_address(entry.address)
        for name, entries in psutil.net_if_addrs().items()
        for entry in entries
        if name.partition(":")[0] in running and entry.family in (socket.AF_INET, listener.family)
    ]
    routable = [str(ip) for ip in own if not (ip.is_loopback or ip.is_link_local)]
    return listener, routable or ["127.0.0.1"]


@contextmanager
def reserved_ports(count: int) -> Iterator[list[int]]:
    """Yields ``count`` free TCP ports of 127.0.0.1, which no other call on this machine yields until the block ends.

    Nobody listens on a node's port while it starts or restarts. So the UDP port of the same number serves as a lock.
    """
    ports: list[int] = []
    with ExitStack() as locks:
        for port in random.Random().sample(PORTS, len(PORTS)):
            lock = locks.enter_context(socket.socket(type=socket.SOCK_DGRAM))
            try:
                lock.bind(("127.0.0.1", port))
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
            except OSError:
                lock.close()
                continue
            ports.append(port)
            if len(ports) == count:
                yield ports
                return
    raise ConfigError(
        f"no {count} free ports between {PORTS.start} and {PORTS.stop - 1} on this machine. Start fewer nodes (-n)."
    )
