"""Reads run files and presets, and writes TOML."""

import functools
import re
import tomllib
from collections.abc import Mapping
from dataclasses import replace
from datetime import date, time
from pathlib import Path
from typing import Any

import tomli_w

from zpala.config.settings_source import SettingsSource
from zpala.errors import ConfigError, suggest_names
from zpala.system.paths import decode_text

FILE_MAX_BYTES = 64 * 2**20
NESTING_MAX = 50  # levels of lists and tables in one value
TOO_DEEP = f"a value has more than {NESTING_MAX} levels of lists and tables"

_PRESETS = Path(__file__).with_name("presets")
_KEY = r"""(?:[A-Za-z0-9_-]+|"[^"]*"|'[^']*')"""
_HEADER = re.compile(r"\s*\[\s*([^\[\]]+?)\s*\]\s*(#.*)?$")
_ASSIGNMENT = re.compile(rf"\s*({_KEY}(?:\s*\.\s*{_KEY})*)\s*=")


def file_source(path: Path) -> SettingsSource:
    """Reads the settings of a run file, or raises ConfigError."""
    try:
        with path.open("rb") as file:
            content = file.read(FILE_MAX_BYTES + 1)
        if len(content) > FILE_MAX_BYTES:
            raise ConfigError(f"{path}: a run file has at most {FILE_MAX_BYTES >> 20} MiB. Name a smaller file.")
        return toml_source(decode_text(content), str(path))
    except OSError as error:
        raise ConfigError(f"{path}: cannot read the run file ({error.strerror}). Name an existing TOML file.") from None
    except UnicodeDecodeError:
        raise ConfigError(f"{path}: the run file is not UTF-8 text. Save it as UTF-8.") from None


def preset_source(name: object, asked_by: SettingsSource) -> SettingsSource:
    """Reads the settings of a preset. For an unknown name, the ConfigError cites ``asked_by``, where it was set."""
    names = preset_names()
    if name not in names:
        raise ConfigError(f"{asked_by.place('preset')}: unknown preset {name!r}. {suggest_names(str(name), names)}")
    return _parsed_preset((_PRESETS / f"{name}.toml").read_text(encoding="utf-8"), f"preset {name}")


@functools.cache  # A study reads a preset several times for each variant and environment.
def _parsed_preset(text: str, name: str) -> SettingsSource:
    return replace(toml_source(text, name), is_preset=True)


def preset_names() -> list[str]:
    return sorted(file.stem for file in _PRESETS.glob("*.toml"))


def toml_source(text: str, name: str) -> SettingsSource:
    """Parses a run file into settings by dotted name. Tables below the sections stay dicts."""
    try:
        tables = tomllib.loads(text)
    except RecursionError:
        raise ConfigError(f"{name}: {TOO_DEEP}. Flatten it.") from None
    except ValueError as error:  # The TOML is invalid, or a number has too many digits.
        raise ConfigError(
            f"{name}: invalid TOML: {error}. Write strings in quotes and sections in [brackets]."
        ) from None
    values: dict[str, object] = {}
    for key, value in tables.items():
        if any(map(is_too_deep, value.values() if isinstance(value, dict) else [value])):
            raise ConfigError(f"{name}: in [{key}], {TOO_DEEP}. Flatten it.")
        if isinstance(value, dict):
            values.update({f"{key}.{field}": restore_none(entry) for field, entry in value.items()})
        else:
            values[key] = value
    return SettingsSource(name, values, {key: f"line {number}" for key, number in key_lines(text).items()})


def is_too_deep(value: object, levels: int = NESTING_MAX) -> bool:
    """Returns whether ``value`` has more than ``levels`` levels of lists and tables. It may contain itself."""
    if not isinstance(value, list | tuple | Mapping):
        return False
    entries = value.values() if isinstance(value, Mapping) else value
    return levels == 0 or any(is_too_deep(entry, levels - 1) for entry in entries)


def key_lines(text: str) -> dict[str, int]:
    """Returns the line number of each key and table header in ``text``, which is valid TOML."""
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


def toml_document(tables: Mapping[str, object], *, multiline_strings: bool = False) -> str:
    """Formats ``tables`` as TOML, with ``{ none = true }`` for None, or raises ValueError."""
    return tomli_w.dumps(_storable(tables), multiline_strings=multiline_strings)


def toml_tables(text: str) -> Any:
    """Parses the result of ``toml_document``, or raises ``tomllib.TOMLDecodeError``."""
    return restore_none(tomllib.loads(text))


def with_toml_types(value: object) -> Any:
    """Returns ``value`` as it would be after ``toml_document`` and ``toml_tables``."""
    return restore_none(_storable(value))


def restore_none(value: Any) -> Any:
    """Returns ``value`` with None for each table ``{ none = true }``, since TOML has no None."""
    if isinstance(value, list):
        return [restore_none(entry) for entry in value]
    if isinstance(value, dict):
        if value == {"none": True}:
            return None
        return {key: restore_none(entry) for key, entry in value.items()}
    return value


def _dotted(key: str) -> str:
    """Returns a TOML key without quotes and spaces around its parts: ``a . "b"`` gives ``a.b``."""
    return ".".join(part.strip().strip("\"'") for part in key.split("."))


def _storable(value: object) -> Any:
    """Converts ``value`` to TOML's types. Paths and other objects become strings."""
    if value is None:
        return {"none": True}
    if isinstance(value, int | float | date | time):
        return value
    if isinstance(value, list | tuple):
        return [_storable(entry) for entry in value]
    if isinstance(value, Mapping):
        return {_utf8_string(key): _storable(entry) for key, entry in value.items()}
    return _utf8_string(str(value))


def _utf8_string(text: object) -> str:
    """Returns ``text``, or raises ValueError unless it is a valid UTF-8 string, as TOML requires."""
    if not isinstance(text, str):
        raise ValueError(f"the keys of a table must be strings, not {text!r}")
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ValueError(f"{text!r} is not valid UTF-8") from None
    return text
