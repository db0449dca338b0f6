"""The display of ``zpala launch``.

A terminal gets a live view, and any other output gets one line per log interval. Both get a summary
at the end. Only this module writes to the stdout of ``zpala launch``.
"""

from __future__ import annotations

import logging
import math
import re
import shlex
import shutil
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import IO, Any, cast

from rich.console import Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from zpala.cluster.remote.plan import is_on_machines
from zpala.config.sections import Config
from zpala.errors import ExitCode
from zpala.gossip.messages import EndReason
from zpala.network.status_client import NoAnswer
from zpala.node.evaluation import describe_best
from zpala.runs.checkpoints import checkpoint_paths
from zpala.runs.log_file import LogLine
from zpala.runs.metrics_log import (
    format_evaluation,
    format_number,
    format_percent,
    format_return,
    format_speed,
)
from zpala.runs.node_state import ProcessFacts, State
from zpala.system.stdio import discard_output
from zpala.system.tables_and_progress import console_for, in_notebook
from zpala.system.waiting import NOTICE_INTERVAL_S, NOTICE_PREFIX

COLUMNS = ("node", "env_steps", "SPS", "averaged with", "phase")
ALL_COLUMNS = (
    "node",
    "env_steps",
    "SPS",
    "return",
    "peers",
    "exchanges",
    "time waiting",
    "distance to peers",
    "phase",
)
PLAIN_WIDTH = 120  # width of the summary in characters, without a terminal
# The progress bar and the sparkline have this width, or less on a terminal below 80 columns.
BAR_WIDTH = 24
TEXT_WIDTH = 56  # width of the text beside the progress bar and the sparkline
OTHER_LINES = 6  # number of lines in the live view that are not rows of nodes
MERGE_S = 1.0  # Equal messages of several nodes are merged if they arrive within this time.
MERGE_START_S = 10.0  # The time is longer while the nodes start one after the other.
BLOCKS = "▁▂▃▄▅▆▇█"


@dataclass(slots=True)
class ShownNode:
    """The data that the progress display has about one node.

    Attributes:
        name: The node's name.
        row: The newest value of each of its metrics.
        rows: Number of metric rows received from it, except outdated and repeated ones.
        ready: Whether the node has finished its setup, and is connecting to its peers.
        reason: The reason why its training has ended, or None until then.
        exit_code: Its exit status, or None while it runs.
        absence: "unreachable" or "not started", shown in place of its phase. It is usually "".
    """

    name: str
    row: dict[str, Any] = field(default_factory=dict)
    rows: int = 0
    ready: bool = False
    reason: EndReason | None = None
    exit_code: int | None = None
    absence: str = ""

    @property
    def failed(self) -> bool:
        """Whether the node has exited with an error."""
        return self.exit_code is not None and State.after_exit(self.exit_code) is State.FAILED

    def take_facts(self, facts: ProcessFacts) -> None:
        """Records why the node's training has ended, from the ``facts`` in its run.json.

        If it has ended, the displayed steps per second become the mean over the whole run.
        """
        self.reason = facts.reason
        time_s = _value(self.row, "time_s")
        # Show the speed of the whole run, because the last interval says little about it.
        if facts.reason is not None and time_s > 0:
            self.row["charts/SPS"] = _value(self.row, "env_steps") / time_s


class Display:
    """Shows the progress of a run. Use it as a context manager around the run.

    Args:
        config: The run's settings.
        run: The run directory.
        names: The names of the nodes, in the order of the table.
        output: The stream to write to. A terminal gets a table that is redrawn in place (the "live
            view"), unless it is dumb or this is not the main thread. Anything else gets plain
            lines. NO_COLOR is honoured.
        spaces: A line that describes the observations and actions.
        verbose: Whether to show every column, and the nodes' INFO lines.
        repeated: Whether to tell the user that repeating the command has resumed an earlier run.

    Attributes:
        states: The state of every node, by name.
    """

    def __init__(
        self,
        config: Config,
        run: Path,
        names: list[str],
        output: IO[str],
        *,
        spaces: str = "",
        verbose: bool = False,
        repeated: bool = False,
    ) -> None:
        self.states = {name: ShownNode(name) for name in names}
        self._config = config
        self._run = run
        self._spaces = spaces
        self._verbose = verbose
        self._gossips = config.gossip.enabled and len(names) > 1
        width = None if output.isatty() and not in_notebook() else PLAIN_WIDTH
        self._console = console_for(cast(IO[str], _Output(output)), highlight=False, width=width)
        self._repeated = repeated
        self._started = time.monotonic()
        self._live: Live | None = None
        in_main = threading.current_thread() is threading.main_thread()
        if self._console.is_terminal and not self._console.is_dumb_terminal and in_main:
            self._live = Live(
                console=self._console, auto_refresh=False, transient=True, get_renderable=self._view
            )
        self._shown_rows = dict.fromkeys(names, 0)
        self._evaluated_env_steps = 0  # env_steps of the newest evaluation
        self._returns: list[float] = []  # the cluster's return after each interval
        self._messages = _Messages(names)
        # The notices that wait to be printed, by their text without digits and the node's name.
        self._notices: dict[str, dict[str, str]] = {}
        self._notices_due = self._started
        self._file_was_missing = False  # whether a node has logged a FileNotFoundError
        self._last_connecting_at = self._started  # the last time when nodes were still connecting
        self._connecting = ""  # the last plain line about connecting nodes
        self._connecting_due = self._started + config.run.log_interval_s

    def __enter__(self) -> Display:
        """Prints the lines that introduce the run, and starts the live view on a terminal."""
        config = self._config
        topology = Path(config.gossip.topology).name
        gossip = f"topology {topology}" if config.gossip.enabled else "no gossip"
        nodes = "1 node learns" if len(self.states) == 1 else f"{len(self.states)} nodes learn"
        self._print_line(f"{nodes} {config.environment.label} ({config.algorithm.label}, {gossip})")
        if self._spaces:
            self._print_line(self._spaces)
        self._print_line(f"run directory {self._run}")
        if self._repeated:
            self._print_line(
                "continuing this run; --no-resume (in Python, resume=False) starts a new one"
            )
        if self._live is not None:
            self._live.start(refresh=True)
        return self

    def __exit__(self, *exception: object) -> None:
        """Prints the queued messages, and stops the live view."""
        self._print_messages(math.inf)
        if self._live is not None:
            self._live.stop()

    def log(self, name: str, line: LogLine) -> None:
        """Shows a node's log line if it is a notice or above INFO, or if the display is verbose."""
        if self._verbose or line.level > logging.INFO:
            self.note(name, line.text)
        elif line.text.startswith(NOTICE_PREFIX):
            if not self._notices:
                self._notices_due = max(self._notices_due, time.monotonic() + MERGE_S)
            self._notices.setdefault(re.sub(r"\d", "", line.text), {})[name] = line.text

    def note(self, name: str, text: str) -> None:
        """Queues ``text`` to be printed after the node's ``name``.

        Equal lines of several nodes are printed once, with all their names.
        """
        if "FileNotFoundError" in text:
            self._file_was_missing = True
        for line in text.splitlines():
            # The text may come from another machine, so control characters are removed.
            shown = "".join(character for character in line.expandtabs() if character.isprintable())
            self._messages.add(name, shown, time.monotonic())

    def take_row(self, name: str, row: dict[str, Any], *, outdated: bool = False) -> None:
        """Updates the display with a new ``row`` of metrics from the node ``name``.

        It prints any new evaluation result. Once every running node has sent a new row, it adds a
        point to the sparkline of the return and, without a terminal, prints a progress line. An
        ``outdated`` row, which arrived together with a newer one, doesn't count towards that.
        """
        state = self.states[name]
        # An evaluation that ends after training repeats the time of the last row.
        repeated = "eval/return" in row and row.get("time_s") == state.row.get("time_s")
        state.row.update(row)
        evaluated = int(_value(state.row, "eval/cluster_env_steps"))
        if evaluated > self._evaluated_env_steps:
            self._evaluated_env_steps = evaluated
            self._print_line(
                f"evaluation at {evaluated:,} env_steps: "
                f"{format_evaluation(row, self._config.run.measure.name)}"
            )
        if repeated or outdated:
            return
        state.rows += 1
        alive = [state for state in self.states.values() if state.exit_code is None]
        # If one node sends nothing, the second new row of another node ends the interval.
        overtaken = state.rows > self._shown_rows[state.name] + 1
        if overtaken or all(other.rows > self._shown_rows[other.name] for other in alive):
            self._shown_rows = {name: other.rows for name, other in self.states.items()}
            if (value := self._mean_of_nodes("charts/cluster_return")) is not None:
                self._returns.append(value)
            if self._live is None:
                self._print_line(self.line())

    def refresh(self) -> None:
        """Redraws the progress table, and prints the nodes' queued messages after a short delay.

        The delay lets equal messages of several nodes merge into one.
        """
        now = time.monotonic()
        if self._notices and now >= self._notices_due:
            self._notices_due = now + NOTICE_INTERVAL_S
            self._print_notices()
        connecting = self._connecting_text()
        if connecting:
            self._last_connecting_at = now
        if not connecting and now - self._last_connecting_at >= MERGE_S:
            self._print_messages(now - MERGE_S)
        else:
            self._print_messages(now - MERGE_START_S)
        if self._live is not None:
            self._live.refresh()
        elif connecting and now >= self._connecting_due:
            self._connecting_due = now + self._config.run.log_interval_s
            if connecting != self._connecting:
                self._connecting = connecting
                self._print_line(connecting)

    def line(self) -> str:
        """Returns a one-line progress report: time, env_steps, speed, return and time left.

        Counts and speeds are sums over the nodes. The gossip figures are those of the worst node.
        """
        rows = [row for row in self._newest_rows() if row]
        parts = [
            self._elapsed(),
            f"env_steps {self.cluster_env_steps():,} ({self._percent()})",
            f"SPS {format_speed(sum(_value(row, 'charts/SPS') for row in rows))}",
            f"return {self.cluster_return()}",
        ]
        if self._gossips:
            # At first, the row of a resumed node has only its counts.
            reported = [row for row in rows if "gossip/live" in row] or rows
            worst_connected = min(
                reported,
                key=lambda row: (
                    _value(row, "gossip/averaged") / max(_value(row, "gossip/live"), 1),
                    _value(row, "gossip/live"),
                ),
            )
            parts.append(f"peers {_peers_text(worst_connected)}")
        if left := self._time_left():
            parts.append(left)
        if self._verbose and self._gossips:
            farthest = max(rows, key=lambda row: _value(row, "gossip/consensus_distance"))
            exchanges = sum(int(_value(row, "gossip/exchanges")) for row in rows)
            waiting = max(_value(row, "gossip/staleness_wait_fraction") for row in rows)
            distance = format_number(farthest, "gossip/consensus_distance", ".1e")
            parts += [
                f"exchanges {exchanges:,}",
                f"time waiting {100 * waiting:.1f} %",
                f"distance to peers {distance}",
            ]
        return "  ".join(parts)

    def cluster_env_steps(self) -> int:
        """Returns the number of env_steps of all nodes.

        It is the largest total that any node reports, and at least the sum of the nodes' own
        counts.
        """
        rows = [state.row for state in self.states.values()]
        sum_of_nodes = sum(int(_value(row, "env_steps")) for row in rows)
        return max([sum_of_nodes, *(int(_value(row, "cluster_env_steps")) for row in rows)])

    def cluster_return(self) -> str:
        """Formats the mean unscaled return of the last 100 episodes of all nodes together.

        Each node has an estimate of it, and these are averaged. It is "-" before an episode ends.
        """
        return format_return(
            self._mean_of_nodes("charts/cluster_return"),
            self._mean_of_nodes("charts/cluster_crashed_share"),
        )

    def summarise(self, status: int, *, stopped_by: str | None = None) -> None:
        """Prints the final table of nodes, how the run ended, and the command to run next.

        Args:
            status: The exit status of ``zpala launch``.
            stopped_by: Name of the signal that ended the run, if any.
        """
        self._end_live_view()
        self._console.print()
        self._console.print(self._table(len(self.states)))
        self._console.print()
        result = self._result_text(status, stopped_by)
        self._print_line(
            f"{result} after {self._elapsed()} and {self.cluster_env_steps():,} env_steps"
        )
        if self._returns:
            line = f"return {self.cluster_return()} (last 100 episodes of all nodes)"
            self._print_line(f"{line}  {self._sparkline()}".rstrip())
        if best := describe_best(self._run, self._config.run.measure):
            self._print_line(best)
        self._print_line(f"run directory {self._run}")
        zpala = _zpala_executable()
        run = shlex.quote(str(self._run))
        if absent := self._unreachable_names():
            self._print_line(
                f"{absent} may still be running, and may have files that are not here yet"
            )
            self._print_line(f"stop: {zpala} stop {run}")
            self._print_line(f"watch and fetch: {zpala} launch {run} --resume")
            return
        exit_codes = {status, *(state.exit_code for state in self.states.values())}
        # The run is over if any node has finished, even if another one was killed before.
        over = not exit_codes.isdisjoint((ExitCode.FINISHED, ExitCode.TARGET_MISSED))
        if over:
            model = shlex.quote(str(self._run / "best")) if best else run
            self._print_line(f"next: {zpala} eval {model}")
        elif status == ExitCode.ACTORS and self._file_was_missing and is_on_machines(self._run):
            self._print_line("a node did not find a file. If you have it here, add --data FILE")
        if status == ExitCode.TARGET_MISSED:
            budget = 2 * self._config.run.total_env_steps
            self._print_line(f"continue: {zpala} launch {run} --resume --total-env-steps {budget}")
        elif not over:
            saved = any(
                checkpoint_paths(path / "checkpoints") for path in (self._run / "nodes").glob("*")
            )
            resume_command = f"{zpala} launch {run} --resume"
            count = "" if is_on_machines(self._run) else f" -n {len(self.states)}"
            self._print_line(
                f"continue: {resume_command}"
                if saved
                else f"no checkpoint yet, start again: {resume_command}{count}"
            )

    def leave(self) -> None:
        """Tells the user that remote nodes keep training, and how to watch or stop them later."""
        self._end_live_view()
        zpala = _zpala_executable()
        run = shlex.quote(str(self._run))
        self._print_line("the nodes continue on their machines")
        self._print_line(f"watch and fetch: {zpala} launch {run} --resume")
        self._print_line(f"state: {zpala} status {run}")
        self._print_line(f"stop: {zpala} stop {run}")

    def _end_live_view(self) -> None:
        """Prints the nodes' queued messages, and stops redrawing the progress table for good."""
        self._print_messages(math.inf)
        if self._live is not None:
            self._live.stop()
            self._live = None

    def _unreachable_names(self) -> str:
        """Returns the names of the nodes whose machines can't be reached, joined with commas."""
        return ", ".join(
            state.name for state in self.states.values() if state.absence == NoAnswer.UNREACHABLE
        )

    def _result_text(self, status: int, stopped_by: str | None) -> str:
        """Returns the phrase that says how the run ended, such as "finished: budget spent".

        ``status`` is the launcher's exit status, and ``stopped_by`` the name of the signal, if any.
        """
        if stopped_by is not None:
            return f"stopped by {stopped_by}"
        if absent := self._unreachable_names():
            return f"lost the connection to {absent}"
        target = " and ".join(map(str, self._config.run.targets))
        if status == ExitCode.TARGET_MISSED:
            return f"finished: budget spent, target {target} not reached,"
        if status != ExitCode.FINISHED:
            failed = ", ".join(
                state.name for state in self.states.values() if state.exit_code == status
            )
            return f"failed: {failed} ended with exit status {status}"
        reasons = {state.reason for state in self.states.values()}
        if EndReason.STOP in reasons:
            return "finished: stopped by a callback"
        if EndReason.TARGET in reasons:
            return f"finished: target {target} reached"
        if EndReason.PATIENCE in reasons:
            return f"finished: {self._config.run.eval_patience} evaluations without a better one,"
        return "finished: budget spent"

    def _view(self) -> RenderableType:
        """Builds the terminal's progress view: a bar, a sparkline of the return, a table of nodes.

        While the nodes are starting, it is only one line that counts the ready ones.
        """
        if connecting := self._connecting_text():
            return Text(f"{connecting} ({self._elapsed()})")
        budget = self._config.run.total_env_steps
        overview = Table.grid(padding=(0, 2))
        for _ in range(3):
            overview.add_column(no_wrap=True)
        bar = ProgressBar(
            budget,
            self.cluster_env_steps(),
            self._bar_width(),
            complete_style="cyan",
            finished_style="cyan",
        )
        left = self._time_left()
        overview.add_row(
            "budget",
            bar,
            f"{self._percent()} of {budget:,} env_steps" + (f", {left}" if left else ""),
        )
        target = self._config.run.target_return
        overview.add_row(
            "return",
            self._sparkline(),
            self.cluster_return() + ("" if target is None else f", target {target:g}"),
        )
        return Group("", overview, "", self._table(max(self._console.height - OTHER_LINES, 1)))

    def _connecting_text(self) -> str:
        """Returns a line that says how many nodes are ready.

        It is empty once all nodes are ready, or any node has trained or ended.
        """
        states = self.states.values()
        ready = sum(state.ready for state in states)
        any_begun = any(state.rows or state.exit_code is not None for state in states)
        if ready == len(states) or any_begun:
            return ""
        if len(states) == 1:
            return "starting the node"
        return f"connecting: {ready} of {len(states)} nodes ready"

    def _table(self, rows_max: int) -> Table:
        """Builds the table with a row per node. Beyond ``rows_max`` rows, it ends with "N more"."""
        columns = ALL_COLUMNS if self._verbose else COLUMNS
        table = Table(
            box=None,
            pad_edge=False,
            padding=(0, 1 if self._verbose else 3, 0, 0),
            header_style="bold",
        )
        for name in columns:
            # With wrapped headers, all columns fit into 80 characters.
            header = name.replace(" ", "\n") if self._verbose else name
            # A minimum width keeps the table's shape while numbers grow.
            width = {"env_steps": 9, "SPS": 6, "return": 6}.get(name)
            table.add_column(
                header, justify="left" if name in ("node", "phase") else "right", min_width=width
            )
        states = list(self.states.values())
        shown = states if len(states) <= rows_max else states[: rows_max - 1]
        for state in shown:
            cells = self._cells(state)
            table.add_row(*(cells[name] for name in columns))
        if len(shown) < len(states):
            table.add_row(f"{len(states) - len(shown)} more")
        return table

    def _cells(self, state: ShownNode) -> dict[str, str]:
        """Returns the texts of one node's row in the table, by column name."""
        row = state.row
        peers = _peers_text(row) if self._gossips and "gossip/live" in row else "-"
        return {
            "node": state.name,
            "env_steps": format_number(row, "env_steps"),
            "SPS": format_speed(row.get("charts/SPS")),
            "return": format_return(
                row.get("charts/episodic_return"), row.get("charts/crashed_share")
            ),
            "averaged with": "-" if peers == "-" else f"{peers} peers",
            "peers": peers,
            "exchanges": format_number(row, "gossip/exchanges"),
            "time waiting": format_percent(row, "gossip/staleness_wait_fraction"),
            "distance to peers": format_number(row, "gossip/consensus_distance", ".1e"),
            "phase": self._phase(state),
        }

    def _phase(self, state: ShownNode) -> str:
        """Returns a node's text in the column "phase", such as "running" or "exit 1"."""
        if state.absence:
            return state.absence
        if state.exit_code is None:
            return str(state.row.get("phase", State.STARTING))
        if state.failed:
            return f"exit {state.exit_code}"
        return State.after_exit(state.exit_code).value

    def _newest_rows(self) -> list[dict[str, Any]]:
        """Returns the newest metrics of each node, without failed nodes unless all have failed."""
        states = self.states.values()
        healthy = [state for state in states if not state.failed]
        return [state.row for state in healthy or states]

    def _mean_of_nodes(self, key: str) -> float | None:
        """Averages the newest value of the metric ``key`` over the nodes. None if no node has it.

        Failed nodes are left out, unless all have failed.
        """
        known = [row[key] for row in self._newest_rows() if key in row]
        return sum(known) / len(known) if known else None

    def _sparkline(self) -> str:
        """Returns a sparkline of the cluster's return, scaled from its minimum to its maximum."""
        if len(self._returns) < 2 or self._console.options.ascii_only:
            return ""
        last = len(self._returns) - 1
        width = min(len(self._returns), self._bar_width())
        values = [self._returns[round(index * last / (width - 1))] for index in range(width)]
        least, greatest = min(values), max(values)
        return "".join(
            BLOCKS[int((value - least) / ((greatest - least) or 1) * (len(BLOCKS) - 1) + 0.5)]
            for value in values
        )

    def _bar_width(self) -> int:
        """Returns the width of the progress bar and of the sparkline, in characters."""
        return max(min(self._console.width - TEXT_WIDTH, BAR_WIDTH), 2)

    def _percent(self) -> str:
        """Formats the share of ``run.total_env_steps`` that is done, such as "42 %"."""
        percent = 100 * self.cluster_env_steps() / self._config.run.total_env_steps
        return f"{min(percent, 100):.0f} %"  # The last updates may exceed the budget.

    def _elapsed(self) -> str:
        """Formats the time since this display was created, such as ``0:01:23``."""
        return _duration(time.monotonic() - self._started)

    def _time_left(self) -> str:
        """Estimates the time until ``run.total_env_steps``, as "0:01:23 left", or "" if unknown.

        The text begins with "at most" if a target may end the run earlier.
        """
        left = self._config.run.total_env_steps - self.cluster_env_steps()
        rates = [
            _value(state.row, "charts/cluster_SPS")
            for state in self.states.values()
            if state.exit_code is None
        ]
        if left <= 0 or not any(rates):
            return ""
        prefix = "at most " if self._config.run.targets else ""
        return f"{prefix}{_duration(left / max(rates))} left"

    def _print_notices(self) -> None:
        """Prints one line for all nodes whose notices differ only in their numbers."""
        for texts in self._notices.values():
            first_text = next(iter(texts.values()))
            for name in texts:
                self.note(name, first_text)
        self._notices.clear()
        self._print_messages(math.inf)

    def _print_messages(self, until: float) -> None:
        """Prints all queued messages of the nodes, if the oldest arrived by the time ``until``.

        ``until`` is a value of ``time.monotonic()``. With ``math.inf``, they are always printed.
        """
        for message in self._messages.take(until):
            self._console.print(message, soft_wrap=True)

    def _print_line(self, text: str) -> None:
        """Prints ``text`` at once, without interpreting rich's markup and without wrapping it."""
        self._console.print(Text(text), soft_wrap=True)


class _Messages:
    """A queue of the nodes' lines that wait to be printed.

    If several nodes send the same line, it becomes one message with all their names.
    """

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        # A key is a line and the number of times that its nodes have sent it before. A value is
        # the time of the first arrival, and the names of the nodes.
        self._waiting: dict[tuple[str, int], tuple[float, list[str]]] = {}

    def add(self, name: str, line: str, now: float) -> None:
        """Queues a ``line`` that the node ``name`` sent at the monotonic time ``now``.

        If another node's equal line is waiting, ``name`` is added to that message instead.
        """
        line = line.removeprefix(f"{name}: ")
        times = 0
        while name in self._waiting.setdefault((line, times), (now, []))[1]:
            times += 1
        self._waiting[line, times][1].append(name)

    def take(self, until: float) -> list[Text]:
        """Empties the queue, and returns its messages as "[node names] line", oldest first.

        If the oldest arrived after the monotonic time ``until``, it keeps them all and returns [].
        """
        if not self._waiting or next(iter(self._waiting.values()))[0] > until:
            return []
        messages = []
        for (line, _), (_, names) in self._waiting.items():
            if len(names) == len(self._names) > 4:
                label = f"all {len(names)} nodes"
            else:
                label = ", ".join(name for name in self._names if name in names)
            # from_ansi drops the escape codes that would move the cursor.
            messages.append(Text(f"[{label}] ") + Text.from_ansi(line))
        self._waiting.clear()
        return messages


class _Output:
    """A stream that writes to ``output`` and ignores errors.

    A full disk or a closed pipe (``zpala launch | head``) must not end the run.
    """

    def __init__(self, output: IO[str]) -> None:
        self._output = output

    def write(self, text: str) -> int:
        """Writes ``text``, and returns its length even if the write has failed."""
        with suppress(OSError):
            self._output.write(text)
        return len(text)

    def flush(self) -> None:
        """Flushes the stream and ignores errors. After a broken pipe, later output is discarded."""
        try:
            self._output.flush()
        except BrokenPipeError:
            discard_output(self._output)
        except OSError:
            pass

    def __getattr__(self, name: str) -> Any:
        return getattr(self._output, name)


def _zpala_executable() -> str:
    """Returns how the user can call zpala: "zpala", or the script's path if it is not in PATH."""
    script = Path(sys.executable).with_name("zpala")
    if shutil.which("zpala") or not script.exists():
        return "zpala"
    if script.is_relative_to(Path.cwd()):
        script = script.relative_to(Path.cwd())
    return shlex.quote(str(script))


def _peers_text(row: dict[str, Any]) -> str:
    """Formats the number of peers that a node recently averaged with, and of live ones: "3/4".

    ``row`` has the node's newest metrics.
    """
    return f"{format_number(row, 'gossip/averaged')}/{format_number(row, 'gossip/live')}"


def _duration(seconds: float) -> str:
    """Formats a duration like ``0:01:23``."""
    return str(timedelta(seconds=round(seconds)))


def _value(row: dict[str, Any], key: str) -> float:
    """Returns ``row[key]`` as a float, or 0 if it is missing or not a finite number."""
    value = row.get(key)
    if isinstance(value, int | float) and abs(value) <= sys.float_info.max:
        return float(value)
    return 0.0
