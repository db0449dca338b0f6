"""The rollout buffer of a node, [time, environments, ...]. Actors write columns of it, the learner reads all.

Messages between their threads determine which thread may access which rows (see ``node/actor.py``).

==================  =============================  =======================================================================
observations        dtype[T + 1, N, ...]           action t was chosen from observation t; row T is copied to row 0
actions             dtype[T, N, ...]               depending on the action space: i64[T, N], i64[T, N, K] or f32[T, N, D]
rewards             f32[T, N]                      raw; with ``clip_rewards``, they are clipped before the update
terminated          bool[T, N]                     the episode ended
truncated           bool[T, N]                     the episode leaves the column: use the value of its final observation
valid               bool[T, N]                     False: no step to learn from (a reset, a crash, an absent agent)
final_observations  dtype[T, N, ...]               the last observation of an episode, where terminated or truncated
extra               by name: PerStep[T, N, ...]    further tensors of the algorithm, on its device; actors don't use them
==================  =============================  =======================================================================

A step is truncated by a time limit, by a crash in the step after it, or because the column continues with another environment's steps
(``step_queue.py``).
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from zpala.rl.environments.action_spaces import Box
from zpala.rl.environments.stepping import EnvironmentSpec, StepRow

NO_STEP = -(2**62)  # a predecessor that lies before all rollouts


@dataclass(frozen=True, slots=True)
class PerStep:
    """One more tensor of the rollout, dtype[T, N, *shape], for an algorithm."""

    dtype: torch.dtype = torch.float32
    shape: tuple[int, ...] = ()


class Rollout:
    """Memory for ``num_steps`` steps of ``num_envs`` environments that ``spec`` describes.

    Args:
        pinned: page-locked memory, from which a CUDA device copies asynchronously.
        extra: the algorithm's tensors by name, created on ``device``.

    Attributes:
        predecessors: i64[T, N], the cell t * N + n of the same environment's previous step. Cells of earlier rollouts are negative.
        split: bool[T, N], the step is truncated only here: its episode continues in another cell or a later rollout.
    """

    def __init__(
        self,
        spec: EnvironmentSpec,
        num_steps: int,
        num_envs: int,
        *,
        pinned: bool = False,
        extra: Mapping[str, PerStep] | None = None,
        device: torch.device | str = "cpu",
    ) -> None:
        if num_steps < 1 or num_envs < 1:
            raise ValueError(
                f"a rollout needs at least one step and one environment, not {num_steps} x {num_envs}"
            )
        zeros = partial(torch.zeros, pin_memory=pinned)
        cells, dtype = (
            (num_steps, num_envs),
            torch.from_numpy(np.zeros(0, dtype=spec.observation_dtype)).dtype,
        )
        self.num_steps = num_steps
        self.num_envs = num_envs
        self.spec = spec
        self.observations = zeros((num_steps + 1, num_envs, *spec.observation_shape), dtype=dtype)
        self.actions = zeros((*cells, *spec.actions.shape), dtype=spec.actions.dtype)
        self.rewards = zeros(cells, dtype=torch.float32)
        self.terminated, self.truncated, self.valid = (
            zeros(cells, dtype=torch.bool) for _ in range(3)
        )
        self.final_observations = zeros((*cells, *spec.observation_shape), dtype=dtype)
        self._arrays: dict[str, NDArray[Any]] = {
            name: tensor.numpy() for name, tensor in self.tensors().items()
        }
        self.extra = {
            name: torch.zeros((*cells, *per_step.shape), dtype=per_step.dtype, device=device)
            for name, per_step in (extra or {}).items()
        }
        if taken := self.extra.keys() & self._arrays.keys():
            raise ValueError(
                f"the rollout has {', '.join(sorted(taken))} already: the algorithm's own tensors need other names"
            )
        self.predecessors = np.arange(num_steps * num_envs).reshape(cells) - num_envs
        self.split = np.zeros(cells, np.bool_)
        self.restarted()

    def head(self, num_steps: int) -> Rollout:
        """Returns a view of the first ``num_steps`` steps, in [1, T]."""
        if num_steps == self.num_steps:
            return self
        head = copy(self)
        head.num_steps = num_steps
        for name, tensor in self.tensors().items():
            # there is one more observation than steps
            setattr(head, name, tensor[: len(tensor) - self.num_steps + num_steps])
        head._arrays = {name: tensor.numpy() for name, tensor in head.tensors().items()}  # noqa: SLF001 - of the same class
        head.extra = {name: tensor[:num_steps] for name, tensor in self.extra.items()}
        head.predecessors = self.predecessors[:num_steps]
        head.split = self.split[:num_steps]
        return head

    def tensors(self) -> dict[str, Tensor]:
        """Every tensor that the actors and the learner share, by name."""
        names = (
            "observations",
            "actions",
            "rewards",
            "terminated",
            "truncated",
            "valid",
            "final_observations",
        )
        return {name: getattr(self, name) for name in names}

    def arrays(self) -> dict[str, NDArray[Any]]:
        """The same memory as NumPy arrays."""
        return dict(self._arrays)

    def copies(self) -> dict[str, NDArray[Any]]:
        """Copies of all tensors, including the algorithm's, as NumPy arrays."""
        return {
            name: tensor.cpu().numpy().copy()
            for name, tensor in {**self.tensors(), **self.extra}.items()
        }

    def observation(self, t: int, start: int, stop: int) -> NDArray[Any]:
        """Observation ``t`` in [0, T] of the environments [start, stop), a view to read or to write the first observations into."""
        view: NDArray[Any] = self._arrays["observations"][t, start:stop]
        return view

    def action(self, t: int, start: int, stop: int) -> NDArray[Any]:
        """The actions [stop - start, ...] of step ``t`` in [0, T), a view."""
        view: NDArray[Any] = self._arrays["actions"][t, start:stop]
        return view

    def set_actions(self, t: int, start: int, stop: int, actions: Tensor) -> None:
        """Copies ``actions`` [stop - start, ...] from any device into step ``t``, and waits for the copy."""
        self.actions[t, start:stop].copy_(actions)

    def row(self, t: int, start: int, stop: int) -> StepRow:
        """Views into which the environments [start, stop) write the results of step ``t`` in [0, T)."""
        arrays = self._arrays
        return StepRow(
            next_observation=arrays["observations"][t + 1, start:stop],
            reward=arrays["rewards"][t, start:stop],
            terminated=arrays["terminated"][t, start:stop],
            truncated=arrays["truncated"][t, start:stop],
            valid=arrays["valid"][t, start:stop],
            final_observation=arrays["final_observations"][t, start:stop],
        )

    def valid_steps(self) -> int:
        """env_steps in the rollout: the number of valid cells."""
        return int(np.count_nonzero(self._arrays["valid"]))

    def has_illegal_actions(self) -> bool:
        """Whether a valid step has an action that the mask of its observation forbids."""
        if self.spec.masked is None or isinstance(self.spec.actions, Box):
            return False
        valid = self._arrays["valid"]
        sizes = self.spec.actions.sizes
        # of the mask of each choice in a row of bytes
        offsets = self.spec.masked.mask.offset + np.cumsum((0, *sizes[:-1]))
        positions = offsets + self._arrays["actions"][valid].reshape(-1, len(sizes))
        steps, columns = valid.nonzero()
        return not self._arrays["observations"][steps[:, None], columns[:, None], positions].all()

    def truncate_before_gaps(self) -> None:
        """Truncates the episodes whose next step is invalid, because the simulator has crashed or the agent has vanished."""
        arrays = self._arrays
        valid, truncated = arrays["valid"], arrays["truncated"]
        if valid.all():
            return
        before_gap = valid[:-1] & ~valid[1:] & ~arrays["terminated"][:-1] & ~truncated[:-1]
        truncated[:-1] |= before_gap
        arrays["final_observations"][:-1][before_gap] = arrays["observations"][1:-1][before_gap]

    def end_at(self, t: int) -> None:
        """Marks step ``t`` and all later ones as invalid."""
        for tensor in (self.valid, self.terminated, self.truncated, self.rewards):
            tensor[t:] = 0

    def restarted(self) -> None:
        """All environments have restarted: their first observations are in row 0, and all earlier episodes have ended."""
        self._arrays["terminated"][-1] = True

    def carry(self) -> None:
        """Begins the next rollout: the observation after the last step becomes the first."""
        np.copyto(self._arrays["observations"][0], self._arrays["observations"][-1])
