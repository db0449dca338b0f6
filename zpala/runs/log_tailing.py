"""Reads the files of a node while they grow, as ``tail -f`` does."""

import logging
from pathlib import Path
from typing import Any

from zpala.runs.log_file import LogLine, parse_log_line
from zpala.runs.metrics_log import numbers_of, parse_rows
from zpala.system.output_rate_limit import LineSplitter

# A reader that has fallen behind reads only the last this many bytes. It also limits the length of a line.
BACKLOG_BYTES = 4_000_000
TAIL_BYTES = 32_768


class NodeLogTailer:
    """Reads the lines that are added to metrics.jsonl and log.txt in a node's ``directory``."""

    def __init__(self, directory: Path) -> None:
        self._metrics = GrowingFile(directory / "metrics.jsonl")
        self._log = GrowingFile(directory / "log.txt")
        self._level = logging.INFO  # the level of the newest message

    def take_rows(self) -> list[dict[str, Any]]:
        return list(parse_rows(self._metrics.take_lines()))

    def take_log_lines(self) -> list[LogLine]:
        lines = []
        for text in self._log.take_lines():
            line = parse_log_line(text, self._level)
            self._level = line.level
            lines.append(line)
        return lines


def last_lines(path: Path) -> list[str]:
    """Returns the lines in the last ``TAIL_BYTES`` of a file, or [] if it is unreadable. The first may be partial."""
    try:
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - TAIL_BYTES))
            return file.read(TAIL_BYTES).decode(errors="replace").splitlines()
    except OSError:
        return []


def last_row(directory: Path) -> dict[str, float]:
    """Returns the newest value of each numeric metric in the tail of a node's metrics.jsonl."""
    rows = parse_rows(last_lines(directory / "metrics.jsonl"))
    return {name: value for row in rows for name, value in numbers_of(row).items()}


class GrowingFile:
    """Reads the lines that are appended to a file from now on. The file may not exist yet.

    It is opened anew for each read, so that following many nodes holds no file descriptors.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._position = path.stat().st_size if path.exists() else 0
        self._lines = LineSplitter(BACKLOG_BYTES)

    def take_lines(self) -> list[str]:
        """Returns the lines that were completed since the last call."""
        try:
            with self._path.open("rb") as file:
                size = self._path.stat().st_size
                if size < self._position:  # ``limit_output`` has dropped the file's beginning.
                    self._position = max(0, size - TAIL_BYTES)
                file.seek(max(self._position, size - BACKLOG_BYTES))
                data = file.read(BACKLOG_BYTES)
                self._position = file.tell()
        except OSError:
            return []
        return self._lines.take(data)
