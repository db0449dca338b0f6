"""Generates the options that set fields of the run file, such as ``--lr`` and ``--set``, from ``OPTION_FIELDS``."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Collection
from typing import Annotated, Any, get_origin

import typer

from zpala.config.options_and_variables import (
    OPTION_FIELDS,
    OTHER_NAMES,
    TABLES,
    option_value,
    parse_argument,
    parse_assignment,
)
from zpala.config.sections import fields

WRAPPER_HELP = "Wrapper of gymnasium.wrappers, or module:Class: 'FrameStackObservation(stack_size=4)'. Repeatable, innermost first."
CALLBACK_HELP = "Your subclass of zpala.Callback, which runs during training: 'mine.py:Curriculum(step=0.1)'. Repeatable."
_PANELS = {
    "preset": "Run",
    "run": "Run",
    "environment": "Environment",
    "algorithm": "Learner",
    "network": "Learner",
    "gossip": "Gossip",
}


def _setting(option: str, field: str, hidden: bool) -> inspect.Parameter:
    """The option of one setting. It accepts any text: ``config`` validates the values of all sources."""
    model = dict(fields())[field]
    flag = "--" + option.replace("_", "-")
    default = (
        ""
        if model.is_required() or model.default in (None, "", ())
        else f" (default {model.default})"
    )
    text = f"{model.description}{default}".replace("[", "\\[")  # else rich reads it as markup
    info: dict[str, Any] = {"help": text, "hidden": hidden, "show_default": False}
    info["rich_help_panel"] = (
        "Node" if field == "node.device" else _PANELS.get(field.partition(".")[0], "Network")
    )
    if model.annotation is bool:
        names = flag if option == "insecure" else f"{flag}/--no-{flag[2:]}"
        annotation: Any = Annotated[bool | None, typer.Option(names, **info)]
    elif get_origin(model.annotation) is tuple:
        info["help"] += " Repeatable."
        annotation = Annotated[list[str] | None, typer.Option(flag, metavar="NAME", **info)]
    else:
        names = flag
        annotation = Annotated[
            str | None, typer.Option(names, metavar=_metavar(model.annotation), **info)
        ]
    return inspect.Parameter(
        option, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=annotation
    )


def _metavar(annotation: object) -> str:
    text = str(annotation)
    if "all" in text:
        return "all|N"
    if "auto" in text and "int" in text:
        return "auto|N"
    return (
        "N"
        if text in ("<class 'int'>", "int | None")
        else "X"
        if "float" in text
        else "PATH"
        if "Path" in text
        else "TEXT"
    )


def _repeated(
    name: str, flag: str, metavar: str, text: str, panel: str, hidden: bool = False
) -> inspect.Parameter:
    info: dict[str, Any] = {
        "metavar": metavar,
        "help": text,
        "rich_help_panel": panel,
        "show_default": False,
        "hidden": hidden,
    }
    annotation = Annotated[list[str] | None, typer.Option(flag, **info)]
    return inspect.Parameter(
        name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=annotation
    )


def with_settings(
    command: Callable[..., None], shown: Collection[str] | None = None
) -> Callable[..., None]:
    """Add the options of all settings to ``command``, which receives them as ``overrides``.

    ``shown``: options of single settings that its --help lists; None: all.
    """
    own = [
        parameter
        for name, parameter in inspect.signature(command, eval_str=True).parameters.items()
        if name != "overrides"
    ]
    settings = [
        _setting(option, field, hidden=shown is not None and option not in shown)
        for option, field in OPTION_FIELDS.items()
    ]
    settings += [
        _setting(alias, OPTION_FIELDS[option], hidden=True) for alias, option in OTHER_NAMES.items()
    ]
    few = shown is not None
    text = "Stop when the mean of the cluster's last 100 episodes reaches X: 'return>=475' or 'env/waiting_time<=10'. Repeatable."
    settings.append(_repeated("target", "--target", "NAME>=X", text, "Run", few))
    settings.append(
        _repeated(
            "env_arg",
            "--env-arg",
            "KEY=VALUE",
            "Keyword argument of the environment. Repeatable.",
            "Environment",
            few,
        )
    )
    settings.append(_repeated("wrapper", "--wrapper", "NAME", WRAPPER_HELP, "Environment", few))
    settings.append(_repeated("callback", "--callback", "NAME", CALLBACK_HELP, "Run", few))
    text = "Argument of the environment that differs in evaluations. Repeatable."
    settings.append(_repeated("eval_arg", "--eval-arg", "KEY=VALUE", text, "Run", few))
    text = "Argument of your own network. Repeatable."
    settings.append(_repeated("network_arg", "--network-arg", "KEY=VALUE", text, "Learner", few))
    settings.append(
        _repeated(
            "set_", "--set", "SECTION.FIELD=VALUE", "Any field of the run file. Repeatable.", "Run"
        )
    )

    @functools.wraps(command)
    def wrapper(**values: Any) -> None:
        given = {setting.name: values.pop(setting.name) for setting in settings}
        command(**values, overrides=_overrides(given))

    parameters = [*own, *settings]
    wrapper.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    wrapper.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    return wrapper


with_few_settings = functools.partial(with_settings, shown=("preset", "env", "num_envs"))


def _overrides(given: dict[str, Any]) -> dict[str, object]:
    """Given options as settings: dotted name -> value."""
    overrides: dict[str, object] = {}
    for option, value in given.items():
        field = OPTION_FIELDS.get(OTHER_NAMES.get(option, option))
        if field is not None and value not in (None, []):
            overrides[field] = value if isinstance(value, bool) else option_value(field, value)
    for table, option in TABLES.items():
        overrides.update(
            parse_argument(table, text) for text in given[option.replace("-", "_")] or []
        )
    for option, field in (("wrapper", "environment.wrappers"), ("callback", "run.callbacks")):
        if given[option]:
            overrides[field] = given[option]
    for text in given["set_"] or []:
        overrides.update([parse_assignment(text)])
    return overrides
