"""A virtual clock that runs scheduled calls in time order. Calls with equal times run in the order of scheduling."""

import functools
import heapq
import itertools
from collections.abc import Callable
from typing import Any, Protocol

EPOCH_S = 1000.0  # not 0, which would hide code that takes 0 for "now"


class Owner(Protocol):
    """The process of a call. A dead process drops its calls, and a paused one keeps them in its backlog."""

    alive: bool
    paused: bool
    backlog: list[Callable[[], None]]


class Clock:
    """A queue of scheduled calls that never sleeps. ``now`` is the virtual time in seconds."""

    def __init__(self) -> None:
        self.now = EPOCH_S
        self.events = 0  # calls made so far
        self._queue: list[tuple[float, int, Callable[..., Any], Owner | None, tuple[Any, ...]]] = []
        self._order = itertools.count()

    def at(self, when: float, what: Callable[..., Any], owner: Owner | None, *arguments: Any) -> None:
        heapq.heappush(self._queue, (when, next(self._order), what, owner, arguments))

    def later(self, delay_s: float, what: Callable[..., Any], owner: Owner | None, *arguments: Any) -> None:
        heapq.heappush(self._queue, (self.now + delay_s, next(self._order), what, owner, arguments))

    def run(self, seconds: float, until: Callable[[], bool] | None = None) -> bool:
        """Advances the clock by ``seconds``; returns True as soon as ``until`` is true after a call."""
        end, queue = self.now + seconds, self._queue
        while queue and queue[0][0] <= end:
            self.now, _, what, owner, arguments = heapq.heappop(queue)
            self.events += 1
            if owner is None:
                what(*arguments)
            elif owner.alive:
                if owner.paused:
                    owner.backlog.append(functools.partial(what, *arguments))
                else:
                    what(*arguments)
            if until is not None and until():
                return True
        self.now = end
        return until is not None and until()

    def give(self, owner: Owner, what: Callable[..., Any], *arguments: Any) -> None:
        """Calls ``what`` now, or when the owner's pause ends."""
        if owner.paused:
            owner.backlog.append(functools.partial(what, *arguments))
        else:
            what(*arguments)
