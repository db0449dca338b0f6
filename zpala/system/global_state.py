"""Protects the global state of the process: from changes by environments, and from changes by zpala when it runs in a user's program.

It doesn't restore torch's default dtype, which a model inside a simulator needs in every step. So all of zpala's code names its dtypes.
"""

from __future__ import annotations

import locale
import os
import signal
import threading
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import numpy as np
import torch

from zpala.system.logging_guard import restore_loggers

_lock = threading.Lock()
_directory_of_environments: str | None = None  # working directory that their modules have set


@contextmanager
def own_settings_kept(*, importing: bool = False) -> Iterator[None]:
    """Around the import of the user's module and its constructors: restores NumPy's error handling, warnings that became errors, the
    working directory, the locale, the handlers of signals, a node's loggers, and torch's threads, default device and gradients.

    Args:
        importing: start in zpala's working directory. Constructors start in the one that their module has set, so that they find their
            files.
    """
    global _directory_of_environments
    errors, filters, folder, place = (
        np.geterr(),
        list(warnings.filters),
        os.getcwd(),
        locale.setlocale(locale.LC_ALL),
    )
    # a thread's first call fixes its number, and must not see the one that ``torch_threads`` sets for a moment
    with _lock:
        threads = torch.get_num_threads()
    device, gradients = torch.get_default_device(), torch.is_grad_enabled()
    handlers = {
        number: signal.getsignal(number)
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP)
    }
    begun_in = folder if importing else _directory_of_environments or folder
    os.chdir(begun_in)
    try:
        yield
    finally:
        if os.getcwd() != begun_in:
            _directory_of_environments = os.getcwd()
        os.chdir(folder)
        for number, handler in handlers.items():
            if signal.getsignal(number) != handler:
                # not the main thread, so the caller's program has changed it meanwhile
                with suppress(ValueError):
                    signal.signal(number, handler)
        if np.geterr() != errors:
            np.seterr(**errors)
        new = [entry for entry in warnings.filters if entry[0] != "error" and entry not in filters]
        warnings.filters = new + filters  # simplefilter also moves entries
        locale.setlocale(locale.LC_ALL, place)
        if torch.get_num_threads() != threads:
            torch.set_num_threads(threads)
        if torch.get_default_device() != device:
            torch.set_default_device(None if device.type == "cpu" else device)
        torch.set_grad_enabled(gradients)
        restore_loggers()


@contextmanager
def torch_threads(count: int) -> Iterator[None]:
    """In this thread, PyTorch uses ``count`` threads until the block ends."""
    with _lock:
        before = torch.get_num_threads()
        torch.set_num_threads(count)
        # A new thread starts with the number that any thread has set last.
        other = threading.Thread(target=torch.set_num_threads, args=(before,))
        other.start()
        other.join()
    try:
        yield
    finally:
        torch.set_num_threads(before)


@contextmanager
def variables(**values: str) -> Iterator[None]:
    """Sets environment variables until the block ends, except for those that are set already."""
    added = [name for name in values if name not in os.environ]
    os.environ.update({name: values[name] for name in added})
    try:
        yield
    finally:
        for name in added:
            os.environ.pop(name, None)
