"""Runs one node in the process's main thread, which becomes the learner: build, start, train, stop in reverse order.

The first exception of any thread decides the exit status. The learner's state is saved in every case.
"""

from __future__ import annotations

import logging
import os
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from zpala.averaging.connection import (
    JOIN_MARGIN_S,
    Connection,
    LiveModel,
    ProcessControl,
    Progress,
)
from zpala.config.sections import Config
from zpala.errors import EnvironmentFailed, Error, ExitCode, Interrupted
from zpala.gossip.arguments import Cluster, Goal, History
from zpala.gossip.codec import shortened
from zpala.gossip.hosts import Host, HostList
from zpala.gossip.messages import EndReason
from zpala.gossip.settings import DRAIN_S
from zpala.gossip.topology import Topology
from zpala.network.binding import Claim, Machine, claim_line
from zpala.network.keys import secret_keys
from zpala.network.topology_files import load_topology
from zpala.node.actor import STOP_LIMIT_S, Actor, learned_by, start_actors, stop_actors
from zpala.node.batch_share import own_environments
from zpala.node.build import (
    Parts,
    agreement,
    build_actors,
    build_collector,
    build_parts,
    check_deterministic,
    check_environment,
    check_memory,
    choose_device,
    choose_workers,
    evaluation_instances,
)
from zpala.node.callbacks import Callbacks
from zpala.node.compiler import build_compiler
from zpala.node.console import FOLLOWED_VARIABLE, Console
from zpala.node.evaluation import Evaluations
from zpala.node.ignored_settings import warn_of_ignored_settings
from zpala.node.init_from import Weights, are_others
from zpala.node.learner import train
from zpala.node.metrics import Report, Row, cluster_return_row, gossip_row
from zpala.node.probe import inherited_probe
from zpala.node.prometheus import Monitor
from zpala.node.replay_keeping import ReplayKeeping
from zpala.node.resume import Command, choose_run, known_nodes, starts_anew
from zpala.node.save_and_restore import Saver, content_of, find_checkpoint, restore
from zpala.node.shutdown import Ending, exit_code_of, log_error
from zpala.rl.environments.names import resolve
from zpala.rl.environments.stepping import EnvironmentSpec
from zpala.rl.environments.wrapper_state import Learned
from zpala.rl.learning.algorithm import start_run
from zpala.rl.learning.hyperparameters import warn_of_rising_functions
from zpala.runs.checkpoints import Checkpoint, CheckpointFolder, Content, checkpoint_paths
from zpala.runs.directory import NodeDirectory, Resume, create_node_directory, node_path
from zpala.runs.metrics_log import EVAL, MetricsLog
from zpala.runs.record import Record, add_revision, make_record
from zpala.runs.trained_models import record_of
from zpala.runs.trust import note_as_trusted
from zpala.runs.wandb_upload import WandbUpload
from zpala.system.child_process import start_fork_server, stop_fork_server
from zpala.system.logging_guard import restore_loggers
from zpala.system.memory import MemoryLimit, available_bytes, free_bytes
from zpala.system.signals import SAME_SIGNAL_S, signal_name
from zpala.system.threads import Supervisor
from zpala.system.tuning import prepare_process, share_of_cores

_log = logging.getLogger(__name__)


def run_node(
    config: Config,
    *,
    hosts: HostList,
    hosts_text: str,
    hosts_source: Path,
    hosts_file: Path | None,
    name: str | None,
    resume: Resume = Resume.NEVER,
    read_weights: Callable[[], Weights] | None = None,
) -> int:
    """Runs one node to the end of the run, logs what happened, and returns the exit status (``zpala.errors``).

    Args:
        config: resolved settings.
        hosts, hosts_text, hosts_source: all nodes of the run, and the text and name of their file.
        hosts_file: the file to read again during the run; None if the list is not from a file.
        name: of this node in hosts.txt; None: ``claim_line`` finds the node by its address.
        resume: whether the node continues from a checkpoint.
        read_weights: reads the weights that a new run starts from; None: it starts with random ones.
    Raises: ``ConfigError``, ``RunDirectoryError``: nothing was started.
    """
    topology = load_topology(config.gossip.topology, len(hosts))
    with (
        Console(followed=FOLLOWED_VARIABLE in os.environ) as console,
        Ending() as ending,
        ExitStack() as stack,
    ):
        ending.preparing = True
        built = _build(config, hosts, hosts_text, hosts_source, name, resume, read_weights, stack)
        requested = config
        config, host, run = built.config, built.host, built.run
        directory = create_node_directory(
            run,
            host.name,
            config_toml=built.config_toml,
            hosts_text=hosts_text,
            resume=built.resumes,
        )
        ending.preparing = False
        stack.callback(lambda: directory.finish(ending.exit_code))
        console.log_to(directory.log_path)
        start = 0 if built.earlier is None else int(built.earlier.state["env_steps"])
        metrics = MetricsLog(
            directory.path, tensorboard=True, hyperparameters=config.to_toml(), env_steps=start
        )
        stack.callback(metrics.close)
        where = f"line {host.source_line} of {hosts_source}"
        _log.info(
            "%s: %s, %s, %s, %d thread(s), in %s",
            host.name,
            where,
            built.spec.id,
            built.device,
            built.threads,
            run,
        )
        if built.spec.parallel:
            _log.info(
                "%s: up to %d agents in each environment share the policy",
                host.name,
                built.spec.agents,
            )
        if built.spec.own_size not in (0, config.environment.num_envs):
            _log.info(
                "%s: the vector environment has %d environments, whatever num_envs says",
                host.name,
                built.spec.own_size,
            )
        if config.environment.num_envs < built.run_envs:
            text = "%s: with %d nodes, each steps %d of the %d environments, which would otherwise take turns"
            _log.info(text, host.name, len(hosts), config.environment.num_envs, built.run_envs)
        kind = "images" if built.spec.images else "vectors"
        _log.info(
            "%s: observations: %s, %s; network: %s",
            host.name,
            kind,
            built.spec.observation(),
            built.parts.network,
        )
        if requested.environment.workers == "auto":
            _log.info(
                "%s: workers = %d, because %s",
                host.name,
                built.record.workers,
                built.workers_reason,
            )
        if built.claim.key is not None:
            _log.info(
                "connections are encrypted and authenticated with the secret key %s",
                built.claim.key.path,
            )
        warn_of_ignored_settings(requested, built.spec, built.parts.algorithm.network, hosts)
        warn_of_rising_functions(config.algorithm)
        node = _Node(built, hosts, topology, hosts_file, directory, metrics, console, ending, stack)
        node.finish(node.train())
    return ending.exit_code


@dataclass(frozen=True, slots=True, kw_only=True)
class _Built:
    """What a node needs for training, before anything is written or started.

    ``resumes``: ``run`` may have a directory of this node. ``starts_anew``: see ``History``. ``initial``: parameters that a new run starts
    from. ``config`` has the numbers of this node's workers and environments, while ``config_toml`` and ``run_envs`` have those of the run.
    """

    config: Config
    run_envs: int
    config_toml: str
    workers_reason: str
    record: Record
    run: Path
    resumes: bool
    starts_anew: bool
    spec: EnvironmentSpec
    claim: Claim
    host: Host
    monitor: Monitor
    device: torch.device
    threads: int
    memory: MemoryLimit
    callbacks: Callbacks
    parts: Parts
    report: Report
    earlier: Checkpoint | None
    weights: Weights | None
    initial: Mapping[str, Tensor]


def _build(
    config: Config,
    hosts: HostList,
    hosts_text: str,
    hosts_source: Path,
    name: str | None,
    resume: Resume,
    read_weights: Callable[[], Weights] | None,
    stack: ExitStack,
) -> _Built:
    """Builds everything, so that errors are reported before anything is written and before this node connects to peers."""
    check_deterministic(config, len(hosts))
    machine = Machine()
    claim = _claim(config, hosts, hosts_source, name, machine, known_nodes(config, hosts))
    stack.callback(claim.close)
    monitor = Monitor(config.node.metrics_port, claim.listener.getsockname()[0])
    probe = inherited_probe() or check_environment(config, claim.rank)
    # imports its module, also after the launcher's probe: some expect the main thread
    resolve(config.environment.id)
    spec = probe.spec
    here = [other.rank for other, own in machine.own_addresses(hosts).items() if own]
    nodes_here = max(1, len(here))
    device = choose_device(config.node, sum(rank < claim.rank for rank in here))
    memory = MemoryLimit(config.node.max_memory_mb, available_bytes())
    # others may have taken their share
    check_memory(config, spec, nodes_here, min(available_bytes(), nodes_here * free_bytes()))
    threads = config.node.threads
    if threads == "auto":  # with networks for vectors, more threads gain nothing
        # while they wait, see ``prepare_import``
        sleep = os.environ.get("OMP_WAIT_POLICY", "").upper() == "PASSIVE"
        threads = share_of_cores(nodes_here) if spec.images and sleep else 1
    prepare_process(threads, deterministic=config.run.deterministic)
    callbacks = Callbacks(config.run.callbacks)
    parts = build_parts(config, spec, claim.rank, device)
    record = make_record(config, spec)
    host = hosts[claim.rank]
    run = choose_run(Command(config, record, hosts_text, host.name), resume)
    anew = starts_anew(run, host.name, resume)
    if resume is Resume.UNFINISHED and node_path(run, host.name).exists():
        _log.info(
            "%s: continuing the run in %s, which has not finished. To start a new one, add --resume never",
            host.name,
            run,
        )
        resume = Resume.AUTO
    elif resume is Resume.UNFINISHED:
        resume = Resume.NEVER
    weights: Weights | None = None
    initial: Mapping[str, Tensor] = {}
    if read_weights is not None and (
        resume is Resume.NEVER or not any(map(checkpoint_paths, run.glob("nodes/*/checkpoints")))
    ):
        weights = read_weights()
        initial = weights.chosen(parts.algorithm.network, config.run.init_parts)
        weights.compare(record, config.run.init_parts)
    earlier = find_checkpoint(run, host.name, resume)
    workers, reason = choose_workers(
        config, probe, record, record_of(earlier) if earlier else None, free_bytes() // nodes_here
    )
    if not workers:
        stop_fork_server()  # only the probe has needed it
    num_envs = own_environments(
        config.with_workers(workers), spec, len(hosts), share_of_cores(nodes_here)
    )
    return _Built(
        config=config.with_workers(workers).with_num_envs(num_envs),
        run_envs=config.environment.num_envs,
        config_toml=config.to_toml(),
        workers_reason=reason,
        record=record.model_copy(update={"workers": workers}),
        run=run,
        resumes=resume is not Resume.NEVER,
        starts_anew=anew,
        spec=spec,
        claim=claim,
        host=host,
        monitor=monitor,
        device=device,
        threads=threads,
        memory=memory,
        callbacks=callbacks,
        parts=parts,
        report=Report(
            spec.frame_skip,
            config.run.log_interval_s,
            time.monotonic(),
            [target.measure for target in config.run.targets],
        ),
        earlier=earlier,
        weights=weights,
        initial=initial,
    )


class _Node:
    """A node with its threads, from the start of its environments on. ``stack`` ends what it starts."""

    def __init__(
        self,
        built: _Built,
        hosts: HostList,
        topology: Topology,
        hosts_file: Path | None,
        directory: NodeDirectory,
        metrics: MetricsLog,
        console: Console,
        ending: Ending,
        stack: ExitStack,
    ) -> None:
        self._built, self._config, self._report, self._callbacks = (
            built,
            built.config,
            built.report,
            built.callbacks,
        )
        self._directory, self._metrics, self._console, self._ending = (
            directory,
            metrics,
            console,
            ending,
        )
        self._others = len(hosts) - 1
        self._progress, self._trained_until = Progress(), 0.0
        self._supervisor = Supervisor()
        self._actors: list[Actor] = []
        earlier, weights, parts = built.earlier, built.weights, built.parts
        before = earlier or weights
        # by the environments' wrappers, at the last checkpoint
        self._learned: Sequence[Learned] = () if before is None else before.learned
        stack.callback(self._stop_environments)
        stack.callback(ending.end_within)
        # closes before that timeout starts, because it has a longer one of its own
        if self._config.run.wandb is not None:
            stack.callback(WandbUpload(directory.path, self._config.run.wandb).close)
        stack.push(ending.take)
        history = (
            History()
            if earlier is None
            else restore(earlier, self._config, built.record, parts, self._report)
        )
        self._replay_keeping = ReplayKeeping(self._config, directory.path, time.monotonic())
        self._replay_keeping.announce(built.spec)
        if earlier is not None:
            parts.algorithm.load_replay_state(
                self._replay_keeping.load(earlier.path, built.record.task)
            )
        note_as_trusted(built.record)
        self._record = add_revision(directory.path, built.record)
        if earlier is not None and history.resumed is not None:
            self._callbacks.load_state(
                earlier.state.get("callbacks", {}), history.resumed.decision.args
            )
        self._compiler = build_compiler(self._config, built.spec, parts.flat, self._interrupted)
        if self._compiler is not None:
            parts.algorithm.executor = self._compiler
            stack.callback(self._compiler.close)
        self._collector = build_collector(self._config, built.spec, parts.algorithm, self._report)
        self._start_environments(0)
        if earlier is None:
            start_run(parts.algorithm, self._collector.buffer)
        if weights is not None:
            parts.flat.load({**parts.flat.named_parameters(), **built.initial})
            parts.algorithm.adopted()
            history = History(version=1)  # so that the nodes without these weights take them
            _log.info("starting with the weights of %s", weights.source)
        run = self._config.run
        versions = ", ".join(
            f"{package} {version}" for package, version in built.record.versions.items()
        )
        self._connection = Connection(
            built.claim,
            Cluster(
                hosts,
                topology,
                self._config.gossip,
                agreement(self._config, built.spec, parts, hosts, topology),
                shortened(versions),
            ),
            Goal(
                run.total_env_steps, [target.measure.merit(target.value) for target in run.targets]
            ),
            replace(history, starts_anew=built.starts_anew),
            LiveModel(parts.schema, parts.vectors, parts.flat.averaged),
            ProcessControl(
                self._supervisor,
                self._interrupted,
                partial(_terminate, built.claim.listener.fileno()),
            ),
            hosts_file=hosts_file,
        )
        self._callbacks.connect(self._connection, self._actors)
        folder = CheckpointFolder(
            directory.checkpoints_path, built.host.name, 3600.0 * self._config.run.checkpoint_keep_h
        )
        folder.prepare()
        # the last checkpoint that callbacks know
        self._written = None if earlier is None else earlier.path
        self._evaluations = Evaluations(
            self._config.run,
            directory.path,
            folder,
            self._capture_for_evaluation,
            step_s=self._config.environment.timeout_s,
            instances=evaluation_instances(
                self._config.with_num_envs(built.run_envs),
                built.claim.rank,
                directory.instances_path,
            ),
            env_steps=0 if earlier is None else int(earlier.state["cluster_env_steps"]),
            # the workers' server has imported PyTorch already
            start_method=start_fork_server() if built.record.workers else "spawn",
        )
        stack.callback(self._evaluations.stop)
        self._saver = Saver(
            folder,
            self._capture_for_checkpoint,
            interval_s=self._config.run.checkpoint_interval_s,
            every_updates=self._config.run.checkpoint_updates
            if self._config.run.deterministic
            else None,
            last=self._written,
        )

    def _interrupted(self) -> bool:
        return self._ending.signal is not None or self._built.memory.exceeded(time.monotonic())

    # ---- environments -----------------------------------------------------------------------------------------------------------------

    def _start_environments(self, updates: int) -> None:
        built = self._built
        self._actors[:] = build_actors(
            self._config,
            built.spec,
            self._supervisor,
            self._collector,
            built.claim.rank,
            self._directory.instances_path,
            built.threads,
            self._interrupted,
            self._report.updates(updates),
            self._learned,
            self._callbacks.env_args,
        )
        start_actors(self._actors)
        restore_loggers()  # many simulators start in their first reset

    def _stop_environments(self) -> None:
        self._ending.abandoned |= not stop_actors(self._actors)

    # ---- training ---------------------------------------------------------------------------------------------------------------------

    def train(self) -> EndReason:
        """Trains to the end of the run and sets the exit status. Returns why it ended, for the checkpoint."""
        built, ending, connection = self._built, self._ending, self._connection
        reason: EndReason | None = None
        failure: Exception | None = None
        try:
            with connection:
                if self._others and self._config.gossip.wait_for != 1:
                    _log.info(
                        "%s: waiting for the other nodes, at most %g s",
                        built.host.name,
                        self._config.gossip.start_timeout_s,
                    )
                connection.join(self._config.gossip.start_timeout_s + JOIN_MARGIN_S)
                if built.weights is not None and are_others(
                    built.parts.flat.named_parameters(), built.initial
                ):
                    text = "this run had begun with other parameters, which replace those of %s. To use those, start all nodes together"
                    _log.warning(text, built.weights.source)
                self._report.start(time.monotonic())
                self._callbacks.start(self._share_of_budget(connection.view.other_env_steps))
                reason, last = train(
                    self._config,
                    self._collector,
                    self._actors,
                    connection,
                    self._report,
                    log=self._log_row,
                    faults=self._directory.faults_path,
                    environment_share=self._config.environment.num_envs / built.run_envs,
                    updated=self._updated,
                )
                connection.drain(reason, last, DRAIN_S + 5.0)
        except Interrupted:
            pass
        except Exception as error:  # of any thread; the checkpoint is written below
            if not (isinstance(error, EnvironmentFailed) and ending.wait_for_signal(SAME_SIGNAL_S)):
                failure = error
        restore_loggers()
        if missed := bool(self._config.run.targets) and reason is EndReason.BUDGET:
            self._report.check_targets()
        # the run is finished; a batch system would restart it after SIGTERM's status
        if reason and ending.signal != signal.SIGINT:
            ending.exit_code = int(ExitCode.TARGET_MISSED if missed else ExitCode.FINISHED)
        else:
            ending.exit_code = ending.signal_status or int(ExitCode.MEMORY)
        if failure is not None:
            log_error(failure)
            ending.exit_code = exit_code_of(failure)
            return EndReason.FAILURE
        if not reason:
            cause = f"received {signal_name(ending.signal)}" if ending.signal else "memory limit"
            _log.warning("%s: %s; stopping", built.host.name, cause)
        return reason or (EndReason.SIGNAL if ending.signal else EndReason.MEMORY)

    def _log_row(self, row: Row) -> None:
        restore_loggers()  # an environment may configure logging in any step
        now, of_process = time.monotonic(), int(row["env_steps"]) - self._report.env_steps(0)
        gossip = gossip_row(self._connection, self._report.elapsed_s(now), of_process)
        # the nodes of a run end one after the other
        if (complete := self._connection.view_before_leave) is not None:
            gossip |= cluster_return_row(complete)
        elif not self._connection.view.live and "charts/episodic_return" in row:
            # the other is one update old
            gossip["charts/cluster_return"] = row["charts/episodic_return"]
            gossip["charts/cluster_crashed_share"] = row["charts/crashed_share"]
        row = dict(
            self._callbacks.row(
                {"node": self._built.host.name, **row, **gossip, **self._evaluations.news()}
            )
        )
        # evaluations are less frequent than rows
        self._built.monitor.row = {**self._built.monitor.row, **row}
        self._metrics.log(row)
        self._console.row(row)

    def _updated(self, progress: Progress) -> EndReason | None:
        """After every update. Returns why training ends now; None: it continues."""
        self._progress, self._trained_until = progress, time.monotonic()
        self._built.monitor.updated()
        episodes, self._report.ended = self._report.ended, []
        cluster_env_steps = self._connection.view.other_env_steps + progress.env_steps
        self._callbacks.updated(episodes, self._share_of_budget(cluster_env_steps))
        if self._compiler is not None:
            self._compiler.updated(self._share_of_budget(cluster_env_steps), time.monotonic())
        if self._saver.last != self._written:  # in another thread
            self._written = self._saver.last
            self._callbacks.call("on_checkpoint", self._written)
        self._evaluations.updated(cluster_env_steps, self._connection.view.first)
        # a row holds one evaluation, so they would queue up if rows were less frequent
        if self._evaluations.has_news:
            self._report.request_row()
        if self._evaluations.out_of_patience:
            self._connection.end_run(EndReason.PATIENCE)
        if self._saver.due(self._report.updates(progress.updates)):
            self._callbacks.keep_state()
            self._saver.save()
            if self._config.run.deterministic:
                self._restart_environments(progress.updates)
        return EndReason.STOP if self._callbacks.stopped else None

    def _share_of_budget(self, cluster_env_steps: int) -> float:
        return min(cluster_env_steps / self._config.run.total_env_steps, 1.0)

    def _restart_environments(self, updates: int) -> None:
        """As a resumed run would do at this update."""
        if not stop_actors(self._actors):
            raise EnvironmentFailed("an environment did not stop for the checkpoint")
        self._start_environments(updates)
        self._collector.restarted()

    def _capture_for_checkpoint(self, reason: EndReason | None) -> Content:
        content = self._capture(reason)
        size = sum(array.nbytes for array in content.replay.values())
        if content.replay and not self._replay_keeping.admit(size, time.monotonic()):
            _log.info("this checkpoint leaves out the replay buffer of %.3g GB", size / 1e9)
            return replace(content, replay={})
        return content

    def _capture_for_evaluation(self) -> Content:
        if edited := self._record.edited_files():
            text = "%s changed during this run: this evaluation imports the current version, while training continues with the earlier one"
            _log.warning(text, ", ".join(edited))
        return self._capture(None, complete=False)

    def _capture(self, reason: EndReason | None, complete: bool = True) -> Content:
        """The state for a checkpoint. ``reason`` is None while training continues."""
        self._learned = learned_by(
            self._actors, self._config.environment.timeout_s if reason is None else STOP_LIMIT_S
        )
        parts, callbacks = self._built.parts, self._callbacks.state
        return content_of(
            self._record,
            parts,
            self._connection,
            self._report,
            self._progress,
            reason,
            self._learned,
            callbacks,
            complete=complete,
        )

    # ---- the end ----------------------------------------------------------------------------------------------------------------------

    def finish(self, reason: EndReason) -> None:
        """Writes the last metrics and the checkpoint, and waits for the last evaluation. ``reason``: see ``train``."""
        progress, ending = self._progress, self._ending
        # The speed of the last row is that of training, not of the drain.
        at = self._trained_until or time.monotonic()
        if progress.updates:
            self._log_row(
                self._report.row(at, env_steps=progress.env_steps, updates=progress.updates)
            )
        self._call_back(self._callbacks.keep_state)
        # Before its first update, a node has nothing to save, and a resumed one doesn't know its run yet.
        checkpoint = self._saver.finish(reason) if progress.updates else self._saver.last
        if progress.updates and not self._saver.failed:
            self._call_back(self._callbacks.call, "on_checkpoint", checkpoint)
        self._call_back(self._callbacks.call, "on_run_end", reason.value)
        if ending.exit_code in (ExitCode.FINISHED, ExitCode.TARGET_MISSED):
            self._evaluations.finish(
                self._connection.view.other_env_steps + progress.env_steps, self._interrupted
            )
            while news := self._evaluations.news():
                training = {
                    name: value
                    for name, value in self._built.monitor.row.items()
                    if not name.startswith(EVAL)
                }
                self._built.monitor.row = {**training, **news}
                self._metrics.log(self._built.monitor.row)
        if self._saver.failed and ending.exit_code in (
            ExitCode.FINISHED,
            ExitCode.TARGET_MISSED,
            ExitCode.MEMORY,
        ):
            # a script must not take the run for complete
            ending.exit_code = int(ExitCode.UNEXPECTED)
        self._directory.record_training(reason, checkpoint)
        self._console.summary(self._built.host.name, reason, checkpoint)

    def _call_back(self, call: Callable[..., None], *arguments: object) -> None:
        """Calls the callbacks after training. An exception changes the exit status; the checkpoint is written anyway."""
        try:
            if self._callbacks.started:
                call(*arguments)
        except Error as error:
            log_error(error)
            self._ending.exit_code = self._ending.exit_code or error.exit_code


def _terminate(listener: int) -> None:
    """Ends this process as SIGTERM does. ``zpala stop`` waits until its port is closed, so that stays open until the process has ended."""
    os.dup(listener)
    os.kill(os.getpid(), signal.SIGTERM)


def _claim(
    config: Config,
    hosts: HostList,
    source: Path,
    name: str | None,
    machine: Machine,
    resumed: list[str],
) -> Claim:
    node, keys = config.node, secret_keys(config.node.key) if hosts.keyed else ()
    try:
        return claim_line(
            hosts,
            name=name,
            listen=node.listen,
            insecure=node.insecure,
            keys=keys,
            machine=machine,
            resumed=resumed,
        )
    except Error as error:
        raise type(error)(f"{source}: {error}", error.exit_code) from None
