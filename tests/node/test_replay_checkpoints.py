"""Which checkpoints get the replay buffer, and which buffer a resumed node gets."""

import os
import shutil
from collections.abc import Mapping
from pathlib import Path

import numpy as np
import pytest
import torch

from tests.rl.rollouts import spec
from zpala.config.precedence import load_config
from zpala.node.setup.build import create_algorithm
from zpala.node.state.replay_checkpoints import ReplayCheckpointer
from zpala.rl.learning.off_policy import OffPolicy
from zpala.rl.rollout import Rollout
from zpala.runs.checkpoints import CheckpointContent, CheckpointFolder


def algorithm_with(keep_replay: object) -> OffPolicy:
    """Returns an algorithm that has filled a replay buffer of its own."""
    settings = {"algorithm.name": "tests.node.test_collectors:OwnUpdate", "algorithm.keep_replay": keep_replay}
    algorithm = create_algorithm(load_config(None, settings), spec(), 0, torch.device("cpu"))
    assert isinstance(algorithm, OffPolicy)
    algorithm.update(Rollout(spec(), 4, 2), 0.0, 0.0)
    return algorithm


def keeping(node: Path, keep_replay: object = "auto") -> ReplayCheckpointer:
    return ReplayCheckpointer(algorithm_with(keep_replay), node)


def loaded(node: Path, checkpoint: Path, task: str, keep_replay: object = "auto") -> Mapping[str, torch.Tensor]:
    algorithm = algorithm_with(keep_replay)
    ReplayCheckpointer(algorithm, node).load(checkpoint, task)
    return algorithm._saved_replay


def write(node: Path, reward: float | None) -> Path:
    replay = {} if reward is None else {"rewards": np.full(3, reward)}
    return CheckpointFolder(node / "checkpoints", "n0").write(
        CheckpointContent({"w": np.zeros(1)}, {}, {"task": "a"}, replay=replay)
    )


def test_a_slow_write_is_repeated_only_much_later_or_at_the_end(tmp_path: Path) -> None:
    auto, always = keeping(tmp_path), keeping(tmp_path, True)
    assert auto.to_save(now=0.0, final=False)
    for policy in (auto, always):
        policy.written(began=0.0, now=10.0)
    assert [bool(auto.to_save(now, final=False)) for now in (509.0, 511.0)] == [False, True]
    assert auto.to_save(now=11.0, final=True)
    assert always.to_save(now=11.0, final=False)
    auto.written(began=600.0, now=600.5)
    assert auto.to_save(now=601.0, final=False)


def test_a_buffer_that_would_fill_the_disk_is_written_only_on_request(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    size = sum(array.nbytes for array in keeping(tmp_path).to_save(now=0.0, final=True).values())
    usage = shutil.disk_usage(tmp_path)._replace(free=int(size / 0.6))
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    assert not keeping(tmp_path).to_save(now=0.0, final=True)
    assert f"the disk has only {usage.free / 1e9:.3g} GB free" in caplog.text
    assert keeping(tmp_path, True).to_save(now=0.0, final=False)


def test_one_buffer_stays_on_the_disk_until_there_is_a_newer_one(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    *_, last = (write(tmp_path, reward) for reward in (1.0, 2.0, 3.0, None, None, None, None))
    assert len(list(tmp_path.rglob("replay.safetensors"))) == 1
    assert loaded(tmp_path, last, "a")["rewards"].tolist() == [3.0] * 3
    assert "continuing with that of" in caplog.text


def test_a_node_says_why_it_resumes_without_a_buffer(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    assert not loaded(tmp_path, write(tmp_path, None), "a")
    last = write(tmp_path, 1.0)
    assert not loaded(tmp_path, last, "a", False)
    assert not loaded(tmp_path, last, "another task")
    assert loaded(tmp_path, Path(os.path.relpath(last)), "another task", True), "without a warning"
    (last / "replay.safetensors").write_bytes(b"damaged")
    assert not loaded(tmp_path, last, "a")
    reasons = (
        "no checkpoint contains one",
        "keep_replay is false",
        "the environment has changed",
        "its checksum differs",
    )
    assert all(reason in message for reason, message in zip(reasons, caplog.messages, strict=True))
