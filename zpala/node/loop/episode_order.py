"""Orders episodes by start time, so that targets and callbacks aren't biased towards short episodes.

Environments begin their episodes together: at the start of a run, after resuming, and with new arguments from a
callback. Then the short episodes end first. If they are the successful ones, the first 100 that end may all be
successes, whatever the true rate is. An episode's start time doesn't depend on its outcome, so consecutive episodes in
that order are an unbiased sample.
"""

import heapq
from collections.abc import Sequence

from zpala.environments.stepping.episodes import Episode

# At most this many finished episodes per environment are held back. Beyond that, the running episodes are less than 1 %
# of the sample.
HELD_MAX = 100


class EpisodeReorderBuffer:
    """Holds back a finished episode until all episodes that began no later have ended."""

    def __init__(self, num_envs: int) -> None:
        self._steps = 0
        # For each environment, the step at which its running episode began.
        self._began_at = [0] * num_envs
        # A heap of the episodes that are held back: (first step, environment, episode).
        self._held: list[tuple[int, int, Episode]] = []

    def step(self, ended: Sequence[Episode], down: Sequence[int] = ()) -> list[Episode]:
        """Takes the episodes that have just ``ended``, and returns those that began before all running episodes.

        Call it after every environment step. ``down`` lists the failed environments, which delay no other episodes.
        """
        self._steps += 1
        if not ended:
            return []
        for episode in ended:
            began_at = self._began_at[episode.environment]
            heapq.heappush(self._held, (began_at, episode.environment, episode))
            self._began_at[episode.environment] = self._steps
        for environment in down:
            self._began_at[environment] = self._steps
        # The oldest running episode may never end, so it is treated as if it began now.
        if len(self._held) > HELD_MAX * len(self._began_at):
            oldest = min(self._began_at)
            self._began_at = [self._steps if step == oldest else step for step in self._began_at]
        oldest = min(self._began_at)
        released = []
        while self._held and self._held[0][0] < oldest:
            *_, episode = heapq.heappop(self._held)
            released.append(episode)
        return released

    def restart(self) -> list[Episode]:
        """Forgets the running episodes, and returns all finished episodes that were held back."""
        held = [heapq.heappop(self._held)[-1] for _ in range(len(self._held))]
        self._began_at = [self._steps] * len(self._began_at)
        return held
