"""Runs the comparisons with other software for a short time, without checking speeds."""

from __future__ import annotations

import json
import math
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from examples.benchmarks import allreduce, cluster, exchange, sb3
from examples.benchmarks.cluster_rivals import Ring
from examples.benchmarks.pairs import orders, ratio
from zpala.config.options_and_variables import parse_assignment
from zpala.config.precedence import load_config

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


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_stable_baselines3_is_measured() -> None:
    pytest.importorskip("stable_baselines3", reason="needs the extra bench")
    config = load_config(None, {"preset": "cartpole", "environment.num_envs": 2, "node.device": "cpu"}, {})
    sb3.check(config)
    assert sb3.sps(config, 1, "dummy", 0.5) > 0


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_a_killed_process_ends_an_allreduce_but_not_gossip() -> None:
    task = replace(allreduce.TASKS["digits"], arguments=("--epochs", "3"))
    survivor, _ = allreduce.run(task, "all-reduce", "killed", 2, 60.0)
    assert "Connection" in survivor.error
    survivor, _ = allreduce.run(task, "zpala", "killed", 2, 60.0)
    assert not survivor.error
    assert survivor.points[-1][1] > task.killed_after
