"""The commands that prepare a run: ``bench``, ``env`` and ``config``."""

import logging
from typing import Annotated

import typer

from zpala.cli.generated_options import with_settings
from zpala.cli.parameters import Json, RunFile
from zpala.config.precedence import load_config
from zpala.config.task_preset import preset_for, with_task_preset
from zpala.config.toml_files import preset_names
from zpala.errors import ConfigError, EnvironmentFailed, ExitCode
from zpala.settings_base import as_integer
from zpala.system.stdio import print_result

_log = logging.getLogger(__name__)


@with_settings()
def bench(run_file: RunFile = None, as_json: Json = False, *, overrides: dict[str, object]) -> None:
    """Measure the speed of a node, and name what limits it.

    The measurement takes half a minute, or a few steps of a slow simulator.
    """
    settings = load_config(run_file, overrides)
    from zpala.diagnostics.bench import bench as measure

    raise typer.Exit(measure(settings, as_json=as_json))


def _step_count(text: str) -> int:
    steps = int(text) if str(text).isdecimal() else as_integer(text)
    if steps is None or steps < 10:
        raise typer.BadParameter(f"{text} is no integer of at least 10, such as 4000, 1e5 or 100k.")
    return steps


@with_settings("env_args", "wrappers")
def env_check(
    name: Annotated[
        str, typer.Argument(metavar="ID", help="Gymnasium id, Atari id, module:factory or path/to/file.py:factory.")
    ],
    num_envs: Annotated[
        int, typer.Option(metavar="N", min=1, max=65_536, help="Number of environments that step together.")
    ] = 8,
    steps: Annotated[
        int, typer.Option(metavar="N", parser=_step_count, help="Number of random steps, over all environments.")
    ] = 4_000,
    episode: Annotated[bool, typer.Option("--episode", help="Play a whole episode, or at most 100,000 steps.")] = False,
    as_json: Json = False,
    *,
    overrides: dict[str, object],
) -> None:
    """Step an environment with random actions, and report problems.

    The report names wrappers that solve them. The exit status is 2 if zpala can't use the
    environment.
    """
    given = {"environment.id": name, "environment.num_envs": num_envs, **overrides}
    settings = load_config(None, given).environment
    from zpala.diagnostics.environment_check import examine

    if as_json:
        report = examine(settings, steps, episode=episode)
        print_result(report.json())
    else:
        report = examine(settings, steps, print_result, episode=episode)
    raise typer.Exit(ExitCode.FINISHED if report.usable else ExitCode.USAGE)


@with_settings()
def config_show(run_file: RunFile = None, *, overrides: dict[str, object]) -> None:
    """Print the settings of a run as a run file.

    An option wins over the run file, which wins over the preset. The output has all settings of the
    algorithm, but leaves out most other settings that have their defaults. If the task
    chooses the preset, the environment is started once.
    """
    from zpala.node.setup.earlier_runs import with_model_of_source

    config = with_model_of_source(load_config(run_file, overrides))
    if config.given.is_preset_open and "environment.id" in config.given.source.values:
        from zpala.environments.stepping.preflight import find_format

        try:
            spec = find_format(config.environment).spec
        except (ConfigError, EnvironmentFailed) as error:  # It may run only on other machines.
            _log.warning("these settings lack any preset that the task would choose: %s", error)
        else:
            config = with_task_preset(config, preset_for(config, spec))
    print_result(with_task_preset(config, None).to_toml(everything=False).rstrip())


def presets() -> None:
    """List the presets."""
    print_result("\n".join(preset_names()))
