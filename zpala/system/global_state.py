"""Protects the global state of the process.

An environment's changes to that state must not affect zpala, and zpala's changes must not affect the user's program.

PyTorch's default dtype is not restored, because a model inside an environment may need it in every step.
So zpala's code always passes dtypes explicitly.

The functions import PyTorch late, because ``zpala plot`` and the dashboard would otherwise need its memory, too.
"""

import locale
import os
import random
import signal
import sys
import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

import numpy as np

from zpala.system.added_sys_paths import note_added_folders
from zpala.system.fork_safe_lock import ForkSafeLock
from zpala.system.logging_setup import restore_loggers
from zpala.system.optional_torch import torch_unless_deferred

if TYPE_CHECKING:
    import torch

# Hold this lock while building a network: PyTorch draws initial weights from its global random generator.
network_lock = ForkSafeLock()
_lock = threading.Lock()
# The working directory that the user's code has changed to, if any.
_directory_of_environments: str | None = None


@contextmanager
def preserve_global_state(*, importing: bool = False) -> Iterator[None]:
    """Undoes the changes that the user's code makes to process-wide state in the ``with`` block.

    Unless ``importing`` is set, the block starts in the working directory that the user's code last
    changed to, so that an environment's constructor finds its files.
    """
    global _directory_of_environments
    restore_torch = _save_torch_settings()
    numpy_errors = np.geterr()
    filters = list(warnings.filters)
    folder = os.getcwd()
    search_path = list(sys.path)
    locale_name = locale.setlocale(locale.LC_ALL)
    handlers = {
        number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP)
    }
    start_folder = folder
    if not importing and _directory_of_environments:
        start_folder = _directory_of_environments
    os.chdir(start_folder)
    try:
        yield
    finally:
        if os.getcwd() != start_folder:
            _directory_of_environments = os.getcwd()
        note_added_folders(search_path, importing=importing)
        os.chdir(folder)
        for number, handler in handlers.items():
            if signal.getsignal(number) != handler:
                # This fails outside the main thread. In that case it was the calling program that
                # changed the handler.
                with suppress(ValueError):
                    signal.signal(number, handler)
        if np.geterr() != numpy_errors:
            np.seterr(**numpy_errors)
        added = [entry for entry in warnings.filters if entry[0] != "error" and entry not in filters]
        warnings.filters = added + filters  # also restores the order, which simplefilter changes
        locale.setlocale(locale.LC_ALL, locale_name)
        restore_torch()
        restore_loggers()


def _save_torch_settings() -> Callable[[], None]:
    """Returns a function that restores PyTorch's current thread count, default device and gradient mode."""
    if (torch := torch_unless_deferred()) is None:
        return lambda: None
    # A thread's first call of ``get_num_threads`` fixes PyTorch's thread count for that thread. The lock
    # keeps this call from seeing the temporary count that ``torch_threads`` sets.
    with _lock:
        threads = torch.get_num_threads()
    device = _default_device()
    grad_enabled = torch.is_grad_enabled()

    def restore() -> None:
        if torch.get_num_threads() != threads:
            torch.set_num_threads(threads)
        if _default_device() != device:
            torch.set_default_device(None if device.type == "cpu" else device)
        torch.set_grad_enabled(grad_enabled)

    return restore


def _default_device() -> torch.device:
    import torch

    return torch.empty(0).device  # In PyTorch 2.9, ``get_default_device`` fails after ``set_default_device(None)``.


class _RandomStates:
    """Restores the global random generators of Python, NumPy and PyTorch when the last thread leaves its block.

    It waits while a network is built, because PyTorch's generator then has a temporary state.
    """

    def __init__(self) -> None:
        self._threads = 0

    def __enter__(self) -> None:
        torch = torch_unless_deferred()
        with network_lock:
            if not self._threads:
                torch_state = None if torch is None else torch.get_rng_state()
                self._states = random.getstate(), np.random.get_state(legacy=False), torch_state
            self._threads += 1

    def __exit__(self, *exception: object) -> None:
        with network_lock:
            self._threads -= 1
            if not self._threads:
                random.setstate(self._states[0])
                np.random.set_state(self._states[1])
                if self._states[2] is not None:
                    sys.modules["torch"].set_rng_state(self._states[2])


preserved_random_states = _RandomStates()


@contextmanager
def torch_threads(count: int) -> Iterator[None]:
    """Makes PyTorch use ``count`` threads for the calling thread until the block ends."""
    import torch

    with _lock:
        before = torch.get_num_threads()
        torch.set_num_threads(count)
        # New threads inherit the count that any thread has set last. A helper thread therefore sets the
        # old count again, which leaves the calling thread's count unchanged.
        other = threading.Thread(target=torch.set_num_threads, args=(before,))
        other.start()
        other.join()
    try:
        yield
    finally:
        torch.set_num_threads(before)


@contextmanager
def default_variables(**values: str) -> Iterator[None]:
    """Sets environment variables until the block ends, except for those that are set already."""
    added = [name for name in values if name not in os.environ]
    os.environ.update({name: values[name] for name in added})
    try:
        yield
    finally:
        for name in added:
            os.environ.pop(name, None)
