"""The replay buffer, which holds the most recent transitions that a node has collected or received.

A transition is one valid step of a rollout: the observation, the action, the reward, the next
observation, and whether the episode terminated. Where the episode was truncated, the next
observation is its final one. Where it terminated, the next observation may belong to the next
episode, and its value must not be used. Steps that only reset are stored but never sampled.

A transition of n steps (Sutton 1988, doi 10.1007/BF00115009; Hessel et al. 2018, arXiv 1710.02298)
is computed when it is sampled. It ends early at the end of the episode and at the environment's
newest step. As in Rainbow, there is no correction for the later actions.

An Atari observation is a stack of the last C frames, so two consecutive observations share C - 1
frames. Each frame is stored once, in a ring buffer, and an observation is stored as a list of frame
numbers. An observation that shares no frames with the one before is stored whole. Observations of
other environments are stacks of one frame. The ring has some spare room. If very short episodes use
it up, the oldest steps are removed early.

In the shapes, N is the number of environments, and W is the number of integers in a frame. A row
has one step of every environment, and a cell is one step of one environment.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from zpala.rl.rollout import Rollout
from zpala.rl.spec import EnvironmentSpec

_UNWRITTEN_BYTE = 173  # fills new frames, so that a read of an unwritten frame is noticeable
# Names of the arrays [rows, N, ...] that have an entry for every step.
_PER_STEP = ("stacks", "next_stacks", "actions", "rewards", "terminated", "ended", "valid", "following")
_COPIED_BYTES = 64 * 2**20  # saved frames are loaded in chunks of this size
# The ring has room for one frame per step, plus this many bytes or 1/32 of the capacity, whichever
# is more.
_SPARE_BYTES = 16 * 2**20


class Transitions(NamedTuple):
    """A batch of B transitions on the CPU, copied from the replay buffer.

    Each transition spans k >= 1 steps; k is 1 except with the setting ``n_steps``.

    Attributes:
        observations: The observations [B, ...] before the first step.
        actions: The actions [B, ...] of the first step, as the rollout stores them.
        rewards: The discounted sums f32[B] of the k rewards.
        next_observations: The observations [B, ...] after the last step. Where the episode has
            terminated, they may belong to the next episode.
        terminated: Whether the last step terminated the episode, bool[B].
        discounts: The factors gamma^k for the values of the next observations, f32[B].
        indices: The serial numbers i64[B] of the transitions. The t-th stored step of environment n
            has the number t * num_envs + n.
    """

    observations: Tensor
    actions: Tensor
    rewards: Tensor
    next_observations: Tensor
    terminated: Tensor
    discounts: Tensor
    indices: Tensor

    def to(self, device: torch.device) -> Transitions:
        """Returns the batch on ``device``."""
        return Transitions(*(tensor.to(device, non_blocking=True) for tensor in self))


class EmptyReplayError(Exception):
    """The replay buffer has no transition to sample."""


class ReplayBuffer(ABC):
    """Samples transitions from each environment's last ``rows`` steps. A subclass stores observations and actions.

    With ``pinned``, batches are in page-locked memory, so that a CUDA device can copy them asynchronously.
    """

    CELL_BYTES = 4 + 1 + 1 + 1 + 8  # reward, terminated, ended, valid and following

    def __init__(self, rows: int, num_envs: int, pinned: bool) -> None:
        self.added = 0  # the number of transitions ever stored
        self.imported = 0  # the number of transitions imported from earlier runs (``run.steps_from``)
        self.num_envs = num_envs
        self.capacity = rows * num_envs
        self._pinned = pinned
        cells = (rows, num_envs)
        self._rewards = np.full(cells, 0.0, dtype=np.float32)
        self._terminated = np.full(cells, False)
        # Whether the environment's next step belongs to another episode.
        self._ended = np.full(cells, False)
        self._valid = np.full(cells, False)
        # The serial number of the environment's next step (see ``Transitions.indices``), or -1 if there is none yet.
        self._following = np.full(cells, -1, dtype=np.int64)
        # The rows [oldest, newest) are stored. Row r is at the index r % rows.
        self._oldest = 0
        self._newest = 0
        self._size = 0
        self._magnitude = 1.0
        self._magnitude_of = 0  # the value of ``added`` when ``_magnitude`` was computed
        self._value_and_spread = 0.0, 1.0
        self._value_and_spread_of = 0

    def __len__(self) -> int:
        """Returns the number of transitions that can be sampled."""
        return self._size

    def sample(
        self, batch_size: int, generator: torch.Generator, *, n_steps: int = 1, gamma: float = 1.0
    ) -> Transitions:
        """Samples transitions of up to ``n_steps`` steps with replacement, or raises EmptyReplayError."""
        if not self._size:
            raise EmptyReplayError
        cells = self._draw_uniformly(batch_size, generator)
        rewards, last, steps = self._sum_rewards(cells, n_steps, gamma)
        observations, actions, next_observations = self._gather(cells, last)
        return Transitions(
            observations=observations,
            actions=actions,
            rewards=self._as_tensor(rewards),
            next_observations=next_observations,
            terminated=self._as_tensor(self._terminated.reshape(-1)[last]),
            discounts=self._as_tensor((gamma**steps).astype(np.float32)),
            indices=torch.from_numpy(self._serials(cells)),
        )

    def value_and_spread(self, gamma: float) -> tuple[float, float]:
        """Returns the constant value V whose mean TD error over the buffer is 0, and the RMS of these errors.

        The TD error is r + gamma V - V, or r - V for a terminal step. An RMS of about 0 is replaced by 1.
        """
        shift = max(0, self._newest.bit_length() - 7)  # Recompute only after the buffer has grown by about 1 %.
        rows = self._newest >> shift << shift
        if self._value_and_spread_of != rows:
            self._value_and_spread_of = rows
            valid = self._valid[:rows]
            rewards = self._rewards[:rows][valid].astype(np.float64)
            decays = np.where(self._terminated[:rows][valid], 1.0, 1.0 - gamma)
            value = float(rewards.sum() / decays.sum()) if decays.any() else 0.0
            spread = float(np.std(rewards - decays * value)) if len(rewards) else 0.0
            is_rounding = spread <= 1e-6 * np.abs(rewards).max(initial=0.0)
            self._value_and_spread = value, 1.0 if is_rounding else spread
        return self._value_and_spread

    def reward_magnitude(self) -> float:
        """Returns the root mean square of the stored rewards, or 1 if all are 0.

        The result depends only on the buffer, so nodes that share their transitions agree on it, also after a restart.
        With a new buffer, as after ``run.init_from``, the reward scale changes, and the critics must adapt.
        """
        if self._magnitude_of != self.added:
            self._magnitude_of = self.added
            rewards = self._rewards[: self._newest].reshape(-1)
            with np.errstate(over="ignore"):
                squares = float(rewards @ rewards)
            if math.isinf(squares):  # Use float64 only after an overflow, because it is ten times slower.
                squares = float(np.square(rewards, dtype=np.float64).sum())
            self._magnitude = math.sqrt(squares / max(1, self._size)) or 1.0
        return self._magnitude

    @abstractmethod
    def _gather(self, cells: NDArray[np.int64], last: NDArray[np.int64]) -> tuple[Tensor, Tensor, Tensor]:
        """Returns the observations and actions at the buffer indices ``cells``, and next observations at ``last``."""

    def _serials(self, cells: NDArray[np.int64]) -> NDArray[np.int64]:
        first = self._oldest * self.num_envs
        return first + (cells - first) % self.capacity

    def _draw_uniformly(self, count: int, generator: torch.Generator) -> NDArray[np.int64]:
        """Returns the buffer indices of ``count`` valid steps, drawn with replacement."""
        first = self._oldest * self.num_envs
        num_cells = (self._newest - self._oldest) * self.num_envs
        drawn = np.empty(0, dtype=np.int64)
        while len(drawn) < count:
            offsets = torch.randint(num_cells, (count - len(drawn),), generator=generator).numpy()
            candidates = (first + offsets) % self.capacity
            drawn = np.concatenate([drawn, candidates[self._valid.reshape(-1)[candidates]]])
        return drawn

    def _sum_rewards(
        self, cells: NDArray[np.int64], n_steps: int, gamma: float
    ) -> tuple[NDArray[np.float32], NDArray[np.int64], NDArray[np.float64]]:
        """Returns the discounted reward sum, last index and length of n-step transitions that start at ``cells``.

        ``cells`` are indices into the flattened buffer.
        """
        ended = self._ended.reshape(-1)
        valid = self._valid.reshape(-1)
        rewards = self._rewards.reshape(-1)
        sums = rewards[cells].astype(np.float64)
        last = cells.copy()
        steps = np.ones(len(cells))
        growing = np.arange(len(cells))  # the transitions that may get another step
        for k in range(1, n_steps):
            numbers = self._following.reshape(-1)[last[growing]]
            following = numbers % self.capacity
            is_stored = numbers >= self._oldest * self.num_envs
            continues = ~ended[last[growing]] & is_stored & valid[following]
            growing = growing[continues]
            following = following[continues]
            if len(growing) == 0:
                break
            sums[growing] += gamma**k * rewards[following]
            last[growing] = following
            steps[growing] += 1.0
        return sums.astype(np.float32), last, steps

    def _as_tensor(self, values: NDArray[Any]) -> Tensor:
        tensor = torch.from_numpy(values)
        return tensor.pin_memory() if self._pinned else tensor


class FrameReplayBuffer(ReplayBuffer):
    """Keeps the last ``capacity`` transitions, and stores each frame of stacked observations only once.

    ``capacity`` is rounded down to a multiple of ``num_envs``. All memory is allocated at the start.
    """

    def __init__(self, spec: EnvironmentSpec, capacity: int, num_envs: int, *, pinned: bool = False) -> None:
        self._layout = layout = _layout(spec, capacity, num_envs)
        super().__init__(layout.rows, num_envs, pinned)
        self._shape = spec.observation_shape
        self._dtype = torch.from_numpy(np.zeros(1, dtype=spec.observation_dtype)).dtype
        ring = np.full((layout.frames, layout.frame_bytes), _UNWRITTEN_BYTE, dtype=np.uint8)
        self._frames = ring.view(layout.word)
        cells = (layout.rows, num_envs)
        # A stack lists the numbers of an observation's frames, oldest first.
        self._stacks = np.full((*cells, layout.stack), 0, dtype=np.int64)
        self._next_stacks = np.full((*cells, layout.stack), 0, dtype=np.int64)
        action_dtype = torch.empty(0, dtype=spec.actions.dtype).numpy().dtype
        self._actions = np.full((*cells, *spec.actions.shape), 0, dtype=action_dtype)
        # The number of frames written so far. Frame n is at the index n % frames, until frame n +
        # frames overwrites it.
        self._frame_count = 0
        # The stacks i64[N, C] of the observations after the newest row.
        self._head: NDArray[np.int64] | None = None

    def add(self, rollout: Rollout) -> None:
        """Stores a full rollout. When the buffer is full, the oldest transitions are removed."""
        arrays = rollout.arrays()
        observations = self._as_frames(arrays["observations"])
        final_observations = self._as_frames(arrays["final_observations"])
        only_truncated = arrays["truncated"] & ~arrays["terminated"]
        self.added += rollout.valid_steps()
        previous_newest = self._newest
        stacks = self._store_first_observations(observations[0])
        for t in range(rollout.num_steps):
            if self._newest - self._oldest == self._layout.rows:
                self._drop_oldest()
            next_stacks = self._store_next(stacks, observations[t], observations[t + 1])
            row = self._newest % self._layout.rows
            self._stacks[row] = stacks
            self._next_stacks[row] = next_stacks
            for n in np.flatnonzero(only_truncated[t]):
                if not np.array_equal(final_observations[t, n], observations[t + 1, n]):
                    cell = slice(n, n + 1)
                    self._next_stacks[row, n] = self._store_next(
                        stacks[cell], observations[t, cell], final_observations[t, cell]
                    )[0]
            self._actions[row] = arrays["actions"][t]
            self._rewards[row] = np.where(arrays["valid"][t], arrays["rewards"][t], 0.0)
            self._terminated[row] = arrays["terminated"][t]
            cut_off = arrays["truncated"][t] & ~rollout.split[t]
            self._ended[row] = arrays["terminated"][t] | cut_off
            self._following[row] = -1
            self._valid[row] = arrays["valid"][t]
            self._size += int(np.count_nonzero(self._valid[row]))
            self._newest += 1
            stacks = next_stacks
            self._head = stacks
        self._link(rollout.predecessors.reshape(-1), previous_newest * self.num_envs)

    def state(self) -> dict[str, Tensor]:
        """Returns views of the filled part of the buffer, and its counters, for a checkpoint."""
        rows = min(self._newest, self._layout.rows)
        arrays = {name: getattr(self, f"_{name}")[:rows] for name in _PER_STEP}
        arrays["frames"] = self._frames[: self._frame_count].view(np.uint8)
        arrays["counters"] = np.array([self._frame_count, self._oldest, self._newest, self._size])
        arrays["added"] = np.array([self.added])
        arrays["layout"] = np.array([self._layout.rows, self.num_envs, self._layout.frames])
        return {name: torch.from_numpy(array) for name, array in arrays.items()}

    def load_state(self, state: Mapping[str, Tensor]) -> None:
        """Restores a checkpoint from ``state()`` into an empty buffer, and truncates its unfinished episodes.

        If the capacity or the number of environments has changed, it keeps the newest transitions
        that fit, in a multiple of ``num_envs``.
        """
        saved = {name: tensor.numpy() for name, tensor in state.items()}
        self._frame_count, self._oldest, self._newest, self._size = saved["counters"].tolist()
        self._load_frames(saved["frames"].view(self._layout.word))
        if saved["layout"].tolist() != [self._layout.rows, self.num_envs, self._layout.frames]:
            saved = self._fit_saved_steps(saved)
            self._oldest = 0
            self._newest = len(saved["valid"])
            self._size = saved["valid"].size
        for name in _PER_STEP:
            getattr(self, f"_{name}")[: len(saved[name])] = saved[name]
        self._ended |= self._following < 0
        self.added = int(state["added"])

    def _load_frames(self, ring: NDArray[Any]) -> None:
        """Copies the newest observation frames from a checkpoint's ``ring`` buffer, and keeps their serial numbers."""
        first = self._frame_count - min(len(ring), self._layout.frames)
        frames_per_chunk = max(1, _COPIED_BYTES // self._layout.frame_bytes)
        for start in range(first, self._frame_count, frames_per_chunk):
            numbers = np.arange(start, min(start + frames_per_chunk, self._frame_count))
            self._frames[numbers % self._layout.frames] = ring[numbers % len(ring)]

    def _fit_saved_steps(self, saved: Mapping[str, NDArray[Any]]) -> dict[str, NDArray[Any]]:
        """Returns the newest valid steps of a ``saved`` buffer that fit this one's capacity, as [rows, N, ...]."""
        _, oldest, newest, _ = saved["counters"]
        rows, num_envs, _ = saved["layout"]
        steps = {name: saved[name].reshape(-1, *saved[name].shape[2:]) for name in _PER_STEP}
        cells = np.arange(oldest * num_envs, newest * num_envs) % (rows * num_envs)
        first_frames = steps["stacks"].min(axis=1)
        has_all_frames = first_frames[cells] >= self._frame_count - self._layout.frames
        cells = cells[steps["valid"][cells] & has_all_frames]
        # ``_store_frames`` expects the oldest frames in the oldest row.
        cells = cells[np.argsort(first_frames[cells], kind="stable")]
        new_rows = min(len(cells) // self.num_envs, self._layout.rows)
        cells = cells[len(cells) - new_rows * self.num_envs :]

        kept = {name: array[cells] for name, array in steps.items()}
        new_numbers = np.full(rows * num_envs, -1)
        new_numbers[cells] = np.arange(len(cells))
        is_stored = kept["following"] >= oldest * num_envs
        kept["following"] = np.where(is_stored, new_numbers[kept["following"] % len(new_numbers)], -1)
        return {name: array.reshape(new_rows, self.num_envs, *array.shape[1:]) for name, array in kept.items()}

    # Writing

    def _as_frames(self, observations: NDArray[Any]) -> NDArray[Any]:
        """Views observations [T, N, ...] as C frames of W integers each, [T, N, C, W], to copy and compare quickly."""
        words = observations.view(np.uint8).reshape(
            *observations.shape[:2], self._layout.stack, self._layout.frame_bytes
        )
        return words.view(self._layout.word)

    def _store_first_observations(self, first: NDArray[Any]) -> NDArray[np.int64]:
        """Stores those of a rollout's ``first`` observations that are new, and returns the stacks of all N.

        A stack, i64[C], has the serial numbers of an observation's C frames in the ring buffer.
        """
        if self._head is None:
            return np.stack([self._store_whole(first[n]) for n in range(self.num_envs)])
        stacks = self._head.copy()
        differs = (self._frames[stacks % self._layout.frames] != first).any(axis=(1, 2))
        for n in np.flatnonzero(differs):
            stacks[n] = self._store_whole(first[n])
        return stacks

    def _link(self, predecessors: NDArray[np.int64], first: int) -> None:
        """Links each new step to its predecessor, so that n-step returns can follow the trajectory.

        ``first`` is the serial number of the first new step, and ``predecessors`` are relative to it.
        """
        following = self._following.reshape(-1)
        numbers = first + np.arange(len(predecessors))
        earlier = first + predecessors
        positions = earlier % self.capacity
        # After a restart, the cell in the previous row may be a step that has a successor already.
        linked = (earlier >= self._oldest * self.num_envs) & (following[positions] < 0)
        following[positions[linked]] = numbers[linked]

    def _store_next(self, stacks: NDArray[np.int64], before: NDArray[Any], after: NDArray[Any]) -> NDArray[np.int64]:
        """Stores the observations [n, C, W] ``after`` a step, and returns their frame numbers i64[n, C].

        An observation is a stack of C frames of W integers. ``stacks`` are the frame numbers of the observations
        ``before`` the step. If a stack has only shifted by one frame, only its newest frame is stored.
        """
        new_stacks = np.empty_like(stacks)
        is_shifted = (after[:, :-1] == before[:, 1:]).all(axis=(1, 2))
        new_stacks[:, :-1] = stacks[:, 1:]
        if is_shifted.all():
            new_stacks[:, -1] = self._store_frames(after[:, -1])
            return new_stacks
        new_stacks[is_shifted, -1] = self._store_frames(after[is_shifted, -1])
        for n in np.flatnonzero(~is_shifted):
            new_stacks[n] = self._store_whole(after[n])
        return new_stacks

    def _store_whole(self, frames: NDArray[Any]) -> NDArray[np.int64]:
        """Stores an observation's C frames, equal consecutive ones once, and returns their serial numbers i64[C]."""
        is_new = np.ones(len(frames), dtype=np.bool_)
        is_new[1:] = (frames[1:] != frames[:-1]).any(axis=1)
        numbers: NDArray[np.int64] = self._store_frames(frames[is_new])[np.cumsum(is_new) - 1]
        return numbers

    def _store_frames(self, frames: NDArray[Any]) -> NDArray[np.int64]:
        """Appends ``frames`` to the ring buffer and returns their serial numbers. Overwritten steps are evicted."""
        numbers = np.arange(self._frame_count, self._frame_count + len(frames))
        self._frames[numbers % self._layout.frames] = frames
        self._frame_count += len(frames)
        first_kept_frame = self._frame_count - self._layout.frames
        while self._oldest < self._newest and self._stacks[self._oldest % self._layout.rows].min() < first_kept_frame:
            self._drop_oldest()
        return numbers

    def _drop_oldest(self) -> None:
        row = self._oldest % self._layout.rows
        self._size -= int(np.count_nonzero(self._valid[row]))
        # The statistics of the rewards read all rows, and this one may not be overwritten soon.
        self._valid[row] = False
        self._rewards[row] = 0.0
        self._oldest += 1

    # Reading

    def _gather(self, cells: NDArray[np.int64], last: NDArray[np.int64]) -> tuple[Tensor, Tensor, Tensor]:
        actions = self._as_tensor(self._actions.reshape(self.capacity, *self._actions.shape[2:])[cells])
        return self._observations(self._stacks, cells), actions, self._observations(self._next_stacks, last)

    def _observations(self, stacks: NDArray[np.int64], cells: NDArray[np.int64]) -> Tensor:
        """Assembles the observations [B, ...] at the buffer indices ``cells`` from the frame numbers in ``stacks``."""
        positions = stacks.reshape(self.capacity, -1)[cells] % self._layout.frames
        batch = torch.empty((len(cells), *self._shape), dtype=self._dtype, pin_memory=self._pinned)
        out = self._as_frames(batch.numpy()[np.newaxis])[0]
        # The default mode, "raise", would copy through a temporary buffer.
        np.take(self._frames, positions, axis=0, out=out, mode="clip")
        return batch


def bytes_needed(spec: EnvironmentSpec, capacity: int, num_envs: int) -> int:
    """Returns the bytes of memory that a ``FrameReplayBuffer`` with these arguments allocates."""
    layout = _layout(spec, capacity, num_envs)
    cells = layout.rows * num_envs
    stack_bytes = 2 * 8 * layout.stack  # ``stacks`` and ``next_stacks``
    action_bytes = math.prod(spec.actions.shape) * spec.actions.dtype.itemsize
    cell_bytes = stack_bytes + action_bytes + ReplayBuffer.CELL_BYTES
    return layout.frames * layout.frame_bytes + cells * cell_bytes


class _Layout(NamedTuple):
    rows: int  # number of steps that are stored per environment
    frames: int  # number of frames that the ring holds
    stack: int  # number of frames in one observation
    frame_bytes: int
    word: np.dtype[Any]  # the integer type in which frames are copied and compared


def _layout(spec: EnvironmentSpec, capacity: int, num_envs: int) -> _Layout:
    """Returns a ``FrameReplayBuffer``'s sizes, with room for one frame per step and extra frames for new episodes."""
    rows = capacity // num_envs
    stack = spec.observation_shape[0] if spec.atari else 1
    frame_size = math.prod(spec.observation_shape) // stack
    frame_bytes = frame_size * np.dtype(spec.observation_dtype).itemsize
    # A step stores at most a whole observation and a whole final observation. Even then, the frames
    # of a row must stay in the ring until the next row is written.
    row_frames_max = 2 * stack * num_envs
    spare_min = row_frames_max * (stack + 2)
    spare_max = row_frames_max * rows
    spare_wanted = max(rows * num_envs // 32, _SPARE_BYTES // frame_bytes)
    spare = max(spare_min, min(spare_max, spare_wanted))
    word = np.dtype(np.uint64 if frame_bytes % 8 == 0 else np.uint8)
    return _Layout(rows, rows * num_envs + spare, stack, frame_bytes, word)
