"""Tells the user what a command is waiting for, so that slowness never looks like a hang."""

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from zpala.system.logging_setup import Topic
from zpala.system.stdio import print_error

FIRST_NOTICE_S = 5.0  # A shorter wait is not mentioned.
NOTICE_INTERVAL_S = 30.0

_log = logging.getLogger(__name__)
# A stack of print functions; the top one prints the notices. A progress bar pushes one that prints above the bar.
printers: list[Callable[[str], None]] = [print_error]


class WaitNotices:
    """Logs "waiting for ..." once a wait has lasted five seconds, and then twice a minute."""

    # The time of the last notice of any instance. A recent notice suppresses the less specific ``reminders``.
    last_logged_at = -math.inf

    def __init__(self) -> None:
        self._logged_at = -NOTICE_INTERVAL_S

    def is_due(self, waited_s: float, now: float) -> bool:
        return waited_s >= FIRST_NOTICE_S and now - self._logged_at >= NOTICE_INTERVAL_S

    def tell(self, subject: str, now: float) -> None:
        """Logs a notice. ``subject`` completes the words "waiting for"."""
        self._logged_at = now
        WaitNotices.last_logged_at = time.monotonic()
        tell(subject)


def tell(subject: str) -> None:
    """Logs "waiting for ``subject``", or prints it on stderr if INFO messages are not logged."""
    if _log.isEnabledFor(logging.INFO) and _log.hasHandlers():
        _log.info("waiting for %s", subject, extra={"topic": Topic.WAIT})
    else:
        printers[-1](f"waiting for {subject}")


def waiting_for(subject: str) -> AbstractContextManager[None]:
    """Logs "waiting for ``subject``" periodically while the ``with`` block runs."""
    return reminders(lambda waited_s: tell(f"{subject} ({waited_s:.0f} s)"))


@contextmanager
def reminders(remind: Callable[[float], None]) -> Iterator[None]:
    """Calls ``remind`` in a thread once the block has lasted five seconds, then twice a minute.

    ``remind`` gets the seconds since the block began. Calls pause while other code logs "waiting for ..." messages
    through ``WaitNotices``.
    """
    began = time.monotonic()
    ended = threading.Event()

    def repeat() -> None:
        pause_s = FIRST_NOTICE_S
        while not ended.wait(pause_s):
            now = time.monotonic()
            pause_s = WaitNotices.last_logged_at + NOTICE_INTERVAL_S + FIRST_NOTICE_S - now
            if pause_s <= 0.0 or WaitNotices.last_logged_at < began:
                remind(now - began)
                pause_s = NOTICE_INTERVAL_S

    thread = threading.Thread(target=repeat, name="notices", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join(FIRST_NOTICE_S)
