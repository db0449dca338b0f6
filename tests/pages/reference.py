"""Generates the manual's tables of settings, commands, exit statuses and foreign names, and its state diagram.

``python -m tests.pages.reference`` replaces everything below ``MARK`` in their pages. The tables are committed, so that
the pages can be read without building the site.
"""

import json
import re
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

from typer.main import get_command

from zpala.cli.commands import app
from zpala.config.cli_options import OPTIONS
from zpala.config.sb3_cleanrl_names import COUNTERPARTS
from zpala.config.sections import SECTIONS, fields
from zpala.errors import ExitCode
from zpala.gossip.phases import TRANSITIONS
from zpala.rl.algorithm_lookup import ALGORITHMS

DOCS = Path(__file__).resolve().parents[2] / "examples" / "docs"
MARK = "<!-- The rest is generated: python -m tests.pages.reference -->"


def settings() -> list[str]:
    """Returns one table per section, and one per algorithm."""
    lines = []
    common = list(fields())
    for section in ("", *SECTIONS):
        if section == "algorithm":
            for name, algorithm in ALGORITHMS.items():
                file = f"../../../zpala/rl/algorithms/{name}.py"
                lines += _table(f'[algorithm] name = "{name}"', section, fields(algorithm.Settings))
                others = ", ".join(f"`{key} = {json.dumps(value)}`" for key, value in algorithm.DEFAULTS.items())
                lines += [
                    "",
                    f"Declared in [{name}.py]({file})." + (f" Other defaults with {name}: {others}." if others else ""),
                ]
        else:
            lines += _table(f"[{section}]" if section else "Top of the file", section, common)
    return lines


def commands() -> list[str]:
    """Returns a section for each command.

    The options of settings, which three commands share, have one table at the end.
    """
    by_name = dict(_leaves("zpala", get_command(app)))
    shared = {
        parameter.name: parameter
        for parameter in by_name["zpala config show"].params
        if parameter.param_type_name == "option"
    }
    header = ["", "| argument or option | meaning |", "|---|---|"]
    lines = []
    for name, command in by_name.items():
        has_settings = shared.keys() <= {parameter.name for parameter in command.params}
        parameters = [parameter for parameter in command.params if not (has_settings and parameter.name in shared)]
        rows = [_parameter_row(parameter) for parameter in parameters if not getattr(parameter, "hidden", False)]
        summary, _, examples = command.help.partition("\b\nExamples:\n")
        lines += ["", f"## {name}", "", _text(summary)]
        if examples:
            lines += ["", "```text", *map(str.strip, examples.splitlines()), "```"]
        if rows:
            lines += header + rows
        if has_settings:
            lines += ["", "It also takes the [options for settings](#options-for-settings)."]
    return [*lines, "", "## Options for settings", *header, *map(_parameter_row, shared.values())]


def exit_statuses() -> list[str]:
    return ["", "| status | meaning |", "|---|---|", *(f"| {int(code)} | {code.meaning} |" for code in ExitCode)]


def foreign_names() -> list[str]:
    """Returns a row for each setting that other libraries name differently, and their names without a counterpart."""
    names_by_counterpart: dict[tuple[str, str], list[str]] = {}
    for name, counterpart in COUNTERPARTS.items():
        names_by_counterpart.setdefault((counterpart.setting, counterpart.difference), []).append(f"`{name}`")
    missing = names_by_counterpart.pop(("", ""))
    rows = [
        f"| {', '.join(names)} | `{setting}` | {difference} |"
        for (setting, difference), names in names_by_counterpart.items()
    ]
    return [
        "",
        "| their name | zpala's setting | difference |",
        "|---|---|---|",
        *rows,
        "",
        f"No counterpart: {', '.join(missing)}.",
    ]


def state_diagram() -> list[str]:
    """Returns a node's state machine as text, because the site loads no script that could draw it."""
    width = max(map(len, TRANSITIONS))
    lines = []
    for phase, transitions in TRANSITIONS.items():
        lines += ["", phase.value if transitions else f"{phase} (final)"]
        for number, (trigger, target) in enumerate(transitions.items(), start=1):
            branch = "└" if number == len(transitions) else "├"
            lines.append(f"  {branch}─> {target:{width}}  {trigger.value}")
    return ["", "```text", *lines[1:], "```"]


GENERATORS: dict[str, Callable[[], list[str]]] = {
    "concepts/life-of-a-run.md": state_diagram,
    "reference/settings.md": settings,
    "reference/commands.md": commands,
    "reference/exit-statuses.md": exit_statuses,
    "start/stable-baselines3.md": foreign_names,
}


def page(name: str) -> str:
    """Returns the page ``name`` with an up-to-date generated part."""
    head = (DOCS / name).read_text(encoding="utf-8").partition(MARK)[0]
    return "\n".join([head + MARK, *GENERATORS[name]()]) + "\n"


def _leaves(name: str, command: Any) -> Iterator[tuple[str, Any]]:
    if not hasattr(command, "commands"):
        yield name, command
        return
    for word, subcommand in command.commands.items():
        yield from _leaves(f"{name} {word}", subcommand)


def _parameter_row(parameter: Any) -> str:
    meaning = _text(parameter.help or "")
    if parameter.param_type_name == "argument":
        return f"| `{parameter.metavar}{'' if parameter.nargs == 1 else '...'}` | {meaning} |"
    usage = ", ".join([*parameter.opts, *parameter.secondary_opts])
    if parameter.metavar and not parameter.is_flag:
        usage += f" {parameter.metavar}"
    default = parameter.default
    if isinstance(default, Enum):
        default = default.value
    if parameter.show_default and default is not None and not parameter.is_flag:
        meaning += f" Default: `{default}`."
    usage = usage.replace("|", " or ")
    return f"| `{usage}` | {meaning} |"


def _text(text: str) -> str:
    """Returns a text of ``--help`` as one line of Markdown."""
    line = " ".join(text.split())
    return re.sub(r"[|*]", r"\\\g<0>", line).replace("<", "&lt;")


def _table(title: str, section: str, settings: Iterable[tuple[str, Any]]) -> list[str]:
    options = {option.setting: option.flag for option in OPTIONS.values()}
    lines = ["", f"## {title}", "", "| field | meaning |", "|---|---|"]
    for name, field in settings:
        if name.rpartition(".")[0] == section:
            option = f" Option: `{options[name]}`." if name in options else ""
            lines.append(f"| `{name.rpartition('.')[2]}` | {_meaning(field)}{_default(field)}{option} |")
    return lines


def _default(field: Any) -> str:
    value = field.get_default(call_default_factory=True)
    return "" if value is None or value == {} else f" Default: `{json.dumps(value)}`."


def _meaning(field: Any) -> str:
    """The description, and the allowed words where there are some."""
    words = [
        word
        for part in (field.annotation, *get_args(field.annotation))
        if get_origin(part) is Literal
        for word in get_args(part)
    ]
    choices = f" One of {', '.join(f'`{word}`' for word in words)}." if len(words) > 1 else ""
    return _text(f"{field.description}{choices}")


if __name__ == "__main__":
    for page_name in GENERATORS:
        (DOCS / page_name).write_text(page(page_name), encoding="utf-8")
