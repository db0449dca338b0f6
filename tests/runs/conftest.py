"""Fixtures for the tests of run directories."""

import errno
import fcntl
import os
from pathlib import Path
from typing import NoReturn

import pytest


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the file system a mounted bucket: it renames only files, and has no hard links, locks or fsync."""
    replace = os.replace

    def refuse(*arguments: object) -> NoReturn:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    def rename_file(source: Path, target: Path) -> None:
        if source.is_dir():
            refuse()
        replace(source, target)

    monkeypatch.setattr(os, "rename", rename_file)
    monkeypatch.setattr(os, "replace", rename_file)
    monkeypatch.setattr(os, "link", refuse)
    monkeypatch.setattr(os, "fsync", refuse)
    monkeypatch.setattr(fcntl, "flock", refuse)
