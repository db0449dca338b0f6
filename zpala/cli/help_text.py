"""Lays out ``--help`` as plain text in two columns.

Typer's own tables have six columns, so they cut off option names in a terminal of 80 characters.
"""

from __future__ import annotations

import inspect
import shutil
import textwrap
from collections.abc import Mapping
from enum import Enum
from typing import Any, NamedTuple

HELP_COLUMN = 27  # The description of an option begins in this column.
MIN_WIDTH = 60
MAX_WIDTH = 100


class Overview(NamedTuple):
    """The examples and common options at the top of the --help of a command with many options.

    Attributes:
        examples: Complete command lines.
        summaries: A one-line description for each option that most people need.
    """

    examples: tuple[str, ...]
    summaries: Mapping[str, str]


_COMMON_SETTINGS = {
    "--env": "Gymnasium id, or path/to/file.py:factory.",
    "--env-arg": "Keyword argument of the environment.",
    "--algorithm": "a2c (default), ppo, dqn, sac or nstep_q.",
    "--preset": "Tuned settings for a task: zpala config presets.",
    "--total-env-steps": "Environment steps of all nodes together.",
    "--target-return": "Stop when the mean return reaches X.",
    "--num-envs": "Number of environments per node.",
    "--lr": "Learning rate.",
    "--run-dir": "Run directory (default: a new one under runs/).",
    "--set": "Any other setting: --set algorithm.gamma=0.98.",
}
OVERVIEWS = {
    "launch": Overview(
        examples=(
            "zpala launch --env CartPole-v1 --algorithm ppo -n 2 --target-return 475",
            "zpala launch run.toml --peers hosts.txt",
        ),
        summaries={
            "--nodes": "Number of nodes on this machine (default 4).",
            "--peers": "Train on the machines in this file, over ssh.",
            **_COMMON_SETTINGS,
        },
    ),
    "node": Overview(
        examples=("zpala node --peers hosts.txt --env CartPole-v1 --algorithm ppo",),
        summaries={
            "--peers": "File with the address of every node (required).",
            "--name": "This node's name in that file (default: detected).",
            **_COMMON_SETTINGS,
        },
    ),
}


def help_text(command: Any, ctx: Any) -> str:
    """Returns the help of a typer command or group of commands, wrapped to the terminal's width."""
    width = min(max(shutil.get_terminal_size().columns, MIN_WIDTH), MAX_WIDTH)
    parameters = [parameter for parameter in command.get_params(ctx) if not parameter.hidden]
    blocks = [_usage(command, ctx, parameters), *_paragraphs(command.help, width)]
    if command.name in OVERVIEWS:
        blocks += _overview(OVERVIEWS[command.name], parameters, width)

    rows_by_heading: dict[str, list[str]] = {"Arguments": [], "Commands": [], "Options": []}
    for name, subcommand in getattr(command, "commands", {}).items():
        summary = _paragraphs(subcommand.help, width)[0]
        rows_by_heading["Commands"].append(_row(name, summary, width))
    for parameter in parameters:
        row = _row(_label(parameter), _description(parameter), width)
        rows_by_heading.setdefault(_heading(parameter), []).append(row)
    blocks += [
        "\n".join([f"{heading}:", *rows]) for heading, rows in rows_by_heading.items() if rows
    ]
    return "\n\n".join([*blocks, *_paragraphs(command.epilog, width)])


def _usage(command: Any, ctx: Any, parameters: list[Any]) -> str:
    """Returns the line "Usage: ..." of a command's help, with its positional arguments."""
    words = ["Usage:", ctx.command_path, "[OPTIONS]"]
    for parameter in parameters:
        if parameter.param_type_name == "argument":
            words.append(parameter.metavar if parameter.required else f"[{parameter.metavar}]")
    if hasattr(command, "commands"):
        words.append("COMMAND ...")
    return " ".join(words)


def _overview(overview: Overview, parameters: list[Any], width: int) -> list[str]:
    """Returns the two blocks of text that open a long help: examples, and common options."""
    labels = {name: _label(parameter) for parameter in parameters for name in parameter.opts}
    examples = [f"  {example}" for example in overview.examples]
    rows = [_row(labels[name], summary, width) for name, summary in overview.summaries.items()]
    return [
        "\n".join(["Examples:", *examples]),
        "\n".join(["Common options (all options follow in detail):", *rows]),
    ]


def _heading(parameter: Any) -> str:
    """Returns the heading under which --help lists an option or argument."""
    if parameter.param_type_name == "argument":
        return "Arguments"
    return parameter.rich_help_panel or "Options"


def _label(parameter: Any) -> str:
    """Returns what the user types for an option or argument, such as "-n, --nodes N"."""
    if parameter.param_type_name == "argument":
        return str(parameter.metavar)
    names = ", ".join([*sorted(parameter.opts, key=len), *parameter.secondary_opts])
    return names if parameter.is_flag else f"{names} {parameter.metavar}"


def _description(parameter: Any) -> str:
    """Returns an option's or argument's help text, plus its default and environment variable."""
    default = parameter.default
    if isinstance(default, Enum):
        default = default.value
    notes = []
    if parameter.required:
        notes.append("required")
    elif default is not None and default is not False and default != "":
        notes.append(f"default {default}")
    if parameter.envvar:
        notes.append(f"variable {parameter.envvar}")
    return f"{parameter.help} ({'; '.join(notes)})" if notes else str(parameter.help)


def _row(label: str, description: str, width: int) -> str:
    """Formats one entry of --help: ``label`` on the left, ``description`` wrapped on the right.

    After a long label, the description begins on the next line. ``width`` is the line length.
    """
    indent = " " * HELP_COLUMN
    lines = _wrap(description, width - HELP_COLUMN)
    left_column = f"  {label}  "
    if len(left_column) <= HELP_COLUMN:
        first_line = left_column.ljust(HELP_COLUMN) + lines.pop(0)
    else:
        first_line = left_column.rstrip()
    return "\n".join([first_line, *(indent + line for line in lines)])


def _paragraphs(text: str | None, width: int) -> list[str]:
    """Splits ``text`` at blank lines, and wraps each paragraph to ``width`` columns."""
    if not text:
        return []
    paragraphs = inspect.cleandoc(text).split("\n\n")
    return ["\n".join(_wrap(paragraph, width)) for paragraph in paragraphs]


def _wrap(text: str, width: int) -> list[str]:
    """Breaks ``text`` into lines at spaces only, so that option names and paths stay whole."""
    return textwrap.wrap(text, width, break_long_words=False, break_on_hyphens=False)
