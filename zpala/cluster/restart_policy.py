"""The restart policy of ``zpala launch`` and of Slurm jobs, as one pure function.

A start of a node is successful if the node itself made progress, and did not crash within
``STABLE_S``. The node is given up when a start and all of its restarts have failed in a row. As in
Kubernetes' CrashLoopBackOff, the pause grows with each crash, and a stable run resets it.
"""

from __future__ import annotations

from typing import NamedTuple

RESTARTS_MAX = 3  # the largest number of restarts after failed starts in a row
PAUSES_S = (0.0, 1.0, 5.0, 25.0)  # the pause after a crash, by the number of failed starts in a row
STABLE_S = 600.0


class RestartDecision(NamedTuple):
    """The decision to start a node after ``pause_s`` seconds. Its last ``failures`` starts have failed."""

    failures: int
    pause_s: float


def plan_restart(attempts: int, *, made_progress: bool, crashed_after_s: float | None) -> RestartDecision | None:
    """Judges the last start of a node, and returns its next start, or None to give the node up.

    Args:
        attempts: ``failures + 1`` of the decision that began the last start, or 0 before the first.
        made_progress: Whether that process made env_steps itself. The steps of its peers don't count.
        crashed_after_s: Its lifetime, or None if it did not crash, but was interrupted by a scheduler.
    """
    is_stable = crashed_after_s is None or crashed_after_s >= STABLE_S
    failures = 0 if made_progress and is_stable else attempts
    if failures > RESTARTS_MAX:
        return None
    return RestartDecision(failures, 0.0 if crashed_after_s is None else PAUSES_S[failures])
