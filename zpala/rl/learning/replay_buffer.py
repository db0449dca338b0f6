"""Replay buffer: the last env_steps of a node, from which off-policy algorithms sample. Never averaged with peers.

A transition is a valid cell of a rollout: observation, action, reward, the observation after it, and whether the episode terminated. The
observation after it is the final one where the episode was truncated, else the next one of the rollout. After ``terminated`` that may be of
the next episode, and its value must not be used. Reset steps are stored but never sampled.

A transition of n steps (Sutton 1988, doi 10.1007/BF00115009; Hessel et al. 2018, arXiv 1710.02298) is computed when it is sampled. It ends
early at the end of the episode and at the environment's newest step. As in Rainbow, there is no correction for the later actions.

Frames. An Atari observation is a stack of the last C frames; two consecutive ones share C - 1 of them. Each frame is stored once, in a ring
buffer, and an observation is a list of frame numbers. An observation that doesn't share frames with the one before is stored whole. Other
observations are stacks of one frame. The ring has some spare room; if very short episodes use it up, the oldest steps are removed early.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from zpala.rl.environments.stepping import EnvironmentSpec
from zpala.rl.learning.sum_tree import Priorities, tree_bytes
from zpala.rl.rollout import Rollout

_ABSURD_BYTE = 173
# arrays [rows, N, ...]
_PER_STEP = (
    "stacks",
    "next_stacks",
    "actions",
    "rewards",
    "terminated",
    "ended",
    "valid",
    "following",
)
_COPIED_BYTES = 64 * 2**20  # frames are loaded in pieces of this size
# least room for frames beyond one per step; otherwise a thirty-second of the capacity
_SPARE_BYTES = 16 * 2**20
_SMALLEST_ERROR = 1e-6  # so that a transition with error 0 can be sampled again


class Transitions(NamedTuple):
    """A batch on the CPU, copied from the buffer; page-locked if the replay is pinned, so that a CUDA device copies asynchronously."""

    observations: Tensor  # dtype[B, ...]
    actions: Tensor  # dtype[B, ...] as in the rollout
    rewards: Tensor  # f32[B] the discounted sum over the k steps of the transition, k >= 1
    # dtype[B, ...] after the last step; where terminated: of the next episode
    next_observations: Tensor
    terminated: Tensor  # bool[B] whether the last step terminated the episode
    discounts: Tensor  # f32[B] gamma ** k, for the value of the next observation
    weights: Tensor  # f32[B] in (0, 1]: importance sampling weights; 1 when drawn uniformly
    # i64[B] unique number of a transition: rows added before it * environments + environment
    indices: Tensor


class Replay:
    """The last ``capacity`` env_steps of ``num_envs`` environments. Only one thread may use it. All memory is allocated at the start.

    Args:
        capacity: in env_steps, rounded down to whole rows of ``num_envs``, reset steps included.
        priority_alpha: 0: uniform. More: proportional prioritisation, p = (|error| + 1e-6) ** alpha (Schaul et al. 2016, arXiv 1511.05952,
            section 3.3). A new transition has the largest p so far.
        pinned: page-lock batches. The buffer itself is too large for that.
    Attributes:
        largest_weight: by which the weights of the last batch were divided.
    """

    def __init__(
        self,
        spec: EnvironmentSpec,
        capacity: int,
        num_envs: int,
        *,
        priority_alpha: float = 0.0,
        pinned: bool = False,
    ) -> None:
        layout = _layout(spec, capacity, num_envs)
        self.num_envs = num_envs
        self.capacity = layout.rows * num_envs
        self._layout, self._alpha, self._pinned = layout, priority_alpha, pinned
        self._shape, self._dtype = (
            spec.observation_shape,
            torch.from_numpy(np.zeros(1, dtype=spec.observation_dtype)).dtype,
        )
        self._frames = np.full(
            (layout.frames, layout.frame_bytes), _ABSURD_BYTE, dtype=np.uint8
        ).view(layout.word)
        cells = (layout.rows, num_envs)
        # numbers of the frames of an observation, oldest first
        self._stacks = np.full((*cells, layout.stack), 0, dtype=np.int64)
        self._next_stacks = np.full((*cells, layout.stack), 0, dtype=np.int64)
        self._actions = np.full((*cells, *spec.actions.shape), 0, dtype=_action_dtype(spec))
        self._rewards = np.full(cells, 0.0, dtype=np.float32)
        self._terminated = np.full(cells, False)
        # the environment's next step belongs to another episode
        self._ended = np.full(cells, False)
        self._valid = np.full(cells, False)
        # the number of the environment's next step, see ``indices``; -1: none yet
        self._following = np.full(cells, -1, dtype=np.int64)
        self._priorities = Priorities(self.capacity) if priority_alpha else None
        self._largest = 1.0  # p of new transitions
        self.largest_weight = 1.0
        # frames written so far; number n is at index n % frames until n + frames is written
        self._frame_count = 0
        # rows [oldest, newest) are stored; row r is at index r % rows
        self._oldest = self._newest = 0
        self._size = 0
        # [N, C] the stacks of the observations after the newest row
        self._head: NDArray[np.int64] | None = None

    def __len__(self) -> int:
        """Number of transitions that can be sampled."""
        return self._size

    def add(self, rollout: Rollout) -> None:
        """Stores a full rollout and removes the oldest transitions."""
        arrays = rollout.arrays()
        observations, finals = (
            self._as_frames(arrays["observations"]),
            self._as_frames(arrays["final_observations"]),
        )
        cut_off = arrays["truncated"] & ~arrays["terminated"]
        was_oldest, was_newest = self._oldest, self._newest
        head = self._begin(observations[0])
        for t in range(rollout.num_steps):
            if self._newest - self._oldest == self._layout.rows:
                self._drop_oldest()
            following = self._store_moved(head, observations[t], observations[t + 1])
            place = self._newest % self._layout.rows
            self._stacks[place], self._next_stacks[place] = head, following
            for n in np.flatnonzero(cut_off[t]):
                if not np.array_equal(finals[t, n], observations[t + 1, n]):
                    cell = slice(n, n + 1)
                    self._next_stacks[place, n] = self._store_moved(
                        head[cell], observations[t, cell], finals[t, cell]
                    )[0]
            self._actions[place] = arrays["actions"][t]
            self._rewards[place] = arrays["rewards"][t]
            self._terminated[place] = arrays["terminated"][t]
            self._ended[place] = arrays["terminated"][t] | (
                arrays["truncated"][t] & ~rollout.split[t]
            )
            self._following[place] = -1
            self._valid[place] = arrays["valid"][t]
            self._size += int(np.count_nonzero(self._valid[place]))
            self._newest += 1
            self._head = head = following
        self._link(rollout.predecessors.reshape(-1), was_newest * self.num_envs)
        if self._priorities is not None:
            self._priorities.set(self._cells(was_oldest, self._oldest), 0.0)
            added = self._cells(max(was_newest, self._oldest), self._newest)
            self._priorities.set(
                added, np.where(self._valid.reshape(-1)[added], self._largest, 0.0)
            )

    def sample(
        self,
        batch_size: int,
        generator: torch.Generator,
        *,
        beta: float = 1.0,
        n_steps: int = 1,
        gamma: float = 1.0,
    ) -> Transitions:
        """Samples transitions with replacement; there must be at least one.

        Args:
            generator: of the CPU.
            beta: with priorities: weights are (size * P(i)) ** -beta, divided by the largest of the batch.
            n_steps: steps of a transition; fewer at the end of an episode and at the newest step.
            gamma: discount per step.
        """
        cells = (
            self._draw_uniformly(batch_size, generator)
            if self._priorities is None
            else self._priorities.draw(batch_size, generator)
        )
        rows, environments = np.divmod(cells, self.num_envs)
        rows = self._oldest + (rows - self._oldest) % self._layout.rows
        rewards, last, steps = self._summed(cells, n_steps, gamma)
        return Transitions(
            observations=self._observations(self._stacks, cells),
            actions=self._ready(
                self._actions.reshape(self.capacity, *self._actions.shape[2:])[cells]
            ),
            rewards=self._ready(rewards),
            next_observations=self._observations(self._next_stacks, last),
            terminated=self._ready(self._terminated.reshape(-1)[last]),
            discounts=self._ready((gamma**steps).astype(np.float32)),
            weights=self._ready(self._weights(cells, beta)),
            indices=torch.from_numpy(rows * self.num_envs + environments),
        )

    def update_priorities(self, indices: Tensor, errors: Tensor) -> None:
        """Sets the priorities of transitions from their errors. Ignores removed transitions; without priorities it does nothing.

        Args:
            indices: i64[B] from ``sample``.
            errors: [B] temporal-difference errors of any sign, on any device; finite.
        """
        if self._priorities is None:
            return
        magnitudes = errors.detach().abs().double().cpu().numpy()
        numbers = indices.numpy()
        there = numbers >= self._oldest * self.num_envs
        priorities = (magnitudes[there] + _SMALLEST_ERROR) ** self._alpha
        self._priorities.set(numbers[there] % self.capacity, priorities)
        self._largest = max(self._largest, float(priorities.max(initial=0.0)))

    def interrupt(self) -> None:
        """The environments have restarted: marks the newest steps as truncated."""
        self._ended |= self._following < 0
        self._head = None

    def state(self) -> dict[str, Tensor]:
        """The filled part of the buffer, by name: views, and counters."""
        rows = min(self._newest, self._layout.rows)
        arrays = {name: getattr(self, f"_{name}")[:rows] for name in _PER_STEP}
        arrays["frames"] = self._frames[: self._frame_count].view(np.uint8)
        if self._priorities is not None:
            arrays["priorities"] = self._priorities.get(np.arange(rows * self.num_envs))
        arrays["counters"] = np.array([self._frame_count, self._oldest, self._newest, self._size])
        arrays["layout"] = np.array([self._layout.rows, self.num_envs, self._layout.frames])
        arrays["largest"] = np.array(self._largest)
        return {name: torch.from_numpy(array) for name, array in arrays.items()}

    def load_state(self, state: Mapping[str, Tensor]) -> None:
        """Loads a result of ``state`` into an empty buffer and calls ``interrupt``.

        With another capacity or number of environments, it keeps the newest transitions that fill whole rows.
        """
        saved = {name: tensor.numpy() for name, tensor in state.items()}
        self._frame_count, self._oldest, self._newest, self._size = saved["counters"].tolist()
        self._largest = float(saved["largest"])
        self._load_frames(saved["frames"].view(self._layout.word))
        if saved["layout"].tolist() != [self._layout.rows, self.num_envs, self._layout.frames]:
            saved = self._rearranged(saved)
            self._oldest = 0
            self._newest = len(saved["valid"])
            self._size = saved["valid"].size
        for name in _PER_STEP:
            getattr(self, f"_{name}")[: len(saved[name])] = saved[name]
        if self._priorities is not None:
            cells = self._cells(self._oldest, self._newest)
            priorities = saved["priorities"][cells] if "priorities" in saved else self._largest
            self._priorities.set(cells, np.where(self._valid.reshape(-1)[cells], priorities, 0.0))
        self.interrupt()

    def _load_frames(self, ring: NDArray[Any]) -> None:
        """Copies the newest frames from a saved ``ring`` of any length. They keep their numbers."""
        first = self._frame_count - min(len(ring), self._layout.frames)
        piece = max(1, _COPIED_BYTES // self._layout.frame_bytes)
        for start in range(first, self._frame_count, piece):
            numbers = np.arange(start, min(start + piece, self._frame_count))
            self._frames[numbers % self._layout.frames] = ring[numbers % len(ring)]

    def _rearranged(self, saved: Mapping[str, NDArray[Any]]) -> dict[str, NDArray[Any]]:
        """The newest valid steps of a ``state`` with another layout, in rows of this buffer that begin with row 0."""
        _, oldest, newest, _ = saved["counters"]
        rows, num_envs, _ = saved["layout"]
        steps = {name: saved[name].reshape(-1, *saved[name].shape[2:]) for name in _PER_STEP}
        cells = np.arange(oldest * num_envs, newest * num_envs) % (rows * num_envs)
        first_frames = steps["stacks"].min(axis=1)
        cells = cells[
            steps["valid"][cells] & (first_frames[cells] >= self._frame_count - self._layout.frames)
        ]
        # ``_store`` expects the oldest frames in the oldest row
        cells = cells[np.argsort(first_frames[cells], kind="stable")]
        new_rows = min(len(cells) // self.num_envs, self._layout.rows)
        cells = cells[len(cells) - new_rows * self.num_envs :]

        kept = {name: array[cells] for name, array in steps.items()}
        new_numbers = np.full(rows * num_envs, -1)
        new_numbers[cells] = np.arange(len(cells))
        is_stored = kept["following"] >= oldest * num_envs
        kept["following"] = np.where(
            is_stored, new_numbers[kept["following"] % len(new_numbers)], -1
        )
        rearranged = {
            name: array.reshape(new_rows, self.num_envs, *array.shape[1:])
            for name, array in kept.items()
        }
        if "priorities" in saved:
            rearranged["priorities"] = saved["priorities"][cells]
        return rearranged

    # -- writing -----------------------------------------------------------------------------------------------------------------------

    def _as_frames(self, observations: NDArray[Any]) -> NDArray[Any]:
        """word[T, N, C, W], a view of [T, N, ...]."""
        words = observations.view(np.uint8).reshape(
            *observations.shape[:2], self._layout.stack, self._layout.frame_bytes
        )
        return words.view(self._layout.word)

    def _begin(self, first: NDArray[Any]) -> NDArray[np.int64]:
        """Returns the stacks i64[N, C] of the rollout's first observations. Stores those that the last rollout didn't end with."""
        if self._head is None:
            return np.stack([self._store_whole(first[n]) for n in range(self.num_envs)])
        stacks = self._head.copy()
        differs = (self._frames[stacks % self._layout.frames] != first).any(axis=(1, 2))
        for n in np.flatnonzero(differs):
            stacks[n] = self._store_whole(first[n])
        return stacks

    def _link(self, predecessors: NDArray[np.int64], first: int) -> None:
        """Makes the new transitions, numbered from ``first``, follow their ``predecessors`` i64[T * N]; see ``Rollout``."""
        following = self._following.reshape(-1)
        numbers = first + np.arange(len(predecessors))
        earlier = first + predecessors
        places = earlier % self.capacity
        # After a restart, the cell above may be a step that has a successor already.
        linked = (earlier >= self._oldest * self.num_envs) & (following[places] < 0)
        following[places[linked]] = numbers[linked]

    def _store_moved(
        self, stacks: NDArray[np.int64], before: NDArray[Any], after: NDArray[Any]
    ) -> NDArray[np.int64]:
        """Stores the new frames of ``after`` [n, C, W] and returns its stacks i64[n, C]; ``stacks`` are those of ``before``."""
        new = np.empty_like(stacks)
        moved = (after[:, :-1] == before[:, 1:]).all(axis=(1, 2))
        new[:, :-1] = stacks[:, 1:]
        if moved.all():
            new[:, -1] = self._store(after[:, -1])
            return new
        new[moved, -1] = self._store(after[moved, -1])
        for n in np.flatnonzero(~moved):
            new[n] = self._store_whole(after[n])
        return new

    def _store_whole(self, frames: NDArray[Any]) -> NDArray[np.int64]:
        """Stores ``frames`` [C, W], equal neighbours once; returns their numbers i64[C]."""
        other = np.ones(len(frames), dtype=np.bool_)
        other[1:] = (frames[1:] != frames[:-1]).any(axis=1)
        numbers: NDArray[np.int64] = self._store(frames[other])[np.cumsum(other) - 1]
        return numbers

    def _store(self, frames: NDArray[Any]) -> NDArray[np.int64]:
        """Writes ``frames`` [k, W] and returns their numbers i64[k]. Removes steps whose frames are overwritten."""
        numbers = np.arange(self._frame_count, self._frame_count + len(frames))
        self._frames[numbers % self._layout.frames] = frames
        self._frame_count += len(frames)
        gone = self._frame_count - self._layout.frames
        while (
            self._oldest < self._newest
            and self._stacks[self._oldest % self._layout.rows].min() < gone
        ):
            self._drop_oldest()
        return numbers

    def _drop_oldest(self) -> None:
        self._size -= int(np.count_nonzero(self._valid[self._oldest % self._layout.rows]))
        self._oldest += 1

    # -- reading -----------------------------------------------------------------------------------------------------------------------

    def _cells(self, first_row: int, last_row: int) -> NDArray[np.int64]:
        """Indices of the transitions of the rows [first_row, last_row)."""
        return np.arange(first_row * self.num_envs, last_row * self.num_envs) % self.capacity

    def _draw_uniformly(self, count: int, generator: torch.Generator) -> NDArray[np.int64]:
        """Random cells with a valid step. Draws again for those that are invalid."""
        first, cells = self._oldest * self.num_envs, (self._newest - self._oldest) * self.num_envs
        drawn = np.empty(0, dtype=np.int64)
        while len(drawn) < count:
            tried = (
                first + torch.randint(cells, (count - len(drawn),), generator=generator).numpy()
            ) % self.capacity
            drawn = np.concatenate([drawn, tried[self._valid.reshape(-1)[tried]]])
        return drawn

    def _summed(
        self, cells: NDArray[np.int64], n_steps: int, gamma: float
    ) -> tuple[NDArray[np.float32], NDArray[np.int64], NDArray[np.float64]]:
        """For transitions that begin at ``cells``: sums of rewards, cells of the last steps, numbers of steps."""
        ended, valid, rewards = (
            self._ended.reshape(-1),
            self._valid.reshape(-1),
            self._rewards.reshape(-1),
        )
        sums = rewards[cells].astype(np.float64)
        last, steps = cells.copy(), np.ones(len(cells))
        longer = np.arange(len(cells))  # which of the batch may have one step more
        for k in range(1, n_steps):
            numbers = self._following.reshape(-1)[last[longer]]
            following = numbers % self.capacity
            goes_on = (
                ~ended[last[longer]] & (numbers >= self._oldest * self.num_envs) & valid[following]
            )
            longer, following = longer[goes_on], following[goes_on]
            if len(longer) == 0:
                break
            sums[longer] += gamma**k * rewards[following]
            last[longer] = following
            steps[longer] += 1.0
        return sums.astype(np.float32), last, steps

    def _weights(self, cells: NDArray[np.int64], beta: float) -> NDArray[np.float32]:
        if self._priorities is None:
            return np.ones(len(cells), dtype=np.float32)
        weights = (self._size * self._priorities.get(cells) / self._priorities.total) ** -beta
        self.largest_weight = float(weights.max())
        return np.asarray(weights / self.largest_weight, dtype=np.float32)

    def _observations(self, stacks: NDArray[np.int64], cells: NDArray[np.int64]) -> Tensor:
        places = stacks.reshape(self.capacity, -1)[cells] % self._layout.frames
        batch = torch.empty((len(cells), *self._shape), dtype=self._dtype, pin_memory=self._pinned)
        out = self._as_frames(batch.numpy()[np.newaxis])[0]
        # "raise" would go through a buffer
        np.take(self._frames, places, axis=0, out=out, mode="clip")
        return batch

    def _ready(self, values: NDArray[Any]) -> Tensor:
        tensor = torch.from_numpy(values)
        return tensor.pin_memory() if self._pinned else tensor


def bytes_needed(
    spec: EnvironmentSpec, capacity: int, num_envs: int, *, priority_alpha: float = 0.0
) -> int:
    """Bytes of memory that ``Replay`` needs with these arguments."""
    layout = _layout(spec, capacity, num_envs)
    cells = layout.rows * num_envs
    per_cell = (
        2 * 8 * layout.stack
        + math.prod(spec.actions.shape) * _action_dtype(spec).itemsize
        + 4
        + 1
        + 1
        + 1
        + 8
    )
    return (
        layout.frames * layout.frame_bytes
        + cells * per_cell
        + (tree_bytes(cells) if priority_alpha else 0)
    )


def _action_dtype(spec: EnvironmentSpec) -> np.dtype[Any]:
    return torch.empty(0, dtype=spec.actions.dtype).numpy().dtype


class _Layout(NamedTuple):
    rows: int  # of steps
    frames: int  # places in the ring of frames
    stack: int  # frames of an observation
    frame_bytes: int
    word: np.dtype[Any]  # type in which frames are copied and compared


def _layout(spec: EnvironmentSpec, capacity: int, num_envs: int) -> _Layout:
    rows = capacity // num_envs
    stack = spec.observation_shape[0] if spec.atari else 1
    frame_bytes = (
        math.prod(spec.observation_shape) // stack * np.dtype(spec.observation_dtype).itemsize
    )
    # A step stores at most a whole observation and a whole final one. Even then, the stacks of a row must outlast the next row.
    most = 2 * stack * num_envs
    spare = max(
        most * (stack + 2),
        min(most * rows, max(rows * num_envs // 32, _SPARE_BYTES // frame_bytes)),
    )
    return _Layout(
        rows,
        rows * num_envs + spare,
        stack,
        frame_bytes,
        np.dtype(np.uint64 if frame_bytes % 8 == 0 else np.uint8),
    )
