"""Maps command-line options to settings, and parses the values of options."""

import ast
import math
import re
import tomllib
import warnings
from collections.abc import Iterable, Mapping
from datetime import date, time
from pathlib import Path
from typing import Any, NamedTuple, get_origin

from zpala.config.score_metrics import AT_LEAST, AT_MOST, RETURN
from zpala.config.sections import fields
from zpala.config.settings_source import SettingsSource
from zpala.config.toml_files import TOO_DEEP, restore_none
from zpala.errors import ConfigError


class Option(NamedTuple):
    """A command-line flag for a frequently used setting, such as --lr. Its help text is the setting's description."""

    flag: str
    placeholder: str | None  # stands for the value in --help; a switch has none
    setting: str


# Each key is the option's keyword in ``zpala.train``, and has a type in ``zpala.TrainOptions``.
OPTIONS: Mapping[str, Option] = {
    "preset": Option("--preset", "NAME", "preset"),
    "env": Option("--env", "ID", "environment.id"),
    "env_args": Option("--env-arg", "KEY=VALUE", "environment.args"),
    "wrappers": Option("--wrapper", "NAME", "environment.wrappers"),
    "controller": Option("--controller", "NAME", "environment.controller"),
    "compare_only": Option("--compare-only", None, "environment.compare_only"),
    "max_correction": Option("--max-correction", "SHARE", "environment.max_correction"),
    "action_memory": Option("--action-memory", None, "environment.action_memory"),
    "num_envs": Option("--num-envs", "N", "environment.num_envs"),
    "workers": Option("--workers", "auto|N", "environment.workers"),
    "algorithm": Option("--algorithm", "NAME", "algorithm.name"),
    "num_steps": Option("--num-steps", "N", "algorithm.num_steps"),
    "lr": Option("--lr", "X", "algorithm.lr"),
    "network": Option("--network", "NAME", "network.name"),
    "network_args": Option("--network-arg", "KEY=VALUE", "network.args"),
    "freeze": Option("--freeze", "NAME", "network.freeze"),
    "total_env_steps": Option("--total-env-steps", "N", "run.total_env_steps"),
    "time": Option("--time", "DURATION", "run.time"),
    "target_return": Option("--target-return", "X", "run.target_return"),
    "target": Option("--target", "NAME>=X", "run.target"),
    "eval_every": Option("--eval-every", "N", "run.eval_every"),
    "eval_args": Option("--eval-arg", "KEY=VALUE", "run.eval_args"),
    "best_by": Option("--best-by", "MEASURE", "run.best_by"),
    "callbacks": Option("--callback", "NAME", "run.callbacks"),
    "seed": Option("--seed", "N", "run.seed"),
    "deterministic": Option("--deterministic", None, "run.deterministic"),
    "run_dir": Option("--run-dir", "PATH", "run.directory"),
    "init_from": Option("--init-from", "PATH", "run.init_from"),
    "steps_from": Option("--steps-from", "RUN", "run.steps_from"),
    "topology": Option("--topology", "NAME", "gossip.topology"),
    "wait_for": Option("--wait-for", "all|N", "gossip.wait_for"),
    "start_timeout": Option("--start-timeout", "SECONDS", "gossip.start_timeout_s"),
    "device": Option("--device", "NAME", "node.device"),
    "listen": Option("--listen", "HOST:PORT", "node.listen"),
    "name": Option("--name", "NAME", "node.name"),
    "key": Option("--key", "PATH", "node.key"),
    "insecure": Option("--insecure", None, "node.insecure"),
}
_FLAGS = {option.setting: option.flag for option in OPTIONS.values()}

# The dict-valued settings. The user chooses their keys, and their option sets one entry at a time.
TABLES = tuple(name for name, field in fields() if get_origin(field.annotation) is dict)
# The settings whose code a trained agent needs. It loads no schedules and no callbacks.
PLAYING_CODE = ("environment.id", "environment.wrappers", "environment.controller", "network.name", "algorithm.name")
_STRING_SETTINGS = {name for name, field in fields() if field.annotation in (str, str | None, Path | None)}
_CONSTANTS = {"true": True, "false": False, "none": None, "inf": math.inf, "nan": math.nan}


def table_of(key: str) -> str | None:
    """Returns the dict-valued setting that contains ``key``: "run.eval_args" for "run.eval_args.size"."""
    return next((table for table in TABLES if key.startswith(f"{table}.")), None)


def setting_names(keys: Iterable[str]) -> set[str]:
    """Returns the names of the settings that ``keys`` set, wholly or in an entry."""
    return {table_of(key) or key for key in keys}


def with_separate_entries(settings: Mapping[str, object]) -> dict[str, object]:
    """Gives each entry of a dict-valued setting its own name, such as "environment.args.size"."""
    entries: dict[str, object] = {}
    for name, value in settings.items():
        if name in TABLES and isinstance(value, Mapping):
            entries |= {f"{name}.{key}": entry for key, entry in value.items()}
        else:
            entries[name] = value
    return entries


def command_line_source(overrides: Mapping[str, object], other_places: Mapping[str, str]) -> SettingsSource:
    """Returns the command line's settings, with the options that error messages cite for them."""
    places = {}
    for key in overrides:
        table = table_of(key)
        if table in _FLAGS:
            places[key] = f"{_FLAGS[table]} {key.removeprefix(f'{table}.')}"
        elif key in _FLAGS:
            places[key] = f"{_FLAGS[key]} (or --set {key})"
        else:
            places[key] = f"--set {key}"
    return SettingsSource("", dict(overrides), {**places, **other_places})


def parse_option(setting: str, text: str) -> object:
    """Parses an option's ``text`` as a value for ``setting``. For a string or path setting, it stays unchanged."""
    return text if setting in _STRING_SETTINGS else parse_value(text)


def parse_assignment(text: str) -> tuple[str, object]:
    """Parses an argument of ``--set``: "run.seed=3" gives ``("run.seed", 3)``."""
    name, separator, value_text = map(str.strip, text.partition("="))
    if not separator or not name:
        raise ConfigError(f"--set {text!r}: expected section.field=value, for example --set gossip.max_staleness=32.")
    value = parse_value(value_text)
    if name in _STRING_SETTINGS and not isinstance(value, str | None):
        return name, value_text  # "5" is a valid name of a node.
    return name, value


def parse_argument(table: str, text: str) -> tuple[str, object]:
    """Parses one entry of a dict-valued setting: "size=8" of --env-arg gives ``("environment.args.size", 8)``."""
    if table == "run.target":
        return _parse_target(text)
    name, separator, value = text.partition("=")
    if not separator or not name.strip().isidentifier():
        raise ConfigError(
            f"{_FLAGS[table]} {text!r}: expected key=value with the name of an argument, for "
            f"example {_FLAGS[table]} size=8."
        )
    return f"{table}.{name.strip()}", parse_value(value)


def _parse_target(text: str) -> tuple[str, object]:
    """Parses an argument of --target: "env/cost<=10" gives ``("run.target.env/cost", "<=10")``."""
    match = re.fullmatch(rf"\s*([^<>=\s]+)\s*({AT_LEAST}|{AT_MOST}|=)(.*)", text)
    if match is None:
        raise ConfigError(
            f"--target {text!r}: expected NAME>=VALUE or NAME<=VALUE, in quotes because of the "
            "shell: --target 'env/waiting_time<=10'."
        )
    name, comparison, value = match.groups()
    if name == RETURN and comparison == AT_MOST:
        raise ConfigError(
            f"--target {text!r}: training increases the return. Use 'return>={value}', or a metric of the environment."
        )
    if name == RETURN:
        return "run.target_return", parse_value(value)
    return f"run.target.{name}", parse_value(value) if comparison == "=" else comparison + value


def parse_value(text: str) -> object:
    """Parses a value in the syntax of TOML or Python: 12, .5, true, None, [1, a], {"a": 1}.

    Everything else stays a string, and so do dates. A tuple becomes a list, because TOML has no
    tuples.
    """
    text = text.strip()
    for read in (_read_toml, _read_python):
        # The text is parsed inside a list, before a second value. Then a comment, or several
        # values such as "1, 2", give an error or a list of another length.
        try:
            parsed = read(f"[{text}, 0]")
        except RecursionError:
            if read is _read_toml:  # Python's parser also recurses on long text such as a path.
                raise ConfigError(f"{text[:20]}...: {TOO_DEEP}. Flatten it.") from None
            continue
        except ValueError, SyntaxError, TypeError, MemoryError:
            continue
        if len(parsed) == 2 and not isinstance(parsed[0], date | time):
            return parsed[0]
    return text


def _read_toml(text: str) -> Any:
    return restore_none(tomllib.loads(f"values = {text}")["values"])


def _read_python(text: str) -> Any:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Python warns about unknown escapes such as "\\d".
        tree = ast.parse(text, mode="eval")
    return _tuples_to_lists(ast.literal_eval(_BareWords().visit(tree)))


class _BareWords(ast.NodeTransformer):
    """Replaces each unquoted word in a parsed option value with a constant (true, none, inf, ...) or a string."""

    def visit_Name(self, node: ast.Name) -> ast.Constant:
        return ast.Constant(_CONSTANTS.get(node.id, node.id))


def _tuples_to_lists(value: object) -> object:
    if isinstance(value, list | tuple):
        return [_tuples_to_lists(entry) for entry in value]
    if isinstance(value, dict):
        return {key: _tuples_to_lists(entry) for key, entry in value.items()}
    if isinstance(value, int | float | str | None):
        return value
    raise ValueError(f"a run file can't contain {value!r}")
