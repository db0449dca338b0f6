"""Starts a run on the machines of hosts.txt, or finds its nodes there again.

No node trains before all machines have passed their checks. The problems of all machines are
reported together, and a start that fails leaves nothing behind.
"""

from __future__ import annotations

import logging
import math
import os
import re
import shlex
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

from zpala.cluster.remote import messages
from zpala.cluster.remote.connection import Unreachable, printable
from zpala.cluster.remote.messages import NodeView
from zpala.cluster.remote.node import RemoteNode, at_once, close_all
from zpala.cluster.remote.plan import claim_plan, is_on_machines, new_plan
from zpala.cluster.remote.shipping import data_files, relocated
from zpala.errors import ConfigError, Error, NetworkError, RunDirectoryError, describe_status
from zpala.gossip.hosts import HostList
from zpala.node.resume import PEERS_HEADER, RUNS, UNFETCHED, Command
from zpala.runs.checkpoints import portable_files
from zpala.runs.directory import unwritable, write_run_files
from zpala.runs.node_state import State
from zpala.runs.record import add_revision, describe_differences, parse_record
from zpala.runs.trained_models import load_agents
from zpala.runs.trust import note_as_trusted
from zpala.system.line_buffer import LINE_MAX, Lines
from zpala.system.waiting import NOTICE_PREFIX, Notices

# The longest silence of a node that checks its machine. Importing PyTorch from a network drive
# takes minutes. A node that waits for its simulator prints notices, and has its own timeouts.
CHECK_S = 600.0
CHECK_VIEW_S = 0.2
QUICK_DATA_BYTES = 50_000_000  # Larger data is not uploaded if the start is bound to fail.
SHOWN_LINES = 12  # number of output lines to show of a node whose checks have failed
_UNFETCHED_TEXT = "The machines may have newer files than this folder. zpala launch fetches them.\n"

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Machines:
    """The options of ``zpala launch`` for training on other machines.

    For an option that is None, a resumed run uses its earlier value.

    Attributes:
        peers: The hosts.txt that lists the nodes.
        python: The path of the Python interpreter on the machines.
        data: Files and folders to upload besides the code.
        detach: Whether the command returns as soon as the nodes have been started.
    """

    peers: Path | None = None
    python: str | None = None
    data: Sequence[Path] | None = None
    detach: bool = False


class RemoteRun:
    """Starts the nodes of a run on other machines, or reconnects to them if they run already.

    ``command`` has the settings and hosts, and ``run`` is the locked run directory. Call
    ``prepare``, then ``begin``.

    Attributes:
        attached: Whether an earlier command has started the nodes, and this one only reconnects.
        finished: Whether they had finished the run before this command.
    """

    def __init__(self, command: Command, run: Path, machines: Machines) -> None:
        self._command = command
        self._run = run
        self._is_new = not is_on_machines(run)
        self._problems: dict[RemoteNode, list[Error]] = {}
        self._views: dict[RemoteNode, NodeView] = {}  # only for the machines that have answered
        self._notices = Notices()  # All nodes share it, so that many don't flood the terminal.
        self.plan = new_plan(run) if self._is_new else claim_plan(run)
        self._unfetched: set[str] = set()  # names of the nodes whose machines may have newer files
        if not self._is_new and (run / UNFETCHED).exists():
            self._unfetched = {host.name for host in self.plan.hosts} - set(self.plan.left_out)
        self.plan.python = machines.python or self.plan.python
        if machines.data:
            self.plan.data = [Path(os.path.abspath(path)) for path in machines.data]
        self.nodes = [RemoteNode(self.plan, host, run) for host in command.hosts]
        self.attached = False
        self.finished = False

    def prepare(self) -> None:
        """Uploads the files, starts the nodes, and checks all machines and their connectivity.

        The nodes train only after ``begin``. If they are running already, or have finished but
        their results are not downloaded yet, it only connects to them and sets ``attached``.

        Raises:
            Error: The message lists the problems of all machines.
        """
        self._check_directory()
        self._run_in_parallel(self.nodes, self._store_view)
        changes = self._changes()
        if any(view.running for view in self._views.values()):
            if changes:
                raise RunDirectoryError(
                    f"{self._run}: this run is still running, and the command changes it: "
                    f"{changes}. Stop it first: zpala stop {shlex.quote(str(self._run))}"
                )
            self.attached = True
        if (self._run / UNFETCHED).exists() and not changes:
            self.finished = any(map(_has_finished, self._views.values()))
        if self.finished or self.attached:
            self.attached = True
            self._warn_of_edits()
            return
        self._renew_plan()
        self._run_in_parallel(list(self._views), self._listen)
        listening = [node.host.name for node in self._views if node not in self._problems]
        if self._may_begin() or self._data_bytes() < QUICK_DATA_BYTES:
            self._run_in_parallel(list(self._views), self._start)
        self._run_in_parallel(
            list(self._views), lambda node: self._check_connections(node, listening)
        )
        self._raise_problems()

    def begin(self) -> None:
        """Saves the run's settings and hosts, and tells the nodes of ``prepare`` to begin training.

        Nodes that were running already are left as they are. Raises RunDirectoryError if the run
        directory can't be written.
        """
        try:
            if not self.attached:
                down = {node.host.name for node in self._problems}
                self.plan.left_out = sorted(down - self._unfetched)
            self.plan.save()
            (self._run / UNFETCHED).write_text(_UNFETCHED_TEXT)
            if self.attached:
                return
            text = self.plan.hosts_text
            write_run_files(self._run, config_toml=self.plan.config, hosts_text=text, resume=True)
        except OSError as error:
            raise unwritable(self._run, error) from None
        record = add_revision(self._run, self._command.record)
        note_as_trusted(record.model_copy(update={"settings": relocated(record, "")}))
        self._is_new = False
        ready = [node for node in self.nodes if node not in self._problems]
        self._run_in_parallel(ready, RemoteNode.release)

    def problems(self) -> dict[str, str]:
        """Returns the first error message of every node that has a problem, by the node's name."""
        return {node.host.name: str(errors[0]) for node, errors in self._problems.items()}

    def is_idle(self, node: RemoteNode) -> bool:
        """Returns whether ``node`` should be restarted after reconnecting to an unfinished run.

        That is so if its machine answers, but its process is not running.
        """
        view = self._views.get(node)
        return self.attached and not self.finished and view is not None and not view.running

    def start_idle_nodes(self) -> None:
        """Restarts the reachable nodes that are not running while the rest of the run trains.

        Failures are not raised; ``problems()`` returns them.
        """

        def start(node: RemoteNode) -> None:
            node.fetch_all()
            node.start(node.view())
            node.release()
            self.note_start(node)

        self._run_in_parallel([node for node in self.nodes if self.is_idle(node)], start)

    def note_start(self, node: RemoteNode) -> None:
        """Saves that ``node``, whose machine was down at the launch, is now started after all.

        Its machine may have results to download from now on. For other nodes, this does nothing.
        """
        if node.host.name in self.plan.left_out:
            self.plan.left_out.remove(node.host.name)
            with suppress(OSError):
                self.plan.save()

    def note_fetched(self) -> None:
        """Marks all results as downloaded, by deleting a marker file in the run directory."""
        (self._run / UNFETCHED).unlink(missing_ok=True)

    def close(self) -> None:
        """Closes the ssh connections. If a new run never began, deletes its directory and keys."""
        close_all(self.nodes)
        if not self._is_new:
            return
        self.plan.discard()
        with suppress(OSError):  # the folder has other files
            if (self._run / "hosts.txt").read_text(encoding="utf-8") == self._command.hosts_text:
                (self._run / "hosts.txt").unlink()
                self._run.rmdir()
                RUNS.rmdir()

    def _check_directory(self) -> None:
        """Raises if this command can't use the run directory.

        Raises:
            RunDirectoryError: Its run was not started with ``zpala launch --peers``.
            ConfigError: The new hosts.txt doesn't begin with the run's earlier nodes, in order.
        """
        text = (self._run / "hosts.txt").read_text(encoding="utf-8", errors="replace")
        if not text.startswith(PEERS_HEADER):
            raise RunDirectoryError(
                f"{self._run}: this run was not started with zpala launch --peers. Give another "
                "--run-dir; --init-from starts a new run with its weights."
            )
        if self._is_new:
            return
        before = [host.name for host in self.plan.hosts]
        if [host.name for host in self._command.hosts][: len(before)] != before:
            raise ConfigError(
                f"--peers: the file must begin with the nodes of {self._run}: {', '.join(before)}. "
                "You can append lines, and change the address of a line that has a name."
            )

    def _changes(self) -> str:
        """Describes how the nodes or settings differ from those of the last start, or returns "".

        Edits of source files don't count.
        """
        if self._is_new:
            return ""
        if _lines(self.plan.hosts) != _lines(self._command.hosts):
            return "it has another hosts.txt"
        before = parse_record(self.plan.record, self._run)
        now = self._command.record
        code = before.sources.keys() | now.sources.keys()
        differences = before.differences(now)
        return describe_differences({name: differences[name] for name in differences.keys() - code})

    def _warn_of_edits(self) -> None:
        """Logs a warning if the user's source files have changed since the nodes were started."""
        if edited := parse_record(self.plan.record, self._run).edited_files():
            text = "%s has changed since the nodes were started. They keep the earlier version"
            _log.warning(text, " and ".join(edited))

    def _renew_plan(self) -> None:
        """Puts the current settings, code and hosts into ``self.plan``, before all nodes start.

        It increments the count of starts, and raises ConfigError if a path of --data is missing.
        """
        plan = self.plan
        config = self._command.config
        for path in plan.data:
            data_files(path)
        if self._is_new and config.run.init_from is not None:
            checkpoints, _ = load_agents([config.run.init_from])
            plan.init_files = [file for old in checkpoints for file in portable_files(old.path)]
        plan.generation += 1
        plan.cwd = Path.cwd()
        plan.config = config.to_toml()
        plan.record = self._command.record.to_toml()
        plan.set_hosts(self._command.hosts)

    def _run_in_parallel(
        self, nodes: Sequence[RemoteNode], step: Callable[[RemoteNode], None]
    ) -> None:
        """Calls ``step(node)`` in parallel for the ``nodes`` that are not known to be unreachable.

        An ``Error`` is not raised, but added to the node's list of problems.
        """

        def attempt(node: RemoteNode) -> None:
            """Calls ``step`` unless the node's machine is down, and stores any error."""
            if self._is_down(node):
                return
            try:
                step(node)
            except Error as error:
                self._problems.setdefault(node, []).append(error)
                if isinstance(error, Unreachable):
                    node.disconnect()

        at_once(nodes, attempt)

    def _is_down(self, node: RemoteNode) -> bool:
        """Returns whether an earlier attempt to reach the machine of ``node`` has failed."""
        return any(isinstance(error, Unreachable) for error in self._problems.get(node, ()))

    def _store_view(self, node: RemoteNode) -> None:
        """Asks the machine for a snapshot of the node's process and files, and stores it."""
        self._views[node] = node.view()

    def _listen(self, node: RemoteNode) -> None:
        """Makes the machine listen on the node's port, so others can test their connection.

        Raises NetworkError if the port is in use.
        """
        address = self._command.config.node.listen
        if not node.call(bool, "listen", hosts_text=self._command.hosts_text, address=address):
            raise NetworkError(
                f"port {node.host.port} is in use. If an earlier run has it, stop that: zpala stop "
                "runs/latest. Otherwise choose another port; 'ss -ltnp' there shows the program."
            )

    def _start(self, node: RemoteNode) -> None:
        """Starts a remote node, and waits until it has created its environment and model as a test.

        It raises ConfigError if that fails or times out. The node doesn't train before ``begin``.
        """
        node.start(self._views[node])
        deadline = time.monotonic() + CHECK_S
        lines = Lines(LINE_MAX)
        output: deque[str] = deque(maxlen=SHOWN_LINES)
        while time.monotonic() < deadline:
            time.sleep(CHECK_VIEW_S)
            view = node.view()
            now = time.monotonic()
            for line in map(printable, lines.take(view.output)):
                if not line.startswith(NOTICE_PREFIX):
                    output.append(line)
                    continue
                deadline = now + CHECK_S
                if self._notices.is_due(math.inf, now):
                    subject = line.removeprefix(NOTICE_PREFIX)
                    self._notices.tell(f"{subject} on {node.host.name}", now)
            if view.checked:
                return
            if not view.running:
                output.extend(map(printable, lines.end()))
                raise _failed_check(node, view.exit_code, output)
        raise ConfigError(f"the node has made no progress with its checks for {CHECK_S:g} s.")

    def _check_connections(self, node: RemoteNode, listening: Sequence[str]) -> None:
        """Raises NetworkError unless the machine of ``node`` can connect to the other nodes' ports.

        ``listening`` has the names of the nodes whose ports are open for this test.
        """
        down = {other.host.name for other in self.nodes if self._is_down(other)}
        others = [name for name in listening if name != node.host.name and name not in down]
        hosts_text = self._command.hosts_text
        reasons = node.call(dict[str, str], "reach", hosts_text=hosts_text, names=others)
        hosts = [host for host in self._command.hosts if host.name in reasons]
        if failures := [f"{host.host_port} ({printable(reasons[host.name])})" for host in hosts]:
            raise NetworkError(
                f"it can't connect to {', '.join(failures)}. Open the port in the firewalls, and "
                "write addresses into hosts.txt that all machines can reach."
            )

    def _data_bytes(self) -> int:
        """Returns the total size of the files that --data uploads to each machine."""
        return sum(file.stat().st_size for path in self.plan.data for file in data_files(path))

    def _all_problems_are_unreachable(self) -> bool:
        """Returns whether all problems so far, if any, are unreachable machines."""
        errors = [error for errors in self._problems.values() for error in errors]
        return all(isinstance(error, Unreachable) for error in errors)

    def _may_begin(self) -> bool:
        """Returns whether training can begin despite the problems found so far.

        At least ``gossip.wait_for`` nodes must have no problem, and the rest only be unreachable.
        """
        wait_for = self._command.config.gossip.wait_for
        needed = len(self.nodes) if wait_for == "all" else min(wait_for, len(self.nodes))
        return (
            self._all_problems_are_unreachable() and len(self.nodes) - len(self._problems) >= needed
        )

    def _raise_problems(self) -> None:
        """Raises one error that lists the problems of all machines, if training can't begin.

        It can begin if only unreachable machines are missing, and ``gossip.wait_for`` nodes remain.
        """
        if self._may_begin():
            return
        errors = [(node, error) for node in self.nodes for error in self._problems.get(node, ())]
        ready = len(self.nodes) - len(self._problems)
        names: dict[str, list[str]] = {}  # the nodes' labels, by error message
        for node, error in errors:
            names.setdefault(str(error), []).append(node.host.label)
        lines = ["no node was started, because of these problems:"]
        lines += [f"* {', '.join(labels)}: {text}" for text, labels in names.items()]
        if self._all_problems_are_unreachable() and ready:
            lines.append(f"--wait-for {ready} starts without these machines. They can join later.")
        first = errors[0][1]
        error_type = NetworkError if isinstance(first, Unreachable) else type(first)
        raise error_type("\n".join(lines), first.exit_code)


def _lines(hosts: HostList) -> list[str]:
    """Returns the line of hosts.txt for each host, without its public key."""
    return [host.line for host in hosts]


def _has_finished(view: NodeView) -> bool:
    """Returns whether the node's exit status says that it has trained to the end of the run."""
    return view.exit_code is not None and State.after_exit(view.exit_code) is State.FINISHED


def _failed_check(node: RemoteNode, exit_code: int | None, output: Iterable[str]) -> ConfigError:
    """Returns the error for a node that ended while it checked its machine.

    The message has the last lines of the node's stderr ``output``, and advice for a missing module
    or file.
    """
    text = "\n  ".join(output).replace(f"{node.folder}/{messages.FILES}", "")
    if exit_code is None or exit_code > 128 or not text:
        reason = "it was killed" if exit_code is None else describe_status(exit_code)
        return ConfigError(f"the node ended while it checked its machine: {reason}. {text}".strip())
    if missing := re.search(r"No module named '(\w+)|module '(\w+)[\w.]*' not found", text):
        module = missing[1] or missing[2]
        package = metadata.packages_distributions().get(module, [None])[0]
        if package is None:
            return ConfigError(f"{text}\n  If {module} is your own code, ship it with --data.")
        command = node.install_command(f"{package}=={metadata.version(package)}")
        return ConfigError(f"{text}\n  To install it: {command}")
    if re.search("FileNotFoundError|No such file", text):
        advice = "--data ships files. Open them by a path relative to this folder or to __file__."
        return ConfigError(f"{text}\n  {advice}")
    return ConfigError(text)
