"""Lists the tasks of a Slurm job step, for ``zpala.Gossip(peers="slurm:")``.

A user's training loop has no run directory for a rendezvous, and shards its data by a fixed rank
and world size. zpala's own nodes don't use this module.
"""

import shutil
import subprocess
from collections.abc import Mapping

from zpala.errors import ConfigError
from zpala.gossip.hosts import HostList, parse_hosts
from zpala.system.slurm_allocation import task_counts
from zpala.transport.peers_option import SLURM
from zpala.transport.rank_claim import PORTS

TASKS_PER_MACHINE = 16  # distance between the first ports of two jobs that share a machine


def step_hosts(peers: str, environ: Mapping[str, str]) -> tuple[HostList, str]:
    """Returns a host for every task of this process's Slurm job step, and this process's own host:port.

    ``slurm:PORT`` sets the port of each machine's first task. Otherwise that port follows from the job's id, so that
    jobs which share a machine don't collide. Raises ConfigError outside a job step.
    """
    port = peers.removeprefix(SLURM)
    if port and not (port.isdecimal() and 1 <= int(port) <= 65_535):
        raise ConfigError(f"peers {peers}: write slurm: or slurm:PORT, with a port up to 65535.")
    if "SLURM_STEP_NODELIST" not in environ:
        raise ConfigError(f"peers {peers}: this is no task of a Slurm job. Start it with srun.")
    scontrol = shutil.which("scontrol") or "scontrol"
    command = [scontrol, "show", "hostnames", environ["SLURM_STEP_NODELIST"]]
    try:
        machines = subprocess.check_output(command, text=True, timeout=30).split()
    except (OSError, subprocess.SubprocessError) as error:
        raise ConfigError(f"peers {peers}: scontrol can't list the machines ({error}).") from None
    first_port = int(port or PORTS[int(environ["SLURM_JOB_ID"]) * TASKS_PER_MACHINE % len(PORTS)])
    addresses = [
        f"{machine}:{first_port + task}"
        for machine, count in zip(machines, task_counts(environ), strict=True)
        for task in range(count)
    ]
    text = "".join(f"n{rank} {address}\n" for rank, address in enumerate(addresses))
    own_port = first_port + int(environ["SLURM_LOCALID"])
    return parse_hosts(text, peers), f"{environ['SLURMD_NODENAME'].lower()}:{own_port}"
