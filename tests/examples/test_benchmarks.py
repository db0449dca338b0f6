"""Runs the comparisons with other software for a short time, without checking speeds."""

from __future__ import annotations

import importlib.util
import json
import math
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from tests.benchmarks import allreduce, cluster, exchange, libraries, sb3, stopwatch
from tests.benchmarks.cluster_rivals import Ring
from tests.benchmarks.pairs import orders, ratio
from zpala.config.options import parse_assignment
from zpala.config.precedence import load_config
from zpala.errors import ConfigError

TINY = ["environment.num_envs=2", "environment.args.step_s=0.001", "network.hidden_sizes=[8]", "node.device=cpu"]


def test_the_interval_of_a_ratio() -> None:
    # By hand: the logarithms of 1, 2, 4 have mean ln 2 and deviation ln 2; t for 2 degrees of freedom is 4.303.
    found = ratio([1.0, 4.0, 4.0], [1.0, 1.0, 2.0])
    factor = 2.0 ** (4.303 / math.sqrt(3))
    assert (found.median, found.low, found.high) == pytest.approx((2.0, 2.0 / factor, 2.0 * factor))
    assert "".join(orders(3)) == "ABBAAB"


def test_gossip_over_shared_memory_averages_each_message_once(tmp_path: Path) -> None:
    x, y = torch.tensor([1.0, 2.0]), torch.tensor([3.0, 6.0])
    first, second = Ring(tmp_path, 0, 2, x, 16), Ring(tmp_path, 1, 2, y, 16)
    first.updated()  # nothing to read yet
    second.updated()
    second.updated()  # the first one sent nothing new
    first.updated()
    assert y.tolist() == [2.0, 4.0]
    assert x.tolist() == [2.0, 4.0]  # of [1, 2] and of [3, 6], which the second one sent before it averaged
    assert (first.exchanges, second.exchanges) == (1, 1)


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.parametrize("rival", ["sync", "shm"])
def test_a_rival_learns(rival: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "WARMUP_S", 0.2)
    config = load_config(None, cluster.DEFAULTS | dict(map(parse_assignment, TINY)), {})
    (speed,) = cluster.measure_cluster(rival, config, 1, 1.0, 0.5)  # one process, because each imports torch
    assert speed.sps > 0
    assert speed.exchanges_per_s > 0


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_an_exchange_is_compared(capsys: pytest.CaptureFixture[str]) -> None:
    exchange.main(["--size", "5000", "--pairs", "1", "--seconds", "0.5", "--keys", "--json"])
    found = json.loads(capsys.readouterr().out)["exchange_ms"]
    assert found.keys() == {"zpala", "tcp", "gloo"}
    assert all(ms > 0 for (ms,) in found.values())


@pytest.mark.parametrize(("restart_at", "window_at"), [(None, 56.0), (58.0, 62.0)])
def test_the_stopwatch_times_whole_updates_after_the_warm_up(
    restart_at: float | None, window_at: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Updates of 10 env_steps: two fill the buffer, one compiles, two are still slow, and then each takes 2 s.
    end_times = [1.0, 2.0, 50.0, 53.0, 56.0, 58.0, 60.0, 62.0, 64.0, 66.0, 68.0, 99.0]
    result = tmp_path / "result.json"
    watch = stopwatch.Stopwatch(str(result), learning_starts=25, warmup_s=4.0, window_s=5.0)
    for update, end_time in enumerate(end_times, start=1):
        monkeypatch.setattr(stopwatch, "time", SimpleNamespace(monotonic=partial(float, end_time), process_time=float))
        if end_time == restart_at:
            watch.restart()
        watch.updated(10 * update)
    measured = json.loads(result.read_text())
    assert (measured["first_update_at"], measured["window_at"]) == (50.0, window_at)
    assert (measured["window_s"], measured["env_steps_per_s"]) == (6.0, 5.0)


@pytest.mark.parametrize("task", libraries.TASKS)
def test_stable_baselines3_has_the_settings_of_every_task(task: str) -> None:
    recipe = sb3.translate(libraries.task_config(libraries.TASKS[task]))
    assert task == f"{recipe.algorithm.lower()}-{'images' if recipe.images else 'vectors'}"


def test_settings_that_stable_baselines3_lacks_are_refused() -> None:
    with pytest.raises(ConfigError, match=r"algorithm\.double"):
        sb3.translate(load_config(None, {"algorithm.name": "dqn"}, {}))


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.skipif(sys.platform != "linux", reason="pins processes to a core")
def test_the_libraries_do_the_same_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    pytest.importorskip("stable_baselines3", reason="needs the extra speed")
    monkeypatch.setattr(libraries, "ENVIRONMENTS_S", 0.05)
    learners = ["zpala-plain", "sb3"]
    if importlib.util.find_spec("sbx"):
        learners.append("sbx")
    out = tmp_path / "libraries.jsonl"
    assert (
        libraries.main(
            ["--tasks", "dqn-vectors", "--learners", *learners, "--warmup", "0", "--seconds", "0.1", "--out", str(out)]
        )
        == 0
    )
    parameters = (6 + 1) * 256 + (256 + 1) * 256 + (256 + 1) * 3  # Acrobot has 6 observations and 3 actions
    work = f" {parameters:,}; {64 // 4} |"
    assert "| DQN, Acrobot |" + work * len(learners) in capsys.readouterr().out.splitlines()
    assert [json.loads(line)["learner"] for line in out.read_text().splitlines()] == ["environments", *learners]


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_a_killed_process_ends_an_allreduce_but_not_gossip() -> None:
    task = replace(allreduce.TASKS["digits"], arguments=("--epochs", "3"))
    survivor, _ = allreduce.run(task, "all-reduce", "killed", 2, 60.0)
    assert "Connection" in survivor.error
    survivor, _ = allreduce.run(task, "zpala", "killed", 2, 60.0)
    assert not survivor.error
    assert survivor.points[-1][1] > task.killed_after
