"""Displays the output of commands: tables of results, and progress bars for slow work."""

import math
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from io import StringIO
from typing import IO, Any

from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Table

from zpala.system.stdio import own_stderr, own_stdout, print_error
from zpala.system.wait_notices import printers, reminders

WIDTH = 160  # columns of text if there is no terminal
METRICS_SHOWN = 4  # maximum number of environment metrics that get a column in a table


def in_notebook() -> bool:
    """Returns whether this is a notebook, whose streams only claim to be terminals."""
    return Console().is_jupyter


def console_for(stream: IO[str], **options: Any) -> Console:
    """Returns a Rich console for ``stream`` that interprets no markup in strings."""
    force_terminal = False if in_notebook() else None
    return Console(
        file=stream, force_jupyter=False, force_terminal=force_terminal, markup=False, emoji=False, **options
    )


def render_table(table: Table) -> str:
    """Returns ``table`` as text, as wide as the terminal, or wider if a word would be cut."""
    terminal = console_for(own_stdout())
    file = StringIO()
    console = Console(file=file, width=WIDTH, force_terminal=False, force_jupyter=False, markup=False, emoji=False)
    min_width = console.measure(table).minimum + len(table.columns)
    width = terminal.width if terminal.is_terminal else WIDTH
    console.print(table, width=max(min_width, width), crop=False)
    return "\n".join(line.rstrip() for line in file.getvalue().splitlines() if line.strip())


@contextmanager
def progress(text: str) -> Iterator[Callable[[float | str], None]]:
    """Shows a progress bar with the label ``text`` on stderr, or without a terminal a line twice a minute.

    It yields a function that takes the fraction of the work that is done, or a text with counts if that is unknown.
    """
    console = console_for(own_stderr())
    # The bars of several threads would overwrite each other.
    in_main = threading.current_thread() is threading.main_thread()
    hidden = not console.is_terminal or console.is_dumb_terminal or not in_main
    label, done = (TextColumn(field, markup=False) for field in ("{task.description}", "{task.fields[done]}"))
    columns = (label, BarColumn(24), done, TimeElapsedColumn())
    bar = Progress(*columns, console=console, transient=True, disable=hidden)
    task = bar.add_task(text, total=None, done="")

    def advance(state: float | str) -> None:
        if isinstance(state, str):
            bar.update(task, done=state)
        else:
            bar.update(task, total=1.0, completed=state, done=f"{math.floor(100 * state)} %")

    def print_line(elapsed_s: float) -> None:
        details = filter(None, [bar.tasks[0].fields["done"], f"{elapsed_s:.0f} s"])
        print_error(f"{text} ({', '.join(details)})")

    if hidden:
        with reminders(print_line):
            yield advance
        return
    printers.append(lambda notice: console.print(notice, highlight=False, soft_wrap=True))
    try:
        with bar:
            yield advance
    finally:
        printers.pop()
