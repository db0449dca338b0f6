"""Lists the nodes that ``--peers`` names: in a hosts.txt, behind a DNS name, or in a Slurm job."""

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
TASKS_PER_MACHINE = 16  # distance between the first ports of two jobs that share a machine
POLL_INTERVAL_S = 1.0  # interval between two DNS queries

_log = logging.getLogger(__name__)


def is_file(peers: Path) -> bool:
    """Returns whether the value of ``--peers`` is a file path, not ``dns:...`` or ``slurm:...``.

    It doesn't check that the file exists.
    """
    return not str(peers).startswith((DNS, SLURM))


def read_hosts(peers: Path, environ: Mapping[str, str] = os.environ) -> tuple[str, HostList]:
    """Returns the list of nodes that the option ``--peers`` names, as hosts.txt text and parsed.

    ``peers`` is a file, ``dns:NAME:PORT`` or ``slurm:``. For the last two, the text is generated
    from the name's current addresses, or from the Slurm variables in ``environ``.

    Raises:
        ConfigError: The file, DNS name or job can't be read, or a line is invalid.
    """
    if str(peers).startswith(DNS):
        text = hosts_from_dns(str(peers))
    elif str(peers).startswith(SLURM):
        text = hosts_from_slurm(str(peers), environ)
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
    """Returns the nodes that ``--peers`` names, as hosts.txt text and parsed, once all are known.

    A file or a Slurm job is read at once. With ``dns:NAME:PORT``, it first waits until the name has
    exactly ``wait_for`` addresses. The DNS server learns of the nodes one after the other, and
    nodes with different lists would not find each other.

    Raises:
        ConfigError: ``wait_for`` is "all", but a DNS name doesn't tell how many nodes will come.
        NetworkError: The name doesn't have ``wait_for`` addresses after ``limit_s`` seconds.
    """
    if not str(peers).startswith(DNS):
        return read_hosts(peers, environ)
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


def name_in_slurm_job(peers: Path, environ: Mapping[str, str] = os.environ) -> str | None:
    """Returns the host:port of this Slurm task, or None unless ``peers`` begins with ``slurm:``.

    Call ``read_hosts`` first, which checks that the process is a task of a job.
    """
    if not str(peers).startswith(SLURM):
        return None
    machine = environ["SLURMD_NODENAME"].lower()
    port = _first_port(str(peers), environ) + int(environ["SLURM_LOCALID"])
    return f"{machine}:{port}"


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


def hosts_from_slurm(peers: str, environ: Mapping[str, str]) -> str:
    """Returns a hosts.txt with a line for every task of this process's Slurm job step.

    ``slurm:PORT`` sets the port of the first task of every machine. Otherwise the port follows from
    the job's id, so that jobs which share a machine don't collide. The nodes are not named after
    their machines, because a node finds its checkpoints by its name, and Slurm may restart a
    preempted job on other machines.
    """
    given_port = peers.removeprefix(SLURM)
    if given_port and not (given_port.isdecimal() and 1 <= int(given_port) <= 65_535):
        raise ConfigError(
            f"--peers {peers}: write slurm: or slurm:PORT, with a port from 1 to 65535."
        )
    machines = environ.get("SLURM_STEP_NODELIST")
    tasks = environ.get("SLURM_STEP_TASKS_PER_NODE")
    if machines is None or tasks is None:
        raise ConfigError(
            f"--peers {peers}: this process is no task of a Slurm job. "
            "Start it with srun, as examples/slurm.sbatch does."
        )
    try:
        scontrol = subprocess.run(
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
    # Slurm writes the task counts 2, 2, 2, 1 as "2(x3),1".
    counts = [
        int(count)
        for count, times in re.findall(r"(\d+)(?:\(x(\d+)\))?", tasks)
        for _ in range(int(times or 1))
    ]
    first_port = _first_port(peers, environ)
    addresses = [
        f"{name}:{first_port + i}"
        for name, count in zip(scontrol.stdout.split(), counts, strict=True)
        for i in range(count)
    ]
    return "".join(f"n{rank} {address}\n" for rank, address in enumerate(addresses))


def _first_port(peers: str, environ: Mapping[str, str]) -> int:
    """Returns the port of each machine's first Slurm task: from ``slurm:PORT``, or the job's id."""
    given_port = peers.removeprefix(SLURM)
    if given_port:
        return int(given_port)
    job_id = int(environ["SLURM_JOB_ID"])
    return SLURM_PORTS[job_id * TASKS_PER_MACHINE % len(SLURM_PORTS)]
