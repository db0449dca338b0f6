"""Settings from command-line options and ``ZPALA_*`` variables: which option sets which field, and how its text becomes a value."""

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

# Settings with a command-line option of their own: option -> field. ``ZPALA_<OPTION>`` sets the same field.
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

# Tables with keys of the user's own, and the option that sets one entry.
TABLES: Mapping[str, str] = {
    "environment.args": "env-arg",
    "run.eval_args": "eval-arg",
    "network.args": "network-arg",
    "run.target": "target",
}

# of options, with the same meaning in other libraries
OTHER_NAMES = {"total_timesteps": "total_env_steps", "env_id": "env"}

# Kubernetes sets variables for every service. Those of a service named zpala-node begin with ZPALA_NODE_.
_KUBERNETES_VARIABLE = re.compile(r"\w*(_SERVICE_|_PORT_\d|_PORT=\w+://)")


def command_line_source(overrides: Mapping[str, object]) -> Source:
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
    """The settings in the variables ``ZPALA_<OPTION>``. Logs a warning for a variable that is named after a section's field instead."""
    field_by_variable = {
        f"ZPALA_{option.upper()}": field for option, field in OPTION_FIELDS.items()
    }
    section_prefixes = tuple(f"ZPALA_{section.upper()}_" for section in SECTIONS)
    values: dict[str, object] = {}
    places: dict[str, str] = {}
    for variable, text in sorted(environ.items()):
        if field := field_by_variable.get(variable):
            values[field] = option_value(field, text)
            places[field] = f"environment variable {variable}"
        elif variable.startswith(section_prefixes) and not _KUBERNETES_VARIABLE.match(
            f"{variable}={text}"
        ):
            _log.warning(
                "environment variable %s is ignored: no option has this name. Use --set section.field=value.",
                variable,
            )
    return Source("", values, places)


def parse_assignment(text: str) -> tuple[str, object]:
    """``section.field=value`` of ``--set`` -> (dotted name, value)."""
    name, separator, value = text.partition("=")
    if not separator or not name.strip():
        raise ConfigError(
            f"--set {text!r}: expected section.field=value, for example --set gossip.max_staleness=32."
        )
    return name.strip(), _setting_value(name.strip(), value)


def parse_argument(table: str, text: str) -> tuple[str, object]:
    """``key=value`` of the option that sets an entry of ``table`` (a name of ``TABLES``) -> (dotted name, value)."""
    if table == "run.target":
        return _parse_target(text)
    name, separator, value = text.partition("=")
    if not separator or not name.strip().isidentifier():
        option = TABLES[table]
        raise ConfigError(
            f"--{option} {text!r}: expected key=value with the name of an argument, for example --{option} size=8."
        )
    return f"{table}.{name.strip()}", parse_value(value)


def _parse_target(text: str) -> tuple[str, object]:
    """The text of ``--target`` -> (dotted name, value)."""
    match = re.fullmatch(rf"\s*([^<>=\s]+)\s*({AT_LEAST}|{AT_MOST}|=)(.*)", text)
    if match is None:
        raise ConfigError(
            f"--target {text!r}: expected NAME>=VALUE or NAME<=VALUE, in quotes because of the shell: --target 'env/waiting_time<=10'."
        )
    name, comparison, value = match.groups()
    if name == RETURN and comparison == AT_MOST:
        raise ConfigError(
            f"--target {text!r}: training increases the return. Use 'return>={value}', or a metric of the environment."
        )
    if name == RETURN:
        return "run.target_return", parse_value(value)
    return f"run.target.{name}", parse_value(value) if comparison == "=" else comparison + value


def option_value(field: str, text: str | Sequence[str]) -> object:
    """Parse the ``text`` of an option or variable for ``field``; of an option that can be repeated, all its texts."""
    if not isinstance(text, str):
        values = [parse_value(each) for each in text]
        return [
            entry for value in values for entry in (value if isinstance(value, list) else [value])
        ]
    return text if _is_text(field) else parse_value(text)


def parse_value(text: str) -> object:
    """Parses a value in the syntax of TOML or Python: 12, .5, true, None, [1, a], {"a": 1}. Everything else is text, dates too.

    A tuple is a list, since a run file has no tuples.
    """
    text = text.strip()
    for read in (_toml_values, _python_values):
        # In a list with a second value, which detects comments and several values, such as "1, 2".
        try:
            found = read(f"[{text}, 0]")
        except (ValueError, SyntaxError, RecursionError, MemoryError):
            continue
        if len(found) == 2 and not isinstance(found[0], date | time):
            return found[0]
    return text


def table_of(key: str) -> str | None:
    """The table of arguments that ``key`` is an entry of."""
    return next((table for table in TABLES if key.startswith(f"{table}.")), None)


def _setting_value(field: str, text: str) -> object:
    """For a text field, 5 is the string "5"."""
    value = parse_value(text)
    return text.strip() if _is_text(field) and not isinstance(value, str | None) else value


def _is_text(key: str) -> bool:
    """Whether the field is a string, so that ``ZPALA_NAME=5`` means "5"."""
    known = dict(fields()).get(key)
    annotation = None if known is None else known.annotation
    return (
        annotation != get_args(Schedule)[0]
        and get_origin(annotation) not in (dict, tuple)
        and (annotation is str or str in get_args(annotation) or Path in get_args(annotation))
    )


def _toml_values(text: str) -> list[object]:
    found: list[object] = restore_none(tomllib.loads(f"values = {text}")["values"])
    return found


def _python_values(text: str) -> list[object]:
    """Parses a Python literal. Bare words are text, except the constants of Python and TOML."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about escapes such as "\\d"
        tree = ast.parse(text, mode="eval")
    found: list[object] = _plain(ast.literal_eval(_Words().visit(tree)))
    return found


class _Words(ast.NodeTransformer):
    CONSTANTS: Final = {
        "true": True,
        "false": False,
        "none": None,
        "inf": math.inf,
        "nan": math.nan,
    }

    def visit_Name(self, node: ast.Name) -> ast.Constant:
        return ast.Constant(self.CONSTANTS.get(node.id, node.id))


def _plain(value: Any) -> Any:
    """``value`` with lists instead of tuples. Raises ValueError for types that a run file can't contain, such as complex."""
    if isinstance(value, list | tuple):
        return [_plain(entry) for entry in value]
    if isinstance(value, dict):
        return {key: _plain(entry) for key, entry in value.items()}
    if value is None or isinstance(value, bool | int | float | str):
        return value
    raise ValueError(f"a run file can't contain {value!r}")
