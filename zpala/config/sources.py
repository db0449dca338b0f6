"""Sources of settings (file, environment, command line), with the place of every value. Also reads and writes TOML values."""

from __future__ import annotations

import ast
import json
import math
import re
import tomllib
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import date, time
from typing import Any, Final

_KEY = r"""(?:[A-Za-z0-9_-]+|"[^"]*"|'[^']*')"""
_HEADER = re.compile(r"\s*\[\s*([^\[\]]+?)\s*\]\s*(#.*)?$")
_ASSIGNMENT = re.compile(rf"\s*({_KEY}(?:\s*\.\s*{_KEY})*)\s*=")


@dataclass(frozen=True, slots=True)
class Source:
    """Values from one place.

    Args:
        name: the file's name; "" when ``places`` says it all.
        values: dotted name (``gossip.topology``) -> value.
        places: dotted name -> place for errors: "line 3", "--lr", "environment variable ZPALA_LR".
    """

    name: str
    values: Mapping[str, object]
    places: Mapping[str, str]

    def place(self, key: str) -> str:
        """Where ``key``, or else the table around it, was set."""
        part = key
        while part:
            if part in self.places:
                return f"{self.name}, {self.places[part]}" if self.name else self.places[part]
            part = part.rpartition(".")[0]
        return self.name or key


def toml_source(text: str, name: str) -> Source:
    """The values of a TOML document, one level of tables deep. Raises ``tomllib.TOMLDecodeError``."""
    values: dict[str, object] = {}
    for key, value in tomllib.loads(text).items():
        if isinstance(value, dict):
            values.update({f"{key}.{field}": _with_none(entry) for field, entry in value.items()})
        else:
            values[key] = value
    return Source(name, values, {key: f"line {number}" for key, number in key_lines(text).items()})


def key_lines(text: str) -> dict[str, int]:
    """Line numbers of all keys and table headers, for errors. ``text`` must be valid TOML."""
    lines: dict[str, int] = {}
    table = ""
    for number, line in enumerate(text.split("\n"), start=1):
        if header := _HEADER.match(line):
            table = _dotted(header[1])
            lines.setdefault(table, number)
        elif assignment := _ASSIGNMENT.match(line):
            key = _dotted(assignment[1])
            lines.setdefault(f"{table}.{key}" if table else key, number)
    return lines


def parse_value(text: str) -> object:
    """Parses a value in the syntax of TOML or Python: 12, .5, true, None, [1, a], {"a": 1}. Everything else is text, dates too.

    A tuple is a list, since a run file has no tuples.
    """
    text = text.strip()
    for read in (_toml_values, _python_values):
        # In a list with a second value, which detects comments and several values, such as "1, 2".
        try:
            found = read(f"[{text}, 0]")
        except (ValueError, SyntaxError, RecursionError, MemoryError):
            continue
        if len(found) == 2 and not isinstance(found[0], date | time):
            return found[0]
    return text


def toml_value(value: object) -> str:
    """``value`` in TOML, so that ``toml_source`` reads the same. None becomes the table { none = true }, because TOML has no null.

    Raises:
        ValueError: TOML can't represent it; the text has the reason.
    """
    if value is None:
        return "{none = true}"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | float):
        return repr(value)
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, list | tuple):
        return "[" + ", ".join(toml_value(entry) for entry in value) + "]"
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{_toml_key(key)} = {toml_value(entry)}" for key, entry in value.items()) + "}"
    return _toml_text(str(value))


def _dotted(key: str) -> str:
    return ".".join(part.strip().strip("\"'") for part in key.split("."))


def _toml_values(text: str) -> list[object]:
    found: list[object] = _with_none(tomllib.loads(f"values = {text}")["values"])
    return found


def _python_values(text: str) -> list[object]:
    """Parses a Python literal. Bare words are text, except the constants of Python and TOML."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about escapes such as "\\d"
        tree = ast.parse(text, mode="eval")
    found: list[object] = _plain(ast.literal_eval(_Words().visit(tree)))
    return found


class _Words(ast.NodeTransformer):
    CONSTANTS: Final = {"true": True, "false": False, "none": None, "inf": math.inf, "nan": math.nan}

    def visit_Name(self, node: ast.Name) -> ast.Constant:
        return ast.Constant(self.CONSTANTS.get(node.id, node.id))


def _plain(value: Any) -> Any:
    """``value`` with lists instead of tuples. Raises ValueError for types that a run file can't contain, such as complex."""
    if isinstance(value, list | tuple):
        return [_plain(entry) for entry in value]
    if isinstance(value, dict):
        return {key: _plain(entry) for key, entry in value.items()}
    if value is None or isinstance(value, bool | int | float | str):
        return value
    raise ValueError(f"a run file can't contain {value!r}")


def _with_none(value: Any) -> Any:
    """``value`` with None for every table { none = true }."""
    if isinstance(value, list):
        return [_with_none(entry) for entry in value]
    if isinstance(value, dict):
        return None if value == {"none": True} else {key: _with_none(entry) for key, entry in value.items()}
    return value


def _toml_key(key: object) -> str:
    if not isinstance(key, str):
        raise ValueError(f"the keys of a table must be strings, not {key!r}")
    return _toml_text(key)


def _toml_text(text: str) -> str:
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ValueError(f"{text!r} is not valid UTF-8") from None
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")
