"""Prepares a node before it writes or connects, so that invalid input fails early."""

import logging
import platform
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import torch

from zpala.config.budgets import describe_budget
from zpala.config.sections import Config
from zpala.config.task_preset import preset_for, with_task_preset
from zpala.environments.adapters.atari_arguments import describe_atari
from zpala.environments.name_resolution import resolve
from zpala.environments.stepping.preflight import WORKER_BYTES, PreflightResult
from zpala.errors import ConfigError, Error
from zpala.experience.strategies.own_rollouts import OwnRollouts
from zpala.gossip.hosts import HostList
from zpala.node.callbacks import CallbackRunner
from zpala.node.loop.node_count_scaling import describe_scaling
from zpala.node.reporting.liveness_probe import LivenessProbe
from zpala.node.setup.build import NODE_BYTES, check_memory, create_algorithm, describe_controller
from zpala.node.setup.experience_log import read_earlier_runs
from zpala.node.setup.ignored_settings import (
    advice_on_algorithm,
    better_option,
    describe_flattened_images,
    warn_of_ignored_settings,
)
from zpala.node.setup.machine_facts import device_for, learning_of, this_machine
from zpala.node.setup.machine_plan import (
    CUDA_BYTES,
    NODES_MAX,
    MachinePlan,
    Workload,
    nodes_for_budget,
    plan_machine,
    plan_node,
)
from zpala.node.setup.plan_messages import describe_cost, describe_idle_cores, describe_plan
from zpala.node.setup.preflight import check_environment, inherited_preflights
from zpala.node.setup.rendezvous_client import ThreadedRendezvousClient
from zpala.node.setup.run_choice import Invocation, choose_run, known_nodes, starts_anew
from zpala.node.signals_and_exit import ShutdownHandler
from zpala.node.state.init_from import weights
from zpala.node.state.restore import all_checkpoints, find_checkpoint
from zpala.node.state.training_state import SavedState
from zpala.rl.learning.hyperparameters import warn_of_rising_functions
from zpala.runs.checkpoints import Checkpoint
from zpala.runs.directory import LaunchMethod, ResumeMode, node_path, read_facts
from zpala.runs.manifest import make_manifest
from zpala.system.cgroups import reserved_cores
from zpala.system.child_process import stop_fork_server
from zpala.system.device_choice import choose_device
from zpala.system.logging_setup import DETAIL, Topic
from zpala.system.memory import MemoryLimitCheck, free_bytes, total_bytes
from zpala.system.process_count import initial_process_count
from zpala.system.process_tuning import prepare_process, share_of_cores
from zpala.system.slurm_allocation import allocated_cores, lacks_gpu
from zpala.system.torch_env_vars import idle_threads_sleep
from zpala.system.wait_notices import waiting_for
from zpala.transport.keys import SecretKey, secret_keys
from zpala.transport.rank_claim import LocalMachine, RankClaim, claim_rank
from zpala.transport.status_client import ask
from zpala.transport.token import Token
from zpala.transport.topology_files import load_topology

TERMINAL_NOTES = 2  # With these, a node prints at most six lines before its progress.

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class InitialPeers:
    """The nodes of a run when this node starts, and the source of that list."""

    hosts: HostList
    text: str  # the content of hosts.txt, or "" with a rendezvous
    source: Path  # the name of the list, for messages
    file: Path | None = None  # the hosts file, which is read again during the run
    rendezvous_client: ThreadedRendezvousClient | None = None  # With a rendezvous, it owns the node's rank and port.
    token: Token | None = None  # It secures the connections if ``hosts`` has no keys.
    claim: RankClaim | None = None  # Under torchrun, the node has taken its port before it knew the hosts.
    local_rank: int | None = None  # torchrun's LOCAL_RANK, which chooses the GPU


class NodeSetup:
    """Reserves a node's port, runs the preflight check, builds the network, and finds the run directory.

    Closing ``stack`` releases the port and the environment instance of the preflight check.
    """

    def __init__(
        self, config: Config, peers: InitialPeers, resume: ResumeMode, shutdown: ShutdownHandler, stack: ExitStack
    ) -> None:
        nodes = len(peers.hosts)
        if config.run.deterministic and nodes > 1:  # The timing between nodes always varies.
            raise ConfigError(
                f"run.deterministic: true works only with one node, not with {nodes}. Start one node, or use false."
            )
        self.requested = config  # the settings as the user gave them, and later with the task's preset
        self.peers = peers
        self._shutdown = shutdown
        self.topology = load_topology(config.gossip.topology, nodes, or_more=peers.hosts.is_rendezvous)

        # Take a rank, and a share of this machine.
        self.claim, local_ranks = _take_rank(config, peers)
        stack.callback(self.claim.close)
        self.host = peers.hosts[self.claim.rank]
        address = self.claim.listener.getsockname()[0]
        self.probe = LivenessProbe(config.node.probe_port, address, config.environment.start_limit_s)
        is_slurm_job = peers.rendezvous_client is not None and allocated_cores() is not None
        has_own_allocation = is_slurm_job or reserved_cores() is not None
        nodes_here = 1 if is_slurm_job else max(1, len(local_ranks))
        cores = share_of_cores(nodes_here)

        position = sum(rank < self.claim.rank for rank in local_ranks)
        if peers.local_rank is not None:
            position = peers.local_rank

        # Run the preflight check, and decide the device and the numbers of environments, threads and workers.
        self.preflight = self._check_environment(resume, nodes_here)
        stack.callback(self.preflight.close)
        self.spec = self.preflight.spec
        config = self.requested = with_task_preset(config, preset_for(config, self.spec))
        self._device_choice = choose_device(device_for(config, self.spec), position, nodes_here)
        self.device = self._device_choice.device
        self._workload = Workload(config, self.spec, self.preflight.workers, self.preflight.simulator)
        self.plan = plan_node(self._workload, cores, nodes, self.host.num_envs, has_gpu=self.device.type == "cuda")
        # With a GPU, only the emulators use the threads.
        if config.node.threads == "auto" and self.device.type == "cpu" and not idle_threads_sleep():
            self.plan = self.plan._replace(threads=1)
        self.run_config = config.with_workers(self.plan.workers)
        self.config = self.run_config.with_num_envs(self.plan.environments)  # the settings of this node

        # Prepare the process, and build the network.
        self._has_own_allocation = has_own_allocation
        self._nodes_on_cores = 1 if has_own_allocation else nodes_here
        self._is_first_here = has_own_allocation or position == 0
        self.memory = MemoryLimitCheck(config.node.max_memory_mb, total_bytes(), nodes_here)
        # Other nodes on this machine may already have taken their share of the memory.
        available = min(total_bytes(), nodes_here * free_bytes())
        check_memory(self.config, self.spec, nodes_here, available)
        prepare_process(self.plan.threads, deterministic=config.run.deterministic)
        self.callbacks = CallbackRunner(config.run.callbacks)
        self.algorithm = create_algorithm(self.config, self.spec, self.claim.rank, self.device, self.interrupted)

        # Find the run, and the checkpoint or the weights that the node starts from.
        manifest = make_manifest(config, self.spec)
        self.manifest = manifest.model_copy(
            update={"workers": self.preflight.workers, "simulator": self.preflight.simulator}
        )
        self.run = choose_run(Invocation(config, manifest, peers.text, self.host.name), resume)
        self.starts_anew = starts_anew(self.run, self.host.name, resume)
        self.resume = self._decide_resume(resume)
        self.initial: SavedState | None = None  # the state that ``run.init_from`` gives a new run
        self.origin: Checkpoint | None = None  # With ``run.init_state``, this replaces ``initial``.
        is_new = self.resume is ResumeMode.NEVER or not all_checkpoints(self.run)
        if config.run.init_from is not None and is_new:
            trained = weights(config.run.init_from)
            chosen = trained.chosen(self.algorithm.network, config.run.init_parts)
            self.initial = trained.adapted_to_game(chosen, self.algorithm.network, config.environment.id)
            if config.run.init_state:
                self.origin = trained.whole_state(manifest, self.algorithm.network)
            else:
                trained.compare(manifest, config.run.init_parts)
        self.imported = read_earlier_runs(config, self.preflight.format, manifest.task) if is_new else deque()
        self.earlier = find_checkpoint(self.run, self.host.name, self.resume)
        if not self.plan.workers:
            stop_fork_server()  # Only the preflight check needed the fork server.

    def interrupted(self) -> bool:
        """Returns whether the node has to stop, because of a signal or its memory limit."""
        now = time.monotonic()
        return self._shutdown.is_requested(now) or self.memory.exceeded(now)

    def peers_have_stepped(self) -> bool:
        """Asks the other nodes whether they have made any env_steps."""
        if self.peers.rendezvous_client is not None:
            return self.peers.rendezvous_client.peers_have_stepped()
        if len(self.peers.hosts) == 1:
            return False
        answers = ask(self.peers.hosts.hosts, self.claim.key)
        reported_states = [answer.status.reported_state for answer in answers if answer.status is not None]
        return any(reported_state.progress.env_steps or reported_state.version for reported_state in reported_states)

    def log(self, *, is_first_start: bool) -> None:
        """Logs how the node is going to train, and warns of settings that look like mistakes.

        The terminal gets the most important notes, and only at the node's first start in a run.
        """
        requested = self.requested
        host = self.host
        where = f"line {host.source_line} of {self.peers.source}"
        if self.peers.rendezvous_client is not None:
            where = f"{platform.node()} ({', '.join(host.addresses)}), port {host.port}"
        text = "%s: %s, %s, %s, %d thread(s), for %s, in %s"
        budget = describe_budget(requested.run.budget)
        _log.info(text, host.name, where, self.spec.id, self.device, self.plan.threads, budget, self.run)
        advice: list[str] = []
        if self._is_first_here and read_facts(self.run).launcher is not LaunchMethod.LOCAL:  # That launcher prints it.
            plan, *advice = self._describe_plan()
            _log.info("%s", plan, extra={"topic": Topic.PLAN})
        if self._device_choice.has_failed:
            _log.warning("training on the CPU, because %s", self._device_choice.why_no_gpu)
        notes = [*advice, *self._notes()]
        shown = TERMINAL_NOTES if is_first_start else 0
        for number, line in enumerate(notes):
            topic = {"topic": Topic.PLAN if line in advice else None}
            _log.info("%s", line, extra=topic if number < shown else topic | DETAIL)
        for line in self._details():
            _log.info("%s", line, extra=DETAIL)
        # ``zpala launch`` gives its nodes names and keys, and they inherit variables that are not about them.
        if requested.node.name is None or not self.peers.hosts.keyed:
            initial_process_count().warn_if_more_than(sum(bool(peer.address) for peer in self.peers.hosts))
        if (cores := allocated_cores()) is not None:
            self._log_allocation(cores)
        warn_of_ignored_settings(requested, self.algorithm.network, self.peers.hosts)
        warn_of_rising_functions(requested.algorithm)

    def _notes(self) -> Iterator[str]:
        """Yields the lines that may make the user change the command or the machine, the most important first."""
        requested = self.requested
        name = self.host.name
        for line in describe_flattened_images(requested, self.spec):
            yield f"{name}: {line}"
        yield from advice_on_algorithm(requested, better_option(requested, self.spec))
        for line in describe_controller(requested):
            yield f"{name}: {line}"
        if self._device_choice.why_no_gpu and not self._device_choice.has_failed:
            yield f"training on the CPU, because {self._device_choice.why_no_gpu}"
        for line in describe_atari(requested.environment):
            yield f"{name}: {line}"

    def _details(self) -> Iterator[str]:
        """Yields the lines that only record what the node has chosen."""
        requested = self.requested
        name = self.host.name
        spec = self.spec
        if spec.parallel:
            yield f"{name}: up to {spec.agents} agents in each environment share the policy"
        num_envs = self.config.environment.num_envs
        is_given = requested.node.num_envs or self.host.num_envs or requested.environment.cores
        if is_given or num_envs != requested.environment.num_envs:
            yield f"{name}: this node steps {num_envs} environment(s)"
        if (steps := self.algorithm.steps_per_update) > 1:
            yield f"{name}: each update makes {steps} optimiser steps, each on other environments"
        if device_for(requested, spec) != requested.node.device:
            yield "training on the CPU, because a GPU would be slower with this small network; --device cuda takes one"
        for line in describe_scaling(self.run_config, len(self.peers.hosts), num_envs):
            yield f"{name}: {line}"
        yield f"{name}: observations: {spec.observation()}; network: {self.algorithm.network.describe()}"
        if requested.environment.workers == "auto" and self.plan.workers:
            reason = self.preflight.reason if self.preflight.workers else "the node has cores for them"
            yield f"{name}: workers = {self.plan.started_workers}, because {reason}"
        if isinstance(self.claim.key, Token):
            yield f"connections are encrypted and authenticated with the token in {self.claim.key.source}"
        if isinstance(self.claim.key, SecretKey):
            yield f"connections are encrypted and authenticated with the secret key {self.claim.key.path}"

    def _check_environment(self, resume: ResumeMode, nodes_here: int) -> PreflightResult:
        config = self.requested
        # This imports the environment's module even after a launcher's preflight check, because some modules must be
        # imported in the main thread.
        with waiting_for(f"the import of {config.environment.label}"):
            resolve(config.environment.id)
        if inherited_preflights:
            return inherited_preflights.pop()
        return check_environment(
            config,
            self.claim.rank,
            resume,
            num_envs=self.host.num_envs,
            nodes_here=nodes_here,
            keep=True,
            peers_have_stepped=self.peers_have_stepped,
        )

    def _describe_plan(self) -> list[str]:
        """Returns the line of the machine's plan, followed by any advice on idle cores and on the budget."""
        machine = this_machine(self.requested, torch.cuda.device_count() if self.device.type == "cuda" else 0)
        plan = MachinePlan(self._nodes_on_cores, self.plan, "")
        line = describe_plan(plan, machine, self._workload)
        if self.peers.rendezvous_client is not None and not self._has_own_allocation:
            return [line]  # Further nodes of this machine may not have registered yet.
        learning = learning_of(self.requested, self.spec, self.algorithm, machine)
        default = plan_machine(machine, self._workload, learning)
        # Nodes that share their steps all make the whole update, so those on other machines count, too.
        has_enough = learning.strategy is not OwnRollouts and len(self.peers.hosts) >= default.nodes
        # If all machines follow the advice, the run has at most this many nodes.
        most = min(NODES_MAX, nodes_for_budget(self._workload, learning) or NODES_MAX)
        nodes = min(default.nodes, most * plan.nodes // len(self.peers.hosts))
        advice = "" if has_enough or nodes <= plan.nodes else self._how_to_get(nodes, machine.cores)
        idle = describe_idle_cores(plan, default, machine, self._workload, advice)
        return [line, *idle, *describe_cost(len(self.peers.hosts), machine, self._workload, learning)]

    def _how_to_get(self, nodes: int, cores: int) -> str:
        """Returns the instruction for running ``nodes`` nodes on the ``cores`` cores of this machine or allocation."""
        if self._has_own_allocation:
            return f"To use more, ask for {nodes} times as many nodes, with {max(1, cores // nodes)} core(s) each"
        if self.peers.local_rank is not None:
            return f"To use more, give torchrun --nproc-per-node {nodes}"
        if self.peers.file is None:  # ``zpala bench`` measures one node.
            return f"To use more, train with zpala launch -n {nodes}"
        lines = f"{nodes} lines" if self.host.key else f"{self.host.host_port}-{self.host.port + nodes - 1}"
        return (
            f"To use more, write {lines} for this machine in hosts.txt. "
            f"Then start zpala node {nodes} times here, or use zpala launch --peers"
        )

    def _decide_resume(self, resume: ResumeMode) -> ResumeMode:
        """Resolves ``--resume unfinished``: the node resumes (``AUTO``) only if it has a directory in the run."""
        if resume is not ResumeMode.UNFINISHED:
            return resume
        if not node_path(self.run, self.host.name).exists():
            return ResumeMode.NEVER
        text = "%s: continuing the run in %s, which has not finished. To start a new one, add --resume never"
        _log.info(text, self.host.name, self.run)
        return ResumeMode.AUTO

    def _log_allocation(self, cores: int) -> None:
        """Logs the resources of the node's Slurm job, and warns in one line about those that are insufficient."""
        settings = self.config.environment
        workers = self.plan.started_workers
        cuda_bytes = CUDA_BYTES if self.device.type == "cuda" else 0
        needed_mb = (NODE_BYTES + cuda_bytes + workers * WORKER_BYTES) // 2**20
        memory_mb = total_bytes() // 2**20
        is_idle = self.config.node.device == "auto" and lacks_gpu() and torch.cuda.device_count()
        _log.info("Slurm has allocated %d core(s) and %d MB", cores, memory_mb, extra=DETAIL)
        lacking = []
        simulators = min(self.preflight.workers, settings.num_envs)
        if cores < (needed := simulators * (settings.cores or 1)):
            lacking.append(f"{cores} core(s) for {simulators} simulator(s) (-c {needed})")
        if memory_mb < needed_mb:
            lacking.append(f"{memory_mb} MB of memory (--mem {needed_mb}M or more)")
        if is_idle and self.spec.images:
            lacking.append("none of this machine's GPUs (--gpus 1)")
        if lacking:
            _log.warning("Slurm has given this node %s. Ask it for more", " and ".join(lacking))


def _take_rank(config: Config, peers: InitialPeers) -> tuple[RankClaim, list[int]]:
    """Reserves a rank by listening on its port. Returns the claim, and the ranks of all nodes on this machine."""
    if peers.rendezvous_client is not None:
        return peers.rendezvous_client.claim, peers.rendezvous_client.local_ranks()
    hosts = peers.hosts
    node = config.node
    machine = LocalMachine()
    keys = secret_keys(node.key) if hosts.keyed else ()
    try:
        claim = peers.claim or claim_rank(
            hosts,
            name=node.name,
            listen=node.listen,
            insecure=node.insecure,
            keys=keys,
            token=peers.token,
            machine=machine,
            resumed=known_nodes(config, hosts),
        )
    except Error as error:
        raise type(error)(f"{peers.source}: {error}", error.exit_code) from None
    return claim, [host.rank for host, own in machine.own_addresses(hosts).items() if own]
