"""Which checkpoints get the replay buffer, and which buffer a resumed node gets."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from zpala.config.precedence import load_config
from zpala.node.replay_keeping import ReplayKeeping
from zpala.rl.action_spaces import Discrete
from zpala.rl.spec import EnvironmentSpec
from zpala.runs.checkpoints import CheckpointFolder, Content

GB = 10**9
PONG = EnvironmentSpec("ALE/Pong-v5", (4, 84, 84), np.dtype(np.uint8), Discrete(6), 4, True, "pong")


@pytest.fixture(autouse=True)
def disk_of_100_gb(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda path: mock.Mock(free=100 * GB))


def keeping(node: Path, keep_replay: object = "auto", *, deterministic: bool = False) -> ReplayKeeping:
    settings = {"algorithm.name": "dqn", "algorithm.capacity": 10**6, "algorithm.keep_replay": keep_replay}
    return ReplayKeeping(load_config(None, {**settings, "run.deterministic": deterministic}, {}), node, now=0.0)


def write(node: Path, reward: float | None) -> Path:
    replay = {} if reward is None else {"rewards": np.full(3, reward)}
    return CheckpointFolder(node / "checkpoints", "n0", 1e9).write(
        Content({"w": np.zeros(1)}, {}, {"task": "a"}, replay=replay)
    )


def test_a_large_buffer_is_written_only_after_long_collecting(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    auto = keeping(tmp_path)
    auto.announce(PONG)
    assert "the replay buffer grows to 7." in caplog.text
    assert auto.admit(10**7, now=0.0)
    assert [auto.admit(GB, now) for now in (300.0, 600.0, 900.0, 1200.0)] == [False, True, False, True]
    assert not auto.admit(60 * GB, now=1e9)
    assert "the disk has only 100 GB free" in caplog.text
    assert keeping(tmp_path, True).admit(60 * GB, now=0.0)
    assert keeping(tmp_path, deterministic=True).admit(GB, now=0.0)


def test_one_buffer_stays_on_the_disk_until_there_is_a_newer_one(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    *_, last = (write(tmp_path, reward) for reward in (1.0, 2.0, 3.0, None, None, None, None))
    assert len(list(tmp_path.rglob("replay.safetensors"))) == 1
    assert keeping(tmp_path).load(last, "a")["rewards"].tolist() == [3.0] * 3
    assert "continuing with that of" in caplog.text


def test_a_node_says_why_it_resumes_without_a_buffer(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    assert not keeping(tmp_path).load(write(tmp_path, None), "a")
    last = write(tmp_path, 1.0)
    assert not keeping(tmp_path, False).load(last, "a")
    assert not keeping(tmp_path).load(last, "another task")
    assert keeping(tmp_path, True).load(Path(os.path.relpath(last)), "another task"), "without a warning"
    (last / "replay.safetensors").write_bytes(b"damaged")
    assert not keeping(tmp_path).load(last, "a")
    reasons = (
        "no checkpoint contains one",
        "keep_replay is false",
        "the environment has changed",
        "its checksum differs",
    )
    assert all(reason in message for reason, message in zip(reasons, caplog.messages, strict=True))
