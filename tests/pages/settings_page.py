"""Generates ``examples/settings.md``, the reference of all settings, from the classes that declare them.

python -m tests.pages.settings_page > examples/settings.md
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any, Literal, get_args, get_origin

from zpala.config.options_and_variables import OPTION_FIELDS
from zpala.config.sections import SECTIONS, fields
from zpala.rl.registry import ALGORITHMS
from zpala.system.stdio import print_result

HEAD = """# Settings

Every section and field of the run file. [README.md](README.md#run-files) explains how to set them. `[algorithm]` has the settings of the
algorithm that it names. A setting without a default is unset: leave it out, or write `none` on the command line.

This page is generated: `python -m tests.pages.settings_page > examples/settings.md`"""


def page() -> str:
    """The whole page as Markdown, one table per section, and one per algorithm."""
    lines = [HEAD]
    common = list(fields())
    for section in ("", *SECTIONS):
        if section == "algorithm":
            for name, kind in ALGORITHMS.items():
                file = f"../zpala/rl/algorithms/{name}.py"
                lines += _table(f'[algorithm] name = "{name}"', section, fields(kind.Settings))
                others = ", ".join(f"`{key} = {json.dumps(value)}`" for key, value in kind.DEFAULTS.items())
                lines += ["", f"Declared in [{name}.py]({file})." + (f" Other defaults with {name}: {others}." if others else "")]
        else:
            lines += _table(f"[{section}]" if section else "Top of the file", section, common)
    return "\n".join(lines) + "\n"


def _table(title: str, section: str, settings: Iterable[tuple[str, Any]]) -> list[str]:
    options = {field: option.replace("_", "-") for option, field in OPTION_FIELDS.items()}
    lines = ["", f"## {title}", "", "| field | default | option | meaning |", "|---|---|---|---|"]
    for name, field in settings:
        if name.rpartition(".")[0] == section:
            option = f"`--{options[name]}`" if name in options else ""
            lines.append(f"| `{name.rpartition('.')[2]}` | {_default(field)} | {option} | {_meaning(field)} |")
    return lines


def _default(field: Any) -> str:
    value = field.get_default(call_default_factory=True)
    return "" if value is None or value == {} else f"`{json.dumps(value)}`"


def _meaning(field: Any) -> str:
    """The description, and the allowed words where there are some."""
    words = [word for part in (field.annotation, *get_args(field.annotation)) if get_origin(part) is Literal for word in get_args(part)]
    choices = f" One of {', '.join(f'`{word}`' for word in words)}." if len(words) > 1 else ""
    return f"{field.description}{choices}".replace("|", "\\|")


if __name__ == "__main__":
    print_result(page().rstrip("\n"))
