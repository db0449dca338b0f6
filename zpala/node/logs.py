"""Console output of one node: log lines, metrics and the summary, as text or as JSON for ``zpala launch``.

Configures the ``zpala`` loggers while the node runs. With ``ZPALA_LOG_FORMAT=json`` every line on stdout is one JSON object:
``{"event": "metrics", ...row}``, ``{"event": "log", "level": ..., "text": ...}``, ``{"event": "summary", ...}``. Otherwise rows go to
stdout and log lines to stderr. Any thread may log; rows and the summary come from one thread.
"""

from __future__ import annotations

import json
import logging
import os
import shlex
import time
from contextlib import suppress
from pathlib import Path
from typing import ClassVar

from zpala.runs.metrics_log import Row, format_line, jsonable
from zpala.system.stdio import print_error, print_result

FORMAT_VARIABLE = "ZPALA_LOG_FORMAT"
CLOSE_LIMIT_S = 2.0  # timeout for a thread that is writing a log line

_LOGGER = logging.getLogger("zpala")
_PERSON = logging.Formatter("%(asctime)s %(message)s", "%H:%M:%S")
_EVENT = logging.Formatter("%(message)s")
_FILE = logging.Formatter("%(asctime)s.%(msecs)03dZ %(levelname)s %(threadName)s %(message)s", "%Y-%m-%dT%H:%M:%S")
_FILE.converter = time.gmtime


class Console:
    """Use as a context manager around the life of a node; ``json_lines`` is the format for ``launch``."""

    def __init__(self, *, json_lines: bool) -> None:
        self._json_lines = json_lines
        self._handler = _Handler(self)
        self._log_file: _LogFile | None = None
        self._classes: dict[logging.Logger, type[logging.Logger]] = {}

    def __enter__(self) -> Console:
        _LOGGER.setLevel(logging.INFO)
        _LOGGER.propagate = False
        _LOGGER.addHandler(self._handler)
        _NodeLogger.handler = self._handler
        for name, logger in list(logging.Logger.manager.loggerDict.items()):
            if isinstance(logger, logging.Logger) and (name == "zpala" or name.startswith("zpala.")):
                self._classes[logger] = type(logger)
                logger.__class__ = _NodeLogger
        return self

    def __exit__(self, *exception: object) -> None:
        for logger, kind in self._classes.items():
            logger.__class__ = kind
        _LOGGER.setLevel(logging.NOTSET)
        _LOGGER.propagate = True
        _LOGGER.removeHandler(self._handler)
        self._handler.close()
        # A thread that is still logging must not write into a file that gets this descriptor next. If it hangs, the file stays open.
        lock = self._handler.lock
        if self._log_file is not None and lock is not None and lock.acquire(timeout=CLOSE_LIMIT_S):
            self._log_file.close()
            self._log_file = None
            lock.release()

    def log_to(self, path: Path) -> None:
        """Also writes log lines to ``path`` from now on, with their time in UTC. A full disk doesn't end the run."""
        self._log_file = _LogFile(path)

    def row(self, row: Row) -> None:
        """Shows one row of metrics. Never raises."""
        self._print(_event("metrics", row) if self._json_lines else format_line(row))

    def summary(self, facts: Row) -> None:
        """Shows how the run ended for this node: ``reason``, ``checkpoint``, ``exit_code``, final numbers. Never raises."""
        checkpoint = str(facts.get("checkpoint", "none"))
        text = f"[{facts.get('node', 'node')}] ended ({facts.get('reason', '-')}), checkpoint {checkpoint}"
        if facts.get("reason") in ("signal", "memory", "failure") and checkpoint != "none":
            run = Path(checkpoint).parents[3]  # of RUN/nodes/NAME/checkpoints/final
            text += f"\nto continue, repeat the command; with other settings, add --run-dir {shlex.quote(str(run))} --resume auto"
        self._print(_event("summary", facts) if self._json_lines else text)

    def log(self, record: logging.LogRecord) -> None:
        """Shows one log line and writes it to the log file."""
        if self._log_file is not None:
            self._log_file.append(_FILE.format(record))
        if self._json_lines:
            self._print(_event("log", {"level": record.levelname, "text": _EVENT.format(record)}))
        else:
            print_error(_PERSON.format(record))

    def _print(self, text: str) -> None:
        with suppress(OSError, ValueError):
            print_result(text)


class _Handler(logging.Handler):
    def __init__(self, console: Console) -> None:
        super().__init__()
        self._console = console

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self._console.log(record)
        except Exception:  # its arguments can't be formatted
            self.handleError(record)


class _NodeLogger(logging.Logger):
    """The class of zpala's loggers while a node runs. It logs even if an environment changes Python's logging.

    ``logging.config.dictConfig`` disables all existing loggers by default, and ``logging.disable`` silences the whole process.
    """

    handler: ClassVar[logging.Handler]

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802  # the name is Python's
        return level >= logging.INFO

    def handle(self, record: logging.LogRecord) -> None:
        self.handler.handle(record)


class _LogFile:
    """Appends whole lines. Never raises: lines that can't be written are lost."""

    def __init__(self, path: Path) -> None:
        self._descriptor: int | None = None
        self._torn = False  # a full disk cut the last line
        with suppress(OSError):
            self._descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)

    def append(self, line: str) -> None:
        if self._descriptor is None:
            return
        data = (("\n" if self._torn else "") + line + "\n").encode("utf-8", errors="backslashreplace")
        with suppress(OSError):
            self._torn = os.write(self._descriptor, data) < len(data)

    def close(self) -> None:
        if self._descriptor is not None:
            with suppress(OSError):
                os.close(self._descriptor)


def _event(name: str, facts: Row) -> str:
    return json.dumps({"event": name, **jsonable(facts)})
