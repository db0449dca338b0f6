"""``--help`` fits a terminal of 80 columns, and begins with what most people need."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import Any

import pytest
from typer.main import get_command

from tests.cli.helpers import Run
from zpala.cli.commands import app
from zpala.cli.help_text import OVERVIEWS

ZPALA: Any = get_command(app)


def commands(command: Any = ZPALA, words: str = "") -> Iterator[tuple[str, Any]]:
    yield words, command
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from commands(subcommand, f"{words} {name}".strip())


@pytest.fixture(autouse=True)
def narrow_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")


@pytest.mark.parametrize("words", dict(commands()))
def test_every_option_is_shown_whole(run: Run, words: str) -> None:
    status, text, _ = run(*words.split(), "--help")
    assert status == 0
    assert max(map(len, text.splitlines())) <= 80
    assert "<bool>" not in text
    options = [
        option for option in dict(commands())[words].params if option.param_type_name == "option" and not option.hidden
    ]
    assert {name for option in options for name in (*option.opts, *option.secondary_opts)} <= set(
        text.replace(",", " ").split()
    )
    assert [option.name for option in options if not option.is_flag and not option.metavar] == []


@pytest.mark.parametrize("name", OVERVIEWS)
def test_the_first_screen_has_valid_examples_and_the_common_options(run: Run, name: str) -> None:
    first_screen = "\n".join(run(name, "--help")[1].splitlines()[:24])
    overview = OVERVIEWS[name]
    assert [line for line in (*overview.examples, *overview.summaries.values()) if line not in first_screen] == []
    for example in overview.examples:
        ZPALA.commands[name].make_context(name, shlex.split(example)[2:])
