"""Checkpoints: atomic writes, verification, removal of old ones, and full disks."""

import errno
import itertools
import json
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from tests.runs.evaluations import evaluation_json
from tests.soak.checkpoints import kill_while_writing
from zpala.errors import RunDirectoryError
from zpala.runs.checkpoints import (
    CheckpointContent,
    CheckpointFolder,
    archived_paths,
    best_checkpoint,
    checkpoint_paths,
    load_checkpoint,
    result_path,
    verified_replay,
)
from zpala.runs.directory import FORMAT_VERSION
from zpala.runs.retention import DEFAULT_LIMIT, retained

MODEL = {"a.weight": np.arange(6, dtype=np.float32).reshape(2, 3), "a.bias": np.zeros(3, dtype=np.float32)}
OPTIMIZER = {"square_average": np.full(16, 0.5, dtype=np.float32)}


def folder(node: Path) -> CheckpointFolder:
    return CheckpointFolder(node / "checkpoints", "n0", limit=4)


def content(number: int = 0, **state: object) -> CheckpointContent:
    return CheckpointContent(
        MODEL, OPTIMIZER, {"updates": number, **state}, {"generator": np.arange(5, dtype=np.uint8)}
    )


def updates(node: Path) -> list[int]:
    """Which checkpoints are there, oldest first."""
    return [load_checkpoint(path).state["updates"] for path in checkpoint_paths(node / "checkpoints")]


def test_a_checkpoint_is_read_back_bit_for_bit(tmp_path: Path) -> None:
    whole = np.arange(12, dtype=np.float32).reshape(3, 4)
    saved = CheckpointContent(
        {**MODEL, "slice": whole.T},
        OPTIMIZER,
        {"saved_at": 1.0},
        {"steps": np.array(7)},
        {"rewards": whole},
        [{"a": [1]}, {}],
    )
    folder(tmp_path).write(saved)
    found = load_checkpoint(tmp_path, complete=True)
    assert (found.node, found.state["saved_at"]) == ("n0", 1.0)
    assert found.wrapper_states == load_checkpoint(tmp_path).wrapper_states == saved.wrapper_states
    np.testing.assert_array_equal(load_file(verified_replay(found.path))["rewards"], whole)
    for part in ("model", "optimizer", "local"):
        arrays, expected = getattr(found, part), getattr(saved, part)
        assert arrays.keys() == expected.keys()
        for name, array in expected.items():
            np.testing.assert_array_equal(arrays[name], array)
            assert arrays[name].shape == array.shape


def test_a_model_from_shortly_before_any_moment_is_retained() -> None:
    kept: list[int] = []
    for newest in range(1, 2017):  # a week, with a checkpoint every 5 minutes
        kept = retained([*kept, newest], DEFAULT_LIMIT)
        assert len(kept) == min(newest, DEFAULT_LIMIT)
        assert kept[0] == 1
        ages = [newest - number for number in reversed(kept)]
        assert ages[:3] == [0, 1, 2][:newest]
        # The last checkpoint before a collapse is at most twice as old as the collapse.
        assert all(older <= 2 * (newer + 1) for newer, older in itertools.pairwise(ages))
    assert retained(kept, 3) == [2014, 2015, 2016]


def test_checkpoints_thin_out_with_age(tmp_path: Path) -> None:
    checkpoints = CheckpointFolder(tmp_path / "checkpoints", "n0", limit=8)
    for number in range(1, 31):
        checkpoints.write(content(number), final=number % 10 == 0)
    assert updates(tmp_path) == [1, 15, 22, 25, 27, 28, 29, 30]


def test_the_model_of_a_finished_run_outlives_every_extension(tmp_path: Path) -> None:
    def finish(node: Path, value: float, budget: int) -> None:
        model = {"w": np.full(1, value, dtype=np.float32)}
        state = {"finish_reason": "budget", "budget": budget}
        folder(node).write(CheckpointContent(model, OPTIMIZER, state, replay=MODEL), final=True)

    nodes = [tmp_path / "nodes" / name for name in ("n0", "n1")]
    for rank, node in enumerate(nodes):
        for _ in range(1 + rank):  # The nodes' numbers differ.
            folder(node).write(content())
        for value, budget in ((1, 100), (1, 100), (2, 200), (3, 200)):
            finish(node, value, budget)
        folder(node).write(content(finish_reason="signal"), final=True)
        for _ in range(4):
            folder(node).write(replace(content(), replay=MODEL))
        archive = {path.name: load_checkpoint(path, complete=True) for path in archived_paths(node / "checkpoints")}
        values = {name: checkpoint.model["w"].item() for name, checkpoint in archive.items()}
        assert values == {"final-100": 1, "final-200": 2, "final-200-2": 3}
        assert len(list(node.rglob("replay.safetensors"))) == 1


def test_a_best_model_that_was_not_beaten_is_archived(tmp_path: Path) -> None:
    checkpoints = folder(tmp_path)
    changes: list[dict[str, str]] = [
        {},
        {},
        {"evaluation_task": "b"},
        {"evaluation_task": "b", "best_by": "min env/cost"},
    ]
    for number, change in enumerate(changes):
        checkpoints.keep_as_best(checkpoints.write_model(content(number, cluster_env_steps=10 * number, **change)))
    numbers = {path.name: load_checkpoint(path).state["updates"] for path in (tmp_path / "checkpoints").iterdir()}
    assert numbers == {"best-10": 1, "best-20": 2, "best": 3}


def test_a_folder_of_the_user_is_not_taken_for_an_unfinished_checkpoint(tmp_path: Path) -> None:
    copy = shutil.copytree(folder(tmp_path).write(content(1)), tmp_path / "checkpoints/paper/figure-2")
    folder(tmp_path).prepare()
    assert load_checkpoint(copy).state["updates"] == 1


def test_output_files_are_not_written_into_checkpoints(tmp_path: Path) -> None:
    checkpoint = folder(tmp_path).write(content())
    assert result_path(tmp_path / "best", "video.mp4") == tmp_path / "best-video.mp4", (
        "a folder RUN/best would hide the model"
    )
    assert result_path(tmp_path, "video.mp4") == tmp_path / "video.mp4"
    assert result_path(checkpoint, "video.mp4") == tmp_path / "000001-video.mp4", "the checkpoint will be removed"
    assert result_path(tmp_path / "checkpoints", "video.mp4") == tmp_path / "video.mp4"


@pytest.mark.parametrize(
    "name", ["checksums.json", "state.json", "model.safetensors", "optimizer.safetensors", "local.safetensors"]
)
@pytest.mark.parametrize("damage", ["empty", "missing", "one bit"])
def test_a_damaged_checkpoint_is_skipped_with_its_reason(
    tmp_path: Path, name: str, damage: str, caplog: pytest.LogCaptureFixture
) -> None:
    checkpoints = folder(tmp_path)
    checkpoints.write(content(1))
    file = checkpoints.write(content(2), final=True) / name
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    if damage == "missing":
        file.unlink()
    else:
        file.write_bytes(b"" if damage == "empty" else bytes(data))
    assert load_checkpoint(tmp_path, complete=True).state["updates"] == 1
    assert name in caplog.text
    with pytest.raises(RunDirectoryError, match="final"):
        load_checkpoint(file.parent, complete=True)
    assert load_checkpoint(tmp_path).state["updates"] == (
        2 if name in ("optimizer.safetensors", "local.safetensors") else 1
    )


def test_no_checkpoint_and_one_that_lists_no_files(tmp_path: Path) -> None:
    with pytest.raises(RunDirectoryError, match="no checkpoint yet"):
        load_checkpoint(tmp_path)
    path = folder(tmp_path).write(content())
    (path / "checksums.json").write_text(json.dumps({"format_version": FORMAT_VERSION, "files": {}}))
    with pytest.raises(RunDirectoryError, match=r"incomplete: missing state\.json, manifest\.toml, model"):
        load_checkpoint(path)


def test_the_final_checkpoint_of_an_earlier_process_is_kept_as_one_among_others(tmp_path: Path) -> None:
    folder(tmp_path).write(content(1), final=True)
    resumed = folder(tmp_path)
    resumed.prepare()
    resumed.write(content(2))
    resumed.write(content(3), final=True)
    assert updates(tmp_path) == [1, 2, 3]
    assert checkpoint_paths(tmp_path / "checkpoints")[-1].name == "final"


@pytest.mark.slow
def test_a_killed_process_loses_no_checkpoint_that_was_written(tmp_path: Path) -> None:
    rng = random.Random(1)
    interrupted_writes = (kill_while_writing(tmp_path / str(series), 12, rng) for series in range(10))
    assert any(interrupted_writes), "no kill interrupted a write"


def keep_evaluated(checkpoints: CheckpointFolder, number: int) -> None:
    model = checkpoints.write_model(content(number))
    (model / "evaluation.json").write_text(evaluation_json(number))
    checkpoints.keep_as_best(model)


@pytest.mark.slow
@pytest.mark.usefixtures("bucket")
def test_in_a_bucket_a_kill_at_any_moment_leaves_the_newest_and_the_best(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    node = tmp_path / "node"
    checkpoints = folder(node)
    checkpoints.write(content(1), final=True)
    keep_evaluated(checkpoints, 1)
    # Each moment is what a kill would have left, with the number of the checkpoint that was being written.
    moments: list[tuple[Path, int]] = []

    def after_a_copy(change: Callable[..., None]) -> Callable[..., None]:
        def changed(*arguments: Any, **options: Any) -> None:
            moments.append((shutil.copytree(node, tmp_path / str(len(moments))), number))
            change(*arguments, **options)

        return changed

    with monkeypatch.context() as patch:
        for name in ("replace", "unlink", "rmdir", "fsync"):
            patch.setattr(os, name, after_a_copy(getattr(os, name)))
        for number in range(2, 6):
            checkpoints.write(content(number), final=number == 2)
            if number == 2:
                keep_evaluated(checkpoints, number)
    assert updates(node) == [1, 3, 4, 5]
    assert sorted(os.listdir(node / "checkpoints")) == ["000001", "000003", "000004", "000005", "best"]
    for left, number in moments:
        assert load_checkpoint(left, complete=True).state["updates"] in (number - 1, number)
        best = best_checkpoint([left])
        assert best is not None
        assert (best / "evaluation.json").exists()
        assert load_checkpoint(best).state["updates"] in (min(number - 1, 2), 2)
        folder(left).prepare()
        assert all(load_checkpoint(path, complete=True) for path in (left / "checkpoints").iterdir())
    assert not caplog.messages, "an unfinished checkpoint is not a damaged one"


def test_a_complete_checkpoint_stays_when_a_later_step_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_at_the_end(descriptor: int) -> None:
        if (tmp_path / "checkpoints/final/checksums.json").exists():
            raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "fsync", fail_at_the_end)
    with pytest.raises(OSError, match="Input/output"):
        folder(tmp_path).write(content(1), final=True)
    assert updates(tmp_path) == [1]


FULL = """
import sys, numpy as np
from pathlib import Path
from zpala.runs.checkpoints import CheckpointFolder, CheckpointContent
node, sizes, final = Path(sys.argv[1]), map(int, sys.argv[2].split(",")), sys.argv[3] == "final"
try:
    for floats in sizes:
        vector = np.ones(floats, dtype=np.float32)
        content = CheckpointContent({"w": vector}, {"v": vector}, {"saved_at": 1.0, "updates": floats})
        CheckpointFolder(node / "checkpoints", "n0").write(content, final=final)
except OSError as error:
    sys.exit(error.errno)
"""


@pytest.mark.slow
def test_a_full_disk_costs_no_complete_checkpoint_and_the_last_one_keeps_its_model(tmp_path: Path) -> None:
    """On a real file system of 450 kB, 120 kB fit and 400 kB don't. The last checkpoint's model has 200 kB."""
    write = f'"{sys.executable}" -c "$PROGRAM" node'
    script = f"""
        mkdir -p node && mount -t tmpfs -o size=450k tmpfs node || exit 99
        {write} 10,10,15000 running; echo "first $?"
        {write} 50000 running; echo "second $?"
        {write} 50000 final; echo "third $?"
        cp -r node/checkpoints copy
    """
    variables = {"PROGRAM": FULL, "PYTHONPATH": str(Path(__file__).parents[2]), "PATH": "/usr/bin:/bin:/usr/sbin:/sbin"}
    done = subprocess.run(
        ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", script],
        cwd=tmp_path,
        env=variables,
        capture_output=True,
        text=True,
    )
    if done.returncode == 99 or "unshare" in done.stderr:
        pytest.skip("this machine lets nobody mount a file system")
    assert done.stdout.split("\n")[:3] == ["first 0", f"second {errno.ENOSPC}", "third 0"], done.stderr
    paths = checkpoint_paths(tmp_path / "copy")
    assert [path.name for path in paths] == ["000001", "000002", "000003", "final"]
    assert load_checkpoint(paths[2], complete=True).state["updates"] == 15_000
    assert load_checkpoint(paths[3]).model["w"].size == 50_000
    with pytest.raises(RunDirectoryError, match=r"incomplete: missing optimizer\.safetensors"):
        load_checkpoint(paths[3], complete=True)
    assert sorted((tmp_path / "copy").iterdir()) == paths


def test_a_replay_buffer_that_fills_the_disk_costs_neither_the_checkpoint_nor_the_older_buffer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fill_disk(arrays: object, file: Path) -> None:
        assert updates(tmp_path) == [1, 2], "the checkpoint is complete before"
        file.write_bytes(b"a part")
        raise OSError("No space left on device")

    first = folder(tmp_path).write(replace(content(1), replay=MODEL))
    monkeypatch.setattr("zpala.runs.checkpoints.save_file", fill_disk)
    folder(tmp_path).write(replace(content(2), replay=MODEL), final=True)
    assert "the replay buffer can't be written (No space" in caplog.text
    assert list(tmp_path.rglob("replay.safetensors")) == [verified_replay(first)]


def test_only_an_evaluated_model_is_the_best(tmp_path: Path) -> None:
    nodes = [tmp_path / name for name in ("n0", "n1")]
    for node in nodes:
        folder(node).write(content(1))
        folder(node).write(content(2))
    assert best_checkpoint(nodes) is None
    for number in (2, 3):
        keep_evaluated(folder(nodes[0]), number)
    assert best_checkpoint(nodes) == nodes[0] / "checkpoints/best"
    assert load_checkpoint(nodes[0] / "checkpoints/best").state["updates"] == 3
    for number in range(3, 7):
        folder(nodes[0]).write(content(number))
    assert updates(nodes[0]) == [1, 4, 5, 6], "the oldest, and the newest"
