"""Runs other programs than zpala in a ``ChildProcess``. The child imports this module, so it imports nothing slow."""

import os
import sys
from collections.abc import Sequence
from multiprocessing.connection import Connection


def run_program(connection: Connection, command: Sequence[str]) -> None:
    """Replaces the child by ``command``."""
    os.execvp(command[0], list(command))  # noqa: S606


def run_python(code: str, connection: Connection, arguments: Sequence[str]) -> None:
    """Replaces the child by an interpreter that runs ``code``."""
    run_program(connection, [sys.executable, "-c", code, *arguments])
