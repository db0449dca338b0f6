"""Tells the user what a command is waiting for, so that a slow simulator never looks like a hang."""

from __future__ import annotations

import logging

FIRST_NOTICE_S = 5.0  # A shorter wait is not mentioned.
NOTICE_INTERVAL_S = 30.0

_log = logging.getLogger(__name__)


class Notices:
    """Logs "waiting for ..." once a wait has lasted five seconds, and then twice a minute."""

    def __init__(self) -> None:
        self._told_at = -NOTICE_INTERVAL_S

    def is_due(self, waited_s: float, now: float) -> bool:
        """Returns whether a wait that has lasted ``waited_s`` seconds needs a notice now."""
        return waited_s >= FIRST_NOTICE_S and now - self._told_at >= NOTICE_INTERVAL_S

    def tell(self, subject: str, now: float) -> None:
        """Logs a notice. ``subject`` completes the words "waiting for"."""
        self._told_at = now
        _log.info("waiting for %s", subject)
