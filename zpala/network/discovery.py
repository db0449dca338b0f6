"""Lists the nodes that ``--peers`` names: in a hosts.txt or behind a DNS name.

With ``dir:PATH`` and ``slurm:``, there is no list: the nodes meet in the run directory.
"""

from __future__ import annotations

import ipaddress
import logging
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Literal

from zpala.errors import ConfigError
from zpala.gossip.hosts import HostList, parse_hosts
from zpala.system.paths import decode_text, user_path

DNS = "dns:"
SLURM = "slurm:"
DIRECTORY = "dir:"
POLL_INTERVAL_S = 1.0  # interval between two DNS queries

_log = logging.getLogger(__name__)


def is_file(peers: Path) -> bool:
    """Returns whether the value of ``--peers`` is a file path, which need not exist."""
    return not str(peers).startswith((DNS, SLURM))


def read_hosts(peers: Path) -> tuple[str, HostList]:
    """Returns the list of nodes that the option ``--peers`` names, as hosts.txt text and parsed.

    ``peers`` is a file or ``dns:NAME:PORT``, whose text comes from the name's current addresses.

    Raises:
        ConfigError: The file or DNS name can't be read, or a line is invalid.
    """
    if str(peers).startswith(DNS):
        text = hosts_from_dns(str(peers))
    else:
        try:
            text = decode_text(peers.read_bytes())
        except (OSError, UnicodeDecodeError) as error:
            reason = error.strerror if isinstance(error, OSError) else "it is not UTF-8 text"
            raise ConfigError(
                f"{peers}: cannot read hosts.txt ({reason}). Name a file of host:port lines."
            ) from None
    return text, parse_hosts(text, str(peers))


def hosts_at_start(
    peers: Path, wait_for: int | Literal["all"], limit_s: float
) -> tuple[str, HostList]:
    """Returns the nodes that ``--peers`` names, as hosts.txt text and parsed, once all are known.

    A file is read at once. With ``dns:NAME:PORT``, it first waits until the name has
    exactly ``wait_for`` addresses. The DNS server learns of the nodes one after the other, and
    nodes with different lists would not find each other.

    Raises:
        ConfigError: ``wait_for`` is "all", but a DNS name doesn't tell how many nodes will come.
        NetworkError: The name doesn't have ``wait_for`` addresses after ``limit_s`` seconds.
    """
    if not str(peers).startswith(DNS):
        return read_hosts(peers)
    from zpala.errors import NetworkError

    name, port = _name_and_port(str(peers))
    if wait_for == "all":
        raise ConfigError(
            f"--peers {peers}: {name} may not have the addresses of all nodes yet. "
            "Give the number of nodes: --wait-for N."
        )
    deadline = time.monotonic() + limit_s
    previous_count = -1
    while True:
        text = hosts_text(_addresses(name) or (), port)
        count = text.count("\n")
        if count == wait_for:
            return text, parse_hosts(text, str(peers))
        noun = "address" if count == 1 else "addresses"
        state = f"{name} has {count} {noun} instead of {wait_for}"
        if time.monotonic() >= deadline:
            raise NetworkError(
                f"--peers {peers}: {state} after {limit_s:g} s. Start all nodes within this time; "
                "--wait-for must be their number."
            )
        if count != previous_count:
            _log.warning("waiting for the other nodes, at most %g s: %s", limit_s, state)
        previous_count = count
        time.sleep(POLL_INTERVAL_S)


def meeting_place(
    peers: Path, run: Path | None, settings: str, environ: Mapping[str, str]
) -> Path | None:
    """Returns the run directory if ``--peers`` says that the nodes meet there, and otherwise None.

    That is the PATH of ``dir:PATH``. For ``slurm:``, it is the setting ``run``, or else a directory
    that is named after the job and a digest of the ``settings``, because one job may make several
    runs. Raises ConfigError if the directory is missing or named twice.
    """
    if str(peers).startswith(DIRECTORY):
        named = str(peers).removeprefix(DIRECTORY)
        if not named or (run is not None and run.resolve() != user_path(named).resolve()):
            raise ConfigError(
                f"--peers {peers}: write dir:PATH with the run directory, and leave out --run-dir."
            )
        return user_path(named)
    if not str(peers).startswith(SLURM):
        return None
    if str(peers) != SLURM:
        raise ConfigError(f"--peers {peers}: write slurm: alone. --listen '*:PORT' sets a port.")
    # Each part of a heterogeneous job has an id of its own.
    job = environ.get("SLURM_JOB_ID_HET_GROUP_0") or environ.get("SLURM_JOB_ID")
    if run is None and job is None:
        raise ConfigError(
            f"--peers {peers}: this process is in no Slurm job. Start it with srun, or name the "
            "run directory: --peers dir:PATH."
        )
    return run or Path("runs", f"slurm-{job}-{settings}")


def hosts_from_dns(peers: str) -> str:
    """Returns a hosts.txt with a line for each current address of the NAME in ``dns:NAME:PORT``.

    The order is the same on every machine. IPv6 addresses count only if there is no IPv4 address,
    because a machine with both would be two nodes.
    """
    name, port = _name_and_port(peers)
    addresses = _addresses(name)
    if not addresses:
        reason = "the name server does not answer" if addresses is None else "unknown name"
        raise ConfigError(
            f"--peers {peers}: {name} has no address ({reason}). "
            "Ask for a name that stands for all nodes."
        )
    return hosts_text(addresses, port)


def _name_and_port(peers: str) -> tuple[str, int]:
    """Splits ``dns:NAME:PORT`` into name and port; raises ConfigError if it is invalid."""
    name, _, port = peers.removeprefix(DNS).rpartition(":")
    if not name or not port.isdecimal() or not 1 <= int(port) <= 65_535:
        raise ConfigError(f"--peers {peers}: write dns:NAME:PORT, with a port from 1 to 65535.")
    return name, int(port)


def _addresses(name: str) -> tuple[str, ...] | None:
    """Returns the addresses of ``name``: empty if it is unknown, None if DNS doesn't answer."""
    from zpala.network import dns

    return dns.look_up_all([name]).get(name)


def hosts_text(addresses: Collection[str], port: int) -> str:
    """Returns a hosts.txt with one sorted ``address:port`` line for each IP address.

    IPv6 addresses are left out if there is an IPv4 address.
    """
    parsed = [ipaddress.ip_address(address) for address in addresses]
    version = min((address.version for address in parsed), default=4)
    chosen = sorted((address for address in parsed if address.version == version), key=int)
    if version == 6:
        return "".join(f"[{address}]:{port}\n" for address in chosen)
    return "".join(f"{address}:{port}\n" for address in chosen)
