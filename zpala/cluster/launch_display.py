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
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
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

from zpala.cluster.plan import is_on_machines
from zpala.cluster.reconciler import State
from zpala.config.sections import Config
from zpala.errors import FINISHED_CODES, ExitCode
from zpala.gossip.messages import EndReason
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
from zpala.runs.node_state import ProcessFacts
from zpala.system.stdio import discard_output, printable
from zpala.system.tables_and_progress import console_for, in_notebook
from zpala.system.waiting import NOTICE_INTERVAL_S, NOTICE_PREFIX, silence_limit_s

COLUMNS = ("node", "env_steps", "SPS", "averaged with", "state")
ALL_COLUMNS = (
    "node",
    "env_steps",
    "SPS",
    "return",
    "peers",
    "exchanges",
    "time waiting",
    "distance to peers",
    "state",
)
PLAIN_WIDTH = 120  # width of the summary in characters, without a terminal
# The progress bar and the sparkline have this width, or less on a terminal below 80 columns.
BAR_WIDTH = 24
TEXT_WIDTH = 56  # width of the text beside the progress bar and the sparkline
OTHER_LINES = 6  # number of lines in the live view that are not rows of nodes
MERGE_S = 1.0  # Equal messages of several nodes are merged if they arrive within this time.
NUMBER_MAX = 1e18  # A larger metric is ignored. It may come from a machine that lies.
BLOCKS = "▁▂▃▄▅▆▇█"


@dataclass(slots=True)
class ShownNode:
    """The data that the display has about one node.

    Attributes:
        row: The newest value of each of its numeric metrics.
        rows: The number of rows received from it, except outdated and repeated ones.
        phase: The ``Phase`` in the last row of its process, or "" before the first.
        reason: The reason why its training has ended, or None until then.
        is_fetched: Whether it is known to have ended, and the run directory has all its files.
        is_apart: Whether it has trained without ever meeting the other nodes.
        queue_reason: Slurm's reason why its job waits.
    """

    name: str
    state: State = State.STARTING
    row: dict[str, float] = field(default_factory=dict)
    rows: int = 0
    phase: str = ""
    reason: EndReason | None = None
    exit_code: int | None = None
    is_fetched: bool = True
    is_apart: bool = False
    queue_reason: str = ""

    @property
    def has_ended(self) -> bool:
        return self.state in (State.FINISHED, State.STOPPED, State.FAILED)

    @property
    def state_text(self) -> str:
        return f"{self.state} ({self.queue_reason})" if self.state is State.QUEUED else self.state

    def end(self, facts: ProcessFacts | None) -> None:
        """Takes the reason from its run.json, and the whole run's speed instead of the last one."""
        self.reason = facts.reason if facts and self.has_ended else None
        if self.reason is not None and self.row.get("time_s", 0) > 0:
            self.row["charts/SPS"] = self.row.get("env_steps", 0) / self.row["time_s"]


class Display:
    """Shows the progress of a run. Use it as a context manager around the run.

    Args:
        names: The names of the nodes, in the order of the table.
        output: The stream to write to. A terminal gets a table that is redrawn in place (the "live
            view"), unless it is dumb or this is not the main thread. Anything else gets plain
            lines. NO_COLOR is honoured.
        facts: Further lines for ``introduce``.
        verbose: Whether to show every column, and the nodes' INFO lines.
    """

    def __init__(
        self,
        config: Config,
        run: Path,
        names: list[str],
        output: IO[str],
        *,
        facts: Sequence[str] = (),
        verbose: bool = False,
    ) -> None:
        self.nodes = {name: ShownNode(name) for name in names}
        self._config = config
        self._run = run
        self._facts = facts
        self._verbose = verbose
        self._gossips = config.gossip.enabled and len(names) > 1
        width = None if output.isatty() and not in_notebook() else PLAIN_WIDTH
        self._console = console_for(cast(IO[str], _Output(output)), highlight=False, width=width)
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
        self._printed_at = self._started
        self._trained_at = self._started  # the last time at which nodes were only training

    def __enter__(self) -> Display:
        if self._live is not None:
            self._live.start(refresh=True)
        return self

    def __exit__(self, *exception: object) -> None:
        self._end_live_view()

    def introduce(self) -> None:
        """Prints the lines that say what the run is."""
        config = self._config
        topology = Path(config.gossip.topology).name
        gossip = f"topology {topology}" if config.gossip.enabled else "no gossip"
        nodes = "1 node learns" if len(self.nodes) == 1 else f"{len(self.nodes)} nodes learn"
        self.tell(f"{nodes} {config.environment.label} ({config.algorithm.label}, {gossip})")
        for line in (*self._facts, f"run directory {self._run}"):
            self.tell(line)

    def omit(self, lines: Iterable[str]) -> None:
        """Keeps the nodes from repeating ``lines``, which this process has printed itself."""
        for line in lines:
            self._messages.told.setdefault(line, Counter())[""] += 1

    def log(self, name: str, line: LogLine) -> None:
        """Shows a node's log line if it is a notice or above INFO, or if the display is verbose."""
        if line.text.startswith(NOTICE_PREFIX) and not self._verbose:
            if not self._notices:
                self._notices_due = max(self._notices_due, time.monotonic() + MERGE_S)
            self._notices.setdefault(re.sub(r"\d", "", line.text), {})[name] = line.text
        elif self._verbose or line.level > logging.INFO:
            # All nodes warn of the same things while they start, some much later than others.
            is_starting = not self.nodes[name].phase
            self.note(name, line.text, once=is_starting and line.level == logging.WARNING)

    def note(self, name: str, text: str, *, once: bool = False) -> None:
        """Queues ``text`` to be printed after the node's ``name``; see ``_Messages``."""
        if "FileNotFoundError" in text:
            self._file_was_missing = True
        for line in text.splitlines():
            self._messages.add(name, printable(line), time.monotonic(), once=once)

    def take_row(self, name: str, row: Mapping[str, Any], *, outdated: bool = False) -> None:
        """Updates the display with a new ``row`` of metrics from the node ``name``.

        It prints any new evaluation result. Once every running node has sent a new row, it adds a
        point to the sparkline of the return and, without a terminal, prints a progress line. An
        ``outdated`` row, which arrived together with a newer one, doesn't count towards that.
        """
        state = self.nodes[name]
        # An evaluation that ends after training repeats the time of the last row.
        repeated = "eval/return" in row and row.get("time_s") == state.row.get("time_s")
        state.row |= {
            key: value
            for key, value in row.items()
            if isinstance(value, int | float) and abs(value) < NUMBER_MAX
        }
        evaluated = int(state.row.get("eval/cluster_env_steps", 0))
        if evaluated > self._evaluated_env_steps:
            self._evaluated_env_steps = evaluated
            result = format_evaluation(state.row, self._config.run.measure.name)
            self.tell(f"evaluation at {evaluated:,} env_steps: {result}")
        if repeated or outdated:
            return
        state.phase = str(row.get("phase", "running"))
        state.rows += 1
        alive = [node for node in self._working_nodes() if not node.has_ended]
        # If one node sends nothing, the second new row of another node ends the interval.
        overtaken = state.rows > self._shown_rows[state.name] + 1
        if overtaken or all(other.rows > self._shown_rows[other.name] for other in alive):
            self._shown_rows = {name: other.rows for name, other in self.nodes.items()}
            if (value := self._mean_of_nodes("charts/cluster_return")) is not None:
                self._returns.append(value)
            if self._live is None:
                self.tell(self.line())

    def refresh(self) -> None:
        """Redraws the live view, or else counts the nodes' states while they start or end.

        It prints the nodes' messages after a short delay, which lets equal ones merge.
        """
        now = time.monotonic()
        if self._notices and now >= self._notices_due:
            self._notices_due = now + NOTICE_INTERVAL_S
            self._print_notices()
        self._print_messages(now - MERGE_S)
        states = {node.state for node in self.nodes.values()}
        if State.RUNNING in states and states.isdisjoint((State.FINISHING, State.FINISHED)):
            self._trained_at = now
        elif self._live is None and now - self._printed_at >= silence_limit_s(
            now - self._trained_at
        ):
            self.tell(f"{self._elapsed()}  {self._count_states()}")
        if self._live is not None:
            self._live.refresh()

    def line(self) -> str:
        """Returns a one-line progress report: time, env_steps, speed, return and time left.

        Counts and speeds are sums over the nodes. The gossip figures are those of the worst node.
        """
        rows = [row for row in self._newest_rows() if row] or [{}]
        parts = [
            self._elapsed(),
            f"env_steps {self.cluster_env_steps():,} ({self._percent()})",
            f"SPS {format_speed(sum(row.get('charts/SPS', 0) for row in rows))}",
            f"return {self.cluster_return()}",
        ]
        if self._gossips:
            # At first, the row of a resumed node has only its counts.
            reported = [row for row in rows if "gossip/live" in row] or rows
            worst_connected = min(
                reported,
                key=lambda row: (
                    row.get("gossip/averaged", 0) / max(row.get("gossip/live", 0), 1),
                    row.get("gossip/live", 0),
                ),
            )
            parts.append(f"peers {_peers_text(worst_connected)}")
        if queued := sum(node.state is State.QUEUED for node in self.nodes.values()):
            parts.append(f"{queued} queued")
        if left := self._time_left():
            parts.append(left)
        if self._verbose and self._gossips:
            farthest = max(rows, key=lambda row: row.get("gossip/consensus_distance", 0))
            exchanges = sum(int(row.get("gossip/exchanges", 0)) for row in rows)
            waiting = max(row.get("gossip/staleness_wait_fraction", 0) for row in rows)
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
        rows = [state.row for state in self.nodes.values()]
        sum_of_nodes = sum(int(row.get("env_steps", 0)) for row in rows)
        return max([sum_of_nodes, *(int(row.get("cluster_env_steps", 0)) for row in rows)])

    def cluster_return(self) -> str:
        """Formats the mean unscaled return of the last 100 episodes of all nodes together.

        Each node has an estimate of it, and these are averaged. It is "-" before an episode ends.
        """
        return format_return(
            self._mean_of_nodes("charts/cluster_return"),
            self._mean_of_nodes("charts/cluster_crashed_share"),
        )

    def summarise(self, status: int, stopped_by: str | None = None, last_line: str = "") -> None:
        """Prints the final table of nodes, how the run ended, and the command to run next.

        Args:
            status: The exit status of ``zpala launch``.
            stopped_by: The name of the signal that ended the run, if any.
            last_line: A line that must not be overlooked, if any.
        """
        self._end_live_view()
        self._console.print()
        self._console.print(self._table(len(self.nodes)))
        self._console.print()
        result = self._result_text(status, stopped_by)
        self.tell(f"{result} after {self._elapsed()} and {self.cluster_env_steps():,} env_steps")
        if self._mean_of_nodes("charts/cluster_return") is not None:
            line = f"return {self.cluster_return()} (last 100 episodes of all nodes)"
            self.tell(f"{line}  {self._sparkline()}".rstrip())
        best = ""
        with suppress(LookupError, TypeError, ValueError, ArithmeticError, AttributeError):
            best = describe_best(self._run, self._config.run.measure)  # A machine may have lied.
        for line in (best, f"run directory {self._run}", *self._next_steps(status, best)):
            self.tell(line)
        self.tell(last_line)

    def leave(self, last_line: str = "") -> None:
        """Tells the user that remote nodes keep training, and how to watch or stop them later."""
        self._end_live_view()
        is_fetched_later = is_on_machines(self._run)
        self.tell("the nodes continue " + ("on their machines" if is_fetched_later else "in Slurm"))
        purpose = "watch and fetch" if is_fetched_later else "watch"
        self.tell(f"{purpose}: {self._command('launch')} --resume")
        self.tell(f"state: {self._command('status')}")
        self.tell(f"stop: {self._command('stop')}")
        self.tell(last_line)

    def _next_steps(self, status: int, best: str) -> list[str]:
        resume = f"{self._command('launch')} --resume"
        if absent := self._names(node for node in self.nodes.values() if not node.is_fetched):
            problem = f"{absent} may still be running, and may have files that are not here yet"
            return [problem, f"stop: {self._command('stop')}", f"watch and fetch: {resume}"]
        # The run is over if any node has finished, even if another one was killed before.
        if status in FINISHED_CODES or State.FINISHED in [
            node.state for node in self.nodes.values()
        ]:
            lines = [f"next: {self._command('eval', 'best' if best else '')}"]
            if status == ExitCode.TARGET_MISSED:
                budget = 2 * self._config.run.total_env_steps
                lines.append(f"continue: {resume} --total-env-steps {budget}")
            return lines
        lines = []
        if status == ExitCode.ACTORS and self._file_was_missing and is_on_machines(self._run):
            lines.append("a node did not find a file. If you have it here, add --data FILE")
        if any(map(checkpoint_paths, self._run.glob("nodes/*/checkpoints"))):
            return [*lines, f"continue: {resume}"]
        count = "" if is_on_machines(self._run) else f" -n {len(self.nodes)}"
        return [*lines, f"no checkpoint yet, start again: {resume}{count}"]

    def _command(self, name: str, model: str = "") -> str:
        return f"{zpala_executable()} {name} {shlex.quote(str(self._run / model))}"

    def _end_live_view(self) -> None:
        self._print_messages(math.inf)
        if self._live is not None:
            self._live.stop()
            self._live = None

    @staticmethod
    def _names(nodes: Iterable[ShownNode]) -> str:
        return ", ".join(node.name for node in nodes)

    def _result_text(self, status: int, stopped_by: str | None) -> str:
        """Returns the phrase that says how the run ended, such as "finished: budget spent"."""
        nodes = self.nodes.values()
        if stopped_by is not None:
            return f"stopped by {stopped_by}"
        if absent := self._names(node for node in nodes if not node.is_fetched):
            return f"lost the connection to {absent}, or can't fetch its files,"
        if apart := self._names(node for node in nodes if node.is_apart):
            return f"failed: {apart} trained without reaching the other nodes,"
        target = " and ".join(map(str, self._config.run.targets))
        if status == ExitCode.TARGET_MISSED:
            return f"finished: budget spent, target {target} not reached,"
        if status != ExitCode.FINISHED:
            failed = self._names(node for node in nodes if node.exit_code == status) or "a node"
            return f"failed: {failed} ended with exit status {status}"
        reasons = {node.reason for node in nodes}
        if EndReason.STOP in reasons:
            return "finished: stopped by a callback"
        if EndReason.TARGET in reasons:
            return f"finished: target {target} reached"
        if EndReason.PATIENCE in reasons:
            return f"finished: {self._config.run.eval_patience} evaluations without a better one,"
        return "finished: budget spent"

    def _view(self) -> RenderableType:
        """Builds the terminal's progress view: a bar, a sparkline of the return, a table of nodes.

        While the nodes are starting, it is only one line that counts them.
        """
        if not any(node.rows or node.has_ended for node in self.nodes.values()):
            return Text(f"{self._elapsed()}  {self._count_states()}")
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

    def _count_states(self) -> str:
        """Returns a text such as "nodes: 3 starting, 1 unreachable"."""
        nodes = sorted(self.nodes.values(), key=lambda node: list(State).index(node.state))
        counts = Counter(node.state_text for node in nodes)
        return "nodes: " + ", ".join(f"{count} {state}" for state, count in counts.items())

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
                header, justify="left" if name in ("node", "state") else "right", min_width=width
            )
        states = list(self.nodes.values())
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
            "state": state.state_text,
        }

    def _newest_rows(self) -> list[dict[str, float]]:
        """Returns the newest metrics of each node, without failed nodes unless all have failed."""
        states = self._working_nodes()
        healthy = [state for state in states if state.state is not State.FAILED]
        # A node that has left early knows an old return, and has an old speed.
        furthest = max((state.row.get("cluster_env_steps", 0) for state in healthy), default=0)
        current = [
            state
            for state in healthy
            if not state.has_ended or state.row.get("cluster_env_steps", 0) >= 0.99 * furthest
        ]
        return [state.row for state in current or states]

    def _working_nodes(self) -> list[ShownNode]:
        """Returns the nodes that aren't queued, or all nodes if there are none."""
        nodes = list(self.nodes.values())
        return [node for node in nodes if node.state is not State.QUEUED] or nodes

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
            state.row.get("charts/cluster_SPS", 0)
            for state in self._working_nodes()
            if not state.has_ended
        ]
        if left <= 0 or max(rates, default=0) < left / 1e9:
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
            self.tell(message)

    def tell(self, text: str) -> None:
        """Prints ``text`` at once unless it is empty, without markup and control characters."""
        if text:
            self._console.print(Text(printable(text)), soft_wrap=True)
            self._printed_at = time.monotonic()


class _Messages:
    """A queue of the nodes' lines. An equal line of several nodes gets all their names."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        # A key is a line and the number of times that its nodes have sent it before. A value is
        # the time of the first arrival, and the names of the nodes.
        self._waiting: dict[tuple[str, int], tuple[float, list[str]]] = {}
        self.told: dict[str, Counter[str]] = {}  # how often each node has sent a line of ``once``

    def add(self, name: str, line: str, now: float, *, once: bool = False) -> None:
        """Queues a line. With ``once``, it drops one that only other nodes have printed before."""
        line = line.removeprefix(f"{name}: ")
        if once and len(self.told) < 10_000:
            counts = self.told.setdefault(line, Counter())
            is_repeated = counts[name] < max(counts.values(), default=0)
            counts[name] += 1
            if is_repeated and (line, 0) not in self._waiting:
                return
        times = 0
        while name in self._waiting.setdefault((line, times), (now, []))[1]:
            times += 1
        self._waiting[line, times][1].append(name)

    def take(self, until: float) -> list[str]:
        """Empties the queue if its oldest line arrived by ``until``, and returns the messages."""
        if not self._waiting or next(iter(self._waiting.values()))[0] > until:
            return []
        messages = []
        for (line, _), (_, names) in self._waiting.items():
            if len(names) == len(self._names) > 4:
                label = f"all {len(names)} nodes"
            else:
                label = ", ".join(name for name in self._names if name in names)
            messages.append(f"[{label}] {line}")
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


def zpala_executable() -> str:
    """Returns how the user can call zpala: "zpala", or the script's path if it is not in PATH."""
    script = Path(sys.executable).with_name("zpala")
    if shutil.which("zpala") or not script.exists():
        return "zpala"
    if script.is_relative_to(Path.cwd()):
        script = script.relative_to(Path.cwd())
    return shlex.quote(str(script))


def _peers_text(row: dict[str, float]) -> str:
    """Formats the number of peers that a node recently averaged with, and of live ones: "3/4".

    ``row`` has the node's newest metrics.
    """
    return f"{format_number(row, 'gossip/averaged')}/{format_number(row, 'gossip/live')}"


def _duration(seconds: float) -> str:
    """Formats a duration like ``0:01:23``."""
    return str(timedelta(seconds=round(seconds)))
