"""Fixtures that call ``zpala`` in this process."""

import sys
from pathlib import Path

import pytest

from tests.cli.helpers import Run
from zpala.cli import commands as cli
from zpala.config.sections import Config
from zpala.node import start


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Calls the command in this process; returns exit status, stdout and stderr."""
    monkeypatch.delenv("ZPALA_PEERS", raising=False)
    # A busy machine must not add lines to stderr.
    monkeypatch.setattr("zpala.system.wait_notices.FIRST_NOTICE_S", 600.0)

    def call(*arguments: str) -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "argv", ["zpala", *arguments])
        with pytest.raises(SystemExit) as caught:
            cli.main()
        output = capsys.readouterr()
        return int(caught.value.code or 0), output.out, output.err

    return call


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Config, Path]]:
    """What ``zpala node`` would have started."""
    calls: list[tuple[Config, Path]] = []

    def record(config: Config, *, peers: Path, resume: str) -> int:
        assert resume == "unfinished"
        calls.append((config, peers))
        return 0

    monkeypatch.setattr(start, "start_node", record)
    return calls
