"""``ChildProcess`` with each start method: what a child inherits, and that no process of its group is left."""

import multiprocessing
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.system import child_functions
from tests.system.stored_names import name_of
from tests.waiting import LIMIT_S, wait_until
from zpala.cluster.fork_server_preload import preload_nodes
from zpala.system.child_process import ChildProcess, StartMethod

ROOT = Path(__file__).resolve().parents[2]
START_METHODS = ["spawn", pytest.param("forkserver", marks=pytest.mark.slow)]


def receive(child: ChildProcess) -> Any:
    assert child.connection.poll(LIMIT_S)
    return child.connection.recv()


def is_running(process: psutil.Process) -> bool:
    """Returns whether the process has not ended. A zombie has, and so has a process whose pid was reused."""
    try:
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


@contextmanager
def must_end(pids: Sequence[int]) -> Iterator[None]:
    """Asserts that the processes run at the start of the block, and end soon after it."""
    processes = [psutil.Process(pid) for pid in pids]
    assert all(map(is_running, processes))
    yield
    wait_until(lambda: not any(map(is_running, processes)))


@pytest.mark.parametrize("start_method", START_METHODS)
def test_a_child_gets_streams_directory_and_variables(
    start_method: StartMethod, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if start_method == "forkserver":
        preload_nodes()
    monkeypatch.setenv("ZPALA_RESUME", "never")
    monkeypatch.setenv("SET_AFTER_THE_SERVER_STARTED", "yes")
    options: dict[str, Any] = {
        "stdout": subprocess.PIPE,
        "stderr": subprocess.PIPE,
        "variables": {"LICENCE": "7"},
        "cwd": tmp_path,
    }
    with ChildProcess(child_functions.describe_process, start_method=start_method, **options) as child:
        cwd, environment, inherited_start_method = receive(child)
        assert child.wait(LIMIT_S) == 7
        assert [stream.read() for stream in (child.stdout, child.stderr) if stream] == [b"to stdout\n", b"to stderr\n"]
    assert cwd == str(tmp_path)
    assert (environment["LICENCE"], environment["SET_AFTER_THE_SERVER_STARTED"]) == ("7", "yes")
    assert not {"ZPALA_RESUME", "PYTHONSAFEPATH"} & environment.keys()
    assert inherited_start_method is None


def test_close_ends_a_hanging_child_and_what_it_has_started() -> None:
    with ChildProcess(child_functions.start_simulator_and_hang) as child:
        with must_end([child.pid, receive(child)]):
            assert child.wait(0.1) is None
            child.close()
        assert child.poll() == 128 + signal.SIGKILL


@pytest.mark.parametrize("start_method", START_METHODS)
def test_all_processes_end_when_the_parent_is_killed(start_method: StartMethod, tmp_path: Path) -> None:
    with (
        ChildProcess(child_functions.start_two_children, start_method, tmp_path / "checkpoint") as parent,
        must_end(receive(parent)),
    ):
        parent.send_signal(signal.SIGKILL)
    assert (tmp_path / "checkpoint").read_text() == "saved"


def test_a_child_can_load_the_objects_that_its_parent_has_stored() -> None:
    factor = 6
    with ChildProcess(child_functions.call_stored_function, name_of(lambda: 7 * factor)) as child:
        assert receive(child) == 42


@pytest.mark.slow
def test_a_worker_of_a_pool_starts_children() -> None:
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        assert pool.apply_async(child_functions.status_of_a_child).get(LIMIT_S) == 7


@pytest.mark.slow
@pytest.mark.parametrize(
    ("temporary_folder", "start_method"), [("x" * 100, "forkserver"), ("missing", "spawn")], ids=["long", "missing"]
)
def test_a_script_is_neither_run_again_nor_changed(tmp_path: Path, temporary_folder: str, start_method: str) -> None:
    """The working directory hides a module of Python, and the folder for temporary files is unusual."""
    long, working_directory = tmp_path / ("x" * 100), tmp_path / "work"
    long.mkdir()
    working_directory.mkdir()
    (working_directory / "signal.py").write_text("open('marker', 'w').close()")
    (tmp_path / "script.py").write_text(f"""
import multiprocessing, subprocess, sys, tempfile
sys.path.append({str(ROOT)!r})
from tests.system.child_functions import describe_process
from zpala.system.child_process import ChildProcess, start_fork_server
tempfile.tempdir = {str(tmp_path / temporary_folder)!r}
ChildProcess(describe_process, stdout=subprocess.DEVNULL).close()
start_method = start_fork_server()
child = ChildProcess(describe_process, start_method=start_method, stdout=subprocess.DEVNULL)
print(start_method, child.wait({LIMIT_S}))
multiprocessing.set_start_method("fork")
""")
    ended = subprocess.run(
        [sys.executable, tmp_path / "script.py"], capture_output=True, text=True, check=False, cwd=working_directory
    )
    assert (ended.returncode, ended.stdout) == (0, f"{start_method} 7\n"), ended.stderr
    assert not list(long.iterdir())
    assert not (working_directory / "marker").exists()


@pytest.mark.slow
def test_the_fork_server_does_not_show_the_arguments_of_its_parent() -> None:
    script = """
import sys, psutil
from zpala.system.child_process import kill_fork_server, start_fork_server
start_fork_server()
print(*(word for child in psutil.Process().children() for word in child.cmdline()))
kill_fork_server()
assert sys.argv[1:] == ["--peers"]
"""
    output = subprocess.check_output([sys.executable, "-c", script, "--peers"], text=True, timeout=LIMIT_S)
    assert "forkserver" in output
    assert "--peers" not in output
