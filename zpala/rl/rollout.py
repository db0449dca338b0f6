"""The rollout buffer of a node. Each actor writes the columns of its environments, and the learner reads all columns.

Messages between their threads determine which thread may access which rows (see
``environments/stepping/actor_threads.py``).
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from zpala.rl.action_spaces import Box
from zpala.rl.spec import EnvironmentSpec
from zpala.rl.step_outputs import EnvStepOutputs

NO_STEP = -(2**62)  # The value in ``Rollout.predecessors`` for a step without a predecessor.


@dataclass(frozen=True, slots=True)
class PerStep:
    """Declares an extra tensor that an algorithm stores for every step, such as value estimates.

    The rollout allocates it with the shape [T steps, N environments, *shape].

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
    one environment. The tensors in ``extra`` are on ``device``, and all others are on the CPU.
    With ``pinned``, the CPU tensors are page-locked, so that copies to CUDA are asynchronous.

    Attributes:
        num_steps: The number of steps, T.
        num_envs: The number of environments, N.
        observations: The observations [T + 1, N, ...]. Action t was chosen from observation t. Row
            T becomes row 0 of the next rollout.
        actions: The actions. Depending on the action space, they are i64[T, N], i64[T, N, K] or
            f32[T, N, D].
        rewards: The rewards f32[T, N]. With ``clip_rewards``, they are clipped before the update.
        raw_rewards: The rewards f32[T, N] before any wrapper has changed them, where a step is valid.
        terminated: Whether the step reached a terminal state, whose value is 0, bool[T, N].
        truncated: Whether the trajectory is cut off after this step, bool[T, N]. Bootstrap from the value of the final
            observation there. The cause is a time limit, a crash in the next step, or a switch of the column to another
            environment's steps.
        valid: Whether there is a step to learn from, bool[T, N]. It is false for a reset, a crash
            or an absent agent.
        final_observations: The last observation of an episode where it terminated or was truncated,
            [T, N, ...].
        extra: The algorithm's extra tensors [T, N, ...] by name. Actors don't use them.
        predecessors: The index t * N + n of the same environment's previous step, as a NumPy array
            i64[T, N]. Steps of earlier rollouts have negative indices.
        split: Whether a step is truncated only because its episode continues in another cell or a
            later rollout, as a NumPy array bool[T, N].
        reused: Whether an earlier update has already used this step, bool[T, N]. With many environments, reused steps
            pad each environment's fragment to the length ``Algorithm.shortest_rollout``.
        weights: The importance weights f32[T, N] that ``Algorithm.reevaluate`` has computed. They
            apply only if any step is ``reused``.
        batch_size: The batch size, which determines the number of optimiser steps. It is T * N, or the
            number of new steps if the rollout has room for reused ones.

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
            raise ValueError(f"a rollout needs at least one step and one environment, not {num_steps} x {num_envs}")
        zeros = partial(torch.zeros, pin_memory=pinned)
        cells = (num_steps, num_envs)
        dtype = torch.from_numpy(np.zeros(0, dtype=spec.observation_dtype)).dtype
        self.num_steps = num_steps
        self.num_envs = num_envs
        self.spec = spec
        self.observations = zeros((num_steps + 1, num_envs, *spec.observation_shape), dtype=dtype)
        self.actions = zeros((*cells, *spec.actions.shape), dtype=spec.actions.dtype)
        self.rewards = zeros(cells, dtype=torch.float32)
        self.raw_rewards = zeros(cells, dtype=torch.float32)
        self.terminated = zeros(cells, dtype=torch.bool)
        self.truncated = zeros(cells, dtype=torch.bool)
        self.valid = zeros(cells, dtype=torch.bool)
        self.final_observations = zeros((*cells, *spec.observation_shape), dtype=dtype)
        self._arrays: dict[str, NDArray[Any]] = {name: tensor.numpy() for name, tensor in self.tensors().items()}
        self.extra = {
            name: torch.zeros((*cells, *per_step.shape), dtype=per_step.dtype, device=device)
            for name, per_step in (extra or {}).items()
        }
        if duplicates := self.extra.keys() & self._arrays.keys():
            raise ValueError(
                f"the rollout has {', '.join(sorted(duplicates))} already: the algorithm's own tensors need other names"
            )
        self.predecessors = np.arange(num_steps * num_envs).reshape(cells) - num_envs
        self.split = np.zeros(cells, np.bool_)
        self.reused = torch.zeros(cells, dtype=torch.bool)
        self.weights = torch.ones(cells, dtype=torch.float32)
        self.batch_size = num_steps * num_envs
        # On a GPU, the built-in algorithms keep their uploads of the observations here, for the update.
        self.device_observations: Tensor | None = None
        self.restarted()

    def __setattr__(self, name: str, value: object) -> None:
        # Environments and replay buffers hold views of the original tensor, so they wouldn't see a replacement.
        if name in getattr(self, "_arrays", ()) and value is not getattr(self, name):
            raise AttributeError(f"rollout.{name} can't be replaced. Change it in place: rollout.{name}[:] = ...")
        super().__setattr__(name, value)

    def tensors(self) -> dict[str, Tensor]:
        """Returns the observations, actions, rewards and flags by name, without ``extra``."""
        names = ("observations", "actions", "rewards", "terminated", "truncated", "valid", "final_observations")
        return {name: getattr(self, name) for name in (*names, "raw_rewards")}

    def arrays(self) -> dict[str, NDArray[Any]]:
        """Returns NumPy views of the observations, actions, rewards and flags, by name."""
        return dict(self._arrays)

    def copies(self) -> dict[str, NDArray[Any]]:
        """Returns NumPy copies of all tensors by name, including those in ``extra``."""
        return {name: tensor.cpu().numpy().copy() for name, tensor in {**self.tensors(), **self.extra}.items()}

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

    def row(self, t: int, start: int, stop: int) -> EnvStepOutputs:
        """Returns views for the results of step ``t`` of the environments [start, stop)."""
        arrays = self._arrays
        return EnvStepOutputs(
            next_observation=arrays["observations"][t + 1, start:stop],
            reward=arrays["rewards"][t, start:stop],
            terminated=arrays["terminated"][t, start:stop],
            truncated=arrays["truncated"][t, start:stop],
            valid=arrays["valid"][t, start:stop],
            final_observation=arrays["final_observations"][t, start:stop],
            raw_reward=arrays["raw_rewards"][t, start:stop],
        )

    def valid_steps(self) -> int:
        """Returns the number of steps to learn from, over all environments (``valid.sum()``)."""
        return int(np.count_nonzero(self._arrays["valid"]))

    def has_illegal_actions(self) -> bool:
        """Returns whether a valid step has an action that the mask of its observation forbids."""
        if self.spec.masked is None or isinstance(self.spec.actions, Box):
            return False
        valid = self._arrays["valid"]
        sizes = self.spec.actions.sizes
        # The offset of each sub-action's mask within an observation, which is a row of bytes here.
        offsets = self.spec.masked.mask.offset + np.cumsum((0, *sizes[:-1]))
        positions = offsets + self._arrays["actions"][valid].reshape(-1, len(sizes))
        steps, columns = valid.nonzero()
        return not self._arrays["observations"][steps[:, None], columns[:, None], positions].all()

    def truncate_before_gaps(self) -> None:
        """Marks a step as truncated if its episode is unfinished but the next step is invalid.

        That happens when an environment has crashed or an agent has disappeared. The step's next
        observation becomes its final observation, so that the return can bootstrap from it.
        """
        arrays = self._arrays
        valid, truncated = arrays["valid"], arrays["truncated"]
        if valid.all():
            return
        before_gap = valid[:-1] & ~valid[1:] & ~arrays["terminated"][:-1] & ~truncated[:-1]
        truncated[:-1] |= before_gap
        arrays["final_observations"][:-1][before_gap] = arrays["observations"][1:-1][before_gap]

    def restarted(self) -> None:
        """Marks the last step of every environment as terminated, after all have been restarted.

        The next rollout then begins with new episodes. The caller writes their first observations
        into row 0.
        """
        self._arrays["terminated"][-1] = True

    def carry(self) -> None:
        """Begins the next rollout by copying the last row of observations to row 0."""
        np.copyto(self._arrays["observations"][0], self._arrays["observations"][-1])
