"""Merges the settings of a run from their sources.

Precedence: command line > run file > preset > default. The task chooses the preset, unless the user names a preset or
an algorithm; see ``GivenSettings.accepted``. Every other setting changes only itself, and those that ``DERIVED`` lists
for it.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from zpala.config.cli_options import TABLES, command_line_source, setting_names, with_separate_entries
from zpala.config.sections import GIVEN_TABLE, NO_PRESET, Config, fields
from zpala.config.settings_source import BATCHED_PRESET, GivenSettings, SettingsSource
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
# These settings choose the preset, and so may change all others.
CHOOSING = ("preset", "algorithm.name", "run.init_from")
# If the user gives one of these settings, those beside it may follow, unless the user gives them, too.
DERIVED = {
    "run.time": ("run.total_env_steps",),
    "environment.num_envs": ("node.games_per_core", "node.fit_envs"),
    "environment.controller": ("environment.compare_only",),
    "algorithm.clip_rewards": ("algorithm.scale_rewards",),
}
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
    places: Mapping[str, str] | None = None,
    *,
    is_stored: bool = False,
) -> Config:
    """Merges the settings from all sources into one validated ``Config``, or raises ConfigError.

    ``overrides`` contains the settings of the command line, by dotted name such as "run.seed". Errors cite their
    options, or their ``places``. If ``run_file`` ``is_stored`` in a run, it is complete, so a setting that its preset
    has gained since then keeps its default.
    If the preset depends on the task's spaces, the result has none yet; see ``task_preset.py``.
    """
    file = file_source(run_file) if isinstance(run_file, Path) else run_file or SettingsSource("", {}, {})
    prefix = f"{GIVEN_TABLE}."
    recorded = {key.removeprefix(prefix): value for key, value in file.values.items() if key.startswith(prefix)}
    in_file = {key: value for key, value in file.values.items() if not key.startswith(prefix)}
    if "environment.num_envs" in overrides and in_file.get("node.fit_envs"):
        in_file["node.fit_envs"] = False
    sources = [command_line_source(overrides, places or {}), replace(file, values=in_file)]
    named = _merged(sources)
    preset = None if named.values.get("preset") == NO_PRESET else named.values.get("preset")
    if preset is not None:
        sources.append(preset_source(preset, named))
    name, algorithm = _choose_algorithm(sources)
    user = _merged(_without_values_for_others(sources, file_label(name), algorithm, warns=True)[:2])
    if is_stored:
        given = GivenSettings(SettingsSource("", recorded | with_separate_entries(overrides), {}))
        return _resolve(user, given, preset, is_stored=True)

    leaves_preset = "preset" not in user.values and ("algorithm.name" not in user.values or extends_a2c(name))
    given = GivenSettings(user, leaves_preset)
    if not leaves_preset:
        names_only_ppo = name == "ppo" and "preset" not in user.values and not _is_atari(user)
        return _resolve(user, replace(given, is_preset_open=names_only_ppo), preset)
    if _is_atari(user) and "run.init_from" not in user.values:
        return _resolve(user, given, IMAGE_PRESET)
    given = replace(given, is_preset_open=True)
    waiting = settings_awaiting_preset(given)
    ready = {key: value for key, value in user.values.items() if key not in waiting}
    return _resolve(replace(user, values=ready), given, None)


def with_preset(config: Config, preset: str | None, inherited: Mapping[str, object] | None = None) -> Config:
    """Resolves the settings that the user gave for ``config`` anew, with ``preset``. Raises ConfigError.

    The values ``inherited`` from an earlier run win over all others.
    """
    given = config.given
    # The values come from ``config``, because its paths are absolute, and a study or a benchmark has replaced some.
    replaced = config.run.model_fields_set if given.is_preset_open else ("seed", "directory")
    names = setting_names(given.source.values) | {f"run.{name}" for name in replaced}
    current = {name: value for name, value in config.values().items() if name in names}
    user = replace(given.source, values={**current, **settings_awaiting_preset(given), **(inherited or {})})
    return _resolve(user, replace(given, is_preset_open=False), preset)


def settings_awaiting_preset(given: GivenSettings) -> dict[str, object]:
    """Returns the ``given`` settings that A2C can't take, while the task may still choose another algorithm."""
    from zpala.rl.algorithm_lookup import ALGORITHMS

    if not given.is_preset_open or "algorithm.name" in given.source.values:
        return {}
    names = {name for algorithm in ALGORITHMS.values() for name in algorithm.Settings.model_fields}
    names -= ALGORITHMS[_DEFAULT_ALGORITHM].Settings.model_fields.keys()
    waiting = {"run.steps_from", *(f"algorithm.{name}" for name in names)}
    return {name: value for name, value in given.source.values.items() if name in waiting}


def _merged(sources: Sequence[SettingsSource]) -> SettingsSource:
    """Returns one source with the values of all ``sources``, of which the first wins."""
    values: dict[str, object] = {}
    places: dict[str, str] = {}
    for source in reversed(sources):
        entries = with_separate_entries(source.values)
        values |= entries
        places |= {key: source.place(key) for key in (*source.values, *entries)}
    return SettingsSource("", values, places)


def _resolve(user: SettingsSource, given: GivenSettings, preset: object, *, is_stored: bool = False) -> Config:
    """Completes the settings of ``user`` with those of ``preset`` and the defaults, and validates them."""
    sources = [replace(user, values={**user.values, "preset": preset})]
    if preset is not None:
        sources.append(preset_source(preset, user))
    name, algorithm = _choose_algorithm(sources)
    label = file_label(name)
    if preset is not None:
        sources = _without_values_for_others(sources, label, algorithm)
        values = _adapt_atari_preset(sources[1].values, user, algorithm)
        if given.leaves_preset and preset != BATCHED_PRESET:  # That preset was written for no particular task.
            values = _adapt_task_preset(values, user, name, algorithm)
        if "environment.num_envs" in given.source.values:  # The plan must keep the user's number.
            values = {key: value for key, value in values.items() if key not in DERIVED["environment.num_envs"]}
        if is_stored:  # The values are explicit, so that the nodes don't take the preset's when they read config.toml.
            defaults = field_defaults(algorithm.Settings)
            values = {key: defaults[key] for key in values}
        sources[1] = replace(sources[1], values=values)
    if user.values.get("run.time") is not None:
        sources.insert(1, SettingsSource("the default with a budget in time", {"run.total_env_steps": None}, {}))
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
        return Config.model_validate(tree).with_given(given)
    except ValidationError as error:
        raise ConfigError(explain_invalid_value(error, places, algorithm.Settings)) from None
    except Exception as error:  # A validator in the user's own settings has raised it.
        from zpala.system.user_code.imports import raised_at

        raise ConfigError(f"{label}: invalid settings: {type(error).__name__}: {error}{raised_at(error)}.") from error


def field_defaults(algorithm: type[AlgorithmSettings]) -> dict[str, object]:
    """Returns the value that each setting has without a preset, by dotted name."""
    optional = {name: field for name, field in fields(algorithm) if not field.is_required()}
    return {name: field.get_default(call_default_factory=True, validated_data={}) for name, field in optional.items()}


def names_that_differ(settings: Mapping[str, object], defaults: Mapping[str, object]) -> list[str]:
    """Returns the names of the ``settings`` that differ from their ``defaults``. A missing default is None."""
    return [name for name, value in settings.items() if value != _as_list(defaults.get(name))]


def _as_list(value: object) -> object:
    return [_as_list(entry) for entry in value] if isinstance(value, tuple | list) else value


def extends_a2c(name: str) -> bool:
    """Returns whether the algorithm ``name`` is the user's subclass of A2C."""
    from zpala.rl.algorithm_lookup import ALGORITHMS, find_algorithm

    return name not in ALGORITHMS and issubclass(find_algorithm(name), ALGORITHMS[_DEFAULT_ALGORITHM])


def _is_atari(user: SettingsSource) -> bool:
    from zpala.environments.name_resolution import is_atari_or_variant

    return is_atari_or_variant(str(user.values.get("environment.id", "")))


def _adapt_atari_preset(
    preset: Mapping[str, object], user: SettingsSource, algorithm: type[Algorithm]
) -> dict[str, object]:
    """Returns the values of ``preset``, without the settings of ``_ATARI_ONLY`` in other games.

    Only ALE reports lives. Clipping would make a reward of 100 worth as much as one of 1, so the
    algorithm scales rewards instead, if it can. With a fading entropy bonus, an agent gives up an
    action that has a cost, such as ViZDoom's shot, before it has learned when that action pays.
    """
    if not any(preset.get(key) for key in _ATARI_ONLY) or "environment.id" not in user.values or _is_atari(user):
        return dict(preset)
    values = {key: value for key, value in preset.items() if key not in _ATARI_ONLY}
    can_scale = "scale_rewards" in algorithm.Settings.model_fields
    if preset.get("algorithm.clip_rewards") and can_scale and not user.values.get("algorithm.clip_rewards"):
        values["algorithm.scale_rewards"] = True
    return values


def _adapt_task_preset(
    preset: Mapping[str, object], user: SettingsSource, name: str, algorithm: type[Algorithm]
) -> dict[str, object]:
    """Returns the values of ``preset``, without those that the user must ask for by its name.

    Its budget suits only the task that it was written for. Its wrapper, NormalizeReward, can't wrap every kind of
    environment, so the algorithm scales the rewards instead. The defaults that a subclass of A2C has changed stay.
    """
    from zpala.environments.name_resolution import is_in_gymnasium
    from zpala.rl.algorithms.a2c import A2CSettings

    values = dict(preset)
    if values.pop("environment.wrappers", None):
        values["algorithm.scale_rewards"] = True
    if "environment.id" in user.values and not _is_atari(user):
        values.pop("run.total_env_steps", None)
        has_replay = "capacity" in algorithm.Settings.model_fields
        if not (has_replay or is_in_gymnasium(str(user.values["environment.id"]))):
            values |= _with_default_environments(values) | {"node.fit_envs": True}
    if extends_a2c(name):
        inherited = field_defaults(A2CSettings)
        changed = [key for key, value in field_defaults(algorithm.Settings).items() if value != inherited.get(key)]
        values = {key: value for key, value in values.items() if key not in (*changed, *algorithm.DEFAULTS)}
    return values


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
    sources: Sequence[SettingsSource], name: str, algorithm: type[Algorithm], *, warns: bool = False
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
    if warns and (unused_keys := sorted(dropped_keys & keys_with_default)):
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
    if source.is_preset:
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
