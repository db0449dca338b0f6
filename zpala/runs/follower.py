"""Reads the files of a node while they grow, as ``tail -f`` does."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

from zpala.runs.log_file import LogLine, parse_log_line
from zpala.runs.metrics_log import parse_rows
from zpala.runs.node_state import ProcessFacts, read_process_facts
from zpala.system.line_buffer import Lines


class NodeFollower:
    """Reads the new lines of a node's metrics.jsonl and log.txt, as ``tail -f`` does.

    Lines that were written before this object was created are skipped.

    Args:
        directory: The node's directory.
        started: Whether the node's process has started already. If False, an existing run.json
            belongs to an earlier process, and ``facts`` ignores it.
    """

    def __init__(self, directory: Path, *, started: bool = False) -> None:
        self._directory = directory
        self._metrics = _GrowingFile(directory / "metrics.jsonl")
        self._log = _GrowingFile(directory / "log.txt")
        self._level = logging.INFO  # the level of the newest message
        self._earlier_facts = None if started else read_process_facts(directory)

    def take_rows(self) -> list[dict[str, Any]]:
        """Returns the rows of metrics that are new since the last call."""
        return list(parse_rows(self._metrics.take_lines()))

    def take_log_lines(self) -> list[LogLine]:
        """Returns the lines of log.txt that are new since the last call."""
        lines = []
        for text in self._log.take_lines():
            line = parse_log_line(text, self._level)
            self._level = line.level
            lines.append(line)
        return lines

    def facts(self) -> ProcessFacts | None:
        """Returns the host, start and end time, and exit status of the node's process.

        Returns None until the process has written its run.json.
        """
        facts = read_process_facts(self._directory)
        return None if facts == self._earlier_facts else facts


class _GrowingFile:
    """Reads the lines that are appended to a file from now on. The file may not exist yet.

    It is opened anew for each read, so that following many nodes holds no file descriptors.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._position = path.stat().st_size if path.exists() else 0
        self._lines = Lines()

    def take_lines(self) -> list[str]:
        """Returns the lines that were completed since the last call."""
        try:
            with self._path.open("rb") as file:
                file.seek(self._position)
                data = file.read()
        except OSError:
            return []
        self._position += len(data)
        return self._lines.take(data)
