"""Builds the parts of a node from its settings: network, optimiser, algorithm and collector.

It also computes the configuration fingerprint: the settings that must be equal on all nodes.
"""

import hashlib
import logging
from collections.abc import Callable, Mapping
from pathlib import Path

import torch

from zpala.config.budgets import describe_budget
from zpala.config.sections import Config
from zpala.errors import ConfigError
from zpala.experience.log import ExperienceLog
from zpala.experience.replay import LogReplayBuffer
from zpala.experience.strategies.strategy import Strategy
from zpala.gossip.codec import shortened
from zpala.gossip.hosts import HostList
from zpala.gossip.messages import WORD_MAX
from zpala.gossip.parameter_layout import ParameterLayout
from zpala.gossip.topology import Topology
from zpala.node.loop.collectors import AsyncCollector, Collector, HybridCollector, LockStepCollector
from zpala.node.loop.compiler import build_compiler
from zpala.node.loop.overlapping_collector import OverlappingCollector
from zpala.node.loop.updates import ReplayUpdater, Updater
from zpala.node.reporting.metrics import MetricsAggregator
from zpala.node.setup.experience_log import log_replay_bytes
from zpala.node.setup.ignored_settings import refuse_unusable_network
from zpala.node.setup.sharing_strategy import steps_unevenly, why_no_log_replay
from zpala.rl.algorithm_lookup import (
    ALGORITHMS,
    build_algorithm,
    find_algorithm,
    network_for,
    own_methods,
    runs_shipped_steps,
)
from zpala.rl.algorithms.a2c import A2CSettings
from zpala.rl.compatibility import refuse_combinations
from zpala.rl.learning.algorithm import Algorithm, Context
from zpala.rl.learning.cuda_graphs import CudaRecorder, GraphExecutor
from zpala.rl.learning.executor import Executor
from zpala.rl.learning.hyperparameters import AlgorithmSettings, check_functions, schedules, value_at
from zpala.rl.learning.off_policy import OffPolicy, ReplaySettings
from zpala.rl.learning.optimizers import build_optimizer
from zpala.rl.learning.replay_buffer import bytes_needed
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import Network
from zpala.rl.models.settings import NETWORK_NAMES
from zpala.rl.seeding import torch_seed
from zpala.rl.spec import EnvironmentSpec
from zpala.system.global_state import network_lock
from zpala.system.memory import STOP_SHARE
from zpala.system.user_code.file_importer import file_label
from zpala.system.user_code.references import CodeReference
from zpala.system.user_code.source_discovery import checksum, source_files
from zpala.version import exact_version

# A node needs this much memory besides a replay buffer: for PyTorch, an image network and a
# rollout.
NODE_BYTES = 500_000_000
# At most this many source files get their own field in the configuration fingerprint, which must fit in a message.
NAMED_SOURCES_MAX = 12
# These settings of an algorithm depend on the machine, so they may differ between nodes.
MACHINE_SETTINGS = ("num_steps", "capacity", "keep_replay")

_log = logging.getLogger(__name__)


def create_algorithm(
    config: Config,
    spec: EnvironmentSpec,
    rank: int,
    device: torch.device,
    interrupted: Callable[[], bool] | None = None,
    *,
    is_trial: bool = False,
) -> Algorithm:
    """Builds a node's network, optimiser and algorithm on ``device``.

    The initial parameters are equal on every node. ``rank`` changes only the algorithm's seed. If ``interrupted`` is
    given, the algorithm may get a compiling executor, which the caller must close. That executor stops waiting for the
    compiler once ``interrupted()`` is true. For ``is_trial``, see ``build_network``.
    """
    settings = config.algorithm
    check_functions(settings)
    network = _build_network(config, spec, device, is_trial=is_trial)
    flat = FlatParameters(network, device)
    executor = create_executor(config, spec, flat, interrupted)
    replay = None
    if isinstance(settings, ReplaySettings) and not why_no_log_replay(config, spec):
        replay = LogReplayBuffer(settings.capacity, clips_rewards=settings.clip_rewards, pinned=device.type == "cuda")
    # Only built-in one-step algorithms reuse the activations of acting, because a subclass may learn differently. A GPU
    # recomputes activations faster than it stores them. With asynchronous collection, some would come from older
    # parameters.
    is_one_step = runs_shipped_steps(settings.name) and find_algorithm(settings.name).CAPABILITIES.one_step
    reuses = is_one_step and device.type == "cpu" and not steps_unevenly(config)
    steps = _steps_per_update(config)
    acts_ahead = overlaps(config, has_gpu=device.type == "cuda")
    reuses = reuses and steps == 1 and not acts_ahead
    optimizer = build_optimizer(settings, flat)
    seed = torch_seed(config.run.seed, rank)
    try:
        return build_algorithm(
            Context(network, flat, optimizer, settings, seed, executor, reuses, replay, steps, acts_ahead)
        )
    except ConfigError as error:
        raise ConfigError(f"algorithm: {error}.") from error


def _steps_per_update(config: Config) -> int:
    """Returns the number of A2C's optimiser steps per rollout. Several need A2C's own methods, because of V-trace."""
    settings = config.algorithm
    if not isinstance(settings, A2CSettings) or own_methods(settings.name) & {"act", "per_step", "update"}:
        return 1
    return settings.steps_per_update(config.environment.num_envs)


def overlaps(config: Config, *, has_gpu: bool) -> bool:
    """Returns whether the environments step during updates. ``environment.workers`` must be resolved to a number."""
    settings = config.algorithm
    is_wanted = has_gpu if config.node.overlap == "auto" else config.node.overlap
    # A copy of the user's algorithm or network might lack a state that learning changes.
    is_built_in = runs_shipped_steps(settings.name) and config.network.name in NETWORK_NAMES
    allows_lag = isinstance(settings, A2CSettings) and settings.envs_per_step is not None
    return is_wanted and is_built_in and allows_lag and not config.environment.worker_count


def create_executor(
    config: Config, spec: EnvironmentSpec, flat: FlatParameters, interrupted: Callable[[], bool] | None
) -> Executor | None:
    if not flat.parameters.is_cuda:
        return None if interrupted is None else build_compiler(config, spec, flat, interrupted)
    # Only built-in code is known to support CUDA graphs.
    if (
        config.node.compile is not False
        and runs_shipped_steps(config.algorithm.name)
        and config.network.name in NETWORK_NAMES
    ):
        return GraphExecutor(CudaRecorder(flat.parameters.device), flat.learning)
    if config.node.compile is True:
        _log.info("training continues without compiling its steps: CUDA graphs need a built-in algorithm and network")
    return None


def describe_controller(config: Config) -> list[str]:
    """Returns a line that describes the role of the user's hand-written controller, if the run has one."""
    if config.environment.controller is None:
        return []
    role = "the agent learns a correction to it"
    if not find_algorithm(config.algorithm.name).CAPABILITIES.correction:
        role = f"it is only the baseline, because {config.algorithm.label} can't correct it"
    elif config.environment.compare_only:
        role = "it is only the baseline, because of --compare-only"
    return [f"controller {config.environment.controller_label}: {role}"]


def check_parts(config: Config, spec: EnvironmentSpec) -> Network:
    """Builds the network on the CPU to check the settings, and returns it. Raises ConfigError.

    It also creates a custom algorithm, because its constructor may raise.
    """
    device = torch.device("cpu")
    if config.algorithm.name in ALGORITHMS:
        check_functions(config.algorithm)
        return _build_network(config, spec, device, is_trial=True)
    return create_algorithm(config, spec, 0, device, is_trial=True).network


def _build_network(config: Config, spec: EnvironmentSpec, device: torch.device, *, is_trial: bool) -> Network:
    """Builds the algorithm's network on the CPU, with the memory layout for ``device``."""
    algorithm_class = find_algorithm(config.algorithm.name)
    refuse_combinations(config.algorithm.label, algorithm_class, spec, config.network)
    try:
        with network_lock:
            channels_last = device.type == "cpu"  # This is faster on the CPU. The parameters keep their layout.
            network = network_for(
                config.algorithm, spec, config.network, config.run.seed, channels_last=channels_last, is_trial=is_trial
            )
    except ValueError as error:
        raise ConfigError(f"network: {error}") from error
    refuse_unusable_network(config, spec, network)
    try:
        network.freeze(config.network.freeze)
    except ValueError as error:
        raise ConfigError(f"network.freeze: {error}") from error
    return network


def replay_bytes(config: Config, spec: EnvironmentSpec) -> int:
    """Returns the memory of a node's full replay buffer, or 0 if the algorithm has none."""
    settings = config.algorithm
    if not isinstance(settings, ReplaySettings):
        return 0
    if why_no_log_replay(config, spec):
        return bytes_needed(spec, settings.capacity, spec.num_slots(config.environment.num_envs))
    return log_replay_bytes(spec, settings.capacity)


def check_memory(config: Config, spec: EnvironmentSpec, nodes_here: int, available: int) -> None:
    """Raises ConfigError if a replay buffer exceeds this node's share of ``available`` bytes, or is too small."""
    settings = config.algorithm
    if not isinstance(settings, ReplaySettings):
        return
    # The settings can't check this themselves, because the number of slots depends on the number of agents.
    slots = spec.num_slots(config.environment.num_envs)
    if settings.capacity < settings.num_steps * slots:
        raise ConfigError(
            f"algorithm.capacity = {settings.capacity:,} is less than one rollout of "
            f"{settings.num_steps} steps in {slots} slots, "
            f"one for each agent of each environment. Use at least {settings.num_steps * slots:,}."
        )
    limit_mb = config.node.max_memory_mb
    share = limit_mb * 1_000_000 if isinstance(limit_mb, int) else int(STOP_SHARE * available / nodes_here)
    allowed = max(0, share - NODE_BYTES)
    needed = replay_bytes(config, spec)
    if needed > allowed:
        # The memory is nearly proportional to the capacity.
        raise ConfigError(
            f"algorithm.capacity = {settings.capacity:,} env_steps of {spec.id} need "
            f"{needed / 1e9:.1f} GB of memory, but this node may use "
            f"{allowed / 1e9:.1f} GB. Use at most about {int(0.95 * settings.capacity * allowed / needed):,}."
        )


def build_updates(config: Config, algorithm: Algorithm, report: MetricsAggregator, faults: Path) -> Updater:
    if isinstance(algorithm, OffPolicy):
        return ReplayUpdater(algorithm, report, faults, is_deterministic=config.run.deterministic)
    return Updater(algorithm, report, faults)


def build_collector(config: Config, updates: Updater, log: ExperienceLog, hosts: int = 1) -> Collector:
    """Creates the rollout collector that suits the settings. ``hosts`` is the initial number of nodes."""
    slots = log.format.spec.num_slots(config.environment.num_envs)
    device = updates.algorithm.device
    if overlaps(config, has_gpu=device.type == "cuda"):
        is_fixed = config.run.deterministic or device.type == "cpu"
        return OverlappingCollector(updates, log, slots, is_fixed=is_fixed)
    if steps_unevenly(config):
        if updates.algorithm.CAPABILITIES.uneven_steps:
            return AsyncCollector(updates, log, slots)
        text = "every step waits for the slowest environment, because the CAPABILITIES of %s don't declare uneven_steps"
        _log.info(text, config.algorithm.label)
    if not log.strategy.SHARES_STEPS:
        return LockStepCollector(updates, log, slots)
    if hosts == 1 and slots == log.strategy.settings.slots:
        return HybridCollector(updates, log, slots)
    return AsyncCollector(updates, log, slots)


def _algorithm_fields(algorithm: AlgorithmSettings) -> dict[str, str]:
    """Returns the algorithm's settings that must match on all nodes, as strings by name.

    The field "algorithm" has its name, and any custom settings that it adds, because their number has no limit.
    """
    inherited = {
        name
        for algorithm_class in ALGORITHMS.values()
        for base in algorithm_class.Settings.__mro__
        if issubclass(base, AlgorithmSettings) and isinstance(algorithm, base)
        for name in base.model_fields
    }
    custom = sorted(type(algorithm).model_fields.keys() - inherited)
    words = [algorithm.label, *(f"{name}={_describe_setting(algorithm, name)}" for name in custom)]
    names = sorted(inherited - {"name", *MACHINE_SETTINGS})
    return {"algorithm": " ".join(words), **{name: _describe_setting(algorithm, name) for name in names}}


def _describe_setting(algorithm: AlgorithmSettings, name: str) -> str:
    """Returns a setting's value in a form that is equal on all machines. A schedule function is described by values."""
    value = getattr(algorithm, name)
    if not isinstance(value, str):
        return repr(value)
    if name not in schedules(algorithm):
        return file_label(value)  # The folder of a file may differ between machines.
    # The last digits may differ between machines, too.
    values = [f"{value_at(value, percent / 100):.6g}" for percent in range(101)]
    digest = hashlib.sha256(" ".join(values).encode()).hexdigest()[:8]
    return f"a function from {values[0]} over {values[50]} to {values[-1]} (checksum {digest})"


def _source_fields(config: Config) -> dict[str, str]:
    """Returns checksums of the user's source files by file name, for comparison between nodes.

    They cover environment, controller, wrappers, network and algorithm. The files of callbacks may differ
    between nodes, and schedule functions are compared by their values.
    """
    environment = config.environment
    names = [environment.id, *environment.controller_names, *environment.wrappers]
    names += [config.network.name, config.algorithm.name]
    fields: dict[str, str] = {}
    others = []
    for name, path in source_files(names).items():
        field = name.encode()[-WORD_MAX:].decode(errors="ignore")
        digest = checksum(path)[:8]
        if len(fields) < NAMED_SOURCES_MAX and field not in fields:
            fields[field] = digest
        else:
            others.append(f"{name} {digest}")
    if others:
        fields["other source files"] = ", ".join(others)
    return fields


def config_fingerprint(
    config: Config,
    spec: EnvironmentSpec,
    network: Network,
    schema: ParameterLayout,
    hosts: HostList,
    topology: Topology,
    strategy: Strategy,
) -> Mapping[str, str]:
    """Returns the settings that must be equal on all nodes, as strings by name.

    Averaging different models is meaningless, and one node with another learning rate or objective
    changes the models of all. The callbacks are included because they change the environments of
    all nodes. The device may differ, and so may num_envs and num_steps unless the nodes share
    their batch.
    """
    environment = config.environment
    correction = f"{environment.controller_label}, max_correction={environment.max_correction}"
    targets = [f"{target.measure} {target.value}" for target in config.run.targets]
    callbacks = [CodeReference.parse(call).label for call in config.run.callbacks]
    fields = {
        "zpala": exact_version(),
        **spec.config_fingerprint(),
        "spaces": "; ".join(spec.spaces.values()),
        "network": network.describe(),
        "frozen parameters": " ".join(sorted(config.network.freeze)),
        "layout": schema.fingerprint,
        **_algorithm_fields(config.algorithm),
        **_source_fields(config),
        "callbacks": ", ".join(callbacks) or "none",
        "corrected controller": correction if spec.controller else "none",
        "crash_penalty": repr(environment.crash_penalty),
        "batch": strategy.config_fingerprint(spec.agents),
        "gossip": "on" if config.gossip.enabled else "off",
        **config.gossip.config_fingerprint(),
        "topology": Path(topology.name).name,
        "hosts": hosts.agreed(len(hosts)),
        "topology graph": topology.digest(),
        "budget": describe_budget(config.run.budget),
        "targets": ", ".join(targets) or "none",
        "best_by": config.run.best_by,
        "seed": str(config.run.seed),
    }
    if hosts.is_rendezvous:  # Nodes may know different sets of peers, because files become visible with a delay.
        del fields["hosts"], fields["topology graph"]
    return {field: shortened(value) for field, value in fields.items()}
