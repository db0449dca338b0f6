"""Builds rollouts from environments that step at different speeds.

The method is the variable experience rollout of Wijmans et al. 2022 (arXiv 2210.05064). A rollout
has T * N steps, whichever environments made them. The first T steps of environment n are in column
n. Further steps of fast environments fill the rest of the slow ones' columns:

    a0 b0 c0
    a1 b1 c1
    a2 a4 c2
    a3 a5 c3

Here environment a has made 6 steps, b has made 2, and c has made 4. Step b1 is marked as truncated,
so its return bootstraps from b's next observation, as at the end of any rollout. Step b2 will be
the first step of column 1 in the next rollout. So an algorithm learns from an ordinary rollout, and
every step is in exactly one rollout.

Unlike in the paper, steps enter rollouts in segments of a fixed length. A rollout that took all
finished steps would mostly end while an environment is in a slow step. The rewards of slow steps
would then be missing from the returns of the steps before them, and the agent would misjudge the
actions that lead there (the task ``Roads`` in tests/benchmarks/uneven_simulator.py). The price
is that a segment may have begun before the last update.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from zpala.rl.rollout import NO_STEP, PerStep, Rollout
from zpala.rl.steps import VERSION, StepFormat, Steps, end_pieces

# A segment has this many steps, or T if that is less. That is several times the horizon of usual
# advantages, 1 / (1 - gamma lambda) = 17.
SEGMENT_STEPS = 64
# For a shared batch, an environment's expected steps are divided into this many segments, so that
# few steps have to wait for the next batch.
SHARED_SEGMENTS = 4


class StepQueue:
    """Collects the steps of environments with different speeds, and fills ``rollout`` with them.

    ``extra`` and ``device`` are those of ``rollout``.
    """

    def __init__(self, rollout: Rollout, extra: Mapping[str, PerStep], device: torch.device) -> None:
        columns = rollout.num_envs
        # The steps in progress: the algorithm acts on this row, and the environments write into it.
        self.current = Rollout(rollout.spec, 1, columns, pinned=device.type == "cuda", extra=extra, device=device)
        # The number of updates in the model that chose each of these actions.
        self.versions = np.zeros(columns, np.int64)
        self._rollout = rollout
        self._extra = extra
        self._device = device
        self._cells = rollout.num_steps * columns
        self._segment_steps = min(SEGMENT_STEPS, rollout.num_steps)
        self._first_steps = self._segment_steps  # The length of a column's first segment.
        self._size = 0
        # The finished steps lie side by side, in the order of their arrival.
        capacity = self._cells + self._segment_steps * columns
        self._finished = Rollout(rollout.spec, 1, capacity, extra=extra, device=device)
        self._origins = np.zeros(capacity, np.int64)  # The environment that made each step.
        self._versions = np.zeros(capacity, np.int64)
        # The number of each environment's queued steps that have no place in the next rollout yet
        # (waiting), and of those that have one (admitted).
        self._waiting = np.zeros(columns, np.int64)
        self._admitted = np.zeros(columns, np.int64)
        self._pauses = np.zeros(columns, np.bool_)
        # The cell of each column's last step, counted from the first cell of the next rollout.
        self._last_cells = np.full(columns, NO_STEP)

    def __len__(self) -> int:
        return self._size

    @property
    def ready_steps(self) -> int:
        """The number of steps of all environments that are ready for the next rollout."""
        return int(self._admitted.sum())

    def is_full(self) -> bool:
        return self.ready_steps == self._cells

    def share(self, cells: int, shortest: int, expected: int) -> None:
        """Adapts the segments to a batch that several nodes collect, for ``take_steps``.

        Args:
            cells: The most steps that may be ready at a time.
            shortest: The fewest steps with which an environment enters a batch.
            expected: The steps that an environment of average speed brings, at least ``shortest``.
        """
        self._cells = max(cells, self.ready_steps)
        self._segment_steps = min(math.ceil(expected / SHARED_SEGMENTS), SEGMENT_STEPS)
        # Equally fast environments end a segment exactly when the batch is complete.
        self._first_steps = shortest + (expected - shortest) % self._segment_steps
        self._admit()

    def take_steps(self, step_format: StepFormat, oldest_version: int) -> Steps:
        """Removes and returns the steps that are ready, as one piece for each environment.

        An environment's steps don't wait for the rest of their segment if any was chosen by a model
        of ``oldest_version`` or older.
        """
        is_old = self._versions[: self._size] <= oldest_version
        self._admit(np.isin(np.arange(len(self._waiting)), self._origins[: self._size][is_old]))
        positions, _, others = self._sorted_positions()
        steps = step_format.records(self._finished, positions)
        steps[VERSION] = self._versions[positions]
        end_pieces(steps, np.cumsum(self._admitted[self._admitted > 0]) - 1)
        self._keep(others)
        return steps

    def add(self, columns: range, pauses: bool = False) -> None:
        """Queues the step that the environments with the indices ``columns`` have just finished.

        The step is copied from ``current``. The queue must not be full. With ``pauses``, their
        simulator is down, so their steps don't wait for the rest of a segment.
        """
        # A shared batch may need more room. A peer's word about its size must not take memory.
        if self._size + len(columns) > len(self._origins):
            self._grow(2 * len(self._origins))
        source = slice(columns.start, columns.stop)
        target = slice(self._size, self._size + len(columns))
        finished = self._finished.arrays()  # NumPy copies a few numbers faster than PyTorch.
        for name, array in self.current.arrays().items():
            finished[name][:, target] = array[:, source]
        for name, tensor in self.current.extra.items():
            self._finished.extra[name][:, target] = tensor[:, source]
        self._pauses[source] = pauses
        self._origins[target] = columns
        self._versions[target] = self.versions[source]
        self._size += len(columns)
        self._waiting[source] += 1
        self._admit()

    def fill_rollout(self) -> None:
        """Moves the steps that are ready into the rollout. The queue must be full."""
        positions, step_numbers, others = self._sorted_positions()
        cells = self._cells_for(self._origins[positions], step_numbers)
        self._copy_to_rollout(positions, cells)
        self._link(positions, cells, step_numbers)
        self._keep(others)

    def _sorted_positions(self) -> tuple[NDArray[np.int64], ...]:
        """Returns the queue indices of the admitted steps, their numbers, and the other indices.

        The admitted steps are sorted by environment. Those of each are numbered from 0.
        """
        origins = self._origins[: self._size]
        by_origin = np.argsort(origins, kind="stable")
        sorted_origins = origins[by_origin]
        step_numbers = np.arange(self._size) - np.searchsorted(sorted_origins, sorted_origins)
        admitted = step_numbers < self._admitted[sorted_origins]
        return by_origin[admitted], step_numbers[admitted], np.sort(by_origin[~admitted])

    def _admit(self, at_once: NDArray[np.bool_] | bool = False) -> None:
        """Reserves places in the next rollout for queued steps, until that rollout is full.

        Only environments with a whole segment get places, and those that are marked ``at_once``. No
        data is copied.
        """
        steps_min = np.where(self._admitted > 0, self._segment_steps, self._first_steps)
        for column in np.flatnonzero((self._waiting >= steps_min) | self._pauses | at_once):
            count = min(self._waiting[column], self._cells - self._admitted.sum())
            self._waiting[column] -= count
            self._admitted[column] += count

    def _grow(self, capacity: int) -> None:
        smaller = self._finished
        self._finished = Rollout(smaller.spec, 1, capacity, extra=self._extra, device=self._device)
        for tensor, values in zip(_tensors(self._finished), _tensors(smaller), strict=True):
            tensor[:, : smaller.num_envs] = values
        self._origins = np.resize(self._origins, capacity)
        self._versions = np.resize(self._versions, capacity)

    def _cells_for(self, origins: NDArray[np.int64], step_numbers: NDArray[np.int64]) -> NDArray[np.int64]:
        """Returns the flat index t * N + n in the rollout for each result of ``_sorted_positions``.

        An environment's first T steps go into its own column. Its further steps fill the free ends
        of slower environments' columns.
        """
        num_steps = self._rollout.num_steps
        num_envs = self._rollout.num_envs
        cells = step_numbers * num_envs + origins
        surplus = step_numbers >= num_steps
        free_columns, free_rows = np.nonzero(np.arange(num_steps) >= self._admitted[:, np.newaxis])
        cells[surplus] = (free_rows * num_envs + free_columns)[: np.count_nonzero(surplus)]
        return cells

    def _copy_to_rollout(self, positions: NDArray[np.int64], cells: NDArray[np.int64]) -> None:
        """Copies the queue's ``positions`` to the rollout's ``cells``. Others become invalid."""
        rollout = self._rollout
        source = torch.from_numpy(positions)
        target = torch.from_numpy(cells)
        for flags in (rollout.valid, rollout.terminated, rollout.truncated):
            flags.fill_(False)
        # A step's next observation stays only where no other step lies in the row below it.
        rollout.observations[1:].flatten(0, 1)[target] = self._finished.observations[1, source]
        for tensor, finished in zip(_tensors(rollout), _tensors(self._finished), strict=True):
            tensor.flatten(0, 1)[target] = finished[0, source]

    def _link(self, positions: NDArray[np.int64], cells: NDArray[np.int64], step_numbers: NDArray[np.int64]) -> None:
        """Records in ``rollout.predecessors`` where each step's previous step is stored.

        If an episode doesn't continue in the next row of the same column, its step is marked as
        truncated, so that the return bootstraps there.
        """
        rollout = self._rollout
        origins = self._origins[positions]
        predecessors = np.full(self._cells, NO_STEP)
        previous_cells = np.roll(cells, 1)
        predecessors[cells] = np.where(step_numbers > 0, previous_cells, self._last_cells[origins])
        rollout.predecessors = predecessors.reshape(rollout.num_steps, rollout.num_envs)
        newest = step_numbers == self._admitted[origins] - 1
        self._last_cells[origins[newest]] = cells[newest]
        self._last_cells -= self._cells

        arrays = rollout.arrays()
        continues = arrays["valid"] & ~arrays["terminated"] & ~arrays["truncated"]
        cells_above = np.arange(self._cells - rollout.num_envs).reshape(-1, rollout.num_envs)
        rollout.split[:-1] = continues[:-1] & (rollout.predecessors[1:] != cells_above)
        arrays["truncated"] |= rollout.split
        split = rollout.split.reshape(-1)[cells]
        next_observations = self._finished.observations[1, torch.from_numpy(positions[split])]
        rollout.final_observations.flatten(0, 1)[torch.from_numpy(cells[split])] = next_observations

    def _keep(self, positions: NDArray[np.int64]) -> None:
        """Removes all steps from the queue except those at the indices ``positions``."""
        self._size = len(positions)
        self._origins[: self._size] = self._origins[positions]
        self._versions[: self._size] = self._versions[positions]
        for finished in _tensors(self._finished):
            finished[:, : self._size] = finished[:, torch.from_numpy(positions)]
        self._admitted[:] = 0
        self._admit()


def _tensors(rollout: Rollout) -> list[Tensor]:
    return [*rollout.tensors().values(), *rollout.extra.values()]
