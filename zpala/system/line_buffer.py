"""Limits the displayed output of a child process, and keeps its last lines for errors."""

from __future__ import annotations

from collections import deque

PIPE_BYTES = 1 << 16  # capacity of a pipe
# bytes; longer lines are split, so that output without newlines doesn't fill the memory
LINE_MAX = 1000
KEPT_LINES = 30
SHOWN_LINES = 50  # within ``INTERVAL_S``
INTERVAL_S = 10.0


class Lines:
    """Splits a stream of bytes into lines. ``longest``: length in bytes at which a line is split."""

    def __init__(self, longest: int | None = None) -> None:
        self._longest = longest
        self._rest = b""

    def take(self, data: bytes) -> list[str]:
        """The lines that ``data`` completes, without empty ones."""
        *lines, self._rest = (self._rest + data).split(b"\n")
        if self._longest is not None and len(self._rest) > self._longest:
            lines.append(self._rest)
            self._rest = b""
        return [text for line in lines if (text := _text(line))]

    def end(self) -> list[str]:
        """The last line if it has no newline."""
        return self.take(b"\n")


class ProcessOutput:
    """The output of one process that is shown to a person, at most ``SHOWN_LINES`` lines in ``INTERVAL_S`` seconds."""

    def __init__(self) -> None:
        self._lines = Lines(LINE_MAX)
        self._since = float("-inf")
        self._shown = 0
        self._hidden: deque[str] = deque(maxlen=KEPT_LINES)

    def take(self, data: bytes, now: float) -> list[str]:
        """The lines to show at ``now`` seconds of a monotonic clock. No ``data``: the stream has ended."""
        if now - self._since >= INTERVAL_S:
            self._since, self._shown = now, 0
        shown = []
        for line in self._lines.take(data) if data else self._lines.end():
            self._shown += 1
            if self._shown <= SHOWN_LINES:
                shown.append(line)
                self._hidden.clear()
                continue
            if self._shown == SHOWN_LINES + 1:
                shown.append(
                    f"(more than {SHOWN_LINES} lines of output in {INTERVAL_S:g} s: the others are not shown)"
                )
            self._hidden.append(line)
        return shown

    def last_hidden(self) -> list[str]:
        """The last lines, at most ``KEPT_LINES``, if they were not shown."""
        return list(self._hidden)


def _text(line: bytes) -> str:
    """The text after the last carriage return, as a terminal shows a progress bar."""
    return line.decode("utf-8", errors="replace").rstrip().rpartition("\r")[2]
