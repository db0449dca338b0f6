"""Generates the command-line options that set settings, such as ``--lr`` and ``--set``."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Collection
from typing import Annotated, Any, NamedTuple, get_origin

import typer

from zpala.config.options_and_variables import (
    OPTION_ALIASES,
    OPTION_FIELDS,
    TABLES,
    option_value,
    parse_argument,
    parse_assignment,
)
from zpala.config.sections import fields

WRAPPER_HELP = (
    "Wrapper of gymnasium.wrappers, or module:Class: 'FrameStackObservation(stack_size=4)'. "
    "Repeatable, innermost first."
)
CALLBACK_HELP = (
    "Your subclass of zpala.Callback, which runs during training: "
    "'mine.py:Curriculum(step=0.1)'. Repeatable."
)
_TARGET_HELP = (
    "Stop when the mean of the cluster's last 100 episodes reaches X: 'return>=475' or "
    "'env/waiting_time<=10'. Repeatable."
)

# The heading in --help for the settings of each section of the run file.
_HEADINGS = {
    "preset": "Run",
    "run": "Run",
    "environment": "Environment",
    "algorithm": "Learner",
    "network": "Learner",
    "gossip": "Gossip",
    "node": "Node",
}


class _RepeatableOption(NamedTuple):
    """Describes a command-line option that may be given several times, such as ``--env-arg``.

    ``metavar`` is the placeholder for its value in --help, and ``heading`` its section there.
    """

    name: str
    metavar: str
    heading: str
    help: str


_REPEATABLE_OPTIONS = (
    _RepeatableOption("target", "NAME>=X", "Run", _TARGET_HELP),
    _RepeatableOption(
        "env_arg", "KEY=VALUE", "Environment", "Keyword argument of the environment. Repeatable."
    ),
    _RepeatableOption("wrapper", "NAME", "Environment", WRAPPER_HELP),
    _RepeatableOption("callback", "NAME", "Run", CALLBACK_HELP),
    _RepeatableOption(
        "eval_arg",
        "KEY=VALUE",
        "Run",
        "Argument of the environment that differs in evaluations. Repeatable.",
    ),
    _RepeatableOption(
        "network_arg", "KEY=VALUE", "Learner", "Argument of your own network. Repeatable."
    ),
    _RepeatableOption(
        "set",
        "SETTING=VALUE",
        "Run",
        "Any setting of the run file, as section.field=value. Repeatable.",
    ),
)


def with_settings(
    command: Callable[..., None], shown: Collection[str] | None = None
) -> Callable[..., None]:
    """Decorates a typer command, so that it accepts options for the settings, such as ``--lr``.

    Args:
        command: The command's function. Its argument ``overrides`` receives the values that the
            user gave, by the dotted names of the settings.
        shown: Names of the added options that --help lists. By default, it lists them all.
    """

    def is_hidden(option: str) -> bool:
        """Returns whether --help leaves out ``option``."""
        return shown is not None and option not in shown

    signature = inspect.signature(command, eval_str=True)
    declared = [
        parameter for name, parameter in signature.parameters.items() if name != "overrides"
    ]
    generated = [
        _setting_parameter(option, field, hidden=is_hidden(option))
        for option, field in OPTION_FIELDS.items()
    ]
    generated += [
        _setting_parameter(alias, OPTION_FIELDS[option], hidden=True)
        for alias, option in OPTION_ALIASES.items()
    ]
    generated += [
        _repeatable_parameter(option, hidden=is_hidden(option.name))
        for option in _REPEATABLE_OPTIONS
    ]

    @functools.wraps(command)
    def wrapper(**values: Any) -> None:
        """Calls the command with the generated options collected in its argument ``overrides``."""
        given = {parameter.name: values.pop(parameter.name) for parameter in generated}
        command(**values, overrides=_overrides(given))

    # Typer derives the options of a command from its signature.
    parameters = [*declared, *generated]
    wrapper.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    wrapper.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    return wrapper


with_few_settings = functools.partial(with_settings, shown=("preset", "env", "num_envs", "set"))


def _setting_parameter(option: str, field: str, hidden: bool) -> inspect.Parameter:
    """Returns the function parameter from which typer makes the option of one setting.

    The option accepts any string, because ``zpala.config`` validates the values of all sources.

    Args:
        option: The option's name with underscores, such as "num_envs".
        field: The setting's dotted name, such as "environment.num_envs".
        hidden: Whether --help leaves out the option.
    """
    field_info = dict(fields())[field]
    flag = _flag(option)
    help_text = field_info.description
    if not field_info.is_required() and field_info.default not in (None, "", ()):
        help_text += f" (default {field_info.default})"

    value_type: Any
    if field_info.annotation is bool:
        value_type = bool | None
        metavar = None
        if option != "insecure":
            flag += f"/--no-{flag.removeprefix('--')}"
    elif get_origin(field_info.annotation) is tuple:
        value_type = list[str] | None
        metavar = "NAME"
        help_text += " Repeatable."
    else:
        value_type = str | None
        metavar = _metavar(field_info.annotation)
    heading = _HEADINGS[field.partition(".")[0]]
    declaration = typer.Option(
        flag, metavar=metavar, help=help_text, rich_help_panel=heading, hidden=hidden
    )
    return _keyword_parameter(option, Annotated[value_type, declaration])


def _repeatable_parameter(option: _RepeatableOption, hidden: bool) -> inspect.Parameter:
    """Returns the function parameter from which typer makes an option that may be repeated.

    ``hidden`` leaves the option out of --help.
    """
    declaration = typer.Option(
        _flag(option.name),
        metavar=option.metavar,
        help=option.help,
        rich_help_panel=option.heading,
        hidden=hidden,
    )
    return _keyword_parameter(option.name, Annotated[list[str] | None, declaration])


def _keyword_parameter(name: str, annotation: Any) -> inspect.Parameter:
    """Returns a keyword-only function parameter whose default is None."""
    return inspect.Parameter(
        name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=annotation
    )


def _flag(option: str) -> str:
    """Returns the command-line spelling of an option: "num_envs" gives "--num-envs"."""
    return "--" + option.replace("_", "-")


def _metavar(annotation: object) -> str:
    """Returns the placeholder in --help for a value of the type ``annotation``: "N" for int."""
    type_name = str(annotation)
    if "all" in type_name:
        return "all|N"
    if "auto" in type_name and "int" in type_name:
        return "auto|N"
    if type_name in ("<class 'int'>", "int | None"):
        return "N"
    if "float" in type_name:
        return "X"
    if "Path" in type_name:
        return "PATH"
    return "TEXT"


def _overrides(given: dict[str, Any]) -> dict[str, object]:
    """Converts the values of command-line options to settings, such as {"algorithm.lr": ...}.

    ``given`` has typer's value for every generated option. Those that the user omitted are dropped.
    """
    overrides: dict[str, object] = {}
    for option, value in given.items():
        field = OPTION_FIELDS.get(OPTION_ALIASES.get(option, option))
        if field is not None and value not in (None, []):
            overrides[field] = value if isinstance(value, bool) else option_value(field, value)
    for table, option in TABLES.items():
        entries = given[option.replace("-", "_")] or []
        overrides.update(parse_argument(table, entry) for entry in entries)
    for option, field in (("wrapper", "environment.wrappers"), ("callback", "run.callbacks")):
        if given[option]:
            overrides[field] = given[option]
    for text in given["set"] or []:
        overrides.update([parse_assignment(text)])
    return overrides
