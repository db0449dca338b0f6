"""Keeps the output of zpala apart from other output of the same process.

Environments print, too: with Python's ``print``, with C's ``printf``, from processes that they start, and even at the process's exit.
They also close and replace ``sys.stdout`` and ``sys.stderr``. ``separate_output`` keeps copies of both streams for zpala, and sends all
other output to stderr. Any thread may print.
"""

from __future__ import annotations

import atexit
import ctypes
import faulthandler
import io
import os
import sys
from contextlib import suppress
from dataclasses import dataclass
from typing import IO, NoReturn

from zpala.system.locks import ForkSafeLock

STDOUT, STDERR = 1, 2  # descriptors


@dataclass(frozen=True, slots=True)
class _Streams:
    stdout: IO[str]
    stderr: IO[str]


_own: _Streams | None = None
_lock = ForkSafeLock()  # reentrant, because a signal handler may print while its thread prints


def separate_output() -> None:
    """From now on, only ``own_stdout`` writes to this process's stdout. Call it before any code of an environment.

    Also reports crashes in compiled code on stderr. Does nothing the second time, or if the caller has replaced ``sys.stdout`` (a test, a
    notebook).
    """
    global _own
    if _own is not None or sys.stdout is not sys.__stdout__:
        return
    for descriptor in (STDOUT, STDERR):
        _open_if_closed(descriptor)
    if sys.stdout is not None:
        sys.stdout.flush()
    # child processes don't inherit these
    _own = _Streams(_open(os.dup(STDOUT), sys.stdout), _open(os.dup(STDERR), sys.stderr))
    if isinstance(sys.stdout, io.TextIOWrapper):  # buffering and encoding errors as for stderr
        # seeks in a file, which is not possible after dup2
        sys.stdout.reconfigure(line_buffering=True, errors="backslashreplace")
    os.dup2(STDERR, STDOUT)
    if not faulthandler.is_enabled():
        faulthandler.enable(_own.stderr, all_threads=False)


def own_stdout() -> IO[str]:
    """The stream for results. It encodes any text."""
    return sys.stdout if _own is None else _own.stdout


def own_stderr() -> IO[str]:
    """The stream for errors and log lines. It encodes any text."""
    return sys.stderr if _own is None else _own.stderr


def print_result(text: str) -> bool:
    """Prints ``text`` and a newline on stdout. Returns False if the reader has closed the pipe (``zpala ... | head``).

    Raises OSError for any other problem.
    """
    return _print(own_stdout(), text)


def print_error(text: str) -> None:
    """Prints ``text`` and a newline on stderr. Never raises."""
    with suppress(OSError, ValueError, AttributeError):
        _print(own_stderr(), text)


def discard_output(stream: IO[str]) -> None:
    """Drops buffered and all later output of ``stream``. An error at the interpreter's exit would change the exit status to 120."""
    with suppress(OSError, ValueError, AttributeError):
        descriptor = os.open(os.devnull, os.O_WRONLY)
        try:
            os.dup2(descriptor, stream.fileno())
        finally:
            os.close(descriptor)


def end_process(status: int) -> NoReturn:
    """Ends the process after its exit functions, with all output.

    Skips the interpreter's shutdown, which takes 0.6 s with PyTorch, and waits forever for threads that an environment has left.
    """
    atexit._run_exitfuncs()  # noqa: SLF001  # the only public way to run them is that shutdown
    flush_all()
    os._exit(status)


def flush_all() -> None:
    """Writes the buffered output of zpala, of Python and of compiled code."""
    for stream in (own_stdout(), sys.stdout, sys.stderr):
        with suppress(OSError, ValueError, AttributeError):
            stream.flush()
    ctypes.CDLL(None).fflush(None)


def reopen_standard_streams() -> None:
    """Gives a child process new objects for ``sys.stdout`` and ``sys.stderr``. The inherited ones were set up for other files."""
    sys.stdout = sys.__stdout__ = _open(STDOUT, sys.stdout)  # type: ignore[misc, assignment]
    sys.stderr = sys.__stderr__ = _open(STDERR, sys.stderr)  # type: ignore[misc, assignment]


def _print(stream: IO[str], text: str) -> bool:
    with _lock:
        try:
            stream.write(text + "\n")
            stream.flush()
            return True
        except BrokenPipeError:
            discard_output(stream)
            return False


def _open_if_closed(descriptor: int) -> None:
    """Opens ``descriptor`` if it is closed (``>&-``). Otherwise the next file or socket would get this number, and receive output."""
    try:
        os.fstat(descriptor)
    except OSError:
        null = os.open(os.devnull, os.O_WRONLY)
        if null != descriptor:
            os.dup2(null, descriptor)
            os.close(null)


def _open(descriptor: int, like: IO[str] | None) -> IO[str]:
    """Returns a stream to ``descriptor`` with the encoding of ``like``. It encodes any text, and stays open until the process ends."""
    _open_if_closed(descriptor)
    encoding = getattr(like, "encoding", "utf-8")
    return open(
        descriptor, "w", buffering=1, encoding=encoding, errors="backslashreplace", closefd=False
    )
