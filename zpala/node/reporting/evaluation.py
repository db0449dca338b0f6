"""Evaluates the model during training.

``evaluate_runs`` plays whole episodes with a copy of the model, in a process with low priority. The
learner copies its model and continues. A thread writes the copy, waits for the process and keeps
the best model. A failed evaluation logs a warning, and never ends the run.

The user's hand-written controller, if there is one, plays the same episodes once, before the first evaluation. If the
agent is a residual policy, the controller is the first candidate for the best model. At the end of the run, the
controller and any better model play new episodes for a final comparison (the *verdict*).
"""

import json
import logging
import math
import os
import shlex
import shutil
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from zpala.config.budgets import doubled_budget
from zpala.config.sections import Config, RunConfig
from zpala.environments.adapters.instance_identity import BLOCK, EVALUATION_MAX, TRAINING_MAX, numbered_instances
from zpala.errors import RunDirectoryError
from zpala.gossip.budget import Budget
from zpala.gossip.messages import Verdict
from zpala.gossip.plausibility import DISTANCE
from zpala.node.reporting.evaluation_history import EvaluationHistory
from zpala.node.reporting.metrics import Row
from zpala.results.controller_comparison import Comparison
from zpala.results.evaluate import CONTROLLER, Evaluation, EvaluationOptions, PlayedEpisodes, Players, evaluate_runs
from zpala.runs.absent_nodes import Evaluators
from zpala.runs.checkpoints import (
    EVALUATION,
    CheckpointContent,
    CheckpointFolder,
    best_checkpoint,
    cluster_env_steps_of,
    evaluated_score,
    newest_state,
)
from zpala.runs.directory import EVALUATION_LOG, NodeDirectory, write_atomically
from zpala.runs.manifest import Manifest, digest, newest_manifest
from zpala.runs.metrics_log import (
    CONTROLLER_METRICS,
    EVAL,
    EVAL_CRASHED,
    EVAL_ENV_STEPS,
    EVAL_RETURN,
    format_evaluation,
)
from zpala.runs.model_ranking import best_of, is_measured
from zpala.system.child_process import START_LIMIT_S, ChildProcess, MemoryRole, StartMethod, start_fork_server
from zpala.system.output_rate_limit import limit_output
from zpala.system.threads import POLL_INTERVAL_S
from zpala.system.wait_notices import WaitNotices

# This niceness gives the evaluation a quarter of a core that training uses, too. With less, loading
# PyTorch alone would take minutes.
NICE = 5
HEARTBEAT_S = 0.5  # The child sends its progress, which is its heartbeat, at most once in this interval.
STOP_S = 2.0
WAITING_MAX = 5  # limit of the queue of evaluations that the controller's evaluation has delayed
# No user gives this seed to ``zpala eval``. That matters, because the best model scores too high on
# the episodes by which it was chosen.
SEED = 2**32 - 1
VERDICT_SEED = SEED - 1
BASELINE_FILE = "controller.json"  # These files are in a node's directory.
VERDICT_FILE = "verdict.json"
BEST_AGENT = "the best agent, on new episodes,"
KEEP_CONTROLLER = (
    "keep your controller: no evaluation has beaten its {} (mean of {} episodes), so the model best makes no correction"
)

# The child sends its episodes and env_steps so far, and at the end its result or an error's text.
Message = tuple[int, int] | Evaluation | str

_log = logging.getLogger(__name__)


class _DiscardedError(Exception):
    """An evaluation has ended while its node was unlike the others."""


class ControllerBaseline(BaseModel):
    """The evaluation metrics of the user's hand-written controller.

    They stay valid while ``key``, a checksum of the controller, the environment and the evaluation, is unchanged.
    """

    key: str
    row: dict[str, float]


class ControllerComparison(BaseModel):
    """The comparison of the best model, trained for ``env_steps``, with the user's hand-written controller."""

    key: str  # as in ``ControllerBaseline``
    env_steps: int
    comparison: Comparison


class Evaluator:
    """Evaluates copies of the model in a child process during training, and keeps the best one.

    Use it only in the main thread. The child process sends heartbeats while it waits for an environment, so an
    evaluation may take any time. All counts named ``env_steps`` are sums over all nodes.
    """

    def __init__(
        self,
        config: Config,
        manifest: Manifest,
        directory: NodeDirectory,
        rank: int,
        folder: CheckpointFolder,
        capture: Callable[[], CheckpointContent],
    ) -> None:
        self._run = run = config.run
        self._manifest = manifest
        self._nodes = directory.path.parent
        self._folder = folder
        self._capture = capture
        self._environment = settings = config.environment
        # An environment that needs worker processes may be large, or need a licence.
        default_envs = 1 if settings.worker_count else min(settings.num_envs, EVALUATION_MAX)
        self._instances = numbered_instances(
            BLOCK * rank + TRAINING_MAX, run.eval_envs or default_envs, directory.instances_path, evaluation=True
        )
        self._limit_s = settings.start_limit_s
        # The workers' fork server has already imported some of the libraries.
        self._start_method: StartMethod = start_fork_server() if settings.worker_count else "spawn"
        self._output = directory.path / EVALUATION_LOG
        self._progress = (0, 0)  # the episodes and env_steps of the running evaluation
        self._working_directory = Path.cwd()  # Environments may change it for a time.
        self._due_at: int | None = None  # the env_steps of the next evaluation, from the first call of ``updated`` on
        self._waiting: deque[tuple[int, CheckpointContent]] = deque()  # copies of the model, with their env_steps
        self._waiting_max = 1
        self._plays_baseline = False
        self._rank = rank
        self._lowest_rank = -1  # No node has this rank.
        self._evaluators = Evaluators.read(directory.path)
        self._warned_of_skipping = False
        self._thread: threading.Thread | None = None
        self._process: ChildProcess | None = None
        self._stopped = False
        self._results: deque[Row] = deque()
        self._history = EvaluationHistory()
        self._history_key = digest([manifest.evaluation_task, run.best_by])
        self._path = directory.path
        # The best model's manifest may name an earlier controller.
        self._overrides: dict[str, object] = {"environment.controller": settings.controller}
        self._overrides |= {f"environment.args.{name}": value for name, value in run.eval_args.items()}
        self._baseline_key = _baseline_key(manifest)
        self.baseline: Row = {}  # the controller's metrics, when they are known
        self._lacks_baseline = settings.controller is not None
        self._is_trusted = True
        self._is_discarded = False  # whether this node was suspected during the running evaluation
        self._repairs = 0

    @property
    def _is_lowest_rank(self) -> bool:
        return self._lowest_rank == self._rank and self._is_trusted

    def judged(self, verdict: Verdict, *, has_unusual_rewards: bool = False) -> None:
        """Takes the current ``verdict`` on this node. Call it before ``updated`` and ``finish``.

        A node that is unlike the others discards its unfinished evaluations. With unusual rewards, it only discards
        one that ends before a peer has seen similar rewards.
        """
        # A model that is outdated at the end of the run still gets its true score.
        is_plausible = verdict.is_trusted or verdict.magnitude == DISTANCE
        if verdict.repairs > self._repairs or not is_plausible:
            self._is_discarded = True
            self._waiting.clear()
        self._repairs = verdict.repairs
        self._is_trusted = is_plausible and not has_unusual_rewards

    def updated(self, env_steps: int, lowest_rank: int) -> None:
        """Starts an evaluation if one is due at ``env_steps`` and none is running.

        ``lowest_rank`` is the lowest rank of the plausible live nodes. Only that node evaluates.
        """
        first = lowest_rank == self._rank and self._is_trusted
        if self._run.eval_every and first and not self._is_lowest_rank and not self._running():
            self._continue_history(env_steps)
        self._lowest_rank = lowest_rank
        if self._lacks_baseline and first and not self._running():
            self._lacks_baseline = False
            self.baseline = self._stored_baseline()
            if not self.baseline and (content := self._copy_model()):
                self._plays_baseline = True
                uncorrected = _uncorrected(content, self._manifest)
                self._start_with(uncorrected, self._play_baseline, "the controller's evaluation")
        self._plays_baseline &= self._running()
        if self.out_of_patience:
            return
        has_just_started = self._due_at is None
        if self._due_at is None:  # This repeats an evaluation that the end of the last process has interrupted.
            self._due_at = self._interval(min(env_steps, self._history.env_steps)).stop
        if self._run.eval_every and env_steps >= self._due_at:
            self._due_at = self._interval(env_steps).stop
            self._record_evaluator(has_missed=has_just_started)
            if first and (content := self._copy_model()):
                self._enqueue(env_steps, content)
        if self._waiting and self._is_trusted and not self._running():
            env_steps, content = self._waiting.popleft()
            name = f"the evaluation at {env_steps:,} env_steps"
            self._start_with(content, partial(self._evaluate, env_steps=env_steps), name)

    def _record_evaluator(self, *, has_missed: bool) -> None:
        """Stores which node makes the evaluation that is due, so that this node's directory can name it."""
        known = self._evaluators
        self._evaluators = Evaluators(
            ranks=known.ranks | {self._lowest_rank}, has_missed=known.has_missed or has_missed
        )
        if self._evaluators != known:
            self._evaluators.write(self._path)

    def _interval(self, env_steps: int) -> range:
        """Returns the range between two consecutive multiples of ``run.eval_every`` that contains ``env_steps``."""
        length = self._run.eval_every or 1
        start = env_steps // length * length
        return range(start, start + length)

    def _continue_history(self, env_steps: int) -> None:
        """Loads the run's newest evaluation history, which this node before a restart or another node has written."""
        self._history = self._history.newest(self._nodes).before(self._interval(env_steps).stop, self._history_key)
        if self.out_of_patience:
            _log.warning(
                "the run ends, because its last %d evaluations have found no better model. To continue it, "
                "increase run.eval_patience",
                len(self._history.without_improvement),
            )

    def _enqueue(self, env_steps: int, content: CheckpointContent) -> None:
        """Queues a model for evaluation. If the queue is full, the model replaces the newest one."""
        if self._plays_baseline:  # The controller's evaluation delays the others, so the queue grows for them.
            self._waiting_max = min(self._waiting_max + 1, WAITING_MAX)
        if len(self._waiting) == self._waiting_max:
            self._waiting.pop()
            if not self._warned_of_skipping:
                self._warned_of_skipping = True
                text = (
                    "evaluations take longer than %s env_steps, so some are skipped. Increase "
                    "--eval-every, or reduce run.eval_episodes"
                )
                _log.warning(text, f"{self._run.eval_every:,}")
        self._waiting.append((env_steps, content))

    def take_result(self) -> Row:
        """Removes and returns the metrics of the oldest finished evaluation, or an empty row."""
        return self._results.popleft() if self._results else {}

    @property
    def has_result(self) -> bool:
        return bool(self._results)

    @property
    def out_of_patience(self) -> bool:
        """Whether the last ``run.eval_patience`` evaluations have found no better model."""
        patience = self._run.eval_patience
        return self._is_trusted and patience is not None and len(self._history.without_improvement) >= patience

    def finish(self, env_steps: int, interrupted: Callable[[], bool]) -> None:
        """Waits for the running evaluation, runs a last one if it is due, and runs the final comparison.

        The final comparison is between the best model and the user's hand-written controller, if there is one.
        """
        while True:
            self._wait(interrupted, "the last evaluation")
            if interrupted():
                if self._run.eval_every and self._is_lowest_rank:
                    _log.warning("the last evaluation was interrupted, so the result may leave out the final model")
                return
            self.updated(env_steps, self._lowest_rank)
            if not self._running():
                break
        if self._environment.controller is None or not (self._run.eval_every and self._is_lowest_rank):
            return
        best = best_checkpoint(self._nodes.iterdir(), self._run.measure)
        if best and not _is_controller(best) and not _stored_verdict(self._nodes, best):
            name = "the comparison with the controller"
            self._start(partial(self._compare, best), name)
            self._wait(interrupted, name)

    def describe_result(self) -> str:
        """Returns the best model's result, or "" if there is none or another node evaluates."""
        return "\n".join(describe_best(self._nodes.parent, self._run)) if self._is_lowest_rank else ""

    def stop(self) -> None:
        """Ends a running evaluation without a result."""
        self._stopped = True
        if self._thread is not None and self._thread.is_alive():
            if self._process is not None:
                self._process.kill()
            self._thread.join(STOP_S)

    def _running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def _wait(self, interrupted: Callable[[], bool], name: str) -> None:
        notices = WaitNotices()
        began = time.monotonic()
        while self._thread is not None and self._running() and not interrupted():
            now = time.monotonic()
            if notices.is_due(now - began, now):
                episodes, steps = self._progress
                played = f"{episodes} of {self._run.eval_episodes} episodes, {steps:,} env_steps"
                notices.tell(f"{name} ({played}; its log is {self._output})", now)
            self._thread.join(POLL_INTERVAL_S)

    def _start(self, work: Callable[[], None], name: str) -> None:
        """Calls ``work`` in a thread. If it raises an exception, a warning says that ``name`` has failed."""

        def guarded() -> None:
            try:
                work()
            except _DiscardedError:
                _log.info("%s doesn't count, because this node was suspected or had unusual rewards meanwhile", name)
            except Exception as error:  # An evaluation never ends a run.
                if not self._stopped:
                    _log.warning("%s failed: %s. This doesn't affect training", name, error)

        self._is_discarded = False
        self._thread = threading.Thread(target=guarded, name="evaluation", daemon=True)
        self._thread.start()

    def _copy_model(self) -> CheckpointContent | None:
        try:
            return self._capture()
        except Exception as error:
            # An environment doesn't answer, or the GPU is lost. The learner will notice, too.
            _log.warning("can't copy the model for an evaluation (%r)", error)
            return None

    def _start_with(self, content: CheckpointContent, work: Callable[[Path], None], name: str) -> None:
        """Starts a thread that writes the model ``content`` to a temporary folder, and passes that to ``work``."""

        def write_and_work() -> None:
            path = self._folder.write_model(content)
            try:
                work(path)
            finally:
                shutil.rmtree(path, ignore_errors=True)

        self._start(write_and_work, name)

    def _stored_baseline(self) -> Row:
        """Returns the evaluation metrics of the user's hand-written controller if any node has stored them, or {}."""
        for file in self._nodes.glob(f"*/{BASELINE_FILE}"):
            with suppress(OSError, ValueError):
                if (baseline := ControllerBaseline.model_validate_json(file.read_bytes())).key == self._baseline_key:
                    return dict(baseline.row)
        return {}

    def _play_baseline(self, path: Path) -> None:
        score = self._score(path, "controller")
        if self._environment.is_corrected and self._run.eval_every:
            self._judge(path, score, EvaluationHistory())  # The controller's evaluation doesn't count for patience.
        row = _row(score)
        text = "the controller %s has the %s from %d episodes"
        _log.info(
            text,
            self._environment.controller_label,
            format_evaluation(row, self._run.measure.name),
            self._run.eval_episodes,
        )
        # With other arguments, the result says nothing about the episodes of training.
        prefix = CONTROLLER_METRICS + EVAL if self._run.eval_args else CONTROLLER_METRICS
        self.baseline = {prefix + name.removeprefix(EVAL): value for name, value in row.items()}
        self._results.append(self.baseline)
        write_atomically(
            self._path / BASELINE_FILE, ControllerBaseline(key=self._baseline_key, row=self.baseline).model_dump_json()
        )

    def _compare(self, best: Path) -> None:
        if comparison := self._run_process(best, "all").comparison:
            verdict = ControllerComparison(
                key=self._baseline_key, env_steps=cluster_env_steps_of(best), comparison=comparison
            )
            write_atomically(self._path / VERDICT_FILE, verdict.model_dump_json())

    def _evaluate(self, path: Path, env_steps: int) -> None:
        """Evaluates the model in ``path``, and keeps it if it is the best."""
        score = self._score(path, "agents")
        history = self._history.newest(self._nodes).before(self._interval(env_steps).start, self._history_key)
        history.count += 1
        history.env_steps = env_steps
        rank = self._judge(path, score, history)
        self._history = history
        row = _row(score)
        _log.info(
            "evaluation at %s env_steps: %s from %d episodes, %s",
            f"{env_steps:,}",
            format_evaluation(row, self._run.measure.name),
            self._run.eval_episodes,
            rank,
        )
        self._results.append({**row, EVAL_ENV_STEPS: env_steps})
        history.write(self._path)

    def _score(self, path: Path, players: Players) -> Mapping[str, Any]:
        """Evaluates the agent or the hand-written controller, and stores the result in the checkpoint ``path``."""
        evaluation = self._run_process(path, players)
        (path / EVALUATION).write_text(evaluation.json(), encoding="utf-8")
        return asdict(evaluation.scores[0])

    def _judge(self, path: Path, score: Mapping[str, Any], history: EvaluationHistory) -> str:
        """Keeps the model in ``path`` if it is the best one, updates ``history``, and returns a phrase for the log.

        If the environment or the hand-written controller has changed, the old best model is replaced without a
        comparison of their scores.
        """
        measure = self._run.measure
        if not is_measured(score["outcomes"], measure):
            _log.warning(
                "run.best_by: no episode of the evaluation had %s in info, so this model can't "
                "become the best one, and doesn't count for patience. The environment's metrics "
                "are: %s",
                measure.name,
                ", ".join(score["metrics"]) or "none",
            )
            return "not compared"
        # The best checkpoint may belong to another node, which evaluated before this one did.
        best = best_checkpoint(self._nodes.iterdir(), measure, like=path)
        best_score = evaluated_score(best) if best else None
        if best and best_score:
            outcomes = {best: best_score["outcomes"], path: score["outcomes"]}
            if best_of(outcomes, measure) == best:
                history.without_improvement = [*history.without_improvement, history.env_steps]
                # An agent that is still catching up with the controller must not run out of patience.
                if _is_controller(best) and best_of({**outcomes, best: history.runner_up}, measure) == path:
                    history.runner_up = score["outcomes"]
                    history.without_improvement = ()
                return f"the best has {format_evaluation(_row(best_score), measure.name)}"
        self._folder.keep_as_best(path)
        history.without_improvement = ()
        return "the best so far"

    def _run_process(self, path: Path, players: Players) -> Evaluation:
        """Evaluates the checkpoint ``path`` in a child process, or raises RuntimeError."""
        options = EvaluationOptions(
            self._run.eval_episodes, self._manifest.samples_actions, SEED, instances=self._instances, has_worked=True
        )
        if players == "all":  # A second episode shows whether the environment is deterministic.
            options = replace(options, episodes=max(2, options.episodes), seed=VERDICT_SEED)
        self._progress = (0, 0)
        self._output.unlink(missing_ok=True)
        with self._output.open("ab") as output:
            process = self._process = ChildProcess(
                _play,
                path,
                players,
                options,
                self._overrides,
                start_method=self._start_method,
                stdout=output.fileno(),
                stderr=output.fileno(),
                cwd=self._working_directory,
            )
        with process:
            limit_output(self._output, process.poll)
            with suppress(OSError):
                niceness = min(19, os.getpriority(os.PRIO_PROCESS, 0) + NICE)
                os.setpriority(os.PRIO_PROCESS, process.pid, niceness)
            limit_s = max(self._limit_s, START_LIMIT_S)  # The child first imports PyTorch.
            while isinstance(message := self._receive(process, limit_s), tuple):
                self._progress = message
                process.memory_role = MemoryRole.REPLACEABLE  # A leak here must not end the training.
                limit_s = self._limit_s
        if isinstance(message, str):
            raise RuntimeError(f"{message} (see {self._output})")
        if self._is_discarded or not self._is_trusted:
            self._lacks_baseline |= players == "controller"
            raise _DiscardedError
        if message.warning:
            _log.warning("evaluation: %s", message.warning)
        return message

    def _receive(self, process: ChildProcess, limit_s: float) -> Message:
        """Returns the child's next message, or an error text if the child has ended, timed out or been stopped."""
        # Counting polls instead of reading a clock excludes any time in which all processes were suspended.
        for _ in range(math.ceil(limit_s / POLL_INTERVAL_S)):
            if self._stopped:
                return "it was stopped"
            has_ended = process.poll() is not None
            with suppress(EOFError, OSError):
                if process.connection.poll(POLL_INTERVAL_S):
                    message: Message = process.connection.recv()
                    return message
                if not has_ended:
                    continue
            if process.kill_reason:
                return f"its process was killed, because {process.kill_reason}"
            return f"its process ended with exit status {process.wait(STOP_S)}"
        return f"its process sent no heartbeat for {limit_s:g} s"


def _play(
    node: Connection, path: Path, players: Players, options: EvaluationOptions, overrides: Mapping[str, object]
) -> None:
    """Runs in the child process: evaluates the checkpoint ``path``, and sends progress and result to ``node``."""
    sent_at = -math.inf

    def send_progress(played: PlayedEpisodes) -> None:
        nonlocal sent_at
        if time.monotonic() - sent_at >= HEARTBEAT_S:
            sent_at = time.monotonic()
            node.send((len(played.episodes), played.env_steps))

    try:
        watched = replace(options, watch=send_progress)
        evaluation = evaluate_runs([path], watched, players=players, overrides=overrides, trust=True)
    except Exception as error:
        traceback.print_exc()
        node.send(f"{type(error).__name__}: {error}")
    else:
        node.send(evaluation)


def _uncorrected(content: CheckpointContent, manifest: Manifest) -> CheckpointContent:
    """Returns a copy of a residual policy with a zero policy head and 0 env_steps.

    The copy adds no correction and samples no noise, so it acts like the user's hand-written controller.
    """
    model = {name: 0 * array if name.startswith("policy.") else array for name, array in content.model.items()}
    state = {**content.state, "cluster_env_steps": 0}
    return replace(content, model=model, state=state, manifest=manifest.with_sampling(False).to_toml())


def _has_sampled(checkpoint: Path) -> bool:
    """Returns whether the stored evaluation of ``checkpoint`` has sampled its actions."""
    try:
        return not json.loads((checkpoint / EVALUATION).read_bytes())["greedy"]
    except OSError, ValueError, LookupError:
        return False


def _is_controller(best: Path) -> bool:
    return (evaluated_score(best) or {}).get("node") == CONTROLLER and not cluster_env_steps_of(best)


def describe_best(run: Path, settings: RunConfig, command: Callable[[str, str], str] | None = None) -> list[str]:
    """Returns lines with the result of a run's best model, if the run has evaluations.

    With ``command``, the lines also suggest next steps. ``command("eval", "best")`` must return the command line of
    ``zpala eval`` for the run's best model.
    """
    best = best_checkpoint(run.glob("nodes/*"), settings.measure)
    score = evaluated_score(best) if best else None
    if best is None or score is None or not settings.eval_every:
        return []
    result = format_evaluation(_row(score), settings.measure.name)
    if _is_controller(best):
        return [KEEP_CONTROLLER.format(result, len(score["outcomes"]))]
    env_steps = cluster_env_steps_of(best)
    if (verdict := _stored_verdict(run / "nodes", best)) is None:
        episodes = f"{len(score['outcomes'])} episodes{' with sampled actions' if _has_sampled(best) else ''}"
        return [f"{result} (mean of {episodes}; the best model, at {env_steps:,} env_steps)"]
    lines = verdict.comparison.describe(BEST_AGENT).splitlines()
    if command is not None:
        args = [shlex.quote(f"--env-arg={name}={value!r}") for name, value in settings.eval_args.items()]
        lines += verdict.comparison.next_steps(lambda name: " ".join([command(name, "best"), *args]))
        if env_steps // settings.eval_every >= _last_env_steps(run, settings.budget) // settings.eval_every:
            longer = f"{command('launch', '')} --resume {doubled_budget(settings.budget)}"
            lines.append(f"the last evaluation was the best, so the agent may still improve: {longer}")
    return lines


def _last_env_steps(run: Path, budget: Budget) -> int:
    """Returns the env_steps at which ``run`` has spent its ``budget``, or at which it was last saved if it is timed."""
    if budget.env_steps is not None and budget.time_s is None:
        return budget.env_steps
    states = filter(None, map(newest_state, run.glob("nodes/*/")))
    return max((state.cluster_env_steps for state in states), default=0)


def _stored_verdict(nodes: Path, best: Path) -> ControllerComparison | None:
    """Returns any node's stored comparison of the model ``best`` with the current hand-written controller, or None."""
    for file in nodes.glob(f"*/{VERDICT_FILE}"):
        with suppress(OSError, ValueError, RunDirectoryError):
            verdict = ControllerComparison.model_validate_json(file.read_bytes())
            manifest = newest_manifest(file.parent)
            if manifest and (verdict.key, verdict.env_steps) == (_baseline_key(manifest), cluster_env_steps_of(best)):
                return verdict
    return None


def _baseline_key(manifest: Manifest) -> str:
    controller = manifest.learning().get("environment.controller")
    evaluations = (
        manifest.settings["run.eval_episodes"],
        bool(manifest.settings["run.eval_every"]),
        manifest.settings["run.best_by"],
    )
    return digest([manifest.evaluation_task, controller, manifest.checksums(), evaluations])


def _row(score: Mapping[str, Any]) -> Row:
    """Converts the result of ``zpala eval --json`` to a row of metrics."""
    metrics = {EVAL + name: float(f"{mean:.6g}") for name, mean in score["metrics"].items()}
    return {EVAL_RETURN: float(f"{score['mean']:.7g}"), EVAL_CRASHED: round(score["crashed_share"], 4), **metrics}
