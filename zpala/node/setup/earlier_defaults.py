"""Lets a repeated command continue a run that began with other defaults, as after an upgrade of zpala.

The command leaves most settings to the preset and the defaults. If they have changed, it takes the run's values
instead. It doesn't if the user has chosen such a value, because then the run belongs to another command.
A command that leaves the preset to the task also takes the run's preset, or its lack of one.
"""

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from zpala.config.cli_options import table_of
from zpala.config.precedence import extends_a2c, field_defaults, load_config, names_that_differ
from zpala.config.sections import Config
from zpala.config.settings_source import SettingsSource
from zpala.config.task_preset import is_preset_open
from zpala.config.toml_files import file_source, preset_names
from zpala.errors import Error, RunDirectoryError
from zpala.node.setup.run_choice import has_finished, is_running, numbered_runs_of
from zpala.runs.code_trust import may_run_code
from zpala.runs.directory import LaunchMethod, read_facts
from zpala.runs.manifest import Manifest, affects_learning, make_manifest, manifest_of_run
from zpala.runs.migrations import upgraded_settings
from zpala.runs.trained_models import load_agents, manifest_of

# A preset gives these settings only if the user names it.
_OF_NAMED_PRESETS = {"run.total_env_steps", "environment.wrappers"}

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Command:
    """The settings of a command as the user gave them, and the facts that select the runs that it may continue."""

    run_file: Path | SettingsSource | None
    overrides: Mapping[str, object]
    launcher: LaunchMethod = LaunchMethod.MANUAL
    origin: str = ""  # see ``Invocation.origin``; "" matches all
    nodes: int | None = None  # the number of nodes, if the run must have it
    seeds: Sequence[int] = ()  # The command may continue the numbered runs of all these seeds.
    may_resume: bool = True

    def given_names(self) -> set[str]:
        file = file_source(self.run_file) if isinstance(self.run_file, Path) else self.run_file
        names = [*self.overrides, *(file.values if file else ())]
        return {table_of(name) or name for name in names}

    @property
    def only_tunes(self) -> bool:
        """Whether the command names no preset, algorithm or network, although it may change their settings."""
        return not self.given_names() & {"preset", "algorithm.name", "network.name"}


def with_earlier_defaults(config: Config, command: Command, rendezvous: Path | None = None) -> Config:
    """Returns the settings ``config`` of ``command``, with the defaults of the run that it continues, if any.

    That run is an unfinished one, the named one, or that of ``run.init_state``. ``rendezvous`` is the run directory
    of ``--peers dir:``.
    """
    for run, manifest, is_named in _candidates(config, command, rendezvous) if command.may_resume else ():
        if not is_named and is_preset_open(config) and manifest.settings.get("preset") != manifest.task_preset:
            continue  # Its command has named or declined a preset.
        begun = _with_preset_of(manifest, config, command)
        kept = _changed_defaults(begun, command, manifest)
        if not is_named and is_preset_open(config) and begun.preset and kept.keys() & _OF_NAMED_PRESETS:
            continue  # Its command has named the preset that the task would choose.
        if is_named or _is_same_run(begun, kept, manifest):
            # Otherwise a command that can't continue the run after all would start a new one with its defaults.
            directory = {} if is_named or command.seeds else {"run.directory": str(run)}
            return _keeping(begun, command, run, kept, directory)
    source = config.run.init_from
    if source is not None and (config.run.init_state or _leaves_preset(config, command) or command.only_tunes):
        with suppress(Error):  # The node reports it.
            manifest = manifest_of(*load_agents([source])[0])
            config = _with_preset_of(manifest, config, command)  # The weights need the network of their run.
            if config.run.init_state:
                return _keeping(config, command, source, _changed_defaults(config, command, manifest), {})
    return config


def _leaves_preset(config: Config, command: Command) -> bool:
    """Returns whether an earlier run of ``command`` may have another preset than ``config``."""
    # On Atari, ``config`` has its preset already. A subclass of A2C got none before format 7.
    is_atari_subclass = config.preset is not None and extends_a2c(config.algorithm.name)
    return is_preset_open(config) or (is_atari_subclass and "preset" not in command.given_names())


def _with_preset_of(run: Manifest, config: Config, command: Command) -> Config:
    """Returns the settings of ``command`` with the preset that the task of ``run`` chose, or with none as that run.

    An option such as ``--lr`` declines the preset of a new run. Here it doesn't, as the weights need their network.
    """
    preset = run.settings.get("preset")
    is_chosen_by_task = preset == run.task_preset and preset in preset_names()
    if _leaves_preset(config, command) and (preset is None or is_chosen_by_task):
        return _reloaded(command, preset, {})
    if is_chosen_by_task and command.only_tunes:
        return _reloaded(command, preset, {})
    return config


def _reloaded(command: Command, preset: str | None, values: Mapping[str, object]) -> Config:
    """Returns the settings of ``command`` with further ``values``. If it names no preset, it gets ``preset``."""
    declined = {"preset": None} if preset is None else {}
    return load_config(command.run_file, {**command.overrides, **declined, **values}, task_preset=preset)


def _candidates(config: Config, command: Command, rendezvous: Path | None) -> Iterator[tuple[Path, Manifest, bool]]:
    """Yields the runs that ``command`` may continue, each with its manifest and whether the user has named it."""
    presets = [None, *preset_names()] if _leaves_preset(config, command) else [config.preset]
    for seed in command.seeds or [config.run.seed]:
        named = rendezvous or config.run.directory
        if named is not None:
            runs = [named]
        else:
            variants = [config.with_run(seed=seed).model_copy(update={"preset": preset}) for preset in presets]
            numbered = [run for variant in variants for run in numbered_runs_of(variant, command.origin)]
            runs = [run for run in numbered if _is_waiting_for(command, run)]
        for run in runs:
            with suppress(RunDirectoryError):  # ``choose_run`` reports it.
                if manifest := manifest_of_run(run):
                    yield run, manifest, named is not None


def _is_waiting_for(command: Command, run: Path) -> bool:
    facts = read_facts(run)
    if facts.launcher is not command.launcher or has_finished(run):
        return False
    if command.launcher is LaunchMethod.LOCAL and is_running(run):
        return False
    return command.nodes in (None, facts.nodes)


def _changed_defaults(config: Config, command: Command, run: Manifest) -> dict[str, object]:
    """Returns the values that ``command`` meant when ``run`` began, for the settings that have others in ``config``."""
    now = config.values()
    stored = field_defaults(type(config.algorithm)) | run.settings  # The run may be older than a setting.
    left_out = (now.keys() & stored.keys()) - command.given_names() - set(run.chosen)
    if config.run.time is not None:  # A time replaces the default of the other budget.
        left_out.discard("run.total_env_steps")
    meant = upgraded_settings(now | {name: stored[name] for name in left_out}, run, run.first_format)
    # A run in ./runs may be a stranger's, so it must not add code to the command.
    return {
        name: meant[name]
        for name in names_that_differ(now, meant)
        if affects_learning(name) and not may_run_code(name, meant[name])
    }


def _is_same_run(config: Config, kept: Mapping[str, object], run: Manifest) -> bool:
    """Returns whether ``run`` has the settings ``config`` with the defaults ``kept``, and the same source files."""
    now = make_manifest(config, None)
    settings = {**now.settings, **kept, "run.seed": run.settings.get("run.seed")}  # The run's name has its seed.
    # Only the preflight check finds all files, so the others count as equal.
    sources = {name: now.sources.get(name, file) for name, file in run.sources.items()}
    return not run.differences(run.model_copy(update={"settings": settings, "sources": sources}))


def _keeping(
    config: Config, command: Command, run: Path, kept: Mapping[str, object], directory: Mapping[str, object]
) -> Config:
    if not kept:
        return config
    now = config.values()
    values = ", ".join(f"{name} = {value!r} (now {now[name]!r})" for name, value in kept.items())
    _log.warning("%s began with other defaults, which this command keeps: %s", run, values)
    return _reloaded(command, config.preset, {**kept, **directory})
