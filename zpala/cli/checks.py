"""The commands that prepare a run: ``bench``, ``env`` and ``config``."""

from __future__ import annotations

import os
from typing import Annotated

import typer

from zpala.cli.generated_options import WRAPPER_HELP, with_few_settings, with_settings
from zpala.cli.parameters import Json, RunFile
from zpala.config.options_and_variables import parse_argument, parse_assignment
from zpala.config.precedence import load_config
from zpala.config.toml_files import preset_names
from zpala.errors import ExitCode
from zpala.system.stdio import print_result


@with_few_settings
def bench(run_file: RunFile = None, as_json: Json = False, *, overrides: dict[str, object]) -> None:
    """Measure the speed of a node on this machine, and name what limits it.

    The measurement takes half a minute, or a few steps of a slow simulator.
    """
    settings = load_config(run_file, overrides, os.environ)
    from zpala.diagnostics.bench import bench as measure

    raise typer.Exit(measure(settings, as_json=as_json))


def env_list(
    word: Annotated[
        str, typer.Argument(metavar="WORD", help="Show only names that contain WORD.")
    ] = "",
    as_json: Json = False,
) -> None:
    """List the installed environments."""
    from zpala.diagnostics.environment_list import listing

    environments = listing(word)
    print_result(environments.json() if as_json else environments.text())


def env_check(
    name: Annotated[
        str,
        typer.Argument(
            metavar="ID", help="Gymnasium id, Atari id, module:factory or path/to/file.py:factory."
        ),
    ],
    env_arg: Annotated[
        list[str] | None,
        typer.Option(metavar="KEY=VALUE", help="Keyword argument of the environment. Repeatable."),
    ] = None,
    wrapper: Annotated[list[str] | None, typer.Option(metavar="NAME", help=WRAPPER_HELP)] = None,
    num_envs: Annotated[
        int,
        typer.Option(
            metavar="N", min=1, max=65_536, help="Number of environments that step together."
        ),
    ] = 8,
    steps: Annotated[
        int,
        typer.Option(metavar="N", min=10, help="Number of random steps, over all environments."),
    ] = 4_000,
    episode: Annotated[
        bool, typer.Option("--episode", help="Play a whole episode, or at most 100,000 steps.")
    ] = False,
    set_: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="environment.FIELD=VALUE",
            help="Any field of [environment]. Repeatable.",
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Step an environment with random actions, and report its problems.

    The report names wrappers that solve them. The exit status is 2 if zpala can't use the
    environment.
    """
    overrides: dict[str, object] = {"environment.id": name, "environment.num_envs": num_envs}
    if wrapper:
        overrides["environment.wrappers"] = wrapper
    overrides.update(parse_argument("environment.args", text) for text in env_arg or [])
    overrides.update(parse_assignment(text) for text in set_ or [])
    settings = load_config(None, overrides, os.environ).environment
    from zpala.diagnostics.environment_check import examine

    if as_json:
        examination = examine(settings, steps, episode=episode)
        print_result(examination.json())
    else:
        examination = examine(settings, steps, print_result, episode=episode)
    raise typer.Exit(ExitCode.FINISHED if examination.usable else ExitCode.USAGE)


@with_settings
def config_show(run_file: RunFile = None, *, overrides: dict[str, object]) -> None:
    """Print the settings of a run as a run file, after merging their sources.

    The output has all settings of the algorithm, but leaves out most other settings that no source
    has set.
    """
    print_result(load_config(run_file, overrides, os.environ).to_toml(everything=False).rstrip())


def presets() -> None:
    """List the presets."""
    print_result("\n".join(preset_names()))
