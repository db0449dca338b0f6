"""The replay buffer of SAC and DQN as a view of the newest transitions in the ``TransitionStore``."""

import numpy as np
import torch
from torch import Tensor

from zpala.experience.transition_records import IMPORTED, NEXT, VERSION, Numbers, Steps, TrajectoryLinker
from zpala.gossip.messages import ExperienceLogId
from zpala.gossip.transition_store import TransitionStore
from zpala.rl.learning.replay_buffer import ReplayBuffer, Transitions


class LogReplayBuffer(ReplayBuffer):
    """Samples from the last ``capacity`` transitions that this node has received or collected, whatever their age.

    Observations and actions stay in the node's ``TransitionStore``. A transition's index in the buffer is its serial
    number in that store, modulo ``capacity``. An n-step target follows the transitions of one environment or agent,
    also across rollouts. Checkpoints don't contain the buffer, because it can be rebuilt from the experience log.
    """

    def __init__(self, capacity: int, *, clips_rewards: bool, pinned: bool) -> None:
        super().__init__(capacity, 1, pinned)
        self._trajectories = TrajectoryLinker()
        self._reward_max = 1.0 if clips_rewards else np.inf

    def view(self, store: TransitionStore, dtype: np.dtype[np.void]) -> None:
        """Makes the buffer read from ``store``, which must have room for ``capacity`` transitions of ``dtype``."""
        self._store = store
        self._steps = store.rows.view(dtype)[:, 0]

    def admit(self, log: ExperienceLogId, steps: Steps, serials: Numbers) -> None:
        """Makes the next validated ``steps`` of the experience ``log`` available for sampling.

        ``serials`` are their serial numbers in the ``TransitionStore``.
        """
        self.added += len(steps)
        self.imported += int(np.count_nonzero(steps[VERSION] == IMPORTED))
        self._move_to(int(serials.max(initial=-1)) + 1)
        first = np.searchsorted(serials, self._oldest)
        steps, serials = steps[first:], serials[first:]
        cells = serials % self.capacity
        self._rewards[cells, 0] = steps["rewards"].clip(-self._reward_max, self._reward_max)
        self._terminated[cells, 0] = steps["terminated"]
        self._valid[cells, 0] = True
        self._following[cells, 0] = -1
        self._size += len(steps)
        previous = self._trajectories.link(self._trajectories.number_of(log), steps, serials)
        is_stored = previous >= self._oldest
        self._following[previous[is_stored] % self.capacity, 0] = serials[is_stored]

    def sample(
        self, batch_size: int, generator: torch.Generator, *, n_steps: int = 1, gamma: float = 1.0
    ) -> Transitions:
        store = self._store
        with store.lock:  # The gossip proxy overwrites the oldest transitions with those of peers.
            self._move_to(store.count - store.capacity + self.capacity)
            return super().sample(batch_size, generator, n_steps=n_steps, gamma=gamma)

    def _move_to(self, newest: int) -> None:
        """Advances the buffer's window to end before the serial number ``newest``, and evicts older transitions."""
        oldest = max(self._oldest, newest - self.capacity)
        if oldest > self._oldest:
            dropped = np.arange(self._oldest, min(oldest, self._newest)) % self.capacity
            self._size -= int(np.count_nonzero(self._valid[dropped]))
            self._valid[dropped] = False
            self._rewards[dropped] = 0.0
        self._oldest = oldest
        self._newest = max(self._newest, newest)

    def _gather(self, cells: Numbers, last: Numbers) -> tuple[Tensor, Tensor, Tensor]:
        rows, last_rows = (self._serials(each) % self._store.capacity for each in (cells, last))
        steps = self._steps
        observations = self._as_tensor(steps["observations"][rows])
        return observations, self._as_tensor(steps["actions"][rows]), self._as_tensor(steps[NEXT][last_rows])
