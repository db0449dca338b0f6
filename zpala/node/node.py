"""Runs one node: builds its parts, starts them, trains, and stops them in reverse order.

The process's main thread becomes the learner. The first exception of any thread decides the exit
status. The learner's state is saved in every case.
"""

from __future__ import annotations

import logging
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from zpala.averaging.connection import JOIN_MARGIN_S, Connection
from zpala.averaging.model import LiveModel
from zpala.averaging.threads import ProcessControl
from zpala.config.sections import Config
from zpala.errors import FINISHED_CODES, EnvironmentFailed, Error, ExitCode, Interrupted
from zpala.gossip.arguments import Cluster, Goal, History
from zpala.gossip.codec import shortened
from zpala.gossip.events import RunRecord
from zpala.gossip.hosts import HostList, labels_of
from zpala.gossip.messages import FINISH_REASONS, EndReason, Progress
from zpala.gossip.settings import DRAIN_S, GossipSettings
from zpala.gossip.topology import Topology
from zpala.network.topology_files import load_topology
from zpala.node.attendance import Attendance, topology_of
from zpala.node.build import (
    agreement,
    build_collector,
)
from zpala.node.compiler import build_compiler
from zpala.node.console import Console
from zpala.node.environments import evaluation_instances
from zpala.node.evaluation import Evaluations
from zpala.node.ignored_settings import warn_of_ignored_settings
from zpala.node.init_from import Weights, were_replaced_by_peer
from zpala.node.learner import train
from zpala.node.metrics import Row, Totals, cluster_return_row, gossip_row
from zpala.node.preparation import Built, log_setup, prepare_node
from zpala.node.replay_keeping import ReplayKeeping
from zpala.node.reward_scale import RewardScale
from zpala.node.save_and_restore import Saver, content_of, furthest_checkpoint, restore
from zpala.node.shared_batch import plan_sharing
from zpala.node.shutdown import Ending, exit_code_of, log_error
from zpala.rl.learning.algorithm import start_run
from zpala.rl.learning.hyperparameters import warn_of_rising_functions
from zpala.rl.seeding import environment_seeds, seed_process
from zpala.runs.checkpoints import CheckpointFolder, Content, checkpoint_paths
from zpala.runs.directory import (
    STOP_REQUEST,
    NodeDirectory,
    Resume,
    create_node_directory,
)
from zpala.runs.log_file import FOLLOWED_VARIABLE
from zpala.runs.metrics_log import EVAL, MetricsLog
from zpala.runs.record import add_revision
from zpala.runs.trust import note_as_trusted
from zpala.runs.wandb_upload import WandbUpload
from zpala.simulators.instances import BLOCK, numbered_instances
from zpala.simulators.pool import Options, Pool
from zpala.simulators.wrapper_state import WrapperState
from zpala.system.child_process import start_fork_server
from zpala.system.logging_guard import restore_loggers
from zpala.system.signals import SAME_SIGNAL_S
from zpala.system.threads import Supervisor
from zpala.system.waiting import waiting_for

_log = logging.getLogger(__name__)


class StopTraining(Exception):
    """Raised by the ``watch`` of ``run_node`` to end training at once, with exit status 0."""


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
    watch: Callable[[Totals], None] | None = None,
    attendance: Attendance | None = None,
) -> int:
    """Runs one node to the end of the run, and logs what happened.

    Args:
        config: The resolved settings.
        hosts: All nodes of the run.
        hosts_text: The text from which ``hosts`` was parsed.
        hosts_source: The name of that text's source, for messages.
        hosts_file: The file to read again during the run, or None if the hosts are not from a file.
        name: The name of this node in hosts.txt. If it is None, the node is found by its address.
        resume: Whether the node continues from a checkpoint.
        read_weights: Reads the weights that a new run starts from. If it is None, the run starts
            with random weights.
        watch: Measures the node: it gets the totals before every wait for the environments, and
            may raise ``StopTraining``. The node then prints nothing on stdout, and writes no final
            checkpoint.
        attendance: The node's part in the meeting in the run directory, which has given it its
            rank and port. ``hosts_text`` is "" then.

    Returns:
        The exit status; see ``zpala.errors``.

    Raises:
        ConfigError: The settings are invalid. Nothing was started.
        RunDirectoryError: The run directory can't be used. Nothing was started.
    """
    topology = load_topology(config.gossip.topology, len(hosts))
    with (
        Console(followed=FOLLOWED_VARIABLE in os.environ, quiet=watch is not None) as console,
        Ending() as ending,
        ExitStack() as stack,
    ):
        ending.preparing = True
        if attendance is not None:
            attendance.end = ending.stop
            stack.callback(lambda: attendance.close(ending.exit_code))
            stack.push(ending.take)
        built = prepare_node(
            config, hosts, hosts_text, hosts_source, name, resume, read_weights, attendance, stack
        )
        directory = create_node_directory(
            built.run,
            built.host.name,
            config_toml=built.config_toml,
            hosts_text=hosts_text,
            resume=built.resumes,
        )
        ending.preparing = False
        ending.stop_file = directory.path / STOP_REQUEST if attendance is None else None
        stack.callback(lambda: directory.finish(ending.exit_code))
        console.log_to(directory.log_path)
        start = 0 if built.earlier is None else int(built.earlier.state["env_steps"])
        metrics = MetricsLog(
            directory.path,
            tensorboard=True,
            hyperparameters=built.config.to_toml(),
            env_steps=start,
        )
        stack.callback(metrics.close)
        log_setup(built, config, hosts, hosts_source)
        warn_of_ignored_settings(config, built.spec, built.parts.algorithm.network, hosts)
        warn_of_rising_functions(built.config.algorithm)
        node = _Node(built, hosts, topology, hosts_file, directory, metrics, console, ending, stack)
        built.report.watch = watch
        reason = node.train()
        if watch is None:
            node.finish(reason)
    return ending.exit_code


class _Node:
    """One training process of a run, with its environments, peers, checkpoints and evaluations.

    The constructor restores any checkpoint and starts the environments. Call ``train``, then
    ``finish``. Closing ``stack`` stops everything that the node has started.
    """

    def __init__(
        self,
        built: Built,
        hosts: HostList,
        topology: Topology,
        hosts_file: Path | None,
        directory: NodeDirectory,
        metrics: MetricsLog,
        console: Console,
        ending: Ending,
        stack: ExitStack,
    ) -> None:
        self._built = built
        self._config = built.config
        self._report = built.report
        self._callbacks = built.callbacks
        self._directory = directory
        self._metrics = metrics
        self._console = console
        self._ending = ending
        self._attendance = built.attendance
        self._gossip = _gossip_settings(built)
        self._progress = Progress()
        self._trained_until = 0.0
        self._run_id = b""
        self._supervisor = Supervisor()
        self._pool: Pool | None = None
        earlier = built.earlier
        weights = built.weights
        parts = built.parts
        origin = earlier or weights
        # The state of the environments' wrappers at the last checkpoint.
        self._wrapper_states: Sequence[WrapperState] = (
            () if origin is None else origin.wrapper_states
        )

        # The stack runs these steps in reverse order when the node ends.
        stack.callback(ending.end_within)
        # The simulators and the upload have their own timeouts, so they close before this one.
        stack.callback(self._stop_environments)
        if self._config.run.wandb is not None:
            stack.callback(WandbUpload(directory.path, self._config.run.wandb).close)
        stack.push(ending.take)

        # Continue from the checkpoint, if there is one.
        history = History()
        if earlier is not None:
            history = restore(earlier, self._config, built.record, parts, self._report)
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

        # Start the environments.
        self._compiler = build_compiler(self._config, built.spec, parts.flat, self._interrupted)
        if self._compiler is not None:
            parts.algorithm.executor = self._compiler
            stack.callback(self._compiler.close)
        run_config = self._config.with_num_envs(built.run_envs)
        self._sharing = plan_sharing(
            run_config, built.spec, parts.algorithm, built.claim.rank, len(hosts)
        )
        self._collector = build_collector(self._config, built.spec, parts.algorithm, self._report)
        self._start_environments(0)
        if earlier is None:
            start_run(parts.algorithm, self._collector.buffer)
        if weights is not None:
            parts.flat.load({**parts.flat.named_parameters(), **built.initial})
            parts.algorithm.adopted()
            # Nodes without these weights have version 0, so they take them from this one.
            history = History(version=1)
            _log.info("starting with the weights of %s", weights.source)
        if self._attendance is not None:  # Much may have changed while the simulators started.
            self._attendance.await_checkpoints(self._check)
            history = self._continue_run(history, self._attendance.run_id)
            hosts = self._attendance.hosts()
            topology = topology_of(hosts)
        self._hosts = hosts

        self._reward_scale = RewardScale()
        self._reward_scale.read(self._collector.pool.states())
        self._connection = self._build_connection(hosts, topology, hosts_file, history)
        self._callbacks.connect(self._connection, lambda args: self._collector.pool.set_args(args))

        # Prepare checkpoints and evaluations.
        run = self._config.run
        keep_s = 3600.0 * run.checkpoint_keep_h
        folder = CheckpointFolder(directory.checkpoints_path, built.host.name, keep_s)
        folder.prepare()
        # The last checkpoint that the callbacks were told about.
        self._announced_checkpoint = None if earlier is None else earlier.path
        self._evaluations = self._build_evaluations(folder)
        stack.callback(self._evaluations.stop)
        self._saver = Saver(
            folder,
            self._capture_for_checkpoint,
            interval_s=run.checkpoint_interval_s,
            every_updates=run.checkpoint_updates if run.deterministic else None,
            last=self._announced_checkpoint,
        )

    def _continue_run(self, history: History, run_id: bytes) -> History:
        """Loads the furthest checkpoint of any node, in case this one finds no live peer."""
        built = self._built
        furthest = furthest_checkpoint(built.run, built.earlier)
        if furthest is not None:
            history = restore(furthest, self._config, built.record, built.parts, None)
            self._report.forget_episodes()
        record = history.resumed or RunRecord(run_id=run_id, rank=0, incarnation=0, counts=())
        if furthest is not None:
            pool = self._collector.pool
            self._callbacks.load_state(furthest.state.get("callbacks", {}), record.decision.args)
            pool.set_args(self._callbacks.arguments)
            if built.earlier is None and furthest.wrapper_states:
                pool.load_state(furthest.wrapper_states[0])
        return replace(history, resumed=replace(record, run_id=run_id))

    def _build_connection(
        self, hosts: HostList, topology: Topology, hosts_file: Path | None, history: History
    ) -> Connection:
        """Creates the link that averages the model with the peers. It doesn't open it yet."""
        built = self._built
        config = self._config
        parts = built.parts
        shared_settings = agreement(config, built.spec, parts, hosts, topology, self._sharing)
        versions = ", ".join(
            f"{package} {version}" for package, version in built.record.versions.items()
        )
        targets = [target.measure.merit(target.value) for target in config.run.targets]
        terminate = partial(_terminate, built.claim.listener.fileno())
        vectors = {**parts.vectors, "reward scale": self._reward_scale.vector}
        return Connection(
            built.claim,
            Cluster(
                hosts,
                topology,
                self._gossip,
                shared_settings,
                shortened(versions),
                config.environment.start_limit_s,
                0 if self._sharing is None else self._sharing.part_bytes_max,
            ),
            Goal(config.run.total_env_steps, targets),
            replace(history, starts_anew=built.starts_anew),
            LiveModel(parts.schema, vectors, parts.flat.averaged),
            ProcessControl(self._supervisor, self._interrupted, terminate),
            hosts_file=hosts_file,
        )

    def _build_evaluations(self, folder: CheckpointFolder) -> Evaluations:
        """Creates the object that evaluates the model during training, with files in ``folder``."""
        built = self._built
        instances = evaluation_instances(
            self._config.with_num_envs(built.run_envs),
            built.claim.rank,
            self._directory.instances_path,
        )
        return Evaluations(
            self._config.run,
            self._directory.path,
            folder,
            self._capture_for_evaluation,
            limit_s=self._config.environment.start_limit_s,
            instances=instances,
            env_steps=0 if built.earlier is None else int(built.earlier.state["cluster_env_steps"]),
            # The workers' fork server has already imported PyTorch.
            start_method=start_fork_server() if built.record.workers else "spawn",
        )

    def _interrupted(self) -> bool:
        """Returns whether the node has to stop, because of a signal or its memory limit."""
        now = time.monotonic()
        return self._ending.is_requested(now) or self._built.memory.exceeded(now)

    # ---- environments ----------------------------------------------------------------------------

    def _start_environments(self, updates: int) -> None:
        """Starts a new pool, whose seeds depend on the number of this process's ``updates``."""
        built = self._built
        settings = self._config.environment
        rank = built.claim.rank
        seeds = environment_seeds(
            self._config.run.seed, rank, settings.num_envs, self._report.updates(updates)
        )
        seed_process(seeds[0])
        has_trained = updates > 0 or built.earlier is not None
        options = Options(
            # A GPU chooses actions for one half of the environments while the other half steps.
            actors=2 if built.device.type == "cuda" else 1,
            threads=built.threads,
            format=built.trial.format,
            kept=built.trial.take_kept(),
            states=self._wrapper_states,
            deterministic=self._config.run.deterministic,
            has_worked=lambda: has_trained or built.peers_have_stepped(),
            check=self._check,
        )
        instances = numbered_instances(BLOCK * rank, len(seeds), self._directory.instances_path)
        self._pool = Pool(settings, instances, seeds, options)
        self._pool.start(self._callbacks.arguments)
        self._collector.attach(self._pool)
        restore_loggers()  # Many simulators start in their first reset, and configure logging.

    def _stop_environments(self) -> None:
        """Closes the pool. If a thread hangs, the process will exit without a normal shutdown."""
        if self._pool is not None and not self._pool.close():
            _log.warning("a simulator is still in a call; the process ends anyway")
            self._ending.abandoned = True

    def _check(self) -> None:
        """Raises the ``Error`` of any failed thread, or ``Interrupted`` if the node has to stop."""
        self._supervisor.raise_if_failed()
        if self._interrupted():
            raise Interrupted

    # ---- training --------------------------------------------------------------------------------

    def train(self) -> EndReason:
        """Trains to the end of the run, sets the exit status, and returns why training ended."""
        built = self._built
        ending = self._ending
        connection = self._connection
        reason: EndReason | None = None
        failure: Exception | None = None
        try:
            with connection, self._attending():
                ending.stop_file = None  # The port answers now, and a shared disk may be slow.
                self._directory.record(answers=True)
                if (
                    len(self._hosts.present or self._hosts) > 1
                    and self._config.gossip.wait_for != 1
                ):
                    _log.info(
                        "%s: waiting for the other nodes, at most %g s",
                        built.host.name,
                        self._gossip.start_timeout_s,
                    )
                with waiting_for("the other nodes"):
                    connection.join(self._gossip.start_timeout_s + JOIN_MARGIN_S)
                built.monitor.working()
                if connection.adoptions:
                    self._report.forget_episodes()
                if built.earlier is None and connection.adoptions:
                    pool = self._collector.pool
                    pool.load_state(self._reward_scale.wrapper_state(pool.states()))
                self._warn_of_replaced_weights()
                self._report.start(time.monotonic())
                self._callbacks.start(self._share_of_budget(connection.view.other_env_steps))
                reason, last_progress = train(
                    self._config,
                    self._collector,
                    connection,
                    self._report,
                    log=self._log_row,
                    faults=self._directory.faults_path,
                    environment_share=self._config.environment.num_envs / built.run_envs,
                    sharing=self._sharing,
                    updated=self._after_update,
                    working=self._note_work,
                )
                if self._attendance is not None:
                    self._attendance.ignore_finish()
                connection.drain(reason, last_progress, DRAIN_S + 5.0)
        except StopTraining:
            reason = EndReason.STOP
        except Interrupted:
            pass
        except Exception as error:  # It may come from any thread. ``finish`` still saves the state.
            if not (isinstance(error, EnvironmentFailed) and ending.wait_for_signal(SAME_SIGNAL_S)):
                failure = error
        restore_loggers()
        missed = bool(self._config.run.targets) and reason is EndReason.BUDGET
        if missed:
            self._report.check_targets()
        # A finished run doesn't exit with SIGTERM's status, or a batch system would restart it.
        if reason and ending.signal != signal.SIGINT:
            ending.exit_code = int(ExitCode.TARGET_MISSED if missed else ExitCode.FINISHED)
        else:
            ending.exit_code = ending.early_status
        if failure is not None:
            log_error(failure)
            ending.exit_code = exit_code_of(failure)
            return EndReason.FAILURE
        if reason:
            return reason
        _log.log(ending.level, "%s: %s; stopping", built.host.name, ending.cause)
        return EndReason.SIGNAL if ending.signal else EndReason.MEMORY

    @contextmanager
    def _attending(self) -> Iterator[None]:
        """Lets the meeting, if there is one, tell the connection of new nodes within the block."""
        if self._attendance is None:
            yield
            return
        self._attendance.connect(self._connection.proxy)
        try:
            yield
        finally:
            self._attendance.connect(None)

    def _warn_of_replaced_weights(self) -> None:
        built = self._built
        # In a meeting, all nodes have the same settings, so the run began with these weights.
        if built.weights is None or self._attendance is not None:
            return
        if were_replaced_by_peer(built.parts.flat.named_parameters(), built.initial):
            text = (
                "this run had begun with other parameters, which replace those of %s. To use "
                "those, start all nodes together"
            )
            _log.warning(text, built.weights.source)

    def _log_row(self, row: Row) -> None:
        """Adds gossip, evaluation and callback metrics to ``row``, and writes it to all outputs.

        The outputs are the metrics files, the console and the Prometheus port.
        """
        restore_loggers()  # An environment may configure logging in any step.
        elapsed_s = self._report.elapsed_s(time.monotonic())
        process_env_steps = int(row["env_steps"]) - self._report.env_steps(0)
        gossip = gossip_row(self._connection, elapsed_s, process_env_steps)
        # The nodes of a run end one after the other, but the last row should cover all of them.
        if (complete := self._connection.view_before_leave) is not None:
            gossip |= cluster_return_row(complete)
        elif not self._connection.view.live and "charts/episodic_return" in row:
            # The node is alone, and the connection's copy of its return is one update old.
            gossip["charts/cluster_return"] = row["charts/episodic_return"]
            gossip["charts/cluster_crashed_share"] = row["charts/crashed_share"]
        row = {"node": self._built.host.name, **row, **gossip, **self._evaluations.news()}
        row = dict(self._callbacks.row(row))
        # The monitor keeps older values, because evaluations are less frequent than rows.
        self._built.monitor.row = {**self._built.monitor.row, **row}
        self._metrics.log(row)
        self._console.row(row)

    def _note_work(self) -> None:
        """Records that the learner is still training, for the health check and the last row."""
        self._trained_until = time.monotonic()
        self._built.monitor.working()
        run = self._connection.record
        if run is not None and run.run_id != self._run_id:  # ``zpala stop RUN`` names it.
            self._run_id = run.run_id
            self._directory.record(run=run.run_id.hex())

    def _after_update(self, progress: Progress) -> EndReason | None:
        """Runs callbacks, evaluations and checkpoints after an update.

        Returns a reason to end training now, or None to continue.
        """
        self._progress = progress
        self._note_work()
        self._reward_scale.read(self._collector.pool.states())
        episodes = self._report.ended
        self._report.ended = []
        cluster_env_steps = self._connection.view.other_env_steps + progress.env_steps
        if self._attendance is not None:
            self._attendance.cluster_env_steps = cluster_env_steps
        self._callbacks.updated(episodes, self._share_of_budget(cluster_env_steps))
        if self._compiler is not None:
            self._compiler.updated(time.monotonic())
        # The writer thread may have finished a checkpoint since the last update.
        if self._saver.last != self._announced_checkpoint:
            self._announced_checkpoint = self._saver.last
            self._callbacks.call("on_checkpoint", self._announced_checkpoint)
        self._evaluations.updated(cluster_env_steps, self._connection.view.first)
        # A row holds one evaluation, so results would queue up if rows were less frequent.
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
        """Returns the fraction of ``run.total_env_steps`` that all nodes have used, at most 1."""
        return min(cluster_env_steps / self._config.run.total_env_steps, 1.0)

    def _restart_environments(self, updates: int) -> None:
        """Restarts the environments, exactly as a run that resumes at this update would."""
        if not self._collector.pool.close():
            raise EnvironmentFailed("an environment did not stop for the checkpoint")
        self._start_environments(updates)
        self._built.parts.algorithm.restarted()

    def _capture_for_checkpoint(self, reason: EndReason | None) -> Content:
        """Returns a copy of the node's state for a checkpoint.

        It leaves out the replay buffer if writing it would take too much time or disk space.
        ``reason`` tells why training has ended, and is None while it continues.
        """
        content = self._capture(reason)
        size = sum(array.nbytes for array in content.replay.values())
        if content.replay and not self._replay_keeping.admit(size, time.monotonic()):
            _log.info("this checkpoint leaves out the replay buffer of %.3g GB", size / 1e9)
            return replace(content, replay={})
        return content

    def _capture_for_evaluation(self) -> Content:
        """Copies the model without its optimiser, and warns if the user's code has been edited."""
        if edited := self._record.edited_files():
            text = (
                "%s changed during this run: this evaluation imports the current version, while "
                "training continues with the earlier one"
            )
            _log.warning(text, ", ".join(edited))
        return self._capture(None, complete=False)

    def _capture(self, reason: EndReason | None, complete: bool = True) -> Content:
        """Copies the node's state for a checkpoint or an evaluation.

        Args:
            reason: Why training has ended, or None while it continues.
            complete: Whether to include optimiser, local state and replay buffer, for resuming.
        """
        self._wrapper_states = self._collector.pool.states()
        return content_of(
            self._record,
            self._built.parts,
            self._connection,
            self._report,
            self._progress,
            reason,
            self._wrapper_states,
            self._callbacks.state,
            complete=complete,
        )

    # ---- the end ---------------------------------------------------------------------------------

    def finish(self, reason: EndReason) -> None:
        """Writes the last metrics and the checkpoint, and waits for the last evaluation."""
        progress = self._progress
        ending = self._ending
        # The last row shows the speed of training, without the final averaging.
        if ended_at := self._trained_until:
            self._log_row(
                self._report.row(ended_at, env_steps=progress.env_steps, updates=progress.updates)
            )
        self._collector.release_episodes()
        for episode in self._report.ended:
            self._call_back(self._callbacks.call, "on_episode", episode)
        self._call_back(self._callbacks.keep_state)
        # Before its first update, a node has nothing to save, and a resumed one doesn't know its
        # run yet.
        checkpoint = self._saver.finish(reason) if progress.updates else self._saver.last
        if progress.updates and not self._saver.failed:
            self._call_back(self._callbacks.call, "on_checkpoint", checkpoint)
        self._call_back(self._callbacks.call, "on_run_end", reason.value)
        self._built.monitor.finished()
        has_finished = reason in FINISH_REASONS and ending.exit_code in FINISHED_CODES
        if self._attendance is None:
            ending.stop_file = self._directory.path / STOP_REQUEST
        elif has_finished and not self._saver.failed:
            self._attendance.finish()
        if has_finished:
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
        if self._saver.failed and ending.exit_code in (*FINISHED_CODES, ExitCode.MEMORY):
            # Without the checkpoint, a script must not take the run for complete.
            ending.exit_code = int(ExitCode.UNEXPECTED)
        self._directory.record(reason=reason, checkpoint=checkpoint)
        unmet = [host for host in self._hosts if host.rank in self._connection.view.unmet]
        self._console.summary(
            self._built.host.name,
            reason,
            checkpoint,
            labels_of(unmet),
            meets=self._hosts.is_meeting,
        )

    def _call_back(self, call: Callable[..., None], *arguments: object) -> None:
        """Runs the user's callbacks at the end of training, through ``call(*arguments)``.

        It does nothing if training has never started. An ``Error`` is logged and changes the exit
        status. It isn't raised, so that the last checkpoint is still written.
        """
        try:
            if self._callbacks.started:
                call(*arguments)
        except Error as error:
            log_error(error)
            self._ending.exit_code = self._ending.exit_code or error.exit_code


def _gossip_settings(built: Built) -> GossipSettings:
    """Returns the ``[gossip]`` settings, with a longer wait at the start if only peers can resume.

    If this node started a new run while their simulators start, they could not join it.
    """
    gossip = built.config.gossip
    if built.attendance is not None:  # This node can resume any node's checkpoint.
        return gossip
    if built.earlier or not any(map(checkpoint_paths, built.run.glob("nodes/*/checkpoints"))):
        return gossip
    limit_s = gossip.start_timeout_s + built.config.environment.start_limit_s
    return gossip.model_copy(update={"start_timeout_s": limit_s})


def _terminate(listener: int) -> None:
    """Sends SIGTERM to this process, and keeps the socket ``listener`` open until it has ended.

    ``listener`` is a file descriptor. ``zpala stop`` takes the closed port as the sign of the end.
    """
    os.dup(listener)
    os.kill(os.getpid(), signal.SIGTERM)
