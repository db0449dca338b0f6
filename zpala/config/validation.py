"""Rejects unknown settings and explains invalid values.

Each message names the source and the setting, and says what is allowed.
"""

import re
from collections.abc import Collection, Mapping, Sequence

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from zpala.config.cli_options import table_of
from zpala.config.sb3_cleanrl_names import COUNTERPARTS, translation
from zpala.config.sections import SECTIONS, fields
from zpala.config.settings_source import SettingsSource
from zpala.config.toml_files import NESTING_MAX, TOO_DEEP, is_too_deep, toml_document
from zpala.errors import ConfigError, suggest_names
from zpala.rl.learning.hyperparameters import AlgorithmSettings


def check_source(source: SettingsSource, algorithm_name: str, algorithm: type[AlgorithmSettings]) -> None:
    """Raises ConfigError for an unknown setting, or for a value that config.toml couldn't hold."""
    settings = dict(fields(algorithm))
    for key, value in source.values.items():
        if key not in settings and table_of(key) is None:
            problem = _explain_unknown(key, settings, algorithm_name)
            raise ConfigError(f"{source.place(key)}: {problem}")
        if is_too_deep(value, NESTING_MAX if table_of(key) is None else NESTING_MAX - 1):  # Its table is a level, too.
            raise ConfigError(f"{source.place(key)}: {TOO_DEEP}. Flatten it.")
        try:
            toml_document({key: value})
        except ValueError as error:
            raise ConfigError(f"{source.place(key)}: {value!r} can't be written in a run file: {error}.") from None


def _explain_unknown(key: str, settings: Collection[str], algorithm_name: str) -> str:
    """Returns the error message for the unknown setting ``key``, with a suggestion from ``settings``."""
    section, _, name = key.partition(".")
    if section == "study":
        return "[study] is a section of run files for zpala launch. To check the file, use zpala launch --dry-run."
    if key in SECTIONS:
        return f"{key} is a section, not a field. Write [{key}] and its fields below it."
    if section in SECTIONS:
        owner = f" of {algorithm_name}" if section == "algorithm" else ""
        problem = f"unknown field {name!r} in [{section}]{owner}."
        siblings = [known.partition(".")[2] for known in settings if known.startswith(section)]
        similar = suggest_names(name, siblings)
    else:
        name = name or key
        problem = f"unknown field {key!r}."
        similar = suggest_names(section, ["preset", "study", *SECTIONS])

    advice = []
    if same_name := _settings_named(name, settings):
        return f"{problem} Did you mean {same_name}?"
    if name in COUNTERPARTS:
        advice.append(translation(name, settings))
    if owners := [label for label, other in _algorithms().items() if name in other.model_fields]:
        advice.append(f"It is a setting of {', '.join(owners)}.")
        advice.append("Name the algorithm with --algorithm, or a preset for it with --preset.")
    return " ".join([problem, *(advice or [similar])])


def hint_for_option(name: str) -> str:
    """Returns advice such as "Set algorithm.gamma." for the unknown option ``name``.

    The advice is empty unless ``name`` is a setting of zpala, stable-baselines3 or CleanRL.
    """
    settings = {key for algorithm in _algorithms().values() for key, _ in fields(algorithm)}
    same_name = _settings_named(name, settings)
    if name not in COUNTERPARTS:
        return f"Set {same_name}." if same_name else ""
    if same_name:
        return (
            f"Depending on the algorithm, set {same_name} or {COUNTERPARTS[name].setting}. "
            f"{COUNTERPARTS[name].difference}"
        )
    return translation(name, settings)


def _settings_named(name: str, settings: Collection[str]) -> str:
    return " or ".join(sorted(setting for setting in settings if setting.endswith(f".{name}")))


def _algorithms() -> dict[str, type[AlgorithmSettings]]:
    from zpala.rl.algorithm_lookup import ALGORITHMS

    return {name: algorithm.Settings for name, algorithm in ALGORITHMS.items()}


def explain_invalid_value(error: ValidationError, places: Mapping[str, str], algorithm: type[AlgorithmSettings]) -> str:
    """Turns pydantic's first error into a message: where the value was set, and what is allowed.

    ``places`` maps the dotted name of each setting to the line or option that has set it.
    """
    section = ["algorithm"] if error.title == algorithm.__name__ else []

    def path_of(details: ErrorDetails) -> list[str]:
        return [*section, *map(str, details["loc"])]

    first = error.errors()[0]
    path = path_of(first)
    key = ".".join(path[:2])
    if first["type"] == "value_error" and len(path) < 2:
        return _explain_conflict(_reason([first]), key, places)
    if first["type"] == "missing":
        return f"{key} has no default: set it, or give it a default in {algorithm.__name__}."

    # An entry of a table, such as environment.args.size, can have another source than its table.
    entries = [name for name in places if name.startswith(f"{key}.")]
    given = [name for name in (".".join(path[:3]), key, *entries) if name in places]
    place = places[given[0]] if given else f"default of {algorithm.__name__}"
    # A setting that takes one of several types has an error for each.
    reason = _reason([details for details in error.errors() if path_of(details)[:2] == path[:2]])
    description = dict(fields(algorithm))[key].description
    message = f"{place}: {key} = {first['input']!r} is not allowed: {reason}."
    return f"{message} ({description})" if description else message


def _explain_conflict(message: str, section: str, places: Mapping[str, str]) -> str:
    """Prefixes an error about several settings with the lines or options that have set them.

    ``section`` is empty for a check across sections.
    """
    prefix = f"{section}." if section else ""
    mentioned = [
        place
        for name, place in places.items()
        if name.startswith(prefix) and re.search(rf"\b{re.escape(name.removeprefix(prefix))}\b", message)
    ]
    place = "; ".join(dict.fromkeys(mentioned)) or "configuration"
    return f"{place}: [{section}] {message}." if section else f"{place}: {message}."


def _reason(errors: Sequence[ErrorDetails]) -> str:
    """Joins pydantic's messages for one value: "it should be a valid integer or be 'auto'"."""
    if errors[0]["type"] == "value_error":  # The field's own validator has raised it.
        return str(errors[0]["ctx"]["error"])
    matches = [re.search(r" should (.*?)(, unable to .*)?$", error["msg"]) for error in errors]
    demands = dict.fromkeys(match[1] for match in matches if match)
    if not demands:
        return errors[0]["msg"]
    return f"it should {' or '.join(demands)}".replace("tuple", "list")  # TOML has no tuples.
