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

# A preset or run file tunes these settings for its algorithm. If the run uses another algorithm,
# they are dropped, like the whole section [algorithm].
TUNED = (
    "network.hidden_sizes",
    "network.activation",
    "network.separate_critic",
    "network.dueling",
    "network.squash_actions",
    "network.log_std_init",
    "network.state_dependent_std",
)


def load_config(
    run_file: Path | Source | None, overrides: Mapping[str, object], environ: Mapping[str, str]
) -> Config:
    """Merges the settings from all their origins into one validated ``Config``.

    The command line has the highest precedence, then environment variables, the TOML file, the
    preset and the defaults.

    Args:
        run_file: The path of a TOML file of settings, the settings that were read from one, or
            None.
        overrides: The settings of the command line, by dotted name such as "run.seed".
        environ: The environment variables.

    Raises:
        ConfigError: A source can't be read, or a setting is unknown or invalid.
    """
    sources = [command_line_source(overrides), variables_source(environ)]
    if run_file is not None:
        sources.append(run_file if isinstance(run_file, Source) else file_source(run_file))
    for source in sources:
        check_keys(source)
        check_values(source)
    with_preset = [source for source in sources if source.values.get("preset") is not None]
    if with_preset:
        sources.append(preset_source(with_preset[0].values["preset"], with_preset[0]))
        check_keys(sources[-1])
    name, algorithm = _choose_algorithm(sources)
    defaults = Source(f"DEFAULTS of {file_label(name)}", algorithm.DEFAULTS, {})
    check_keys(defaults)
    sources = [*_without_values_for_others(sources, file_label(name), algorithm), defaults]

    tree: dict[str, Any] = {"algorithm": {}}
    origin: dict[str, Source] = {}
    for source in reversed(sources):
        check_algorithm_keys(source, file_label(name), algorithm)
        for key, value in source.values.items():
            origin[key] = source
            _put(tree, key, value)
    tree["algorithm"]["name"] = name
    try:
        tree["algorithm"] = algorithm.Settings.model_validate(tree["algorithm"])
        return Config.model_validate(tree)
    except ValidationError as error:
        raise ConfigError(explain_invalid_value(error, origin, algorithm.Settings)) from None
    except Exception as error:  # A validator in the user's own settings has raised it.
        from zpala.system.user_code.imports import raised_at

        raise ConfigError(
            f"{file_label(name)}: invalid settings: {type(error).__name__}: "
            f"{error}{raised_at(error)}."
        ) from error


def _choose_algorithm(sources: Sequence[Source]) -> tuple[str, type[Algorithm]]:
    """Returns the name and the class of the algorithm that the settings select; A2C by default.

    The first of ``sources`` that sets ``algorithm.name`` wins. A file's path in the name is made
    absolute.
    """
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
    sources: Sequence[Source], name: str, algorithm: type[Algorithm]
) -> list[Source]:
    """Returns ``sources`` without the hyperparameters that were tuned for another algorithm.

    A TOML file or preset may be written for DQN while the command line selects PPO. Its values for
    DQN are then dropped, and a warning lists them. They are kept if ``algorithm`` is a subclass of
    the file's algorithm, or if neither the file nor a preset below it names an algorithm.

    Args:
        sources: The sources, with the highest precedence first.
        name: Name of the run's algorithm, for the warning.
        algorithm: Class of the run's algorithm.
    """
    names = [
        source.values["algorithm.name"] for source in sources if "algorithm.name" in source.values
    ]
    requested = names[0] if names else None
    kept: list[Source] = []
    dropped_keys: set[str] = set()
    dropped_sources: list[str] = []
    other_algorithms: list[str] = []
    tuned_for: object = None
    for source in reversed(sources):  # The preset comes first.
        tuned_for = source.values.get("algorithm.name", tuned_for)
        if (
            source.name
            and tuned_for not in (None, requested)
            and not _is_subclass(algorithm, str(tuned_for))
        ):
            keys = _tuned_keys(source)
            if keys:
                dropped_keys |= keys
                dropped_sources.insert(0, source.name)
                other_algorithms.insert(0, file_label(str(tuned_for)))
            values = {key: value for key, value in source.values.items() if key not in keys}
            source = Source(source.name, values, source.places)
        kept.insert(0, source)

    given_keys = {key for source in kept for key in source.values}
    keys_with_default = {key for key, _ in fields(algorithm.Settings)} - given_keys
    if unused_keys := sorted(dropped_keys & keys_with_default):
        _log.warning(
            "%s starts from its own defaults. Not used: the values for %s in %s (%s)",
            name,
            " and ".join(dict.fromkeys(other_algorithms)),
            " and ".join(dict.fromkeys(dropped_sources)),
            ", ".join(unused_keys),
        )
    return kept


def _tuned_keys(source: Source) -> set[str]:
    """Returns the names of the settings in ``source`` that are specific to its algorithm.

    These are the section ``[algorithm]``, the network's settings in ``TUNED``, and a preset's
    ``environment.num_envs``.
    """
    tuned = set(TUNED)
    if source.name.startswith("preset "):
        tuned.add("environment.num_envs")
    return {key for key in source.values if key.startswith("algorithm.") or key in tuned}


def _is_subclass(algorithm: type[Algorithm], name: str) -> bool:
    """Returns whether ``algorithm`` is the algorithm called ``name``, or a subclass of it."""
    from zpala.rl.registry import find_algorithm

    if is_stored_object(name):  # Each stored copy is a distinct class, so compare the names.
        return file_label(name) in [base.__name__ for base in algorithm.__mro__]
    try:
        return issubclass(algorithm, find_algorithm(name))
    except ConfigError:
        return False


def _put(tree: dict[str, Any], key: str, value: object) -> None:
    """Stores ``value`` in the nested dict ``tree`` under the dotted name ``key``.

    A dict-valued setting such as ``environment.args`` is merged with its existing entries.
    """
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
