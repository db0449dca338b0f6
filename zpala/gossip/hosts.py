"""Parses hosts.txt, which has one ``[name] [user@]host:port [options] [key]`` per line.

A line with a range of ports, such as ``oak:5670-5677``, counts as one line for each port.

This module reads no files and resolves no names. A node's position in the file, from 0, is its rank
in the topology and in messages, so all copies of the file must have the same order. During a run,
nodes can be appended; when two nodes connect, they compare the part that both copies have. A node
is identified by its name and key, so its address may change. Either all nodes have a public key, or
none has.
"""

import hashlib
import ipaddress
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

from zpala.errors import ConfigError, list_names

NODES_MAX = 2**16
RANGE_MAX = 256  # ports in one range; a longer one is a typing error
NODE_ENVS_MAX = 500  # The largest value of the option ``envs=N``.
DIGEST_BYTES = 16
LOOPBACK = ("127.0.0.1", "::1")
_COMMENT = re.compile(r"(?:^|\s)#.*")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_LABEL = re.compile(r"[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?")
_USER = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._@-]*")
_OPTIONS = ("envs", "python")
_SYNTAX = "[name] [user@]host:port [envs=N] [python=PATH] [key]"
_KEY = re.compile(r"[0-9a-fA-F]{64}")
_AGREED = re.compile(r"([1-9][0-9]{0,4}) lines [0-9a-f]{32}")


@dataclass(frozen=True, slots=True)
class Host:
    """One node in hosts.txt."""

    rank: int
    name: str  # It is "host:port" if the line has no name.
    address: str  # a numeric address or a host name in canonical spelling; IPv6 has no brackets
    port: int
    key: str | None  # the public key as 64 lower-case hex digits
    source_line: int  # the line number in the file, from 1
    num_envs: int | None = None
    login: str = field(default="", compare=False)  # the line's ``[user@]host`` as written, for ssh
    python: str | None = None  # the interpreter with which ``zpala launch`` starts the node
    addresses: tuple[str, ...] = ()  # all numeric addresses that the node has announced in the rendezvous

    @property
    def host_port(self) -> str:
        if ":" in self.address:
            return f"[{self.address}]:{self.port}"
        return f"{self.address}:{self.port}"

    @property
    def line(self) -> str:
        """The node's line of hosts.txt, without its key, ssh user and Python interpreter."""
        line = self.name if self.name == self.host_port else f"{self.name} {self.host_port}"
        return line if self.num_envs is None else f"{line} envs={self.num_envs}"

    @property
    def label(self) -> str:
        """The name and address of the node, for log and error messages."""
        if self.name == self.host_port or not self.address:
            return self.name
        return f"{self.name} ({self.host_port})"

    @property
    def identity(self) -> str:
        """The string by which nodes recognise this node: its name and its key.

        A node without a name is recognised by its key, and a node with neither by its address.
        """
        unnamed = self.key is not None and self.name == self.host_port
        return f"{'-' if unnamed else self.name} {self.key or '-'}"


@dataclass(frozen=True, slots=True)
class HostList:
    """All nodes of a hosts.txt, or all that have registered in the run directory (the rendezvous)."""

    hosts: tuple[Host, ...]
    present: frozenset[int] | None = None  # the ranks that are running, according to the rendezvous; None for hosts.txt
    awaits_peer: bool = False  # An earlier node is training, so this one must not start alone.

    @property
    def is_rendezvous(self) -> bool:
        """Whether the list is from a rendezvous, where nodes come and go, each time with another address and key."""
        return self.present is not None

    def is_present(self, rank: int) -> bool:
        """Returns whether the rendezvous lists the node ``rank`` as running; always True with a hosts.txt."""
        return self.present is None or rank in self.present

    @property
    def keyed(self) -> bool:
        """Whether the nodes have public keys for authentication. Either all have one, or none."""
        return self.hosts[0].key is not None

    def agreed(self, count: int) -> str:
        """Returns a fingerprint of the first ``count`` hosts, which two nodes compare in the handshake."""
        canonical = "".join(f"{host.identity}\n" for host in self.hosts[:count])
        digest = hashlib.blake2b(canonical.encode(), digest_size=DIGEST_BYTES).hexdigest()
        return f"{count} lines {digest}"

    def discontinued(self, later: HostList, source: str) -> str | None:
        """Returns why the edited host list ``later``, from the file ``source``, is no valid extension, or None."""
        if self.is_rendezvous and len(later) >= len(self):
            return None
        for before, after in zip(self.hosts, later.hosts, strict=False):
            if before.identity != after.identity:
                if before.name != after.name:
                    change = f"was {before.name} and is now {after.name}"
                else:
                    change = f"({after.name}) has another key"
                text = f"{source}:{after.source_line}: rank {after.rank} {change}"
                break
        else:
            if len(later) >= len(self):
                return None
            missing = self.hosts[len(later)]
            text = (
                f"{source}:{later.hosts[-1].source_line}: the file has only {len(later)} of "
                f"{len(self)} nodes: "
                f"{missing.name}, previously on line {missing.source_line}, is missing"
            )
        return (
            f"{text}; during a run, only append nodes, or change addresses of nodes with a name "
            "or key: restore the old lines"
        )

    def __len__(self) -> int:
        return len(self.hosts)

    def __getitem__(self, rank: int) -> Host:
        return self.hosts[rank]

    def __iter__(self) -> Iterator[Host]:
        return iter(self.hosts)


def parse_hosts(text: str, source: str) -> HostList:
    """Parses the text of the file ``source``; raises ConfigError with the line of a mistake."""
    hosts: list[Host] = []
    seen: dict[tuple[str, str], Host] = {}
    for source_line, raw in enumerate(text.removeprefix("\ufeff").split("\n"), start=1):
        words = _COMMENT.sub("", raw).split()
        if not words:
            continue
        try:
            for host in _parse_line(words, len(hosts), source_line):
                _claim_unique_values(host, seen)
                if hosts and (hosts[0].key is None) != (host.key is None):
                    has, has_not = ("no key", "one") if host.key is None else ("a key", "none")
                    raise ConfigError(
                        f"{host.name} has {has}, and line {hosts[0].source_line} has {has_not}; give "
                        "every node a key or none"
                    )
                if len(hosts) == NODES_MAX:
                    raise ConfigError(f"too many nodes; a run has at most {NODES_MAX} nodes")
                hosts.append(host)
        except ConfigError as error:
            raise ConfigError(f"{source}:{source_line}: {error}") from None
    if not hosts:
        raise ConfigError(
            f"{source}:1: no node in the file; write one 'host:port' per line, for example '127.0.0.1:5670'"
        )
    return HostList(tuple(hosts))


def labels_of(hosts: Sequence[Host]) -> str:
    """Joins the names and addresses of the first eight ``hosts``, for a log or error message."""
    return list_names([host.label for host in hosts])


def agreed_node_count(text: str) -> int:
    """Returns N from a fingerprint of hosts.txt, "N lines DIGEST"; 0 if it is malformed."""
    match = _AGREED.fullmatch(text)
    return int(match[1]) if match else 0


def _claim_unique_values(host: Host, seen: dict[tuple[str, str], Host]) -> None:
    """Adds the host's address, name and key to ``seen``; raises ConfigError if one is taken."""
    addresses = LOOPBACK if host.address == "localhost" else (host.address,)
    values = [("address", f"{address} {host.port}") for address in addresses]
    values.append(("name", host.name))
    if host.key is not None:
        values.append(("key", host.key))
    for subject, value in values:
        owner = seen.setdefault((subject, value), host)
        if owner is host:
            continue
        shown = host.host_port if subject == "address" else value
        spelled = ""
        if subject == "address" and owner.host_port != shown:
            spelled = f" as {owner.host_port}"
        raise ConfigError(
            f"the {subject} {shown} is already on line {owner.source_line}{spelled}; give every node its own {subject}"
        )


def _parse_line(words: list[str], rank: int, source_line: int) -> Iterator[Host]:
    """Yields one node for each port of a line. With a range of ports, the nodes' names end in their ports."""
    options = _parse_options([word for word in words[1:] if "=" in word])
    rest = [words[0], *(word for word in words[1:] if "=" not in word)]
    name = rest.pop(0) if len(rest) > 1 and ":" not in rest[0] else None
    if name is not None:
        _check_name(name)
    user, at, host_port = rest.pop(0).rpartition("@")
    if at and not _USER.fullmatch(user):
        raise ConfigError(f"{_shortened(user)!r} is not a user name; write it as kim@node1:5670")
    address, ports = _parse_address(host_port)
    key = rest.pop(0) if rest else None
    if rest:
        raise ConfigError(f"the line has {len(words)} words; write '{_SYNTAX}', and '#' before a comment")
    if key is not None and not _KEY.fullmatch(key):
        raise ConfigError(
            f"{_shortened(key)!r} is not a key; a key has 64 hex digits, and a name comes before the address"
        )
    if key is not None and len(ports) > 1:
        raise ConfigError("a key belongs to one node; write one line for each port, or use a token instead of keys")
    first = Host(
        rank,
        name or "",
        address,
        ports[0],
        key.lower() if key else None,
        source_line,
        num_envs=_parse_num_envs(options["envs"]) if "envs" in options else None,
        login=user + at + host_port.rpartition(":")[0].strip("[]"),
        python=options.get("python"),
    )
    is_range = "-" in host_port.rpartition(":")[2]
    for offset, port in enumerate(ports):
        host = replace(first, rank=rank + offset, port=port)
        if name is None:
            host = replace(host, name=host.host_port)
        elif is_range:
            host = replace(host, name=f"{name}-{port}")
            _check_name(host.name)
        yield host


def _check_name(name: str) -> None:
    if not _NAME.fullmatch(name):
        raise ConfigError(
            f"the name {name!r} cannot be used; use 1 to 64 letters, digits, '.', '_', '-', the first a letter or digit"
        )


def _parse_options(words: list[str]) -> dict[str, str]:
    """Returns the values of words such as ``envs=32`` by name; raises ConfigError for a bad one."""
    options: dict[str, str] = {}
    for word in words:
        name, _, value = word.partition("=")
        if name not in _OPTIONS or name in options or not value:
            raise ConfigError(f"{_shortened(word)!r} is unknown, empty or repeated; write '{_SYNTAX}'")
        options[name] = value
    return options


def _parse_num_envs(digits: str) -> int:
    if not (re.fullmatch(r"[0-9]{1,4}", digits) and 1 <= int(digits) <= NODE_ENVS_MAX):
        raise ConfigError(
            f"'envs={_shortened(digits)}' is no number of environments between 1 and "
            f"{NODE_ENVS_MAX}; write it as envs=32"
        )
    return int(digits)


def _parse_address(word: str) -> tuple[str, range]:
    """Splits ``host:port`` or ``host:first-last`` into a canonical host and ports; raises ConfigError if invalid."""
    host, colon, digits = word.rpartition(":")
    if not colon or not host or (word.startswith("[") and word.endswith("]")):
        missing = "host" if colon and not host else "port"
        raise ConfigError(f"{_shortened(word)!r} has no {missing}; write host:port, for example node1:5670")
    ends = digits.split("-") if re.fullmatch(r"[0-9]+-[0-9]+", digits) else [digits]
    ports = range(parse_port(ends[0]), parse_port(ends[-1]) + 1)
    if not ports:
        raise ConfigError(f"the range of ports {digits} is empty; write the lower port first, as in node1:5670-5677")
    if len(ports) > RANGE_MAX:
        raise ConfigError(
            f"the range {digits} has {len(ports)} ports, and each is a node; write a range of at most {RANGE_MAX}"
        )
    return _canonical_address(host), ports


def parse_port(digits: str) -> int:
    """Returns the port of a ``host:port``; raises ConfigError if it is invalid."""
    if not (re.fullmatch(r"[0-9]{1,5}", digits) and 1 <= int(digits) <= 65535):
        raise ConfigError(
            f"port {_shortened(digits)!r} is not between 1 and 65535; write host:port, for example node1:5670"
        )
    return int(digits)


def _canonical_address(host: str) -> str:
    """Normalises an IP address or host name: lower case, no brackets, shortest IPv6 form.

    Raises ConfigError if it is malformed, or if peers can't connect to it, such as 0.0.0.0.
    """
    bracketed = host.startswith("[") and host.endswith("]")
    numeric = host[1:-1] if bracketed else host
    if not bracketed and ":" not in host and not re.fullmatch(r"[0-9.]+", host):
        host = host.lower().removesuffix(".")
        if len(host) > 253 or not all(_LABEL.fullmatch(label) for label in host.split(".")):
            raise ConfigError(
                f"{_shortened(host)!r} is not a host name; use letters, digits, '-' and '.' "
                "(other characters in the xn-- form)"
            )
        return host
    try:
        address: ipaddress.IPv4Address | ipaddress.IPv6Address
        if bracketed or ":" in host:
            address = ipaddress.IPv6Address(numeric)
        else:
            address = ipaddress.IPv4Address(numeric)
    except ValueError:
        raise ConfigError(
            f"{_shortened(host)!r} is not an IP address; write it as 192.168.0.7:5670 or [2001:db8::7]:5670"
        ) from None
    if address.version == 6 and not bracketed:
        raise ConfigError(f"the IPv6 address {host} has no brackets; write [{host}]:port")
    if address.is_unspecified or address.is_multicast:
        raise ConfigError(
            f"{address} is not an address that peers can connect to; write the one at which other "
            "nodes reach this machine"
        )
    check_interface(str(address))
    return str(address)


def check_interface(address: str) -> None:
    """Raises ConfigError if the numeric ``address`` is a link-local IPv6 address without its interface."""
    parsed = ipaddress.ip_address(address)
    if isinstance(parsed, ipaddress.IPv6Address) and parsed.is_link_local and not parsed.scope_id:
        raise ConfigError(
            f"the link-local address {address} needs the name of this machine's network interface to that link; "
            f"write it as [{address}%INTERFACE] ('ip address' lists the interfaces)"
        )


def _shortened(word: str) -> str:
    return word if len(word) <= 40 else word[:37] + "..."
