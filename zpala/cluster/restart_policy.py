"""The restart policy of ``zpala launch`` and of Slurm jobs, as one pure function.

A start of a node is successful if the node itself made progress, and did not crash within ``STABLE_S``. The policy
gives up when a start and ``RESTARTS_MAX`` consecutive restarts have all failed. As in Kubernetes' CrashLoopBackOff, the
backoff grows with each crash, and a successful start resets it.
"""

from typing import NamedTuple

RESTARTS_MAX = 3  # maximum number of consecutive restarts after failed starts
PAUSES_S = (0.0, 1.0, 5.0, 25.0)  # the backoff after a crash, by the number of consecutive failed starts
STABLE_S = 600.0


class RestartDecision(NamedTuple):
    """The decision to start a node after ``pause_s`` seconds. Its last ``failures`` starts have failed."""

    failures: int
    pause_s: float


def plan_restart(attempts: int, *, made_progress: bool, crashed_after_s: float | None) -> RestartDecision | None:
    """Evaluates the last start of a node, and returns when to restart the node, or None to give up.

    Args:
        attempts: The number of failed starts in a row before the last start, plus 1. It is 0 before the first start.
        made_progress: Whether the last process collected env_steps itself. Its peers' env_steps don't count.
        crashed_after_s: That process's lifetime, or None if it did not crash, but was interrupted by a scheduler.
    """
    is_stable = crashed_after_s is None or crashed_after_s >= STABLE_S
    failures = 0 if made_progress and is_stable else attempts
    if failures > RESTARTS_MAX:
        return None
    return RestartDecision(failures, 0.0 if crashed_after_s is None else PAUSES_S[failures])
