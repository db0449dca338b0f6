"""Decides which run a command belongs to, for ``zpala node``, ``zpala launch`` and ``zpala.train``.

A command continues the last run with the same settings, code and nodes, unless that run has
finished or is still running. Otherwise it starts a new run; only ``--resume`` with the directory
continues a run that has finished or has other settings. A run whose time has ended before its
env_steps continues, too; ``earlier_runs.py`` gives it more time.

``zpala launch`` on other machines also reattaches to a run that is still running, or whose end no launcher has seen.

Runs without ``--run-dir`` are numbered:
``runs/<environment>__<preset>__s<seed>__<origin>__<number>``. The origin is the first node of
hosts.txt, the machine of ``zpala launch``, or "slurm". So nodes that share a folder arrive at the
same name, without clocks or locks.
"""

import logging
import os
import platform
import shlex
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from zpala.config.sections import NO_PRESET, Config
from zpala.config.study import STUDY_FILE
from zpala.config.toml_files import file_source
from zpala.errors import ConfigError, RunDirectoryError
from zpala.gossip.hosts import HostList, parse_hosts
from zpala.gossip.messages import EndReason
from zpala.runs.absent_nodes import has_seen_end
from zpala.runs.checkpoints import CheckpointSummary, checkpoint_paths, is_checkpoint, newest_state
from zpala.runs.code_trust import settings_for_resuming
from zpala.runs.directory import (
    RUNS,
    UNFETCHED,
    LaunchInfo,
    LaunchMethod,
    ResumeMode,
    check_run_format,
    directory_name,
    is_locked,
    node_path,
    read_facts,
    reserve_run,
)
from zpala.runs.manifest import (
    Differences,
    Manifest,
    describe_differences,
    manifest_of_run,
    newest_manifest,
    task_checksum,
)
from zpala.runs.process_status import read_process_facts
from zpala.runs.rendezvous import Rendezvous, facts_of
from zpala.system.paths import user_path
from zpala.transport.peers_option import read_hosts

_OWN_VERSIONS = ("zpala", "python")

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Invocation:
    """A ``zpala node`` or ``zpala launch`` command, which is compared with earlier runs to find one to resume."""

    config: Config
    manifest: Manifest
    hosts_text: str
    node: str | None  # None stands for ``zpala launch``, which runs all nodes.
    is_seed: bool = False  # In a study, a finished run is reused, too.
    facts: LaunchInfo = field(default_factory=LaunchInfo)  # A new run gets them as its launch.json.
    runs: Path = RUNS  # the folder of the runs without ``--run-dir``

    @property
    def hosts(self) -> HostList:
        return parse_hosts(self.hosts_text, "hosts.txt")

    @property
    def is_remote(self) -> bool:
        """Whether the command starts nodes on other machines, over ssh or through Slurm or Ray."""
        return self.facts.launcher.fetches or self.is_on_slurm

    @property
    def is_on_slurm(self) -> bool:
        return self.facts.launcher is LaunchMethod.SLURM

    @property
    def origin(self) -> str:
        """The machine label in the run directory's name: hosts.txt's first node, the launcher's machine, or "slurm"."""
        if self.node is not None:
            return self.hosts[0].name
        return origin_of_launch(self.facts.launcher)

    def own_directories(self, run: Path) -> list[Path]:
        """Returns the existing directories in ``run`` of the nodes that this command runs."""
        # The files of remote nodes may not have arrived yet, so the launcher's manifest is used.
        if self.is_remote and (run / "manifests").is_dir():
            return [run]
        if self.node is None:
            return _node_directories(run)
        path = node_path(run, self.node)
        return [path] if path.exists() else []

    def advice(self, run: Path) -> str:
        """Returns a sentence that tells the user how to force resuming ``run``."""
        quoted = shlex.quote(str(run))
        if self.node is None:
            return (
                f"To continue it anyway, use zpala launch {quoted} --resume, or zpala.train({str(run)!r}, resume=True)"
            )
        return f"To continue it anyway, add --run-dir {quoted} --resume auto"


def origin_of_launch(launcher: LaunchMethod) -> str:
    """Returns the machine label in the names of the runs that ``zpala launch`` starts here."""
    # A cluster has several login machines.
    return "slurm" if launcher is LaunchMethod.SLURM else platform.node().partition(".")[0]


def choose_run(command: Invocation, resume: ResumeMode) -> Path:
    """Returns the run directory of ``command``: the named one, an unfinished one, or a new one.

    It raises RunDirectoryError if the command names a run that it can't continue.
    """
    named = command.config.run.directory
    if named is not None:
        check_run_format(named)
        if resume is ResumeMode.UNFINISHED and command.own_directories(named):
            _check_named(command, named)
        return named
    stem = _stem(command.config, command.origin)
    runs = _numbered_runs(stem, command.runs)
    if resume is ResumeMode.UNFINISHED and (unfinished := _unfinished_run(command, runs)):
        return unfinished
    for run in runs if command.is_on_slurm else ():  # An interrupted submission may have left held jobs.
        if read_facts(run).launcher is LaunchMethod.SLURM and not (run / "manifests").exists() and not is_locked(run):
            return run
    return _new_run(command, stem, runs)


def resumed_launch(argument: Path | None, overrides: Mapping[str, object], *, trust: bool) -> tuple[Config, int]:
    """Returns the settings and the number of nodes of the run that ``zpala launch --resume`` names.

    ``argument`` is the run directory, or None if ``--run-dir`` names it.
    """
    for setting, option in (("run.init_from", "--init-from"), ("run.steps_from", "--steps-from")):
        if setting in overrides:
            raise ConfigError(f"{option} starts a new run, and --resume continues one: leave out one of them.")
    if argument is None and "run.directory" not in overrides:
        raise ConfigError("--resume: name the run directory, for example zpala launch runs/latest --resume.")
    named = user_path(str(overrides.get("run.directory") or argument))
    run = argument or named
    if is_checkpoint(run):
        raise ConfigError(
            f"{run}: this is a checkpoint, and --resume continues a run from its newest one. To go back to it, "
            f"repeat the run's first command with --init-from {shlex.quote(str(run))} --set run.init_state=true."
        )
    if (run / STUDY_FILE).exists():
        raise ConfigError(f"{run}: this is a study. To continue it, use zpala launch {run}, without --resume.")
    if not (run / "config.toml").is_file():
        raise ConfigError(
            f"{run}: this is no run directory: it has no config.toml. Name the directory that "
            "zpala launch printed, or start a new run with --no-resume."
        )
    if named.resolve() != run.resolve():
        raise ConfigError(
            f"--run-dir {named}: --resume continues {run} in its own directory. To continue in another one, "
            f"repeat the run's first command with --init-from {shlex.quote(str(run))} --set run.init_state=true."
        )
    facts = read_facts(run)
    if facts.launcher is LaunchMethod.MANUAL:
        _, hosts = read_hosts(run / "hosts.txt")
        raise ConfigError(
            f"{run}: zpala launch did not start this run. Repeat the command zpala node of {hosts[0].name}."
        )
    earlier_preset = file_source(run / "config.toml").values.get("preset", NO_PRESET)
    if overrides.get("preset") not in (None, earlier_preset):
        raise ConfigError(
            f"--preset {overrides['preset']}: --resume takes all settings from {run / 'config.toml'}, so another "
            "preset has no effect. Change single settings, or start a new run with --init-from."
        )
    run = run.resolve()  # The link runs/latest may change.
    if run.is_relative_to(Path.cwd()):
        run = run.relative_to(Path.cwd())
    overrides = {**overrides, "run.directory": str(run)}
    if overrides.get("run.time") is not None and _has_default_budget(run):
        overrides = {"run.total_env_steps": None, **overrides}
    return settings_for_resuming(run, overrides, trust=trust), facts.nodes or 1


def _has_default_budget(run: Path) -> bool:
    """Returns whether the budget of ``run`` is only the default or its preset's, which a given time replaces."""
    check_run_format(run)
    manifest = manifest_of_run(run)
    return manifest is not None and "run.total_env_steps" not in manifest.given


def starts_anew(run: Path, node: str, resume: ResumeMode) -> bool:
    """Returns whether the user clearly wants ``node`` to start a new run in the directory ``run``.

    This is true with ``--resume never``. With ``--resume unfinished``, it is true if the node has logged no metrics in
    ``run``, but has a directory in another run. Having no files at all proves nothing: the node may have lost them.
    """
    if resume is not ResumeMode.UNFINISHED:
        return resume is ResumeMode.NEVER
    metrics = node_path(run, node) / "metrics.jsonl"
    if metrics.exists() and metrics.stat().st_size:
        return False
    others = [other for folder in (RUNS, run.parent) for other in folder.glob("*") if other.resolve() != run.resolve()]
    # ``Path.exists`` would raise an exception for the folders of other users.
    return any(os.path.exists(node_path(other, node)) for other in others)


def earlier_manifest(config: Config, resume: ResumeMode) -> Manifest | None:
    """Returns the manifest of a run that may be resumed: one with a checkpoint and the same environment, or None.

    Use it before the preflight check, when ``choose_run`` can't yet compare the observation and action spaces.
    """
    if resume is ResumeMode.NEVER:
        return None
    if config.run.directory:
        runs = [config.run.directory]
    else:
        runs = [run for run in numbered_runs_of(config, "") if not has_finished(run)]
    for node in (node for run in runs for node in _node_directories(run)):
        with suppress(RunDirectoryError):  # The node that owns the manifest reports the error.
            manifest = newest_manifest(node)
            if manifest and newest_state(node) and manifest.task == task_checksum(config):
                return manifest
    return None


def earlier_launch(command: Invocation) -> Path | None:
    """Returns the run that ``command``, a ``zpala launch`` without -n, continues, or None."""
    named = command.config.run.directory
    for run in [named] if named else _numbered_runs(_stem(command.config, command.origin), command.runs):
        facts = read_facts(run)
        directories = command.own_directories(run)
        if facts.launcher is not command.facts.launcher or not directories:
            continue
        with suppress(RunDirectoryError):  # ``choose_run`` reports it.
            if named or (_differences(command, directories[0]) == {} and not _obstacle(command, run)):
                return run
    return None


def numbered_runs_of(config: Config, origin: str) -> list[Path]:
    """Returns the runs in ./runs whose names fit ``config``, the highest number first. The ``origin`` "" fits all."""
    if origin:
        return _numbered_runs(_stem(config, origin))
    return sorted(RUNS.glob(f"{_stem(config, '')}__*/"), reverse=True)


def known_nodes(config: Config, hosts: HostList) -> list[str]:
    """Returns the names of the nodes that have a directory in the last run on this machine.

    A restarted node without ``--name`` tries to claim the ranks of those nodes first.
    """
    if config.run.directory:
        runs = [config.run.directory]
    else:
        runs = numbered_runs_of(config, hosts[0].name)[:1]
    return [host.name for host in hosts for run in runs if node_path(run, host.name).exists()]


def _check_named(command: Invocation, run: Path) -> None:
    """Raises RunDirectoryError unless ``command`` can resume ``run``, its ``--run-dir``."""
    directory = command.own_directories(run)[0]
    differences = _differences(command, directory)
    if differences is None:
        obstacle = f"has no manifest in {directory}"
    elif not _has_same_nodes(command, run):
        obstacle = "has other nodes"
    elif _gets_more_time(command, run, differences):
        obstacle = _why_running(command, run)
    elif differences:
        obstacle = f"has other settings or code: {describe_differences(differences)}"
    else:
        obstacle = _obstacle(command, run)
    if obstacle:
        raise RunDirectoryError(
            f"{run}: this run {obstacle}. Start a new one with another --run-dir. {command.advice(run)}."
        )


def _gets_more_time(command: Invocation, run: Path, differences: Differences) -> bool:
    """Returns whether ``command`` only extends the time of ``run``, which has ended before its env_steps."""
    state = state_at_time_limit(run)
    time_s = command.config.run.budget.time_s
    return state is not None and differences.keys() <= {"run.time"} and (time_s or 0) > state.budget_s


def state_at_time_limit(run: Path) -> CheckpointSummary | None:
    """Returns the last state of ``run`` if its budget in time has ended it before its budget in env_steps."""
    states = filter(None, map(newest_state, _node_directories(run)))
    state = max(states, key=lambda state: state.cluster_env_steps, default=None)
    if state is None or state.finish_reason != EndReason.BUDGET or not state.budget_s:
        return None
    return state if state.cluster_env_steps < state.budget else None


def _unfinished_run(command: Invocation, runs: list[Path]) -> Path | None:
    """Returns the newest of ``runs`` with the same settings, code and nodes, if it can continue."""
    versions = command.manifest.versions
    is_upgrade = True  # whether other versions have written all runs so far
    for run in runs:
        directories = command.own_directories(run)
        if not directories and _has_same_addresses(command, run):  # This node joins late.
            directories = _node_directories(run)
        if not directories:
            continue
        try:
            manifest = _stored_manifest(directories[0])
        except RunDirectoryError as error:
            if not has_finished(run):
                _log.warning("%s is not continued, because it can't be read: %s", run, error)
            continue
        if manifest is None:
            continue
        is_upgrade &= any(manifest.versions.get(name) != versions.get(name) for name in _OWN_VERSIONS)
        differences = manifest.differences(command.manifest)
        changes = list(differences)
        if not _has_same_nodes(command, run):
            changes.append("the list of nodes")
        if not changes:
            obstacle = _obstacle(command, run)
            if obstacle and not has_finished(run):
                _log.info("%s %s, so this is a new run. %s", run, obstacle, command.advice(run))
            return None if obstacle else run
        has_same_settings = differences.keys().isdisjoint(command.manifest.settings | command.manifest.spaces)
        # After an upgrade, even the same command may have other settings, such as the names of pickled functions.
        if (is_upgrade or (run == runs[0] and has_same_settings)) and not has_finished(run):
            _log.warning(
                "%s is not continued, because %s has changed. %s", run, " and ".join(changes), command.advice(run)
            )
    return None


def _new_run(command: Invocation, stem: str, runs: list[Path]) -> Path:
    """Creates the directory with the next free number. ``runs`` has the others, newest first.

    If peers have just created one and this node is still missing there, it returns that instead.
    """
    last = next((run for run in runs if _has_same_addresses(command, run)), None)
    if last is not None and _awaits_node(command, last):
        return last
    number = _number(runs[0]) if runs else 0
    while True:
        number += 1
        run = command.runs / f"{stem}__{number:03d}"
        reserve_run(run, command.hosts_text, command.facts)
        if _has_same_addresses(command, run):  # Otherwise another command took it first.
            return run


def _awaits_node(command: Invocation, run: Path) -> bool:
    """Returns whether other nodes are starting or running ``run``, and the node of ``command`` has yet to join it."""
    if command.node is None or command.own_directories(run) or has_finished(run):
        return False
    return not _node_directories(run) or is_running(run)


def _obstacle(command: Invocation, run: Path) -> str:
    """Returns why ``command`` can't resume ``run``, as a phrase to follow "this run" in a message, or "" if it can."""
    if command.is_remote and (run / UNFETCHED).exists():
        return ""
    if has_finished(run):
        advice = "has finished, and trains further only with a larger --total-env-steps or --time, or another target"
        return "" if command.is_seed else advice
    return _why_running(command, run)


def _why_running(command: Invocation, run: Path) -> str:
    for directory in () if command.is_remote else command.own_directories(run):
        if _may_be_running(directory):
            return f"is still running, or was killed on another machine ({directory.name} has no exit status)"
    return ""


def has_finished(run: Path) -> bool:
    """Returns whether ``run`` has finished, for example by reaching its budget or its target.

    Only the checkpoints of the nodes that have seen the most env_steps count: a node that was
    killed before the end doesn't know of it.
    """
    if facts_of(run) is not None:
        with suppress(OSError):
            return Rendezvous(run).listing().is_finished()
    return has_seen_end(_node_directories(run))


def is_running(run: Path) -> bool:
    return any(map(_may_be_running, _node_directories(run)))


def _may_be_running(node: Path) -> bool:
    """Returns whether the node with the directory ``node`` may still be running.

    File locks tell that for certain only on this machine. A node on another machine counts as
    running until it records an exit status.
    """
    process = read_process_facts(node)
    if process is None:  # The node is still creating its directory.
        return True
    return process.alive or (process.exit_code is None and process.host != platform.node())


def _differences(command: Invocation, node: Path) -> Differences | None:
    """Returns the differences between ``command`` and ``_stored_manifest(node)``, if there is one."""
    manifest = _stored_manifest(node)
    if manifest is None:
        return None
    if command.is_seed and command.config.run.directory is not None:  # See ``StudyFolder.check``.
        return manifest.code_differences(command.manifest)
    return manifest.differences(command.manifest)


def _stored_manifest(node: Path) -> Manifest | None:
    """Returns the manifest in ``node``, or None if the node has never trained. Raises RunDirectoryError."""
    check_run_format(node)
    manifest = newest_manifest(node)
    if manifest is None and checkpoint_paths(node / "checkpoints"):
        raise RunDirectoryError(f"{node}: the manifest of the run is missing. Copy the run again.")
    return manifest


def _has_same_nodes(command: Invocation, run: Path) -> bool:
    """Returns whether ``run`` has the nodes of ``command``, at any addresses.

    For ``zpala node``, more nodes may have been appended to hosts.txt since then. On Slurm, their
    number may change.
    """
    if command.is_on_slurm:
        return facts_of(run) is not None
    try:
        _, before = read_hosts(run / "hosts.txt")
    except ConfigError:
        return False
    if command.node is not None:
        return before.discontinued(command.hosts, "") is None
    if read_facts(run).launcher is not command.facts.launcher:
        return False
    if command.facts.launcher is LaunchMethod.SSH:
        return [host.line for host in before] == [host.line for host in command.hosts]
    return len(before) == len(command.hosts)


def _has_same_addresses(command: Invocation, run: Path) -> bool:
    """Returns whether the hosts.txt files of ``run`` and ``command`` agree in names and addresses.

    If one list is longer, its additional nodes are ignored. On Slurm, the run's id decides.
    """
    if command.is_on_slurm:
        return read_facts(run) == command.facts
    try:
        _, before = read_hosts(run / "hosts.txt")
    except ConfigError:
        return False
    return all(
        (old.name, old.host_port) == (new.name, new.host_port) for old, new in zip(before, command.hosts, strict=False)
    )


def _node_directories(run: Path) -> list[Path]:
    return sorted(run.glob("nodes/*/"))


def _stem(config: Config, origin: str) -> str:
    """Returns a run directory's name without its serial number: environment, preset, seed and ``origin`` (machine)."""
    parts = (config.environment.label, config.preset or "default", f"s{config.run.seed}", origin)
    return "__".join(directory_name(part) for part in parts if part)


def _numbered_runs(stem: str, folder: Path = RUNS) -> list[Path]:
    """Returns the run directories ``<folder>/<stem>__<number>``, the highest number first.

    A directory without hosts.txt doesn't count, because another node is just creating it.
    """
    runs = [file.parent for file in folder.glob(f"{stem}__*/hosts.txt")]
    return sorted((run for run in runs if run.name.removeprefix(f"{stem}__").isdecimal()), key=_number, reverse=True)


def _number(run: Path) -> int:
    return int(run.name.rpartition("__")[2])
