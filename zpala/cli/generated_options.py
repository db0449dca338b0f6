"""Generates the command-line options that set settings, such as ``--lr`` and ``--set``."""

import functools
import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Annotated, Any, get_origin

import typer

from zpala.cli.error_handling import report_overridden
from zpala.config.cli_options import OPTIONS, TABLES, Option, parse_argument, parse_assignment, parse_option
from zpala.config.sections import fields

Assignments = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="SETTING=VALUE",
        help="Any setting of the run file, as section.field=value. A value can be a number, true, "
        "none, [1, a] or {a = 1}. Everything else is a string, and quotes force one: '\"12\"'. "
        "Repeatable.",
    ),
]


def with_settings(*keywords: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Returns a decorator that adds ``--set`` and the ``OPTIONS`` of these keywords to a command.

    Without keywords, it adds all options. The command's argument ``overrides`` receives the values
    that the user gave, by the dotted names of the settings.
    """
    annotations = {keyword: _annotation(OPTIONS[keyword]) for keyword in keywords or OPTIONS}
    generated = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=annotation)
        for name, annotation in {**annotations, "assignments": Assignments}.items()
    ]

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(command)
        def wrapper(assignments: list[str] | None, **values: Any) -> None:
            given = [*_settings({keyword: values.pop(keyword) for keyword in annotations})]
            given += map(parse_assignment, assignments or ())
            command(**values, overrides=last_values(given))

        # Typer derives the options of a command from its signature.
        declared = inspect.signature(command, eval_str=True).parameters.values()
        parameters = [parameter for parameter in declared if parameter.name != "overrides"]
        parameters += generated
        wrapper.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        wrapper.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
        return wrapper

    return decorate


def _annotation(option: Option) -> Any:
    """Returns typer's annotation for ``option``. It accepts any string, since ``zpala.config`` validates values."""
    field = dict(fields())[option.setting]
    help_text = field.description
    value_type: Any = str | None
    if field.annotation is bool:
        value_type = bool | None
    elif get_origin(field.annotation) in (dict, tuple):
        value_type = list[str] | None
        help_text += " Repeatable."
    elif not field.is_required() and field.default not in (None, ""):
        help_text += f" Default: {field.default}."
    declaration = typer.Option(option.flag, metavar=option.placeholder, help=help_text)
    return Annotated[value_type, declaration]


def _settings(options: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
    """Yields the dotted name and the value of each setting that the parsed command-line ``options`` give."""
    for keyword, value in options.items():
        setting = OPTIONS[keyword].setting
        if isinstance(value, str):
            yield setting, parse_option(setting, value)
        elif setting in TABLES:
            yield from (parse_argument(setting, entry) for entry in value or ())
        elif value:
            yield setting, value


def last_values(given: Iterable[tuple[str, object]]) -> dict[str, object]:
    """Returns the last value of each setting, and reports the others."""
    overrides: dict[str, object] = {}
    for setting, value in given:
        if setting in overrides and repr(overrides[setting]) != repr(value):
            report_overridden(setting, [overrides[setting], value])
        overrides[setting] = value
    return overrides
