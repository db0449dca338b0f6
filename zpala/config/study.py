"""The description of a study: its environments, seeds and variants, from the command and the run file."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from zpala.config.cli_options import OPTIONS, TABLES
from zpala.config.sections import SECTIONS
from zpala.config.settings_source import SettingsSource
from zpala.errors import ConfigError, suggest_names

BASELINE = "baseline"  # the name of the only variant of a study that names none
STUDY_FILE = "study.json"
NODES_FIELD = "nodes"  # A variant may have this field besides its settings.
NODES_MAX = 256  # the largest value of -n
SEEDS_MAX = 100
RUNS_MAX = 10_000

_PREFIX = "study."
_FIELDS = ("envs", "seeds", "variants", "nodes", "parallel")
_VARIANT_NAME = re.compile(r"\w[\w.+-]{0,59}")
_RESERVED_NAME = re.compile(r"discarded|nodes|stop|study\.json|seed-[0-9]+")  # A variant's folder lies beside these.


class Variant(NamedTuple):
    """A named set of settings, which override those that all runs of the study share."""

    name: str
    settings: SettingsSource
    nodes: int | None = None
    is_in_file: bool = False


@dataclass(frozen=True, slots=True)
class Study:
    """A study has one run for each variant, environment and seed. Without ``envs`` or ``seeds``, the settings have one.

    Attributes:
        run_file: The run file without its section ``[study]``.
        overrides: The command's settings for all runs.
        nodes: Number of nodes of each run, or None if the plan chooses it.
        parallel: Number of runs at a time, or None if the plan chooses it.
        name: Name of the study's folder, unless ``run.directory`` is set. With "", each run gets a numbered directory.
    """

    run_file: SettingsSource | None
    overrides: Mapping[str, object]
    envs: Sequence[object]
    seeds: Sequence[int]
    variants: Sequence[Variant]
    nodes: int | None
    parallel: int | None
    name: str

    def overrides_of(self, variant: Variant, env: object) -> dict[str, object]:
        """Returns the settings that override the run file in the runs of ``variant`` on ``env``, which may be None."""
        named_env = {} if env is None else {"environment.id": env}
        return {**self.overrides, **variant.settings.values, **named_env}


def find_study(run_file: SettingsSource | None, overrides: Mapping[str, object], given: SettingsSource) -> Study | None:
    """Returns the study that the command and its run file describe, or None if they describe a single run.

    ``given`` has the command's values for the fields of ``[study]``, such as "seeds", or None for those it leaves out.
    They replace the run file's values, except that variants are added. Raises ConfigError.
    """
    file = run_file or SettingsSource("", {}, {})
    in_file = {key.removeprefix(_PREFIX): value for key, value in file.values.items() if key.startswith(_PREFIX)}
    in_command = {field: value for field, value in given.values.items() if value is not None}
    if not in_file and in_command.keys() <= {"nodes", "parallel"}:
        if "parallel" in in_command:
            raise ConfigError(f"{given.place('parallel')} is for a study. Add seeds, environments or variants.")
        return None
    for field in in_file.keys() - set(_FIELDS):
        raise ConfigError(
            f"{file.place(_PREFIX + field)}: unknown field {field!r} in [study]. {suggest_names(field, _FIELDS)}"
        )
    values = in_file | in_command
    places = {field: given.place(field) if field in in_command else file.place(_PREFIX + field) for field in values}
    for field, setting, option in (("envs", "environment.id", "--env"), ("seeds", "run.seed", "--seed")):
        if field in in_command and setting in overrides:
            raise ConfigError(f"{places[field]} and {option} both set {setting}. Leave out one of them.")
        if field in in_file and setting in file.values:
            raise ConfigError(f"{file.place(setting)}: study.{field} sets {setting}, too. Leave out one of them.")
        if setting in overrides:
            values.pop(field, None)

    variants = _variants(in_file.get("variants", {}), file, f"{_PREFIX}variants")
    variants |= _variants(in_command.get("variants", {}), given, "variants")
    shared = {key: value for key, value in file.values.items() if not key.startswith(_PREFIX)}
    study = Study(
        run_file=run_file and replace(run_file, values=shared),
        overrides=overrides,
        envs=_envs(values["envs"], places["envs"]) if "envs" in values else (),
        seeds=_seeds(values["seeds"], places["seeds"]) if "seeds" in values else (),
        variants=list(variants.values()) or [Variant(BASELINE, SettingsSource("", {}, {}))],
        nodes=_count(values.get("nodes"), places.get("nodes", ""), "nodes"),
        parallel=_count(values.get("parallel"), places.get("parallel", ""), "runs at a time"),
        name=Path(file.name).stem or "study",
    )
    _check_study(study)
    return study


def _check_study(study: Study) -> None:
    count = len(study.variants) * max(len(study.envs), 1) * max(len(study.seeds), 1)
    if count > RUNS_MAX:
        raise ConfigError(f"the study has {count:,} runs, and the limit is {RUNS_MAX:,}. Split it.")
    shared = ["run.seed", "run.directory", *(["environment.id"] if study.envs else [])]
    for variant in study.variants:
        for setting in variant.settings.values.keys() & shared:
            raise ConfigError(
                f"{variant.settings.place(setting)}: the study sets {setting} for all variants. Leave it out here."
            )


def _variants(tables: object, source: SettingsSource, key: str) -> dict[str, Variant]:
    """Returns the variants by name. ``tables`` is the value of ``key`` in ``source``."""
    if not isinstance(tables, Mapping):
        raise ConfigError(
            f"{source.place(key)}: each variant needs a name and its settings. Write [study.variants.NAME] in a run "
            "file, or variants={'NAME': {'lr': 0.001}} in Python."
        )
    return {name: _variant(name, table, source, f"{key}.{name}") for name, table in tables.items()}


def _variant(name: object, table: object, source: SettingsSource, key: str) -> Variant:
    """Reads a variant, whose ``table`` may have sections, dotted names, and the keywords of ``zpala.train``."""
    if not isinstance(name, str) or not _VARIANT_NAME.fullmatch(name):
        raise ConfigError(
            f"{source.place(key)}: {name!r} can't name a variant. Use up to 60 letters, digits and the signs _ . + -."
        )
    if _RESERVED_NAME.fullmatch(name):
        raise ConfigError(f"{source.place(key)}: a study's folder needs the name {name!r}. Rename the variant.")
    if not isinstance(table, Mapping):
        raise ConfigError(f"{source.place(key)}: the variant {name} is {table!r}. Give a table of settings.")
    values: dict[str, object] = {}
    places: dict[str, str] = {}

    def add(setting: str, value: object, written_as: str) -> None:
        if setting in TABLES and isinstance(value, Mapping):  # Its entries are added to those that all runs share.
            for entry, entry_value in value.items():
                add(f"{setting}.{entry}", entry_value, f"{written_as}.{entry}")
        else:
            values[setting] = value
            places[setting] = source.place(f"{key}.{written_as}")

    for field, value in table.items():
        if isinstance(value, Mapping) and field in (*SECTIONS, "settings"):
            for entry, entry_value in value.items():
                add(entry if field == "settings" else f"{field}.{entry}", entry_value, f"{field}.{entry}")
        else:
            add(OPTIONS[field].setting if field in OPTIONS else str(field), value, str(field))
    nodes = _count(values.pop(NODES_FIELD, None), places.get(NODES_FIELD, ""), "nodes")
    return Variant(name, SettingsSource("", values, places), nodes, bool(source.name))


def _envs(envs: object, place: str) -> list[object]:
    """Returns the environments of a list, or of a string such as "CartPole-v1,Acrobot-v1", each once."""
    if isinstance(envs, str):
        envs = [name.strip() for name in envs.split(",") if name.strip()]
    entries = list(envs) if isinstance(envs, list | tuple) else []
    is_valid = [callable(env) or (isinstance(env, str) and env and not env.isdecimal()) for env in entries]
    if not entries or not all(is_valid):
        raise ConfigError(
            f"{place}: {envs!r} is no list of environments. Name them, such as CartPole-v1 and Acrobot-v1. "
            "--num-envs sets the number of a node's environments."
        )
    return list(dict.fromkeys(entries))


def _seeds(seeds: object, place: str) -> list[int]:
    """Returns the seeds of a list, or of a string such as "1-3,7", each once."""
    problem = ConfigError(f"{place}: {seeds!r} is no list of seeds. Give up to {SEEDS_MAX}, such as 1-5 or 1,4,9.")
    spans: Iterable[Sequence[object]]
    if isinstance(seeds, str):
        matches = [re.fullmatch(r"\s*([0-9]{1,9})(?:-([0-9]{1,9}))?\s*", part) for part in seeds.split(",")]
        spans = [range(int(match[1]), int(match[2] or match[1]) + 1) if match else () for match in matches]
    else:
        spans = [seeds if isinstance(seeds, list | tuple | range) else ()]
    chosen: dict[int, None] = {}
    for span in spans:
        if not 0 < len(span) <= SEEDS_MAX:
            raise problem
        for seed in span:
            if type(seed) is not int or not 0 <= seed < 2**31:
                raise problem
            chosen[seed] = None
    if len(chosen) > SEEDS_MAX:
        raise problem
    return list(chosen)


def _count(count: object, place: str, noun: str) -> int | None:
    if count is None or (type(count) is int and 1 <= count <= NODES_MAX):
        return count
    raise ConfigError(f"{place}: the number of {noun} is {count!r}. Give an integer from 1 to {NODES_MAX}.")
