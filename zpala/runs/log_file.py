"""The log.txt of a node: the handler that writes it, and the format of its lines."""

import logging
import re
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from zpala.system.logging_setup import Topic

# A launcher sets this environment variable, because it shows both a node's stderr and its log.txt.
FOLLOWED_VARIABLE = "ZPALA_LOG_FOLLOWED"
_FIRST_LINE = re.compile(
    rf"\d{{4}}-\d\d-\d\dT[\d:.]+Z (?P<level>\w+)(?::(?P<topic>{'|'.join(Topic)}))? \[.*?\] (?P<text>.*)"
)


class _Formatter(logging.Formatter):
    """Writes the time in UTC, the level with any topic, the thread and the message."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802  # the name is Python's
        moment = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        topic = getattr(record, "topic", None)
        level = f"{record.levelname}:{topic}" if topic else record.levelname
        return f"{moment}.{int(record.msecs):03d}Z {level} [{record.threadName}] {record.message}"


FORMATTER = _Formatter()


class LogLine(NamedTuple):
    level: int
    text: str
    topic: Topic | None = None


def format_log_line(line: LogLine) -> str:
    """Returns ``line`` as log.txt would have it, for a process that has no log handlers."""
    record = logging.LogRecord("zpala", line.level, "", 0, line.text, None, None)
    record.topic = line.topic
    return FORMATTER.format(record)


def parse_log_line(line: str, level: int) -> LogLine:
    """Splits a line of log.txt into its level, message and topic, dropping time and thread.

    A line without such a prefix, as in a traceback, stays unchanged and gets the given ``level``.
    """
    match = _FIRST_LINE.fullmatch(line)
    if match is None:
        return LogLine(level, line)
    topic = Topic(match["topic"]) if match["topic"] else None
    return LogLine(logging.getLevelNamesMapping().get(match["level"], level), match["text"], topic)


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
