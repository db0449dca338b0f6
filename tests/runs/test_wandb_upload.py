"""``run.wandb`` uploads the rows of a node to Weights & Biases; tested without a network."""

from __future__ import annotations

import json
import struct
import sys
from pathlib import Path

import pytest

from tests.runs.test_metrics_log import ROW
from zpala.config.precedence import load_config
from zpala.errors import ConfigError
from zpala.node.start import check_wandb
from zpala.runs.metrics_log import MetricsLog

pytest.importorskip("wandb")


def history(file: Path) -> list[dict[str, float]]:
    """The rows in a file that W&B has written offline: seven bytes, then records in the format of LevelDB's log."""
    from wandb.proto.wandb_internal_pb2 import Record

    data, place, content, rows = file.read_bytes(), 7, b"", []
    while place + 7 <= len(data):
        if (left := 32_768 - place % 32_768) < 7:  # a header never crosses the end of a block
            place += left
            continue
        length, kind = struct.unpack_from("<HB", data, place + 4)
        content += data[place + 7 : place + 7 + length]
        place += 7 + length
        if kind in (1, 4):  # the whole record, or its last part
            record = Record.FromString(content)
            content = b""
            if record.HasField("history"):
                rows.append({item.key or ".".join(item.nested_key): json.loads(item.value_json) for item in record.history.item})
    return rows


@pytest.mark.slow
def test_a_resumed_node_continues_its_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WANDB_MODE", "offline")
    node = tmp_path / "run" / "nodes" / "n0"
    node.mkdir(parents=True)
    (node / "config.toml").write_text("[run]\nseed = 1\n")
    for steps in ([100, 200], [150, 300]):  # killed at 200, resumed from a checkpoint at 100
        with MetricsLog(node, tensorboard=False, wandb="project") as log:
            for env_steps in steps:
                log.log({**ROW, "env_steps": env_steps})
        assert log._upload is not None
        assert log._upload._process.wait(40) == 0
    first, second = sorted(node.glob("wandb/offline-run-*/run-*.wandb"))
    assert first.name == second.name, "both are of one run"
    assert [row["_step"] for row in history(first)] == [100, 200]
    rows = history(second)
    assert [row["_step"] for row in rows] == [100, 200, 300]
    assert {key: value for key, value in rows[-1].items() if "/" in key} == {
        **{key: value for key, value in ROW.items() if "/" in key},
        "charts/env_steps": 300,
        "charts/cluster_env_steps": ROW["cluster_env_steps"],
    }


def test_without_the_extra_nothing_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "wandb", None)
    with pytest.raises(ConfigError, match=r"\[wandb\]"):
        check_wandb(load_config(None, {"run.wandb": "project"}, {}))
