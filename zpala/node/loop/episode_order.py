"""Orders episodes by start time, so that targets and callbacks aren't biased towards short episodes.

Environments begin their episodes together: at the start of a run, after resuming, and with new arguments from a
callback. Then the short episodes end first. If they are the successful ones, the first 100 that end may all be
successes, whatever the true rate is. An episode's start time doesn't depend on its outcome, so consecutive episodes in
that order are an unbiased sample.
"""

from collections.abc import Sequence
from itertools import compress

import numpy as np
from numpy.typing import NDArray

from zpala.environments.stepping.episodes import BY_ENVIRONMENT, Episode

# At most this many finished episodes per environment are held back. Beyond that, the running episodes are less than 1 %
# of the sample.
HELD_MAX = 100


class EpisodeReorderBuffer:
    """Holds back a finished episode until all episodes that began no later have ended."""

    def __init__(self, num_envs: int) -> None:
        self._steps = 0
        # For each environment, the step at which its running episode began.
        self._began_at = np.zeros(num_envs, np.int64)
        self._held: list[Episode] = []
        # The sort key of each episode that is held back: its first step times ``num_envs``, plus its environment.
        self._keys = np.zeros(0, np.int64)

    def step(self, ended: Sequence[Episode], down: Sequence[int] = ()) -> list[Episode]:
        """Takes the episodes that have just ``ended``, and returns those that began before all running episodes.

        Call it after every environment step. ``down`` lists the failed environments, which delay no other episodes.
        ``ended`` is sorted by environment.
        """
        self._steps += 1
        if not ended:
            return []
        num_envs = len(self._began_at)
        environments = np.fromiter(map(BY_ENVIRONMENT, ended), np.int64)
        began_at = self._began_at[environments]
        began_at[1:][environments[1:] == environments[:-1]] = self._steps  # an environment's further episodes
        self._held += ended
        self._keys = np.concatenate([self._keys, began_at * num_envs + environments])
        self._began_at[environments] = self._steps
        if down:
            self._began_at[list(down)] = self._steps
        # The oldest running episode may never end, so it is treated as if it began now.
        if len(self._held) > HELD_MAX * num_envs:
            self._began_at[self._began_at == self._began_at.min()] = self._steps
        return self._release(self._keys < self._began_at.min() * num_envs)

    def restart(self) -> list[Episode]:
        """Forgets the running episodes, and returns all finished episodes that were held back."""
        self._began_at[:] = self._steps
        return self._release(np.ones(len(self._held), np.bool_))

    def _release(self, is_due: NDArray[np.bool_]) -> list[Episode]:
        due = is_due.nonzero()[0]
        if not len(due):
            return []
        in_order = due[self._keys[due].argsort(kind="stable")]
        released = list(map(self._held.__getitem__, in_order.tolist()))
        self._held = list(compress(self._held, (~is_due).tolist()))
        self._keys = self._keys[~is_due]
        return released
