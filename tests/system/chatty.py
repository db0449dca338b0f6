"""A program that prints too much, for the tests of the files that store a process's output."""

import os
import sys
from pathlib import Path

from tests.waiting import wait_until
from zpala.system.output_rate_limit import FILE_KEPT_BYTES, FILE_MAX_BYTES

LAST_LINE = "the output was trimmed"


def flood() -> None:
    """Fills the file on stderr, waits until it is trimmed, and prints ``LAST_LINE``."""
    os.write(2, b"residual\n" * (FILE_MAX_BYTES // 8))
    wait_until(lambda: FILE_KEPT_BYTES < os.fstat(2).st_size < 2 * FILE_KEPT_BYTES)
    os.write(2, f"{LAST_LINE}\n".encode())


def flooding_python(folder: Path, redirection: str = "") -> str:
    """Returns the path of a program that replaces Python, ignores its arguments, and runs ``flood``."""
    program = folder / "python"
    root = Path(__file__).parents[2]
    program.write_text(f"#!/bin/sh\ncd '{root}' && exec '{sys.executable}' -m {__name__} {redirection}\n")
    program.chmod(0o700)
    return str(program)


if __name__ == "__main__":
    flood()
