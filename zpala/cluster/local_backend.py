"""The backend of ``zpala launch -n``: a node that is a child process of the launcher.

If the launcher is killed, the node ends with a checkpoint; see ``ChildProcess``.
"""

from __future__ import annotations

import subprocess
import threading
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from zpala.cluster.fork_server_preload import preload_nodes
from zpala.cluster.plan import LaunchPlan
from zpala.cluster.reconciler import NodeAction, ObservedNodeStatus, ProcessStage, SignalNode, StartNode, ended
from zpala.cluster.timeouts import stop_limit_s
from zpala.config.sections import Config
from zpala.errors import Error, ExitCode
from zpala.gossip.hosts import Host
from zpala.runs.directory import node_path
from zpala.runs.log_file import FOLLOWED_VARIABLE
from zpala.runs.process_status import ProcessStatus, read_process_facts
from zpala.system.child_process import ChildProcess, run_command
from zpala.system.command_start import STARTED_VARIABLE, command_started_at
from zpala.system.output_rate_limit import PIPE_BYTES, OutputRateLimiter

if TYPE_CHECKING:
    from zpala.environments.stepping.preflight import PreflightResult


class LocalBackend:
    """Starts, signals and observes the node ``host`` of ``plan`` on this machine.

    ``preflight`` is the result of the launcher's preflight check, which the node needn't repeat. ``resume`` says
    whether the node's first process resumes from the node's directory. Restarted processes always resume.
    """

    poll_s = 0.1

    def __init__(
        self, plan: LaunchPlan, host: Host, config: Config, run: Path, preflight: PreflightResult, *, resume: bool
    ) -> None:
        self.host = host
        self.output: deque[str] = deque()  # lines of the node's stderr that have not been shown yet
        self._directory = node_path(run, host.name)
        self._stop_s = stop_limit_s(config)
        self._preflight = preflight
        self._arguments = ["node", "--peers", str(run / "hosts.txt"), str(run / "config.toml")]
        self._arguments += ["--name", host.name, "--run-dir", str(run)]
        self._arguments += ["--key", str(plan.key_file(host))]
        if config.node.probe_port is not None:
            port = config.node.probe_port + host.rank
            self._arguments += ["--set", f"node.probe_port={port}"]
        self._resume = resume
        self._variables = {**plan.variables, FOLLOWED_VARIABLE: "1", STARTED_VARIABLE: str(command_started_at())}
        self._lock = threading.Lock()  # Another thread may call ``close`` while the process starts or ends.
        self._process: ChildProcess | None = None
        self._ended = ObservedNodeStatus()
        self._limiter = OutputRateLimiter()
        self._reader = threading.Thread()
        self._earlier_facts: ProcessStatus | None = None

    def observe(self) -> ObservedNodeStatus:
        with self._lock:
            if self._process is None:
                return self._ended
            exit_code = self._process.poll()
            if exit_code is None:
                return ObservedNodeStatus(ProcessStage.TRAINING)
            self._end_process()
        facts = read_process_facts(self._directory)
        has_reason = facts is not None and facts != self._earlier_facts and facts.reason is not None
        self._ended = ended(exit_code, has_reason=has_reason)
        if self._ended.exit_code not in (ExitCode.FINISHED, ExitCode.STOPPED):
            self.output.extend(self._limiter.last_hidden())
        return self._ended

    def perform(self, action: NodeAction) -> None:
        with self._lock:
            if isinstance(action, StartNode):
                self._start()
            elif isinstance(action, SignalNode) and self._process is not None:
                self._process.send_signal(action.number)

    def close(self) -> None:
        with self._lock:
            self._end_process()

    def _start(self) -> None:
        self._earlier_facts = read_process_facts(self._directory)
        try:
            self._process = ChildProcess(
                _run_node,
                self._preflight,
                [*self._arguments, "--resume", "auto"] if self._resume else self._arguments,
                start_method=preload_nodes(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                variables=self._variables,
                grace_s=self._stop_s,
            )
        except OSError as error:
            raise Error(f"can't start its process ({error}). Start fewer nodes.") from None
        self._resume = True
        self._variables.pop(STARTED_VARIABLE, None)  # A restarted process counts only its own start.
        self._reader = threading.Thread(target=self._read, args=[self._process.stderr], daemon=True)
        self._reader.start()

    def _read(self, pipe: BinaryIO) -> None:
        """Drains the node's stderr continuously, so that a verbose environment never blocks on a full pipe."""
        with suppress(OSError, ValueError):  # The pipe is closed.
            while data := pipe.read(PIPE_BYTES):
                self.output.extend(self._limiter.take(data, time.monotonic()))
        self.output.extend(self._limiter.take(b"", time.monotonic()))

    def _end_process(self) -> None:
        """Kills the process and its remaining subprocesses, and reads the rest of its stderr."""
        if self._process is not None:
            self._process.kill()
            self._reader.join(1.0)  # An orphaned subprocess may still keep the pipe open.
            self._process.close()
            self._process = None


def _run_node(connection: Connection, preflight: PreflightResult, arguments: Sequence[str]) -> None:
    from zpala.node.setup.preflight import inherited_preflights

    inherited_preflights.append(preflight)
    run_command(connection, arguments)
