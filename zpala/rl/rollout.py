"""The rollout buffer of a node. Actors write their columns of it, and the learner reads all.

Messages between their threads determine which thread may access which rows (see ``node/actor.py``).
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

NO_STEP = -(2**62)  # stands in ``Rollout.predecessors`` where a step has no predecessor


@dataclass(frozen=True, slots=True)
class PerStep:
    """Describes a tensor [T, N, *shape] that an algorithm adds to the rollout.

    Attributes:
        dtype: The type of the tensor's elements.
        shape: The shape for one step of one environment.

    Example:
        ```python
        def per_step(self):
            return {"values": zpala.PerStep()}  # creates rollout.extra["values"], f32[T, N]
        ```
    """

    dtype: torch.dtype = torch.float32
    shape: tuple[int, ...] = ()


class Rollout:
    """Stores T steps of N environments, from which an algorithm learns.

    Every tensor has a row for each step and a column for each environment. A cell is one step of
    one environment. All tensors but those in ``extra`` are on the CPU.

    Args:
        spec: The description of the environment's observations and actions.
        num_steps: The number of steps, T.
        num_envs: The number of environments, N.
        pinned: Whether to use page-locked memory, from which a CUDA device copies asynchronously.
        extra: The further tensors that the algorithm needs, by name.
        device: The device of those further tensors.

    Attributes:
        observations: The observations [T + 1, N, ...]. Action t was chosen from observation t. Row
            T becomes row 0 of the next rollout.
        actions: The actions. Depending on the action space, they are i64[T, N], i64[T, N, K] or
            f32[T, N, D].
        rewards: The rewards f32[T, N]. With ``clip_rewards``, they are clipped before the update.
        terminated: Whether the step ended its episode, so that no value follows, bool[T, N].
        truncated: Whether the column stops following the episode after this step, bool[T, N].
            Bootstrap from the value of the final observation there. The cause is a time limit, a
            crash in the next step, or that the column continues with another environment's steps.
        valid: Whether there is a step to learn from, bool[T, N]. It is false for a reset, a crash
            or an absent agent.
        final_observations: The last observation of an episode where it terminated or was truncated,
            [T, N, ...].
        extra: The algorithm's further tensors [T, N, ...] by name. Actors don't use them.
        predecessors: The index t * N + n of the same environment's previous step, as a NumPy array
            i64[T, N]. Steps of earlier rollouts have negative indices.
        split: Whether a step is truncated only because its episode continues in another cell or a
            later rollout, as a NumPy array bool[T, N].

    Raises:
        ValueError: T or N is less than 1, or a name in ``extra`` is that of another tensor.

    Example:
        ```python
        observations = rollout.observations[:-1][rollout.valid]  # [valid steps, ...]
        actions = rollout.actions[rollout.valid]
        ```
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
                f"a rollout needs at least one step and one environment, "
                f"not {num_steps} x {num_envs}"
            )
        zeros = partial(torch.zeros, pin_memory=pinned)
        cells = (num_steps, num_envs)
        dtype = torch.from_numpy(np.zeros(0, dtype=spec.observation_dtype)).dtype
        self.num_steps = num_steps
        self.num_envs = num_envs
        self.spec = spec
        self.observations = zeros((num_steps + 1, num_envs, *spec.observation_shape), dtype=dtype)
        self.actions = zeros((*cells, *spec.actions.shape), dtype=spec.actions.dtype)
        self.rewards = zeros(cells, dtype=torch.float32)
        self.terminated = zeros(cells, dtype=torch.bool)
        self.truncated = zeros(cells, dtype=torch.bool)
        self.valid = zeros(cells, dtype=torch.bool)
        self.final_observations = zeros((*cells, *spec.observation_shape), dtype=dtype)
        self._arrays: dict[str, NDArray[Any]] = {
            name: tensor.numpy() for name, tensor in self.tensors().items()
        }
        self.extra = {
            name: torch.zeros((*cells, *per_step.shape), dtype=per_step.dtype, device=device)
            for name, per_step in (extra or {}).items()
        }
        if duplicates := self.extra.keys() & self._arrays.keys():
            raise ValueError(
                f"the rollout has {', '.join(sorted(duplicates))} already: "
                "the algorithm's own tensors need other names"
            )
        self.predecessors = np.arange(num_steps * num_envs).reshape(cells) - num_envs
        self.split = np.zeros(cells, np.bool_)
        self.restarted()

    def head(self, num_steps: int) -> Rollout:
        """Returns a rollout that is a view of the first ``num_steps`` steps, from 1 to T."""
        if num_steps == self.num_steps:
            return self
        head = copy(self)
        head.num_steps = num_steps
        for name, tensor in self.tensors().items():
            # The observations have one row more than the other tensors.
            setattr(head, name, tensor[: len(tensor) - self.num_steps + num_steps])
        arrays = {name: tensor.numpy() for name, tensor in head.tensors().items()}
        head._arrays = arrays  # noqa: SLF001 - ``head`` is a Rollout, too
        head.extra = {name: tensor[:num_steps] for name, tensor in self.extra.items()}
        head.predecessors = self.predecessors[:num_steps]
        head.split = self.split[:num_steps]
        return head

    def tensors(self) -> dict[str, Tensor]:
        """Returns every tensor that the actors and the learner share, by name."""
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
        """Returns NumPy arrays that share their memory with ``tensors()``, by name."""
        return dict(self._arrays)

    def copies(self) -> dict[str, NDArray[Any]]:
        """Returns NumPy copies of all tensors by name, including those in ``extra``."""
        return {
            name: tensor.cpu().numpy().copy()
            for name, tensor in {**self.tensors(), **self.extra}.items()
        }

    def observation(self, t: int, start: int, stop: int) -> NDArray[Any]:
        """Returns a writable view of observation ``t`` of the environments [start, stop)."""
        view: NDArray[Any] = self._arrays["observations"][t, start:stop]
        return view

    def action(self, t: int, start: int, stop: int) -> NDArray[Any]:
        """Returns a view of the actions in step ``t`` of the environments [start, stop)."""
        view: NDArray[Any] = self._arrays["actions"][t, start:stop]
        return view

    def set_actions(self, t: int, start: int, stop: int, actions: Tensor) -> None:
        """Stores the actions for step ``t`` of the environments [start, stop).

        ``actions`` [stop - start, ...] may be on any device. The call waits for the copy.
        """
        self.actions[t, start:stop].copy_(actions)

    def row(self, t: int, start: int, stop: int) -> StepRow:
        """Returns the views into which the environments [start, stop) write step ``t``."""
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
        """Returns the number of env_steps in the rollout, which is the number of valid cells."""
        return int(np.count_nonzero(self._arrays["valid"]))

    def has_illegal_actions(self) -> bool:
        """Returns whether a valid step has an action that the mask of its observation forbids."""
        if self.spec.masked is None or isinstance(self.spec.actions, Box):
            return False
        valid = self._arrays["valid"]
        sizes = self.spec.actions.sizes
        # An observation is a row of bytes here. These are the offsets of each sub-action's mask in
        # it.
        offsets = self.spec.masked.mask.offset + np.cumsum((0, *sizes[:-1]))
        positions = offsets + self._arrays["actions"][valid].reshape(-1, len(sizes))
        steps, columns = valid.nonzero()
        return not self._arrays["observations"][steps[:, None], columns[:, None], positions].all()

    def truncate_before_gaps(self) -> None:
        """Truncates the episodes whose next step is invalid.

        That happens when a simulator has crashed or an agent has vanished.
        """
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
        """Marks all earlier episodes as ended, because all environments have restarted.

        Their first observations belong in row 0.
        """
        self._arrays["terminated"][-1] = True

    def carry(self) -> None:
        """Begins the next rollout by copying the last row of observations to row 0."""
        np.copyto(self._arrays["observations"][0], self._arrays["observations"][-1])
