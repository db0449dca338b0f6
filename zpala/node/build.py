"""Builds the parts of a node from its settings: network, optimiser, algorithm and actors.

It also lists the settings that must be equal on all nodes.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from zpala.config.sections import NETWORK_NAMES, Config, EnvironmentConfig, NodeConfig
from zpala.errors import ConfigError, Error, ExitCode, RunDirectoryError, UnsupportedEnvironment
from zpala.gossip.codec import shortened
from zpala.gossip.hosts import HostList
from zpala.gossip.messages import WORD_MAX
from zpala.gossip.schema import Schema
from zpala.gossip.topology import Topology
from zpala.node.actor import Actor, shards
from zpala.node.collectors import Collector, FirstReady, LockStep
from zpala.node.metrics import Report
from zpala.node.probe import Probe, probe_environment, specification
from zpala.rl.compatibility import refuse_combinations
from zpala.rl.environments.crashes import CrashMonitor
from zpala.rl.environments.instances import (
    BLOCK,
    EVALUATION_MAX,
    TRAINING_MAX,
    Instance,
    numbered_instances,
    temporary_instances,
)
from zpala.rl.environments.make import make_environments
from zpala.rl.environments.stepping import Environments, EnvironmentSpec
from zpala.rl.environments.wrapper_state import WrapperState
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.cuda_graphs import CudaRecorder, Graphs
from zpala.rl.learning.hyperparameters import AlgorithmSettings, check_functions
from zpala.rl.learning.optimizers import build_optimizer, optimizer_settings
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import Network, build_network
from zpala.rl.registry import ALGORITHMS, build_algorithm, find_algorithm
from zpala.rl.rollout import Rollout
from zpala.rl.seeding import environment_seeds, seed_process, torch_seed
from zpala.runs.record import Record, make_record, newest_record
from zpala.system.locks import ForkSafeLock
from zpala.system.memory import STOP_SHARE
from zpala.system.threads import Supervisor
from zpala.system.user_code.files import file_label
from zpala.system.user_code.sources import checksum, source_files

# Hold this lock while building a network: PyTorch draws weights from the process's one generator.
network_lock = ForkSafeLock()
# A node needs this much memory besides a replay buffer: for PyTorch, an image network and a
# rollout.
NODE_BYTES = 500_000_000
# At most this many source files get their own field in the agreement, which must fit in a message.
NAMED_SOURCES_MAX = 24
# Each actor needs about five file descriptors, and a process is often limited to 1,024.
ACTORS_MAX = 128
_DECIDED_BEFORE = "the run has decided so before"

_log = logging.getLogger(__name__)


def check_environment(config: Config, rank: int) -> Probe:
    """Creates the environment on trial, and returns its spaces and need for worker processes.

    The node's ``rank`` gives the trial a simulator index that no other node uses. Raises
    ConfigError if the environment can't be created, or has other spaces with ``run.eval_args``.
    """
    probe = _probe_for_resuming(config, rank) or probe_environment(config, BLOCK * rank)
    evaluation_config = config.with_workers(1) if probe.needs_workers else config
    check_evaluation(evaluation_config, probe.spec, rank)
    return probe


def choose_workers(
    config: Config, probe: Probe, record: Record, earlier: Record | None, free_bytes: int
) -> tuple[int, str]:
    """Returns the number of processes that step the environments, and the reason for the log.

    With ``environment.workers = "auto"``, a resumed node keeps its earlier number if the
    environments are the same, and for other nodes ``probe`` decides. A number in the settings wins.

    Args:
        probe: The result of creating the environment on trial.
        record: The current settings.
        earlier: The settings of the checkpoint that the node resumes from, if there is one.
        free_bytes: This node's share of the free memory.
    """
    settings = config.environment
    if settings.workers != "auto":
        return settings.workers, probe.reason
    if earlier is not None and _decision_holds(earlier, record):
        return earlier.workers, _DECIDED_BEFORE
    return probe.workers(settings.num_envs, free_bytes), probe.reason


def _decision_holds(earlier: Record, current: Record) -> bool:
    """Returns whether a run that resumes with ``current`` can keep ``earlier``'s number of workers.

    It can if the environment, ``workers``, ``num_envs`` and ``deterministic`` are unchanged.
    """
    deciding = {"environment.workers", "environment.num_envs", "run.deterministic"}
    return earlier.task == current.task and deciding.isdisjoint(earlier.differences(current))


def _probe_for_resuming(config: Config, rank: int) -> Probe | None:
    """Finds the environment's spaces for a resumed run, without timing its steps again.

    Steps may be expensive. Returns None unless ``environment.workers`` is "auto" and the run
    directory records a number of worker processes for the same environment and settings.
    """
    if config.environment.workers != "auto" or config.run.directory is None:
        return None
    earlier = None
    with suppress(RunDirectoryError):  # The node that owns the record reports the error.
        nodes = sorted(config.run.directory.glob("nodes/*"))
        earlier = next(filter(None, map(newest_record, nodes)), None)
    if earlier is None:
        return None
    probe = probe_environment(config.with_workers(earlier.workers), BLOCK * rank)
    if not _decision_holds(earlier, make_record(config, probe.spec)):
        return None
    return replace(probe, reason=_DECIDED_BEFORE)


def evaluation_instances(config: Config, rank: int, folder: Path) -> list[Instance]:
    """Returns a unique index and a directory in ``folder`` for each evaluation environment.

    ``run.eval_envs`` sets their number. With worker processes, the default is one, because such a
    simulator may be large or need a licence.
    """
    settings = config.environment
    default = 1 if settings.worker_count else min(settings.num_envs, EVALUATION_MAX)
    return numbered_instances(
        BLOCK * rank + TRAINING_MAX, config.run.eval_envs or default, folder, evaluation=True
    )


def check_evaluation(config: Config, spec: EnvironmentSpec, rank: int = 0) -> None:
    """Raises ConfigError unless the environment works with ``run.eval_args`` and keeps its spaces.

    ``spec`` has the spaces of training. The node's ``rank`` gives the trial environment a simulator
    index that no other node uses.
    """
    if not config.run.eval_args:
        return
    try:
        with temporary_instances(1, BLOCK * rank + TRAINING_MAX, evaluation=True) as (instance,):
            evaluation_spec = specification(
                config.environment.with_args(config.run.eval_args), instance
            )
    except ConfigError as error:
        raise ConfigError(
            f"run.eval_args: {str(error).replace('--env-arg', '--eval-arg')}"
        ) from error
    spaces = (
        ("observations", evaluation_spec.observation(), spec.observation()),
        ("actions", evaluation_spec.actions.describe(), spec.actions.describe()),
    )
    differences = [
        f"{name} {evaluated} instead of {trained}"
        for name, evaluated, trained in spaces
        if evaluated != trained
    ]
    if differences:
        raise ConfigError(
            f"run.eval_args: with them, the environment has {'; '.join(differences)}, so the model "
            "can't be evaluated in it. Use only arguments that keep observations and actions."
        )


def automatic_device(node: int, gpus: int) -> str:
    """Returns "cuda:N" for the ``node``-th node on this machine (from 0), or "cpu" without GPUs.

    The nodes get the ``gpus`` GPUs in turn.
    """
    return f"cuda:{node % gpus}" if gpus else "cpu"


def choose_device(config: NodeConfig, node: int) -> torch.device:
    """Returns the device that ``config.device`` names. A numbered GPU becomes the current one.

    ``node`` is the node's position among those on this machine, from 0. With "auto", it selects the
    GPU.

    Raises:
        Error: The machine doesn't have the device.
    """
    name = config.device
    if name == "auto":
        name = automatic_device(node, torch.cuda.device_count())
    device = torch.device(name)
    if device.type == "cuda" and (device.index or 0) >= torch.cuda.device_count():
        raise Error(
            f"node.device: {name} is not available: this machine has {torch.cuda.device_count()} "
            "CUDA device(s). Use --device cpu.",
            ExitCode.CUDA,
        )
    if device.index is not None:
        torch.cuda.set_device(device)  # Streams, graphs and pinned memory use the current device.
    return device


def check_deterministic(config: Config, nodes: int) -> None:
    """Raises ConfigError for a deterministic run of several nodes, whose timing always varies."""
    if config.run.deterministic and nodes > 1:
        raise ConfigError(
            f"run.deterministic: true works only with one node, not with {nodes}. Start one node, "
            "or use false."
        )


@dataclass(frozen=True, slots=True)
class Parts:
    """The network, optimiser and algorithm of a node, with the flat vectors that peers average.

    Attributes:
        algorithm: The algorithm, which holds the network and the optimiser.
        flat: The network's parameters as one vector.
        vectors: The parameters and the optimiser's state as flat vectors, for ``Connection``.
        schema: The layout of the parameters.
        network: The description of the network.
    """

    algorithm: Algorithm
    flat: FlatParameters
    vectors: Mapping[str, torch.Tensor]
    schema: Schema
    network: str


def build_parts(config: Config, spec: EnvironmentSpec, rank: int, device: torch.device) -> Parts:
    """Builds a node's network, optimiser and algorithm on ``device``.

    The initial parameters are equal on every node. ``rank`` changes only the algorithm's seed.
    """
    check_functions(config.algorithm)
    network = _build_network(config, spec, device)
    flat = FlatParameters(network, device)
    optimizer = build_optimizer(
        optimizer_settings(config.algorithm), flat.numel, device, flat.learning
    )
    try:
        algorithm = build_algorithm(
            config.algorithm, network, flat, optimizer, seed=torch_seed(config.run.seed, rank)
        )
    except ConfigError as error:
        raise ConfigError(f"algorithm: {error}.") from error
    # A GPU recomputes activations faster than it stores them. A subclass may learn differently.
    algorithm.reuse_activations = (
        device.type == "cpu" and algorithm.ONE_STEP and config.algorithm.name in ALGORITHMS
    )
    if device.type == "cuda" and _uses_cuda_graphs(config):
        algorithm.executor = Graphs(CudaRecorder(device), flat.learning)
    vectors = {"parameters": flat.parameters, **optimizer.state}
    return Parts(
        algorithm,
        flat,
        vectors,
        Schema(flat.entries, flat.numel, flat.trainable_from),
        network.describe(),
    )


def check_parts(config: Config, spec: EnvironmentSpec) -> Network:
    """Builds the network on the CPU to check the settings, and returns it. Raises ConfigError.

    It also creates a custom algorithm, because its constructor may raise.
    """
    device = torch.device("cpu")
    if config.algorithm.name in ALGORITHMS:
        check_functions(config.algorithm)
        return _build_network(config, spec, device)
    return build_parts(config, spec, 0, device).algorithm.network


def _uses_cuda_graphs(config: Config) -> bool:
    """Returns whether to use CUDA graphs. Only built-in code is known to support them."""
    return (
        config.node.cuda_graphs
        and config.algorithm.name in ALGORITHMS
        and config.network.name in NETWORK_NAMES
    )


def _build_network(config: Config, spec: EnvironmentSpec, device: torch.device) -> Network:
    """Builds the algorithm's network on the CPU, with the memory layout for ``device``.

    Raises:
        ConfigError: The network is not supported.
    """
    algorithm_class = find_algorithm(config.algorithm.name)
    refuse_combinations(config.algorithm.label, algorithm_class, spec, config.network.values())
    try:
        with network_lock:
            network = build_network(
                spec,
                # This is faster on the CPU. The parameters keep their layout.
                channels_last=device.type == "cpu",
                seed=config.run.seed,
                heads=algorithm_class.HEADS,
                **config.network.values(),
            )
    except ValueError as error:
        raise ConfigError(f"network: {error}") from error
    try:
        network.freeze(config.network.freeze)
    except ValueError as error:
        raise ConfigError(f"network.freeze: {error}") from error
    return network


def check_memory(config: Config, spec: EnvironmentSpec, nodes_here: int, available: int) -> None:
    """Raises ConfigError if the algorithm's replay buffer exceeds this node's share of the memory.

    Args:
        nodes_here: The number of the run's nodes on this machine.
        available: The bytes that are available to all of them (``memory.available_bytes``).
    """
    limit_mb = config.node.max_memory_mb
    if isinstance(limit_mb, int):
        share = limit_mb * 1_000_000
    else:
        share = int(STOP_SHARE * available / nodes_here)
    algorithm_class = find_algorithm(config.algorithm.name)
    algorithm_class.check_memory(
        config.algorithm,
        spec,
        spec.node_columns(config.environment.num_envs),
        max(0, share - NODE_BYTES),
    )


def build_collector(
    config: Config, spec: EnvironmentSpec, algorithm: Algorithm, report: Report
) -> Collector:
    """Creates the rollout buffer, and the collector that fills it with environment steps.

    With several worker processes, each steps at its own pace (``FirstReady``). All environments
    step together (``LockStep``) otherwise, and also if the run is deterministic or the algorithm
    lacks ``SUPPORTS_UNEVEN_STEPS``.
    """
    settings = config.environment
    device = algorithm.device
    columns = spec.node_columns(settings.num_envs)
    rollout = Rollout(
        spec,
        config.algorithm.num_steps,
        columns,
        pinned=device.type == "cuda",
        extra=algorithm.per_step(),
        device=device,
    )
    if min(settings.worker_count, settings.num_envs) < 2 or config.run.deterministic:
        return LockStep(algorithm, rollout, report)
    if not algorithm.SUPPORTS_UNEVEN_STEPS:
        _log.info(
            "every step waits for the slowest environment, because %s doesn't set "
            "SUPPORTS_UNEVEN_STEPS",
            config.algorithm.label,
        )
        return LockStep(algorithm, rollout, report)
    return FirstReady(algorithm, rollout, report)


def build_actors(
    config: Config,
    spec: EnvironmentSpec,
    supervisor: Supervisor,
    collector: Collector,
    rank: int,
    folder: Path,
    threads: int,
    interrupted: Callable[[], bool],
    updates: int = 0,
    wrapper_states: Sequence[WrapperState] = (),
    args: Mapping[str, Any] | None = None,
) -> list[Actor]:
    """Creates the threads that step the node's environments, without starting them.

    They write into ``collector.buffer``. It also seeds the process's global random generators.

    Args:
        folder: The folder in which every environment gets its own directory.
        threads: The number of CPU threads that the environments of all actors may use together.
        interrupted: Returns true if the node has to stop, which ends every wait for an actor.
        updates: The number of updates before these environments start. Their seeds depend on it, so
            that a resumed node gets new episodes.
        wrapper_states: The wrapper states of earlier environments. If there are more environments
            now, some states are used several times.
        args: The attributes of the environments that callbacks have set.
    """
    settings = config.environment
    count = _number_of_actors(settings, collector)
    seed_process(environment_seeds(config.run.seed, rank, 0, 1, updates)[0])
    monitor = CrashMonitor(spec.fixed_num_envs or settings.num_envs, settings.crash_penalty)

    def make(
        seeds: list[int], instances: list[Instance], workers: int, alive: Callable[[], None]
    ) -> Environments:
        """Creates one actor's environments, which call ``alive`` after each of their calls."""
        environments = make_environments(
            settings.id,
            len(seeds),
            seeds=seeds,
            instances=instances,
            num_threads=max(1, threads // count),
            action_masks=spec.masked is not None,
            monitor=monitor,
            timeout_s=settings.timeout_s,
            alive=alive,
            **{**settings.options(), "workers": workers},
        )
        if environments.num_envs != (spec.fixed_num_envs or len(seeds)):
            environments.close()
            raise UnsupportedEnvironment(
                f"environment {settings.id!r}: for num_envs={len(seeds)}, the factory returned "
                f"{environments.num_envs} environments "
                f"instead of {spec.fixed_num_envs or len(seeds)}. "
                f"Use --num-envs {environments.num_envs}."
            )
        return environments

    actors = []
    worker_shares = shards(max(settings.worker_count, count), count)
    for number, share in enumerate(shards(settings.num_envs, count)):
        seeds = environment_seeds(config.run.seed, rank, number, len(share), updates)
        environments = range(spec.fixed_num_envs) or share
        states = []
        if wrapper_states:
            states = [
                wrapper_states[environment % len(wrapper_states)] for environment in environments
            ]
        instances = numbered_instances(BLOCK * rank + share.start, len(share), folder)
        name = f"actor {number}"
        workers = len(worker_shares[number]) if settings.worker_count else 0
        create = partial(make, seeds, instances, workers)
        columns = range(spec.columns(environments.start), spec.columns(environments.stop))
        actors.append(
            Actor(
                supervisor,
                name,
                create,
                collector.buffer,
                columns,
                settings.timeout_s,
                interrupted,
                states,
                args,
                uses_workers=workers > 0,
            )
        )
    return actors


def _number_of_actors(settings: EnvironmentConfig, collector: Collector) -> int:
    """Returns the number of threads that step the environments.

    If the worker processes step at their own pace, each gets a thread. Otherwise one thread is
    enough. With a GPU there are two, so that it chooses actions for one while the other steps.
    """
    if isinstance(collector, FirstReady):
        return min(settings.worker_count, settings.num_envs, ACTORS_MAX)
    if collector.algorithm.device.type == "cuda" and not collector.rollout.spec.fixed_num_envs:
        return min(2, settings.num_envs)
    return 1


def _without_folder(value: object) -> object:
    """Shortens ``path/to/file.py:Name`` to ``file.py:Name``. Returns other values unchanged."""
    return file_label(value) if isinstance(value, str) else value


def _source_fields(config: Config) -> dict[str, str]:
    """Returns checksums of the user's source files by file name, for comparison between nodes.

    They cover environment, wrappers, network and algorithm. Callbacks and schedules may differ
    between nodes, so their files are left out.
    """
    files = source_files(
        [
            config.environment.id,
            *config.environment.wrappers,
            config.network.name,
            config.algorithm.name,
        ]
    )
    fields: dict[str, str] = {}
    others = []
    for name, path in files.items():
        field = name.encode()[-WORD_MAX:].decode(errors="ignore")
        digest = checksum(path)[:8]
        if len(fields) < NAMED_SOURCES_MAX and field not in fields:
            fields[field] = digest
        else:
            others.append(f"{name} {digest}")
    if others:
        fields["other source files"] = ", ".join(others)
    return fields


def agreement(
    config: Config, spec: EnvironmentSpec, parts: Parts, hosts: HostList, topology: Topology
) -> Mapping[str, str]:
    """Returns the settings that must be equal on all nodes, as strings by name.

    Averaging different models is meaningless. The discount and the clipping of rewards are included
    because they set the scale of values, and an average of two scales would fit neither node.
    Learning rate, entropy bonus, device, num_envs and num_steps may differ.
    """
    algorithm = config.algorithm
    built_in = {
        base
        for algorithm_class in ALGORITHMS.values()
        for base in algorithm_class.Settings.__mro__
        if issubclass(base, AlgorithmSettings)
    }
    inherited = {
        name for base in built_in if isinstance(algorithm, base) for name in base.model_fields
    }
    # A custom algorithm may add settings, and all of those must be equal.
    added_names = sorted(type(algorithm).model_fields.keys() - inherited)
    added_settings = [
        f"{name}={_without_folder(getattr(algorithm, name))!r}" for name in added_names
    ]
    targets = [f"{target.measure} {target.value}" for target in config.run.targets]
    fields = {
        **spec.agreement(),
        "spaces": "; ".join(spec.spaces.values()),
        "network": parts.network,
        "frozen parameters": " ".join(sorted(config.network.freeze)),
        "layout": parts.schema.fingerprint,
        "algorithm": " ".join([algorithm.label, *added_settings]),
        **_source_fields(config),
        "gamma": repr(algorithm.gamma),
        "clip_rewards": repr(algorithm.clip_rewards),
        "crash_penalty": repr(config.environment.crash_penalty),
        "optimizer": algorithm.optimizer,
        "scale_with_nodes": repr(getattr(algorithm, "scale_with_nodes", False)),
        "gossip": "on" if config.gossip.enabled else "off",
        "topology": Path(topology.name).name,
        "hosts": hosts.agreed(len(hosts)),
        "topology graph": topology.digest(),
        "total_env_steps": str(config.run.total_env_steps),
        "targets": ", ".join(targets) or "none",
        "best_by": config.run.best_by,
        "seed": str(config.run.seed),
    }
    return {field: shortened(value) for field, value in fields.items()}
