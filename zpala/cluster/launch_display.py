"""The display of ``zpala launch``.

A terminal gets a live view, and any other output gets one line per log interval. Both get a summary
at the end. A study has its own display; see ``zpala.cluster.study``.
"""

import logging
import math
import re
import shlex
import threading
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import IO, Any, cast

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Column, Table
from rich.text import Text

from zpala.cluster.plan import is_on_machines
from zpala.cluster.status import node_table, state_text
from zpala.config.budgets import describe_budget, doubled_budget
from zpala.config.sections import Config
from zpala.errors import FINISHED_CODES, ExitCode
from zpala.gossip.messages import EndReason
from zpala.gossip.phases import Phase
from zpala.node.reporting.evaluation import describe_best
from zpala.node.reporting.metrics import FIRST_INTERVAL_S
from zpala.node.reporting.next_commands import describe_next_commands, zpala_executable
from zpala.results.final_evaluation import describe_final_agent
from zpala.runs.checkpoints import checkpoint_paths
from zpala.runs.directory import LaunchMethod, node_path, read_facts
from zpala.runs.log_file import LogLine
from zpala.runs.log_tailing import last_row
from zpala.runs.metrics_log import EVAL, format_evaluation, format_return, numbers_of
from zpala.runs.process_status import ProcessStatus
from zpala.runs.progress import DisplayState, NodeMetrics, Progress, format_speed, progress_of
from zpala.system.logging_setup import Topic
from zpala.system.stdio import discard_output, printable
from zpala.system.tables_and_progress import console_for, in_notebook
from zpala.system.wait_notices import FIRST_NOTICE_S, NOTICE_INTERVAL_S

CONTROLLER_RETURNS = ("controller/return", "controller/eval/return")
PLAIN_WIDTH = 120  # width of the summary in characters, without a terminal
# The progress bar and the sparkline have this width, or less on a terminal that is too narrow.
BAR_WIDTH = 24
TEXT_WIDTH = 65  # width of the text beside the progress bar and the sparkline
OTHER_LINES = 6  # number of lines in the live view that are not rows of nodes
MERGE_S = 1.0  # Equal messages of several nodes are merged if they arrive within this time.
LATE_ROW_S = 5.0  # A row may arrive this much later than usual, or half an interval if that is longer.
BLOCKS = "▁▂▃▄▅▆▇█"


@dataclass(slots=True)
class NodeRow:
    """One node's row in the progress table of ``zpala launch``: its state and its newest metrics."""

    name: str
    state: DisplayState = DisplayState.STARTING
    queue_reason: str = ""
    row: dict[str, float] = field(default_factory=dict)  # the newest value of each metric
    new_rows: int = 0  # number of metrics rows received in the current log interval
    phase: str = ""  # the ``Phase`` in the last row of its process, or "" before the first
    row_at: float = math.inf  # the time at which its last row arrived
    overdue_at: float = math.inf  # If no row arrives until then, its last row says nothing about its speed.
    exit_code: int | None = None
    reason: EndReason | None = None
    is_fetched: bool = True
    is_apart: bool = False
    evidence: str = ""  # see ``ProcessStatus``

    @property
    def has_ended(self) -> bool:
        return self.state in (DisplayState.FINISHED, DisplayState.STOPPED, DisplayState.FAILED)

    @property
    def is_active(self) -> bool:
        return not self.has_ended and self.state is not DisplayState.QUEUED

    @property
    def silent_s(self) -> float:
        """The seconds since an active node's last row if the next one is overdue, and otherwise 0."""
        now = time.monotonic()
        return now - self.row_at if self.is_active and now > self.overdue_at else 0.0

    @property
    def metrics(self) -> NodeMetrics:
        """The node's row. An active node counts as running while its current process sends rows on time."""
        state = self.state
        if self.silent_s:
            state = DisplayState.UNREACHABLE
        elif self.is_active and self.phase:
            state = DisplayState.RUNNING
        return NodeMetrics(self.row, state, is_plausible=not self.evidence)

    def expect_next_row(self, interval_s: float) -> None:
        """Records that a row has arrived. A slow update or file system may delay each row by more than the interval."""
        now = time.monotonic()
        interval_s = max(interval_s, now - self.row_at)
        self.row_at = now
        self.overdue_at = now + interval_s + max(interval_s / 2, LATE_ROW_S)

    def end(self, facts: ProcessStatus | None) -> None:
        """Reads why the node ended from its run.json (``facts``)."""
        self.reason = facts.reason if facts and self.has_ended else None
        self.evidence = printable(facts.evidence) if facts and self.has_ended else ""


class RunProgressDisplay:
    """Shows the progress of a run. Use it as a context manager around the run.

    ``facts`` are extra lines that ``introduce`` prints at the start. With ``verbose``, the display shows every column,
    and the nodes' INFO log lines.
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
        self.nodes = {name: NodeRow(name) for name in names}
        self._config = config
        self._run = run
        self._facts = facts
        self._verbose = verbose
        self._gossips = config.gossip.enabled and len(names) > 1
        self._console = progress_console(output)
        self._started = time.monotonic()
        self._live: Live | None = None
        if can_be_live(self._console):
            self._live = Live(console=self._console, auto_refresh=False, transient=True, get_renderable=self._view)
        self._evaluated_env_steps = 0  # env_steps of the newest evaluation
        self._has_shown_controller = False
        self._returns: list[float] = []  # the cluster's return after each interval
        self._messages = _Messages(names)
        self._file_was_missing = False  # whether a node has logged a FileNotFoundError
        self._printed_at = self._started
        self._printed_time_s = -math.inf  # the nodes' training time in the last line of progress
        self._last_printed: object = None  # the progress or states printed last, to detect repetitions

    def __enter__(self) -> RunProgressDisplay:
        for node in self.nodes.values():  # A resumed node shows its last metrics until it logs again.
            row = last_row(node_path(self._run, node.name))
            self.take_row(node.name, {key: row[key] for key in row if not key.startswith(EVAL)}, outdated=True)
        if self._live is not None:
            self._live.start(refresh=True)
        return self

    def __exit__(self, *exception: object) -> None:
        self._end_live_view()

    def tell(self, *texts: str) -> None:
        """Prints the non-empty ``texts`` immediately, without markup and control characters."""
        for text in filter(None, texts):
            self._console.print(Text(printable(text)), soft_wrap=True)
            self._printed_at = time.monotonic()

    def introduce(self) -> None:
        config = self._config
        topology = Path(config.gossip.topology).name
        gossip = f"topology {topology}" if config.gossip.enabled else "no gossip"
        nodes = "1 node learns" if len(self.nodes) == 1 else f"{len(self.nodes)} nodes learn"
        method = config.algorithm.label if len(self.nodes) == 1 else f"{config.algorithm.label}, {gossip}"
        budget = describe_budget(config.run.budget)
        self.tell(
            f"{nodes} {config.environment.label} ({method}) for {budget}", *self._facts, f"run directory {self._run}"
        )

    # ---- messages of the nodes -------------------------------------------------------------------

    def omit(self, lines: Iterable[str]) -> None:
        """Suppresses the nodes' repetitions of ``lines``, which this process has already printed."""
        for line in lines:
            self._messages.told.setdefault(line, Counter())[""] += 1

    def log(self, name: str, line: LogLine) -> None:
        """Shows a node's log line if it reports a long wait or a plan, or is above INFO. ``verbose`` shows all."""
        if line.topic is Topic.WAIT and not self._verbose:
            self._messages.add_notice(name, line.text)
        elif line.topic is Topic.PLAN:
            self.note(name, line.text, once=True)
        elif self._verbose or line.level > logging.INFO:
            # All nodes warn of the same things while they start, some much later than others.
            is_starting = not self.nodes[name].phase
            self.note(name, line.text, once=is_starting and line.level == logging.WARNING)

    def note(self, name: str, text: str, *, once: bool = False) -> None:
        """Queues ``text`` for printing, prefixed with the node's ``name``. ``once`` drops other nodes' repetitions."""
        if "FileNotFoundError" in text:
            self._file_was_missing = True
        for line in text.splitlines():
            self._messages.add(name, printable(line), once=once)

    # ---- progress --------------------------------------------------------------------------------

    def take_row(self, name: str, row: Mapping[str, Any], *, outdated: bool = False) -> None:
        """Records a node's new ``row`` of metrics, and prints any new evaluation.

        The run's progress is summarised each time that every active node has sent a new row. An ``outdated`` row, which
        arrived together with a newer one, doesn't count as new.
        """
        node = self.nodes[name]
        # An evaluation that ends after training repeats the time of the last row.
        repeated = row.keys() & {"eval/return", *CONTROLLER_RETURNS} and row.get("time_s") == node.row.get("time_s")
        node.row |= numbers_of(row)
        if not self._gossips:
            node.row.pop("gossip/live", None)
        baselines = [row[key] for key in CONTROLLER_RETURNS if key in row]
        if baselines and not (self._has_shown_controller or outdated):
            self._has_shown_controller = True
            self.tell(f"the controller has the evaluation return {format_return(baselines[0])}")
        evaluated = int(node.row.get("eval/cluster_env_steps", 0))
        if evaluated > self._evaluated_env_steps:
            self._evaluated_env_steps = evaluated
            result = format_evaluation(node.row, self._config.run.measure.name)
            self.tell(f"evaluation at {evaluated:,} env_steps: {result}")
        if repeated or outdated:
            return
        node.phase = str(row.get("phase", "running"))
        absent = str(row.get("gossip/absent", "")).split(", ")
        for rank, other in enumerate(self.nodes.values()):
            # A node that only its peers can't reach still sends rows.
            if str(rank) in absent and other.row_at <= node.row_at < math.inf:
                other.overdue_at = -math.inf
        node.expect_next_row(self._config.run.log_interval_s)
        node.new_rows += 1
        is_complete = all(other.new_rows for other in self.nodes.values() if other.is_active)
        if is_complete or node.new_rows > 1:  # A straggler must not block the display.
            self._end_interval()

    def _end_interval(self) -> None:
        for node in self.nodes.values():
            node.new_rows = 0
        progress = self.progress()
        if progress.training_return is not None:
            self._returns.append(progress.training_return)
        summary = (progress.env_steps, progress.peers)
        trained_s = max(node.row.get("time_s", 0.0) for node in self.nodes.values())
        # A short run logs many rows per second, for its curve.
        is_too_soon = 0 < trained_s - self._printed_time_s < min(self._config.run.log_interval_s, FIRST_INTERVAL_S) / 2
        is_last = progress.fraction == 1 or all(node.phase != Phase.RUNNING for node in self.nodes.values())
        if self._live is None and summary != self._last_printed and (is_last or not is_too_soon):
            self._last_printed = summary
            self._printed_time_s = trained_s
            self.tell(self.line())

    def refresh(self) -> None:
        """Prints the nodes' buffered messages that are due, and redraws the live progress view on the terminal.

        Without a terminal, it periodically prints the number of nodes in each state while they start or end.
        """
        now = time.monotonic()
        self.tell(*self._messages.take_due(now))
        states = {node.state for node in self.nodes.values()}
        is_training = DisplayState.RUNNING in states and states.isdisjoint(
            (DisplayState.FINISHING, DisplayState.FINISHED)
        )
        pause_s = NOTICE_INTERVAL_S if states == self._last_printed else FIRST_NOTICE_S
        if self._live is not None:
            self._live.refresh()
        elif not is_training and now - self._printed_at >= pause_s:
            self._last_printed = states
            self.tell(self._count_states())

    def progress(self) -> Progress:
        return progress_of([node.metrics for node in self.nodes.values()], self._config.run.total_env_steps)

    def line(self) -> str:
        """Returns the progress of the whole run in one line."""
        progress = self.progress()
        env_steps = f"env_steps {progress.env_steps:,} ({100 * progress.fraction:.0f} %)"
        parts = [self._elapsed(), env_steps, progress.line(verbose=self._verbose and self._gossips)]
        if queued := sum(node.state is DisplayState.QUEUED for node in self.nodes.values()):
            parts.append(f"{queued} queued")
        return "  ".join([*parts, self._time_left(progress)]).rstrip()

    def _elapsed(self) -> str:
        return _duration(time.monotonic() - self._started)

    def _time_left(self, progress: Progress) -> str:
        if progress.seconds_left is None:
            return ""
        prefix = "at most " if self._config.run.targets else ""
        return f"{prefix}{_duration(progress.seconds_left)} left"

    def _count_states(self) -> str:
        """Returns a line such as "0:00:04  nodes: 3 starting, 1 unreachable"."""
        nodes = sorted(self.nodes.values(), key=lambda node: list(DisplayState).index(node.state))
        counts = Counter(state_text(node.state, node.queue_reason) for node in nodes)
        states = ", ".join(f"{count} {state}" for state, count in counts.items())
        return f"{self._elapsed()}  nodes: {states}"

    def _view(self) -> RenderableType:
        """Builds the terminal's live progress view, which is only one line while the nodes are starting."""
        if not any(node.phase or node.has_ended for node in self.nodes.values()):
            return Text(self._count_states())
        progress = self.progress()
        bar = ProgressBar(1, progress.fraction, self._bar_width(), complete_style="cyan", finished_style="cyan")
        spent = f"{100 * progress.fraction:.0f} % of {describe_budget(self._config.run.budget)}"
        if left := self._time_left(progress):
            spent += f", {left}"
        result = progress.return_text
        if (target := self._config.run.target_return) is not None:
            result += f", target {target:g}"
        overview = Table.grid(*(Column(no_wrap=True) for _ in range(3)), padding=(0, 2))
        overview.add_row("budget", bar, spent)
        overview.add_row("training return", self._sparkline(), result)
        rows_max = max(self._console.height - OTHER_LINES, 1)
        return Group("", overview, "", self._table(rows_max))

    def _table(self, rows_max: int) -> Table:
        """Builds the table with a row per node. Beyond ``rows_max`` rows, it ends with "N more"."""
        rows = [self._cells(node) for node in self.nodes.values()]
        if len(rows) > rows_max:
            rows[rows_max - 1 :] = [{"node": f"{len(rows) - rows_max + 1} more"}]
        return node_table(rows)

    def _cells(self, node: NodeRow) -> dict[str, str]:
        progress = progress_of([node.metrics])
        cells = {
            "node": node.name,
            "env_steps": f"{progress.own_env_steps:,}",
            **progress.texts(verbose=self._verbose),
            "state": state_text(node.state, node.queue_reason),
        }
        if node.reason is not None and node.row.get("time_s", 0) > 0:  # The final table has the mean speed.
            cells["SPS"] = format_speed(progress.own_env_steps / node.row["time_s"])
        if node.phase and (silent_s := node.silent_s):
            cells["state"] = state_text(node.state, f"no metrics for {silent_s:.0f} s")
        del cells["training return"]  # It is the same for all nodes, and is shown beside the table.
        return cells

    def _sparkline(self) -> str:
        """Returns a sparkline of the cluster's training return over time, scaled from its minimum to its maximum."""
        if len(self._returns) < 2 or self._console.options.ascii_only:
            return ""
        last = len(self._returns) - 1
        width = min(len(self._returns), self._bar_width())
        values = [self._returns[round(index * last / (width - 1))] for index in range(width)]
        least, greatest = min(values), max(values)
        return "".join(
            BLOCKS[int((value - least) / ((greatest - least) or 1) * (len(BLOCKS) - 1) + 0.5)] for value in values
        )

    def _bar_width(self) -> int:
        return max(min(self._console.width - TEXT_WIDTH, BAR_WIDTH), 2)

    # ---- the end ---------------------------------------------------------------------------------

    def summarise(self, status: int, stopped_by: str | None = None, last_line: str = "") -> None:
        """Prints the final table, how the run ended, and the command to run next.

        ``status`` is the launcher's exit status, and ``stopped_by`` names a signal.
        """
        self._end_live_view()
        self._console.print(Group("", self._table(len(self.nodes)), ""))
        result = self._result_text(status, stopped_by)
        progress = self.progress()
        self.tell(f"{result} after {self._elapsed()} and {progress.env_steps:,} env_steps")
        self.tell(*(node.evidence for node in self.nodes.values()))
        best: list[str] = []
        with suppress(LookupError, TypeError, ValueError, ArithmeticError, AttributeError):
            best = describe_best(self._run, self._config.run, self._command)  # The fetched files are untrusted.
        if not best and (line := progress.describe_return()):
            self.tell(f"{line}  {self._sparkline()}")
            self.tell(*(self._evaluate(status, progress) or progress.describe_lag()).splitlines())
        self.tell(*best, f"run directory {self._run}", *self._next_steps(status, bool(best)), last_line)

    def _evaluate(self, status: int, progress: Progress) -> str:
        """Returns the final agent's result if this machine has trained it, and can evaluate it quickly."""
        if status not in FINISHED_CODES or read_facts(self._run).launcher is not LaunchMethod.LOCAL:
            return ""
        return describe_final_agent(self._run, time.monotonic() - self._started, progress.episode_length or 0.0)

    def leave(self, last_line: str = "") -> None:
        """Tells the user that remote nodes keep training, and how to watch or stop them later."""
        self._end_live_view()
        is_fetched_later = is_on_machines(self._run)
        self.tell("the nodes continue " + ("on their machines" if is_fetched_later else "in Slurm"))
        purpose = "watch and fetch" if is_fetched_later else "watch"
        self.tell(f"{purpose}: {self._command('launch')} --resume")
        self.tell(f"state: {self._command('status')}", f"stop: {self._command('stop')}", last_line)

    def _next_steps(self, status: int, has_best: bool) -> list[str]:
        nodes = self.nodes.values()
        resume = f"{self._command('launch')} --resume"
        if absent := _names(node for node in nodes if not node.is_fetched):
            problem = f"{absent} may still be running, and may have files that are not here yet"
            return [problem, f"stop: {self._command('stop')}", f"watch and fetch: {resume}"]
        # The run is over if any node has finished, even if another one was killed before.
        if status in FINISHED_CODES or any(node.state is DisplayState.FINISHED for node in nodes):
            lines = describe_next_commands(zpala_executable(), self._config, self._run, has_best=has_best)
            if status == ExitCode.TARGET_MISSED:
                lines.append(f"continue: {resume} {doubled_budget(self._config.run.budget)}")
            return lines
        lines = []
        if status == ExitCode.ENVIRONMENT and self._file_was_missing and is_on_machines(self._run):
            lines.append("a node did not find a file. If you have it here, add --data FILE")
        if any(map(checkpoint_paths, self._run.glob("nodes/*/checkpoints"))):
            return [*lines, f"continue: {resume}"]
        count = "" if is_on_machines(self._run) else f" -n {len(nodes)}"
        return [*lines, f"no checkpoint yet, start again: {resume}{count}"]

    def _command(self, name: str, model: str = "") -> str:
        return f"{zpala_executable()} {name} {shlex.quote(str(self._run / model))}"

    def _end_live_view(self) -> None:
        self.tell(*self._messages.take_lines())
        if self._live is not None:
            self._live.stop()
            self._live = None

    def _result_text(self, status: int, stopped_by: str | None) -> str:
        """Returns the phrase that says how the run ended, such as "finished: budget spent"."""
        nodes = self.nodes.values()
        if stopped_by is not None:
            return f"stopped by {stopped_by}"
        if absent := _names(node for node in nodes if not node.is_fetched):
            return f"lost the connection to {absent}, or can't fetch its files,"
        if apart := _names(node for node in nodes if node.is_apart):
            return f"failed: {apart} trained without reaching the other nodes,"
        target = " and ".join(map(str, self._config.run.targets))
        if status == ExitCode.TARGET_MISSED:
            return f"finished: budget spent, target {target} not reached,"
        if status != ExitCode.FINISHED:
            failed = _names(node for node in nodes if node.exit_code == status) or "a node"
            return f"failed: {failed} ended with exit status {status}"
        reasons = {node.reason for node in nodes}
        if EndReason.STOP in reasons:
            return "finished: stopped by a callback"
        if EndReason.TARGET in reasons:
            return f"finished: target {target} reached"
        if EndReason.PATIENCE in reasons:
            return f"finished: {self._config.run.eval_patience} evaluations without a better one,"
        return "finished: budget spent"


def progress_console(output: IO[str]) -> Console:
    """Returns a console for ``output`` that never raises, and has a fixed width unless it is a terminal."""
    width = None if output.isatty() and not in_notebook() else PLAIN_WIDTH
    return console_for(cast(IO[str], _Output(output)), highlight=False, width=width)


def can_be_live(console: Console) -> bool:
    in_main = threading.current_thread() is threading.main_thread()
    return console.is_terminal and not console.is_dumb_terminal and in_main


class _Messages:
    """Buffers the nodes' lines briefly, so that a line that several nodes send is printed once."""

    def __init__(self, names: Sequence[str]) -> None:
        self.told: dict[str, Counter[str]] = {}  # for each line added with ``once``, how often each node sent it
        self._names = names
        # The senders of each queued line. The key is the line and its repetition index per sender.
        self._lines: dict[tuple[str, int], set[str]] = {}
        self._lines_due = 0.0
        # The first text and the senders of each notice, keyed by its text without digits.
        self._notices: dict[str, tuple[str, set[str]]] = {}
        self._notices_due = 0.0

    def add(self, name: str, line: str, *, once: bool = False) -> None:
        """Queues a line of the node ``name``. With ``once``, it is dropped if it was printed for other nodes before."""
        line = line.removeprefix(f"{name}: ")
        if once and len(self.told) < 10_000:
            counts = self.told.setdefault(line, Counter())
            is_repeated = counts[name] < max(counts.values(), default=0)
            counts[name] += 1
            if is_repeated and (line, 0) not in self._lines:
                return
        if not self._lines:
            self._lines_due = time.monotonic() + MERGE_S
        times = 0
        while name in self._lines.setdefault((line, times), set()):
            times += 1
        self._lines[line, times].add(name)

    def add_notice(self, name: str, text: str) -> None:
        """Queues a node's "waiting for ..." notice. Notices are printed at most once per ``NOTICE_INTERVAL_S``."""
        if not self._notices:
            self._notices_due = max(self._notices_due, time.monotonic() + MERGE_S)
        _, senders = self._notices.setdefault(re.sub(r"\d", "", text), (text, set()))
        senders.add(name)

    def take_due(self, now: float) -> list[str]:
        messages = self.take_lines() if now >= self._lines_due else []
        if self._notices and now >= self._notices_due:
            messages += [self._labelled(text, names) for text, names in self._notices.values()]
            self._notices.clear()
            self._notices_due = now + NOTICE_INTERVAL_S
        return messages

    def take_lines(self) -> list[str]:
        messages = [self._labelled(line, names) for (line, _), names in self._lines.items()]
        self._lines.clear()
        return messages

    def _labelled(self, text: str, senders: set[str]) -> str:
        if len(senders) == len(self._names) > 4:
            return f"[all {len(senders)} nodes] {text}"
        return f"[{', '.join(name for name in self._names if name in senders)}] {text}"


class _Output:
    """A stream that ignores errors, so that a full disk or a closed pipe doesn't end the run."""

    def __init__(self, output: IO[str]) -> None:
        self._output = output

    def write(self, text: str) -> int:
        encoding = getattr(self._output, "encoding", None) or "utf-8"
        with suppress(OSError):
            self._output.write(text.encode(encoding, "backslashreplace").decode(encoding))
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


def _names(nodes: Iterable[NodeRow]) -> str:
    return ", ".join(node.name for node in nodes)


def _duration(seconds: float) -> str:
    return str(timedelta(seconds=round(seconds)))
