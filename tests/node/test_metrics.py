"""Rows of metrics against numbers worked out by hand."""

import json
from collections.abc import Iterable
from unittest import mock

import pytest

from zpala.config.score_metrics import ScoreMetric
from zpala.environments.stepping.episodes import Episode
from zpala.experience.progress_counters import ProgressCounters
from zpala.gossip.budget import Budget
from zpala.gossip.events import ClusterView
from zpala.gossip.messages import EpisodeMeans
from zpala.node.reporting.console import format_line
from zpala.node.reporting.metrics import MetricsAggregator, Row, gossip_row
from zpala.rl.learning.algorithm import Statistics

BUDGET = 10_000
STATISTICS = Statistics(True, {"policy_loss": 0.5, "entropy": 1.5, "of_mine": 7.0})


def record(report: MetricsAggregator, episodes: Iterable[Episode]) -> None:
    """Reports episodes that end in the order in which they have begun."""
    ended = list(episodes)
    report.episodes(ended, ended)


def row_of(report: MetricsAggregator, now: float, *, env_steps: int, updates: int) -> Row:
    report.progress.env_steps = env_steps
    report.progress.updates = updates
    return report.row(now)


def test_speed_counts_the_interval_and_not_the_wait_before_the_start() -> None:
    report = MetricsAggregator(ProgressCounters(Budget(BUDGET)), frame_skip=4, interval_s=10.0, now=100.0)
    report.start(130.0)
    assert not report.due(131.3)
    assert report.due(131.4), "the first rows come soon"
    first = row_of(report, 140.0, env_steps=800, updates=10)
    assert (first["charts/SPS"], first["frames"], first["time_s"]) == (80.0, 3200, 10.0)
    second = row_of(report, 145.0, env_steps=1800, updates=20)
    assert (second["charts/SPS"], second["time_s"]) == (200.0, 15.0)
    assert report.elapsed_s(150.0) == 20.0
    row_of(report, 200.0, env_steps=2000, updates=30)
    assert [report.due(now) for now in (209.9, 210.0)] == [False, True]
    report.request_row()
    assert report.due(201.0)
    row_of(report, 201.0, env_steps=2100, updates=31)
    assert not report.due(202.0)


def test_returns_are_of_the_last_hundred_episodes() -> None:
    report = MetricsAggregator(ProgressCounters(Budget(BUDGET)), 1, 1.0, 0.0)
    assert "charts/episodic_return" not in row_of(report, 1.0, env_steps=1, updates=1)
    record(report, [Episode(0, 1000.0, 5)] * 3)
    record(report, (Episode(0, float(i), 10) for i in range(100)))
    row = row_of(report, 2.0, env_steps=2, updates=2)
    assert row["charts/episodic_return"] == pytest.approx(49.5)
    assert row["charts/episodic_length"] == 10.0
    assert row["charts/episodic_return_count"] == 100


def test_metrics_of_the_environment_are_means_of_the_episodes_that_have_them() -> None:
    report = MetricsAggregator(ProgressCounters(Budget(BUDGET)), 1, 1.0, 0.0)
    record(report, [Episode(0, 0.0, 1, {"env/old": 1.0})])
    record(
        report,
        (
            Episode(0, 0.0, 1, {"env/is_success": float(number % 4 == 0)} if number % 2 else {"env/energy": 1e-7})
            for number in range(99)
        ),
    )
    record(report, [Episode(0, 0.0, 1, {"env/is_success": 1.0})])
    row = row_of(report, 1.0, env_steps=1, updates=1)
    assert {name: value for name, value in row.items() if name.startswith("env/")} == {
        "env/energy": 1e-7,
        "env/is_success": 0.02,
    }
    resumed = MetricsAggregator(ProgressCounters(Budget(BUDGET)), 1, 1.0, 0.0)
    resumed.load_state(json.loads(json.dumps(report.state(1.0))))
    assert row_of(resumed, 2.0, env_steps=1, updates=1)["env/is_success"] == 0.02


def test_metrics_of_targets_are_of_the_same_episodes_as_the_return() -> None:
    report = MetricsAggregator(
        ProgressCounters(Budget(BUDGET)), 1, 1.0, 0.0, targets=[ScoreMetric("env/is_success"), ScoreMetric("env/other")]
    )
    record(
        report,
        (Episode(0, 0.0, 1, {"env/is_success": float(number >= 90)} if number % 2 else {}) for number in range(100)),
    )
    assert report.episode_means(20).metrics == ((0.5, 10), (0.0, 0))
    assert report.episode_means(100).metrics == ((0.1, 50), (0.0, 0))


def test_for_targets_a_crashed_episode_counts_as_the_worst_so_far_also_after_resuming() -> None:
    targets = [ScoreMetric("return"), ScoreMetric("env/waiting", lower_is_better=True)]
    before = MetricsAggregator(ProgressCounters(Budget(BUDGET)), 1, 1.0, 0.0, targets)
    record(before, [Episode(0, -200.0, 9, {"env/waiting": 50.0})])
    record(before, [Episode(0, -100.0, 9, {"env/waiting": 10.0})] * 100)
    record(before, [Episode(0, -1.0, 1, crashed=True)] * 2)
    report = MetricsAggregator(ProgressCounters(Budget(BUDGET)), 1, 1.0, 0.0, targets)
    report.load_state(json.loads(json.dumps(before.state(1.0))))
    means = report.episode_means(10)
    assert (means.metrics, means.crashes) == (((-120.0, 10), (-18.0, 10)), 2)
    row = row_of(report, 1.0, env_steps=1, updates=1)
    assert (row["charts/episodic_return"], row["charts/crashed_share"], row["env/waiting"]) == (-98.02, 0.02, 10.0)
    assert "return -98.0 (2 % crashed)" in format_line(row)


def test_a_target_that_no_episode_has_is_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    report = MetricsAggregator(
        ProgressCounters(Budget(BUDGET)),
        1,
        1.0,
        0.0,
        targets=[ScoreMetric("return"), ScoreMetric("env/success"), ScoreMetric("env/energy")],
    )
    record(report, [Episode(0, 0.0, 1, {"env/is_success": 1.0, "env/energy": 1.0})] * 99)
    row_of(report, 1.0, env_steps=1, updates=1)
    assert not caplog.records, "it may come"
    record(report, [Episode(0, 0.0, 1)])
    row_of(report, 2.0, env_steps=2, updates=2)
    report.check_targets()
    (warning,) = caplog.records
    assert warning.getMessage().startswith(
        "the target env/success can't be reached: none of the last 100 episodes had it"
    )
    assert warning.getMessage().endswith("env/is_success, env/energy")


def test_losses_and_staleness_of_the_interval() -> None:
    report = MetricsAggregator(ProgressCounters(Budget(BUDGET)), 1, 1.0, 0.0)
    for staleness in (0, 3, 6):
        report.updated(STATISTICS, 1e-3)
        report.averaged(staleness)
    row = row_of(report, 1.0, env_steps=1, updates=3)
    assert (row["losses/policy_loss"], row["losses/entropy"], row["charts/learning_rate"]) == (0.5, 1.5, 1e-3)
    assert {name for name in row if name.startswith("losses/")} == {
        "losses/policy_loss",
        "losses/entropy",
        "losses/of_mine",
    }
    assert (row["gossip/staleness_mean"], row["gossip/staleness_max"]) == (3.0, 6)
    assert "gossip/staleness_mean" not in row_of(report, 2.0, env_steps=1, updates=3)


def test_stages_are_milliseconds_per_update() -> None:
    report = MetricsAggregator(ProgressCounters(Budget(BUDGET)), 1, 1.0, 0.0)
    with report.timed("learn"):
        pass
    row = row_of(report, 1.0, env_steps=1, updates=2)
    assert 0.0 <= row["time/learn_ms"] < 100.0  # type: ignore[operator]
    assert row["system/rss_mb"] > 10.0  # type: ignore[operator]


def test_the_newest_episodes_are_this_nodes_share_of_the_clusters() -> None:
    report = MetricsAggregator(ProgressCounters(Budget(BUDGET)), 1, 1.0, 0.0)
    assert report.episode_means(25) == EpisodeMeans()
    record(report, (Episode(0, float(number), 1) for number in range(200)))
    assert report.episode_means(25) == EpisodeMeans(187.0, 25)


def test_distance_duration_and_speed_are_missing_until_they_are_measured() -> None:
    measured = {"gossip/consensus_distance": 0.0, "gossip/exchange_ms_p50": 2.0, "charts/cluster_SPS": 50.0}
    connection = mock.Mock(
        view=ClusterView(), view_before_leave=None, staleness_limit=mock.Mock(waited_s=0.0, waited_for=())
    )
    assert not measured.keys() & gossip_row(connection, 1.0, 10).keys()
    connection.view = ClusterView(exchanges=1, exchange_p50_s=0.002, cluster_rate=50.0)
    assert measured.items() <= gossip_row(connection, 1.0, 10).items()


@pytest.mark.parametrize(("skipped", "kept"), [(0, 3), (300, 3), (301, 0)])
def test_the_episodes_for_a_target_outlast_a_short_absence_from_the_run(skipped: int, kept: int) -> None:
    report = MetricsAggregator(ProgressCounters(Budget(BUDGET)), frame_skip=1, interval_s=10.0, now=0.0)
    record(report, [Episode(0, 1.0, 100)] * 3)
    report.skip(skipped)
    assert report.episode_means(100).return_count == kept


def test_a_run_of_less_than_a_second_has_a_curve_with_the_digits_of_small_returns() -> None:
    report = MetricsAggregator(ProgressCounters(Budget(BUDGET)), frame_skip=1, interval_s=10.0, now=0.0)
    record(report, [Episode(0, -0.00012345, 1)])
    rows = []
    for env_steps in range(0, BUDGET + 1, 50):
        report.progress.cluster_env_steps = env_steps
        if report.due(0.5):
            rows.append(row_of(report, 0.5, env_steps=env_steps, updates=1))
    assert [row["env_steps"] for row in rows] == list(range(250, BUDGET, 250))
    assert rows[-1]["charts/episodic_return"] == -0.00012345
