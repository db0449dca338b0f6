"""The rule that says which peers are slow. This module runs in the proxy thread.

A peer is *slow* if transfers with it take much longer than those with the fastest other peer. So if all links are
equally slow, no peer is. The rule has two uses:

* Exchanges. All slow peers together get at most ``SLOW_SHARE`` of a node's time, whichever side has offered. A
  learner doesn't wait for parameters from a slow peer, nor while a slow exchange occupies its node or the peer.
* Transitions. A learner doesn't wait for those of a slow peer, and doesn't copy that peer's model.

A timeout counts with its duration, so a peer that doesn't answer becomes slow, too.
"""

import math
from collections.abc import Sequence

SLOW_FACTOR = 8.0
SLOW_SHARE = 0.1
SLOW_EXCHANGE_MIN_S = 0.05  # Shorter exchanges are never slow, because scheduling causes such delays, too.
FIRST_DURATION_S = 0.01  # The assumed duration of a transfer before the first measurement.


def smoothed_s(mean_s: float, duration_s: float) -> float:
    """Returns the moving geometric mean of durations, given the previous one, which is 0.0 before the first.

    Unlike an arithmetic mean, it forgives a single timeout after one quick transfer.
    """
    return math.sqrt(mean_s * duration_s) if mean_s and duration_s else duration_s


def slow_above_s(other_means_s: Sequence[float], min_s: float) -> float:
    """Returns the duration above which a transfer is slow, given the other peers' means (0.0 if unknown)."""
    if not other_means_s:
        return math.inf
    fastest_s = min((mean_s for mean_s in other_means_s if mean_s), default=FIRST_DURATION_S)
    return max(min_s, SLOW_FACTOR * fastest_s)
