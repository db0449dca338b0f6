"""Reads run files and presets, and writes TOML."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping
from datetime import date, time
from importlib import resources
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Any

import tomli_w

from zpala.config.source import Source
from zpala.errors import ConfigError, suggest_names
from zpala.system.paths import decode_text

_KEY = r"""(?:[A-Za-z0-9_-]+|"[^"]*"|'[^']*')"""
_HEADER = re.compile(r"\s*\[\s*([^\[\]]+?)\s*\]\s*(#.*)?$")
_ASSIGNMENT = re.compile(rf"\s*({_KEY}(?:\s*\.\s*{_KEY})*)\s*=")


def file_source(path: Path) -> Source:
    """Reads the settings in the TOML file ``path``, with their line numbers.

    It raises ConfigError if the file can't be read or parsed.
    """
    try:
        return _read_toml(decode_text(path.read_bytes()), str(path))
    except OSError as error:
        raise ConfigError(
            f"{path}: cannot read the run file ({error.strerror}). Name an existing TOML file."
        ) from None
    except UnicodeDecodeError:
        raise ConfigError(f"{path}: the run file is not UTF-8 text. Save it as UTF-8.") from None


def preset_source(name: object, asked_by: Source) -> Source:
    """Returns the settings of the preset ``name``, a built-in TOML file of tuned settings.

    ``asked_by`` is the file or command line that selected the preset. The ConfigError for an
    unknown name cites it.
    """
    names = preset_names()
    if name not in names:
        raise ConfigError(
            f"{asked_by.place('preset')}: unknown preset {name!r}. "
            f"{suggest_names(str(name), names)}"
        )
    return _read_toml(
        _presets().joinpath(f"{name}.toml").read_text(encoding="utf-8"), f"preset {name}"
    )


def preset_names() -> list[str]:
    """Returns the sorted names of the presets, which are the built-in files of tuned settings."""
    return sorted(
        entry.name.removesuffix(".toml")
        for entry in _presets().iterdir()
        if entry.name.endswith(".toml")
    )


def toml_source(text: str, name: str) -> Source:
    """Parses TOML ``text`` into settings with keys such as "run.seed", and their line numbers.

    ``name`` labels the document in error messages. Only the top-level tables are flattened. Deeper
    tables stay dicts.

    Raises:
        tomllib.TOMLDecodeError: ``text`` is not valid TOML.
    """
    values: dict[str, object] = {}
    for key, value in tomllib.loads(text).items():
        if isinstance(value, dict):
            values.update({f"{key}.{field}": restore_none(entry) for field, entry in value.items()})
        else:
            values[key] = value
    return Source(name, values, {key: f"line {number}" for key, number in key_lines(text).items()})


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
    """Formats the nested dict ``tables`` as TOML text. None becomes ``{ none = true }``.

    With ``multiline_strings``, a string that has line breaks is written on several lines.

    Raises:
        ValueError: TOML can't represent a key or a value.
    """
    return tomli_w.dumps(_storable(tables), multiline_strings=multiline_strings)


def toml_tables(text: str) -> Any:
    """Parses TOML ``text`` into a nested dict, in which ``{ none = true }`` becomes None.

    It is the inverse of ``toml_document``, and raises ``tomllib.TOMLDecodeError`` for invalid text.
    """
    return restore_none(tomllib.loads(text))


def toml_value(value: object) -> str:
    """Returns ``value`` in the syntax of TOML, for an option such as ``--env-arg``.

    Raises:
        ValueError: TOML can't represent the value.
    """
    # tomli-w writes only whole documents, and keeps a table inline only in a list that also has
    # an entry of another type.
    document = tomli_w.dumps({"list": [_storable(value), 0]}, indent=0)
    return document.removeprefix("list = [\n").removesuffix(",\n0,\n]\n")


def restore_none(value: Any) -> Any:
    """Returns ``value`` with None for each table ``{ none = true }``, since TOML has no None."""
    if isinstance(value, list):
        return [restore_none(entry) for entry in value]
    if isinstance(value, dict):
        if value == {"none": True}:
            return None
        return {key: restore_none(entry) for key, entry in value.items()}
    return value


def _presets() -> Traversable:
    """Returns the package's folder with the TOML files of the presets."""
    return resources.files("zpala.config").joinpath("presets")


def _read_toml(text: str, name: str) -> Source:
    """Parses ``text`` into the settings of the file or preset ``name``, or raises ConfigError."""
    try:
        return toml_source(text, name)
    except ValueError as error:  # The TOML is invalid, or a number has too many digits.
        raise ConfigError(
            f"{name}: invalid TOML: {error}. Write strings in quotes and sections in [brackets]."
        ) from None


def _dotted(key: str) -> str:
    """Returns a TOML key without quotes and spaces around its parts: ``a . "b"`` gives ``a.b``."""
    return ".".join(part.strip().strip("\"'") for part in key.split("."))


def _storable(value: object) -> Any:
    """Returns ``value`` made only of the types that TOML has.

    None becomes the table ``{ none = true }``. Other objects, such as paths, become strings.
    """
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
    """Returns ``text`` unchanged, after checking that it is a string that UTF-8 can encode.

    Raises:
        ValueError: ``text`` is not such a string, so tomli-w would write an unreadable file.
    """
    if not isinstance(text, str):
        raise ValueError(f"the keys of a table must be strings, not {text!r}")
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ValueError(f"{text!r} is not valid UTF-8") from None
    return text
