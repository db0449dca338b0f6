"""``zpala launch``: starts several ``zpala node`` processes, watches them and stops them together.

The nodes of ``-n`` are children of this process. If it is killed, they end with a checkpoint (see
``ChildProcess``). The nodes of ``--peers`` run on the machines of a hosts.txt and outlive this
process (see ``zpala.cluster.remote``). ``Watch`` treats both alike.
"""

from __future__ import annotations

import os
import shlex
import subprocess
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import IO, TYPE_CHECKING, NamedTuple

from zpala.cluster.launch_display import Display
from zpala.cluster.preload import preload_nodes
from zpala.cluster.remote.node import RemoteNode, RemoteProcess
from zpala.cluster.remote.plan import is_on_machines, load_plan
from zpala.cluster.remote.start import Machines, RemoteRun
from zpala.cluster.watch import Watch, WatchedNode, signals
from zpala.config.sections import Config
from zpala.errors import ConfigError, ExitCode, RunDirectoryError
from zpala.gossip.hosts import HostList
from zpala.network.binding import free_ports
from zpala.network.discovery import read_hosts
from zpala.network.topology_files import load_topology
from zpala.node.console import FOLLOWED_VARIABLE
from zpala.node.resume import LAUNCH_HEADER, PEERS_HEADER, Command, choose_run
from zpala.node.start import check_wandb
from zpala.runs.checkpoints import checkpoint_paths, load_checkpoint
from zpala.runs.directory import Resume, lock, node_path, reserve_run, unwritable, write_run_files
from zpala.runs.follower import NodeFollower
from zpala.runs.metrics_log import read_rows
from zpala.runs.record import Record, make_record
from zpala.runs.trust import note_as_trusted
from zpala.system.child_process import ChildProcess, run_command
from zpala.system.global_state import torch_threads
from zpala.system.stdio import own_stdout
from zpala.system.tables_and_progress import progress

if TYPE_CHECKING:
    from zpala.simulators.trial import Trial

# After a signal, the nodes have this much time to save a checkpoint before they are killed. They
# get ``environment.timeout_s`` in addition, to close their simulators.
STOP_LIMIT_S = 25.0
REPLAY_LIMIT_S = 600.0  # The limit is longer if the checkpoint includes a replay buffer.
# Remote nodes get this in addition, because their signal may wait for the copy of a checkpoint.
REMOTE_MARGIN_S = 60.0
_RESUME = {None: Resume.UNFINISHED, True: Resume.AUTO, False: Resume.NEVER}
# A function that runs in a node's process, and gets the arguments of the command ``zpala``.
NodeMain = Callable[[Connection, Sequence[str]], object]


class Outcome(NamedTuple):
    """The run directory and the exit status of a finished ``launch``.

    ``status`` is that of the first node that failed, 130 after Ctrl-C, 75 after SIGTERM, or else 0.
    """

    run: Path
    status: int


def choose_nodes(
    nodes: int | None, machines: Machines, resumed: Path | None
) -> int | Machines | None:
    """Decides from the command-line options whether a run uses this machine or other machines.

    Args:
        nodes: The number of local nodes (``-n``), if it was given.
        machines: The options --peers, --python, --data and --detach.
        resumed: The directory of the run to resume, if any.

    Returns:
        ``machines`` if it has --peers or the resumed run had it. Otherwise ``nodes``, which may be
        None.

    Raises:
        ConfigError: Options for local nodes are mixed with options for other machines.
    """
    if machines.peers is not None or (resumed is not None and is_on_machines(resumed)):
        if nodes is not None:
            raise ConfigError(
                "-n (in Python, nodes): this run has one node for each line of its hosts.txt. "
                "Leave out the number."
            )
        return machines
    if machines != Machines():
        raise ConfigError(
            "--python, --data and --detach are for nodes on other machines. "
            "Name those with --peers hosts.txt."
        )
    return nodes


def launch(
    config: Config,
    *,
    nodes: int | Machines,
    resume: bool | None = None,
    verbose: bool = False,
    node_main: NodeMain = run_command,
    output: IO[str] | None = None,
) -> Outcome:
    """Starts the nodes of a run, shows their progress, and waits until all have ended.

    The errors below are raised before any node trains. A later failure shows in the exit status.

    Args:
        config: The run's settings.
        nodes: The number of nodes on this machine (1 to 256), or the machines that run one each.
        resume: True resumes the run in ``config.run.directory``, and additional nodes join it.
            False starts a new run. None resumes the last run with the same settings if it is
            unfinished (see ``zpala.node.resume``), and otherwise starts a new one.
        verbose: Whether to show every column, and the nodes' INFO lines. Their log.txt always has
            these lines.
        node_main: The function that runs in the process of each local node. Tests replace it.
        output: The stream for the display. The default is stdout.

    Raises:
        ConfigError: A setting is wrong.
        RunDirectoryError: The run directory can't be used.
        NetworkError: Another machine can't be reached.
        SecurityError: ssh doesn't accept a machine, or a machine doesn't accept the user.
    """
    if isinstance(nodes, Machines):
        hosts = _hosts_of(nodes, config)
        hosts_text = PEERS_HEADER + "".join(f"{host.line}\n" for host in hosts)
        size = len(hosts)
    else:
        check_wandb(config)
        hosts_text = LAUNCH_HEADER + "".join(
            f"n{rank} 127.0.0.1:{port}\n" for rank, port in enumerate(free_ports(nodes))
        )
        size = nodes
    load_topology(config.gossip.topology, size)
    preload_nodes()  # the fork server prepares while the settings are checked
    with progress("trying the environment and the network"):
        trial, record = _check_before_start(config, size, resume, local=isinstance(nodes, int))
    spec = trial.spec
    images = "images " if spec.images else ""
    spaces = f"observations {images}{spec.observation()}, actions {spec.actions.describe()}"
    command = Command(config, record, hosts_text, node=None)
    names = [host.name for host in command.hosts]
    limit_s = REPLAY_LIMIT_S if getattr(config.algorithm, "keep_replay", False) else STOP_LIMIT_S
    limit_s += config.environment.timeout_s
    with _taken_run(command, _RESUME[resume]) as run:
        used_directories = command.own_directories(run)
        if used_directories and resume is False:
            raise RunDirectoryError(
                f"{used_directories[0]}: this run directory is in use. Give another --run-dir. "
                f"{command.advice(run)}."
            )
        repeated = resume is None and bool(used_directories)
        resume = resume or repeated
        display = Display(
            config,
            run,
            names,
            output or own_stdout(),
            spaces=spaces,
            verbose=verbose,
            repeated=repeated,
        )
        if resume:
            for state in display.states.values():
                state.row.update(_counts_before(run, state.name))
        if isinstance(nodes, Machines):
            return Outcome(
                run, _run_remote_nodes(command, run, nodes, display, limit_s + REMOTE_MARGIN_S)
            )
        _write_run(command, run, resume)
        with signals() as received, display, closing(Watch(display, received, limit_s)) as watch:
            start = partial(_start_child, node_main, trial, limit_s)
            for rank, name in enumerate(names):
                files = NodeFollower(node_path(run, name))
                process = start(_node_arguments(config, run, rank, name, resume))
                start_again = partial(start, _node_arguments(config, run, rank, name, resume=True))
                watch.add(WatchedNode(process, start_again, files, display.states[name]))
            return Outcome(run, watch.run())


def _hosts_of(machines: Machines, config: Config) -> HostList:
    """Reads the node list from the file ``machines.peers``, or else from the run being resumed."""
    if machines.peers is not None:
        return read_hosts(machines.peers)[1]
    assert config.run.directory is not None  # noqa: S101  # see ``choose_nodes``
    return load_plan(config.run.directory).hosts


def _run_remote_nodes(
    command: Command, run: Path, machines: Machines, display: Display, limit_s: float
) -> int:
    """Starts the nodes on other machines, shows their progress, and returns the run's exit status.

    Nodes that are running already are only watched. With ``machines.detach``, it returns right
    after the start. A node that still runs ``limit_s`` seconds after a stop signal is killed.
    """
    with closing(RemoteRun(command, run, machines)) as remote:
        with progress("checking the machines"):
            remote.prepare()
        with (
            signals() as received,
            closing(
                Watch(
                    display, received, limit_s, attached=remote.attached, finished=remote.finished
                )
            ) as watch,
        ):
            remote.begin()
            with display:
                if machines.detach and not remote.finished and not received:
                    remote.start_idle_nodes()
                    for name, problem in remote.problems().items():
                        display.note(name, problem)
                    display.leave()
                    return ExitCode.FINISHED
                for node in remote.nodes:
                    watch.add(_follow_remote_node(remote, node, run, display))
                status = watch.run()
        if watch.complete:
            remote.note_fetched()
        return status


def _follow_remote_node(
    remote: RemoteRun, node: RemoteNode, run: Path, display: Display
) -> WatchedNode:
    """Starts a thread that polls the remote ``node``, and returns the handle for the watch loop.

    If the node has ended while the rest of the run still trains, it is restarted.
    """

    def start_again() -> RemoteProcess:
        remote.note_start(node)
        return RemoteProcess(node, start=True)

    name = node.host.name
    files = NodeFollower(node_path(run, name), started=remote.attached)
    state = display.states[name]
    state.ready = remote.attached
    if remote.is_idle(node):
        display.note(name, "the node is not running: starting it again")
        return WatchedNode(start_again(), start_again, files, state, joining=True)
    return WatchedNode(
        RemoteProcess(node, start=False),
        start_again,
        files,
        state,
        left_out=name in remote.plan.left_out,
    )


def _start_child(
    node_main: NodeMain, trial: Trial, limit_s: float, arguments: Sequence[str]
) -> ChildProcess:
    """Starts a local node as a child process that calls ``node_main`` with the CLI ``arguments``.

    ``trial`` is the result of testing the environment, so that the node needn't repeat the test. If
    this process is killed, the node has ``limit_s`` seconds to save a checkpoint and exit.
    """
    return ChildProcess(
        _run_node,
        node_main,
        trial,
        arguments,
        start_method=preload_nodes(),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        variables={FOLLOWED_VARIABLE: "1"},
        grace_s=limit_s,
    )


def _counts_before(run: Path, node: str) -> dict[str, object]:
    """Returns the env_steps, returns and crash rates in the last row of a node's metrics.jsonl.

    The display shows them for a resumed node until it logs again. Without rows, the result is {}.
    """
    file = node_path(run, node) / "metrics.jsonl"
    last = deque(read_rows(file), maxlen=1) if file.exists() else ()
    shown = (
        "env_steps",
        "cluster_env_steps",
        "charts/episodic_return",
        "charts/cluster_return",
        "charts/crashed_share",
        "charts/cluster_crashed_share",
    )
    return {key: row[key] for row in last for key in shown if row.get(key) is not None}


@contextmanager
def _taken_run(command: Command, resume: Resume) -> Iterator[Path]:
    """Yields the run directory for ``command``, locked so that no other ``zpala launch`` uses it.

    ``resume`` decides between an earlier run and a new one. The nodes' own locks are not enough,
    because the nodes need seconds to take them.

    Raises:
        RunDirectoryError: Another launch has the lock, and this command can't start a new run
            instead.
    """
    run = choose_run(command, resume)
    reserve_run(run, command.hosts_text)
    try:
        descriptor = lock(run)
    except RunDirectoryError:
        if command.is_remote:
            raise RunDirectoryError(
                f"{run}: another zpala launch is watching this run. "
                f"End it first, or use zpala status {shlex.quote(str(run))}."
            ) from None
        if command.config.run.directory is not None:
            raise
        # An identical command has just begun to resume that run, so this one starts a new run.
        run = choose_run(command, Resume.NEVER)
        descriptor = lock(run)
    try:
        yield run
    finally:
        os.close(descriptor)


def _write_run(command: Command, run: Path, resume: bool) -> None:
    """Writes the hosts.txt and config.toml of ``command`` into the run directory ``run``.

    ``resume`` tells whether an existing run is continued.

    Raises:
        RunDirectoryError: A node is running there, or the directory is unwritable or belongs to
            another run.
    """
    config_toml = command.config.to_toml()
    try:
        for directory in command.own_directories(run):
            os.close(lock(directory))  # This fails if a node runs, which would read the new files.
        write_run_files(run, config_toml=config_toml, hosts_text=command.hosts_text, resume=resume)
    except OSError as error:
        raise unwritable(run, error) from None
    for file, text in (("hosts.txt", command.hosts_text), ("config.toml", config_toml)):
        if (run / file).read_text(encoding="utf-8") != text:
            raise RunDirectoryError(
                f"{run / file}: this run directory belongs to another run. Give another --run-dir."
            )


def _check_before_start(
    config: Config, nodes: int, resume: bool | None, *, local: bool
) -> tuple[Trial, Record]:
    """Raises early if the environment, neural network, callbacks or checkpoint would fail a node.

    With ``local``, it also checks that this number of ``nodes`` fits into this machine's memory. It
    marks the user's code as trusted, so that later commands load the run without --trust.

    Returns:
        The result of testing the environment, and a snapshot of the run's settings and source
        files.
    """
    from zpala.node.build import check_memory, check_parts
    from zpala.node.callbacks import find_callback
    from zpala.node.environments import check_environment
    from zpala.node.init_from import weights
    from zpala.node.save_and_restore import check_resumable
    from zpala.system.memory import free_bytes

    trial = check_environment(config, 0, _RESUME[resume], nodes_here=nodes if local else 1)
    spec = trial.spec
    # With more threads, a worker that is forked later would wait forever for its parent's OpenMP
    # threads.
    with torch_threads(1):
        network = check_parts(config, spec)
    if config.run.init_from is not None and not resume:
        weights(config.run.init_from).chosen(network, config.run.init_parts)
    for callback in config.run.callbacks:
        find_callback(callback)
    record = make_record(config, spec)
    # Check this now, before config.toml gets settings that the nodes would refuse.
    if resume and config.run.directory is not None:
        saved = [
            folder.parent
            for folder in sorted(config.run.directory.glob("nodes/*/checkpoints"))
            if checkpoint_paths(folder)
        ]
        if saved:
            check_resumable(load_checkpoint(saved[0]), record, network)
    note_as_trusted(record)
    if local:  # other machines have their own memory
        check_memory(config, spec, nodes, free_bytes())
    return trial, record


def _run_node(
    connection: Connection, node_main: NodeMain, trial: Trial, arguments: Sequence[str]
) -> None:
    """Runs in a local node's child process, and calls ``node_main`` with the CLI ``arguments``.

    ``trial`` is the parent's result of testing the environment, so the node needn't repeat the
    test.
    """
    from zpala.node.environments import inherited_trials

    inherited_trials.append(trial)
    node_main(connection, arguments)


def _node_arguments(config: Config, run: Path, rank: int, name: str, resume: bool) -> list[str]:
    """Returns the command line ``["node", "--peers", ...]`` that starts the local node ``name``."""
    arguments = [
        "node",
        "--peers",
        str(run / "hosts.txt"),
        str(run / "config.toml"),
        "--name",
        name,
        "--run-dir",
        str(run),
    ]
    if resume:
        arguments += ["--resume", "auto"]
    if config.node.metrics_port is not None:
        arguments += ["--set", f"node.metrics_port={config.node.metrics_port + rank}"]
    return arguments
