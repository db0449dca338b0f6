"""The output of one node.

Log lines go to stderr and log.txt, and any thread may log. The details of the start (``DETAIL``) go
only to log.txt. Rows of metrics and the summary go to stdout, and come from one thread.
"""

import logging
import shlex
from contextlib import suppress
from pathlib import Path

from zpala.config.budgets import doubled_budget
from zpala.config.sections import Config
from zpala.errors import ExitCode
from zpala.gossip.events import ClusterView
from zpala.gossip.hosts import HostList
from zpala.gossip.messages import EndReason
from zpala.gossip.plausibility import describe
from zpala.node.reporting.next_commands import describe_next_commands, zpala_executable
from zpala.runs.log_file import FORMATTER, LogFileHandler
from zpala.runs.metrics_log import Row
from zpala.runs.progress import NodeMetrics, progress_of
from zpala.system.logging_setup import set_handlers
from zpala.system.stdio import print_error, print_result

_SHORT_FORMATTER = logging.Formatter("%(asctime)s %(message)s", "%H:%M:%S")


class Console:
    """Prints a node's log lines, metrics and summary. Use it as a context manager around the node.

    A node is ``followed`` if ``zpala launch`` shows both its log.txt and its stderr. Then stderr
    gets only the lines that are not in the file. A ``quiet`` node prints nothing on stdout.
    """

    def __init__(self, *, followed: bool = False, quiet: bool = False) -> None:
        self._quiet = quiet
        self._followed = followed
        self._stderr = _StderrHandler()
        self._stderr.setFormatter(FORMATTER if followed else _SHORT_FORMATTER)
        self._file: LogFileHandler | None = None
        self._last_printed = ""  # the last progress line, without its speed
        self._zpala = zpala_executable()  # An environment may change the working directory.

    def __enter__(self) -> Console:
        set_handlers(self._stderr)
        return self

    def __exit__(self, *exception: object) -> None:
        set_handlers()
        if self._file is not None:
            with suppress(OSError):
                self._file.close()

    def log_to(self, path: Path) -> None:
        """Writes log lines to ``path`` from now on. A full disk doesn't end the run."""
        if self._followed:
            self._file = LogFileHandler(path, fallback=self._stderr)
            set_handlers(self._file)
        else:
            self._file = LogFileHandler(path)
            set_handlers(self._file, self._stderr)
            if not self._quiet:  # ``zpala bench`` deletes its log.txt.
                self._stderr.addFilter(self._is_for_terminal)

    def _is_for_terminal(self, record: logging.LogRecord) -> bool:
        return bool(self._last_printed) or not getattr(record, "is_detail", False)

    def row(self, row: Row) -> None:
        # A change of speed alone prints no line, because the speed keeps falling during a long environment step.
        if (line := format_line({**row, "charts/SPS": 0})) != self._last_printed:
            self._last_printed = line
            self._print(format_line(row))

    def result(self, node: str, evaluation: str, last_row: Row) -> None:
        """Prints the run's result: the best ``evaluation``, or the training return if there was no evaluation."""
        progress = progress_of([NodeMetrics(last_row)])
        for text in filter(None, [evaluation] if evaluation else [progress.describe_return(), progress.describe_lag()]):
            self._print(f"[{node}] {text}")

    def best_elsewhere(self, node: str, text: str) -> None:
        """Prints the ``text`` about a best model on another machine, if any, unless a launcher fetches that model."""
        if text and not self._followed:
            self._print(f"[{node}] {text}")

    def summary(self, node: str, reason: EndReason, checkpoint: Path | None, exit_code: int = 0) -> None:
        """Prints why the node has ended, and its checkpoint."""
        text = f"[{node}] ended ({reason}), checkpoint {checkpoint or 'none'}"
        if exit_code == ExitCode.STOPPED:
            text += f"\nexit status {exit_code} is no error: it tells scripts that the run was stopped before its end"
        self._print(text)

    def verdicts(self, node: str, hosts: HostList, view: ClusterView) -> None:
        """Lists the nodes that are or were unlike the others, each with the evidence."""
        for rank, verdict in view.verdicts:
            self._print(f"[{node}] {describe(hosts[rank].name, verdict)}")

    def absent_peers(self, node: str, view: ClusterView) -> None:
        """Lists the peers with which the node had no contact at its end, each with the last known cause."""
        for absence in view.absences:
            self._print(f"[{node}] {absence.text}")

    def how_to_resume(self, run: Path, *, has_rendezvous: bool) -> None:
        """Prints how to continue the unfinished ``run``."""
        option = f"--run-dir {shlex.quote(str(run))}"
        if has_rendezvous:
            self._print(f"to continue, start a node with {option} and the same settings")
        else:
            self._print(f"to continue, repeat the command; with other settings, add {option} --resume auto")

    def next_commands(self, config: Config, run: Path, exit_code: int, *, has_best: bool) -> None:
        """Prints the commands that follow the finished ``run``, unless a launcher prints them."""
        if self._followed:
            return
        lines = describe_next_commands(self._zpala, config, run, has_best=has_best)
        if exit_code == ExitCode.TARGET_MISSED:
            options = f"--run-dir {shlex.quote(str(run))} --resume auto"
            lines.append(f"to continue, add {options} {doubled_budget(config.run.budget)}")
        self._print("\n".join(lines))

    def _print(self, text: str) -> None:
        """Prints ``text`` to stdout, and ignores a closed or broken stream."""
        if self._quiet:
            return
        with suppress(OSError, ValueError):
            print_result(text)


def format_line(row: Row) -> str:
    """Formats a row of metrics as the progress line of ``zpala node``."""
    progress = progress_of([NodeMetrics(row)])
    cluster = f" (cluster {progress.env_steps:,})" if progress.env_steps != progress.own_env_steps else ""
    line = f"env_steps {progress.own_env_steps:,}{cluster}  {progress.line()}"
    return f"[{row['node']}]  {line}" if "node" in row else line


class _StderrHandler(logging.Handler):
    """Writes to zpala's own stderr, which an environment can't close or replace."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            print_error(self.format(record))
        except Exception:  # The record's arguments can't be formatted.
            self.handleError(record)
