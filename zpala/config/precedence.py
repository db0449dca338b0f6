"""Merges the settings of a run from their sources.

Precedence: command line > ``ZPALA_*`` variable > run file (TOML) > preset > default.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from zpala.config.options_and_variables import TABLES, command_line_source, variables_source
from zpala.config.sections import Config, fields
from zpala.config.source import Source
from zpala.config.toml_files import file_source, preset_source
from zpala.config.validation import (
    check_algorithm_keys,
    check_keys,
    check_values,
    explain_invalid_value,
)
from zpala.errors import ConfigError
from zpala.system.user_code.files import absolute_file, file_label
from zpala.system.user_code.objects import is_stored_object

if TYPE_CHECKING:
    from zpala.rl.learning.algorithm import Algorithm

_log = logging.getLogger(__name__)

# Values that belong to the algorithm of a preset or run file. With another algorithm they are dropped, as all of [algorithm].
TUNED = (
    "network.hidden_sizes",
    "network.activation",
    "network.separate_critic",
    "network.dueling",
    "network.squash_actions",
)


def load_config(
    run_file: Path | Source | None, overrides: Mapping[str, object], environ: Mapping[str, str]
) -> Config:
    """Merge all sources into one Config. ``overrides`` is the command line: dotted name -> value. Raises ConfigError."""
    sources = [command_line_source(overrides), variables_source(environ)]
    if run_file is not None:
        sources.append(run_file if isinstance(run_file, Source) else file_source(run_file))
    for source in sources:
        check_keys(source)
        check_values(source)
    preset = next(
        (
            value
            for source in sources
            for value in [source.values.get("preset")]
            if value is not None
        ),
        None,
    )
    if preset is not None:
        sources.append(
            preset_source(
                preset,
                next(source for source in sources if source.values.get("preset") is not None),
            )
        )
        check_keys(sources[-1])
    name, kind = _algorithm(sources)
    defaults = Source(f"DEFAULTS of {file_label(name)}", kind.DEFAULTS, {})
    check_keys(defaults)
    sources = [*_without_values_for_others(sources, file_label(name), kind), defaults]

    tree: dict[str, Any] = {"algorithm": {}}
    origin: dict[str, Source] = {}
    for source in reversed(sources):
        check_algorithm_keys(source, file_label(name), kind)
        for key, value in source.values.items():
            origin[key] = source
            _put(tree, key, value)
    tree["algorithm"]["name"] = name
    try:
        tree["algorithm"] = kind.Settings.model_validate(tree["algorithm"])
        return Config.model_validate(tree)
    except ValidationError as error:
        raise ConfigError(explain_invalid_value(error, origin, kind.Settings)) from None
    except Exception as error:  # from a check of the user's own settings
        from zpala.system.user_code.imports import raised_at

        raise ConfigError(
            f"{file_label(name)}: invalid settings: {type(error).__name__}: {error}{raised_at(error)}."
        ) from error


def _algorithm(sources: Sequence[Source]) -> tuple[str, type[Algorithm]]:
    """Name and class of the run's algorithm, by default A2C. The path of a file is absolute."""
    from zpala.rl.registry import find_algorithm

    source = next(
        (source for source in sources if "algorithm.name" in source.values),
        Source("", {"algorithm.name": "a2c"}, {}),
    )
    try:
        name = absolute_file(str(source.values["algorithm.name"]))
        return name, find_algorithm(name)
    except ConfigError as error:
        raise ConfigError(f"{source.place('algorithm.name')}: algorithm.name: {error}.") from None


def _without_values_for_others(
    sources: Sequence[Source], name: str, kind: type[Algorithm]
) -> list[Source]:
    """``sources`` without the values that the run file or preset has for another algorithm, which a log line names.

    A subclass keeps the values of its parent. So do values without any algorithm's name.
    """
    asked = next(
        (
            source.values["algorithm.name"]
            for source in sources
            if "algorithm.name" in source.values
        ),
        None,
    )
    kept: list[Source] = []
    dropped: list[tuple[str, str, set[str]]] = []
    chosen_for: object = None
    for source in reversed(sources):  # the preset first
        chosen_for = source.values.get("algorithm.name", chosen_for)
        if source.name and chosen_for not in (None, asked) and not _is_a(kind, str(chosen_for)):
            tuned = {*TUNED, "environment.num_envs"} if source.name.startswith("preset ") else TUNED
            keys = {key for key in source.values if key.startswith("algorithm.") or key in tuned}
            if keys:
                dropped.append((source.name, file_label(str(chosen_for)), keys))
            source = Source(
                source.name,
                {key: value for key, value in source.values.items() if key not in keys},
                source.places,
            )
        kept.insert(0, source)
    given = {key for source in kept for key in source.values}
    known = {key for key, _ in fields(kind.Settings)} - given
    if missed := sorted({key for *_, keys in dropped for key in keys} & known):
        files, others = (
            " and ".join(dict.fromkeys(each))
            for each in zip(*((file, other) for file, other, _ in reversed(dropped)), strict=True)
        )
        _log.warning(
            "%s starts from its own defaults. Not used: the values for %s in %s (%s)",
            name,
            others,
            files,
            ", ".join(missed),
        )
    return kept


def _is_a(kind: type[Algorithm], name: str) -> bool:
    """Whether ``kind`` is the algorithm ``name`` or a subclass of it."""
    from zpala.rl.registry import find_algorithm

    if is_stored_object(name):  # each stored copy is a class of its own
        return file_label(name) in [base.__name__ for base in kind.__mro__]
    try:
        return issubclass(kind, find_algorithm(name))
    except ConfigError:
        return False


def _put(tree: dict[str, Any], key: str, value: object) -> None:
    section, _, field = key.partition(".")
    if not field:
        tree[section] = value
        return
    branch = tree.setdefault(section, {})
    name, _, argument = field.partition(".")
    if argument:
        branch[name] = {**branch.get(name, {}), argument: value}
    elif key in TABLES and isinstance(value, dict):
        branch[name] = {**branch.get(name, {}), **value}
    else:
        branch[name] = value
