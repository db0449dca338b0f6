"""What the directory of a node says about it."""

import fcntl
import os
import platform
import threading
from pathlib import Path

import pytest

from zpala.gossip.messages import EndReason
from zpala.runs.directory import create_node_directory, is_locked, lock
from zpala.runs.process_status import ProcessStatus, read_process_facts


def test_the_facts_have_the_start_and_the_end_of_a_node(tmp_path: Path) -> None:
    directory = create_node_directory(tmp_path, "n0", config_toml="", hosts_text="n0 a:1\n")
    running = read_process_facts(directory.path)
    assert running is not None
    assert running == ProcessStatus(host=platform.node(), directory=directory.path, started=running.started, alive=True)
    directory.record(reason=EndReason.BUDGET)
    directory.finish(7)
    ended = read_process_facts(directory.path)
    assert ended is not None
    assert (ended.exit_code, ended.reason) == (7, EndReason.BUDGET)


@pytest.mark.parametrize("content", [b"", b"[]", b'{"exit_code": "none"}', b"\xff"])
def test_a_damaged_file_has_no_facts(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "run.json").write_bytes(content)
    assert read_process_facts(tmp_path) is None


def test_a_probe_of_the_lock_is_not_taken_for_a_node(tmp_path: Path) -> None:
    probe = os.open(tmp_path, os.O_RDONLY)
    fcntl.flock(probe, fcntl.LOCK_SH)
    assert not is_locked(tmp_path)
    threading.Timer(0.1, os.close, [probe]).start()
    descriptor = lock(tmp_path)
    assert is_locked(tmp_path)
    os.close(descriptor)
    assert not is_locked(tmp_path)
