"""Merges the settings of a run from their sources, and reports invalid values.

Precedence: command line > ``ZPALA_*`` variable > run file (TOML) > preset > default. ``sections.py`` declares the settings, and every
algorithm its own.
"""

from __future__ import annotations

import difflib
import json
import logging
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from importlib import resources
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_args, get_origin

from pydantic import Field, SerializeAsAny, ValidationError, field_validator, model_validator

from zpala.config.sections import EnvironmentConfig, NetworkConfig, NodeConfig, RunConfig
from zpala.config.sources import Source, parse_value, toml_source, toml_value
from zpala.errors import closest
from zpala.gossip.settings import GossipSettings
from zpala.rl.learning.hyperparameters import AlgorithmSettings, Schedule
from zpala.settings_base import Section
from zpala.system.paths import FileNameError, decode_text, user_path
from zpala.system.user_code.files import absolute_file, file_label
from zpala.system.user_code.objects import has_file

if TYPE_CHECKING:
    from zpala.rl.learning.algorithm import Algorithm

_log = logging.getLogger(__name__)

# Settings with a command-line option of their own: option -> field. ``ZPALA_<OPTION>`` sets the same field.
OPTION_FIELDS: Mapping[str, str] = {
    "preset": "preset",
    "env": "environment.id",
    "algorithm": "algorithm.name",
    "total_env_steps": "run.total_env_steps",
    "target_return": "run.target_return",
    "eval_every": "run.eval_every",
    "eval_patience": "run.eval_patience",
    "num_envs": "environment.num_envs",
    "cluster_envs": "environment.cluster_envs",
    "network": "network.name",
    "freeze": "network.freeze",
    "workers": "environment.workers",
    "num_steps": "algorithm.num_steps",
    "lr": "algorithm.lr",
    "seed": "run.seed",
    "deterministic": "run.deterministic",
    "run_dir": "run.directory",
    "init_from": "run.init_from",
    "init_parts": "run.init_parts",
    "device": "node.device",
    "topology": "gossip.topology",
    "max_staleness": "gossip.max_staleness",
    "gossip": "gossip.enabled",
    "wait_for": "gossip.wait_for",
    "start_timeout": "gossip.start_timeout_s",
    "listen": "node.listen",
    "name": "node.name",
    "key": "node.key",
    "insecure": "node.insecure",
}

# Tables with keys of the user's own, and the option that sets one entry.
TABLES: Mapping[str, str] = {
    "environment.args": "env-arg",
    "run.eval_args": "eval-arg",
    "network.args": "network-arg",
    "run.target": "target",
}

# Former settings and what they are now. Other fields of the former sections are in [algorithm] under the same name.
REMOVED: Mapping[str, str] = {
    "optimizer.name": "algorithm.optimizer",
    "optimizer.epsilon": "algorithm.optimizer_epsilon",
    "optimizer.epsilon_inside_root": 'algorithm.optimizer = "rmsprop_tf"',
    "optimizer.anneal": "algorithm.lr = [start, 0]",
    "optimizer.alpha": "always 0.99",
    "optimizer.beta1": "always 0.9",
    "optimizer.beta2": "always 0.999",
    "ppo.anneal_clip_range": "algorithm.clip_range = [start, 0]",
    "dqn.final_epsilon": "algorithm.epsilon = [1, end, fraction of the run]",
    "dqn.exploration_fraction": "algorithm.epsilon = [1, end, fraction of the run]",
    "dqn.target_update_weight": "always 1",
    "dqn.priority_exponent": "always 0.6",
    "dqn.priority_beta": "always 0.4",
    "nstep_q.exploration_fraction": "algorithm.epsilon = [1, end, fraction of the run]",
    "nstep_q.target_update_weight": "always 1",
    "nstep_q.epsilon_shares": "equal for all of algorithm.final_epsilons",
    "environment.frame_skip": "always 4",
    "environment.noop_max": "always 30",
    "environment.max_episode_frames": "always 108000; see environment.max_episode_steps",
    "environment.full_action_space": "always false",
    "network.core": "network.lstm_size",
    "network.core_size": "network.lstm_size",
    "network.channels_last": "automatic",
    "algorithm.args": "in [algorithm] itself",
    "algorithm.reuse_activations": "automatic",
    "node.actors": "always 1",
    "node.groups": "automatic",
}
FORMER_SECTIONS = ("optimizer", "ppo", "nstep_q", "dqn", "sac")

# Values that belong to the algorithm of a preset or run file. With another algorithm they are dropped, as all of [algorithm].
TUNED = ("network.hidden_sizes", "network.activation", "network.separate_critic", "network.dueling", "network.squash_actions")


OTHER_NAMES = {"total_timesteps": "total_env_steps", "env_id": "env", "learning_rate": "lr"}  # of options, as in other libraries


class ConfigError(Exception):
    """A setting is invalid. The message names the source, line, field and fix. Exit status 2."""


def _default_algorithm() -> AlgorithmSettings:
    from zpala.rl.algorithms.a2c import A2CSettings

    return A2CSettings()


class Config(Section):
    """All settings of one node of one run."""

    preset: str | None = Field(None, description="Name of a preset: settings for one task. zpala config presets lists them.")
    run: RunConfig = RunConfig()
    environment: EnvironmentConfig = EnvironmentConfig()
    network: NetworkConfig = NetworkConfig()
    algorithm: SerializeAsAny[AlgorithmSettings] = Field(default_factory=_default_algorithm)
    gossip: GossipSettings = GossipSettings()
    node: NodeConfig = NodeConfig()

    @field_validator("algorithm", mode="before")
    @classmethod
    def _settings_by_name(cls, algorithm: object) -> object:
        """``{"name": "ppo", "epochs": 4}`` becomes ``PPOSettings``."""
        if not isinstance(algorithm, Mapping):
            return algorithm
        from zpala.rl.registry import find_algorithm

        return find_algorithm(str(algorithm.get("name", "a2c"))).Settings.model_validate(algorithm)

    @field_validator("gossip")
    @classmethod
    def _absolute(cls, gossip: GossipSettings) -> GossipSettings:
        """With the absolute path of a topology's file, so that a run can be resumed in any working directory."""
        if not gossip.topology.endswith((".py", ".edges")):
            return gossip
        return gossip.model_copy(update={"topology": os.path.abspath(user_path(gossip.topology))})

    @model_validator(mode="after")
    def _check(self) -> Config:
        rollout, capacity = self.algorithm.num_steps * self.environment.num_envs, getattr(self.algorithm, "capacity", None)
        if capacity is not None and capacity < rollout:
            raise ValueError(
                f"algorithm.capacity = {capacity} is less than one rollout, algorithm.num_steps x environment.num_envs = {rollout}. "
                f"Set algorithm.capacity to at least {rollout}"
            )
        return self

    def own_names(self) -> list[str]:
        """The settings that may name functions or classes of the user."""
        called = [text.partition("(")[0] for text in (*self.environment.wrappers, *self.run.callbacks)]
        of_algorithm = [value for value in dict(self.algorithm).values() if isinstance(value, str) and ":" in value]
        return [self.environment.id, self.network.name, *of_algorithm, *called]

    def to_toml(self, *, everything: bool = True) -> str:
        """A run file that loads to this configuration. Fields that are None are left out.

        Args:
            everything: also the settings that no source has set, except for those of the algorithm, which are always there.
        """
        lines = ["# All settings of a zpala run." if everything else "# Settings of this run. All others have their defaults."]
        if self.preset is not None:
            lines.append(f"preset = {toml_value(self.preset)}")
        for name in SECTIONS:
            section = getattr(self, name)
            shown = [
                field
                for field in type(section).model_fields
                if everything or name == "algorithm" or field in section.model_fields_set or f"{name}.{field}" in _ALWAYS
            ]
            # TOML has neither the enumerations nor the sets that the user's own settings may be.
            written = section.model_dump(mode="json") if name == "algorithm" else dict(section)
            values = [f"{field} = {toml_value(written[field])}" for field in shown if written[field] is not None]
            lines += ["", f"[{name}]", *values] if values else []
        return "\n".join(lines) + "\n"


SECTIONS: tuple[str, ...] = tuple(name for name in Config.model_fields if name != "preset")
_ALWAYS = ("run.seed", "run.total_env_steps", "environment.id", "environment.num_envs")


def fields(algorithm: type[AlgorithmSettings] = AlgorithmSettings) -> Iterator[tuple[str, Any]]:
    """(dotted name, pydantic field) of every setting. ``algorithm``: settings of which one; by default those that all have."""
    yield "preset", Config.model_fields["preset"]
    for section in SECTIONS:
        model: Any = algorithm if section == "algorithm" else Config.model_fields[section].annotation
        for name, field in model.model_fields.items():
            yield f"{section}.{name}", field


def load_config(run_file: Path | None, overrides: Mapping[str, object], environ: Mapping[str, str]) -> Config:
    """Merge all sources into one Config. ``overrides`` is the command line: dotted name -> value. Raises ConfigError."""
    sources = [_command_line_source(overrides), _environment_source(environ)]
    if run_file is not None:
        sources.append(_file_source(run_file))
    for source in sources:
        _check_keys(source)
        _check_values(source)
    preset = next((value for source in sources for value in [source.values.get("preset")] if value is not None), None)
    if preset is not None:
        sources.append(_preset_source(preset, next(source for source in sources if source.values.get("preset") is not None)))
    name, kind = _algorithm(sources)
    defaults = Source(f"DEFAULTS of {file_label(name)}", kind.DEFAULTS, {})
    _check_keys(defaults)
    sources = [*_without_values_for_others(sources, file_label(name), kind), defaults]

    tree: dict[str, Any] = {"algorithm": {}}
    origin: dict[str, Source] = {}
    for source in reversed(sources):
        _check_algorithm_keys(source, file_label(name), kind)
        for key, value in source.values.items():
            origin[key] = source
            _put(tree, key, _on_schedule(key, value, tree["algorithm"], kind))
    tree["algorithm"]["name"] = name
    try:
        tree["algorithm"] = kind.Settings.model_validate(tree["algorithm"])
        return Config.model_validate(tree)
    except ValidationError as error:
        raise ConfigError(_explain(error, origin, kind.Settings)) from None
    except Exception as error:  # from a check of the user's own settings
        from zpala.system.user_code.imports import raised_at

        raise ConfigError(f"{file_label(name)}: invalid settings: {type(error).__name__}: {error}{raised_at(error)}.") from error


def parse_assignment(text: str) -> tuple[str, object]:
    """``section.field=value`` of ``--set`` -> (dotted name, value)."""
    name, separator, value = text.partition("=")
    if not separator or not name.strip():
        raise ConfigError(f"--set {text!r}: expected section.field=value, for example --set gossip.max_staleness=32.")
    return name.strip(), _setting_value(name.strip(), value)


def parse_argument(table: str, text: str) -> tuple[str, object]:
    """``key=value`` of the option that sets an entry of ``table`` (a name of ``TABLES``) -> (dotted name, value)."""
    name, separator, value = text.partition("=")
    if table == "run.target":
        if not separator or not name.strip():
            raise ConfigError(f"--target {text!r}: expected NAME=VALUE, for example --target return=475 or --target env/is_success=0.9.")
        return "run.target_return" if name.strip() == "return" else f"{table}.{name.strip()}", parse_value(value)
    if not separator or not name.strip().isidentifier():
        option = TABLES[table]
        raise ConfigError(f"--{option} {text!r}: expected key=value with the name of an argument, for example --{option} size=8.")
    return f"{table}.{name.strip()}", parse_value(value)


def option_value(field: str, text: str | Sequence[str]) -> object:
    """Parse the ``text`` of an option or variable for ``field``; of an option that can be repeated, all its texts."""
    if not isinstance(text, str):
        values = [parse_value(each) for each in text]
        return [entry for value in values for entry in (value if isinstance(value, list) else [value])]
    return text if _is_text(field) else parse_value(text)


def _setting_value(field: str, text: str) -> object:
    """For a text field, 5 is the string "5"."""
    value = parse_value(text)
    return text.strip() if _is_text(field) and not isinstance(value, str | None) else value


def preset_names() -> list[str]:
    return sorted(entry.name.removesuffix(".toml") for entry in _presets().iterdir() if entry.name.endswith(".toml"))


def _presets() -> Traversable:
    return resources.files("zpala.config").joinpath("presets")


# -------------------------------------------------------------------------------------------------------------------- algorithm


def _algorithm(sources: Sequence[Source]) -> tuple[str, type[Algorithm]]:
    """Name and class of the run's algorithm, by default A2C. The path of a file is absolute."""
    from zpala.rl.registry import AlgorithmError, find_algorithm

    source = next((source for source in sources if "algorithm.name" in source.values), Source("", {"algorithm.name": "a2c"}, {}))
    try:
        name = absolute_file(str(source.values["algorithm.name"]))
        return name, find_algorithm(name)
    except (AlgorithmError, FileNameError) as error:
        raise ConfigError(f"{source.place('algorithm.name')}: algorithm.name: {error}.") from None


def _without_values_for_others(sources: Sequence[Source], name: str, kind: type[Algorithm]) -> list[Source]:
    """``sources`` without the values that the run file or preset has for another algorithm, which a log line names.

    A subclass keeps the values of its parent. So do values without any algorithm's name.
    """
    asked = next((source.values["algorithm.name"] for source in sources if "algorithm.name" in source.values), None)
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
            source = Source(source.name, {key: value for key, value in source.values.items() if key not in keys}, source.places)
        kept.insert(0, source)
    given = {key for source in kept for key in source.values}
    known = {key for key, _ in fields(kind.Settings)} - given
    if missed := sorted({key for *_, keys in dropped for key in keys} & known):
        files, others = (
            " and ".join(dict.fromkeys(each)) for each in zip(*((file, other) for file, other, _ in reversed(dropped)), strict=True)
        )
        _log.warning("%s starts from its own defaults. Not used: the values for %s in %s (%s)", name, others, files, ", ".join(missed))
    return kept


def _is_a(kind: type[Algorithm], name: str) -> bool:
    """Whether ``kind`` is the algorithm ``name`` or a subclass of it."""
    from zpala.rl.registry import AlgorithmError, find_algorithm

    try:
        return issubclass(kind, find_algorithm(name))
    except AlgorithmError:
        return not has_file(name)  # of an earlier program, which gave ``kind``, too


def _check_algorithm_keys(source: Source, name: str, kind: type[Algorithm]) -> None:
    """Reject settings that the algorithm ``name`` doesn't have."""
    from zpala.rl.registry import ALGORITHMS

    for key in source.values:
        section, _, field = key.partition(".")
        if section != "algorithm" or field in kind.Settings.model_fields:
            continue
        others = [other for other, each in ALGORITHMS.items() if field in each.Settings.model_fields]
        alike = difflib.get_close_matches(field, kind.Settings.model_fields, n=1, cutoff=0.7)
        hint = f"It is a setting of {', '.join(others)}." if others else closest(field, kind.Settings.model_fields)
        if field in OTHER_NAMES or (others and alike):
            hint = f"Did you mean {OTHER_NAMES.get(field) or alike[0]}?"
        raise ConfigError(f"{source.place(key)}: unknown field {field!r} in [algorithm] of {name}. {hint}")


def _on_schedule(key: str, value: object, below: Mapping[str, object], kind: type[Algorithm]) -> object:
    """``value``; as the start of the schedule that sources of lower precedence have for ``key``, if it is a number."""
    section, _, name = key.partition(".")
    field = kind.Settings.model_fields.get(name)
    if section != "algorithm" or field is None or field.annotation != get_args(Schedule)[0] or not isinstance(value, int | float):
        return value
    schedule = below.get(name, field.default)
    return [value, *schedule[1:]] if isinstance(schedule, list | tuple) else value


# ---------------------------------------------------------------------------------------------------------------------- sources


@cache
def _known() -> frozenset[str]:
    return frozenset(name for name, _ in fields())


def _check_keys(source: Source) -> None:
    """Reject unknown names and suggest the closest ones."""
    for key in source.values:
        section, _, field = key.partition(".")
        place = source.place(key)
        if key in REMOVED or section in FORMER_SECTIONS:
            raise ConfigError(f"{place}: {key} is now {REMOVED.get(key, f'algorithm.{field}' if field else 'in [algorithm]')}.")
        if key in _known() or _table_of(key) is not None or (section == "algorithm" and field):  # the algorithm's own: see below
            continue
        if field and section in SECTIONS:
            names = [name.partition(".")[2] for name in _known() if name.startswith(section + ".")]
            raise ConfigError(f"{place}: unknown field {field!r} in [{section}]. {closest(field, names)}")
        if section in SECTIONS:
            raise ConfigError(f"{place}: {section} is a section, not a field. Write [{section}] and its fields below it.")
        elsewhere = sorted(name for name in _known() if name.endswith(f".{field or section}"))
        if elsewhere:
            raise ConfigError(f"{place}: unknown field {key!r}. Did you mean {' or '.join(elsewhere)}?")
        what = f"section [{section}]" if field else f"field {key!r}"
        raise ConfigError(f"{place}: unknown {what}. {closest(section, ['preset', *SECTIONS])}")


def _check_values(source: Source) -> None:
    """Reject values that TOML can't represent, because config.toml must have all settings."""
    for key, value in source.values.items():
        try:
            toml_value(value)
        except ValueError as error:
            raise ConfigError(f"{source.place(key)}: {value!r} can't be written in a run file: {error}.") from None


def _command_line_source(overrides: Mapping[str, object]) -> Source:
    flags = {field: f"--{option.replace('_', '-')} (or --set {field})" for option, field in OPTION_FIELDS.items()}
    flags |= {"environment.wrappers": "--wrapper", "run.callbacks": "--callback"}
    places = {key: flags.get(key, f"--set {key}") for key in overrides}
    for key in overrides:
        if (table := _table_of(key)) is not None:
            places[key] = f"--{TABLES[table]} {key.removeprefix(f'{table}.')}"
    return Source("", dict(overrides), places)


def _environment_source(environ: Mapping[str, str]) -> Source:
    """``ZPALA_<OPTION>`` and ``ZPALA_<SECTION>_<FIELD>``. Misspelt fields of a known section are errors; other variables are ignored."""
    variables = {f"ZPALA_{name.replace('.', '_').upper()}": name for name, _ in fields()}
    variables |= {f"ZPALA_{option.upper()}": field for option, field in OPTION_FIELDS.items()}
    values: dict[str, object] = {}
    places: dict[str, str] = {}
    for variable in sorted(environ):
        key = variables.get(variable)
        section = next((section for section in (*SECTIONS, *FORMER_SECTIONS) if variable.startswith(f"ZPALA_{section.upper()}_")), None)
        of_kubernetes = re.search(r"_SERVICE_|_PORT(_|$)", variable) is not None  # Kubernetes sets these for a service named zpala-node
        if key is None and (section is None or of_kubernetes):
            continue
        if key is None and section in ("algorithm", *FORMER_SECTIONS):  # checked with the other sources
            key = f"{section}.{variable.removeprefix(f'ZPALA_{section.upper()}_').lower()}"
        if key is None:
            raise ConfigError(f"environment variable {variable}: unknown setting. {closest(variable, variables)}")
        values[key] = option_value(key, environ[variable])
        places[key] = f"environment variable {variable}"
    return Source("", values, places)


def _file_source(path: Path) -> Source:
    try:
        return _read_toml(decode_text(path.read_bytes()), str(path))
    except OSError as error:
        raise ConfigError(f"{path}: cannot read the run file ({error.strerror}). Name an existing TOML file.") from None
    except UnicodeDecodeError:
        raise ConfigError(f"{path}: the run file is not UTF-8 text. Save it as UTF-8.") from None


def _preset_source(name: object, asked_by: Source) -> Source:
    names = preset_names()
    if name not in names:
        raise ConfigError(f"{asked_by.place('preset')}: unknown preset {name!r}. {closest(str(name), names)}")
    source = _read_toml(_presets().joinpath(f"{name}.toml").read_text(encoding="utf-8"), f"preset {name}")
    _check_keys(source)
    return source


def _read_toml(text: str, name: str) -> Source:
    try:
        return toml_source(text, name)
    except ValueError as error:  # TOMLDecodeError, or a number of too many digits
        raise ConfigError(f"{name}: invalid TOML: {error}. Write strings in quotes and sections in [brackets].") from None


def _table_of(key: str) -> str | None:
    """The table of arguments that ``key`` is an entry of."""
    return next((table for table in TABLES if key.startswith(f"{table}.")), None)


def _is_text(key: str) -> bool:
    """Whether the field is a string, so that ``ZPALA_NAME=5`` means "5"."""
    known = dict(fields()).get(key)
    annotation = None if known is None else known.annotation
    return (
        annotation != get_args(Schedule)[0]
        and get_origin(annotation) not in (dict, tuple)
        and (annotation is str or str in get_args(annotation) or Path in get_args(annotation))
    )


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


# ---------------------------------------------------------------------------------------------------------------------- errors


def _explain(error: ValidationError, origin: Mapping[str, Source], algorithm: type[AlgorithmSettings]) -> str:
    """The first invalid value as one paragraph: place, field, value, allowed values."""
    first = error.errors(include_url=False)[0]
    path = [*(["algorithm"] if error.title == algorithm.__name__ else []), *map(str, first["loc"])]
    known = dict(fields(algorithm))
    key = ".".join(path[:2])
    if first["type"] == "value_error" and len(path) < 2:  # a check of several fields: name the source of each
        message = str(first["ctx"]["error"])
        section = path[0] if path else ""
        mentioned = [name for name in known if re.search(rf"\b{name if not section else name.partition('.')[2]}\b", message)]
        places = [origin[name].place(name) for name in mentioned if name in origin and (not section or name.startswith(section + "."))]
        return f"{'; '.join(dict.fromkeys(places)) or 'configuration'}: {f'[{section}] ' if section else ''}{message}."
    sources = (".".join(path[:3]), key, *(name for name in origin if name.startswith(f"{key}.")))  # an entry of a table has its own
    place = next((origin[name].place(name) for name in sources if name in origin), f"default of {algorithm.__name__}")
    if first["type"] == "missing":
        return f"{key} has no default: set it, or give it a default in {algorithm.__name__}."
    description = f" ({known[key].description})" if known[key].description else ""
    return f"{place}: {key} = {first['input']!r} is not allowed: {_allowed(known[key], first)}.{description}"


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
    if first["type"] in {"greater_than", "greater_than_equal", "less_than", "less_than_equal", "finite_number"}:
        limit = str(first["msg"]).removeprefix("Input should be ")
        return f"expected {limit[:1].lower()}{limit[1:]}"
    text = f"expected {' or '.join(dict.fromkeys(words))}" if words else str(first["msg"])
    names = [word.strip('"') for word in words if word.startswith('"')]
    if isinstance(first["input"], str) and (close := difflib.get_close_matches(first["input"].lower(), names, n=1, cutoff=0.5)):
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
    names: dict[object, str] = {int: "a whole number", float: "a number", bool: "true or false", str: "a string in quotes", Path: "a path"}
    word = names.get(annotation)
    return [word] if word is not None else []
