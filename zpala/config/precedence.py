"""Merges the settings of a run from their sources.

Precedence: command line > run file > preset > default.
"""

from __future__ import annotations

import logging
from collections import ChainMap
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from zpala.config.cli_options import TABLES, command_line_source
from zpala.config.sections import Config, fields
from zpala.config.settings_source import SettingsSource
from zpala.config.toml_files import file_source, preset_source
from zpala.config.validation import check_source, explain_invalid_value
from zpala.environments.settings import EnvironmentConfig
from zpala.errors import ConfigError
from zpala.system.user_code.file_importer import absolute_file, file_label
from zpala.system.user_code.references import CodeReference

if TYPE_CHECKING:
    from zpala.rl.learning.algorithm import Algorithm
    from zpala.rl.learning.hyperparameters import AlgorithmSettings

_log = logging.getLogger(__name__)

IMAGE_PRESET = "pala"
_DEFAULT_ALGORITHM = "a2c"
# A preset or run file tunes these settings for its algorithm. If the run uses another algorithm,
# they are dropped, like the whole section [algorithm].
_TUNED = (
    "network.hidden_sizes",
    "network.activation",
    "network.separate_critic",
    "network.critic_layer_norm",
    "network.dueling",
    "network.squash_actions",
    "network.log_std_init",
    "network.state_dependent_std",
)
# A preset's values for these settings apply only to Atari games.
_ATARI_ONLY = ("environment.life_loss", "algorithm.clip_rewards", "algorithm.entropy_bonus_below")


def load_config(
    run_file: Path | SettingsSource | None,
    overrides: Mapping[str, object],
    *,
    is_stored: bool = False,
    task_preset: str | None = None,
) -> Config:
    """Merges the settings from all sources into one validated ``Config``, or raises ConfigError.

    ``overrides`` contains the settings of the command line, by dotted name such as "run.seed". If ``run_file``
    ``is_stored`` in a run, it is complete, so a setting that its preset has gained since then keeps its default.
    ``task_preset`` applies if the sources name no preset; see ``task_preset.py``.
    """
    sources = [command_line_source(overrides)]
    if run_file is not None:
        sources.append(run_file if isinstance(run_file, SettingsSource) else file_source(run_file))
    given = ChainMap(*(dict(source.values) for source in sources))
    if given.get("run.time") is not None and "run.total_env_steps" not in given:
        sources.append(SettingsSource("the default with a budget in time", {"run.total_env_steps": None}, {}))
    if given.get("node.fit_envs") and "environment.num_envs" in overrides:
        sources.insert(1, SettingsSource("--num-envs", {"node.fit_envs": False}, {}))
    if _is_plain_atari(sources):
        task_preset = IMAGE_PRESET
    is_chosen_by_task = task_preset is not None and not any("preset" in source.values for source in sources)
    if is_chosen_by_task:
        sources.append(SettingsSource("the default for this kind of task", {"preset": task_preset}, {}))
    if with_preset := [source for source in sources if source.values.get("preset") is not None]:
        sources.append(preset_source(with_preset[0].values["preset"], with_preset[0]))
    name, algorithm = _choose_algorithm(sources)
    label = file_label(name)
    sources = _without_values_for_others(sources, label, algorithm)
    if with_preset:
        sources[-1] = _adapt_atari_preset(sources, algorithm)
    if is_chosen_by_task:
        sources[-1] = _adapt_task_preset(sources, name, algorithm)
    if with_preset and any("environment.num_envs" in source.values for source in sources[:-1]):
        # The plan must not add games to the user's number.
        values = {key: 0 if key == "node.games_per_core" else value for key, value in sources[-1].values.items()}
        sources[-1] = replace(sources[-1], values=values)
    if with_preset and is_stored:
        # The values are explicit, so that the nodes don't take the preset's when they read config.toml.
        defaults = field_defaults(algorithm.Settings)
        sources[-1] = replace(sources[-1], values={key: defaults[key] for key in sources[-1].values})
    sources.append(SettingsSource(f"DEFAULTS of {label}", algorithm.DEFAULTS, {}))

    tree: dict[str, Any] = {"algorithm": {}}
    places: dict[str, str] = {}
    for source in reversed(sources):
        check_source(source, label, algorithm.Settings)
        for key, value in source.values.items():
            places[key] = source.place(key)
            _put(tree, key, value)
    if tree.get("environment", {}).get("controller") is not None and not algorithm.CAPABILITIES.correction:
        tree["environment"]["compare_only"] = True
    try:
        if "name" in tree["algorithm"]:  # ``model_fields_set`` tells later whether the user has chosen one.
            tree["algorithm"]["name"] = name
        tree["algorithm"] = algorithm.Settings.model_validate(tree["algorithm"])
        return Config.model_validate(tree)
    except ValidationError as error:
        raise ConfigError(explain_invalid_value(error, places, algorithm.Settings)) from None
    except Exception as error:  # A validator in the user's own settings has raised it.
        from zpala.system.user_code.imports import raised_at

        raise ConfigError(f"{label}: invalid settings: {type(error).__name__}: {error}{raised_at(error)}.") from error


def field_defaults(algorithm: type[AlgorithmSettings]) -> dict[str, object]:
    """Returns the value that each setting has without a preset, by dotted name."""
    optional = {name: field for name, field in fields(algorithm) if not field.is_required()}
    return {name: field.get_default(call_default_factory=True, validated_data={}) for name, field in optional.items()}


def chosen_settings(config: Config) -> list[str]:
    """Returns the names of the settings that differ from what the preset and the defaults give."""
    from zpala.rl.algorithm_lookup import find_algorithm

    algorithm = find_algorithm(config.algorithm.name)
    defaults = {**field_defaults(algorithm.Settings), "algorithm.name": _DEFAULT_ALGORITHM, **algorithm.DEFAULTS}
    if config.preset is not None:
        defaults |= preset_source(config.preset, SettingsSource("", {}, {})).values
    return names_that_differ(config.values(), defaults)


def names_that_differ(settings: Mapping[str, object], defaults: Mapping[str, object]) -> list[str]:
    """Returns the names of the ``settings`` that differ from their ``defaults``. A missing default is None."""
    return [name for name, value in settings.items() if value != _as_list(defaults.get(name))]


def _as_list(value: object) -> object:
    return [_as_list(entry) for entry in value] if isinstance(value, tuple | list) else value


def extends_a2c(name: str) -> bool:
    """Returns whether the algorithm ``name`` is the user's subclass of A2C."""
    from zpala.rl.algorithm_lookup import ALGORITHMS, find_algorithm

    return name not in ALGORITHMS and issubclass(find_algorithm(name), ALGORITHMS[_DEFAULT_ALGORITHM])


def _is_plain_atari(sources: Sequence[SettingsSource]) -> bool:
    """Returns whether the ``sources`` select an Atari game, and leave the preset to it."""
    values: dict[str, Any] = dict(ChainMap(*(dict(source.values) for source in sources)))
    env_id = values.get("environment.id")
    if values.keys() & {"preset", "network.name"} or not isinstance(env_id, str):
        return False
    if "algorithm.name" in values and not extends_a2c(_choose_algorithm(sources)[0]):
        return False
    from zpala.environments.name_resolution import is_atari_or_variant

    return is_atari_or_variant(env_id)


def _adapt_atari_preset(sources: Sequence[SettingsSource], algorithm: type[Algorithm]) -> SettingsSource:
    """Returns the preset (the last of the ``sources``), without the settings of ``_ATARI_ONLY`` in other games.

    Only ALE reports lives. Clipping would make a reward of 100 worth as much as one of 1, so the
    algorithm scales rewards instead, if it can. With a fading entropy bonus, an agent gives up an
    action that has a cost, such as ViZDoom's shot, before it has learned when that action pays.
    """
    preset = sources[-1]
    if not any(preset.values.get(key) for key in _ATARI_ONLY):
        return preset
    from zpala.environments.name_resolution import is_atari_or_variant

    chosen = ChainMap(*(dict(source.values) for source in sources))
    if is_atari_or_variant(str(chosen["environment.id"])):
        return preset
    values = {key: value for key, value in preset.values.items() if key not in _ATARI_ONLY}
    is_clipping_given = any(source.values.get("algorithm.clip_rewards") for source in sources[:-1])
    can_scale = "scale_rewards" in algorithm.Settings.model_fields
    if preset.values.get("algorithm.clip_rewards") and can_scale and not is_clipping_given:
        values["algorithm.scale_rewards"] = True
    return replace(preset, values=values)


def _adapt_task_preset(sources: Sequence[SettingsSource], name: str, algorithm: type[Algorithm]) -> SettingsSource:
    """Returns the preset (the last of the ``sources``) without the values that the user must ask for by its name.

    Its budget suits only the task that it was written for. Its wrapper, NormalizeReward, can't wrap every kind of
    environment, so the algorithm scales the rewards instead. The defaults that a subclass of A2C has changed stay.
    """
    from zpala.environments.name_resolution import is_atari_or_variant, is_in_gymnasium
    from zpala.rl.algorithms.a2c import A2CSettings

    values = dict(sources[-1].values)
    if values.pop("environment.wrappers", None):
        values["algorithm.scale_rewards"] = True
    chosen = ChainMap(*(dict(source.values) for source in sources))
    env_id = str(chosen["environment.id"])
    if not is_atari_or_variant(env_id):
        values.pop("run.total_env_steps", None)
        if not is_in_gymnasium(env_id) and "capacity" not in algorithm.Settings.model_fields:
            values |= _with_default_environments(values)
            values["node.fit_envs"] = not any("environment.num_envs" in source.values for source in sources[:-1])
    if extends_a2c(name):
        inherited = field_defaults(A2CSettings)
        changed = [key for key, value in field_defaults(algorithm.Settings).items() if value != inherited.get(key)]
        values = {key: value for key, value in values.items() if key not in (*changed, *algorithm.DEFAULTS)}
    return replace(sources[-1], values=values)


def _with_default_environments(preset: Mapping[str, Any]) -> dict[str, object]:
    """Returns the settings that divide the batch of ``preset`` among the default number of environments.

    The preset's own number suits fast environments. A slow simulator would leave most cores idle with so few.
    """
    num_envs = EnvironmentConfig().num_envs
    batch = preset["algorithm.num_steps"] * preset["environment.num_envs"]
    return {"environment.num_envs": num_envs, "algorithm.num_steps": batch // num_envs}


def _choose_algorithm(sources: Sequence[SettingsSource]) -> tuple[str, type[Algorithm]]:
    """Returns the name and the class of the run's algorithm. A file path in the name is made absolute."""
    from zpala.rl.algorithm_lookup import find_algorithm

    source = next(
        (source for source in sources if "algorithm.name" in source.values),
        SettingsSource("", {"algorithm.name": _DEFAULT_ALGORITHM}, {}),
    )
    try:
        name = absolute_file(str(source.values["algorithm.name"]))
        return name, find_algorithm(name)
    except ConfigError as error:
        raise ConfigError(f"{source.place('algorithm.name')}: algorithm.name: {error}.") from None


def _without_values_for_others(
    sources: Sequence[SettingsSource], name: str, algorithm: type[Algorithm]
) -> list[SettingsSource]:
    """Returns ``sources`` without the hyperparameters that were tuned for another algorithm.

    A TOML file or preset may be written for DQN while the command line selects PPO. The file's values
    for DQN are then dropped, and a warning lists them. They are kept if ``algorithm`` is a subclass of
    the file's algorithm, or if neither the file nor its preset names an algorithm.
    ``sources`` has the highest precedence first.
    """
    names = (source.values.get("algorithm.name") for source in sources)
    requested = next(filter(None, names), None)
    kept: list[SettingsSource] = []
    dropped_keys: set[str] = set()
    tuned_by_source: dict[str, str] = {}
    tuned_for: object = None
    for source in reversed(sources):  # The preset comes first.
        tuned_for = source.values.get("algorithm.name", tuned_for)
        keys = _tuned_keys(source)
        is_other = tuned_for not in (None, requested)
        if keys and is_other and not _is_subclass(algorithm, str(tuned_for)):
            dropped_keys |= keys
            tuned_by_source[source.name] = file_label(str(tuned_for))
            values = {key: value for key, value in source.values.items() if key not in keys}
            source = replace(source, values=values)
        kept.insert(0, source)

    given_keys = {key for source in kept for key in source.values}
    keys_with_default = {key for key, _ in fields(algorithm.Settings)} - given_keys
    if unused_keys := sorted(dropped_keys & keys_with_default):
        _log.warning(
            "%s starts from its own defaults. Not used: the values for %s in %s (%s)",
            name,
            " and ".join(dict.fromkeys(reversed(tuned_by_source.values()))),
            " and ".join(reversed(tuned_by_source)),
            ", ".join(unused_keys),
        )
    return kept


def _tuned_keys(source: SettingsSource) -> set[str]:
    """Returns the names of the algorithm-specific hyperparameters that a preset or TOML file sets."""
    if not source.name:
        return set()  # Values from the command line always apply to the run's algorithm.
    tuned = set(_TUNED)
    if source.name.startswith("preset "):
        tuned.add("environment.num_envs")
    return {key for key in source.values if key.startswith("algorithm.") or key in tuned}


def _is_subclass(algorithm: type[Algorithm], name: str) -> bool:
    """Returns whether ``algorithm`` is the algorithm called ``name``, or a subclass of it."""
    from zpala.rl.algorithm_lookup import find_algorithm

    reference = CodeReference.parse(name)
    if reference.is_stored:  # Each stored copy is a distinct class, so compare the names.
        return reference.label in [base.__name__ for base in algorithm.__mro__]
    try:
        return issubclass(algorithm, find_algorithm(name))
    except ConfigError:
        return False


def _put(tree: dict[str, Any], key: str, value: object) -> None:
    """Stores ``value`` under the dotted name ``key``. The entries of a table are merged."""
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
