"""Transitions as fixed-size binary records, which are logged, sent between nodes, and packed into rollouts.

A transition is identified by its log and four fields of its record: the ``SLOT`` (environment index * agents + agent
index), the ``RESTART`` count of the environment instance, that environment's ``EPISODE``, and the ``STEP`` in the
episode. All count from 0. So two records alone show whether one transition follows the other.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from zpala.gossip.messages import ExperienceLogId
from zpala.rl.action_spaces import Box
from zpala.rl.observation_layout import unpack
from zpala.rl.rollout import NO_STEP, PerStep, Rollout
from zpala.rl.spec import EnvironmentSpec

Steps = NDArray[np.void]  # One record per transition, with the fields of ``StepFormat.dtype``.
Numbers = NDArray[np.int64]
Places = tuple[Numbers, Numbers]  # The row and the column of each transition in a rollout.

# These names have spaces, so that they differ from those of an algorithm's own tensors.
SLOT = "column number"
RESTART = "restart number"
EPISODE = "episode number"
STEP = "step number"
VERSION = "policy version"  # The env_steps that the model had learned from when it chose the action.
IMPORTED = -1  # The ``VERSION`` of transitions from earlier runs, which only fill the replay buffer.
NEXT = "next observations"  # At the end of an episode, it is the final observation.
STAMP = (RESTART, EPISODE, STEP, VERSION)  # The collectors record these fields when they send an action.
SLOTS_MAX = 2**20
# The squares of larger rewards overflow in a loss or its gradient, which would end every node.
REWARD_MAX = 1e15
_COPIED = ("observations", "actions", "rewards", "raw_rewards", "terminated", "truncated")


class StepFormat:
    """Encodes transitions as fixed-size binary records, and validates the untrusted records from disks and peers."""

    def __init__(self, spec: EnvironmentSpec, extra: Mapping[str, PerStep]) -> None:
        self.spec = spec
        self.extra = extra
        rollout = Rollout(spec, 1, 1, extra=extra)
        example = rollout.arrays() | {name: _as_numpy(tensor) for name, tensor in rollout.extra.items()}
        example[NEXT] = example["observations"]
        # The flags are numbers, because a bool with another byte than 0 or 1 is undefined.
        example["terminated"] = example["truncated"] = np.zeros((1, 1), np.uint8)
        fields = [(name, example[name].dtype, example[name].shape[2:]) for name in (NEXT, *extra, *_COPIED)]
        numbers = [(name, np.dtype(np.uint32), ()) for name in (SLOT, RESTART, EPISODE, STEP)]
        self.dtype = np.dtype([(VERSION, np.dtype(np.int64), ()), *numbers, *fields])

    def records(self, rollout: Rollout, stamps: Numbers, rows: Numbers, columns: Numbers) -> Steps:
        """Encodes the rollout's transitions at ``rows`` (time steps) and ``columns`` as a NumPy structured array.

        ``stamps``, i64[T, environments, 4], has each transition's restart count, episode number, step number and
        policy version.
        """
        arrays = rollout.arrays()
        steps = np.empty(len(rows), self.dtype)
        for name in _COPIED:
            steps[name] = arrays[name][rows, columns]
        for name, tensor in rollout.extra.items():
            steps[name] = _as_numpy(tensor)[rows, columns]
        steps[SLOT] = columns
        for name, numbers in zip(STAMP, stamps[rows, columns // self.spec.agents].T, strict=True):
            steps[name] = numbers
        steps[NEXT] = arrays["observations"][rows + 1, columns]
        if (ended := has_ended(steps)).any():
            steps[NEXT][ended] = arrays["final_observations"][rows[ended], columns[ended]]
        return steps

    def can_convert(self, dtype: np.dtype[Any]) -> bool:
        """Returns whether ``dtype`` matches this format, apart from ``extra`` tensors and the controller's action.

        The controller is the user's hand-written policy, whose action is stored with each observation.
        """
        spec = self.spec
        if (row := spec.controller) is not None:
            spec = replace(spec, observation_shape=row.observation.shape, observation_dtype=row.observation.dtype)
        fields = {name: dtype[name] for name in dtype.names or ()}
        candidates = [StepFormat(candidate, {}).dtype for candidate in (spec, spec.with_controller())]
        return any(all((name, own[name]) in fields.items() for name in own.names or ()) for own in candidates)

    def converted(self, steps: Steps) -> Steps:
        """Returns a copy of ``steps`` in this format, with zeros for the algorithm's ``extra`` tensors.

        Continuous actions are clipped, because PPO stores its samples unclipped. If this format has the action of the
        user's controller and ``steps`` doesn't, each transition's own action is used in its place.
        """
        copy = np.zeros(len(steps), self.dtype)
        for name in set(self.dtype.names or ()) - {"observations", NEXT, *self.extra}:
            copy[name] = steps[name]
        if isinstance(space := self.spec.actions, Box):
            copy["actions"] = copy["actions"].clip(space.low, space.high)
        for name in ("observations", NEXT):
            old, new = (_bytes_of(records, name) for records in (steps, copy))
            new[:, : old.shape[1]] = old[:, : new.shape[1]]
            if new.shape[1] > old.shape[1]:
                self.spec.store_controller_actions(new, copy["actions"])
        return copy

    def problems(self, steps: Steps) -> dict[str, NDArray[np.bool_]]:
        """Validates ``steps``, and maps the description of each problem to a mask of the affected transitions."""
        numbers = {name: steps[name] for name in ("actions", "rewards", *self.extra)}
        for name in ("observations", NEXT):
            numbers |= {f"{name} {part}".strip(): array for part, array in self.observation_parts(steps[name]).items()}
        masks = {f"the {name} are not finite": ~np.isfinite(array) for name, array in numbers.items()}
        masks[f"a reward is beyond {REWARD_MAX:g}"] = np.abs(steps["rewards"]) > REWARD_MAX
        masks["a step has an invalid slot or policy version"] = (steps[SLOT] >= SLOTS_MAX) | (steps[VERSION] < IMPORTED)
        space = self.spec.actions
        if not isinstance(space, Box):
            actions = steps["actions"].reshape(len(steps), len(space.sizes))
            is_outside = masks["an action is outside of the action space"] = (actions < 0) | (actions >= space.sizes)
            if self.spec.masked is not None:
                offsets = self.spec.masked.mask.offset + np.cumsum((0, *space.sizes[:-1]))
                positions = offsets + np.where(is_outside, 0, actions)
                masks["an action mask forbids an action"] = np.take_along_axis(steps["observations"], positions, 1) == 0
        return {problem: mask.reshape(len(steps), -1).any(axis=1) for problem, mask in masks.items() if mask.any()}

    def observation_parts(self, observations: NDArray[Any]) -> Mapping[str, NDArray[Any]]:
        """Returns the arrays of stored observations by name, without their action masks."""
        rows = np.ascontiguousarray(observations)
        spec = self.spec
        parts = spec.parts or (() if spec.bare_part is None else (replace(spec.bare_part, name=""),))
        if spec.controller is not None:
            parts = (*parts, spec.controller.action)
        return unpack(parts, rows.view(np.uint8)) if parts else {"": rows}


def _bytes_of(steps: Steps, name: str) -> NDArray[np.uint8]:
    """Returns the field ``name`` of the N transitions as a view of raw bytes, u8[N, bytes]."""
    return steps[name].reshape(len(steps), math.prod(steps.dtype[name].shape)).view(np.uint8)


def _as_numpy(tensor: torch.Tensor) -> NDArray[Any]:
    dtype = torch.float32 if tensor.dtype == torch.bfloat16 else tensor.dtype  # NumPy has no bfloat16.
    return tensor.detach().to("cpu", dtype).numpy()


def has_ended(steps: Steps) -> NDArray[np.bool_]:
    ended: NDArray[np.bool_] = (steps["terminated"] | steps["truncated"]) != 0
    return ended


class TrajectoryLinker:
    """Finds the predecessor of each transition in its episode, also among the transitions of earlier calls."""

    def __init__(self) -> None:
        self._log_numbers: dict[ExperienceLogId, int] = {}
        # For each stream (log and slot): the expected next episode and step number, and the place of the last
        # transition.
        self._open: dict[int, tuple[int, int]] = {}

    def number_of(self, log: ExperienceLogId) -> int:
        """Returns the integer that identifies the experience ``log`` in calls of ``link``."""
        return self._log_numbers.setdefault(log, len(self._log_numbers))

    def link(self, logs: Numbers | int, steps: Steps, places: Numbers) -> Numbers:
        """Records that ``steps`` are stored at the indices ``places``, and returns the places of their predecessors.

        ``logs`` identifies each transition's experience log by its ``number_of``, or is one number for all. The
        transitions of each environment must come in order. A transition without a predecessor gets ``NO_STEP``.
        """
        streams = logs * SLOTS_MAX + steps[SLOT].astype(np.int64)
        numbers = steps[EPISODE].astype(np.int64) << 32 | steps[STEP]
        successors = np.where(has_ended(steps), -1, numbers + 1)
        previous = []
        for stream, number, successor, place in zip(
            streams.tolist(), numbers.tolist(), successors.tolist(), places.tolist(), strict=True
        ):
            expected, last_place = self._open.get(stream, (-1, NO_STEP))
            previous.append(last_place if number == expected else NO_STEP)
            self._open[stream] = successor, place
        return np.array(previous, np.int64)


class RolloutPacker:
    """Packs sequences of unequal lengths into a rectangular rollout, as if the environments had run in lock step.

    The method is the variable experience rollout of Wijmans et al. 2022 (arXiv 2210.05064). If the
    environments a, b and c have made 6, 2 and 4 steps, the rollout is

        a0 b0 c0
        a1 b1 c1
        a2 a4 c2
        a3 a5 c3

    Step b1 is marked as truncated, so its return bootstraps from b's next observation, as at the end
    of any rollout. The transitions of several nodes fill one column after the other.
    """

    def __init__(self) -> None:
        self.trajectories = TrajectoryLinker()
        self._first_cell = 0  # the number of cells in all earlier rollouts

    def pack(self, logs: Numbers, steps: Steps, rollout: Rollout, places: Places | None = None) -> None:
        """Fills ``rollout`` with ``steps``, which must fit into it. ``logs`` numbers each step's experience log.

        ``places`` gives each transition's row and column. Without it, transitions that don't fill the rollout are
        spread over its columns, leaving the last rows empty. Empty cells are marked as invalid.
        """
        rows, columns = places or _places(logs, steps, rollout)
        cells = self._first_cell + rows * rollout.num_envs + columns
        previous = self.trajectories.link(logs, steps, cells)
        rollout.predecessors[...] = NO_STEP
        rollout.predecessors[rows, columns] = np.where(previous == NO_STEP, NO_STEP, previous - self._first_cell)
        self._first_cell += rollout.valid.numel()
        continues_below = np.append((previous[1:] == cells[:-1]) & (np.diff(cells) == rollout.num_envs), False)
        is_split = ~continues_below & ~has_ended(steps) & (rows < rollout.num_steps - 1)

        arrays = rollout.arrays()
        for array in (rollout.split, *(arrays[name] for name in ("rewards", "terminated", "truncated", "valid"))):
            array[...] = 0
        rollout.reused.fill_(False)
        rollout.batch_size = rollout.valid.numel()
        # A next observation is overwritten below if another transition occupies the following row.
        arrays["observations"][rows + 1, columns] = arrays["final_observations"][rows, columns] = steps[NEXT]
        for name in _COPIED:
            arrays[name][rows, columns] = steps[name]
        arrays["valid"][rows, columns] = True
        rollout.split[rows, columns] = is_split
        arrays["truncated"] |= rollout.split
        indices = torch.from_numpy(rows), torch.from_numpy(columns)
        for name, tensor in rollout.extra.items():
            tensor[indices] = torch.from_numpy(np.array(steps[name])).to(tensor.device, tensor.dtype)


def places_of_whole_fragments(lengths: Sequence[int], num_steps: int) -> Places:
    """Returns each transition's row and column in a rollout, for trajectory fragments of these ``lengths``.

    A column has ``num_steps`` rows. A fragment is split only if it is longer than a column.
    """
    cells: list[int] = []
    first = 0
    for length in lengths:
        if first % num_steps + length > num_steps:
            first = math.ceil(first / num_steps) * num_steps
        cells += range(first, first + length)
        first += length
    columns, rows = np.divmod(cells, num_steps)
    return rows, columns


def _places(logs: Numbers, steps: Steps, rollout: Rollout) -> Places:
    """Returns the row and column in ``rollout`` for each of ``steps``.

    ``steps`` must be sorted by experience log (``logs``), and then by environment and agent (``SLOT``).
    """
    origins = steps[SLOT].astype(np.int64)
    if len(steps) < rollout.valid.numel() or logs.min() < logs.max() or origins.max() >= rollout.num_envs:
        columns, rows = np.divmod(np.arange(len(steps)), math.ceil(len(steps) / rollout.num_envs))
        return rows, columns
    # A slot stays in its own column, so that a replay buffer can deduplicate the frames of stacked observations.
    rows = np.arange(len(steps)) - np.searchsorted(origins, origins)
    counts = np.bincount(origins, minlength=rollout.num_envs)
    is_surplus = rows >= rollout.num_steps
    origins[is_surplus], rows[is_surplus] = np.nonzero(np.arange(rollout.num_steps) >= counts[:, np.newaxis])
    return rows, origins
