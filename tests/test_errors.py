"""The descriptions of exit statuses."""

from __future__ import annotations

import signal

import pytest

from zpala.errors import ExitCode, describe_status


@pytest.mark.parametrize(
    ("status", "words"),
    [
        (ExitCode.ACTORS, "an environment failed or timed out"),
        (128 + signal.SIGTERM, "killed by signal 15 (SIGTERM)"),
        (ExitCode.STOPPED, "stopped by zpala stop, SIGTERM or SIGUSR1"),
        (128 + signal.SIGKILL, "out of memory"),
        (128 + signal.SIGSEGV, "(SIGSEGV): native code"),
        (128 + signal.SIGUSR1, "(SIGUSR1)"),
        (77, "unknown status"),
        (255, "unknown status"),
    ],
)
def test_every_status_has_a_description(status: int, words: str) -> None:
    assert words in describe_status(status)
