"""One node's experience log, through which every transition reaches the disk, the peers and the learner."""

import logging
import math
from collections import Counter
from collections.abc import Callable, Iterator

import numpy as np
import torch
from numpy.typing import NDArray

from zpala.experience.files import CHUNK_BYTES, LogFileWriter
from zpala.experience.replay import LogReplayBuffer
from zpala.experience.strategies.pending_steps import Batch, EncodedTransition
from zpala.experience.strategies.strategy import Strategy
from zpala.experience.transition_records import (
    IMPORTED,
    SLOT,
    VERSION,
    Numbers,
    RolloutPacker,
    StepFormat,
    Steps,
    places_of_whole_fragments,
)
from zpala.gossip.events import TransitionChunk
from zpala.gossip.messages import ExperienceLogId
from zpala.gossip.transition_store import TransitionStore
from zpala.rl.rollout import Rollout

# The strategy keeps a copy of each pending transition. With a replay buffer, these copies are limited to this many
# bytes or this many rounds, whichever is more. Further transitions wait in ``ExperienceLog.backlog``.
NEW_BYTES_MAX = 1_000_000
NEW_ROUNDS_MIN = 4
STEP_OBJECT_BYTES = 200  # about the memory of an ``EncodedTransition`` besides its record

_log = logging.getLogger(__name__)


class ExperienceLog:
    """Delivers each transition once to the log files, the in-memory store, the replay buffer and the ``Strategy``.

    The strategy forms the training batches. Only the learner's thread uses this class.

    Attributes:
        store: The transitions of all nodes in memory, or None if neither peers nor a replay buffer need them.
        writer: Writes this node's transitions to disk. If it is None, they are only in memory.
        rejected: The number of chunks that contained invalid transitions.
        backlog: The number of transitions at the end of each log that are in the replay buffer, but have not reached
            the strategy yet. After a resume from an old checkpoint, that may be nearly the whole log.
    """

    def __init__(
        self,
        step_format: StepFormat,
        strategy: Strategy,
        *,
        store: TransitionStore | None = None,
        writer: LogFileWriter | None = None,
        replay: LogReplayBuffer | None = None,
    ) -> None:
        self.format = step_format
        self.strategy = strategy
        self.store = store
        self.writer = writer
        self.replay = replay
        self.rejected = 0
        self.backlog: Counter[ExperienceLogId] = Counter()
        self._packer = RolloutPacker()
        self._width = strategy.settings.slots  # the columns of a rollout that includes reused transitions
        if replay is not None and store is not None:
            replay.view(store, step_format.dtype)

    @property
    def is_kept(self) -> bool:
        """Whether log files or a replay buffer need the transitions, so that even lock-step rollouts are logged."""
        return self.writer is not None or self.replay is not None

    @property
    def has_room(self) -> bool:
        """Whether fewer transitions await learning than the in-memory store can hold.

        False applies backpressure to the replication of the peers' transitions.
        """
        return self.store is not None and self.strategy.steps.waiting.total() < self.store.capacity

    @property
    def new_steps(self) -> int:
        return self.strategy.steps.waiting.total() + self.backlog.total()

    @property
    def saved_new_steps(self) -> int:
        """The number of logged transitions that no update has consumed, and that a resumed process would learn from."""
        if self.writer is None or not self.strategy.SHARES_STEPS:
            return 0
        steps = self.strategy.steps
        own = steps.lengths[self.strategy.log] - self.strategy.progress.env_steps  # This includes lock-step rows.
        return self.new_steps - steps.waiting[self.strategy.log] + own

    def append(self, steps: Steps, *, is_new: bool) -> None:
        """Appends transitions that this node has just collected.

        With ``is_new``, they are queued for a later training batch. Pass False if the environments ran in lock step,
        because the transitions are then in the next update's rollout already.
        """
        own = self.strategy.log
        chunk = TransitionChunk(own, self.strategy.steps.lengths[own], steps.tobytes())
        if self.writer is not None:
            self.writer.append(chunk)
        if self.store is not None:
            serials = self.store.add(chunk)
            if self.replay is not None:
                self.replay.admit(own, steps[len(steps) - len(serials) :], np.arange(serials.start, serials.stop))
        self._notify_strategy(chunk, steps, np.arange(len(steps) if is_new else 0))

    def receive(self, on_imported: Callable[[Steps], None] | None = None) -> int:
        """Validates the transitions that are newly in memory from disks and peers, and returns their number.

        The valid transitions go to the replay buffer, and to the ``Strategy`` that forms batches. ``on_imported`` is
        called with the transitions of earlier runs, one chunk at a time.
        """
        self._shorten_backlog()
        count = 0
        for chunk, serials in self._unseen():
            steps = np.frombuffer(chunk.data, self.format.dtype)
            count += len(steps)
            is_possible = self._check(chunk.log, steps)
            if self.replay is not None:
                self.replay.admit(chunk.log, steps[is_possible], serials[is_possible])
            if on_imported is not None and (is_imported := is_possible & (steps[VERSION] == IMPORTED)).any():
                on_imported(steps[is_imported])
            needed = self._needed(chunk, steps, is_possible)
            if chunk.log not in self.backlog:
                if not len(needed) or self._strategy_has_room:
                    self._notify_strategy(chunk, steps, needed)
                    continue
                self.strategy.add(chunk.log, chunk.first + int(needed[0]))
            self.backlog[chunk.log] = chunk.first + len(steps) - self.strategy.steps.lengths[chunk.log]
        return count

    def _length(self, log: ExperienceLogId) -> int:
        """Returns the position up to which the experience ``log`` is validated."""
        return self.strategy.steps.lengths[log] + self.backlog[log]

    @property
    def _strategy_has_room(self) -> bool:
        limit = max(
            NEW_ROUNDS_MIN * self.strategy.size, NEW_BYTES_MAX // (self.format.dtype.itemsize + STEP_OBJECT_BYTES)
        )
        return self.replay is None or self.strategy.steps.waiting.total() < limit

    def _shorten_backlog(self) -> None:
        while self.store is not None and self.backlog and self._strategy_has_room:
            log = min(self.backlog)
            length = self.strategy.steps.lengths[log]
            stop = length + self.backlog[log]
            chunk, _ = self.store.read(log, length, CHUNK_BYTES)
            chunk = chunk._replace(first=min(chunk.first, stop))  # The store may have dropped the whole backlog.
            steps = np.frombuffer(chunk.data, self.format.dtype)[: stop - chunk.first]
            self._notify_strategy(chunk, steps, self._needed(chunk, steps, self._check(log, steps, is_repeated=True)))
            self.backlog -= Counter({log: chunk.first + len(steps) - length})

    def _needed(self, chunk: TransitionChunk, steps: Steps, is_possible: NDArray[np.bool_]) -> Numbers:
        """Returns the indices of the valid (``is_possible``) ``steps`` that batches need, except imported ones."""
        indices = np.flatnonzero(is_possible & (steps[VERSION] != IMPORTED))
        first_needed = self.strategy.first_needed(chunk.log, int(steps[SLOT].max(initial=0)) + 1)
        return indices[chunk.first + indices >= first_needed]

    def _unseen(self) -> Iterator[tuple[TransitionChunk, Numbers]]:
        """Yields the transitions in memory that are not validated yet, in chunks with their serial numbers."""
        if self.store is not None:
            for log, length in self.store.lengths().items():
                while (seen := self._length(log)) < length:
                    yield self.store.read(log, seen, CHUNK_BYTES)

    def pack(self, batch: Batch, rollout_for: Callable[[int, int], Rollout]) -> Rollout:
        """Returns a rollout with the transitions of ``batch``, and any earlier ones that extend its short sequences.

        ``rollout_for(rows, columns)`` returns the rollout to fill.
        """
        self._shorten_backlog()
        round_settings = self.strategy.settings
        count = sum(map(len, batch.values()))
        reused = self.strategy.reused_steps(batch)
        fragments = batch if reused is None else _merged(reused, batch)
        lengths = [len(fragment) for fragment in fragments.values()]
        logs = np.repeat(np.array([self._packer.trajectories.number_of(log) for log, _ in fragments], int), lengths)
        steps = np.frombuffer(
            b"".join(step.record for fragment in fragments.values() for step in fragment), self.format.dtype
        )
        if reused is None:
            rollout = rollout_for(math.ceil(count / round_settings.slots), round_settings.slots)
            self._packer.pack(logs, steps, rollout)
            return rollout
        rows, columns = places_of_whole_fragments(lengths, round_settings.num_steps)
        while self._width <= columns[-1]:  # Each shape is compiled, or recorded as a CUDA graph, so they must be few.
            self._width *= 2
        rollout = rollout_for(round_settings.num_steps, self._width)
        self._packer.pack(logs, steps, rollout, (rows, columns))
        is_reused: list[bool] = []
        for stream, fragment in fragments.items():
            new_positions = {step.position for step in batch[stream]}
            is_reused += [step.position not in new_positions for step in fragment]
        rollout.reused[rows, columns] = torch.tensor(is_reused)
        rollout.batch_size = count
        return rollout

    def _check(self, log: ExperienceLogId, steps: Steps, *, is_repeated: bool = False) -> NDArray[np.bool_]:
        """Returns a mask of the valid ``steps``. Only the first chunk with invalid transitions causes a warning."""
        problems = self.format.problems(steps) if len(steps) else {}
        if problems and not self.rejected:
            _log.warning("rejected steps of rank %d: %s", log.rank, "; ".join(problems))
        if problems and not is_repeated:
            self.rejected += 1
        is_possible = np.ones(len(steps), np.bool_)
        for has_problem in problems.values():
            is_possible &= ~has_problem
        return is_possible

    def _notify_strategy(self, chunk: TransitionChunk, steps: Steps, needed: Numbers) -> None:
        """Queues the ``steps`` at the indices ``needed`` for a training batch, and marks all of ``chunk`` as read."""
        log, first, data = chunk
        size = steps.itemsize
        fields = zip(needed.tolist(), steps[SLOT][needed].tolist(), steps[VERSION][needed].tolist(), strict=True)
        entries = (
            (slot, EncodedTransition(first + index, version, data[index * size : (index + 1) * size]))
            for index, slot, version in fields
        )
        self.strategy.add(log, first + len(steps), entries)


def _merged(earlier: Batch, batch: Batch) -> Batch:
    """Returns the transitions of both batches, each once, in the order of their streams and positions."""
    if not earlier:
        return batch
    streams = sorted({*earlier, *batch})
    return {stream: sorted({*earlier.get(stream, ()), *batch.get(stream, ())}) for stream in streams}
