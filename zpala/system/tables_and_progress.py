"""Output of commands: tables of results, and the progress of what takes more than a few seconds."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from io import StringIO
from typing import IO, Any

from rich.console import Console
from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn
from rich.table import Table

from zpala.system.stdio import own_stderr, own_stdout

WIDTH = 160  # without a terminal
METRICS_SHOWN = 4  # metrics of the environment that a table has columns for


def in_notebook() -> bool:
    """Whether the program is a notebook. It can't move the cursor, although its streams call themselves terminals."""
    return Console().is_jupyter


def console_for(stream: IO[str], **options: Any) -> Console:
    """A console that writes to ``stream``, without colours and live views in a notebook. It prints strings as they are."""
    force_terminal = False if in_notebook() else None
    return Console(
        file=stream,
        force_jupyter=False,
        force_terminal=force_terminal,
        markup=False,
        emoji=False,
        **options,
    )


def text_of(table: Table) -> str:
    """``table`` as wide as the terminal, but so wide that no word or number is cut."""
    terminal = console_for(own_stdout())
    file = StringIO()
    console = Console(
        file=file, width=WIDTH, force_terminal=False, force_jupyter=False, markup=False, emoji=False
    )
    least = console.measure(table).minimum + len(table.columns)
    console.print(
        table, width=max(least, terminal.width if terminal.is_terminal else WIDTH), crop=False
    )
    return "\n".join(line.rstrip() for line in file.getvalue().splitlines() if line.strip())


@contextmanager
def progress(text: str) -> Iterator[Callable[[float], None]]:
    """Shows ``text`` and a bar on stderr until the block ends, if stderr is a terminal.

    Yields: a function to call with the share of the work that is done, 0 to 1.
    """
    console = console_for(own_stderr())
    # bars of several threads would overwrite each other
    in_main = threading.current_thread() is threading.main_thread()
    hidden = not console.is_terminal or console.is_dumb_terminal or not in_main
    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(24),
        TaskProgressColumn(),
        TimeElapsedColumn(),
    )
    with Progress(*columns, console=console, transient=True, disable=hidden) as shown:
        task = shown.add_task(text, total=None)
        yield lambda share: shown.update(task, total=1.0, completed=share)
