"""Steps as records, in which form they travel between nodes and are packed into a rollout.

A *piece* is a run of consecutive steps of one environment or agent. An array of records has whole
pieces, one after the other. The last step of each is truncated unless its episode has ended, so
returns bootstrap there, as at the end of any rollout.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
import torch
from numpy.typing import NDArray

from zpala.rl.action_spaces import Box
from zpala.rl.observations import unpack
from zpala.rl.rollout import NO_STEP, PerStep, Rollout
from zpala.rl.spec import EnvironmentSpec

Steps = NDArray[np.void]  # One record for each step, with the fields of ``StepFormat.dtype``.

VERSION = "policy version"  # The number of updates in the model that has chosen the action.
NEXT = "next observations"  # At the end of an episode, it is the final observation.
_FLAGS = ("terminated", "truncated", "valid", "split")
_COUNT_BYTES = 8
# The squares of larger rewards overflow in a loss or its gradient, which would end every node.
REWARD_MAX = 1e15


class StepFormat:
    """Converts between rollouts, bytes, and records whose fields are a rollout's tensors."""

    def __init__(self, spec: EnvironmentSpec, extra: Mapping[str, PerStep]) -> None:
        self._spec = spec
        self._extra = extra
        example = Rollout(spec, 1, 1, extra=extra).copies()
        names = ["observations", "actions", "rewards", *extra]
        fields = [(name, example[name].dtype, example[name].shape[2:]) for name in names]
        # The flags travel as numbers, because a bool with another byte than 0 or 1 is undefined.
        fields += [(flag, np.dtype(np.uint8), ()) for flag in _FLAGS]
        fields.append((VERSION, np.dtype(np.uint64), ()))
        self._sent = np.dtype(fields)
        self._observation = np.dtype([(NEXT, spec.observation_dtype, spec.observation_shape)])
        self.dtype = np.dtype([*fields, *self._observation.descr])
        self.step_bytes = self._sent.itemsize  # the encoded size of a step that ends no piece

    def bytes_max(self, steps: int) -> int:
        """Returns the largest size that ``encode`` can give ``steps`` steps."""
        return _COUNT_BYTES + steps * self.dtype.itemsize

    def records(self, source: Rollout, columns: NDArray[np.int64]) -> Steps:
        """Copies the ``columns`` of a rollout with one row. The caller sets ``VERSION``."""
        steps = np.zeros(len(columns), self.dtype)
        arrays = source.arrays()
        for name in arrays.keys() - {"final_observations"}:
            steps[name] = arrays[name][0, columns]
        for name, tensor in source.extra.items():
            steps[name] = tensor[0, torch.from_numpy(columns)].cpu().numpy()
        steps[NEXT] = arrays["observations"][1, columns]
        has_ended = _has_ended(steps)
        steps[NEXT][has_ended] = arrays["final_observations"][0, columns[has_ended]]
        return steps

    def encode(self, steps: Steps) -> bytes:
        """Returns the number of steps, their records, and the observations that end pieces."""
        sent = steps[list(self._sent.names or ())].astype(self._sent)
        ends = steps[NEXT][_has_ended(steps)]
        return len(steps).to_bytes(_COUNT_BYTES, "little") + sent.tobytes() + ends.tobytes()

    def decode(self, data: bytes) -> Steps:
        """Returns the steps that a peer has encoded. Raises ValueError if they are not possible."""
        count = int.from_bytes(data[:_COUNT_BYTES], "little")
        ends_at = _COUNT_BYTES + count * self._sent.itemsize
        if len(data) < ends_at:
            raise ValueError(f"{len(data):,} bytes are too few for {count:,} steps")
        steps = np.zeros(count, self.dtype)
        steps[list(self._sent.names or ())] = np.frombuffer(data, self._sent, count, _COUNT_BYTES)
        has_ended = _has_ended(steps)
        if len(data) != ends_at + np.count_nonzero(has_ended) * self._observation.itemsize:
            raise ValueError("the final observations don't match the flags")
        steps[NEXT][:-1] = steps["observations"][1:]
        steps[NEXT][has_ended] = np.frombuffer(data, self._observation, offset=ends_at)[NEXT]
        self._check(steps)
        return steps

    def pack(self, parts: Sequence[Steps], rollout: Rollout) -> None:
        """Fills ``rollout`` column by column with the steps of ``parts``, which must fit into it.

        If there are too few, all columns get fewer rows, and the rest is marked as invalid.
        """
        parts = [part for part in parts if len(part)]
        steps = np.concatenate([np.zeros(0, self.dtype), *parts])
        end_pieces(steps, np.cumsum([len(part) for part in parts], dtype=np.int64) - 1)
        length = max(1, math.ceil(len(steps) / rollout.num_envs))
        columns, rows = np.divmod(np.arange(len(steps)), length)
        # A piece stays linked where it continues in the next column.
        cell_numbers = rows * rollout.num_envs + columns
        follows = np.flatnonzero((steps["valid"][1:] != 0) & (steps["split"][:-1] == 0)) + 1
        rollout.predecessors[...] = NO_STEP
        rollout.predecessors[rows[follows], columns[follows]] = cell_numbers[follows - 1]
        if length < rollout.num_steps:
            end_pieces(steps, np.flatnonzero(rows == length - 1))

        arrays = {**rollout.arrays(), "split": rollout.split}
        for name in (*_FLAGS, "rewards"):
            arrays[name][...] = 0
        arrays["observations"][rows + 1, columns] = steps[NEXT]
        arrays["final_observations"][rows, columns] = steps[NEXT]
        for name in arrays.keys() - {"final_observations"}:
            arrays[name][rows, columns] = steps[name]
        cells = torch.from_numpy(rows), torch.from_numpy(columns)
        for name, tensor in rollout.extra.items():
            tensor[cells] = torch.from_numpy(np.array(steps[name])).to(tensor.device)
        rollout.truncate_before_gaps()

    def _check(self, steps: Steps) -> None:
        numbers = {name: steps[name] for name in ("actions", "rewards", *self._extra)}
        for name in ("observations", NEXT):
            numbers |= {f"{name} {part}": array for part, array in self._arrays(steps[name]).items()}
        for name, array in numbers.items():
            if array.dtype.kind == "f" and not np.isfinite(array).all():
                raise ValueError(f"the {name.strip()} are not finite")
        if (np.abs(steps["rewards"]) > REWARD_MAX).any():
            raise ValueError(f"a reward is beyond {REWARD_MAX:g}")
        space = self._spec.actions
        if isinstance(space, Box):
            return
        actions = steps["actions"].reshape(len(steps), len(space.sizes))
        if ((actions < 0) | (actions >= space.sizes)).any():
            raise ValueError("an action is outside of the action space")
        if self._spec.masked is not None:
            positions = self._spec.masked.mask.offset + np.cumsum((0, *space.sizes[:-1])) + actions
            is_legal = np.take_along_axis(steps["observations"], positions, axis=1)
            if not is_legal[steps["valid"] != 0].all():
                raise ValueError("an action mask forbids an action")

    def _arrays(self, observations: NDArray[np.generic]) -> Mapping[str, NDArray[np.generic]]:
        """Returns the arrays of stored observations by name, without their action masks."""
        rows = np.ascontiguousarray(observations)
        if self._spec.masked is not None:
            rows = unpack([self._spec.masked.observation], rows.view(np.uint8))["observation"]
        return unpack(self._spec.parts, rows.view(np.uint8)) if self._spec.parts else {"": rows}


def end_pieces(steps: Steps, indices: NDArray[np.int64]) -> None:
    """Marks the steps at ``indices`` as truncated, if they are valid and their episodes go on."""
    continuing = indices[(steps["valid"][indices] != 0) & ~_has_ended(steps)[indices]]
    steps["truncated"][continuing] = steps["split"][continuing] = True


def _has_ended(steps: Steps) -> NDArray[np.bool_]:
    has_ended: NDArray[np.bool_] = (steps["terminated"] | steps["truncated"]) != 0
    return has_ended
