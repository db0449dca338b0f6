"""The user hears once if the simulators can finish hardly any episode, and how many would fit."""

from pathlib import Path

import gymnasium
import pytest

import zpala
from zpala.experience.progress_counters import ProgressCounters
from zpala.gossip.budget import Budget
from zpala.gossip.messages import RunTime
from zpala.node.reporting.episode_length_check import FIRST_EPISODE_S, EpisodeLengthCheck


def test_a_slow_simulator_with_a_time_limit_is_warned_of_at_the_start(caplog: pytest.LogCaptureFixture) -> None:
    length_check = EpisodeLengthCheck(ProgressCounters(Budget(20_000)), time_limit=720)
    length_check.see(simulators=6, agents=2.0, steps=800)
    length_check.check(FIRST_EPISODE_S)
    length_check.see(simulators=7, agents=2.0, steps=1)
    length_check.check(FIRST_EPISODE_S / 2)
    assert not caplog.messages
    for _ in range(2):
        length_check.check(FIRST_EPISODE_S)
    (message,) = caplog.messages
    assert "each of 7 simulator(s) gets only 1,428 steps" in message
    assert "reduce environment.num_envs so that all nodes together have at most 6" in message


def test_without_a_time_limit_half_of_the_budget_must_pass(caplog: pytest.LogCaptureFixture) -> None:
    length_check = EpisodeLengthCheck(ProgressCounters(Budget(100)), time_limit=None)
    for steps in (49, 50):
        assert not caplog.messages
        length_check.see(simulators=1, agents=1.0, steps=steps)
        length_check.check(1e6)
    assert caplog.messages[0].endswith("No episode has ended within 50 steps. Increase run.total_env_steps")


def test_a_budget_in_time_is_judged_by_the_speed_so_far(caplog: pytest.LogCaptureFixture) -> None:
    progress = ProgressCounters(Budget(time_s=1000), cluster_env_steps=1)
    length_check = EpisodeLengthCheck(progress, time_limit=720)
    progress.time = RunTime(20.0)
    length_check.check(20.0)
    assert not caplog.messages, "the first steps may be slow"
    progress.cluster_env_steps, progress.time = 250, RunTime(250.0)
    length_check.check(250.0)
    (message,) = caplog.messages
    assert "only 1,000 steps" in message
    assert message.endswith("run.time")


def long_pendulum() -> gymnasium.Env[object, object]:
    return gymnasium.wrappers.TimeLimit(gymnasium.make("Pendulum-v1").unwrapped, 300)


@pytest.mark.slow
@pytest.mark.parametrize("num_envs", [1, 4])
def test_a_run_with_too_many_simulators_says_so_and_that_its_return_lags(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], num_envs: int
) -> None:
    settings = {"algorithm.num_steps": 100, "algorithm.epochs": 1, "environment.num_envs": num_envs}
    zpala.train(env=long_pendulum, algorithm="ppo", settings=settings, nodes=1, total_env_steps=1600, run_dir=tmp_path)
    output = "".join(capfd.readouterr())
    assert ("An episode has up to 300" in output and "together have at most 2" in output) == (num_envs == 4)
    assert f"its episodes cover the last {75 if num_envs == 4 else 94} % of the run" in output
