"""``zpala node``: checks the input, reads hosts.txt and runs the node."""

from __future__ import annotations

import importlib.util
import os
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from zpala.config.sections import Config
from zpala.errors import ConfigError
from zpala.gossip.hosts import parse_hosts
from zpala.network.discovery import SLURM, hosts_at_start, is_file, name_in_slurm_job
from zpala.network.keys import with_keys
from zpala.network.topology_files import load_topology
from zpala.node.console import FOLLOWED_VARIABLE
from zpala.runs.directory import Resume
from zpala.system.child_process import start_fork_server
from zpala.system.signals import end_on_signals


def start_node(
    config: Config,
    *,
    peers: Path,
    resume: Resume = Resume.NEVER,
    environ: Mapping[str, str] = os.environ,
) -> int:
    """Runs ``zpala node``: trains as one node of a run until it ends, and returns the exit status.

    ``peers`` lists all nodes. It is a hosts file, ``slurm:`` or ``dns:NAME:PORT``.

    Raises:
        ConfigError: The input is invalid (exit status 2).
        RunDirectoryError: The run directory can't be used (exit status 2).
        NetworkError: The network has failed (exit status 3).
    """
    end_on_signals()
    if resume in (Resume.AUTO, Resume.MUST) and config.run.directory is None:
        raise ConfigError(
            f"--resume {resume}: give the run's directory with --run-dir, so that its checkpoints "
            "are found."
        )
    check_wandb(config)
    is_user_code = ":" in config.environment.id
    is_launched = FOLLOWED_VARIABLE in os.environ
    if is_user_code and config.environment.workers != 0 and not is_launched:
        # The server imports PyTorch for the trial while this process imports it, too.
        start_fork_server("zpala.simulators.worker")
    text, hosts = hosts_at_start(
        peers, config.gossip.wait_for, config.gossip.start_timeout_s, environ
    )
    # A Slurm job has no hosts file that could hold the public keys.
    if str(peers).startswith(SLURM) and config.node.key is not None:
        text = with_keys(hosts, config.node.key)
        hosts = parse_hosts(text, str(peers))
    load_topology(config.gossip.topology, len(hosts))
    from zpala.node.node import run_node  # This import is slow, so it comes after the checks.

    read_weights = None
    if config.run.init_from is not None:
        from zpala.node.init_from import weights

        read_weights = partial(weights, config.run.init_from)
    name = config.node.name or name_in_slurm_job(peers, environ)
    # The path is absolute, because an environment may change the working directory.
    file = peers.absolute() if is_file(peers) else None
    return run_node(
        config,
        hosts=hosts,
        hosts_text=text,
        hosts_source=peers,
        hosts_file=file,
        name=name,
        resume=resume,
        read_weights=read_weights,
    )


def check_wandb(config: Config) -> None:
    """Raises ConfigError if ``run.wandb`` is set but the package wandb is not installed."""
    if config.run.wandb is not None and importlib.util.find_spec("wandb") is None:
        raise ConfigError("run.wandb needs wandb. Install it: pip install 'zpala[wandb]'.")
