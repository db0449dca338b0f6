"""One node's log of experience: every step goes through ``ExperienceLog``, to the disk, the peers and the learning."""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Iterator

import numpy as np
import torch
from numpy.typing import NDArray

from zpala.experience.files import PIECE_BYTES, LogWriter
from zpala.experience.replay import LogReplayBuffer
from zpala.experience.steps import (
    COLUMN,
    IMPORTED,
    VERSION,
    Numbers,
    RolloutPacker,
    StepFormat,
    Steps,
    places_of_whole_pieces,
)
from zpala.experience.strategies.pending_steps import Batch, LoggedStep
from zpala.experience.strategies.strategy import Strategy
from zpala.gossip.events import Chunk
from zpala.gossip.messages import LogId
from zpala.gossip.store import StepStore
from zpala.rl.rollout import Rollout

# The way has a copy of each new step. With a replay buffer, it gets only this much at a time, or this many rounds.
NEW_BYTES_MAX = 1_000_000
NEW_ROUNDS_MIN = 4
STEP_OBJECT_BYTES = 200  # about the memory of a ``LoggedStep`` besides its record

_log = logging.getLogger(__name__)


class ExperienceLog:
    """Gives each step once to those who need it. Only the learner's thread uses it.

    Attributes:
        store: It has the steps of all nodes in memory, for the peers and the replay buffer, if either needs them.
        writer: It gets this node's steps. Without one, they are only in memory.
        rejected: The number of pieces that had impossible steps.
        backlog: The number of steps at the end of each log that the replay buffer has, but the way not yet.
            After a resume from an old checkpoint, that may be nearly all.
    """

    def __init__(
        self,
        step_format: StepFormat,
        way: Strategy,
        *,
        store: StepStore | None = None,
        writer: LogWriter | None = None,
        replay: LogReplayBuffer | None = None,
    ) -> None:
        self.format = step_format
        self.way = way
        self.store = store
        self.writer = writer
        self.replay = replay
        self.rejected = 0
        self.backlog: Counter[LogId] = Counter()
        self._packer = RolloutPacker()
        self._width = way.rules.columns  # the columns of a rollout with room for reused steps
        if replay is not None and store is not None:
            replay.view(store, step_format.dtype)

    @property
    def is_kept(self) -> bool:
        """Whether anything needs the steps of a rollout in lock step."""
        return self.writer is not None or self.replay is not None

    @property
    def has_room(self) -> bool:
        """Whether the new steps are so few that further ones may be taken from the store."""
        return self.store is not None and self.way.steps.waiting.total() < self.store.capacity

    @property
    def new_steps(self) -> int:
        return self.way.steps.waiting.total() + self.backlog.total()

    @property
    def saved_new_steps(self) -> int:
        """The steps that are in no update yet, and from which a later process would learn."""
        if self.writer is None or not self.way.SHARES_STEPS:
            return 0
        steps = self.way.steps
        own = steps.lengths[self.way.log] - self.way.progress.env_steps  # It includes the rows in lock step.
        return self.new_steps - steps.waiting[self.way.log] + own

    def append(self, steps: Steps, *, is_new: bool) -> None:
        """Adds steps that this node has just made. They are not ``is_new`` if a rollout has them already."""
        own = self.way.log
        piece = Chunk(own, self.way.steps.lengths[own], steps.tobytes())
        if self.writer is not None:
            self.writer.append(piece)
        if self.store is not None:
            serials = self.store.add(piece)
            if self.replay is not None:
                self.replay.admit(own, steps[len(steps) - len(serials) :], np.arange(serials.start, serials.stop))
        self._tell_way(piece, steps, np.arange(len(steps) if is_new else 0))

    def receive(self, on_imported: Callable[[Steps], None] | None = None) -> int:
        """Checks the steps from disks and peers in the store, lets the node learn from them, and counts them.

        ``on_imported`` gets those of earlier runs, a few at a time.
        """
        self._shorten_backlog()
        count = 0
        for piece, serials in self._unseen():
            steps = np.frombuffer(piece.data, self.format.dtype)
            count += len(steps)
            is_possible = self._check(piece.log, steps)
            if self.replay is not None:
                self.replay.admit(piece.log, steps[is_possible], serials[is_possible])
            is_imported = is_possible & (steps[VERSION] == IMPORTED)
            if on_imported is not None and is_imported.any():
                on_imported(steps[is_imported])
            needed = self._needed(piece, steps, is_possible)
            if piece.log not in self.backlog:
                if not len(needed) or self._way_has_room:
                    self._tell_way(piece, steps, needed)
                    continue
                self.way.add(piece.log, piece.first + int(needed[0]))
            self.backlog[piece.log] = piece.first + len(steps) - self.way.steps.lengths[piece.log]
        return count

    @property
    def _way_has_room(self) -> bool:
        limit = max(NEW_ROUNDS_MIN * self.way.size, NEW_BYTES_MAX // (self.format.dtype.itemsize + STEP_OBJECT_BYTES))
        return self.replay is None or self.way.steps.waiting.total() < limit

    def _shorten_backlog(self) -> None:
        while self.store is not None and self.backlog and self._way_has_room:
            log = min(self.backlog)
            length = self.way.steps.lengths[log]
            stop = length + self.backlog[log]
            piece, _ = self.store.read(log, length, PIECE_BYTES)
            piece = piece._replace(first=min(piece.first, stop))  # The store may have dropped the whole backlog.
            steps = np.frombuffer(piece.data, self.format.dtype)[: stop - piece.first]
            self._tell_way(piece, steps, self._needed(piece, steps, self._check(log, steps, is_repeated=True)))
            self.backlog -= Counter({log: piece.first + len(steps) - length})

    def _needed(self, piece: Chunk, steps: Steps, is_possible: NDArray[np.bool_]) -> Numbers:
        """Returns the indices of those ``steps`` of ``piece`` that the way needs."""
        indices = np.flatnonzero(is_possible & (steps[VERSION] != IMPORTED))
        first_needed = self.way.first_needed(piece.log, int(steps[COLUMN].max(initial=0)) + 1)
        return indices[piece.first + indices >= first_needed]

    def _unseen(self) -> Iterator[tuple[Chunk, Numbers]]:
        """Yields the steps in the store that are not checked yet, in small pieces."""
        if self.store is not None:
            for log, length in self.store.lengths().items():
                while (seen := self.way.steps.lengths[log] + self.backlog[log]) < length:
                    yield self.store.read(log, seen, PIECE_BYTES)

    def pack(self, batch: Batch, rollout_for: Callable[[int, int], Rollout]) -> Rollout:
        """Returns a rollout with the steps of ``batch``, and with the reused ones that lengthen its pieces.

        ``rollout_for(rows, columns)`` returns the rollout to fill.
        """
        self._shorten_backlog()
        rules = self.way.rules
        count = sum(map(len, batch.values()))
        reused = self.way.reused_steps(batch)
        pieces = batch if reused is None else {stream: reused[stream] + steps for stream, steps in batch.items()}
        lengths = [len(piece) for piece in pieces.values()]
        logs = np.repeat([self._packer.trajectories.number_of(log) for log, _ in pieces], lengths)
        steps = np.frombuffer(b"".join(step.record for piece in pieces.values() for step in piece), self.format.dtype)
        if reused is None:
            rollout = rollout_for(math.ceil(count / rules.columns), rules.columns)
            self._packer.pack(logs, steps, rollout)
            return rollout
        rows, columns = places_of_whole_pieces(lengths, rules.num_steps)
        while self._width <= columns[-1]:  # Each shape is compiled, or recorded as a CUDA graph, so they must be few.
            self._width *= 2
        rollout = rollout_for(rules.num_steps, self._width)
        self._packer.pack(logs, steps, rollout, (rows, columns))
        is_reused = [step.position < batch[stream][0].position for stream, piece in pieces.items() for step in piece]
        rollout.reused[rows, columns] = torch.tensor(is_reused)
        rollout.batch_size = count
        return rollout

    def _check(self, log: LogId, steps: Steps, *, is_repeated: bool = False) -> NDArray[np.bool_]:
        """Returns a mask of the possible ``steps``, and warns once of others."""
        problems = self.format.problems(steps) if len(steps) else {}
        if problems and not self.rejected:
            _log.warning("rejected steps of rank %d: %s", log.rank, "; ".join(problems))
        if problems and not is_repeated:
            self.rejected += 1
        is_possible = np.ones(len(steps), np.bool_)
        for has_problem in problems.values():
            is_possible &= ~has_problem
        return is_possible

    def _tell_way(self, piece: Chunk, steps: Steps, needed: Numbers) -> None:
        """Tells the way of the ``steps`` of ``piece``, and gives it those with the indices ``needed``."""
        log, first, data = piece
        size = steps.itemsize
        fields = zip(needed.tolist(), steps[COLUMN][needed].tolist(), steps[VERSION][needed].tolist(), strict=True)
        entries = (
            (column, LoggedStep(first + index, version, data[index * size : (index + 1) * size]))
            for index, column, version in fields
        )
        self.way.add(log, first + len(steps), entries)
