"""Prepares Python's fork server, which imports this module first. No other process imports it.

The server inherits blocked signals, so it outlives a Ctrl-C or a SIGTERM to all processes of a job,
and can still report how its children ended. The calling program may start processes of its own with
the same server, so the signal mask and the normal interpreter shutdown are restored in the server's children.
"""

import atexit
import gc
import os
import signal

from zpala.system.torch_env_vars import prepare_import

_SERVER = os.getpid()


def _exit_at_once() -> None:
    """Ends the fork server without the interpreter's shutdown, which takes 0.6 s with PyTorch.

    As long as the server runs, it keeps the program's stdout and stderr open.
    """
    os._exit(0)


def _before_fork() -> None:
    if os.getpid() == _SERVER:
        # Otherwise a child's first garbage collection would copy most of the memory pages that it
        # shares with the server.
        gc.freeze()


def _after_fork_in_child() -> None:
    """Undoes the fork server's blocked signals and immediate exit in a child that it has forked."""
    if os.getppid() == _SERVER:  # these hooks also run when a child forks
        atexit.unregister(_exit_at_once)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())


prepare_import()
atexit.register(_exit_at_once)
os.register_at_fork(before=_before_fork, after_in_child=_after_fork_in_child)
