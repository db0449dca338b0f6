"""Rejects unknown names and explains invalid values. Each message names the source and the field, and says what is allowed."""

from __future__ import annotations

import difflib
import json
import re
from collections.abc import Collection, Mapping
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_args, get_origin

from pydantic import ValidationError

from zpala.config.foreign_names import COUNTERPARTS, translation
from zpala.config.options_and_variables import table_of
from zpala.config.sections import SECTIONS, fields
from zpala.config.source import Source
from zpala.config.toml_files import toml_value
from zpala.errors import ConfigError, closest
from zpala.rl.learning.hyperparameters import AlgorithmSettings

if TYPE_CHECKING:
    from zpala.rl.learning.algorithm import Algorithm


def check_keys(source: Source) -> None:
    """Reject unknown names and suggest the closest ones."""
    for key in source.values:
        section, _, field = key.partition(".")
        place = source.place(key)
        # the algorithm's own: see below
        if key in _known() or table_of(key) is not None or (section == "algorithm" and field):
            continue
        if (field or section) in COUNTERPARTS:
            raise ConfigError(
                f"{place}: unknown field {key!r}. {hint_for_option(field or section)}"
            )
        if field and section in SECTIONS:
            names = [name.partition(".")[2] for name in _known() if name.startswith(section + ".")]
            raise ConfigError(
                f"{place}: unknown field {field!r} in [{section}]. {closest(field, names)}"
            )
        if section in SECTIONS:
            raise ConfigError(
                f"{place}: {section} is a section, not a field. Write [{section}] and its fields below it."
            )
        elsewhere = _called(field or section, _shipped_settings())
        if elsewhere:
            raise ConfigError(
                f"{place}: unknown field {key!r}. Did you mean {' or '.join(elsewhere)}?"
            )
        what = f"section [{section}]" if field else f"field {key!r}"
        raise ConfigError(f"{place}: unknown {what}. {closest(section, ['preset', *SECTIONS])}")


def check_algorithm_keys(source: Source, name: str, kind: type[Algorithm]) -> None:
    """Reject settings that the algorithm ``name`` doesn't have."""
    for key in source.values:
        section, _, field = key.partition(".")
        if section == "algorithm" and field not in kind.Settings.model_fields:
            hint = _hint_for_algorithm(field, kind.Settings)
            raise ConfigError(
                f"{source.place(key)}: unknown field {field!r} in [algorithm] of {name}. {hint}"
            )


def hint_for_option(name: str) -> str:
    """Sentences about the setting that the unknown option ``name`` stands for, here or in other libraries; empty if there is none."""
    settings = _shipped_settings()
    same_name = " or ".join(_called(name, settings))
    if same_name and name in COUNTERPARTS:
        return f"Depending on the algorithm, set {same_name} or {COUNTERPARTS[name].setting}. {COUNTERPARTS[name].difference}"
    return f"Set {same_name}." if same_name else translation(name, settings)


def _hint_for_algorithm(field: str, settings: type[AlgorithmSettings]) -> str:
    """Sentences about the setting that the user may mean by ``field``. A similar name is only offered for a typing error."""
    from zpala.rl.registry import ALGORITHMS

    if hint := translation(field, dict(fields(settings))):
        return hint
    if others := [name for name, kind in ALGORITHMS.items() if field in kind.Settings.model_fields]:
        return f"It is a setting of {', '.join(others)}."
    close = _called(field, _known()) or difflib.get_close_matches(
        field, settings.model_fields, n=1, cutoff=0.75
    )
    return (
        f"Did you mean {' or '.join(close)}?"
        if close
        else f"Known: {', '.join(sorted(settings.model_fields))}."
    )


def _called(name: str, settings: Collection[str]) -> list[str]:
    """The dotted ``settings`` whose field is ``name``."""
    return sorted(setting for setting in settings if setting.endswith(f".{name}"))


def _shipped_settings() -> set[str]:
    """The dotted names of all settings, with those of every shipped algorithm."""
    from zpala.rl.registry import ALGORITHMS

    return {name for kind in ALGORITHMS.values() for name, _ in fields(kind.Settings)}


def check_values(source: Source) -> None:
    """Reject values that TOML can't represent, because config.toml must have all settings."""
    for key, value in source.values.items():
        try:
            toml_value(value)
        except ValueError as error:
            raise ConfigError(
                f"{source.place(key)}: {value!r} can't be written in a run file: {error}."
            ) from None


def explain_invalid_value(
    error: ValidationError, origin: Mapping[str, Source], algorithm: type[AlgorithmSettings]
) -> str:
    """The first invalid value as one paragraph: place, field, value, allowed values."""
    first = error.errors(include_url=False)[0]
    path = [*(["algorithm"] if error.title == algorithm.__name__ else []), *map(str, first["loc"])]
    known = dict(fields(algorithm))
    key = ".".join(path[:2])
    # a check of several fields: name the source of each
    if first["type"] == "value_error" and len(path) < 2:
        message = str(first["ctx"]["error"])
        section = path[0] if path else ""
        mentioned = [
            name
            for name in known
            if re.search(rf"\b{name if not section else name.partition('.')[2]}\b", message)
        ]
        places = [
            origin[name].place(name)
            for name in mentioned
            if name in origin and (not section or name.startswith(section + "."))
        ]
        return f"{'; '.join(dict.fromkeys(places)) or 'configuration'}: {f'[{section}] ' if section else ''}{message}."
    # an entry of a table has its own
    sources = (".".join(path[:3]), key, *(name for name in origin if name.startswith(f"{key}.")))
    place = next(
        (origin[name].place(name) for name in sources if name in origin),
        f"default of {algorithm.__name__}",
    )
    if first["type"] == "missing":
        return f"{key} has no default: set it, or give it a default in {algorithm.__name__}."
    description = f" ({known[key].description})" if known[key].description else ""
    return f"{place}: {key} = {first['input']!r} is not allowed: {_allowed(known[key], first)}.{description}"


@cache
def _known() -> frozenset[str]:
    return frozenset(name for name, _ in fields())


def _allowed(field: Any, first: Any) -> str:
    if first["type"] == "value_error":  # from a validator of that field
        return str(first["ctx"]["error"])
    choices = () if get_origin(field.annotation) in (dict, tuple) else get_args(field.annotation)
    words = [text for argument in (field.annotation, *choices) for text in _type_words(argument)]
    if get_origin(field.annotation) is dict and first["type"].startswith("float"):  # an entry
        return "expected a number"
    if first["type"] == "string_pattern_mismatch":
        return 'expected "auto", "cpu", "cuda" or "cuda:<number>"'
    if first["type"] == "string_too_short":
        return "expected a non-empty string"
    if first["type"] in {
        "greater_than",
        "greater_than_equal",
        "less_than",
        "less_than_equal",
        "finite_number",
    }:
        limit = str(first["msg"]).removeprefix("Input should be ")
        return f"expected {limit[:1].lower()}{limit[1:]}"
    text = f"expected {' or '.join(dict.fromkeys(words))}" if words else str(first["msg"])
    names = [word.strip('"') for word in words if word.startswith('"')]
    if isinstance(first["input"], str) and (
        close := difflib.get_close_matches(first["input"].lower(), names, n=1, cutoff=0.5)
    ):
        text += f' (did you mean "{close[0]}"?)'
    return text


def _type_words(annotation: object) -> list[str]:
    if get_origin(annotation) is Annotated:
        annotation = get_args(annotation)[0]
    if getattr(annotation, "__origin__", None) is Literal:
        return [json.dumps(value) for value in get_args(annotation)]
    if getattr(annotation, "__origin__", None) is tuple:
        return ["a list of strings" if str in get_args(annotation) else "a list of numbers"]
    if getattr(annotation, "__origin__", None) is dict:
        return ["a table of arguments"]
    names: dict[object, str] = {
        int: "a whole number",
        float: "a number",
        bool: "true or false",
        str: "a string in quotes",
        Path: "a path",
    }
    word = names.get(annotation)
    return [word] if word is not None else []
