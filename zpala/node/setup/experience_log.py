"""Opens a node's experience log with its strategy, and loads the transitions of earlier processes and runs."""

import logging
import threading
import time
from collections import Counter, deque
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path

import numpy as np
import torch

from zpala.config.sections import Config
from zpala.environments.spaces.storage_format import StorageFormat
from zpala.errors import ConfigError, RunDirectoryError
from zpala.experience.earlier_runs import ImportedSteps, read_runs
from zpala.experience.files import (
    CHUNK_BYTES,
    LogFileChunk,
    LogFileHeader,
    LogFileWriter,
    SpaceLayout,
    fields_of,
    read_file,
    read_files,
)
from zpala.experience.log import ExperienceLog
from zpala.experience.progress_counters import ProgressCounters
from zpala.experience.replay import LogReplayBuffer
from zpala.experience.strategies.own_rollouts import OwnRollouts
from zpala.experience.strategies.sharing import SharingStrategy
from zpala.experience.strategies.strategy import BatchRoundSettings, Strategy
from zpala.experience.transition_records import IMPORTED, VERSION, StepFormat, Steps
from zpala.gossip.events import TransitionChunk
from zpala.gossip.messages import ExperienceLogId
from zpala.gossip.transition_store import INDEX_BYTES, TransitionStore
from zpala.node.loop.node_count_scaling import CubeRootScaling, GrowingBatchScaling, batch_grows
from zpala.node.setup.sharing_strategy import choose_strategy, why_no_log, why_no_log_replay
from zpala.results.transition_table import units_of
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.off_policy import OffPolicy
from zpala.rl.spec import EnvironmentSpec
from zpala.runs.directory import check_run_format
from zpala.system.logging_setup import DETAIL
from zpala.system.user_code.file_importer import original_path

AUTO_BYTES = 250_000_000  # the default disk limit of a log, unless a replay buffer needs more
REPLAY_MARGIN = 1.35  # A log's files may retain as little as three quarters of their disk limit.
# Even with a smaller replay buffer, the store has room for several messages, and for the transitions since the last
# checkpoint.
STORE_BYTES_MIN = 16_000_000
HELD_ROUNDS = 4  # The store always retains the transitions of this many rounds, for peers to fetch.
SLOTS_PER_NODE = 64  # To size the store, each node is assumed to have this many slots, or this node's if more.

_log = logging.getLogger(__name__)


def new_log_id(rank: int) -> ExperienceLogId:
    return ExperienceLogId(rank, time.time_ns())


def log_replay_bytes(spec: EnvironmentSpec, capacity: int) -> int:
    """Returns the memory, in bytes, of a full replay buffer backed by the experience log, transitions included."""
    step_bytes = StepFormat(spec, {}).dtype.itemsize
    return (
        max(capacity, STORE_BYTES_MIN // step_bytes) * (step_bytes + INDEX_BYTES)
        + capacity * LogReplayBuffer.CELL_BYTES
    )


def open_log(
    config: Config,
    spec: EnvironmentSpec,
    algorithm: Algorithm,
    *,
    slots: int,
    rank: int = 0,
    hosts: int = 1,
    node: Path | None = None,
    task: str = "",
    units: SpaceLayout = SpaceLayout(),  # noqa: B008 - it is frozen
) -> ExperienceLog:
    """Returns the empty experience log of a node.

    The node has ``slots`` slots, one per environment and agent. ``config`` has the whole run's ``num_envs``.

    If the run saves its transitions, the log writes into the directory ``node``. The caller must then close the log's
    ``writer``.
    """
    step_format = StepFormat(spec, algorithm.per_step())
    step_bytes = step_format.dtype.itemsize
    replay = (
        algorithm.replay if isinstance(algorithm, OffPolicy) and isinstance(algorithm.replay, LogReplayBuffer) else None
    )
    disk_bytes = AUTO_BYTES if replay is None else max(AUTO_BYTES, int(REPLAY_MARGIN * replay.capacity * step_bytes))
    if config.run.experience_mb != "auto":
        disk_bytes = int(1e6 * config.run.experience_mb)
    log = new_log_id(rank)
    writer = None
    held_steps = 0
    if node is not None and not why_no_log(config, spec, algorithm):
        writer = LogFileWriter(
            node, LogFileHeader(log=log, task=task, fields=fields_of(step_format.dtype), units=units), disk_bytes
        )
        held_steps = disk_bytes // step_bytes
    if replay is not None:
        held_steps = max(replay.capacity, STORE_BYTES_MIN // step_bytes)

    run_slots = spec.num_slots(config.environment.num_envs)
    shortest = algorithm.shortest_rollout() or 0
    round_steps = max(config.algorithm.num_steps * run_slots, shortest * hosts * max(slots, SLOTS_PER_NODE))
    held_steps = max(held_steps, HELD_ROUNDS * round_steps)
    # Which transitions PPO reuses must not depend on how many nodes this node knew at its start.
    usable_steps = held_steps if isinstance(algorithm, OffPolicy) else max(held_steps, AUTO_BYTES // step_bytes)
    round_settings = BatchRoundSettings(
        num_steps=config.algorithm.num_steps,
        slots=run_slots,
        shortest=shortest,
        stores_frames=replay is None,
        # An algorithm's own ``update`` may change the transitions before the buffer gets them.
        keeps_skipped=replay is None and type(algorithm).update is OffPolicy.update,
        size_max=usable_steps // HELD_ROUNDS,
        wait_s=config.gossip.exchange_timeout_s,
    )
    strategy = _build_strategy(config, spec, algorithm, round_settings, log, slots, hosts)
    store = (
        TransitionStore(step_bytes, held_steps, threading.RLock())
        if strategy.SHARES_STEPS or replay is not None
        else None
    )
    return ExperienceLog(step_format, strategy, store=store, writer=writer, replay=replay)


def _build_strategy(
    config: Config,
    spec: EnvironmentSpec,
    algorithm: Algorithm,
    round_settings: BatchRoundSettings,
    log: ExperienceLogId,
    slots: int,
    hosts: int,
) -> Strategy:
    """Creates the experience-sharing strategy, and logs why it was chosen."""
    choice = choose_strategy(config, spec, algorithm)
    if choice.is_fallback and hosts > 1:
        _log.warning("learning from %s, so the run needs more env_steps: %s", choice.strategy.NAME, choice.reason)
    else:
        _log.info("learning from %s, because %s", choice.strategy.NAME, choice.reason, extra=DETAIL)
    progress = ProgressCounters(config.run.budget)
    if issubclass(choice.strategy, SharingStrategy):
        return choice.strategy(round_settings, log, slots, progress, time.monotonic)
    share = slots / round_settings.slots
    grows = batch_grows(config)
    scaling = GrowingBatchScaling(algorithm, share) if grows else CubeRootScaling(config, algorithm, share)
    own_settings = replace(round_settings, slots=slots)
    return OwnRollouts(own_settings, log, progress, scaling, averages_each_step=isinstance(algorithm, OffPolicy))


# ---- the steps of earlier runs -------------------------------------------------------------------


def read_earlier_runs(config: Config, environment: StorageFormat, task: str) -> deque[ImportedSteps]:
    """Returns the newest transitions of the earlier runs in ``run.steps_from``, as many as the replay buffer holds.

    ``task`` is the checksum of the environment's code and settings. It raises the errors of ``read_runs``.
    """
    kept: deque[ImportedSteps] = deque()
    if not config.run.steps_from:
        return kept
    if reason := why_no_log_replay(config, environment.spec):
        raise ConfigError(
            f"run.steps_from: this run can't learn from a log, because {reason}. Or leave out --steps-from."
        )
    for run in config.run.steps_from:
        check_run_format(run)
    parts = read_runs(
        config.run.steps_from,
        LogFileHeader(log=ExperienceLogId(0, 0), task=task, fields=[], units=units_of(environment)),
        StepFormat(environment.spec, {}),
        has_wrappers=bool(config.environment.wrappers),
        insists=getattr(config.algorithm, "keep_replay", None) is True,
    )
    excess = -getattr(config.algorithm, "capacity", 0)  # The replay buffer would drop these steps at once.
    for part in parts:
        kept.append(part)
        excess += len(part.steps)
        while excess >= len(kept[0].steps):
            excess -= len(kept.popleft().steps)
    if excess > 0:
        kept[0] = kept[0]._replace(first=kept[0].first + excess, steps=kept[0].steps[excess:])
    return kept


def describe_earlier_runs(imported: Iterable[ImportedSteps]) -> list[str]:
    counts: Counter[Path] = Counter()
    for part in imported:
        counts[part.run] += len(part.steps)
    return [f"learning also from {count:,} env_steps of {original_path(str(run))}" for run, count in counts.items()]


def import_earlier_runs(log: ExperienceLog, imported: deque[ImportedSteps]) -> None:
    """Writes the ``imported`` transitions into the node's directory, so that the run no longer needs their sources."""
    for line in describe_earlier_runs(imported):
        _log.info("%s", line, extra=DETAIL)
    while imported and log.writer is not None:
        part = imported.popleft()
        log.writer.append(TransitionChunk(part.log, part.first, log.format.converted(part.steps).tobytes()))
        log.writer.flush()


# ---- the steps of earlier processes --------------------------------------------------------------


def read_earlier_steps(log: ExperienceLog, config: Config, node: Path, task: str) -> None:
    """Loads the newest usable transitions from the run directory's files into the experience log's memory.

    ``node`` is this node's directory. All nodes together may have written much more than fits in memory. So a first
    pass records only the model version of each chunk, and a second pass reads the newest chunks.
    """
    if log.writer is None and log.replay is not None and log.strategy.progress.learned:
        _log.warning("the replay buffer has only the transitions of live peers, because run.experience_mb is 0")
    if log.writer is None or log.store is None:
        return
    places: list[tuple[int, int, LogFileChunk]] = []  # the version, number of steps and location of each chunk
    versions: dict[ExperienceLogId, int] = {}
    lengths: Counter[ExperienceLogId] = Counter()
    left_out: Counter[str] = Counter()
    for part in read_files(node.parent.iterdir() if log.strategy.SHARES_STEPS else [node], CHUNK_BYTES):
        log_id, first, data = part.chunk
        steps = np.frombuffer(data, part.header.dtype)
        count = min(len(steps), first + len(steps) - lengths[log_id])
        if count <= 0:  # Every node has a copy of the imported steps.
            continue
        lengths[log_id] = first + len(steps)
        if reason := _why_left_out(part.header, log, config, task):
            left_out[reason] += count
        else:
            versions[log_id] = max(versions.get(log_id, IMPORTED), int(steps[VERSION][-1]))
            places.append((versions[log_id], count, part._replace(chunk=TransitionChunk(log_id, first, b""))))
    for reason, count in left_out.items():
        _log.warning("this node doesn't learn from %s earlier env_steps: %s", f"{count:,}", reason)

    later_steps = sum(count for _, count, _ in places)
    # Peers replicate the logs of other machines. If every node filled its store from its own disk, their old
    # transitions would displace the newest.
    oldest_version = max(versions.values(), default=0) - log.store.capacity if log.strategy.SHARES_STEPS else IMPORTED
    for version, count, place in sorted(places, key=lambda place: place[0]):
        later_steps -= count
        if later_steps < log.store.capacity and version >= oldest_version:
            _read_again(place, log.store)


def _read_again(place: LogFileChunk, store: TransitionStore) -> None:
    with suppress(RunDirectoryError):  # The file's node may have removed or replaced it.
        for part in islice(read_file(place.path, CHUNK_BYTES, start=place), 1):
            if part.header == place.header:
                store.add(part.chunk)


def _why_left_out(header: LogFileHeader, log: ExperienceLog, config: Config, task: str) -> str:
    keep_replay = getattr(config.algorithm, "keep_replay", "auto")
    if keep_replay is False:
        return "algorithm.keep_replay is false"
    if header.dtype != log.format.dtype:
        return "they have other observations, actions or fields"
    if header.task != task and keep_replay == "auto":
        advice = "" if log.replay is None else ". To use them, resume with --set algorithm.keep_replay=true"
        return f"the environment has changed, so their rewards may be wrong{advice}"
    return ""


def restore_steps(log: ExperienceLog, algorithm: Algorithm) -> None:
    """Passes the experience log's in-memory transitions to the experience-sharing strategy and the replay buffer.

    Call it after loading any checkpoint or peer state, because those say which transitions were already learned from.
    """

    def observe(steps: Steps) -> None:
        observations = torch.from_numpy(steps["observations"].copy()).to(algorithm.device)
        algorithm.network.inputs.observe(observations, observations.new_ones(len(steps), dtype=torch.bool))

    # Imported transitions are in no rollout, so a new model's normaliser gets their observations here.
    if count := log.receive(on_imported=None if log.strategy.progress.learned else observe):
        new = log.new_steps
        text = "the log of experience has %s earlier env_steps, of which %s are new"
        _log.info(text, f"{count:,}", f"{new:,}", extra=DETAIL)
