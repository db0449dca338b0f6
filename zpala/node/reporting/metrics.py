"""The metrics of a node: returns of finished episodes, speeds, time per stage, and gossip.

Only the main thread uses this module.
"""

import logging
import math
import time
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from itertools import filterfalse, islice
from operator import attrgetter, methodcaller
from typing import Any, NamedTuple

import numpy as np

from zpala.averaging.connection import GossipConnection
from zpala.config.score_metrics import RETURN, ScoreMetric
from zpala.environments.adapters.episode_metrics import VALUE_MAX, MetricFilter, metric_means
from zpala.environments.stepping.episodes import Episode
from zpala.experience.progress_counters import ProgressCounters
from zpala.gossip.messages import EpisodeMeans, MetricMean
from zpala.node.reporting.learning_check import LearningCheck
from zpala.rl.learning.algorithm import Statistics
from zpala.rl.rollout import Rollout
from zpala.runs.metrics_log import UNMET, encode_ranks
from zpala.system.memory import used_bytes

EPISODES = 100  # returns are means over the last 100 finished episodes
CURVE_POINTS = 40  # However short a run is, it logs about this many rows.
FIRST_INTERVAL_S = 1.0

_RETURN = attrgetter("return_")
_LENGTH = attrgetter("length")
_METRICS = attrgetter("metrics")
_CRASHED = attrgetter("crashed")

Row = dict[str, float | int | str]

_log = logging.getLogger(__name__)


class BenchmarkTotals(NamedTuple):
    """The cumulative times, updates and env_steps of this process, which a benchmark samples during a rollout."""

    time_s: float
    cpu_s: float
    stages_s: Mapping[str, float]  # see ``MetricsAggregator.timed``
    updates: int
    env_steps: int  # without the current rollout
    rollout_env_steps: int  # in the current rollout so far
    rollout_steps: int  # the same per environment or agent, rounded down
    num_steps: int  # steps per environment or agent in a full rollout
    num_envs: int = 1  # The plan may have given the node another number than the settings.


class _Stopwatch:
    """Sums the time of ``with`` blocks. It is a class, because ``contextmanager`` would slow fast environments down."""

    def __init__(self) -> None:
        self.total_s = 0.0
        self._reported_s = 0.0
        self._began = 0.0

    def __enter__(self) -> None:
        self._began = time.perf_counter()

    def __exit__(self, *exception: object) -> None:
        self.total_s += time.perf_counter() - self._began

    def take_lap_s(self) -> float:
        """Returns the seconds spent in ``with`` blocks since the last call."""
        lap_s = self.total_s - self._reported_s
        self._reported_s = self.total_s
        return lap_s


class MetricsAggregator:
    """Collects a node's training metrics, and summarises them in one row per interval.

    All times ``now`` are monotonic seconds. ``targets`` has the metrics whose target values end the run early.
    """

    def __init__(
        self,
        progress: ProgressCounters,
        frame_skip: int,
        interval_s: float,
        now: float,
        targets: Sequence[ScoreMetric] = (),
    ) -> None:
        self.progress = progress
        self.learning_check = LearningCheck(progress)
        self._frame_skip = frame_skip
        self._interval_s = interval_s
        self._started = self._last_row_at = now
        self._last_env_steps = self._last_updates = 0
        self._sps = 0.0
        self._grown_at = now  # the time of the last row that had more env_steps than the one before
        self._growth = 0  # the env_steps that the row at ``_grown_at`` added
        self._row_requested = False
        self._last_point = 0  # the ``_curve_point`` of the last row
        self._last_cpu_s = time.process_time()
        self._episodes: deque[Episode] = deque(maxlen=EPISODES)
        # The last episodes in the order of their start times. This unbiased sample decides whether a target is met.
        self._fair_episodes: deque[Episode] = deque(maxlen=EPISODES)
        self._targets = targets
        # The worst score (``ScoreMetric.merit``) of any episode so far, by the string of each target's metric.
        self._worst: dict[str, float] = {}
        self._filter = MetricFilter(measure.name for measure in targets if measure.name != RETURN)
        self._warned = False
        self.episode_steps = 0  # the sum of the lengths of this process's episodes
        self.ended: list[Episode] = []  # the episodes that the callbacks haven't seen
        self.watch: Callable[[BenchmarkTotals], None] | None = None  # ``collecting`` calls it
        self._stopwatches: dict[str, _Stopwatch] = defaultdict(_Stopwatch)
        self._staleness: list[int] = []
        self._update_metrics: Row = {}
        self.batch: Row = {}  # the metrics of the last batch that came from the log
        self._before_s = 0.0  # the training time of the earlier processes that this one resumes

    def start(self, now: float) -> None:
        """Starts the clocks, so that speeds don't include the wait for other nodes."""
        self._started = self._last_row_at = self._grown_at = now
        self._last_point = self._curve_point()
        self._last_cpu_s = time.process_time()

    def elapsed_s(self, now: float) -> float:
        """Returns the seconds since this process began to train, without the training time before a resume."""
        return now - self._started

    def state(self, now: float) -> dict[str, Any]:
        """Returns JSON for a checkpoint: training time, recent episodes, and each target metric's worst value."""
        return {
            "time_s": round(self._before_s + self.elapsed_s(now), 3),
            "episodes": [self._summary(episode) for episode in self._episodes],
            "fair_episodes": [self._summary(episode) for episode in self._fair_episodes],
            "worst": dict(self._worst),
        }

    def load_state(self, state: Mapping[str, Any]) -> None:
        self._before_s = float(state["time_s"])
        self._worst = {measure: float(merit) for measure, merit in state["worst"].items()}
        self._episodes.extend(_episode_of(*summary) for summary in state["episodes"])
        self._add([_episode_of(*summary) for summary in state["fair_episodes"]])

    @property
    def has_whole_episode(self) -> bool:
        return any(not episode.crashed for episode in self._episodes)

    def forget_episodes(self) -> None:
        """Forgets the episodes so far, because another environment or model has played them."""
        self._episodes.clear()
        self._fair_episodes.clear()
        self._worst.clear()

    def skip(self, env_steps: int) -> None:
        """Forgets the recent episodes if loading a model has skipped more ``env_steps`` than their total length.

        ``env_steps`` is negative if the loaded model is older. After a restart of all nodes, most load a peer's
        slightly newer model. Short jobs could never reach a target if each such load emptied their window of episodes.
        """
        if abs(env_steps) > sum(episode.length for episode in self._episodes):
            self.forget_episodes()

    def episodes(self, ended: Sequence[Episode], in_order: Sequence[Episode]) -> None:
        """Records each episode twice: when it has ``ended``, and when ``EpisodeReorderBuffer`` releases it.

        The ``ended`` episodes feed this node's metrics. The released ones, ``in_order``, are sorted by start time. They
        feed the callbacks, and decide whether the run has reached its target.
        No Python runs for each episode, because a batched simulator may end hundreds in one step.
        """
        if ended:
            self._episodes.extend(ended)
            self.episode_steps += sum(map(_LENGTH, ended))
            self.learning_check.see_return(min(map(_RETURN, ended)))
            self.learning_check.see_return(max(map(_RETURN, ended)))
        if in_order:
            self.ended += in_order
            self._add(in_order)

    def _summary(self, episode: Episode) -> list[Any]:
        return [episode.return_, episode.length, self._filter(episode.metrics), episode.crashed]

    def _add(self, episodes: Sequence[Episode]) -> None:
        """Adds ``episodes`` to the window of 100 that decides whether the run has reached its target and can stop.

        It also tracks the worst value so far of each metric that has a target value.
        """
        self._fair_episodes.extend(episodes)
        for measure in self._targets:
            if merits := _merits(episodes, measure):
                self._worst[str(measure)] = min(*merits, self._worst.get(str(measure), math.inf))

    def take_episodes(self) -> list[Episode]:
        """Removes and returns the episodes that the callbacks haven't seen."""
        episodes = self.ended
        self.ended = []
        return episodes

    def episode_means(self, count: int) -> EpisodeMeans:
        """Returns the mean return and metrics of the last ``count`` episodes, which the node gossips to its peers.

        It covers the metrics whose target values end the run. In those, a crashed episode gets the worst value so far.
        """
        episodes = list(islice(reversed(self._fair_episodes), count))
        whole = list(filterfalse(_CRASHED, episodes))
        crashes = len(episodes) - len(whole)
        metrics = []
        for measure in self._targets:
            worst = self._worst.get(str(measure))
            known = _merits(whole, measure) + ([] if worst is None else [worst] * crashes)
            metrics.append(MetricMean(_mean(known), len(known)))
        mean_return = _mean(list(map(_RETURN, episodes)))
        return EpisodeMeans(mean_return, len(episodes), tuple(metrics), crashes)

    def check_targets(self) -> None:
        """Warns once if the run should stop at a target value of a metric that no recent episode has reported."""
        known = self._metric_means()
        missing = [measure.name for measure in self._targets if measure.name not in (RETURN, *known)]
        if missing and not self._warned:
            self._warned = True
            _log.warning(
                "the target %s can't be reached: none of the last %d episodes had it in info. "
                "The environment's metrics are: %s",
                " and ".join(missing),
                len(self._episodes),
                ", ".join(known) or "none",
            )

    def _metric_means(self) -> dict[str, float]:
        return metric_means(self._filter(episode.metrics) for episode in self._episodes)

    def timed(self, stage: str) -> AbstractContextManager[None]:
        """Adds the wall time of the ``with`` block to the metric ``time/<stage>_ms``."""
        return self._stopwatches[stage]

    def collecting(self, rollout: Rollout) -> None:
        """Passes the current ``BenchmarkTotals`` to the benchmark hook ``watch``, if that is set."""
        if self.watch is None:
            return
        totals = BenchmarkTotals(
            time_s=self.elapsed_s(time.monotonic()),
            cpu_s=time.process_time(),
            stages_s={stage: watch.total_s for stage, watch in self._stopwatches.items()},
            updates=self.progress.updates,
            env_steps=self.progress.env_steps,
            rollout_env_steps=self.progress.open_env_steps,
            rollout_steps=self.progress.open_env_steps // rollout.num_envs,
            num_steps=rollout.num_steps,
            num_envs=rollout.num_envs // rollout.spec.agents,
        )
        self.watch(totals)

    def updated(self, statistics: Statistics, learning_rate: float, step_factor: float = 1.0) -> None:
        """Records the losses and learning rate of a learning update. ``step_factor`` is the rate's multiplier."""
        self._update_metrics = {
            "charts/learning_rate": learning_rate,
            "gossip/step_factor": round(step_factor, 4),
            **{f"losses/{name}": value for name, value in statistics.named.items()},
        }

    def averaged(self, staleness: int) -> None:
        """Records the staleness: the number of local updates since a peer's parameters last arrived."""
        self._staleness.append(staleness)

    def request_row(self) -> None:
        self._row_requested = True

    def due(self, now: float) -> bool:
        if self._row_requested or self._last_point < self._curve_point() < CURVE_POINTS:  # The end has its own row.
            return True
        # The first intervals are shorter, so that the user soon sees progress.
        return now - self._last_row_at >= min(self._interval_s, FIRST_INTERVAL_S + self.elapsed_s(now) / 4)

    @property
    def shortest_interval_s(self) -> float:
        """The least time between two rows that the clock makes due. Only the budget makes rows due sooner."""
        return min(self._interval_s, FIRST_INTERVAL_S)

    def _curve_point(self) -> int:
        """Returns how many of the ``CURVE_POINTS`` equal parts of the budget are spent."""
        progress = self.progress
        return int(
            CURVE_POINTS * progress.budget.fraction(progress.cluster_env_steps + progress.open_env_steps, progress.time)
        )

    def row(self, now: float, open_env_steps: int = 0) -> Row:
        """Returns the metrics since the last call, by TensorBoard tag, and starts a new interval.

        The row also counts ``open_env_steps``, which no update has consumed yet. That number is an estimate, so the
        row's env_steps are clamped to never decrease.
        """
        elapsed_s = max(now - self._last_row_at, 1e-9)
        updates = self.progress.updates
        env_steps = max(self.progress.env_steps + open_env_steps, self._last_env_steps)
        node_env_steps = self.progress.earlier_env_steps + env_steps
        self._measure_speed(now, env_steps)
        cpu_s = time.process_time()
        episodes = self._episodes
        row: Row = {
            "time_s": round(self._before_s + self.elapsed_s(now), 3),
            "cluster_time_s": round(self.progress.time.training_s, 3),
            "env_steps": node_env_steps,
            "frames": node_env_steps * self._frame_skip,
            "updates": self.progress.node_updates,
            "charts/SPS": _rounded_speed(self._sps),
            "charts/episodic_return_count": len(episodes),
            **self._update_metrics,
            **self.batch,
            "system/cpu_share": round((cpu_s - self._last_cpu_s) / elapsed_s, 3),
            "system/rss_mb": round(used_bytes() / 1e6, 1),
        }
        if self.progress.budget.time_s is not None:
            row["progress"] = round(self.progress.fraction, 5)
            row["time_left_s"] = round(self.progress.budget.time_left_s(self.progress.time), 3)
        if len(episodes) == EPISODES:
            self.check_targets()
        if episodes:
            returns, lengths, crashes = (list(map(field, episodes)) for field in (_RETURN, _LENGTH, _CRASHED))
            row["charts/episodic_return"] = float(f"{_mean(returns):.7g}")
            row["charts/crashed_share"] = round(_mean(crashes), 4)
            row["charts/episodic_length"] = round(_mean(lengths), 1)
            row |= {name: float(f"{mean:.6g}") for name, mean in self._metric_means().items()}
        if self._staleness:
            row["gossip/staleness_mean"] = round(_mean(self._staleness), 2)
            row["gossip/staleness_max"] = max(self._staleness)
        if interval_updates := updates - self._last_updates:
            row |= {
                f"time/{stage}_ms": round(1000 * spent_s / interval_updates, 4)
                for stage, watch in sorted(self._stopwatches.items())
                if (spent_s := watch.take_lap_s())
            }
        self._last_row_at = now
        self._last_point = self._curve_point()
        self._last_env_steps = env_steps
        self._last_updates = updates
        self._last_cpu_s = cpu_s
        self._staleness = []
        self._row_requested = False
        return row

    def _measure_speed(self, now: float, env_steps: int) -> None:
        """Updates the env_steps per second, even if one step takes longer than the interval between rows.

        Without new env_steps, the speed stays constant until the next ones are overdue, and then decays.
        """
        span_s = max(now - self._grown_at, 1e-9)
        if env_steps == self._last_env_steps:
            self._sps = min(self._sps, self._growth / span_s)
            return
        self._growth = env_steps - self._last_env_steps
        self._grown_at = now
        self._sps = self._growth / span_s


def _episode_of(return_: float, length: int, metrics: Mapping[str, float], crashed: bool) -> Episode:
    """Returns the episode of a summary in a checkpoint."""
    return Episode(0, float(return_), int(length), dict(metrics), crashed=bool(crashed))


def _merits(episodes: Sequence[Episode], measure: ScoreMetric) -> list[float]:
    """Returns the finite values of the metric ``measure`` in ``episodes``, negated if lower is better."""
    if measure.name == RETURN:
        values = np.fromiter(map(_RETURN, episodes), np.float64)
    else:
        values = np.fromiter(map(methodcaller("get", measure.name, math.nan), map(_METRICS, episodes)), np.float64)
        values = values[np.abs(values) <= VALUE_MAX]
    merits: list[float] = (measure.merit(1.0) * values).tolist()
    return merits


def _mean(values: Sequence[float]) -> float:
    return sum(values) / len(values) if values else 0.0


def _rounded_speed(per_second: float) -> float:
    """Rounds to one decimal, or to three significant digits for a slow environment."""
    return round(per_second, 1) if per_second >= 10 else float(f"{per_second:.3g}")


def gossip_row(connection: GossipConnection, elapsed_s: float, cluster_env_steps: int) -> Row:
    """Returns the metrics of averaging with peers, and the steps, speed and return of all nodes.

    ``elapsed_s`` is the training time of this process alone. Metrics that aren't known yet are left out.
    """
    view = connection.view
    staleness_limit = connection.staleness_limit
    row: Row = {
        "cluster_env_steps": cluster_env_steps,
        "gossip/exchanges": view.exchanges,
        "gossip/sent_mb": round(view.bytes_sent / 1e6, 3),
        "gossip/unconfirmed": view.unconfirmed,
        "gossip/rejected": view.rejected,
        "gossip/outdated": view.outdated,
        "gossip/suspicions": view.suspicions,
        "gossip/repairs": view.verdict.repairs,
        "gossip/averaged": view.averaged,
        "gossip/live": view.neighbours_live,
        UNMET: encode_ranks(view.unmet),
        "gossip/absent": ", ".join(str(absence.rank) for absence in view.absences),
        "gossip/staleness_wait_s": round(staleness_limit.waited_s, 3),
        "gossip/staleness_wait_fraction": round(staleness_limit.waited_s / max(elapsed_s, 1e-9), 5),
        "gossip/staleness_timeouts": staleness_limit.forced,
        "gossip/staleness_waited_for": ", ".join(str(rank) for rank in staleness_limit.waited_for),
        "gossip/deltas_applied": connection.deltas_applied,
        "gossip/keys_denied": connection.proxy.rejections.keys_denied,
        "gossip/handshakes_failed": connection.proxy.rejections.handshakes_failed,
        "phase": view.phase,
    }
    # The nodes of a run end one after the other, but the last row should cover all of them.
    complete = connection.view_before_leave or view
    if complete.return_count:
        row["charts/cluster_return"] = float(f"{complete.return_mean:.7g}")
        row["charts/cluster_return_count"] = complete.return_count
        row["charts/cluster_crashed_share"] = round(complete.crashed_share, 4)
    if view.cluster_rate:
        row["charts/cluster_SPS"] = _rounded_speed(view.cluster_rate)
    if view.exchanges:
        row["gossip/consensus_distance"] = view.distance
        row["gossip/exchange_ms_p50"] = round(1000 * view.exchange_p50_s, 3)
    return row
