"""The log.txt of a node: the handler that writes it, and the format of its lines."""

import logging
import re
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

# A launcher sets this environment variable, because it shows both a node's stderr and its log.txt.
FOLLOWED_VARIABLE = "ZPALA_LOG_FOLLOWED"
FORMATTER = logging.Formatter(
    "%(asctime)s.%(msecs)03dZ %(levelname)s [%(threadName)s] %(message)s", "%Y-%m-%dT%H:%M:%S"
)
FORMATTER.converter = time.gmtime
_FIRST_LINE = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z (?P<level>\w+) \[.*?\] (?P<text>.*)")


class LogLine(NamedTuple):
    level: int
    text: str


def parse_log_line(line: str, level: int) -> LogLine:
    """Splits a line of log.txt into its level and its message, dropping time and thread.

    A line without such a prefix, as in a traceback, stays unchanged and gets the given ``level``.
    """
    match = _FIRST_LINE.fullmatch(line)
    if match is None:
        return LogLine(level, line)
    return LogLine(logging.getLevelNamesMapping().get(match["level"], level), match["text"])


class LogFileHandler(logging.FileHandler):
    """Appends log messages to the file ``path``.

    A message that can't be written, as on a full disk, goes to ``fallback`` or is dropped.
    """

    def __init__(self, path: Path, fallback: logging.Handler | None = None) -> None:
        super().__init__(path, encoding="utf-8", errors="backslashreplace", delay=True)
        self.setFormatter(FORMATTER)
        self._fallback = fallback
        self._cut_off = False  # whether the file may end in the middle of a line

    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        if self._cut_off:
            self._cut_off = False
            return "\n" + text
        return text

    def emit(self, record: logging.LogRecord) -> None:
        try:
            super().emit(record)
        except OSError:  # ``FileHandler`` doesn't catch the errors of opening the file
            self.handleError(record)

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802  # the name is Python's
        if not isinstance(sys.exception(), OSError):
            super().handleError(record)
            return
        self._cut_off = True
        with suppress(OSError):
            self.close()  # drops the buffered text; the next message opens the file again
        if self._fallback is not None:
            self._fallback.handle(record)
