"""Which run a repeated command of ``zpala node`` continues."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.errors import RunDirectoryError
from zpala.gossip.hosts import HostList, parse_hosts
from zpala.gossip.messages import Condition, Status
from zpala.network.status_client import Answer
from zpala.node import resume
from zpala.node.resume import finished_run, run_to_continue
from zpala.runs.checkpoints import CheckpointFolder, Content
from zpala.runs.directory import create_node_directory, default_run_directory

HOSTS = "n0 127.0.0.1:5670\nn1 127.0.0.1:5671\n"


def settings(**overrides: object) -> Config:
    return load_config(None, {"preset": "cartpole", **overrides}, {})


def hosts(text: str = HOSTS) -> HostList:
    return parse_hosts(text, "hosts.txt")


def trained(run: Path, reason: str, config: Config | None = None) -> Path:
    """The directory of a run in which n0 has written a checkpoint for ``reason``."""
    directory = create_node_directory(run, "n0", config_toml=(config or settings()).to_toml(), hosts_text=HOSTS, command=[])
    state = {"finish_reason": reason, "run": {"nonce": "01" * 8}}
    CheckpointFolder(directory.checkpoints_path, "n0", 3600.0).write(Content({"x": np.zeros(1, np.float32)}, {}, state))
    return run


@pytest.fixture(autouse=True)
def alone(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """No other node answers."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(resume, "ask", lambda hosts, keys, answer_s: [Answer(host) for host in hosts])


def new_run() -> Path:
    return default_run_directory("CartPole-v1", "cartpole", 1)


@pytest.mark.parametrize("reason", ["running", "signal", "failure"])
def test_an_unfinished_run_continues_with_the_same_settings_and_nodes(reason: str) -> None:
    run = trained(new_run(), reason)
    assert run_to_continue(settings(), hosts(), "n0") == run
    assert run_to_continue(settings(), hosts(HOSTS + "n2 127.0.0.1:5672\n"), "n0") == run, "nodes may be added"
    assert run_to_continue(settings(**{"node.device": "cuda"}), hosts(), "n0") == run, "it doesn't affect learning"
    assert run_to_continue(settings(**{"algorithm.lr": 0.5}), hosts(), "n0") is None
    assert run_to_continue(settings(), hosts("a 127.0.0.1:5670\nn0 127.0.0.1:5671\n"), "n0") is None
    assert run_to_continue(settings(), hosts(), "n1") is None


def test_after_a_finished_run_a_new_one_begins_even_if_an_older_one_did_not_finish() -> None:
    older = trained(Path("runs/CartPole-v1__cartpole__s1__20200101-000000__aaaaaa"), "running")
    finished = trained(new_run(), "budget")
    assert run_to_continue(settings(), hosts(), "n0") is None
    shutil.rmtree(finished)
    assert run_to_continue(settings(), hosts(), "n0") == older


def test_a_new_run_begins_if_the_users_code_has_changed(tmp_path: Path) -> None:
    file = tmp_path / "mine.py"
    file.write_text("def make(): ...\n")
    os.utime(file, (1.0, 1.0))
    config = settings(**{"environment.id": f"{file}:make"})
    run = trained(default_run_directory(config.environment.label, "cartpole", 1), "signal", config)
    assert run_to_continue(config, hosts(), "n0") == run
    os.utime(file)
    os.utime(run / "nodes/n0/config.toml", (2.0, 2.0))
    assert run_to_continue(config, hosts(), "n0") is None


def test_only_the_last_run_with_these_settings_is_a_finished_one() -> None:
    trained(new_run(), "budget")
    assert finished_run(settings(), hosts(), "n0") == b"\1" * 8
    assert finished_run(settings(**{"algorithm.lr": 0.5}), hosts(), "n0") == b""
    assert finished_run(settings(), hosts(), "n1") == b""


def test_a_given_directory_continues_unless_its_run_has_finished() -> None:
    unfinished, finished = trained(Path("a"), "signal"), trained(Path("b"), "target")
    assert run_to_continue(settings(**{"run.directory": "a"}), hosts(), "n0") == unfinished
    assert run_to_continue(settings(**{"run.directory": "new"}), hosts(), "n0") is None
    with pytest.raises(RunDirectoryError, match=r"b: this run has finished.*another --run-dir"):
        run_to_continue(settings(**{"run.directory": str(finished)}), hosts(), "n0")


def test_a_node_whose_peers_have_begun_a_new_run_joins_them(monkeypatch: pytest.MonkeyPatch) -> None:
    run = trained(new_run(), "running")

    def answers(*nonces: bytes) -> Any:
        condition = Condition(phase="running")
        found = [Answer(hosts()[1], Status(node="", rank=1, nonce=nonce, agreement={}, condition=condition, peers=())) for nonce in nonces]
        return lambda hosts, keys, answer_s: found

    monkeypatch.setattr(resume, "ask", answers(b"\2" * 8))
    assert run_to_continue(settings(), hosts(), "n0") is None
    for waiting_or_same in (b"", b"\1" * 8):
        monkeypatch.setattr(resume, "ask", answers(waiting_or_same))
        assert run_to_continue(settings(), hosts(), "n0") == run
