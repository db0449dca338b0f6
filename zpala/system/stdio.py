"""Keeps the output of zpala apart from other output of the same process.

Environments print, too: with Python's ``print``, with C's ``printf``, from processes that they
start, and even at the process's exit. They also close and replace ``sys.stdout`` and
``sys.stderr``. ``separate_output`` duplicates both file descriptors for zpala, and sends all other
output to stderr. Any thread may print.
"""

import atexit
import ctypes
import faulthandler
import io
import logging
import os
import sys
import unicodedata
from contextlib import suppress
from typing import IO, NamedTuple, NoReturn

from zpala.system.fork_safe_lock import ForkSafeLock

STDOUT, STDERR = 1, 2  # file descriptors


class _Streams(NamedTuple):
    """The copies of the original stdout and stderr that only zpala writes to."""

    stdout: IO[str]
    stderr: IO[str]


_own: _Streams | None = None
_lock = ForkSafeLock()  # reentrant, because a signal handler may print while its thread prints


def separate_output() -> None:
    """Redirects everything that other code prints to stderr, so stdout has only zpala's results.

    Call it before any code of an environment runs. It also makes crashes in compiled code print a
    traceback. It does nothing if ``sys.stdout`` has been replaced, as in tests and notebooks.
    """
    global _own
    if _own is not None or sys.stdout is not sys.__stdout__:
        return
    for descriptor in (STDOUT, STDERR):
        _open_if_closed(descriptor)
    if sys.stdout is not None:
        sys.stdout.flush()
    # Child processes don't inherit these copies.
    _own = _Streams(_open(os.dup(STDOUT), sys.stdout), _open(os.dup(STDERR), sys.stderr))
    if isinstance(sys.stdout, io.TextIOWrapper):
        # Buffer and encode as stderr does. This call seeks in a file, so it must precede dup2.
        sys.stdout.reconfigure(line_buffering=True, errors="backslashreplace")
    os.dup2(STDERR, STDOUT)
    if logging.lastResort is not None:  # This handler prints the warnings of all commands except ``node``.
        logging.lastResort.setFormatter(_PlainFormatter())
    if not faulthandler.is_enabled():
        faulthandler.enable(_own.stderr, all_threads=False)


def own_stdout() -> IO[str]:
    """Returns the real stdout for zpala's results, even if ``print`` is redirected to stderr."""
    return sys.stdout if _own is None else _own.stdout


def own_stderr() -> IO[str]:
    """Returns the real stderr, even if an environment has closed or replaced ``sys.stderr``."""
    return sys.stderr if _own is None else _own.stderr


def print_result(text: str) -> bool:
    """Prints a line on stdout. Returns False if the pipe is closed (``zpala ... | head``)."""
    return _print(own_stdout(), text)


def print_error(text: str) -> None:
    """Prints ``text`` and a newline on stderr. Never raises."""
    with suppress(OSError, ValueError, AttributeError):
        _print(own_stderr(), text)


def discard_output(stream: IO[str]) -> None:
    """Redirects ``stream`` to /dev/null, for example after its pipe has broken.

    Otherwise a write error at the interpreter's exit would change the exit status to 120.
    """
    with suppress(OSError, ValueError, AttributeError):
        descriptor = os.open(os.devnull, os.O_WRONLY)
        try:
            os.dup2(descriptor, stream.fileno())
        finally:
            os.close(descriptor)


def end_process(status: int) -> NoReturn:
    """Runs the ``atexit`` functions, flushes all output and exits at once with ``status``.

    Skips the interpreter's shutdown, which takes 0.6 s with PyTorch and would wait forever for
    threads that an environment has left running.
    """
    atexit._run_exitfuncs()  # noqa: SLF001  # the only public way to run them is that shutdown
    for stream in (own_stdout(), sys.stdout, sys.stderr):
        with suppress(OSError, ValueError, AttributeError):
            stream.flush()
    ctypes.CDLL(None).fflush(None)  # the streams of the C library
    os._exit(status)


def reopen_standard_streams() -> None:
    """Replaces ``sys.stdout`` and ``sys.stderr`` in a child process that has redirected its descriptors 1 and 2."""
    sys.stdout = sys.__stdout__ = _open(STDOUT, sys.stdout)  # type: ignore[misc, assignment]
    sys.stderr = sys.__stderr__ = _open(STDERR, sys.stderr)  # type: ignore[misc, assignment]


def _print(stream: IO[str], text: str) -> bool:
    with _lock:
        try:
            stream.write(_without_controls(text) + "\n")
            stream.flush()
            return True
        except BrokenPipeError:
            discard_output(stream)
            return False


def _open_if_closed(descriptor: int) -> None:
    """Points a closed descriptor (``>&-``) to /dev/null. Otherwise the next opened file would receive its output."""
    try:
        os.fstat(descriptor)
    except OSError:
        null = os.open(os.devnull, os.O_WRONLY)
        if null != descriptor:
            os.dup2(null, descriptor)
            os.close(null)


def _open(descriptor: int, like: IO[str] | None) -> IO[str]:
    """Opens a line-buffered stream with the encoding of ``like``, which escapes characters that it can't encode."""
    _open_if_closed(descriptor)
    encoding = getattr(like, "encoding", "utf-8")
    return open(descriptor, "w", buffering=1, encoding=encoding, errors="backslashreplace", closefd=False)


def printable(text: str) -> str:
    """Makes text from another machine safe to print, and keeps only its last 2,000 characters."""
    return _without_controls(text.expandtabs().rstrip()[-2000:])


def _without_controls(text: str) -> str:
    """Removes terminal control characters, which names in an untrusted run directory may contain."""
    return "".join(
        character
        for character in text.encode(errors="backslashreplace").decode()
        if character in "\n\t" or unicodedata.category(character) not in ("Cc", "Cf")
    )


class _PlainFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return _without_controls(super().format(record))
