"""Runs one node: builds its parts, starts them, trains, and stops them in reverse order.

The process's main thread becomes the learner. The first exception of any thread decides the exit
status. The learner's state is saved in every case.
"""

import logging
import os
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import replace
from functools import partial

from torch import Tensor

from zpala.averaging.connection import GossipConnection
from zpala.averaging.transport_threads import ProcessHooks
from zpala.config.sections import Config
from zpala.environments.adapters.instance_identity import BLOCK, numbered_instances
from zpala.environments.stepping.pool import EnvironmentPool, PoolOptions
from zpala.errors import FINISHED_CODES, EnvironmentFailed, Error, ExitCode, Interrupted
from zpala.gossip.events import END_MISSED
from zpala.gossip.messages import FINISH_REASONS, EndReason
from zpala.gossip.plausibility import describe
from zpala.gossip.protocol_arguments import ClusterSpec, StopConditions
from zpala.gossip.settings import GossipSettings
from zpala.node.loop.learner import Learner
from zpala.node.loop.node_count_scaling import batch_grows
from zpala.node.loop.peer_link import NodeGossipLink
from zpala.node.reporting.console import Console
from zpala.node.reporting.episode_length_check import EpisodeLengthCheck
from zpala.node.reporting.evaluation import Evaluator, describe_best
from zpala.node.reporting.metrics import BenchmarkTotals, MetricsAggregator
from zpala.node.reporting.metrics_writer import MetricsWriter
from zpala.node.setup.build import build_collector, build_updates, config_fingerprint, overlaps
from zpala.node.setup.experience_log import (
    import_earlier_runs,
    new_log_id,
    open_log,
    read_earlier_steps,
    restore_steps,
)
from zpala.node.setup.node_setup import InitialPeers, NodeSetup
from zpala.node.setup.rendezvous_client import ThreadedRendezvousClient
from zpala.node.setup.sharing_strategy import why_no_log
from zpala.node.signals_and_exit import ShutdownHandler, exit_code_of, log_error
from zpala.node.state.averaged_model import TrainingStateAdapter
from zpala.node.state.env_wrapper_states import EnvWrapperStates
from zpala.node.state.replay_checkpoints import ReplayCheckpointer
from zpala.node.state.restore import (
    all_checkpoints,
    furthest_checkpoint,
    restore,
)
from zpala.node.state.saver import CheckpointSaver, content_of
from zpala.node.state.state_registry import SavedGossipState, training_state
from zpala.node.state.training_state import LoadScope
from zpala.results.transition_table import units_of
from zpala.rl.learning.algorithm import reseed
from zpala.rl.models.normalizer import STATISTICS
from zpala.rl.seeding import environment_seeds, seed_process
from zpala.runs.absent_nodes import best_elsewhere
from zpala.runs.checkpoints import CheckpointContent, CheckpointFolder
from zpala.runs.code_trust import note_as_trusted
from zpala.runs.directory import STOP_REQUEST, ResumeMode, create_node_directory
from zpala.runs.log_file import FOLLOWED_VARIABLE
from zpala.runs.manifest import add_revision, continuing_run, newest_manifest
from zpala.runs.metrics_log import MetricsLog
from zpala.runs.wandb_upload import WandbUpload
from zpala.system.command_start import command_started_at
from zpala.system.cuda_libraries import loading_libraries
from zpala.system.logging_setup import DETAIL, restore_loggers
from zpala.system.signals import SAME_SIGNAL_S
from zpala.system.threads import ThreadErrorCollector
from zpala.system.wait_notices import waiting_for

_log = logging.getLogger(__name__)


class StopTraining(Exception):
    """Raised by the ``watch`` hook of ``run_node`` to end training at once, with exit status 0."""


def run_node(
    config: Config,
    peers: InitialPeers,
    resume: ResumeMode = ResumeMode.NEVER,
    watch: Callable[[BenchmarkTotals], None] | None = None,
) -> int:
    """Runs one node to the end of the run, and returns its exit status.

    Every error is logged, except ``RunDirectoryError``, which is raised.

    ``watch`` is a hook for benchmarks: it gets the ``BenchmarkTotals`` (steps, updates and times) before every wait for
    the environments, and may raise ``StopTraining``. With ``watch``, the node prints nothing on stdout, and writes no
    final checkpoint.
    """
    with (
        Console(followed=FOLLOWED_VARIABLE in os.environ, quiet=watch is not None) as console,
        ShutdownHandler() as shutdown,
        ExitStack() as stack,
    ):
        shutdown.preparing = True
        if (rendezvous_client := peers.rendezvous_client) is not None:
            rendezvous_client.end = shutdown.stop
            stack.callback(lambda: rendezvous_client.close(shutdown.exit_code))
            stack.push(shutdown.record_error)
        node = Node(NodeSetup(config, peers, resume, shutdown, stack), console, shutdown, stack)
        node.report.watch = watch
        reason = node.train()
        if watch is None:
            node.finish(reason)
    return shutdown.exit_code


class Node:
    """One training process of a run, with its environments, peers, checkpoints and evaluations.

    The constructor restores any checkpoint and starts the environments. Call ``train``, then
    ``finish``. Closing ``stack`` stops everything that the node has started.
    """

    def __init__(self, setup: NodeSetup, console: Console, shutdown: ShutdownHandler, stack: ExitStack) -> None:
        self._setup = setup
        self._config = setup.config
        self._name = setup.host.name
        self._hosts = setup.peers.hosts
        self._callbacks = setup.callbacks
        self._rendezvous_client = setup.peers.rendezvous_client
        self._console = console
        self._shutdown = shutdown
        self._supervisor = ThreadErrorCollector()
        self._simulators = EnvWrapperStates(is_new=setup.earlier is None)
        self._run_id = b""

        self._open_files(stack)
        self._open_log(stack)
        self._load_state()
        self._start_collecting()
        if self._rendezvous_client is not None:  # The run may have advanced while the environments started.
            self._continue_rendezvous(self._rendezvous_client)
        self._build_loop()
        self._prepare_results(stack)

    def _open_files(self, stack: ExitStack) -> None:
        setup = self._setup
        shutdown = self._shutdown
        self._directory = directory = create_node_directory(
            setup.run,
            self._name,
            config_toml=setup.requested.to_toml(),
            hosts_text=setup.peers.text,
            resume=setup.resume is not ResumeMode.NEVER,
        )
        # Without a checkpoint, only its directory shows that a node has started before.
        continues = setup.earlier is not None or setup.origin is not None
        self._has_started_before = continues or newest_manifest(directory.path) is not None
        shutdown.preparing = False
        self._obey_stop_file()
        stack.callback(lambda: directory.finish(shutdown.exit_code))
        self._console.log_to(directory.log_path)
        self._metrics = MetricsLog(
            directory.path,
            tensorboard=True,
            hyperparameters=self._config.to_toml(),
            env_steps=0 if setup.earlier is None else setup.earlier.summary.cluster_env_steps,
        )
        stack.callback(self._metrics.close)
        setup.log(is_first_start=not self._has_started_before)

        # The stack runs these steps in reverse order when the node ends.
        stack.callback(shutdown.end_within)
        # The environments and the upload have their own timeouts, so they close before the exit timer starts.
        stack.callback(self._stop_environments)
        if self._config.run.wandb is not None:
            stack.callback(WandbUpload(directory.path, self._config.run.wandb).close)
        stack.push(shutdown.record_error)
        stack.callback(setup.algorithm.executor.close)

    def _open_log(self, stack: ExitStack) -> None:
        """Chooses how the nodes share transitions, and opens the experience log, which stores the transitions."""
        setup = self._setup
        self._log = open_log(
            setup.run_config,
            setup.spec,
            setup.algorithm,
            slots=setup.spec.num_slots(self._config.environment.num_envs),
            rank=setup.claim.rank,
            hosts=len(self._hosts),
            node=self._directory.path,
            task=setup.manifest.task,
            units=units_of(setup.preflight.format),
        )
        self._directory.record(why_no_log=why_no_log(setup.run_config, setup.spec, setup.algorithm))
        if self._log.writer is not None:
            stack.callback(self._log.writer.close)
        import_earlier_runs(self._log, setup.imported)
        self._strategy = self._log.strategy
        self._progress = self._strategy.progress

    def _load_state(self) -> None:
        """Assembles the training state, and loads this node's checkpoint or the weights of ``run.init_from``."""
        setup = self._setup
        run = self._config.run
        measures = [target.measure for target in run.targets]
        self.report = MetricsAggregator(
            self._progress, setup.spec.frame_skip, run.log_interval_s, time.monotonic(), measures
        )
        self._run = SavedGossipState(self._progress, self._callbacks)
        self._state = training_state(
            setup.algorithm, self._strategy, self.report, self._callbacks, self._simulators, self._run
        )
        self._replay = ReplayCheckpointer(setup.algorithm, self._directory.path)
        if setup.earlier is not None:
            restore(setup.earlier, LoadScope.NODE, self._state, self._config, setup.manifest)
            self._replay.load(setup.earlier.path, setup.manifest.task)
            if setup.earlier.summary.task != setup.manifest.task:
                self.report.forget_episodes()
        elif setup.origin is not None:
            restore(setup.origin, LoadScope.RUN_FILES, self._state, self._config, setup.manifest)
        elif setup.initial is not None:
            self._state.load(setup.initial)
            _log.info("starting with the weights of %s", run.init_from, extra=DETAIL)
        note_as_trusted(setup.manifest)
        self._manifest = add_revision(self._directory.path, continuing_run(setup.run, setup.manifest))

    def _start_collecting(self) -> None:
        """Starts the environments, and centres a new model's observation normaliser on their first observations."""
        setup = self._setup
        algorithm = setup.algorithm
        self._updates = build_updates(self._config, algorithm, self.report, self._directory.faults_path)
        self._collector = build_collector(self._config, self._updates, self._log, len(self._hosts))
        observations = self._start_environments()
        loaded = () if setup.initial is None else setup.initial.parameters
        if setup.earlier is None and not any(name.startswith(STATISTICS) for name in loaded):
            algorithm.network.inputs.start(observations.to(algorithm.device))

    def _continue_rendezvous(self, rendezvous_client: ThreadedRendezvousClient) -> None:
        """Loads the run's most advanced checkpoint, whichever node wrote it, in case this node finds no live peer.

        It also takes the run id and the host list from the rendezvous.
        """
        setup = self._setup
        rendezvous_client.await_checkpoints(self._check)
        if (furthest := furthest_checkpoint(setup.run, setup.earlier)) is not None:
            restore(furthest, LoadScope.RUN_FILES, self._state, self._config, setup.manifest)
            self._skip_to(furthest.summary.cluster_env_steps)
            self._pool.set_args(self._callbacks.arguments)
        self._run.rename(rendezvous_client.run_id)
        self._hosts = rendezvous_client.hosts()

    def _skip_to(self, cluster_env_steps: int) -> None:
        """Discards the recent episode statistics if a far older or newer model has replaced the resumed one.

        The new model comes from another node, and ``cluster_env_steps`` is the run's env_steps count at that model.
        """
        if (earlier := self._setup.earlier) is not None:
            self.report.skip(cluster_env_steps - earlier.summary.cluster_env_steps)

    def _build_loop(self) -> None:
        self._gossip = _gossip_settings(self._setup)
        self._resumed_time = self._progress.time
        self._connection = self._run.connection = self._build_connection()
        self._callbacks.connect(self._connection, lambda args: self._pool.set_args(args))
        self._link = NodeGossipLink(self._connection, self._log, self._updates)
        self._learner = Learner(self._link, self._collector, self._updates, self._report_work)

    def _prepare_results(self, stack: ExitStack) -> None:
        """Creates the checkpoint saver, the evaluator and the metrics writer."""
        setup = self._setup
        run = self._config.run
        folder = CheckpointFolder(self._directory.checkpoints_path, self._name, run.checkpoint_limit)
        folder.prepare()
        # The last checkpoint that the callbacks were told about.
        self._announced = None if setup.earlier is None else setup.earlier.path
        self._saver = CheckpointSaver(run, folder, self._capture, self._replay, self._announced)
        self._evaluations = Evaluator(
            setup.requested.with_workers(setup.preflight.workers),  # Evaluations don't depend on the cores.
            self._manifest,
            self._directory,
            setup.claim.rank,
            folder,
            self._capture_for_evaluation,
        )
        stack.callback(self._evaluations.stop)
        self._rows = MetricsWriter(
            name=self._name,
            hosts=len(self._hosts),
            report=self.report,
            connection=self._connection,
            log=self._log,
            pool=lambda: self._pool,
            episode_length_check=EpisodeLengthCheck(self._progress, setup.preflight.time_limit),
            evaluations=self._evaluations,
            callbacks=self._callbacks,
            metrics=self._metrics,
            console=self._console,
        )

    def _build_connection(self) -> GossipConnection:
        """Creates, but doesn't open, the connection that averages the model with the peers."""
        setup = self._setup
        config = self._config
        model = TrainingStateAdapter(self._state)
        hosts = self._hosts
        topology = setup.topology if self._rendezvous_client is None else self._rendezvous_client.topology(hosts)
        targets = [target.measure.merit(target.value) for target in config.run.targets]
        terminate = partial(_terminate, setup.claim.listener.fileno())
        return GossipConnection(
            setup.claim,
            ClusterSpec(
                hosts,
                topology,
                self._gossip,
                config_fingerprint(
                    config, setup.spec, setup.algorithm.network, model.schema, hosts, topology, self._strategy
                ),
                setup.manifest.versions,
                config.environment.start_limit_s,
                self._log.store if self._strategy.SHARES_STEPS else None,
                paced_by_updates=batch_grows(config),
            ),
            StopConditions(config.run.budget, targets, command_started_at()),
            replace(self._run.history, starts_anew=setup.starts_anew, time=self._resumed_time),
            model,
            ProcessHooks(self._supervisor, self._setup.interrupted, terminate),
            hosts_file=setup.peers.file,
        )

    # ---- stopping --------------------------------------------------------------------------------

    def _check(self) -> None:
        """Raises the ``Error`` of any failed thread, or ``Interrupted`` if the node has to stop."""
        self._supervisor.raise_if_failed()
        if self._setup.interrupted():
            raise Interrupted

    def _obey_stop_file(self) -> None:
        """Starts watching for the stop file, which ``zpala stop`` writes if the node's port doesn't answer.

        With a rendezvous, ``ThreadedRendezvousClient`` watches for stop requests instead.
        """
        if self._rendezvous_client is None:
            self._shutdown.stop_file = self._directory.path / STOP_REQUEST

    # ---- environments ----------------------------------------------------------------------------

    def _start_environments(self) -> Tensor:
        """Starts a new environment pool, with seeds that no earlier pool had, and returns its first observations."""
        setup = self._setup
        settings = self._config.environment
        rank = setup.claim.rank
        start = self._strategy.log.number if self._has_started_before else 0
        if start:  # An environment may ignore its seed.
            reseed(setup.algorithm, start)
        seeds = environment_seeds(self._config.run.seed, rank, settings.num_envs, start)
        seed_process(seeds[0])
        options = PoolOptions(
            actors=setup.plan.groups,
            threads=setup.plan.threads,
            format=setup.preflight.format,
            kept=setup.preflight.take_kept(),
            states=self._simulators.state(),
            deterministic=self._config.run.deterministic,
            has_worked=lambda: setup.earlier is not None or setup.peers_have_stepped(),
            has_finished=self.report.has_whole_episode,
            check=self._check,
        )
        instances = numbered_instances(BLOCK * rank, len(seeds), self._directory.instances_path)
        self._pool = self._simulators.pool = EnvironmentPool(settings, instances, seeds, options)
        with loading_libraries(setup.device) if setup.spec.atari else nullcontext():
            self._pool.start(self._callbacks.arguments)
        restore_loggers()  # Many environments start in their first reset, and configure logging.
        return self._collector.attach(self._pool)

    def _restart_environments(self) -> None:
        """Restarts the environments with new seeds and a new experience log, before their first step."""
        if not self._pool.close():
            raise EnvironmentFailed("an environment did not stop for its restart")
        self._strategy.log = new_log_id(self._setup.claim.rank)
        self._start_environments()

    def _stop_environments(self) -> None:
        """Closes the environment pool. If one of its threads hangs, the process will later end with ``os._exit``."""
        if self._simulators.pool is not None and not self._pool.close():
            _log.warning("a simulator is still in a call; the process ends anyway")
            self._shutdown.abandoned = True

    # ---- training --------------------------------------------------------------------------------

    def train(self) -> EndReason:
        """Trains to the end of the run, sets the exit status, and returns why training ended."""
        shutdown = self._shutdown
        connection = self._connection
        rendezvous_client = self._rendezvous_client
        reason: EndReason | None = None
        failure: Exception | None = None
        try:
            with waiting_for("the log of experience to be read"):  # The proxy then needn't fetch them from peers.
                read_earlier_steps(self._log, self._config, self._directory.path, self._setup.manifest.task)
            with connection, ExitStack() as stack:
                if rendezvous_client is not None:
                    rendezvous_client.connect(connection.proxy)
                    stack.callback(rendezvous_client.connect, None)
                if self._join():
                    stack.callback(self._judge_last_update)
                    # A finished run makes no update when it resumes, but its comparison with the controller may be due.
                    self._evaluations.updated(self._progress.cluster_env_steps, connection.view.lowest_rank)
                    reason = self._learner.train(self._after_update, self._after_averaging)
                    if rendezvous_client is not None:
                        rendezvous_client.ignore_finish()
                    self._link.drain(reason)
                else:
                    reason = EndReason(connection.view.finish_reason)
        except StopTraining:
            reason = EndReason.STOP
        except Interrupted:
            pass
        except Exception as error:  # It may come from any thread. ``finish`` still saves the state.
            if not (isinstance(error, EnvironmentFailed) and shutdown.wait_for_signal(SAME_SIGNAL_S)):
                failure = error
        restore_loggers()
        missed = bool(self._config.run.targets) and reason is EndReason.BUDGET
        if missed and connection.drained != END_MISSED:
            self.report.check_targets()
        if failure is not None:
            log_error(failure)
            shutdown.exit_code = exit_code_of(failure)
            return EndReason.FAILURE
        # A finished run doesn't exit with SIGTERM's status, or a batch system would restart it.
        if reason and shutdown.signal != signal.SIGINT:
            shutdown.exit_code = int(ExitCode.TARGET_MISSED if missed else ExitCode.FINISHED)
        else:
            shutdown.exit_code = shutdown.early_status
        if reason:
            return reason
        _log.log(shutdown.level, "%s: %s; stopping", self._name, shutdown.cause)
        return EndReason.SIGNAL if shutdown.signal else EndReason.MEMORY

    def _judge_last_update(self) -> None:
        """Gets the verdict that decides about the final checkpoint, also after a signal or a failure."""
        with suppress(Exception):  # An error, such as a lost GPU, must not hide why training has ended.
            self._link.may_save()

    def _join(self) -> bool:
        """Waits for the other nodes to start the run, or loads a peer's training state if they already train.

        It returns False if their run has ended before that.
        """
        setup = self._setup
        connection = self._connection
        self._shutdown.stop_file = None  # The port answers now, and a shared disk may be slow.
        self._directory.record(answers=True)
        if len(self._hosts.present or self._hosts) > 1 and self._gossip.wait_for != 1:
            _log.info("%s: waiting for the other nodes, at most %g s", self._name, self._gossip.start_timeout_s)
        with waiting_for("the other nodes"):
            has_joined = connection.join()
        if not has_joined:
            _log.warning("%s: the run ended before this node had copied its model, so it doesn't train", self._name)
            return False
        if not self._has_started_before and connection.run_counts is not None and connection.run_counts.has_predecessor:
            self._has_started_before = True
            _log.info("%s has trained in this run with another directory: its simulators get new seeds", self._name)
            self._restart_environments()
        self._strategy.join(self._link)
        restore_steps(self._log, setup.algorithm)
        self._strategy.count(connection.view)
        self._simulators.is_new = False
        setup.probe.working()
        if connection.state_loads:
            self._skip_to(self._progress.cluster_env_steps)
            if setup.initial is not None and connection.version > self._run.history.version:
                text = "the run has begun earlier, so its parameters replace those of %s, which only its start can use"
                # With a rendezvous, most nodes join late.
                _log.log(
                    logging.WARNING if self._rendezvous_client is None else logging.INFO,
                    text,
                    self._config.run.init_from,
                )
        self.report.start(time.monotonic())
        self._callbacks.start(self._progress.fraction)
        return True

    def _after_update(self) -> bool:
        """Runs the callbacks, and returns whether one of them ends the run."""
        self._callbacks.updated(self.report.take_episodes(), self._progress.fraction)
        self._setup.algorithm.executor.updated(time.monotonic())
        self._check_learning()
        # The writer thread may have finished a checkpoint since the last update.
        if self._saver.last != self._announced:
            self._announced = self._saver.last
            self._callbacks.call("on_checkpoint", self._announced)
        return self._callbacks.stopped

    def _check_learning(self) -> None:
        check = self.report.learning_check
        view = self._connection.view
        if view.return_count:  # Perhaps only a peer has found a reward.
            check.see_return(view.return_mean)
        check.warn_if_due(is_lowest_rank=view.lowest_rank == self._setup.claim.rank)

    def _after_averaging(self) -> None:
        """Starts the evaluation and the checkpoint that are due."""
        view = self._connection.view
        self._evaluations.judged(view.verdict, has_unusual_rewards=view.has_unusual_rewards)
        self._evaluations.updated(self._progress.cluster_env_steps, view.lowest_rank)
        # A row of metrics has room for one evaluation, so results would queue up if rows were less frequent.
        if self._evaluations.has_result:
            self.report.request_row()
        if self._evaluations.out_of_patience:
            self._connection.end_run(EndReason.PATIENCE)
        if self._saver.due() and self._link.may_save():
            self._callbacks.keep_state()
            self._saver.save()

    def _report_work(self) -> None:
        """Logs a row of metrics if one is due, and reports progress to the rendezvous and the liveness probe."""
        self._rows.write_if_due()
        if self._rendezvous_client is not None:
            self._rendezvous_client.env_steps = self._progress.env_steps + self._progress.open_env_steps
            self._rendezvous_client.cluster_env_steps = self._progress.cluster_env_steps + self._log.saved_new_steps
        self._setup.probe.working()
        run = self._connection.run_counts
        if run is not None and run.run_id != self._run_id:  # ``zpala stop RUN`` needs the run's id.
            self._run_id = run.run_id
            self._directory.record(run=run.run_id.hex())

    def _capture(self, reason: EndReason | None, complete: bool = True) -> CheckpointContent:
        facts = {"finish_reason": reason or "running", "drained": self._connection.drained or ""}
        facts["verdict"] = self._connection.view.verdict.state.value
        device = self._setup.device.type
        overlap = overlaps(self._config, has_gpu=device == "cuda")
        plan = {"num_envs": self._config.environment.num_envs, "overlap": overlap, "device": device}
        return content_of(self._state, self._progress, self._manifest, complete=complete, plan=plan, **facts)

    def _capture_for_evaluation(self) -> CheckpointContent:
        """Copies the model without its optimiser, and warns if the user's code has been edited."""
        if edited := self._manifest.edited_files():
            text = (
                "%s changed during this run: this evaluation imports the current version, while "
                "training continues with the earlier one"
            )
            _log.warning(text, ", ".join(edited))
        return self._capture(None, complete=False)

    # ---- the end ---------------------------------------------------------------------------------

    def finish(self, reason: EndReason) -> None:
        """Writes the last metrics and the checkpoint, and waits for the last evaluation."""
        shutdown = self._shutdown
        saver = self._saver
        self._strategy.count(self._connection.view)
        self._rows.write_last()
        self._collector.release_episodes()
        for episode in self.report.take_episodes():
            self._call_back(self._callbacks.call, "on_episode", episode)
        self._call_back(self._callbacks.keep_state)
        # Before its first update, a node has nothing to save, unless its log has transitions for that update, or it has
        # loaded a peer's state.
        has_progress = self._progress.updates or self._progress.env_steps or self._log.saved_new_steps
        # A resumed node that has missed the end still has its old model, which must not count as the run's final one.
        has_missed_end = self._connection.drained == END_MISSED
        verdict = self._connection.view.verdict
        self._evaluations.judged(verdict, has_unusual_rewards=self._connection.view.has_unusual_rewards)
        if (has_progress or self._has_run_out_of_time()) and not has_missed_end:
            saver.finish(reason, is_suspected=verdict.is_faulty)
            if not saver.failed and not verdict.is_faulty:
                self._call_back(self._callbacks.call, "on_checkpoint", saver.last)
        if reason is EndReason.BUDGET and not (self._progress.cluster_env_steps or has_missed_end):
            _log.warning("the time ran out before the first update, so the agent is untrained. Increase --time")
        self._collector.log_last_steps()
        self._call_back(self._callbacks.call, "on_run_end", reason.value)
        self._setup.probe.finished()
        self._obey_stop_file()
        if reason in FINISH_REASONS and shutdown.exit_code in FINISHED_CODES and not has_missed_end:
            if self._rendezvous_client is not None and not saver.failed and not verdict.is_faulty:
                self._rendezvous_client.finish()
            self._evaluations.finish(self._progress.cluster_env_steps, self._setup.interrupted)
            self._rows.write_last_evaluations()
        if saver.failed and shutdown.exit_code in FINISHED_CODES:
            # Without the checkpoint, a script must not treat the run as complete.
            shutdown.exit_code = int(ExitCode.UNEXPECTED)
        evidence = describe(self._name, verdict)
        self._directory.record(reason=reason, checkpoint=saver.last, verdict=verdict.state, evidence=evidence)
        if not verdict.is_faulty:
            self._console.result(self._name, self._evaluations.describe_result(), self._rows.newest)
        self._console.best_elsewhere(self._name, best_elsewhere(list(self._directory.path.parent.glob("*/"))))
        self._console.summary(self._name, reason, saver.last, shutdown.exit_code)
        if self._callbacks.started:
            self._console.verdicts(self._name, self._connection.protocol.hosts, self._connection.view)
            self._console.absent_peers(self._name, self._connection.view)
        if saver.last is None:
            return
        if reason not in FINISH_REASONS:
            self._console.how_to_resume(self._directory.path.parent.parent, has_rendezvous=self._hosts.is_rendezvous)
        elif shutdown.exit_code in FINISHED_CODES and not has_missed_end and not verdict.is_faulty:
            has_best = bool(describe_best(self._directory.path.parent.parent, self._config.run))
            self._console.next_commands(self._config, self._setup.run, shutdown.exit_code, has_best=has_best)

    def _has_run_out_of_time(self) -> bool:
        """Returns whether this process has used the last seconds of a trained run, even if no update fit into them."""
        progress = self._progress
        had_time_left = progress.budget.time_left_s(self._resumed_time) > 0
        return had_time_left and not progress.budget.time_left_s(progress.time) and progress.cluster_env_steps > 0

    def _call_back(self, call: Callable[..., None], *arguments: object) -> None:
        """Runs the user's callbacks at the end of training, unless training never started.

        An ``Error`` only changes the exit status, so that the last checkpoint is still written.
        """
        try:
            if self._callbacks.started:
                call(*arguments)
        except Error as error:
            log_error(error)
            self._shutdown.exit_code = self._shutdown.exit_code or error.exit_code


def _gossip_settings(setup: NodeSetup) -> GossipSettings:
    """Returns the ``[gossip]`` settings, with a longer start timeout if only other nodes have checkpoints.

    If this node started a new run while their environments are starting, those nodes could not join it. With a
    rendezvous, the timeout stays, because this node can resume from any node's checkpoint.
    """
    gossip = setup.config.gossip
    if setup.peers.rendezvous_client is not None or setup.earlier or not all_checkpoints(setup.run):
        return gossip
    limit_s = gossip.start_timeout_s + setup.config.environment.start_limit_s
    return gossip.model_copy(update={"start_timeout_s": limit_s})


def _terminate(listener: int) -> None:
    """Sends SIGTERM to this process, and keeps the descriptor ``listener`` open until the process exits.

    ``zpala stop`` concludes from the closed port that the node has exited.
    """
    os.dup(listener)
    os.kill(os.getpid(), signal.SIGTERM)
