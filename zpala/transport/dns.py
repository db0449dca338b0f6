"""Resolves host names in separate threads, so that a silent DNS server blocks no other work.

libzmq would resolve them in its I/O threads and block all sockets meanwhile (libzmq#3243, #2961),
so libzmq gets only numeric addresses.
"""

import ipaddress
import logging
import socket
import threading
from collections.abc import Iterable
from concurrent.futures import Future, wait
from typing import Final

from zpala.errors import list_names

# If the first of two DNS servers is silent, the second one answers after 5 s.
LIMIT_S: Final = 7.0

_log = logging.getLogger(__name__)


def look_up(host: str) -> Future[tuple[str, ...]]:
    """Starts to resolve ``host``, and returns a future of its numeric addresses, IPv4 first.

    The future is done at once if ``host`` is numeric. It raises ``OSError`` for an unknown name.
    """
    future: Future[tuple[str, ...]] = Future()

    def run() -> None:
        try:
            future.set_result(addresses_of(host))
        except (OSError, UnicodeError) as error:  # UnicodeError: a label too long for IDNA
            future.set_exception(error)

    if is_numeric(host):
        run()
    else:
        threading.Thread(target=run, name=f"lookup {host}", daemon=True).start()
    return future


def look_up_all(hosts: Iterable[str], limit_s: float = LIMIT_S) -> dict[str, tuple[str, ...]]:
    """Resolves host names in parallel, and maps each to its IP addresses, or to () if unknown.

    Names without an answer after ``limit_s`` seconds are logged and left out.
    """
    futures = {host: look_up(host) for host in dict.fromkeys(hosts)}
    wait(futures.values(), limit_s)
    if silent := [host for host, future in futures.items() if not future.done()]:
        _log.warning(
            "can't resolve %s within %g s. Check the DNS server, or list the nodes by IP address.",
            list_names(silent, 4),
            limit_s,
        )
    return {host: () if future.exception() else future.result() for host, future in futures.items() if future.done()}


def addresses_of(host: str) -> tuple[str, ...]:
    """Returns the numeric addresses of ``host``, and blocks while it is resolved.

    IPv4 comes first, because a node on "localhost" listens on the first address.
    """
    entries = sorted(
        socket.getaddrinfo(host, None, type=socket.SOCK_STREAM), key=lambda entry: entry[0] != socket.AF_INET
    )
    # getnameinfo keeps the scope of an IPv6 address.
    numeric = [socket.getnameinfo(entry[4], socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0] for entry in entries]
    return tuple(dict.fromkeys(numeric))


def is_numeric(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
