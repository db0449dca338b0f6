"""Only zpala writes to a process's stdout, whatever other code does to the standard streams."""

import os
import subprocess
import sys
from pathlib import Path
from typing import IO

from tests.waiting import LIMIT_S

PRELUDE = """
import ctypes, io, os, subprocess, sys
from zpala.system.stdio import print_error, print_result, separate_output
separate_output()
separate_output()
"""


def run(code: str, stdout: int | IO[str] = subprocess.PIPE, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", PRELUDE + code]
    return subprocess.run(
        command,
        env={**os.environ, **variables},
        stdout=stdout,
        stderr=subprocess.PIPE,
        encoding="utf-8",
        timeout=LIMIT_S,
        check=False,
    )


def test_all_other_output_goes_to_stderr(tmp_path: Path) -> None:
    with (tmp_path / "stdout").open("w") as file:  # as cron has it: a file, and a pipe for errors
        result = run(
            """
print("python", end=" ")
os.write(1, b"descriptor ")
subprocess.run(["printf", "process "])
ctypes.CDLL(None).printf(b"late ")  # C writes it at the exit
print_result("result")
""",
            file,
        )
    assert (tmp_path / "stdout").read_text() == "result\n"
    assert sorted(result.stderr.split()) == ["descriptor", "late", "process", "python"]


def test_closed_and_replaced_streams_lose_nothing() -> None:
    result = run("""
sys.stdout.close()
sys.stdout = sys.stderr = io.StringIO()
os.close(2)
print_result("result")
print_error("reason")
""")
    assert (result.stdout, result.stderr) == ("result\n", "reason\n")


def test_every_text_can_be_printed() -> None:
    result = run(
        r"""
print("\u00e9")
print_result("\u00e9")
print_error("\udcff")
""",
        PYTHONIOENCODING="ascii",
    )
    assert (result.returncode, result.stdout, result.stderr) == (0, "\\xe9\n", "\\xe9\n\\udcff\n")


def test_a_crash_in_compiled_code_says_where() -> None:
    result = run("""
def simulate():
    ctypes.string_at(0)
simulate()
""")
    assert result.returncode < 0
    assert "Segmentation fault" in result.stderr
    assert "in simulate" in result.stderr


def test_end_process_runs_exit_functions_without_waiting_for_threads() -> None:
    """This fails if the private ``atexit._run_exitfuncs`` disappears."""
    code = (
        "import atexit, threading; from zpala.system.stdio import end_process\n"
        "atexit.register(print, 'closed'); threading.Thread(target=threading.Event().wait).start(); end_process(3)"
    )
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=LIMIT_S, check=False)
    assert (ended.returncode, ended.stdout) == (3, "closed\n"), ended.stderr
