"""A lock that stays usable in a forked process."""

import os
import threading


class ForkSafeLock:
    """A reentrant lock that is reset in a forked child, where the thread that held it doesn't exist."""

    def __init__(self) -> None:
        self._renew()
        os.register_at_fork(after_in_child=self._renew)

    def __enter__(self) -> None:
        self._lock.acquire()

    def __exit__(self, *exception: object) -> None:
        self._lock.release()

    def _renew(self) -> None:
        self._lock = threading.RLock()
