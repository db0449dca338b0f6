"""``zpala node``: checks the input, finds the other nodes and runs the node."""

import importlib.util
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from zpala.config.precedence import load_config, settings_awaiting_preset
from zpala.config.sections import Config
from zpala.errors import ConfigError, Error, ExitCode
from zpala.node.setup.rendezvous_client import RunIsFinished, ThreadedRendezvousClient
from zpala.runs.directory import ResumeMode
from zpala.runs.log_file import FOLLOWED_VARIABLE
from zpala.runs.manifest import digest, newest_manifest
from zpala.runs.rendezvous import written_by_owner
from zpala.system.process_count import initial_process_count
from zpala.system.signals import end_on_signals
from zpala.system.stdio import print_result
from zpala.transport import token as tokens
from zpala.transport.peers_option import read_hosts, rendezvous_folder
from zpala.transport.topology_files import load_topology


def settings_of_node(
    run_file: Path | None, overrides: Mapping[str, object], peers: Path | None, resume: ResumeMode
) -> Config:
    """Returns the settings of ``zpala node``, with the defaults of the run that it continues."""
    if FOLLOWED_VARIABLE in os.environ:  # A launcher has written all settings into the run file.
        return load_config(run_file, overrides, is_stored=True)
    config = load_config(run_file, overrides)
    from zpala.node.setup.earlier_runs import Command, with_earlier_runs  # It imports PyTorch.

    command = Command(may_resume=resume is not ResumeMode.NEVER)
    rendezvous = None if peers is None else _rendezvous_of(config, peers, os.environ)
    if peers is not None and rendezvous is None:
        with suppress(ConfigError):  # ``start_node`` reports it.
            command = replace(command, origin=read_hosts(peers)[1][0].name)
    config = with_earlier_runs(config, command, rendezvous)
    # The directory of slurm: is named after the command's settings, which must not include those of its run.
    return config if rendezvous is None else config.with_run(directory=rendezvous)


def start_node(
    config: Config,
    *,
    peers: Path | None,
    resume: ResumeMode = ResumeMode.NEVER,
    environ: Mapping[str, str] = os.environ,
) -> int:
    """Runs ``zpala node``: trains as one node of a run until it ends, and returns the exit status.

    ``peers`` is a hosts file. With ``dir:PATH`` or ``slurm:``, the nodes find each other through a rendezvous in the
    run directory. With None, they do so through torchrun's store.
    """
    end_on_signals()
    environ = dict(environ)
    os.environ.pop(tokens.VARIABLE, None)  # Simulators and wandb would inherit it.
    check_wandb(config)
    run = None if peers is None else _rendezvous_of(config, peers, environ)
    if run is not None:
        with written_by_owner():
            return _run_with_rendezvous(config, run, resume, environ)
    if resume is ResumeMode.AUTO and config.run.directory is None:
        raise ConfigError(
            f"--resume {resume}: give the run's directory with --run-dir, so that its checkpoints are found."
        )
    if peers is None:
        return _run_under_torchrun(config, resume, environ)
    text, hosts = read_hosts(peers)
    token = None if hosts.keyed else tokens.find_token(config.node.key, environ)
    load_topology(config.gossip.topology, len(hosts))
    from zpala.node.node import run_node  # These imports are slow, so they follow the checks.
    from zpala.node.setup.node_setup import InitialPeers

    # The path is absolute, because an environment may change the working directory.
    return run_node(config, InitialPeers(hosts, text, peers, peers.absolute(), token=token), resume)


def _rendezvous_of(config: Config, peers: Path, environ: Mapping[str, str]) -> Path | None:
    settings = config.values() | settings_awaiting_preset(config.given)
    learning = {name: value for name, value in settings.items() if name[:5] != "node."}
    return rendezvous_folder(peers, config.run.directory, digest(learning)[:6], environ)


def _run_under_torchrun(config: Config, resume: ResumeMode, environ: Mapping[str, str]) -> int:
    """Runs a node that finds its peers through torchrun's store, and returns its exit status."""
    from zpala.averaging.torchrun_hosts import SOURCE, TorchrunVariables, find_peers

    job = TorchrunVariables.read(environ)
    node = config.node
    if node.name is not None:
        raise ConfigError(f"--name {node.name}: without --peers, the variable RANK names the node. Leave it out.")
    token = tokens.find_token(node.key, environ)
    load_topology(config.gossip.topology, job.size)
    limit_s = config.gossip.start_timeout_s
    text, hosts, claim = find_peers(job, token, limit_s=limit_s, listen=node.listen, insecure=node.insecure)
    from zpala.node.node import run_node
    from zpala.node.setup.node_setup import InitialPeers

    return run_node(config, InitialPeers(hosts, text, Path(SOURCE), claim=claim, local_rank=job.local_rank), resume)


def _run_with_rendezvous(config: Config, run: Path, resume: ResumeMode, environ: Mapping[str, str]) -> int:
    """Runs a node that finds its peers through the rendezvous in ``run``, and returns its exit status."""
    if resume is ResumeMode.NEVER:
        raise ConfigError(
            f"--resume {resume}: a node continues the run in {run} if there is one, and else "
            "starts it. Leave out the option."
        )
    _refuse_other_seed(config, run)
    try:
        rendezvous_client = ThreadedRendezvousClient(run, config, environ)
    except RunIsFinished:
        print_result(
            f"{run}: this run has finished. A larger --total-env-steps or --time, or another target, trains it further."
        )
        return ExitCode.FINISHED
    exit_code: int = ExitCode.UNEXPECTED
    try:
        from zpala.node.node import run_node
        from zpala.node.setup.node_setup import InitialPeers

        if config.gossip.wait_for == "all":
            rendezvous_client.await_processes(initial_process_count())
        peers = InitialPeers(rendezvous_client.hosts(), "", run, rendezvous_client=rendezvous_client)
        exit_code = run_node(config.with_run(directory=run), peers, ResumeMode.AUTO)
    except Error as error:
        exit_code = error.exit_code
        raise
    finally:
        rendezvous_client.close(exit_code)
    return exit_code


def _refuse_other_seed(config: Config, run: Path) -> None:
    for manifest in filter(None, map(newest_manifest, sorted(run.glob("nodes/*/"))[:1])):
        if (seed := manifest.settings["run.seed"]) != config.run.seed:
            raise ConfigError(
                f"{run}: this run has the seed {seed}, not {config.run.seed}. Give each seed a directory of its own."
            )


def check_wandb(config: Config) -> None:
    if config.run.wandb is not None and importlib.util.find_spec("wandb") is None:
        raise ConfigError("run.wandb needs wandb. Install it: pip install 'zpala[wandb]'.")
