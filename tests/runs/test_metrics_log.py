"""Rows of metrics: files, TensorBoard, console lines, and full disks."""

import json
import logging
import os
from contextlib import closing
from pathlib import Path

import pytest

from zpala.runs.metrics_log import MetricsLog, format_return, read_rows

ROW: dict[str, float | int | str] = {
    "node": "n0",
    "env_steps": 120_000,
    "cluster_env_steps": 480_000,
    "charts/SPS": 1234.5,
    "charts/episodic_return": 431.25,
    "charts/episodic_return_count": 100,
    "charts/learning_rate": 7e-4,
    "gossip/averaged": 3,
    "gossip/live": 3,
    "gossip/exchanges": 812,
    "gossip/staleness_wait_fraction": 0.004,
    "gossip/staleness_mean": 2.15,
    "gossip/consensus_distance": 0.00123,
    "phase": "running",
}


def test_rows_are_on_disk_as_soon_as_they_are_logged(tmp_path: Path) -> None:
    with closing(MetricsLog(tmp_path, tensorboard=False)) as log:
        log.log(ROW)
        log.log({"env_steps": 2})
        assert list(read_rows(tmp_path / "metrics.jsonl")) == [ROW, {"env_steps": 2}]
        log.close()  # It may be closed twice.


def test_what_is_not_finite_becomes_null(tmp_path: Path) -> None:
    with closing(MetricsLog(tmp_path, tensorboard=False)) as log:
        log.log({"a": float("nan"), "b": float("inf"), "c": 1.5})
    assert json.loads((tmp_path / "metrics.jsonl").read_text()) == {"a": None, "b": None, "c": 1.5}


def test_a_missing_directory_is_logged_once_and_training_continues(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    log = MetricsLog(tmp_path / "absent", tensorboard=False)
    with caplog.at_level(logging.WARNING, logger="zpala"):
        for _ in range(3):
            log.log(ROW)
    log.close()
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    assert "training continues" in caplog.text


def test_a_full_disk_costs_rows_but_not_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    write = os.write
    room = [1000]

    def short_write(descriptor: int, data: bytes) -> int:
        part = data[: room[0]]
        room[0] -= len(part)
        if not part:
            raise OSError(28, "No space left on device")
        return write(descriptor, part)

    with closing(MetricsLog(tmp_path, tensorboard=False)) as log:
        log.log({"row": 1})
        monkeypatch.setattr(os, "write", short_write)
        room[0] = 5
        log.log({"row": 2})  # cut after five bytes
        log.log({"row": 3})  # nothing fits
        room[0] = 1000
        log.log({"row": 4})
    assert list(read_rows(tmp_path / "metrics.jsonl")) == [{"row": 1}, {"row": 4}]
    assert caplog.text.count("can't write metrics.jsonl") == 1


def test_the_first_row_after_a_crash_does_not_join_a_partial_line(tmp_path: Path) -> None:
    (tmp_path / "metrics.jsonl").write_text('{"row": 1}\n{"ro')
    with closing(MetricsLog(tmp_path, tensorboard=False)) as log:
        log.log({"row": 3})
    assert list(read_rows(tmp_path / "metrics.jsonl")) == [{"row": 1}, {"row": 3}]


def test_tensorboard_gets_the_tags_and_the_step(tmp_path: Path) -> None:
    accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    with closing(MetricsLog(tmp_path, tensorboard=True, hyperparameters="[run]\nseed = 1\n")) as log:
        log.log(ROW)
    events = accumulator.EventAccumulator(str(tmp_path / "tb"))
    events.Reload()
    assert set(events.Tags()["scalars"]) == {key for key in ROW if "/" in key} | {
        "charts/env_steps",
        "charts/cluster_env_steps",
    }
    (event,) = events.Scalars("charts/episodic_return")
    assert (event.step, event.value) == (480_000, 431.25)
    assert events.Tags()["tensors"] == ["hyperparameters/text_summary"]


def test_tensorboard_keeps_the_points_of_the_checkpoint_that_a_node_resumes_from(tmp_path: Path) -> None:
    accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    with closing(MetricsLog(tmp_path, tensorboard=True)) as log:
        for env_steps in (100, 200, 300):
            log.log({"env_steps": env_steps, "eval/return": 1.0})
    MetricsLog(tmp_path, tensorboard=True, env_steps=200).close()
    events = accumulator.EventAccumulator(str(tmp_path / "tb")).Reload()
    assert [event.step for event in events.Scalars("eval/return")] == [100, 200]


def test_a_broken_tensorboard_ends_nothing(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    pytest.importorskip("tensorboard")
    (tmp_path / "tb").write_text("a file where the directory should be")
    with closing(MetricsLog(tmp_path, tensorboard=True)) as log:
        log.log(ROW)
    assert len(list(read_rows(tmp_path / "metrics.jsonl"))) == 1
    assert caplog.text.count("can't write TensorBoard") == 1


def test_a_return_has_at_least_three_significant_digits() -> None:
    values = (1234.56, 12.34, 0.5, -0.001234, 1.234e-9, -0.0)
    assert list(map(format_return, values)) == ["1234.6", "12.3", "0.500", "-0.00123", "1.23e-09", "0.00"]
