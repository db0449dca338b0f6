"""The list of all commands of ``zpala``.

A command is a function in one of the files beside this one. It turns its options into settings and
calls one function, and imports slow modules only when it runs. Its docstring is its ``--help``.
"""

import sys
import textwrap
from collections.abc import Callable, Mapping
from typing import Annotated, Any, NoReturn

import typer

from zpala.cli import checks, keys, results, status_and_stop, training
from zpala.cli.error_handling import CommandListingGroup, ErrorReportingCommand
from zpala.errors import ExitCode
from zpala.system.stdio import print_result
from zpala.version import __version__

# The marker \b keeps typer from wrapping the lines.
OVERVIEW = """Reinforcement learning on several machines, without a broker or a head node. Every node steps its own
environments and learns, on a GPU if it has one. Random pairs of nodes average their models over ZeroMQ.

\b
Write one host:port line per node into hosts.txt, and start on each machine:
  zpala node --peers hosts.txt --preset cartpole
Several machines share a token (zpala token). With a topology, and on Atari:
  zpala node --peers hosts.txt --topology ring --preset pala
Or start all nodes with one command, here, over ssh or on Slurm:
  zpala launch --peers hosts.txt --env my_env.py:make
"""
# The help of these commands describes only the options that most people need.
COMMON_OPTIONS = {
    "node": "RUN.toml --peers --env --preset --algorithm --controller --total-env-steps --time --eval-every "
    "--topology --name --run-dir --resume --set",
    "launch": "RUN.toml --env --preset --algorithm --controller --total-env-steps --time --eval-every --envs --seeds "
    "--variant --nodes --peers --slurm --ray --run-dir --resume --set",
}
HELP_ALL = "--help-all"


class ShortHelpCommand(ErrorReportingCommand):
    """A command with so many options that its help describes the common ones, and only names the others."""

    def parse_args(self, ctx: Any, args: list[str]) -> Any:
        ctx.meta[HELP_ALL] = HELP_ALL in args
        return super().parse_args(ctx, ["--help"] if HELP_ALL in args else args)

    def format_options(self, ctx: Any, formatter: Any) -> None:
        if ctx.meta.get(HELP_ALL):
            super().format_options(ctx, formatter)
            return
        parameters = {_name_of(parameter): parameter for parameter in self.params}
        common = [parameters.pop(name) for name in COMMON_OPTIONS[str(self.name)].split()]
        with formatter.section("Common options"):
            formatter.write_dl([parameter.get_help_record(ctx) for parameter in common])
        with formatter.section("Other options"):
            # The formatter would break a line at a hyphen inside an option.
            width = formatter.width - formatter.current_indent
            for line in textwrap.wrap(" ".join(sorted(parameters)), width, break_on_hyphens=False):
                formatter.write_text(line)
        formatter.write_paragraph()
        formatter.write_text(f"{HELP_ALL} describes all options.")


def _name_of(parameter: Any) -> str:
    return str(parameter.metavar if parameter.param_type_name == "argument" else parameter.opts[0])


def _group(summary: str, commands: Mapping[str, Callable[..., None]]) -> typer.Typer:
    group = typer.Typer(
        cls=CommandListingGroup,
        help=summary,
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,  # Rich's tables cut off option names in a terminal of 80 columns.
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    )
    for name, function in commands.items():
        group.command(name, cls=ShortHelpCommand if name in COMMON_OPTIONS else ErrorReportingCommand)(function)
    return group


app = _group(
    OVERVIEW,
    {
        "node": training.node,
        "status": status_and_stop.status,
        "stop": status_and_stop.stop,
        "token": keys.token,
        "launch": training.launch,
        "eval": results.evaluate,
        "plot": results.plot,
        "video": results.video,
        "export": results.export,
        "dashboard": status_and_stop.dashboard,
        "bench": checks.bench,
    },
)
app.add_typer(_group("Check environments.", {"check": checks.env_check}), name="env")
app.add_typer(
    _group("Show settings and presets.", {"show": checks.config_show, "presets": checks.presets}), name="config"
)
app.add_typer(
    _group("Create and show a key for each machine, instead of a token.", {"new": keys.new, "show": keys.show}),
    name="keys",
)


def _print_version(is_given: bool) -> None:
    if is_given:
        print_result(f"zpala {__version__}")
        raise typer.Exit(ExitCode.FINISHED)


@app.callback()
def _root(
    version: Annotated[
        bool, typer.Option("--version", help="Print the version and exit.", is_eager=True, callback=_print_version)
    ] = False,
) -> None:
    pass


def main() -> NoReturn:
    """Runs the ``zpala`` command line in ``sys.argv``, and exits with the command's status."""
    app()
    sys.exit(ExitCode.FINISHED)
