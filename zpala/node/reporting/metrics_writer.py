"""Assembles the rows of metrics from all parts of a node, and writes them to its files and its console."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field

from zpala.averaging.connection import GossipConnection
from zpala.environments.stepping.pool import EnvironmentPool
from zpala.experience.log import ExperienceLog
from zpala.gossip.events import INHERITED
from zpala.node.callbacks import CallbackRunner
from zpala.node.reporting.console import Console
from zpala.node.reporting.episode_length_check import EpisodeLengthCheck
from zpala.node.reporting.evaluation import Evaluator
from zpala.node.reporting.metrics import MetricsAggregator, gossip_row
from zpala.runs.metrics_log import EVAL, MetricsLog, Row, returns_of
from zpala.system.logging_setup import restore_loggers


@dataclass(kw_only=True)
class MetricsWriter:
    """Writes the rows of metrics of the node ``name``. ``hosts`` is the number of nodes when it started."""

    name: str
    hosts: int
    report: MetricsAggregator
    connection: GossipConnection
    log: ExperienceLog
    pool: Callable[[], EnvironmentPool]
    episode_length_check: EpisodeLengthCheck
    evaluations: Evaluator
    callbacks: CallbackRunner
    metrics: MetricsLog
    console: Console
    _trained_until: float = 0.0
    _printed_at: float = 0.0
    newest: Row = field(default_factory=dict)  # The rows of the last evaluations repeat these values.

    def write_if_due(self) -> None:
        now = time.monotonic()
        view = self.connection.view
        if not (self.report.has_whole_episode or (view.return_count and view.crashed_share < 1.0)):
            self._follow_simulators()
            self.episode_length_check.check(self.report.elapsed_s(now))
        if self.report.due(now):
            row = self._write(now, self.report.progress.open_env_steps)
            if now - self._printed_at >= self.report.shortest_interval_s:
                self._printed_at = now
                self.console.row(row)
        self._trained_until = time.monotonic()

    def write_last(self) -> None:
        """Writes the last row of training metrics. Its speed excludes the time of the final averaging with peers."""
        if self._trained_until:
            self.console.row(self._write(self._trained_until, open_env_steps=0))

    def write_last_evaluations(self) -> None:
        row = {name: value for name, value in self.newest.items() if not name.startswith(EVAL)}
        while row and (result := self.evaluations.take_result()):
            self.metrics.log({**row, **self.evaluations.baseline, **result})

    def _write(self, now: float, open_env_steps: int) -> Row:
        restore_loggers()  # An environment may configure logging in any step.
        progress = self.report.progress
        own = self.report.row(now, open_env_steps)
        cluster_env_steps = progress.cluster_env_steps + int(own["env_steps"]) - progress.node_env_steps
        gossip = gossip_row(self.connection, self.report.elapsed_s(time.monotonic()), cluster_env_steps)
        if (run := self.connection.run_counts) is not None:
            gossip["cluster_nodes"] = len({run.rank, *(rank for rank, _, _ in run.counts)} - {INHERITED})
        if self.log.is_kept:
            own["experience/env_steps"] = self.log.strategy.steps.lengths.total() + self.log.backlog.total()
        if "charts/episodic_length" in own:
            self._follow_simulators()
            span = self.episode_length_check.span(float(own["charts/episodic_length"]), cluster_env_steps)
            own["charts/episodic_span"] = round(span, 4)
        is_alone = not self.connection.view.live and self.connection.view_before_leave is None
        if is_alone and "charts/episodic_return" in own:
            # The connection's copy of this node's return is one update old.
            gossip["charts/cluster_return"] = own["charts/episodic_return"]
            gossip["charts/cluster_return_count"] = own["charts/episodic_return_count"]
            gossip["charts/cluster_crashed_share"] = own["charts/crashed_share"]
        evaluated = {**self.evaluations.baseline, **self.evaluations.take_result()}
        row = dict(self.callbacks.row({"node": self.name, **own, **gossip, **evaluated}))
        self.newest = {**self.newest, **row}
        self.metrics.log(row)
        self.connection.proxy.show_returns(returns_of(row))
        return row

    def _follow_simulators(self) -> None:
        """Tells ``episode_length_check`` the run's number of environment instances, and their mean steps so far."""
        progress = self.report.progress
        possible_agents = self.log.format.spec.agents
        lengths = self.pool().positions[:, -1]
        steps = self.report.episode_steps + int(lengths.sum())
        agents = (progress.env_steps + progress.open_env_steps) / max(1, steps)
        simulators = self.log.strategy.run_slots(self.hosts) // possible_agents
        self.episode_length_check.see(simulators, min(max(1.0, agents), possible_agents), steps / len(lengths))
