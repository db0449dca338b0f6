"""Reads settings from command-line options and ``ZPALA_*`` environment variables.

This module says which option sets which setting, and how a string becomes a value.
"""

from __future__ import annotations

import ast
import logging
import math
import re
import tomllib
import warnings
from collections.abc import Mapping, Sequence
from datetime import date, time
from pathlib import Path
from typing import Any, Final, get_args, get_origin

from zpala.config.measures import AT_LEAST, AT_MOST, RETURN
from zpala.config.sections import SECTIONS, fields
from zpala.config.source import Source
from zpala.config.toml_files import restore_none
from zpala.errors import ConfigError
from zpala.rl.learning.hyperparameters import Schedule

_log = logging.getLogger(__name__)

# The dotted name of the setting that each command-line option sets. The variable ``ZPALA_<OPTION>``
# sets the same setting.
OPTION_FIELDS: Mapping[str, str] = {
    "preset": "preset",
    "env": "environment.id",
    "algorithm": "algorithm.name",
    "total_env_steps": "run.total_env_steps",
    "target_return": "run.target_return",
    "eval_every": "run.eval_every",
    "best_by": "run.best_by",
    "eval_patience": "run.eval_patience",
    "num_envs": "environment.num_envs",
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

# Settings that are tables whose keys the user chooses, and the option that sets one entry of each.
TABLES: Mapping[str, str] = {
    "environment.args": "env-arg",
    "run.eval_args": "eval-arg",
    "network.args": "network-arg",
    "run.target": "target",
}

# Aliases that users know from other libraries, and the option that each stands for.
OPTION_ALIASES = {"total_timesteps": "total_env_steps", "env_id": "env"}

# Kubernetes sets variables for every service. For a service named zpala-node they begin with
# ZPALA_NODE_, and must not cause a warning.
_KUBERNETES_VARIABLE = re.compile(r"\w*(_SERVICE_|_PORT_\d|_PORT=\w+://)")


def command_line_source(overrides: Mapping[str, object]) -> Source:
    """Returns the command line's settings together with the option that set each of them.

    ``overrides`` has the values by dotted name, such as "run.seed". Error messages cite the option.
    """
    flags = {
        field: f"--{option.replace('_', '-')} (or --set {field})"
        for option, field in OPTION_FIELDS.items()
    }
    flags |= {"environment.wrappers": "--wrapper", "run.callbacks": "--callback"}
    places = {key: flags.get(key, f"--set {key}") for key in overrides}
    for key in overrides:
        if (table := table_of(key)) is not None:
            places[key] = f"--{TABLES[table]} {key.removeprefix(f'{table}.')}"
    return Source("", dict(overrides), places)


def variables_source(environ: Mapping[str, str]) -> Source:
    """Returns the settings in environment variables such as ``ZPALA_SEED``.

    Each variable is named after a command-line option. One that is named after a section and field
    instead, such as ``ZPALA_RUN_SEED``, is ignored with a warning.
    """
    field_by_variable = {
        f"ZPALA_{option.upper()}": field for option, field in OPTION_FIELDS.items()
    }
    section_prefixes = tuple(f"ZPALA_{section.upper()}_" for section in SECTIONS)
    values: dict[str, object] = {}
    places: dict[str, str] = {}
    for variable, text in sorted(environ.items()):
        is_from_kubernetes = _KUBERNETES_VARIABLE.match(f"{variable}={text}")
        if field := field_by_variable.get(variable):
            values[field] = option_value(field, text)
            places[field] = f"environment variable {variable}"
        elif variable.startswith(section_prefixes) and not is_from_kubernetes:
            _log.warning(
                "environment variable %s is ignored: no option has this name. Use --set "
                "section.field=value.",
                variable,
            )
    return Source("", values, places)


def parse_assignment(text: str) -> tuple[str, object]:
    """Parses an argument of ``--set``: "run.seed=3" gives ``("run.seed", 3)``."""
    name, separator, value = text.partition("=")
    if not separator or not name.strip():
        raise ConfigError(
            f"--set {text!r}: expected section.field=value, for example --set "
            "gossip.max_staleness=32."
        )
    return name.strip(), _setting_value(name.strip(), value)


def parse_argument(table: str, text: str) -> tuple[str, object]:
    """Parses the ``key=value`` of an option such as ``--env-arg`` into a setting and its value.

    For the table "environment.args", "size=8" gives ``("environment.args.size", 8)``.

    Args:
        table: The dict-valued setting that gets the entry. It is a key of ``TABLES``.
        text: The value of the option.
    """
    if table == "run.target":
        return _parse_target(text)
    name, separator, value = text.partition("=")
    if not separator or not name.strip().isidentifier():
        option = TABLES[table]
        raise ConfigError(
            f"--{option} {text!r}: expected key=value with the name of an argument, for example "
            f"--{option} size=8."
        )
    return f"{table}.{name.strip()}", parse_value(value)


def _parse_target(text: str) -> tuple[str, object]:
    """Parses an argument of ``--target``, a condition that stops training, into a setting.

    "return>=475" gives ``("run.target_return", 475)``, and "env/cost<=10" gives
    ``("run.target.env/cost", "<=10")``. It raises ConfigError for a malformed argument.
    """
    match = re.fullmatch(rf"\s*([^<>=\s]+)\s*({AT_LEAST}|{AT_MOST}|=)(.*)", text)
    if match is None:
        raise ConfigError(
            f"--target {text!r}: expected NAME>=VALUE or NAME<=VALUE, in quotes because of the "
            "shell: --target 'env/waiting_time<=10'."
        )
    name, comparison, value = match.groups()
    if name == RETURN and comparison == AT_MOST:
        raise ConfigError(
            f"--target {text!r}: training increases the return. Use 'return>={value}', or a "
            "metric of the environment."
        )
    if name == RETURN:
        return "run.target_return", parse_value(value)
    return f"run.target.{name}", parse_value(value) if comparison == "=" else comparison + value


def option_value(field: str, text: str | Sequence[str]) -> object:
    """Converts the string of a command-line option or environment variable to a Python value.

    ``field`` is the setting's dotted name. If that setting is a string, ``text`` stays unchanged.
    For a repeatable option, ``text`` holds all its strings, and the result is one flat list.
    """
    if not isinstance(text, str):
        entries: list[object] = []
        for value in map(parse_value, text):
            entries += value if isinstance(value, list) else [value]
        return entries
    return text if _is_string_setting(field) else parse_value(text)


def parse_value(text: str) -> object:
    """Parses a value in the syntax of TOML or Python: 12, .5, true, None, [1, a], {"a": 1}.

    Everything else stays a string, and so do dates. A tuple becomes a list, because TOML has no
    tuples.
    """
    text = text.strip()
    for read in (_toml_values, _python_values):
        # The text is parsed inside a list, before a second value. Then a comment, or several
        # values such as "1, 2", give an error or a list of another length.
        try:
            parsed = read(f"[{text}, 0]")
        except (ValueError, SyntaxError, RecursionError, MemoryError):
            continue
        if len(parsed) == 2 and not isinstance(parsed[0], date | time):
            return parsed[0]
    return text


def table_of(key: str) -> str | None:
    """Returns the dict-valued setting of which ``key`` names an entry, or None.

    For "environment.args.size", that is "environment.args".
    """
    return next((table for table in TABLES if key.startswith(f"{table}.")), None)


def _setting_value(field: str, text: str) -> object:
    """Converts the ``text`` of ``--set field=text`` to a Python value.

    If the setting ``field`` is a string or a path, text such as "5" stays a string.
    """
    value = parse_value(text)
    return (
        text.strip() if _is_string_setting(field) and not isinstance(value, str | None) else value
    )


def _is_string_setting(key: str) -> bool:
    """Returns whether the setting with the dotted name ``key`` takes a string or a path."""
    field = dict(fields()).get(key)
    annotation = None if field is None else field.annotation
    return (
        annotation != get_args(Schedule)[0]
        and get_origin(annotation) not in (dict, tuple)
        and (annotation is str or str in get_args(annotation) or Path in get_args(annotation))
    )


def _toml_values(text: str) -> list[object]:
    """Parses ``text`` as a TOML list, in which ``{ none = true }`` stands for None."""
    parsed: list[object] = restore_none(tomllib.loads(f"values = {text}")["values"])
    return parsed


def _python_values(text: str) -> list[object]:
    """Parses a Python list. Bare words become strings, except constants such as true and None."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Python warns about unknown escapes such as "\\d".
        tree = ast.parse(text, mode="eval")
    parsed: list[object] = _tuples_to_lists(ast.literal_eval(_BareWordsToConstants().visit(tree)))
    return parsed


class _BareWordsToConstants(ast.NodeTransformer):
    """Replaces each unquoted name in a syntax tree with a literal, for ``ast.literal_eval``.

    The names true, false, none, inf and nan become those values. Any other name becomes a string.
    """

    CONSTANTS: Final = {
        "true": True,
        "false": False,
        "none": None,
        "inf": math.inf,
        "nan": math.nan,
    }

    def visit_Name(self, node: ast.Name) -> ast.Constant:
        """Returns the value of true, false, none, inf or nan, and any other name as a string."""
        return ast.Constant(self.CONSTANTS.get(node.id, node.id))


def _tuples_to_lists(value: Any) -> Any:
    """Returns ``value`` with lists instead of tuples.

    Raises:
        ValueError: It contains a type that TOML can't hold, such as a complex number.
    """
    if isinstance(value, list | tuple):
        return [_tuples_to_lists(entry) for entry in value]
    if isinstance(value, dict):
        return {key: _tuples_to_lists(entry) for key, entry in value.items()}
    if value is None or isinstance(value, bool | int | float | str):
        return value
    raise ValueError(f"a run file can't contain {value!r}")
