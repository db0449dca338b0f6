"""Copies of the program, in which nodes can use its functions and classes."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import pytest
import torch

from zpala.cluster.fork_server import AVAILABLE, Copy, copies_can_train
from zpala.cluster.launch import needs_copy
from zpala.config.precedence import load_config
from zpala.errors import ConfigError
from zpala.system.user_code import objects as user_objects
from zpala.system.user_code.objects import name_of

pytestmark = pytest.mark.skipif(not AVAILABLE, reason="only Linux copies processes that have loaded PyTorch")


@pytest.mark.timeout(60)
def test_a_copy_computes_in_parallel_and_leaves_the_files_of_the_program() -> None:
    torch.set_num_threads(2)
    matrix = torch.ones(400, 400, dtype=torch.float32)
    try:
        with tempfile.TemporaryDirectory() as folder:
            result = Path(folder) / "result"

            def compute() -> None:
                result.write_text(str(float((matrix @ matrix).exp().clamp(max=2).sum())))
                sys.exit(7)

            matrix @ matrix  # starts threads, which the copy doesn't have
            assert Copy(compute).wait(30.0) == 7
            assert result.read_text() == "320000.0"
    finally:
        torch.set_num_threads(1)


@pytest.mark.timeout(60)
def test_a_program_that_has_used_cuda_is_not_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    config = load_config(None, {"environment.id": name_of(lambda: None)}, {})
    assert copies_can_train()
    assert needs_copy(config)
    monkeypatch.setattr(torch.cuda, "_is_in_bad_fork", lambda: True)
    with pytest.raises(ConfigError, match=r"^function: only this program has it, and the program has used CUDA"):
        needs_copy(config)
    monkeypatch.setattr(user_objects, "script_file", lambda: "/a/train.py")
    assert not needs_copy(load_config(None, {"environment.id": "/a/train.py:make"}, {})), "another process can import it"
