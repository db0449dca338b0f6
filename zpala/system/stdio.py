"""Keeps the output of zpala apart from other output of the same process.

Environments print, too: with Python's ``print``, with C's ``printf``, from processes that they
start, and even at the process's exit. They also close and replace ``sys.stdout`` and
``sys.stderr``. ``separate_output`` keeps copies of both streams for zpala, and sends all other
output to stderr. Any thread may print.
"""

from __future__ import annotations

import atexit
import ctypes
import faulthandler
import io
import logging
import os
import re
import sys
from contextlib import suppress
from dataclasses import dataclass
from typing import IO, NoReturn

from zpala.system.locks import ForkSafeLock

STDOUT, STDERR = 1, 2  # file descriptors


@dataclass(frozen=True, slots=True)
class _Streams:
    """The copies of the original stdout and stderr that only zpala writes to."""

    stdout: IO[str]
    stderr: IO[str]


_own: _Streams | None = None
_lock = ForkSafeLock()  # reentrant, because a signal handler may print while its thread prints


def separate_output() -> None:
    """Redirects everything that other code prints to stderr, so stdout has only zpala's results.

    Afterwards, only ``own_stdout`` reaches the real stdout. Call it before any code of an
    environment runs. It also makes crashes in compiled code print a traceback on stderr. It does
    nothing the second time, or if the caller has replaced ``sys.stdout``, as tests and notebooks
    do.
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
    if logging.lastResort is not None:  # It prints the warnings of all commands but ``node``.
        logging.lastResort.setFormatter(_PlainFormatter())
    if not faulthandler.is_enabled():
        faulthandler.enable(_own.stderr, all_threads=False)


def own_stdout() -> IO[str]:
    """Returns the real stdout for zpala's results, even if ``print`` is redirected to stderr."""
    return sys.stdout if _own is None else _own.stdout


def own_stderr() -> IO[str]:
    """Returns the real stderr for zpala's errors and log lines.

    After ``separate_output``, it is a copy that works even if an environment closes or replaces
    ``sys.stderr``.
    """
    return sys.stderr if _own is None else _own.stderr


def print_result(text: str) -> bool:
    """Prints ``text`` and a newline on stdout.

    Returns:
        False if the reader has closed the pipe (``zpala ... | head``), else True.

    Raises:
        OSError: Writing failed for any other reason.
    """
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
    flush_all()
    os._exit(status)


def flush_all() -> None:
    """Flushes stdout and stderr: zpala's streams, Python's, and the C library's."""
    for stream in (own_stdout(), sys.stdout, sys.stderr):
        with suppress(OSError, ValueError, AttributeError):
            stream.flush()
    ctypes.CDLL(None).fflush(None)


def reopen_standard_streams() -> None:
    """Replaces ``sys.stdout`` and ``sys.stderr`` by new, line-buffered streams on the same files.

    Call it in a child process after redirecting file descriptors 1 and 2, because the inherited
    objects were set up for the parent's files.
    """
    sys.stdout = sys.__stdout__ = _open(STDOUT, sys.stdout)  # type: ignore[misc, assignment]
    sys.stderr = sys.__stderr__ = _open(STDERR, sys.stderr)  # type: ignore[misc, assignment]


def _print(stream: IO[str], text: str) -> bool:
    """Writes and flushes one line, and returns True unless the pipe is broken.

    After a broken pipe, all later output of ``stream`` is discarded.
    """
    with _lock:
        try:
            stream.write(_without_controls(text) + "\n")
            stream.flush()
            return True
        except BrokenPipeError:
            discard_output(stream)
            return False


def _open_if_closed(descriptor: int) -> None:
    """Points ``descriptor`` to the null device if it is closed (``>&-``).

    Otherwise the next file or socket would get this number, and receive the output.
    """
    try:
        os.fstat(descriptor)
    except OSError:
        null = os.open(os.devnull, os.O_WRONLY)
        if null != descriptor:
            os.dup2(null, descriptor)
            os.close(null)


def _open(descriptor: int, like: IO[str] | None) -> IO[str]:
    """Opens a line-buffered text stream to ``descriptor``, with the encoding of stream ``like``.

    Characters that can't be encoded are escaped. The descriptor stays open until the process ends.
    """
    _open_if_closed(descriptor)
    encoding = getattr(like, "encoding", "utf-8")
    return open(
        descriptor, "w", buffering=1, encoding=encoding, errors="backslashreplace", closefd=False
    )


def printable(text: str) -> str:
    """Makes text from another machine safe to print, by removing terminal control characters.

    Only its last 2,000 characters are kept.
    """
    end = text.expandtabs().rstrip()[-2000:]
    return "".join(character for character in end if character.isprintable() or character == "\n")


def _without_controls(text: str) -> str:
    """Removes the characters that control a terminal. Names in a stranger's run may have them."""
    return re.sub(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]", "", text)


class _PlainFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return _without_controls(super().format(record))
