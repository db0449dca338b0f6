"""Limits the output of a child process: the lines that are displayed, and the size of the file that stores it."""

import os
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

PIPE_BYTES = 1 << 16  # capacity of a pipe
# Lines with more bytes are split, so that output without newlines doesn't fill the memory.
LINE_MAX = 1000
KEPT_LINES = 30
SHOWN_LINES = 50  # within ``INTERVAL_S``
INTERVAL_S = 10.0
FILE_MAX_BYTES = 10_000_000
FILE_KEPT_BYTES = 1_000_000
TRIM_INTERVAL_S = 0.05  # A solver can print hundreds of MB per second.


class LineSplitter:
    """Splits a stream of bytes into lines. An unfinished line is emitted once it exceeds ``longest`` bytes."""

    def __init__(self, longest: int) -> None:
        self._longest = longest
        self._unfinished = b""

    def take(self, data: bytes) -> list[str]:
        """Adds ``data`` to the stream, and returns the non-empty lines that it completes."""
        *lines, self._unfinished = (self._unfinished + data).split(b"\n")
        if len(self._unfinished) > self._longest:
            lines.append(self._unfinished)
            self._unfinished = b""
        return [text for line in lines if (text := _text(line))]


class OutputRateLimiter:
    """Splits a child's output into lines, and rate-limits them to ``SHOWN_LINES`` per ``INTERVAL_S``."""

    def __init__(self) -> None:
        self._lines = LineSplitter(LINE_MAX)
        self._interval_start = float("-inf")
        self._line_count = 0
        self._hidden: deque[str] = deque(maxlen=KEPT_LINES)

    def take(self, data: bytes, now: float) -> list[str]:
        """Adds ``data`` to the stream, and returns the lines to show. Empty ``data`` means end of stream."""
        if now - self._interval_start >= INTERVAL_S:
            self._interval_start = now
            self._line_count = 0
        shown = []
        for line in self._lines.take(data or b"\n"):
            self._line_count += 1
            if self._line_count <= SHOWN_LINES:
                shown.append(line)
                self._hidden.clear()
                continue
            if self._line_count == SHOWN_LINES + 1:
                shown.append(f"(more than {SHOWN_LINES} lines of output in {INTERVAL_S:g} s: the others are not shown)")
            self._hidden.append(line)
        return shown

    def last_hidden(self) -> list[str]:
        """Returns the lines suppressed since the last shown one, at most ``KEPT_LINES``."""
        return list(self._hidden)


def limit_output(path: Path, poll: Callable[[], int | None]) -> None:
    """Starts a thread that keeps a process's output file small, until ``poll`` returns the process's exit status.

    The file must be open in append mode. Unlike a pipe, it needs no reader, so the process can outlive this one.
    """

    def run() -> None:
        while poll() is None:
            time.sleep(TRIM_INTERVAL_S)
            _trim(path)

    threading.Thread(target=run, name="limiting output", daemon=True).start()


def _trim(path: Path) -> None:
    """Drops all but the end of a file that exceeds ``FILE_MAX_BYTES``. Output that arrives meanwhile may be lost."""
    with suppress(OSError):  # The file is missing, or the disk is full.
        if path.stat().st_size <= FILE_MAX_BYTES:
            return
        with path.open("a+b", buffering=0) as file:
            file.seek(-FILE_KEPT_BYTES, os.SEEK_END)
            kept = file.read(FILE_KEPT_BYTES)
            file.truncate(0)
            file.write(
                f"(earlier output was dropped, because it exceeded {FILE_MAX_BYTES / 1e6:g} MB)\n".encode() + kept
            )


def _text(line: bytes) -> str:
    """Decodes ``line``, and drops text that a carriage return overwrites, as in progress bars."""
    return line.decode("utf-8", errors="replace").rstrip().rpartition("\r")[2]
