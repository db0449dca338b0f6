"""What ``--peers`` names: a hosts.txt, the addresses of a DNS name, or the tasks of a Slurm job."""

from __future__ import annotations

import ipaddress
import logging
import os
import re
import shutil
import subprocess
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Literal

from zpala.errors import ConfigError
from zpala.gossip.hosts import HostList, parse_hosts
from zpala.system.paths import decode_text

DNS = "dns:"
SLURM = "slurm:"
SLURM_PORTS = range(20_000, 32_000)  # below the ports that the kernel gives to outgoing connections
TASKS_PER_MACHINE = 16  # so many ports lie between those of two jobs that share a machine
LOOK_S = 1.0  # between two questions to the name server

_log = logging.getLogger(__name__)


def is_file(peers: Path) -> bool:
    """Whether ``peers`` names a file, which may change during a run."""
    return not str(peers).startswith((DNS, SLURM))


def read_hosts(peers: Path, environ: Mapping[str, str] = os.environ) -> tuple[str, HostList]:
    """The text of a hosts.txt, or of what ``dns:NAME:PORT`` or ``slurm:`` stands for now, and its nodes.

    Raises: ConfigError for a file, a name or a job that cannot be read, ConfigError for a wrong line.
    """
    if str(peers).startswith(DNS):
        text = hosts_of_name(str(peers))
    elif str(peers).startswith(SLURM):
        text = hosts_of_job(str(peers), environ)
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
    peers: Path,
    wait_for: int | Literal["all"],
    limit_s: float,
    environ: Mapping[str, str] = os.environ,
) -> tuple[str, HostList]:
    """``read_hosts`` for a new node: waits until the name of ``dns:NAME:PORT`` has ``wait_for`` addresses, at most ``limit_s`` seconds.

    The name server learns of the nodes one after the other. Nodes with different lists would not find each other.

    Raises: ConfigError if ``wait_for`` is "all", which nobody knows; NetworkError after ``limit_s`` seconds.
    """
    if not str(peers).startswith(DNS):
        return read_hosts(peers, environ)
    from zpala.errors import NetworkError

    name, port = _name_and_port(str(peers))
    if wait_for == "all":
        raise ConfigError(
            f"--peers {peers}: {name} may not have the addresses of all nodes yet. Give the number of nodes: --wait-for N."
        )
    deadline, before = time.monotonic() + limit_s, -1
    while True:
        text = hosts_text(_addresses(name) or (), port)
        if (found := text.count("\n")) == wait_for:
            return text, parse_hosts(text, str(peers))
        state = f"{name} has {found} address{'es' * (found != 1)} instead of {wait_for}"
        if time.monotonic() >= deadline:
            raise NetworkError(
                f"--peers {peers}: {state} after {limit_s:g} s. Start all nodes within this time; --wait-for must be their number."
            )
        if found != before:
            _log.warning("waiting for the other nodes, at most %g s: %s", limit_s, state)
        before = found
        time.sleep(LOOK_S)


def own_name(peers: Path, environ: Mapping[str, str] = os.environ) -> str | None:
    """The host:port of this process's line, where ``peers`` tells it; None: its address does. Call ``read_hosts`` before."""
    if not str(peers).startswith(SLURM):
        return None
    return f"{environ['SLURMD_NODENAME'].lower()}:{_first_port(str(peers), environ) + int(environ['SLURM_LOCALID'])}"


def hosts_of_name(peers: str) -> str:
    """A hosts.txt with a line for every address that the NAME of ``dns:NAME:PORT`` has now, in one order wherever it is asked.

    A machine with addresses of both families would be two nodes: IPv6 counts only when there is no IPv4.
    """
    name, port = _name_and_port(peers)
    addresses = _addresses(name)
    if not addresses:
        reason = "the name server does not answer" if addresses is None else "unknown name"
        raise ConfigError(
            f"--peers {peers}: {name} has no address ({reason}). Ask for a name that stands for all nodes."
        )
    return hosts_text(addresses, port)


def _name_and_port(peers: str) -> tuple[str, int]:
    name, _, port = peers.removeprefix(DNS).rpartition(":")
    if not name or not port.isdecimal() or not 1 <= int(port) <= 65_535:
        raise ConfigError(f"--peers {peers}: write dns:NAME:PORT, with a port from 1 to 65535.")
    return name, int(port)


def _addresses(name: str) -> tuple[str, ...] | None:
    """Empty for an unknown name; None: the name server does not answer."""
    from zpala.network import dns

    return dns.look_up_all([name]).get(name)


def hosts_text(addresses: Collection[str], port: int) -> str:
    """One ``host:port`` line per address, in numerical order; IPv6 only when there is no IPv4."""
    parsed = [ipaddress.ip_address(address) for address in addresses]
    version = min((address.version for address in parsed), default=4)
    chosen = sorted((address for address in parsed if address.version == version), key=int)
    return "".join(f"{f'[{address}]' if version == 6 else address}:{port}\n" for address in chosen)


def hosts_of_job(peers: str, environ: Mapping[str, str]) -> str:
    """A hosts.txt with a line for every task of the Slurm job step that this process belongs to.

    ``slurm:PORT`` sets the port of the first task of every machine. Otherwise it follows from the number of the job, so that jobs which
    share a machine don't collide. Names don't contain machines, because a node finds its checkpoints by its name, and Slurm may start a
    preempted job on others.
    """
    given = peers.removeprefix(SLURM)
    if given and not (given.isdecimal() and 1 <= int(given) <= 65_535):
        raise ConfigError(
            f"--peers {peers}: write slurm: or slurm:PORT, with a port from 1 to 65535."
        )
    machines, tasks = environ.get("SLURM_STEP_NODELIST"), environ.get("SLURM_STEP_TASKS_PER_NODE")
    if machines is None or tasks is None:
        raise ConfigError(
            f"--peers {peers}: this process is no task of a Slurm job. Start it with srun, as examples/slurm.sbatch does."
        )
    try:
        done = subprocess.run(
            [shutil.which("scontrol") or "scontrol", "show", "hostnames", machines],
            capture_output=True,
            text=True,
            timeout=30,
            check=True,
        )
    except (OSError, subprocess.SubprocessError) as error:
        raise ConfigError(
            f"--peers {peers}: scontrol can't list the job's machines ({error})."
        ) from None
    counts = [
        int(count)
        for count, times in re.findall(r"(\d+)(?:\(x(\d+)\))?", tasks)
        for _ in range(int(times or 1))
    ]
    first = _first_port(peers, environ)
    addresses = [
        f"{name}:{first + i}"
        for name, count in zip(done.stdout.split(), counts, strict=True)
        for i in range(count)
    ]
    return "".join(f"n{rank} {address}\n" for rank, address in enumerate(addresses))


def _first_port(peers: str, environ: Mapping[str, str]) -> int:
    """The port of the first task of every machine."""
    given = peers.removeprefix(SLURM)
    return (
        int(given)
        if given
        else SLURM_PORTS[int(environ["SLURM_JOB_ID"]) * TASKS_PER_MACHINE % len(SLURM_PORTS)]
    )
