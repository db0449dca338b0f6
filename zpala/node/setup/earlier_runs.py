"""Gives a command the settings that it takes from earlier runs: the one that it continues, or ``run.init_from``.

A repeated command leaves most settings to the preset and the defaults, which an upgrade of zpala may have changed. It
takes the run's value for each setting that neither it nor the run's own command gave.
"""

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from zpala.config.budgets import format_duration, parse_duration
from zpala.config.cli_options import OPTIONS, setting_names
from zpala.config.precedence import field_defaults, names_that_differ, with_preset
from zpala.config.sections import NO_PRESET, Config
from zpala.config.toml_files import preset_names
from zpala.errors import ConfigError, Error, RunDirectoryError
from zpala.node.setup.run_choice import has_finished, is_running, numbered_runs_of, state_at_time_limit
from zpala.runs.code_trust import may_run_code
from zpala.runs.directory import LaunchMethod, read_facts
from zpala.runs.manifest import Manifest, affects_learning, make_manifest, manifest_of_run
from zpala.runs.migrations import has_preset_of_command, upgraded_settings
from zpala.runs.trained_models import load_agents, manifest_of
from zpala.system.user_code.file_importer import file_label

# A new run doesn't take these settings of its source's network.
_OF_ONE_RUN = ("network.freeze", "network.args")
_OF_ONE_ALGORITHM = ("network.separate_critic", "network.critic_layer_norm", "network.dueling")

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Command:
    """The facts of a command that select the runs that it may continue, besides its settings."""

    launcher: LaunchMethod = LaunchMethod.MANUAL
    origin: str = ""  # see ``Invocation.origin``; "" matches all
    nodes: int | None = None  # the number of nodes, if the run must have it
    seeds: Sequence[int] | None = None  # Only a study has them. It may continue the numbered runs of all these seeds.
    may_resume: bool = True


def with_earlier_runs(config: Config, command: Command, rendezvous: Path | None = None) -> Config:
    """Returns ``config`` with the settings of the run that ``command`` continues, or else starts from, if any.

    ``rendezvous`` is the run directory of ``--peers dir:``. Raises ConfigError.
    """
    named = rendezvous or config.run.directory
    # A study's runs keep equal budgets. A job that Slurm starts after the end must not prolong its run.
    may_extend = command.seeds is None and rendezvous is None
    for run, manifest in _candidates(config, command, named, may_extend=may_extend) if command.may_resume else ():
        if not _has_same_choice(config, manifest):
            continue
        try:
            begun, inherited = _with_choice_of(config, manifest)
        except ConfigError:  # The command has a setting that the run's algorithm lacks.
            continue
        kept = _changed_defaults(begun, manifest)
        time = _time_of(begun, run, manifest, may_extend=may_extend)
        if not (named or _is_same_run(begun, kept | time, manifest)):
            continue
        if config.run.init_from is None:  # Otherwise the values may have come from there.
            _report(run, begun, kept, manifest.task_preset)
        # Otherwise a command that can't continue the run after all would start a new one with its defaults.
        is_pinned = not (named or command.seeds) and (kept or time or _has_other_preset(config, manifest))
        directory = {"run.directory": str(run)} if is_pinned else {}
        return with_preset(config, begun.preset, inherited | kept | time | directory)
    return with_model_of_source(config)


def with_model_of_source(config: Config) -> Config:
    """Returns ``config`` with the algorithm and the network of ``run.init_from``, unless the user has named others.

    The algorithm comes with its preset, and with the settings that the user gave it. Raises ConfigError.
    """
    path = config.run.init_from
    if path is None:
        return config
    try:
        source = manifest_of(*load_agents([path])[0])
    except Error:  # The node reports it.
        return config
    given = config.given.source.values
    algorithm = file_label(source.settings["algorithm.name"])
    is_other = "algorithm.name" in given and config.algorithm.label != algorithm
    names: set[str] = set()
    preset = config.preset
    if not config.given.leaves_preset:
        preset = preset or config.given.accepted(_preset_of(source))
    if config.given.leaves_preset and (not is_other or algorithm == "a2c"):  # A subclass takes its baseline's.
        preset = _preset_of(source)
        names |= {"algorithm.name", *(name for name in source.given if name.startswith("algorithm."))}
    if not given.keys() & {"preset", "network.name"}:
        left_out = (*_OF_ONE_RUN, *(_OF_ONE_ALGORITHM if is_other else ()))
        names |= {name for name in source.settings if name.startswith("network.") and name not in left_out}
    inherited = {name: source.settings[name] for name in (names & source.settings.keys()) - given.keys()}
    for option in (OPTIONS["algorithm"], OPTIONS["network"]):
        # The source may be a stranger's, so it must not add code to the command.
        if option.setting in inherited and may_run_code(option.setting, inherited[option.setting]):
            raise ConfigError(
                f"run.init_from: {path} has trained {file_label(inherited[option.setting])}, and zpala "
                f"loads no code from that run. Name this code or another with {option.flag}."
            )
    inherited = {name: value for name, value in inherited.items() if not may_run_code(name, value)}
    config = with_preset(config, preset, inherited)
    if not config.run.init_state:
        return config
    kept = _changed_defaults(config, source)
    _report(path, config, kept, None)
    return with_preset(config, preset, inherited | kept)


def _candidates(
    config: Config, command: Command, named: Path | None, *, may_extend: bool
) -> Iterator[tuple[Path, Manifest]]:
    """Yields the runs that ``command`` may continue, each with its manifest."""
    if named is not None:
        runs = [named]
    else:
        presets = [None, *filter(config.given.accepted, preset_names())]
        if not config.given.leaves_preset and config.preset is not None:
            presets = [config.preset]
        seeds = command.seeds or [config.run.seed]
        variants = [
            config.with_run(seed=seed).model_copy(update={"preset": name}) for seed in seeds for name in presets
        ]
        numbered = [run for variant in variants for run in numbered_runs_of(variant, command.origin)]
        runs = [run for run in numbered if _is_waiting_for(command, run, may_extend=may_extend)]
    for run in runs:
        with suppress(RunDirectoryError):  # ``choose_run`` reports it.
            if manifest := manifest_of_run(run):
                yield run, manifest


def _is_waiting_for(command: Command, run: Path, *, may_extend: bool) -> bool:
    facts = read_facts(run)
    if facts.launcher is not command.launcher or command.nodes not in (None, facts.nodes):
        return False
    if has_finished(run) and not (may_extend and state_at_time_limit(run)):
        return False
    return not (command.launcher is LaunchMethod.LOCAL and is_running(run))


def _has_same_choice(config: Config, run: Manifest) -> bool:
    """Returns whether the command of ``config`` names the same preset and algorithm as that of ``run``, if any."""
    given = config.given.source.values
    is_algorithm_named = "algorithm.name" in given.keys() | run.given.keys()
    if is_algorithm_named and config.algorithm.label != file_label(run.settings["algorithm.name"]):
        return False
    preset = run.settings.get("preset")
    if not config.given.leaves_preset and preset != (config.preset or config.given.accepted(preset)):
        return False
    if run.format_version <= 7:
        return not config.given.leaves_preset or has_preset_of_command(run, given)
    return all((name in given) == (name in run.given) for name in ("preset", "algorithm.name"))


def _with_choice_of(config: Config, run: Manifest) -> tuple[Config, dict[str, object]]:
    """Returns ``config`` with the preset and the algorithm of ``run``, and the values that this has taken."""
    preset = _preset_of(run)
    algorithm = run.settings["algorithm.name"]
    is_from_source = config.run.init_from is not None and not may_run_code("algorithm.name", algorithm)
    inherited = {"algorithm.name": algorithm} if is_from_source else {}
    return with_preset(config, preset, inherited), inherited


def _preset_of(run: Manifest) -> str | None:
    preset: str | None = run.settings.get("preset")
    return preset if preset in preset_names() else None


def _has_other_preset(config: Config, run: Manifest) -> bool:
    return _preset_of(run) != (config.given.accepted(run.task_preset) if config.given.is_preset_open else config.preset)


def _changed_defaults(config: Config, run: Manifest) -> dict[str, object]:
    """Returns the values that the command meant when ``run`` began, for the settings that have others in ``config``."""
    now = config.values()
    stored = field_defaults(type(config.algorithm)) | run.settings  # The run may be older than a setting.
    left_out = (now.keys() & stored.keys()) - setting_names([*config.given.source.values, *run.given])
    if config.run.time or stored["run.time"]:  # A time replaces the default of the other budget.
        left_out.discard("run.total_env_steps")
    meant = upgraded_settings(now | {name: stored[name] for name in left_out}, run, run.first_format)
    # A run in ./runs may be a stranger's, so it must not add code to the command.
    return {
        name: meant[name]
        for name in names_that_differ(now, meant)
        if (affects_learning(name) or name == "node.games_per_core") and not may_run_code(name, meant[name])
    }


def _time_of(config: Config, run: Path, manifest: Manifest, *, may_extend: bool) -> dict[str, object]:
    """Returns ``run.time`` if repeating the command has extended it, or does so now because env_steps are left."""
    env_steps, time_s = config.run.budget
    if env_steps is None or time_s is None or "run.time" not in manifest.given:
        return {}
    with suppress(ValueError):
        if parse_duration(manifest.given["run.time"]) == time_s:
            state = state_at_time_limit(run) if may_extend else None
            time = format_duration(state.budget_s + time_s) if state else manifest.settings["run.time"]
            return {} if time == config.run.time else {"run.time": time}
    return {}


def _is_same_run(config: Config, kept: Mapping[str, object], run: Manifest) -> bool:
    """Returns whether ``run`` has the settings ``config`` with the defaults ``kept``, and the same source files."""
    now = make_manifest(config, None)
    # The run's name has its seed, and ``_time_of`` has compared the time.
    equal = {name: run.settings.get(name) for name in ("run.seed", *(kept.keys() & {"run.time"}))}
    # Only the preflight check finds all files, so the others count as equal.
    sources = {name: now.sources.get(name, file) for name, file in run.sources.items()}
    return not run.differences(
        run.model_copy(update={"settings": {**now.settings, **kept, **equal}, "sources": sources})
    )


def _report(run: Path, config: Config, kept: Mapping[str, object], task_preset: str | None) -> None:
    """Warns if ``run`` keeps other defaults, or another preset than its task's."""
    now = config.values()
    values = [f"{name} = {value!r} (now {now[name]!r})" for name, value in kept.items()]
    if config.given.leaves_preset and task_preset not in (None, config.preset):
        values.insert(0, f"preset = {config.preset or NO_PRESET} (now {task_preset})")
    if values:
        _log.warning("%s began with other defaults, which this command keeps: %s", run, ", ".join(values))
