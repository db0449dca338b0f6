"""Display of ``zpala launch``: a live view on a terminal, one line per interval elsewhere, the result at the end.

Only this module writes to stdout of ``zpala launch``.
"""

from __future__ import annotations

import logging
import math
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
from zpala.runs.checkpoints import checkpoint_paths
from zpala.runs.log_file import LogLine
from zpala.runs.metrics_log import format_evaluation, format_number, format_percent, format_return
from zpala.runs.node_state import ProcessFacts, State
from zpala.system.stdio import discard_output
from zpala.system.tables_and_progress import console_for, in_notebook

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
PLAIN_WIDTH = 120  # characters of the summary without a terminal
# characters of the progress bar and of the curve; less on a terminal of less than 80 columns
PICTURE_WIDTH = 24
TEXT_WIDTH = 56  # characters beside them
OTHER_LINES = 6  # lines of the live view without the rows of nodes
MERGE_S = 1.0  # the same message of several nodes within this time becomes one
MERGE_START_S = 10.0  # as MERGE_S, while the nodes start one after the other
BLOCKS = "▁▂▃▄▅▆▇█"


@dataclass(slots=True)
class ShownNode:
    """Newest state of one node. ``row`` holds the newest value of every key of its metrics."""

    name: str
    row: dict[str, Any] = field(default_factory=dict)
    rows: int = 0
    ready: bool = False  # everything is built, it connects to its peers
    reason: EndReason | None = None  # why its training has ended
    exit_code: int | None = None
    # shown in place of its phase if its machine can't be reached, or it was never started
    absence: str = ""

    @property
    def failed(self) -> bool:
        """Whether it ended with an error. Its last row is out of date while the others continue."""
        return self.exit_code is not None and State.after_exit(self.exit_code) is State.FAILED

    def take_facts(self, facts: ProcessFacts) -> None:
        """Takes the facts of the node's process, which has ended."""
        self.reason = facts.reason
        time_s = _value(self.row, "time_s")
        if facts.reason is not None and time_s > 0:  # the last interval says little about its speed
            self.row["charts/SPS"] = _value(self.row, "env_steps") / time_s


class Display:
    """Use as a context manager around the run.

    Args:
        names: the nodes, in the order of the table.
        spaces: how observations and actions are read.
        output: a terminal gets the live view (unless it is dumb, or another thread may use it, too), anything else plain lines. NO_COLOR is
            honoured.
        verbose: show every column.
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
        self._repeated = repeated  # the same command has started this run before
        self._started = time.monotonic()
        self._live: Live | None = None
        in_main = threading.current_thread() is threading.main_thread()
        if self._console.is_terminal and not self._console.is_dumb_terminal and in_main:
            self._live = Live(
                console=self._console, auto_refresh=False, transient=True, get_renderable=self._view
            )
        self._shown_rows = dict.fromkeys(names, 0)
        self._evaluated = 0  # env_steps of the newest evaluation
        self._returns: list[float] = []  # the cluster's, one per interval
        self._messages = _Messages(names)
        self._connected = self._started
        self._connecting = ""  # the last plain line about it
        self._connecting_due = self._started + config.run.log_interval_s

    def __enter__(self) -> Display:
        settings = self._config
        gossip = (
            f"topology {Path(settings.gossip.topology).name}"
            if settings.gossip.enabled
            else "no gossip"
        )
        nodes = "1 node learns" if len(self.states) == 1 else f"{len(self.states)} nodes learn"
        self._line(f"{nodes} {settings.environment.label} ({settings.algorithm.label}, {gossip})")
        if self._spaces:
            self._line(self._spaces)
        self._line(f"run directory {self._run}")
        if self._repeated:
            self._line(
                "continuing this run; --no-resume (in Python, resume=False) starts a new one"
            )
        if self._live is not None:
            self._live.start(refresh=True)
        return self

    def __exit__(self, *exception: object) -> None:
        self._print_messages(math.inf)
        if self._live is not None:
            self._live.stop()

    def log(self, name: str, line: LogLine) -> None:
        """Takes one log line of a node. Its log file has all of them; INFO lines are shown on request."""
        if self._verbose or line.level > logging.INFO:
            self.note(name, line.text)

    def note(self, name: str, text: str) -> None:
        """Prints lines about one node, soon; the same lines of several nodes are printed once."""
        for line in text.splitlines():
            # it may be another machine's
            shown = "".join(character for character in line.expandtabs() if character.isprintable())
            self._messages.add(name, shown, time.monotonic())

    def take_row(self, name: str, row: dict[str, Any], *, outdated: bool = False) -> None:
        """Takes a row of a node's metrics, and prints the result of every evaluation.

        An interval ends once every running node has a new row. Without a terminal, a line about all nodes is printed then.
        An ``outdated`` row, whose successor has arrived with it, ends no interval.
        """
        state = self.states[name]
        # an evaluation that ended after training
        repeated = "eval/return" in row and row.get("time_s") == state.row.get("time_s")
        state.row.update(row)
        evaluated = int(_value(state.row, "eval/cluster_env_steps"))
        if evaluated > self._evaluated:
            self._evaluated = evaluated
            self._line(
                f"evaluation at {evaluated:,} env_steps: {format_evaluation(row, self._config.run.measure.name)}"
            )
        if repeated or outdated:
            return
        state.rows += 1
        alive = [state for state in self.states.values() if state.exit_code is None]
        # one node sends nothing: the others' rows do not wait for it
        overtaken = state.rows > self._shown_rows[state.name] + 1
        if overtaken or all(other.rows > self._shown_rows[other.name] for other in alive):
            self._shown_rows = {name: other.rows for name, other in self.states.items()}
            if (value := self._mean_of_nodes("charts/cluster_return")) is not None:
                self._returns.append(value)
            if self._live is None:
                self._line(self.line())

    def refresh(self) -> None:
        """Prints the messages that are due, and redraws the live view."""
        now = time.monotonic()
        connecting = self._connection()
        if connecting:
            self._connected = now
        if not connecting and now - self._connected >= MERGE_S:
            self._print_messages(now - MERGE_S)
        else:
            self._print_messages(now - MERGE_START_S)
        if self._live is not None:
            self._live.refresh()
        elif connecting and now >= self._connecting_due:
            self._connecting_due = now + self._config.run.log_interval_s
            if connecting != self._connecting:
                self._connecting = connecting
                self._line(connecting)

    def line(self) -> str:
        """All nodes in one line: sums where they make sense, else the worst value."""
        rows = [row for row in self._newest_rows() if row]
        parts = [
            self._elapsed(),
            f"env_steps {self.cluster_env_steps():,} ({self._percent()})",
            f"SPS {sum(_value(row, 'charts/SPS') for row in rows):,.0f}",
            f"return {self.cluster_return()}",
        ]
        if self._gossips:
            # a resumed node has only its counts at first
            reported = [row for row in rows if "gossip/live" in row] or rows
            least = min(
                reported,
                key=lambda row: (
                    _value(row, "gossip/averaged") / max(_value(row, "gossip/live"), 1),
                    _value(row, "gossip/live"),
                ),
            )
            parts.append(f"peers {_peers(least)}")
        if left := self._time_left():
            parts.append(left)
        if self._verbose and self._gossips:
            farthest = max(rows, key=lambda row: _value(row, "gossip/consensus_distance"))
            parts += [
                f"exchanges {sum(int(_value(row, 'gossip/exchanges')) for row in rows):,}",
                f"time waiting {100 * max(_value(row, 'gossip/gate_wait_fraction') for row in rows):.1f} %",
                f"distance to peers {format_number(farthest, 'gossip/consensus_distance', '.1e')}",
            ]
        return "  ".join(parts)

    def cluster_env_steps(self) -> int:
        """Environment steps of the cluster: the largest count of any node, at least the sum of the nodes' own."""
        rows = [state.row for state in self.states.values()]
        own = sum(int(_value(row, "env_steps")) for row in rows)
        return max([own, *(int(_value(row, "cluster_env_steps")) for row in rows)])

    def cluster_return(self) -> str:
        """Mean raw return of the cluster's last 100 episodes as the nodes know it, "-" before the first."""
        return format_return(
            self._mean_of_nodes("charts/cluster_return"),
            self._mean_of_nodes("charts/cluster_crashed_share"),
        )

    def summarise(self, status: int, *, stopped_by: str | None = None) -> None:
        """Prints the final table, the result and the next command. ``stopped_by``: the signal that ended the run."""
        self._end_live_view()
        self._console.print()
        self._console.print(self._table(len(self.states)))
        self._console.print()
        self._line(
            f"{self._result(status, stopped_by)} after {self._elapsed()} and {self.cluster_env_steps():,} env_steps"
        )
        if self._returns:
            self._line(
                f"return {self.cluster_return()} (last 100 episodes of all nodes)  {self._curve()}".rstrip()
            )
        self._line(f"run directory {self._run}")
        zpala, run = _command(), shlex.quote(str(self._run))
        if absent := self._absent_nodes():
            self._line(f"{absent} may still be running, and may have files that are not here yet")
            self._line(f"stop: {zpala} stop {run}")
            self._line(f"watch and fetch: {zpala} launch {run} --resume")
            return
        ended = {status, *(state.exit_code for state in self.states.values())}
        # also if a node was killed before
        over = not ended.isdisjoint((ExitCode.FINISHED, ExitCode.TARGET_MISSED))
        if over:
            self._line(f"next: {zpala} eval {run}")
        if status == ExitCode.TARGET_MISSED:
            self._line(
                f"continue: {zpala} launch {run} --resume --total-env-steps {2 * self._config.run.total_env_steps}"
            )
        elif not over:
            saved = any(
                checkpoint_paths(path / "checkpoints") for path in (self._run / "nodes").glob("*")
            )
            again = f"{zpala} launch {run} --resume"
            count = "" if is_on_machines(self._run) else f" -n {len(self.states)}"
            self._line(
                f"continue: {again}" if saved else f"no checkpoint yet, start again: {again}{count}"
            )

    def leave(self) -> None:
        """Prints how to return to nodes that continue without the launcher."""
        self._end_live_view()
        zpala, run = _command(), shlex.quote(str(self._run))
        self._line("the nodes continue on their machines")
        self._line(f"watch and fetch: {zpala} launch {run} --resume")
        self._line(f"state: {zpala} status {run}")
        self._line(f"stop: {zpala} stop {run}")

    def _end_live_view(self) -> None:
        self._print_messages(math.inf)
        if self._live is not None:
            self._live.stop()
            self._live = None

    def _absent_nodes(self) -> str:
        return ", ".join(
            state.name for state in self.states.values() if state.absence == NoAnswer.UNREACHABLE
        )

    def _result(self, status: int, stopped_by: str | None) -> str:
        if stopped_by is not None:
            return f"stopped by {stopped_by}"
        if absent := self._absent_nodes():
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
        patience = self._config.run.eval_patience
        return (
            f"finished: {patience} evaluations without a better one,"
            if EndReason.PATIENCE in reasons
            else "finished: budget spent"
        )

    def _view(self) -> RenderableType:
        """The live view."""
        if connecting := self._connection():
            return Text(f"{connecting} ({self._elapsed()})")
        budget = self._config.run.total_env_steps
        overview = Table.grid(padding=(0, 2))
        for _ in range(3):
            overview.add_column(no_wrap=True)
        bar = ProgressBar(
            budget,
            self.cluster_env_steps(),
            self._picture_width(),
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
            self._curve(),
            self.cluster_return() + ("" if target is None else f", target {target:g}"),
        )
        return Group("", overview, "", self._table(max(self._console.height - OTHER_LINES, 1)))

    def _connection(self) -> str:
        """The number of ready nodes, until all are ready, or some train or have ended."""
        states = self.states.values()
        ready = sum(state.ready for state in states)
        if ready == len(states) or any(
            state.rows or state.exit_code is not None for state in states
        ):
            return ""
        return (
            "starting the node"
            if len(states) == 1
            else f"connecting: {ready} of {len(states)} nodes ready"
        )

    def _table(self, rows_max: int) -> Table:
        """One row per node; the last row counts the nodes that ``rows_max`` leaves out."""
        columns = ALL_COLUMNS if self._verbose else COLUMNS
        table = Table(
            box=None,
            pad_edge=False,
            padding=(0, 1 if self._verbose else 3, 0, 0),
            header_style="bold",
        )
        for name in columns:
            # all columns fit into 80 characters
            header = name.replace(" ", "\n") if self._verbose else name
            # the table keeps its shape while numbers grow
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
        row = state.row
        peers = _peers(row) if self._gossips and "gossip/live" in row else "-"
        return {
            "node": state.name,
            "env_steps": format_number(row, "env_steps"),
            "SPS": format_number(row, "charts/SPS"),
            "return": format_return(
                row.get("charts/episodic_return"), row.get("charts/crashed_share")
            ),
            "averaged with": "-" if peers == "-" else f"{peers} peers",
            "peers": peers,
            "exchanges": format_number(row, "gossip/exchanges"),
            "time waiting": format_percent(row, "gossip/gate_wait_fraction"),
            "distance to peers": format_number(row, "gossip/consensus_distance", ".1e"),
            "phase": self._phase(state),
        }

    def _phase(self, state: ShownNode) -> str:
        if state.absence:
            return state.absence
        if state.exit_code is None:
            return str(state.row.get("phase", State.STARTING))
        return (
            f"exit {state.exit_code}" if state.failed else State.after_exit(state.exit_code).value
        )

    def _newest_rows(self) -> list[dict[str, Any]]:
        """The rows of the nodes that have not failed, or of all if there is none."""
        states = self.states.values()
        return [state.row for state in states if not state.failed] or [
            state.row for state in states
        ]

    def _mean_of_nodes(self, key: str) -> float | None:
        known = [row[key] for row in self._newest_rows() if key in row]
        return sum(known) / len(known) if known else None

    def _curve(self) -> str:
        """The cluster's return since the start, as blocks between its least and its greatest value."""
        if len(self._returns) < 2 or self._console.options.ascii_only:
            return ""
        last, width = len(self._returns) - 1, min(len(self._returns), self._picture_width())
        values = [self._returns[round(index * last / (width - 1))] for index in range(width)]
        least, greatest = min(values), max(values)
        return "".join(
            BLOCKS[int((value - least) / ((greatest - least) or 1) * (len(BLOCKS) - 1) + 0.5)]
            for value in values
        )

    def _picture_width(self) -> int:
        return max(min(self._console.width - TEXT_WIDTH, PICTURE_WIDTH), 2)

    def _percent(self) -> str:
        # the last updates may exceed it
        return (
            f"{min(100 * self.cluster_env_steps() / self._config.run.total_env_steps, 100):.0f} %"
        )

    def _elapsed(self) -> str:
        return _duration(time.monotonic() - self._started)

    def _time_left(self) -> str:
        """Until the budget is spent at the present speed; "" if that is unknown. A target may end the run earlier."""
        left = self._config.run.total_env_steps - self.cluster_env_steps()
        rates = [
            _value(state.row, "charts/cluster_SPS")
            for state in self.states.values()
            if state.exit_code is None
        ]
        if left <= 0 or not any(rates):
            return ""
        return (
            f"{'at most ' if self._config.run.targets else ''}{_duration(left / max(rates))} left"
        )

    def _print_messages(self, until: float) -> None:
        for message in self._messages.take(until):
            self._console.print(message, soft_wrap=True)

    def _line(self, text: str) -> None:
        self._console.print(Text(text), soft_wrap=True)


class _Messages:
    """Lines of the nodes that wait to be printed. The same line of several nodes is one message with their names."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        # (line, how many times its nodes printed it before)
        self._waiting: dict[tuple[str, int], tuple[float, list[str]]] = {}

    def add(self, name: str, line: str, now: float) -> None:
        line = line.removeprefix(f"{name}: ")
        times = 0
        while name in self._waiting.setdefault((line, times), (now, []))[1]:
            times += 1
        self._waiting[line, times][1].append(name)

    def take(self, until: float) -> list[Text]:
        """All messages, in order, if the first came before ``until``."""
        if not self._waiting or next(iter(self._waiting.values()))[0] > until:
            return []
        messages = []
        for (line, _), (_, names) in self._waiting.items():
            everybody = len(names) == len(self._names) > 4
            label = (
                f"all {len(names)} nodes"
                if everybody
                else ", ".join(name for name in self._names if name in names)
            )
            # without codes that move the cursor
            messages.append(Text(f"[{label}] ") + Text.from_ansi(line))
        self._waiting.clear()
        return messages


class _Output:
    """Writes to ``output`` and ignores errors, because a full disk or a closed pipe (``launch | head``) must not end the run."""

    def __init__(self, output: IO[str]) -> None:
        self._output = output

    def write(self, text: str) -> int:
        with suppress(OSError):
            self._output.write(text)
        return len(text)

    def flush(self) -> None:
        try:
            self._output.flush()
        except BrokenPipeError:
            discard_output(self._output)
        except OSError:
            pass

    def __getattr__(self, name: str) -> Any:
        return getattr(self._output, name)


def _command() -> str:
    """The command ``zpala``, with its path if the shell doesn't find it, as after ``make demo``."""
    script = Path(sys.executable).with_name("zpala")
    if shutil.which("zpala") or not script.exists():
        return "zpala"
    return shlex.quote(
        str(script.relative_to(Path.cwd()) if script.is_relative_to(Path.cwd()) else script)
    )


def _peers(row: dict[str, Any]) -> str:
    """``3/4``: distinct peers averaged with in the last 30 s, of the live ones."""
    return f"{format_number(row, 'gossip/averaged')}/{format_number(row, 'gossip/live')}"


def _duration(seconds: float) -> str:
    """``0:01:23``."""
    return str(timedelta(seconds=round(seconds)))


def _value(row: dict[str, Any], key: str) -> float:
    value = row.get(key)
    return (
        float(value) if isinstance(value, int | float) and abs(value) <= sys.float_info.max else 0.0
    )
