"""Evaluation during training: ``zpala eval`` plays whole episodes with a copy of the model, in a process with low priority.

The learner copies its model and continues. A thread writes the copy, waits for the process and keeps the best model. A failure costs a
warning, never the run.
"""

from __future__ import annotations

import json
import logging
import math
import os
import shutil
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from zpala.config.sections import RunConfig
from zpala.config.toml_files import toml_value
from zpala.node.metrics import Row
from zpala.rl.environments.instances import Instance
from zpala.runs.checkpoints import (
    EVALUATION,
    CheckpointFolder,
    Content,
    best_checkpoint,
    evaluated_score,
    task_of,
)
from zpala.runs.metrics_log import (
    EVAL,
    EVAL_CRASHED,
    EVAL_ENV_STEPS,
    EVAL_RETURN,
    format_evaluation,
)
from zpala.runs.ranking import best_of, is_measured
from zpala.system.child_process import ChildProcess, StartMethod, run_command

# a quarter of a core that training uses, too; with less, only loading PyTorch would take minutes
NICE = 5
TIMEOUTS = 10.0  # longest episode of an evaluation, in timeouts of one step
STOP_S = 2.0
# no seed that a user gives to ``zpala eval``: on the episodes that chose it, the best model scores too high
SEED = 2**32 - 1

_log = logging.getLogger(__name__)


class Evaluations:
    """The evaluations of one node. Create it in the main thread before the environments, and use it there.

    Args:
        node: the node's directory.
        capture: copies the model.
        step_s: timeout of one step of the environment; an evaluation may take ``TIMEOUTS`` times as long for each episode of an
            instance.
        instances: The identities of an evaluation's environments.
        env_steps: of all nodes, when this one starts.
        start_method: The way in which the evaluation's process starts, see ``ChildProcess``.
        child_main: runs in the evaluation's process, with the arguments of the command ``zpala``; tests replace it.
    """

    def __init__(
        self,
        run: RunConfig,
        node: Path,
        folder: CheckpointFolder,
        capture: Callable[[], Content],
        *,
        step_s: float,
        instances: Sequence[Instance],
        env_steps: int = 0,
        start_method: StartMethod = "spawn",
        child_main: Callable[[Connection, Sequence[str]], object] = run_command,
    ) -> None:
        self._run = run
        self._node = node
        self._folder = folder
        self._capture = capture
        self._instances = instances
        self._limit_s = TIMEOUTS * step_s * math.ceil(run.eval_episodes / len(instances))
        self._start_method = start_method
        self._child_main = child_main
        self._working_directory = Path.cwd()  # environments change it for a time
        self._passed = env_steps // run.eval_every if run.eval_every else 0
        self._due = self._first = False
        self._skips = False  # it has been logged that evaluations are skipped
        self._thread: threading.Thread | None = None
        self._process: ChildProcess | None = None
        self._stopped = False
        self._news: deque[Row] = deque()
        self._without_better = 0

    def updated(self, env_steps: int, first: bool) -> None:
        """Call after every update: starts an evaluation if one is due and the last one has ended.

        Args:
            env_steps: of all nodes.
            first: this node has the lowest rank of all live ones, so it evaluates.
        """
        self._first = first
        if self._run.eval_every and env_steps // self._run.eval_every > self._passed:
            if self._due and not self._skips and not self.out_of_patience:
                self._skips = True
                text = "evaluations take longer than %s env_steps, so some are skipped. Increase --eval-every, or reduce run.eval_episodes"
                _log.warning(text, f"{self._run.eval_every:,}")
            self._passed, self._due = env_steps // self._run.eval_every, first
        if self._due and not self._running() and not self.out_of_patience:
            self._due = False
            try:
                content = self._capture()
            except Exception as error:
                # an environment that doesn't answer, or a lost GPU: the learner will notice
                _log.warning(
                    "can't copy the model for an evaluation (%s: %s)", type(error).__name__, error
                )
                return
            self._thread = threading.Thread(
                target=self._evaluate, args=(content, env_steps), name="evaluation", daemon=True
            )
            self._thread.start()

    def news(self) -> Row:
        """The metrics of the next evaluation that has ended; empty if there is none."""
        return self._news.popleft() if self._news else {}

    @property
    def has_news(self) -> bool:
        """Whether an evaluation has ended that ``news`` hasn't returned yet."""
        return bool(self._news)

    @property
    def out_of_patience(self) -> bool:
        """Whether ``run.eval_patience`` evaluations in a row were not better than the best before."""
        return (
            self._run.eval_patience is not None and self._without_better >= self._run.eval_patience
        )

    def finish(self, env_steps: int, interrupted: Callable[[], bool]) -> None:
        """Training has ended in order: waits for the running evaluation, then for the last one if it is due."""
        announced = False
        while not interrupted():
            if not self._running():
                self.updated(env_steps, self._first)
            if self._thread is None or not self._thread.is_alive():
                return
            if not announced:
                _log.info("waiting for the last evaluation")
            announced = True
            self._thread.join(0.1)

    def stop(self) -> None:
        """Ends a running evaluation without a result."""
        self._stopped = True
        if self._thread is not None and self._thread.is_alive():
            if self._process is not None:
                self._process.kill()
            self._thread.join(STOP_S)

    def _running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def _evaluate(self, content: Content, env_steps: int) -> None:
        """Runs in the thread."""
        path: Path | None = None
        began = time.monotonic()
        try:
            path = self._folder.write_model(content)
            self._play(path)
            score = evaluated_score(path)
            if score is None:
                raise RuntimeError(f"no result in {path / EVALUATION}")
            verdict = self._judge(path, score, content.state.get("task"))
            row = _row(score)
            _log.info(
                "evaluation at %s env_steps: mean %s of %d episodes, %s; it took %.1f s",
                f"{env_steps:,}",
                format_evaluation(row, self._run.measure.name),
                self._run.eval_episodes,
                verdict,
                time.monotonic() - began,
            )
            self._news.append({**row, EVAL_ENV_STEPS: env_steps})
        except Exception as error:  # never ends a run
            if not self._stopped:
                _log.warning(
                    "the evaluation at %s env_steps failed: %s. Training continues",
                    f"{env_steps:,}",
                    error,
                )
        finally:
            if path is not None:
                shutil.rmtree(path, ignore_errors=True)

    def _judge(self, path: Path, score: Mapping[str, Any], task: str | None) -> str:
        """Keeps the evaluated model in ``path`` if it is the best one, and counts for patience. Returns the verdict for the log."""
        measure = self._run.measure
        if not is_measured(score["outcomes"], measure):
            _log.warning(
                "run.best_by: no episode of the evaluation had %s in info, so this model can't become the best one, and doesn't count "
                "for patience. The environment's metrics are: %s",
                measure.name,
                ", ".join(score["metrics"]) or "none",
            )
            return "not compared"
        # that of another node, if this one has replaced it
        best = best_checkpoint(self._node.parent.iterdir(), measure)
        before = evaluated_score(best) if best and task_of(best) == task else None
        if (
            best
            and before
            and best_of({best: before["outcomes"], path: score["outcomes"]}, measure) == best
        ):
            self._without_better += 1
            return f"the best has {format_evaluation(_row(before), measure.name)}"
        self._folder.keep_as_best(path)
        self._without_better = 0
        return "the best so far"

    def _play(self, path: Path) -> None:
        """Evaluates the checkpoint ``path``; the result is in its ``EVALUATION``. Raises RuntimeError."""
        arguments = [f"{name}={toml_value(value)}" for name, value in self._run.eval_args.items()]
        first = self._instances[0]
        options = ["--num-envs", str(len(self._instances)), "--first-instance", str(first.index)]
        options += ["--instance-folder", str(first.directory.parent)]
        options += [
            "--trust",
            "--seed",
            str(SEED),
            "--json",
            "--episodes",
            str(self._run.eval_episodes),
        ]
        options += [word for argument in arguments for word in ("--env-arg", argument)]
        output = self._node / "evaluation.txt"
        with (path / EVALUATION).open("wb") as result, output.open("wb") as errors:
            process = self._process = ChildProcess(
                self._child_main,
                ["eval", str(path), *options],
                start_method=self._start_method,
                stdout=result.fileno(),
                stderr=errors.fileno(),
                cwd=self._working_directory,
            )
        with process:
            with suppress(OSError):
                os.setpriority(
                    os.PRIO_PROCESS, process.pid, min(19, os.getpriority(os.PRIO_PROCESS, 0) + NICE)
                )
            if self._stopped:
                return
            status = process.wait(self._limit_s)
        if status is None:
            raise RuntimeError(
                f"it took longer than {self._limit_s:g} s. If the best actions never end an episode, set environment.max_episode_steps. "
                "Otherwise reduce run.eval_episodes, or increase environment.timeout_s"
            )
        if status != 0:
            lines = output.read_text(encoding="utf-8", errors="replace").strip().splitlines()
            raise RuntimeError(
                f"exit status {status}: {lines[-1] if lines else 'no message'} (see {output})"
            )
        if warning := json.loads((path / EVALUATION).read_text(encoding="utf-8")).get("warning"):
            _log.warning("evaluation: %s", warning)


def _row(score: Mapping[str, Any]) -> Row:
    """The metrics of a score of ``zpala eval --json``."""
    metrics = {EVAL + name: float(f"{mean:.6g}") for name, mean in score["metrics"].items()}
    return {
        EVAL_RETURN: round(score["mean"], 3),
        EVAL_CRASHED: round(score["crashed_share"], 4),
        **metrics,
    }
