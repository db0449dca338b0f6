"""``zpala launch``: starts several ``zpala node`` processes on this machine, shows their progress and stops them together.

One thread waits for output, timers and signals. The display is fed from the nodes' files: metrics.jsonl, log.txt and run.json. A node's
stderr has the output of environments and the log lines that are not in log.txt; it is shown up to a limit. Nodes get Ctrl-C only from this
process. If it is killed, they end with a checkpoint (see ``ChildProcess``).
"""

from __future__ import annotations

import logging
import os
import selectors
import signal
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from types import FrameType
from typing import IO, TYPE_CHECKING, NamedTuple

from zpala.cluster.launch_display import Display, ShownNode
from zpala.cluster.preload import preload_nodes
from zpala.config.sections import Config
from zpala.errors import ExitCode, RunDirectoryError, describe_status
from zpala.network.binding import free_ports
from zpala.network.topology_files import load_topology
from zpala.node.console import FOLLOWED_VARIABLE
from zpala.node.resume import LAUNCH_HEADER, Command, choose_run
from zpala.node.start import check_wandb
from zpala.runs.checkpoints import checkpoint_paths, load_checkpoint
from zpala.runs.directory import Resume, lock, node_path, reserve_run, unwritable, write_run_files
from zpala.runs.follower import NodeFollower
from zpala.runs.log_file import parse_log_line
from zpala.runs.metrics_log import read_rows
from zpala.runs.record import Record, make_record
from zpala.runs.trust import note_as_trusted
from zpala.system.child_process import ChildProcess, run_command
from zpala.system.global_state import torch_threads
from zpala.system.line_buffer import PIPE_BYTES, ProcessOutput
from zpala.system.signals import SAME_SIGNAL_S, ending_signals, signal_name, status_after
from zpala.system.stdio import own_stdout
from zpala.system.tables_and_progress import progress

if TYPE_CHECKING:
    from zpala.node.probe import Probe

STOP_LIMIT_S = 25.0  # time for the children to save a checkpoint after a signal, before they are killed
REPLAY_LIMIT_S = 600.0  # the same with a replay buffer
TICK_S = 0.25
SETUP_FAILURES = {ExitCode.USAGE, ExitCode.NETWORK, ExitCode.SECURITY}  # if a child ends with one of these, stop the others
_RESUME = {None: Resume.UNFINISHED, True: Resume.AUTO, False: Resume.NEVER}
NodeMain = Callable[[Connection, Sequence[str]], object]  # runs in a node's process, with the arguments of the command zpala


@dataclass(slots=True)
class NodeProcess:
    """One node's process, its files and its stderr."""

    process: ChildProcess
    files: NodeFollower
    state: ShownNode
    killed: bool = False  # by this process
    output: ProcessOutput = field(default_factory=ProcessOutput)


class Outcome(NamedTuple):
    """The end of ``launch``. ``status`` is the exit status of the first child that failed, 130 or 75 after a signal, else 0."""

    run: Path
    status: int


def launch(
    config: Config,
    *,
    nodes: int,
    resume: bool | None = None,
    verbose: bool = False,
    node_main: NodeMain = run_command,
    output: IO[str] | None = None,
) -> Outcome:
    """Starts ``nodes`` nodes and stays until all of them have ended.

    Args:
        nodes: 1 to 256.
        resume: True resumes the run in ``config.run.directory``, and additional nodes join it. False starts a new run. None follows
            the rule of ``zpala.node.resume``.
        verbose: show every column and the nodes' INFO lines, which are always in their log.txt.
        node_main: runs in the process of each node; tests replace it.
        output: where the display goes; stdout by default.

    Raises: ConfigError, RunDirectoryError before anything is started.
    """
    check_wandb(config)
    load_topology(config.gossip.topology, nodes)
    start_method = preload_nodes()  # the fork server prepares while the settings are checked
    with progress("loading PyTorch"):
        probe, record = _check_parts(config, nodes, bool(resume))
    spec = probe.spec
    spaces = f"observations {'images ' if spec.images else ''}{spec.observation()}, actions {spec.actions.describe()}"
    addresses = "".join(f"n{rank} 127.0.0.1:{port}\n" for rank, port in enumerate(free_ports(nodes)))
    command = Command(config, record, LAUNCH_HEADER + addresses, node=None)
    names = [host.name for host in command.hosts]
    limit_s = REPLAY_LIMIT_S if getattr(config.algorithm, "keep_replay", False) else STOP_LIMIT_S
    with _taken_run(command, _RESUME[resume]) as run:
        repeated = resume is None and bool(command.own_directories(run))
        resume = resume or repeated
        _write_run(command, run, resume)
        display = Display(config, run, names, output or own_stdout(), spaces=spaces, verbose=verbose, repeated=repeated)
        if resume:
            for state in display.states.values():
                state.row.update(_counts_before(run, state.name))
        with _signals() as received, display, selectors.DefaultSelector() as selector, ExitStack() as processes:
            children = []
            for rank, name in enumerate(names):
                files = NodeFollower(node_path(run, name))
                process = ChildProcess(
                    _run_node,
                    node_main,
                    probe,
                    _node_arguments(config, run, rank, name, resume),
                    start_method=start_method,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.PIPE,
                    variables={FOLLOWED_VARIABLE: "1"},
                    grace_s=limit_s,
                )
                child = NodeProcess(processes.enter_context(process), files, display.states[name])
                children.append(child)
                assert process.stderr is not None  # noqa: S101  # it is a pipe
                os.set_blocking(process.stderr.fileno(), False)
                selector.register(process.stderr, selectors.EVENT_READ, child)
            return Outcome(run, _watch(children, selector, received, display, limit_s))


def _counts_before(run: Path, node: str) -> dict[str, object]:
    """What the display shows of a resumed node until its first row comes."""
    file = node_path(run, node) / "metrics.jsonl"
    last = deque(read_rows(file), maxlen=1) if file.exists() else ()
    shown: tuple[str, ...] = ("env_steps", "cluster_env_steps", "charts/episodic_return", "charts/cluster_return")
    shown += ("charts/crashed_share", "charts/cluster_crashed_share")
    return {key: row[key] for row in last for key in shown if row.get(key) is not None}


@contextmanager
def _taken_run(command: Command, resume: Resume) -> Iterator[Path]:
    """The run directory of ``command``. It is locked against other launches, because the nodes take seconds to lock their own."""
    run = choose_run(command, resume)
    reserve_run(run, command.hosts_text)
    try:
        descriptor = lock(run)
    except RunDirectoryError:
        if command.config.run.directory is not None:
            raise
        run = choose_run(command, Resume.NEVER)  # an equal command has just begun to continue that run
        descriptor = lock(run)
    try:
        yield run
    finally:
        os.close(descriptor)


def _write_run(command: Command, run: Path, resume: bool) -> None:
    """Writes the run directory's own files."""
    taken = command.own_directories(run)
    if taken and not resume:
        raise RunDirectoryError(f"{taken[0]}: this run directory is in use. Give another --run-dir. {command.advice(run)}.")
    config_toml = command.config.to_toml()
    try:
        for directory in taken:
            os.close(lock(directory))  # a running node would read the new hosts.txt
        write_run_files(run, config_toml=config_toml, hosts_text=command.hosts_text, resume=resume)
    except OSError as error:
        raise unwritable(run, error) from None
    for file, text in (("hosts.txt", command.hosts_text), ("config.toml", config_toml)):
        if (run / file).read_text(encoding="utf-8") != text:
            raise RunDirectoryError(f"{run / file}: this run directory belongs to another run. Give another --run-dir.")


def _check_parts(config: Config, nodes: int, resume: bool) -> tuple[Probe, Record]:
    """Reports wrong settings once, where every node would report them. Returns the probe of the environment, and the record."""
    from zpala.node.build import check_environment, check_memory, check_parts, with_own_environments
    from zpala.node.callbacks import find_callback
    from zpala.node.init_from import weights
    from zpala.node.save_and_restore import check_resumable
    from zpala.system.memory import free_bytes

    probe = check_environment(with_own_environments(config, nodes - 1, nodes), 0)  # the last node has the most environments
    spec = probe.spec
    with torch_threads(1):  # a forked worker of a pool waits forever for the OpenMP threads of its parent
        network = check_parts(config, spec)
    if config.run.init_from is not None and not resume:
        weights(config.run.init_from).chosen(network, config.run.init_parts)
    for callback in config.run.callbacks:
        find_callback(callback)
    record = make_record(config, spec)
    if resume and config.run.directory is not None:  # before config.toml gets settings that the nodes would refuse
        first_node = node_path(config.run.directory, "n0")
        if checkpoint_paths(first_node / "checkpoints"):
            check_resumable(load_checkpoint(first_node), record, network)
    note_as_trusted(record)
    for line in range(nodes):
        check_memory(with_own_environments(config, line, nodes), spec, nodes, free_bytes())
    return probe, record


def _run_node(connection: Connection, node_main: NodeMain, probe: Probe, arguments: Sequence[str]) -> None:
    """Runs in the process of a node."""
    from zpala.node.probe import inherit_probe

    inherit_probe(probe)
    node_main(connection, arguments)


def _node_arguments(config: Config, run: Path, rank: int, name: str, resume: bool) -> list[str]:
    """Returns the arguments of the command ``zpala`` for one node."""
    arguments = ["node", "--peers", str(run / "hosts.txt"), str(run / "config.toml"), "--name", name, "--run-dir", str(run)]
    if resume:
        arguments += ["--resume", "auto"]
    if config.node.metrics_port is not None:
        arguments += ["--set", f"node.metrics_port={config.node.metrics_port + rank}"]
    return arguments


def _watch(children: list[NodeProcess], selector: selectors.BaseSelector, received: list[int], display: Display, limit_s: float) -> int:
    """Shows the children's output until all have ended; returns the exit status. ``limit_s``: from a signal until they are killed."""
    status = 0
    forwarded = 0  # number of received signals that were sent on to the children
    kill_at: float | None = None
    read_at = 0.0
    while True:
        for key, _ in selector.select(TICK_S):
            _read_stderr(key, selector, display)
        if time.monotonic() >= read_at:  # the output of an environment may end every wait at once
            read_at = time.monotonic() + TICK_S
            for child in children:
                _read_files(child, display)
        for child in children:
            if child.state.exit_code is None and child.process.poll() is not None:
                exit_code = child.state.exit_code = _take_end(child, selector, display, received)
                status = status or exit_code
                if exit_code in SETUP_FAILURES and kill_at is None and not any(other.state.rows for other in children):
                    kill_at = time.monotonic() + limit_s
                    _signal(children, signal.SIGTERM)
        alive = [child for child in children if child.state.exit_code is None]
        if not alive:
            break
        if forwarded < len(received):
            polite = signal.SIGINT if received[0] == signal.SIGINT else signal.SIGTERM
            again = forwarded > 0 and received[-1] == signal.SIGINT
            _signal(alive, signal.SIGKILL if again else polite)  # a second Ctrl-C does not wait
            kill_at = kill_at or time.monotonic() + limit_s
            forwarded = len(received)
        if kill_at is not None and time.monotonic() > kill_at:
            for child in alive:
                display.note(child.state.name, f"still running {limit_s:g} s after the signal: killed")
            _signal(alive, signal.SIGKILL)
            kill_at = float("inf")
        display.refresh()
    if not received or not status:
        stopped = all(child.state.exit_code == ExitCode.STOPPED for child in children)
        display.summarise(status, stopped_by=signal_name(signal.SIGTERM) if stopped else None)
        return status
    display.summarise(status_after(received[0]), stopped_by=signal_name(received[0]))
    return status_after(received[0])


def _read_files(child: NodeProcess, display: Display) -> None:
    """Shows what a node has written since the last call."""
    for line in child.files.take_log_lines():
        child.state.ready = True  # a node opens its log.txt once everything is built
        display.log(child.state.name, line)
    for row in child.files.take_rows():
        display.take_row(child.state.name, row)


def _read_stderr(key: selectors.SelectorKey, selector: selectors.BaseSelector, display: Display) -> None:
    """Shows the lines that a child has completed; a half line waits for its end."""
    child: NodeProcess = key.data
    try:
        data = os.read(key.fd, PIPE_BYTES)
    except BlockingIOError:
        return
    _show_stderr(child, child.output.take(data, time.monotonic()), display)
    if not data:
        selector.unregister(key.fileobj)


def _show_stderr(child: NodeProcess, lines: Sequence[str], display: Display) -> None:
    for line in lines:
        display.log(child.state.name, parse_log_line(line, logging.WARNING))  # the output of environments is always shown


def _take_end(child: NodeProcess, selector: selectors.BaseSelector, display: Display, received: Sequence[int]) -> int:
    """Shows the last output of an ended child, then why it ended unless it obeyed a signal; returns its exit status."""
    for key in list(selector.get_map().values()):
        if key.data is child:
            _read_stderr(key, selector, display)
            if key.fd in selector.get_map():  # a process that its environment started may hold the pipe
                selector.unregister(key.fileobj)
    _show_stderr(child, child.output.take(b"", time.monotonic()), display)
    _read_files(child, display)
    if (facts := child.files.facts()) is not None:
        child.state.take_facts(facts)
    child.process.close()  # ends the processes that its environments have left
    exit_code = child.process.poll()
    assert exit_code is not None  # noqa: S101  # it has ended
    in_order = exit_code in (ExitCode.FINISHED, ExitCode.TARGET_MISSED, ExitCode.STOPPED) and child.state.reason is not None
    if in_order or child.killed or (received and exit_code == status_after(received[0])):
        return exit_code
    _show_stderr(child, child.output.last_hidden(), display)
    if exit_code == 0:
        display.note(child.state.name, "ended before the run was finished: code of the environment or of a library called exit")
        return ExitCode.UNEXPECTED
    display.note(child.state.name, f"ended with exit status {exit_code}: {describe_status(exit_code)}")
    return exit_code


def _signal(children: Sequence[NodeProcess], number: int) -> None:
    for child in children:
        if child.process.poll() is None:
            child.process.send_signal(number)
            child.killed = number == signal.SIGKILL


@contextmanager
def _signals() -> Iterator[list[int]]:
    """The signals that asked this process to end, in the order they came. Only the main thread gets any."""
    received: list[int] = []
    last = 0.0

    def handle(number: int, frame: FrameType | None) -> None:
        nonlocal last
        now = time.monotonic()
        if not received or now - last > SAME_SIGNAL_S:
            received.append(number)
            last = now

    numbers = ending_signals() if threading.current_thread() is threading.main_thread() else ()
    before = {number: signal.signal(number, handle) for number in numbers}
    try:
        yield received
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
