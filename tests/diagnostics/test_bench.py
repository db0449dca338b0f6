"""``zpala bench``: its arithmetic with given totals, and real measurements, without checking the machine's speed."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest
from typer.testing import CliRunner

from zpala.cli import commands as cli
from zpala.diagnostics import bench
from zpala.diagnostics.bench import NodeSpeed, SpeedMeter
from zpala.errors import ExitCode
from zpala.node.reporting.metrics import BenchmarkTotals

NUM_ENVS = 4
NUM_STEPS = 100
USER_CODE = """
import time
import gymnasium
import zpala

class Slow(gymnasium.Wrapper):
    def __init__(self):
        super().__init__(gymnasium.make("CartPole-v1"))

    def step(self, action):
        time.sleep(0.05)
        return super().step(action)

def broken():
    raise RuntimeError("no licence")

class Stop(zpala.Callback):
    def on_update(self):
        self.stop()

class NoCheckpoint(zpala.Callback):
    def on_checkpoint(self, path):
        raise RuntimeError("a checkpoint was written")
"""


@pytest.fixture
def user_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Shortens the measurement, and returns a file with environments and callbacks."""
    monkeypatch.setattr(bench, "SECONDS", 1.0)
    monkeypatch.setattr(bench, "WARMUP_S", 0.2)
    path = tmp_path / "bench_user_code.py"
    path.write_text(USER_CODE)
    return path


def totals(time_s: float, env_steps: int) -> BenchmarkTotals:
    """Returns the totals of a node that spends 50 % in the environments, 10 % in inference and 20 % in learning."""
    updates, in_rollout = divmod(env_steps, NUM_ENVS * NUM_STEPS)
    stages_s = {"env_step": 0.5 * time_s, "inference": 0.1 * time_s, "learn": 0.2 * time_s}
    return BenchmarkTotals(
        time_s, 1.5 * time_s, stages_s, updates, env_steps - in_rollout, in_rollout, in_rollout // NUM_ENVS, NUM_STEPS
    )


def measure(moments: Iterable[BenchmarkTotals]) -> tuple[float, NodeSpeed]:
    """Returns the time at which a stopwatch has its result, and that result."""
    stopwatch = SpeedMeter()
    for moment in moments:
        stopwatch.record(moment)
        if stopwatch.speed is not None:
            return moment.time_s, stopwatch.speed
    pytest.fail("nothing was measured")


def test_whole_updates_are_measured_after_the_warm_up() -> None:
    # The first update takes 4 s, and the others 2 s.
    time_s, speed = measure([totals(0, 0), *(totals(2 + second, 200 * second) for second in range(1, 99))])
    assert (time_s, speed.sps, speed.cores) == pytest.approx((14, 200, 1.5))
    assert speed.stages_ms == pytest.approx({"environment": 1000, "inference": 200, "learning": 400, "other": 400})


@pytest.mark.parametrize(("step_s", "steps"), [(1.5, 14), (9, 3), (60, 3)])
def test_a_long_rollout_is_measured_by_a_few_steps(step_s: float, steps: int) -> None:
    moments = [totals(0, 0)]
    for step in range(1, NUM_STEPS):  # The workers finish shortly after each other.
        moments += [totals(step * step_s - late / 100, step * NUM_ENVS - late) for late in reversed(range(NUM_ENVS))]
    time_s, speed = measure(moments)
    assert (time_s, speed.sps) == pytest.approx((steps * step_s, NUM_ENVS / step_s))
    assert "learning" not in speed.stages_ms
    assert sum(speed.stages_ms.values()) == pytest.approx(1000 * NUM_STEPS * step_s)


@pytest.mark.slow
def test_a_real_node_is_measured_without_evaluations_or_checkpoints(user_code: Path) -> None:
    # An evaluation would fail, because CartPole has no such argument.
    evaluations = ["--eval-every", "10", "--eval-arg", "unknown=1"]
    checkpoints = ["--set", "run.checkpoint_interval_s=0.01", "--callback", f"{user_code}:NoCheckpoint"]
    options = ["--num-envs", "4", "--device", "cpu", "--json"]
    result = CliRunner().invoke(cli.app, ["bench", *options, *evaluations, *checkpoints])
    assert result.exit_code == 0, result.stderr
    document = json.loads(result.stdout)
    assert (document["environment"], document["num_envs"]) == ("CartPole-v1", 4)
    assert document["steps_per_second"] > 0
    assert document["limit"] == max(document["stages"], key=lambda name: document["stages"][name]["ms"])
    assert sum(stage["share"] for stage in document["stages"].values()) == pytest.approx(1.0)
    for name in ("environment", "inference", "learning"):
        assert document["stages"][name]["ms"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 2])
def test_the_report_of_a_slow_simulator_says_that_learning_is_left_out(
    user_code: Path, monkeypatch: pytest.MonkeyPatch, workers: int
) -> None:
    monkeypatch.setattr(bench, "LONG_ROLLOUT_S", 0.5)
    options = ["--num-envs", "2", "--workers", str(workers), "--set", "algorithm.num_steps=10000"]
    result = CliRunner().invoke(cli.app, ["bench", "--env", f"{user_code}:Slow", *options])
    assert result.exit_code == 0, result.stderr
    assert "Learning was not measured: the steps of one update take 0:" in result.stdout
    assert "Limited by environment" in result.stdout


@pytest.mark.slow
def test_a_node_with_its_own_number_of_simulators_is_measured(user_code: Path) -> None:
    result = CliRunner().invoke(cli.app, ["bench", "--algorithm", "dqn", "--set", "node.num_envs=2", "--json"])
    assert result.exit_code == 0, result.stderr
    assert json.loads(result.stdout)["steps_per_second"] > 0


@pytest.mark.slow
def test_a_node_that_fails_ends_the_command_with_its_error(user_code: Path) -> None:
    result = CliRunner().invoke(cli.app, ["bench", "--env", f"{user_code}:broken"])
    assert (result.exit_code, result.stdout) == (ExitCode.USAGE, "")
    assert "no licence" in result.stderr


@pytest.mark.slow
def test_a_callback_that_stops_training_is_an_error(user_code: Path) -> None:
    result = CliRunner().invoke(cli.app, ["bench", "--callback", f"{user_code}:Stop"])
    assert (result.exit_code, result.stdout) == (ExitCode.UNEXPECTED, "")
    assert "a callback has stopped the measurement" in result.stderr


@pytest.mark.slow
def test_ctrl_c_ends_the_measurement_and_removes_its_files(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "zpala", "bench"]
    variables = {**os.environ, "TMPDIR": str(tmp_path)}
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=variables) as process:
        assert process.stderr is not None
        assert any("measuring" in line for line in process.stderr)
        process.send_signal(signal.SIGINT)
        stdout, _ = process.communicate()
    assert (process.returncode, stdout) == (128 + signal.SIGINT, "")
    assert not list(tmp_path.glob("zpala-bench-*"))
