"""Prepares a node before it writes or connects, so that invalid input fails early."""

from __future__ import annotations

import logging
import os
import platform
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from zpala.config.sections import Config
from zpala.errors import Error
from zpala.gossip.hosts import Host, HostList
from zpala.network.binding import Claim, Machine, claim_rank
from zpala.network.keys import secret_keys
from zpala.network.status_client import ask
from zpala.node.attendance import Attendance
from zpala.node.build import (
    NODE_BYTES,
    Parts,
    build_parts,
    check_deterministic,
    check_memory,
    choose_device,
)
from zpala.node.callbacks import Callbacks
from zpala.node.environments import check_environment, given_environments, inherited_trials
from zpala.node.init_from import Weights
from zpala.node.metrics import Report
from zpala.node.prometheus import Monitor
from zpala.node.resume import Command, choose_run, known_nodes, starts_anew
from zpala.node.save_and_restore import find_checkpoint
from zpala.node.scaling import own_environments
from zpala.rl.spec import EnvironmentSpec
from zpala.runs.checkpoints import Checkpoint, checkpoint_paths
from zpala.runs.directory import (
    Resume,
    node_path,
)
from zpala.runs.record import Record, make_record
from zpala.simulators.names import resolve
from zpala.simulators.trial import WORKER_BYTES, Trial
from zpala.system.allocation import allocated_cores, lacks_gpu
from zpala.system.child_process import stop_fork_server
from zpala.system.memory import MemoryLimit, available_bytes, free_bytes
from zpala.system.tuning import prepare_process, share_of_cores
from zpala.system.waiting import waiting_for

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Built:
    """The parts and settings of a node that is ready to start: network, device, port and more.

    Attributes:
        config: The settings, with the numbers of this node's workers and environments.
        run_envs: The number of environments in the run's settings.
        config_toml: The run's settings as TOML, without this node's changes.
        run: The run directory.
        resumes: Whether ``run`` may already have a directory of this node.
        starts_anew: Whether the node is meant to start a new run; see ``History``.
        earlier: The checkpoint from which the node resumes, if there is one.
        weights: The weights of the run that ``run.init_from`` names, if this node takes them.
        initial: The parameters that the new run takes from ``weights``.
        attendance: The node's part in the meeting, if no hosts.txt lists the nodes.
        peers_have_stepped: Returns whether other nodes have made env_steps.
    """

    config: Config
    run_envs: int
    config_toml: str
    trial: Trial
    record: Record
    run: Path
    resumes: bool
    starts_anew: bool
    spec: EnvironmentSpec
    claim: Claim
    host: Host
    monitor: Monitor
    device: torch.device
    threads: int
    memory: MemoryLimit
    callbacks: Callbacks
    parts: Parts
    report: Report
    earlier: Checkpoint | None
    weights: Weights | None
    initial: Mapping[str, Tensor]
    attendance: Attendance | None
    peers_have_stepped: Callable[[], bool]


def prepare_node(
    config: Config,
    hosts: HostList,
    hosts_text: str,
    hosts_source: Path,
    name: str | None,
    resume: Resume,
    read_weights: Callable[[], Weights] | None,
    attendance: Attendance | None,
    stack: ExitStack,
) -> Built:
    """Prepares a node: reserves its port, builds its network, and finds its run and checkpoint.

    Invalid settings thus fail before the node creates its directory or connects to peers. The
    arguments are those of ``run_node``. ``stack`` releases the port at the end.
    """
    check_deterministic(config, len(hosts))
    peers_have_stepped: Callable[[], bool]
    if attendance is None:
        machine = Machine()
        claim = _claim(config, hosts, hosts_source, name, machine, known_nodes(config, hosts))
        local_ranks = [host.rank for host, own in machine.own_addresses(hosts).items() if own]
        peers_have_stepped = partial(_peers_have_stepped, hosts, claim)
    else:
        claim = attendance.claim
        local_ranks = attendance.local_ranks()
        peers_have_stepped = attendance.peers_have_stepped
    stack.callback(claim.close)
    host = hosts[claim.rank]
    monitor = Monitor(
        config.node.metrics_port, claim.listener.getsockname()[0], config.environment.start_limit_s
    )
    has_own_allocation = attendance is not None and allocated_cores() is not None
    nodes_here = 1 if has_own_allocation else max(1, len(local_ranks))
    # This imports the environment's module even after a launcher's trial, because some modules
    # expect the main thread.
    with waiting_for(f"the import of {config.environment.label}"):
        resolve(config.environment.id)
    given_envs = given_environments(config, host.num_envs, nodes_here)
    if inherited_trials:
        trial = inherited_trials.pop()
    else:
        trial = check_environment(
            config,
            claim.rank,
            resume,
            num_envs=host.num_envs,
            nodes_here=nodes_here,
            keep=True,
            peers_have_stepped=peers_have_stepped,
        )
    stack.callback(trial.close)
    spec = trial.spec
    device = choose_device(config.node, sum(rank < claim.rank for rank in local_ranks))
    memory = MemoryLimit(config.node.max_memory_mb, available_bytes())
    # Other nodes on this machine may already have taken their share of the memory.
    own_config = config.with_num_envs(given_envs or config.environment.num_envs)
    check_memory(own_config, spec, nodes_here, min(available_bytes(), nodes_here * free_bytes()))
    threads = config.node.threads
    if threads == "auto":
        # Several threads help only networks for images, and only if idle threads sleep; see
        # ``prepare_import``.
        idle_threads_sleep = os.environ.get("OMP_WAIT_POLICY", "").upper() == "PASSIVE"
        threads = share_of_cores(nodes_here) if spec.images and idle_threads_sleep else 1
    prepare_process(threads, deterministic=config.run.deterministic)
    callbacks = Callbacks(config.run.callbacks)
    parts = build_parts(config, spec, claim.rank, device)
    record = make_record(config, spec)
    run = choose_run(Command(config, record, hosts_text, host.name), resume)
    anew = starts_anew(run, host.name, resume)
    if resume is Resume.UNFINISHED and node_path(run, host.name).exists():
        _log.info(
            "%s: continuing the run in %s, which has not finished. To start a new one, add "
            "--resume never",
            host.name,
            run,
        )
        resume = Resume.AUTO
    elif resume is Resume.UNFINISHED:
        resume = Resume.NEVER
    weights: Weights | None = None
    initial: Mapping[str, Tensor] = {}
    if read_weights is not None and (
        resume is Resume.NEVER or not any(map(checkpoint_paths, run.glob("nodes/*/checkpoints")))
    ):
        weights = read_weights()
        initial = weights.chosen(parts.algorithm.network, config.run.init_parts)
        weights.compare(record, config.run.init_parts)
    earlier = find_checkpoint(run, host.name, resume)
    workers = trial.workers
    if not workers:
        stop_fork_server()  # Only the trial has needed it.
    num_envs = given_envs or own_environments(
        config.with_workers(workers), spec, len(hosts), share_of_cores(nodes_here)
    )
    return Built(
        config=config.with_workers(workers).with_num_envs(num_envs),
        run_envs=config.environment.num_envs,
        config_toml=config.to_toml(),
        trial=trial,
        record=record.model_copy(update={"workers": workers}),
        run=run,
        resumes=resume is not Resume.NEVER,
        starts_anew=anew,
        spec=spec,
        claim=claim,
        host=host,
        monitor=monitor,
        device=device,
        threads=threads,
        memory=memory,
        callbacks=callbacks,
        parts=parts,
        report=Report(
            spec.frame_skip,
            config.run.log_interval_s,
            time.monotonic(),
            [target.measure for target in config.run.targets],
        ),
        earlier=earlier,
        weights=weights,
        initial=initial,
        attendance=attendance,
        peers_have_stepped=peers_have_stepped,
    )


def log_setup(built: Built, requested: Config, hosts: HostList, hosts_source: Path) -> None:
    """Logs how the node is going to train. ``requested`` has the settings that the user gave."""
    name = built.host.name
    spec = built.spec
    num_envs = built.config.environment.num_envs
    where = f"line {built.host.source_line} of {hosts_source}"
    if built.attendance is not None:
        where = f"{platform.node()} ({', '.join(built.host.addresses)}), port {built.host.port}"
    text = "%s: %s, %s, %s, %d thread(s), in %s"
    _log.info(text, name, where, spec.id, built.device, built.threads, built.run)
    if spec.parallel:
        _log.info("%s: up to %d agents in each environment share the policy", name, spec.agents)
    if requested.node.num_envs or built.host.num_envs or requested.environment.cores:
        _log.info("%s: this node steps %d environment(s)", name, num_envs)
    elif num_envs < built.run_envs:
        text = (
            "%s: with %d nodes, each steps %d of the %d environments, which would otherwise take "
            "turns"
        )
        _log.info(text, name, len(hosts), num_envs, built.run_envs)
    observation_type = "images" if spec.images else "vectors"
    text = "%s: observations: %s, %s; network: %s"
    _log.info(text, name, observation_type, spec.observation(), built.parts.network)
    if requested.environment.workers == "auto":
        _log.info("%s: workers = %d, because %s", name, built.record.workers, built.trial.reason)
    if built.claim.key is not None:
        text = "connections are encrypted and authenticated with the secret key %s"
        _log.info(text, built.claim.key.path)
    _log_allocation(built, requested)


def _log_allocation(built: Built, requested: Config) -> None:
    """Logs what a Slurm job has given the node, and warns in one line of what is too little."""
    cores = allocated_cores()
    if cores is None:
        return
    workers = built.record.workers
    needed_mb = (NODE_BYTES + workers * WORKER_BYTES) // 2**20
    memory_mb = available_bytes() // 2**20
    is_idle = requested.node.device == "auto" and lacks_gpu() and torch.cuda.device_count() > 0
    gpu = ", but no GPU; --device cuda takes one anyway" if is_idle else ""
    _log.info("Slurm has allocated %d core(s) and %d MB%s", cores, memory_mb, gpu)
    lacking = []
    settings = requested.environment
    simulators = min(workers, built.config.environment.num_envs)
    if cores < (needed := simulators * (settings.cores or 1)):
        lacking.append(f"{cores} core(s) for {simulators} simulator(s) (-c {needed})")
    if memory_mb < needed_mb:
        lacking.append(f"{memory_mb} MB of memory (--mem {needed_mb}M or more)")
    if is_idle and built.spec.images:
        lacking.append("none of this machine's GPUs (--gpus 1)")
    if lacking:
        _log.warning("Slurm has given this node %s. Ask it for more", " and ".join(lacking))


def _peers_have_stepped(hosts: HostList, claim: Claim) -> bool:
    """Asks the other nodes whether they have made any env_steps."""
    if len(hosts) == 1:
        return False
    answers = ask(hosts, [claim.key] if claim.key else [])
    conditions = [answer.status.condition for answer in answers if answer.status is not None]
    return any(condition.progress.env_steps or condition.version for condition in conditions)


def _claim(
    config: Config,
    hosts: HostList,
    source: Path,
    name: str | None,
    machine: Machine,
    resumed: list[str],
) -> Claim:
    """Reserves this node's rank in ``hosts`` by listening on its port.

    Args:
        source: The origin of ``hosts``, for error messages.
        name: The node's name in ``hosts``, or None to find it by the machine's addresses.
        resumed: The names of the nodes that ran here before. Their ranks are tried first.
    """
    node = config.node
    keys = secret_keys(node.key) if hosts.keyed else ()
    try:
        return claim_rank(
            hosts,
            name=name,
            listen=node.listen,
            insecure=node.insecure,
            keys=keys,
            machine=machine,
            resumed=resumed,
        )
    except Error as error:
        raise type(error)(f"{source}: {error}", error.exit_code) from None
