"""A launch on the machines of hosts.txt: starts a run there, or reattaches to its running nodes.

The problems of all machines are reported together, and a start that fails leaves nothing behind.
"""

import logging
import secrets
import shlex
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path

from zpala.cluster.action_executor import NodeActionExecutor, close_all, in_parallel, try_observe
from zpala.cluster.control_loop import ControlLoop
from zpala.cluster.launch_display import RunProgressDisplay
from zpala.cluster.plan import LaunchPlan, RemoteOptions, is_on_machines, load_plan, new_plan
from zpala.cluster.reconciler import (
    Action,
    AllowTraining,
    DesiredState,
    Goal,
    LauncherAction,
    ObservedNodeStatus,
    ObservedState,
    ProcessStage,
    is_fetched,
    is_finished,
    must_attach,
    renewed,
)
from zpala.cluster.remote.backend import SshBackend
from zpala.cluster.remote.connection import SshConnection
from zpala.cluster.timeouts import stop_limit_s
from zpala.errors import ConfigError, Error, ExitCode, NetworkError, RunDirectoryError, list_names
from zpala.experience.earlier_runs import step_files
from zpala.gossip.hosts import Host
from zpala.node.setup.run_choice import Invocation
from zpala.runs.checkpoints import portable_files
from zpala.runs.directory import (
    LAUNCH_FILE,
    RUNS,
    UNFETCHED,
    read_facts,
    write_atomically,
    write_facts,
    write_run_files,
    writing,
)
from zpala.runs.manifest import Manifest, add_revision, describe_differences, digest, parse_manifest
from zpala.runs.trained_models import load_agents
from zpala.system.tables_and_progress import progress

# These settings only find or start a run, so a command that attaches to it may have other values.
_START_SETTINGS = {"run.directory", "gossip.wait_for", "gossip.start_timeout_s"}

_log = logging.getLogger(__name__)


class SshLaunch:
    """Carries out the ``zpala launch`` invocation ``command`` on ``hosts`` over ssh. The caller has locked ``run``."""

    def __init__(
        self,
        command: Invocation,
        run: Path,
        hosts: Sequence[Host],
        machines: RemoteOptions,
        display: RunProgressDisplay,
    ) -> None:
        self._command = command
        self._run = run
        self._display = display
        self._goal = Goal.DETACH if machines.detach else Goal.RUN
        self._is_new = not is_on_machines(run)
        if read_facts(run).launcher is not command.facts.launcher:
            option = "--ray" if machines.ray else "--peers"
            raise RunDirectoryError(
                f"{run}: this run was not started with zpala launch {option}. Give another "
                "--run-dir; --init-from starts a new run with its weights."
            )
        plan = self._plan = new_plan(run, remote=True) if self._is_new else load_plan(run)
        self._earlier_hosts = plan.hosts
        before = [host.name for host in plan.hosts]
        if machines.ray and len(hosts) < len(before):
            raise ConfigError(f"-n {len(hosts)}: {run} has {len(before)} nodes. You can add nodes, but remove none.")
        if [host.name for host in hosts][: len(before)] != before:
            raise ConfigError(
                f"--peers: the file must begin with the nodes of {run}: {', '.join(before)}. "
                "You can append lines, and change the address of a line that has a name."
            )
        plan.take_options(machines)
        plan.set_hosts(hosts)
        self._unfetched: set[str] = set()
        with suppress(OSError, ValueError):
            self._unfetched = set((run / UNFETCHED).read_text(encoding="utf-8").split())
        self._nodes = [self._backend(host) for host in plan.hosts]
        wait_for = command.config.gossip.wait_for
        self._needed = len(hosts) if wait_for == "all" else min(wait_for, len(hosts))

    def run(self, received: list[int]) -> int:
        """Starts the nodes or reattaches to them, watches them, and returns the launcher's exit status.

        ``received`` collects the POSIX signals to act on.
        """
        with progress("connecting to the machines"):
            observed_statuses = in_parallel(self._nodes, try_observe)
        attaches = self._attaches(observed_statuses)
        if not attaches:
            self._renew_plan()
            observed_statuses = list(map(renewed, observed_statuses))
        desired = DesiredState(self._goal, time.monotonic(), stop_limit_s(self._command.config), wait_for=self._needed)
        watch = ControlLoop(self._run, self._nodes, desired, self._display, self._before_action, received=received)
        if attaches:
            self._save()
        with (
            self._display,
            closing(NodeActionExecutor(self._nodes, observed_statuses, begun=attaches, used=self._unfetched)) as loop,
        ):
            observed = watch.run(loop)
            if not observed.begun:
                return watch.cancelled() or self._raise_problems(observed)
            self._unfetched = {self._nodes[node.rank].host.name for node in observed.nodes if not is_fetched(node)}
            self._save_unfetched()
            loop.stop()
            if is_finished(observed) and not self._unfetched:
                self._tidy([self._nodes[node.rank] for node in observed.nodes if not node.last.problem])
            return watch.summarise(observed)

    def close(self) -> None:
        """Closes the ssh connections. If a new run never got to training, deletes its directory and secret keys."""
        close_all(self._nodes)
        if not self._is_new:
            return
        self._plan.discard()
        with suppress(OSError):  # The folder has other files.
            if (self._run / "hosts.txt").read_text(encoding="utf-8") == self._command.hosts_text:
                (self._run / "hosts.txt").unlink()
                (self._run / LAUNCH_FILE).unlink()
                self._run.rmdir()
                RUNS.rmdir()

    def _backend(self, host: Host) -> SshBackend:
        return SshBackend(self._plan, host, self._run)

    def _attaches(self, observed_statuses: Sequence[ObservedNodeStatus]) -> bool:
        """Returns whether to attach to the nodes of an earlier command, instead of starting them.

        Raises RunDirectoryError if they still run, and this command would change the run.
        """
        if self._is_new:
            return False
        before = parse_manifest(self._plan.manifest, self._run)
        changes = changed_settings(before, self._command.manifest)
        if [host.line for host in self._earlier_hosts] != [host.line for host in self._plan.hosts]:
            changes = "it has another hosts.txt"
        attaches = must_attach(observed_statuses, may_fetch=bool(self._unfetched) and not changes)
        check_changes(self._run, changes, before, self._command.manifest, attaches=attaches)
        return attaches

    def _renew_plan(self) -> None:
        """Records the current settings, code and data in the launch plan, for a launch that starts all nodes anew."""
        plan = self._plan
        config = self._command.config
        if self._is_new and config.run.init_from is not None:
            checkpoints, _ = load_agents([config.run.init_from])
            plan.init_files = [file for old in checkpoints for file in portable_files(old.path)]
        if self._is_new:
            plan.step_files = [file for run in config.run.steps_from for file in step_files(run)]
        plan.cwd = Path.cwd()
        plan.config = config.to_toml()
        plan.manifest = self._command.manifest.to_toml()
        plan.launch = f"{digest([plan.manifest, plan.hosts_text])} {secrets.token_hex(4)}"

    def _before_action(self, action: Action) -> None:
        """Saves the launcher's state before ``action`` runs, so that a later command can take over if this one dies."""
        if action is LauncherAction.BEGIN:
            add_revision(self._run, self._command.manifest)
            self._save()
        elif isinstance(action, AllowTraining):
            self._unfetched.add(self._nodes[action.rank].host.name)
            self._save_unfetched()

    def _save(self) -> None:
        plan = self._plan
        with writing(self._run):
            plan.save()
            write_run_files(self._run, config_toml=plan.config, hosts_text=plan.hosts_text, resume=True)
            write_facts(self._run, self._command.facts.model_copy(update={"id": plan.id}))
        self._is_new = False
        self._display.introduce()

    def _save_unfetched(self) -> None:
        with writing(self._run):
            if self._unfetched:
                write_atomically(self._run / UNFETCHED, "\n".join(sorted(self._unfetched)) + "\n")
            else:
                (self._run / UNFETCHED).unlink(missing_ok=True)

    def _tidy(self, nodes: Sequence[SshBackend]) -> None:
        def tidy(node: SshBackend) -> str:
            try:
                folder = node.tidy()
            except Error as error:
                return f"its copy of the run is not deleted: {error}"
            return folder and f"{folder} keeps the files that are not fetched, such as those of your code"

        for node, text in zip(nodes, in_parallel(nodes, tidy), strict=True):
            self._display.note(node.host.name, text)

    def _raise_problems(self, observed: ObservedState) -> int:
        """Raises one error that lists the problems of all machines."""
        if any(node.last.stage is ProcessStage.TRAINING for node in observed.nodes):
            raise NetworkError("a machine has answered late, and the run goes on there. Repeat the command.")
        problems = [
            (self._nodes[node.rank].host, error)
            for node in observed.nodes
            for error in filter(None, (*node.failures, node.last.problem))
        ]
        if not problems:
            raise NetworkError("no node was started, because the connections kept breaking.")
        ready = sum(not node.last.problem for node in observed.nodes)
        advice = []
        if ready and all(isinstance(error, NetworkError) for _, error in problems):
            advice.append(f"--wait-for {ready} starts without these machines. They can join later.")
        raise _joint_error("no node was started, because of these problems:", problems, advice)


def check_logins(hosts: Sequence[Host], plan: LaunchPlan) -> None:
    """Starts zpala's helper on all ``hosts``, and raises one error for all that fail. It writes nothing there."""
    connections = [SshConnection(host, plan.python, plan.setup) for host in hosts]

    def try_open(connection: SshConnection) -> Error | None:
        with closing(connection):
            try:
                connection.open()
            except Error as error:
                return error
        return None

    errors = in_parallel(connections, try_open)
    if problems := [(host, error) for host, error in zip(hosts, errors, strict=True) if error]:
        raise _joint_error("the machines have these problems:", problems)


def _joint_error(heading: str, problems: Sequence[tuple[Host, Error]], advice: Sequence[str] = ()) -> Error:
    """Returns an error that lists all ``problems``, with the type and the exit status of the first."""
    labels: dict[str, list[str]] = {}  # the nodes, by error message
    for host, error in problems:
        labels.setdefault(str(error), []).append(host.label)
    lines = [heading, *(f"* {', '.join(names)}: {text}" for text, names in labels.items()), *advice]
    _, first = problems[0]
    error_type = NetworkError if first.exit_code == ExitCode.NETWORK else type(first)
    return error_type("\n".join(lines), first.exit_code)


def changed_settings(before: Manifest, now: Manifest) -> str:
    """Describes the settings that differ between two manifests, or returns "". Code and data files are ignored.

    Settings that don't affect learning count, too, because nodes read all settings only when they start.
    """
    differences = before.differences(now) | before.local_differences(now)
    ignored = before.checksums().keys() | now.checksums().keys() | _START_SETTINGS
    return describe_differences({name: differences[name] for name in differences.keys() - ignored})


def check_changes(run: Path, changes: str, before: Manifest, now: Manifest, *, attaches: bool) -> None:
    """Raises RunDirectoryError if the command ``attaches`` to existing nodes, although it changes their settings.

    ``changes`` describes the changed settings, or is "". Code and data files that differ between the manifests
    ``before`` and ``now`` only cause a warning.
    """
    if changes and attaches:
        raise RunDirectoryError(
            f"{run}: this run is still running, and the command changes it: "
            f"{changes}. Stop it first: zpala stop {shlex.quote(str(run))}"
        )
    files = before.checksums().keys() | now.checksums().keys()
    if edited := sorted(before.differences(now).keys() & files):
        version = "The nodes keep the earlier version" if attaches else "The run goes on with it"
        _log.warning("%s changed since the last start. %s", list_names(edited, 5), version)
