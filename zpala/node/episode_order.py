"""Orders the episodes of training by their beginning, so that means of the last ones don't favour short episodes.

Environments begin their episodes together: at the start of a run, after resuming, and with new arguments from a callback. Then the short
episodes end first. If they are the successful ones, the first 100 that end may all be successes, whatever the true rate is. The beginning
of an episode doesn't depend on its outcome, so consecutive episodes in that order are a fair sample.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence

from zpala.rl.environments.stepping import Episode

# episodes per environment that wait for an earlier one; beyond that, the running episodes are less than 1 % of them
HELD_MAX = 100


class EpisodeOrder:
    """Holds back each episode of ``num_envs`` environments until all episodes have ended that began no later."""

    def __init__(self, num_envs: int) -> None:
        self._steps = 0
        # the step at which the running episode of each environment began
        self._began_at = [0] * num_envs
        # a heap of first step, environment and episode
        self._held: list[tuple[int, int, Episode]] = []

    def step(self, ended: Sequence[Episode]) -> list[Episode]:
        """Call after every step of any environments, with the episodes that it has ended. Returns the episodes that are next in order."""
        self._steps += 1
        if not ended:
            return []
        for episode in ended:
            heapq.heappush(
                self._held, (self._began_at[episode.environment], episode.environment, episode)
            )
            self._began_at[episode.environment] = self._steps
        # the oldest episode may never end, so it counts as beginning now
        if len(self._held) > HELD_MAX * len(self._began_at):
            oldest = min(self._began_at)
            self._began_at = [self._steps if step == oldest else step for step in self._began_at]
        oldest = min(self._began_at)
        released = []
        while self._held and self._held[0][0] < oldest:
            *_, episode = heapq.heappop(self._held)
            released.append(episode)
        return released
