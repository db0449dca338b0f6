"""Rejects unknown settings and explains invalid values.

Each message names the source and the setting, and says what is allowed.
"""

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
from zpala.config.sections import SECTIONS, NodeConfig, fields
from zpala.config.source import Source
from zpala.config.toml_files import toml_value
from zpala.errors import ConfigError, suggest_names
from zpala.rl.learning.hyperparameters import AlgorithmSettings

if TYPE_CHECKING:
    from zpala.rl.learning.algorithm import Algorithm

# The types of pydantic's errors for a number that is outside its limits.
_LIMIT_ERRORS = {
    "greater_than",
    "greater_than_equal",
    "less_than",
    "less_than_equal",
    "finite_number",
}


def check_keys(source: Source) -> None:
    """Raises ConfigError if ``source`` has an unknown setting, and suggests the closest names.

    The fields of ``[algorithm]`` are left to ``check_algorithm_keys``.
    """
    for key in source.values:
        section, _, field = key.partition(".")
        place = source.place(key)
        # ``check_algorithm_keys`` checks the section [algorithm], once the algorithm is known.
        if (
            key in _common_settings()
            or table_of(key) is not None
            or (section == "algorithm" and field)
        ):
            continue
        if (field or section) in COUNTERPARTS:
            raise ConfigError(
                f"{place}: unknown field {key!r}. {hint_for_option(field or section)}"
            )
        if field and section in SECTIONS:
            names = [
                name.partition(".")[2]
                for name in _common_settings()
                if name.startswith(section + ".")
            ]
            raise ConfigError(
                f"{place}: unknown field {field!r} in [{section}]. {suggest_names(field, names)}"
            )
        if section in SECTIONS:
            raise ConfigError(
                f"{place}: {section} is a section, not a field. Write [{section}] and its fields "
                "below it."
            )
        elsewhere = _settings_named(field or section, _shipped_settings())
        if elsewhere:
            raise ConfigError(
                f"{place}: unknown field {key!r}. Did you mean {' or '.join(elsewhere)}?"
            )
        subject = f"section [{section}]" if field else f"field {key!r}"
        raise ConfigError(
            f"{place}: unknown {subject}. {suggest_names(section, ['preset', *SECTIONS])}"
        )


def check_algorithm_keys(source: Source, name: str, algorithm: type[Algorithm]) -> None:
    """Raises ConfigError for a setting in ``[algorithm]`` that this algorithm doesn't have.

    ``name`` is the algorithm's name, for the message.
    """
    for key in source.values:
        section, _, field = key.partition(".")
        if section == "algorithm" and field not in algorithm.Settings.model_fields:
            hint = _hint_for_algorithm(field, algorithm.Settings)
            raise ConfigError(
                f"{source.place(key)}: unknown field {field!r} in [algorithm] of {name}. {hint}"
            )


def hint_for_option(name: str) -> str:
    """Returns advice such as "Set algorithm.gamma." for the unknown command-line option ``name``.

    There is advice if ``name`` is a setting of zpala, stable-baselines3 or CleanRL. Otherwise the
    result is empty.
    """
    settings = _shipped_settings()
    same_name = " or ".join(_settings_named(name, settings))
    if same_name and name in COUNTERPARTS:
        return (
            f"Depending on the algorithm, set {same_name} or {COUNTERPARTS[name].setting}. "
            f"{COUNTERPARTS[name].difference}"
        )
    return f"Set {same_name}." if same_name else translation(name, settings)


def _hint_for_algorithm(field: str, settings: type[AlgorithmSettings]) -> str:
    """Returns advice for the error about a ``field`` that the algorithm's ``settings`` lack.

    It names zpala's equivalent of another library's setting, the algorithms that have the field, or
    the setting that was probably mistyped. Otherwise it lists all the algorithm's settings.
    """
    from zpala.rl.registry import ALGORITHMS

    if hint := translation(field, dict(fields(settings))):
        return hint
    if others := [
        name for name, algorithm in ALGORITHMS.items() if field in algorithm.Settings.model_fields
    ]:
        return f"It is a setting of {', '.join(others)}."
    close = _settings_named(field, _common_settings()) or difflib.get_close_matches(
        field, settings.model_fields, n=1, cutoff=0.75
    )
    if close:
        return f"Did you mean {' or '.join(close)}?"
    return f"Known: {', '.join(sorted(settings.model_fields))}."


def _settings_named(name: str, settings: Collection[str]) -> list[str]:
    """Returns the dotted names in ``settings`` whose last part is ``name``."""
    return sorted(setting for setting in settings if setting.endswith(f".{name}"))


def _shipped_settings() -> set[str]:
    """Returns the dotted names of all settings, including those of every built-in algorithm."""
    from zpala.rl.registry import ALGORITHMS

    return {name for algorithm in ALGORITHMS.values() for name, _ in fields(algorithm.Settings)}


def check_values(source: Source) -> None:
    """Raises ConfigError if a setting in ``source`` has a value that TOML can't represent.

    Every run saves its settings in config.toml, so all values must fit.
    """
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
    """Turns pydantic's first error into a message: where the value was set, and what is allowed.

    Args:
        error: The error that pydantic raised.
        origin: The file, preset or command line that has set each setting, by dotted name.
        algorithm: The class of the section ``[algorithm]``.
    """
    details = error.errors(include_url=False)[0]
    path = [str(part) for part in details["loc"]]
    if error.title == algorithm.__name__:
        path.insert(0, "algorithm")
    field_by_name = dict(fields(algorithm))
    key = ".".join(path[:2])
    if details["type"] == "value_error" and len(path) < 2:
        return _explain_conflict(str(details["ctx"]["error"]), key, field_by_name, origin)
    if details["type"] == "missing":
        return f"{key} has no default: set it, or give it a default in {algorithm.__name__}."

    # An entry of a table, such as environment.args.size, can have another source than its table.
    entries = [name for name in origin if name.startswith(f"{key}.")]
    candidates = [".".join(path[:3]), key, *entries]
    places = [origin[name].place(name) for name in candidates if name in origin]
    place = places[0] if places else f"default of {algorithm.__name__}"
    field = field_by_name[key]
    description = f" ({field.description})" if field.description else ""
    return (
        f"{place}: {key} = {details['input']!r} is not allowed: "
        f"{_describe_allowed(field, details)}.{description}"
    )


def _explain_conflict(
    message: str, section: str, settings: Collection[str], origin: Mapping[str, Source]
) -> str:
    """Prefixes an error about conflicting settings with the lines or options that set them.

    Args:
        message: The check's error message, which mentions the settings.
        section: The section that the check belongs to. It is empty for a check across sections.
        settings: The dotted names of all settings.
        origin: The file, preset or command line that has set each setting, by dotted name.
    """
    prefix = f"{section}." if section else ""
    places = [
        origin[name].place(name)
        for name in settings
        if name in origin
        and name.startswith(prefix)
        and re.search(rf"\b{name.removeprefix(prefix)}\b", message)
    ]
    place = "; ".join(dict.fromkeys(places)) or "configuration"
    return f"{place}: [{section}] {message}." if section else f"{place}: {message}."


@cache
def _common_settings() -> frozenset[str]:
    """Returns the dotted names of the settings that exist with any algorithm."""
    return frozenset(name for name, _ in fields())


def _describe_allowed(field: Any, details: Any) -> str:
    """Returns a phrase such as "expected a number" for the error about an invalid setting.

    ``field`` is the setting's pydantic field, and ``details`` is one entry of ``error.errors()``.
    """
    if details["type"] == "value_error":  # The field's own validator has raised it.
        return str(details["ctx"]["error"])
    choices = () if get_origin(field.annotation) in (dict, tuple) else get_args(field.annotation)
    words = [text for argument in (field.annotation, *choices) for text in _type_words(argument)]
    # In a table, the error is about one entry.
    if get_origin(field.annotation) is dict and details["type"].startswith("float"):
        return "expected a number"
    if details["type"] == "string_pattern_mismatch":
        if field is NodeConfig.model_fields["device"]:
            return 'expected "auto", "cpu", "cuda" or "cuda:<number>"'
        return f"expected a string that matches {details['ctx']['pattern']}"
    if details["type"] == "string_too_short":
        return "expected a non-empty string"
    if details["type"] in _LIMIT_ERRORS:
        limit = str(details["msg"]).removeprefix("Input should be ")
        return f"expected {limit[:1].lower()}{limit[1:]}"
    text = f"expected {' or '.join(dict.fromkeys(words))}" if words else str(details["msg"])
    names = [word.strip('"') for word in words if word.startswith('"')]
    if isinstance(details["input"], str):
        close = difflib.get_close_matches(details["input"].lower(), names, n=1, cutoff=0.5)
        if close:
            text += f' (did you mean "{close[0]}"?)'
    return text


def _type_words(annotation: object) -> list[str]:
    """Returns the words for a type in an error message, such as ["a number"] for float."""
    if get_origin(annotation) is Annotated:
        annotation = get_args(annotation)[0]
    if getattr(annotation, "__origin__", None) is Literal:
        return [json.dumps(value) for value in get_args(annotation)]
    if getattr(annotation, "__origin__", None) is tuple:
        return ["a list of strings" if str in get_args(annotation) else "a list of numbers"]
    if getattr(annotation, "__origin__", None) is dict:
        return ["a table of arguments"]
    names: dict[object, str] = {
        int: "an integer",
        float: "a number",
        bool: "true or false",
        str: "a string in quotes",
        Path: "a path",
    }
    word = names.get(annotation)
    return [word] if word is not None else []
