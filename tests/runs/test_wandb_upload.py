"""``run.wandb`` uploads the rows of a node to Weights & Biases; tested without a network."""

import json
import os
import socket
import struct
import subprocess
import sys
from collections.abc import Sequence
from http.server import BaseHTTPRequestHandler, HTTPServer
from importlib.util import find_spec
from pathlib import Path
from threading import Thread

import pytest

from tests.runs.test_metrics_log import ROW
from tests.waiting import LIMIT_S
from zpala.config.precedence import load_config
from zpala.errors import ConfigError
from zpala.node.start import check_wandb

pytestmark = pytest.mark.skipif(find_spec("wandb") is None, reason="needs the extra wandb")

NODE = """
import json, sys, time
from contextlib import closing
from pathlib import Path
from zpala.runs import wandb_upload
from zpala.runs.metrics_log import MetricsLog
from zpala.system.stdio import end_process

node = Path(sys.argv[1])
wandb_upload.NETWORK_TIMEOUT_S = float(sys.argv[3])
wandb_upload.FIRST_RETRY_S = 0.1
upload = wandb_upload.WandbUpload(node, "project")
with closing(MetricsLog(node, tensorboard=False)) as log:
    for row in json.loads(sys.argv[2]):
        log.log(row)
while (node / "keep training").exists():
    time.sleep(0.05)
upload.close()
end_process(75)
"""


def history(file: Path) -> list[dict[str, float]]:
    """The rows in an offline file of W&B: seven bytes, then records in the format of LevelDB's log."""
    messages = pytest.importorskip("wandb.proto.wandb_internal_pb2")  # This ignores the warnings of the import.

    data, place, content, rows = file.read_bytes(), 7, b"", []
    while place + 7 <= len(data):
        if (left := 32_768 - place % 32_768) < 7:  # a header never crosses the end of a block
            place += left
            continue
        length, kind = struct.unpack_from("<HB", data, place + 4)
        content += data[place + 7 : place + 7 + length]
        place += 7 + length
        if kind in (1, 4):  # the whole record, or its last part
            record = messages.Record.FromString(content)
            content = b""
            if record.HasField("history"):
                rows.append(
                    {item.key or ".".join(item.nested_key): json.loads(item.value_json) for item in record.history.item}
                )
    return rows


def run_node(
    node: Path, steps: list[int], timeout_s: float, evaluations: Sequence[float] = (), **variables: str
) -> list[str]:
    """Logs ``steps`` and the last ``evaluations`` in a process that ends as a node does, and returns its stderr."""
    node.mkdir(parents=True, exist_ok=True)
    (node / "config.toml").write_text("[run]\nseed = 1\n")
    rows = [{**ROW, "cluster_env_steps": env_steps} for env_steps in steps]
    rows += [{**rows[-1], "eval/return": value, "eval/cluster_env_steps": steps[-1]} for value in evaluations]
    environ = {name: value for name, value in os.environ.items() if not name.startswith("WANDB_")}
    environ |= {"HOME": str(node), **variables}
    command = [sys.executable, "-c", NODE, str(node), json.dumps(rows), str(timeout_s)]
    ended = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=LIMIT_S, check=False)
    assert ended.returncode == 75, ended.stderr
    assert ended.stdout == ""
    return ended.stderr.splitlines()


@pytest.mark.slow
def test_a_resumed_node_continues_its_run(tmp_path: Path) -> None:
    node = tmp_path / "run" / "nodes" / "n0"
    assert run_node(node, [100, 200], timeout_s=LIMIT_S, WANDB_MODE="offline") == []
    # The node was killed at 200, and resumes from a checkpoint at 100.
    assert run_node(node, [150, 300], timeout_s=LIMIT_S, evaluations=[7.0, 8.0], WANDB_MODE="offline") == []
    first, second = sorted(node.glob("wandb/offline-run-*/run-*.wandb"))
    assert first.name == second.name, "both are of one run"
    assert [row["_step"] for row in history(first)] == [100, 200]
    *rows, evaluation, last_evaluation = history(second)
    assert [row.get("eval/return") for row in (evaluation, last_evaluation)] == [7.0, 8.0]
    assert [row["_step"] for row in rows] == [100, 200, 300]
    assert {key: value for key, value in rows[-1].items() if "/" in key} == {
        **{key: value for key, value in ROW.items() if "/" in key},
        "charts/env_steps": ROW["env_steps"],
        "charts/cluster_env_steps": 300,
    }


@pytest.mark.slow
def test_a_server_that_never_answers_costs_one_warning(tmp_path: Path) -> None:
    """The process ends while ``wandb.init`` waits. Without a timeout, wandb's exit function would wait forever."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = f"http://127.0.0.1:{server.getsockname()[1]}"
        (warning,) = run_node(tmp_path / "n0", [100], timeout_s=4.0, WANDB_BASE_URL=url, WANDB_API_KEY="0" * 40)
    assert "Weights & Biases" in warning


@pytest.mark.slow
def test_a_failed_start_is_tried_again_and_costs_one_warning(tmp_path: Path) -> None:
    keep_training = tmp_path / "keep training"
    keep_training.touch()
    attempts = []

    class Refusing(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            if b"RunResumeStatus" in self.rfile.read(int(self.headers["Content-Length"])):
                attempts.append(self.path)
            if len(attempts) == 2:
                keep_training.unlink(missing_ok=True)
            self.send_error(400)

    with HTTPServer(("127.0.0.1", 0), Refusing) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        try:
            warnings = run_node(tmp_path, [100], timeout_s=LIMIT_S, WANDB_BASE_URL=url, WANDB_API_KEY="0" * 40)
        finally:
            server.shutdown()
    assert len(attempts) >= 2
    assert len(warnings) == 1


@pytest.mark.slow
def test_a_missing_key_costs_one_warning(tmp_path: Path) -> None:
    (warning,) = run_node(tmp_path / "n0", [100], timeout_s=LIMIT_S, WANDB_BASE_URL="http://127.0.0.1:1")
    assert "wandb login" in warning


def test_without_the_extra_nothing_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "wandb", None)
    with pytest.raises(ConfigError, match=r"\[wandb\]"):
        check_wandb(load_config(None, {"run.wandb": "project"}))
