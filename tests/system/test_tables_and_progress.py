"""What commands print on terminals of any width, and without one."""

import io
import sys

import pytest
from rich import box
from rich.table import Table

from tests.waiting import wait_until
from zpala.system.tables_and_progress import console_for, progress, render_table


class Stream(io.StringIO):
    def __init__(self, terminal: bool) -> None:
        super().__init__()
        self._terminal = terminal

    def isatty(self) -> bool:
        return self._terminal


@pytest.fixture(autouse=True)
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    for name in ("NO_COLOR", "FORCE_COLOR", "TTY_INTERACTIVE", "TTY_COMPATIBLE"):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize("is_terminal", [True, False])
def test_progress_is_shown_on_a_terminal_only(is_terminal: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    stream = Stream(is_terminal)
    monkeypatch.setattr(sys, "stderr", stream)
    with progress("recording [/b]") as advance:
        advance(0.5)
    assert ("recording [/b]" in stream.getvalue()) is is_terminal
    assert bool(stream.getvalue()) is is_terminal


@pytest.mark.parametrize(("columns", "lines"), [(40, 4), (200, 3)])
def test_a_table_fits_the_terminal_and_cuts_nothing(columns: int, lines: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setattr(sys, "stdout", Stream(True))
    table = Table("agent", "mean return of all", "distance from mean", box=box.SIMPLE_HEAD, pad_edge=False)
    table.add_row("n0", "1,234,567.8", "2.44e-05")
    text = render_table(table)
    assert len(text.splitlines()) == lines
    assert "…" not in text
    assert max(map(len, text.splitlines())) <= columns


def test_a_notebook_gets_plain_text(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its streams call themselves terminals."""
    monkeypatch.setattr("rich.console._is_jupyter", lambda: True)
    stream = Stream(True)
    monkeypatch.setattr(sys, "stdout", stream)
    table = Table("agent")
    table.add_row("n0")
    assert "n0" in render_table(table)
    console = console_for(stream)
    console.print("[red]n1", style="bold")
    assert stream.getvalue() == "[red]n1\n"
    assert not console.is_terminal


@pytest.mark.parametrize(("state", "words"), [(0.999, "99 %"), ("1 of 2 episodes", "1 of 2 episodes")])
def test_progress_shows_a_share_that_is_rounded_down_or_a_text(
    state: float | str, words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    stream = Stream(False)
    monkeypatch.setattr(sys, "stderr", stream)
    monkeypatch.setattr("zpala.system.wait_notices.FIRST_NOTICE_S", 0.01)
    monkeypatch.setattr("zpala.system.wait_notices.NOTICE_INTERVAL_S", 0.01)
    with progress("playing") as advance:
        advance(state)
        wait_until(lambda: f"playing ({words}, " in stream.getvalue())
