"""``zpala env check`` ends with a reason when an environment ends or blocks its process."""

from __future__ import annotations

import ctypes
import os
import threading
from typing import Any

import pytest

from tests.diagnostics.broken_environments import Walk
from tests.rl.scripted import make_levers
from zpala.config.sections import EnvironmentConfig
from zpala.diagnostics import environment_check
from zpala.diagnostics.environment_check import examine_in_child


class Ends(Walk):
    def step(self, action: Any) -> Any:
        os._exit(3)


def blocks() -> Walk:
    ctypes.PyDLL(None).sleep(1000)  # holds the GIL, so that no timeout in this process works
    return Walk()


def crashes_later() -> Any:
    """In the search for a wrapper that helps, which uses the main thread."""
    if threading.current_thread() is threading.main_thread():
        os.abort()
    return make_levers()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("Ends", "when it was stepped: it ended its process with exit status 3"),
        ("blocks", "when it was imported or created: it has not returned from a call for 1 s"),
        ("crashes_later", "action space is Tuple"),
    ],
)
def test_an_environment_that_ends_or_blocks_its_process_is_an_error(monkeypatch: pytest.MonkeyPatch, name: str, error: str) -> None:
    monkeypatch.setattr(environment_check, "MARGIN_S", 4.0)
    found = examine_in_child(EnvironmentConfig(id=f"{__file__}:{name}", num_envs=2, timeout_s=1 if name == "blocks" else 60), 20)
    assert len(found.errors) == 1
    assert error in found.errors[0]
