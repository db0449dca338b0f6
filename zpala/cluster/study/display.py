"""The display of a study.

A terminal gets a live view of the runs that train, and any other output gets a line at intervals. Both get the
nodes' messages, a line for each run that ends, and a final table.
"""

import heapq
import io
import threading
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from statistics import fmean

from rich.console import Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from zpala.cluster.launch import Launcher
from zpala.cluster.launch_display import BAR_WIDTH, OTHER_LINES, RunProgressDisplay, can_be_live, progress_console
from zpala.cluster.status import node_table, state_text
from zpala.cluster.study.folder import env_label
from zpala.runs.progress import DisplayState, Progress, format_speed, progress_of, read_progress
from zpala.system.stdio import own_stdout, printable

REDRAW_S = 0.5
LINE_INTERVAL_S = 30.0  # Without a terminal, a line is printed this often.
TABLE_INTERVAL_S = 300.0  # and the table of the runs that train
READ_INTERVAL_S = 10.0  # The files of the runs that wait in Slurm or train there are read this often.
UNSTARTED_ROWS = 100  # A table with thousands of rows takes seconds to draw.
SUBMITTED = "submitted"  # the state of a run on Slurm while the launcher watches another one
_ENDED = (DisplayState.FINISHED, DisplayState.STOPPED, DisplayState.FAILED)


@dataclass(slots=True, eq=False)
class PlannedRun:
    """One run of the current command, and its state."""

    variant: str
    seed: int
    launcher: Launcher  # The seeds of one variant and environment share it.
    directory: Path | None  # In a study without a folder, a new run gets it when it starts.
    nodes: int = 0
    state: str = DisplayState.NOT_STARTED
    status: int = 0  # the exit status
    result: str = ""  # a phrase that says how it ended
    progress: Progress = progress_of([])  # noqa: RUF009 - it is immutable
    duration_s: float | None = None  # the estimated time for its whole budget

    @property
    def env(self) -> str:
        return env_label(self.launcher.config.environment.id)

    @property
    def is_active(self) -> bool:
        return self.state not in (DisplayState.NOT_STARTED, *_ENDED)

    def read_progress(self) -> None:
        if self.directory is not None:
            self.progress = read_progress(self.directory, self.launcher.config.run.total_env_steps)


class StudyDisplay:
    """Shows the progress of ``runs``. Any thread may print, but only the one that has created the display draws."""

    def __init__(self, runs: Sequence[PlannedRun], *, verbose: bool) -> None:
        self._runs = runs
        self._verbose = verbose
        self._console = progress_console(own_stdout())
        self._live = Live(console=self._console, auto_refresh=False, transient=True)
        self._is_live = can_be_live(self._console)
        self._thread = threading.current_thread()
        self._has_variants = len({run.variant for run in runs}) > 1
        self._has_envs = len({run.env for run in runs}) > 1
        self._started = self._drawn_at = self._table_printed_at = self._read_at = time.monotonic()

    def tell(self, *texts: str) -> None:
        for text in filter(None, texts):
            self._console.print(Text(printable(text)), soft_wrap=True)

    def label(self, run: PlannedRun, *, with_seed: bool = True) -> str:
        """Returns a name such as "baseline, Pong, seed 1", without the parts that all runs share."""
        parts = [run.variant] if self._has_variants else []
        if self._has_envs:
            parts.append(run.env)
        if with_seed:
            parts.append(f"seed {run.seed}")
        return ", ".join(parts)

    def open_run(self, run: PlannedRun, directory: Path, names: list[str]) -> RunProgressDisplay:
        """Returns the display for the launcher of ``run``, which has the nodes ``names`` in ``directory``."""
        run.directory = directory
        return _RunDisplay(self, run, directory, names, verbose=self._verbose)

    def show_end(self, run: PlannedRun) -> None:
        run.read_progress()
        parts = [run.result or run.state, f"{run.progress.env_steps:,} env_steps", run.progress.describe_return()]
        if run.state == DisplayState.FAILED and run.directory and (run.directory / "nodes").exists():
            parts.append(f"logs in {run.directory / 'nodes'}")
        self.tell(f"{self.label(run)}: {'; '.join(filter(None, parts))}")

    def refresh(self) -> None:
        now = time.monotonic()
        interval_s = REDRAW_S if self._is_live else LINE_INTERVAL_S
        if threading.current_thread() is not self._thread or now < self._drawn_at + interval_s:
            return
        self._drawn_at = now
        if now >= self._read_at + READ_INTERVAL_S:
            self._read_at = now
            for run in self._runs:
                if run.state == SUBMITTED:
                    run.read_progress()
        active = [run for run in self._runs if run.is_active]
        if self._is_live:
            self._live.start()
            self._live.update(self._view(active), refresh=True)
            return
        self.tell(self._line())
        if now >= self._table_printed_at + TABLE_INTERVAL_S:
            self._table_printed_at = now
            self._console.print(self._table(active))

    def pause(self) -> None:
        """Removes the live view until the next ``refresh``."""
        if self._live.is_started:
            self._live.stop()

    def show_runs(self) -> None:
        self.pause()
        unstarted = [run for run in self._runs if run.state == DisplayState.NOT_STARTED and not run.progress.env_steps]
        hidden = set(unstarted[UNSTARTED_ROWS:])
        more = [f"and {len(hidden):,} more run(s) that have not started"] if hidden else []
        self._console.print(Group("", self._table([run for run in self._runs if run not in hidden]), *more, ""))

    def summarise(self) -> None:
        self.show_runs()
        self.tell(f"{self._count_states()} after {_duration(time.monotonic() - self._started)}")

    def _line(self) -> str:
        parts = [_duration(time.monotonic() - self._started), f"{100 * self._fraction():.0f} %", self._count_states()]
        if (left_s := time_left_s(self._runs)) is not None:
            has_targets = any(run.launcher.config.run.targets for run in self._runs)
            parts.append(f"{'at most' if has_targets else 'about'} {_duration(left_s)} left")
        return "  ".join(parts)

    def _fraction(self) -> float:
        return fmean(
            1.0 if run.state in (DisplayState.FINISHED, DisplayState.FAILED) else run.progress.fraction
            for run in self._runs
        )

    def _count_states(self) -> str:
        counts = Counter(run.state for run in self._runs)
        return "runs: " + ", ".join(f"{count} {state}" for state, count in counts.items())

    def _view(self, active: Sequence[PlannedRun]) -> RenderableType:
        overview = Table.grid(padding=(0, 2))
        bar = ProgressBar(1, self._fraction(), BAR_WIDTH // 2, complete_style="cyan", finished_style="cyan")
        overview.add_row(bar, Text(self._line()))
        rows_max = max(self._console.height - OTHER_LINES, 1)
        more = [f"{len(active) - rows_max} more"] if len(active) > rows_max else []
        return Group("", overview, "", self._table(active[:rows_max]), *more)

    def _table(self, runs: Sequence[PlannedRun]) -> Table:
        has_own_nodes = len({run.nodes for run in self._runs}) > 1
        return node_table(
            [
                {
                    "variant": run.variant if self._has_variants else "",
                    "env": run.env if self._has_envs else "",
                    "seed": str(run.seed),
                    "nodes": str(run.nodes) if has_own_nodes else "",
                    "env_steps": f"{run.progress.env_steps:,}" if run.progress.env_steps else "-",
                    "budget": f"{100 * run.progress.fraction:.0f} %" if run.is_active else "",
                    "SPS": format_speed(run.progress.sps),
                    "training return": run.progress.return_text,
                    "state": run.state,
                }
                for run in runs
            ]
        )


class _RunDisplay(RunProgressDisplay):
    """Passes the messages and the progress of one run to the study's display, and prints nothing itself."""

    def __init__(self, study: StudyDisplay, run: PlannedRun, directory: Path, names: list[str], verbose: bool) -> None:
        super().__init__(run.launcher.config, directory, names, io.StringIO(), verbose=verbose)
        self._study = study
        self._planned = run

    def tell(self, *texts: str) -> None:
        self._study.tell(*(f"{self._study.label(self._planned)}: {text}" for text in texts if text))

    def introduce(self) -> None:
        pass

    def line(self) -> str:
        return ""

    def refresh(self) -> None:
        self.tell(*self._messages.take_due(time.monotonic()))
        run = self._planned
        run.progress = progress = self.progress()
        if progress.seconds_left is not None and progress.fraction < 1:
            run.duration_s = progress.seconds_left / (1 - progress.fraction)
        nodes = [node for node in self.nodes.values() if not node.has_ended]
        if any(node.state is DisplayState.RUNNING for node in nodes):
            run.state = DisplayState.RUNNING
        elif nodes and nodes[0].state is not DisplayState.NOT_STARTED:
            run.state = state_text(nodes[0].state, nodes[0].queue_reason)
        self._study.refresh()

    def summarise(self, status: int, stopped_by: str | None = None, last_line: str = "") -> None:
        self._end_live_view()
        self.tell(*(node.evidence for node in self.nodes.values()), last_line)
        self._planned.result = self._result_text(status, stopped_by).rstrip(",")

    def leave(self, last_line: str = "") -> None:
        self._end_live_view()
        self.tell(last_line)
        self._planned.state = SUBMITTED


def time_left_s(runs: Sequence[PlannedRun]) -> float | None:
    """Estimates when the last run ends, if each waiting run starts when an active one ends. None means unknown."""
    measured = [(run.variant, run.duration_s) for run in runs if run.duration_s is not None]
    if not measured:
        return None
    typical_s = fmean(duration_s for _, duration_s in measured)
    by_variant = {
        name: fmean(duration_s for variant, duration_s in measured if variant == name) for name in dict(measured)
    }

    def left_s(run: PlannedRun) -> float:
        return (1 - run.progress.fraction) * (run.duration_s or by_variant.get(run.variant, typical_s))

    ends = sorted(left_s(run) for run in runs if run.is_active) or [0.0]
    for run in runs:
        if run.state == DisplayState.NOT_STARTED:
            heapq.heapreplace(ends, ends[0] + left_s(run))
    return max(ends)


def _duration(seconds: float) -> str:
    return str(timedelta(seconds=round(seconds)))
