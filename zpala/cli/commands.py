"""The list of all commands of ``zpala``.

A command is a function in one of the files beside this one. It turns its options into settings and
calls one function, and imports slow modules only when it runs. Its docstring is its ``--help``.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from typing import Annotated, NoReturn

import typer

from zpala.cli import checks, cluster, keys, results, training
from zpala.cli.error_handling import Command, Commands
from zpala.errors import ExitCode
from zpala.system.stdio import print_result
from zpala.version import __version__


def _group(summary: str, commands: Mapping[str, Callable[..., None]]) -> typer.Typer:
    group = typer.Typer(
        cls=Commands,
        help=summary,
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    for name, function in commands.items():
        group.command(name, cls=Command)(function)
    return group


app = _group(
    "Reinforcement learning on several machines: every node learns, and nodes average their "
    "models over the network.",
    {
        "node": training.node,
        "launch": training.launch,
        "eval": results.evaluate,
        "plot": results.plot,
        "video": results.video,
        "export": results.export,
        "status": cluster.status,
        "stop": cluster.stop,
        "dashboard": cluster.dashboard,
        "bench": checks.bench,
    },
)
app.add_typer(
    _group("List and validate environments.", {"list": checks.env_list, "check": checks.env_check}),
    name="env",
)
app.add_typer(
    _group("Show settings and presets.", {"show": checks.config_show, "presets": checks.presets}),
    name="config",
)
app.add_typer(
    _group(
        "Create and show the keys that secure connections.", {"new": keys.new, "show": keys.show}
    ),
    name="keys",
)


def _print_version(is_given: bool) -> None:
    if is_given:
        print_result(f"zpala {__version__}")
        raise typer.Exit(ExitCode.FINISHED)


@app.callback()
def _root(
    version: Annotated[
        bool,
        typer.Option(
            "--version", help="Print the version and exit.", is_eager=True, callback=_print_version
        ),
    ] = False,
) -> None:
    pass


def main() -> NoReturn:
    """Runs the ``zpala`` command line in ``sys.argv``, and exits with the command's status."""
    app()
    sys.exit(ExitCode.FINISHED)
