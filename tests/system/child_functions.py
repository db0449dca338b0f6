"""Functions for the children of ``test_child_process.py``. Without PyTorch, a new interpreter starts quickly."""

import ctypes
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from multiprocessing.connection import Connection
from pathlib import Path

from tests.waiting import LIMIT_S
from zpala.system.child_process import ChildProcess, StartMethod, start_fork_server
from zpala.system.user_code.pickled_objects import stored_object


def describe_process(parent: Connection) -> None:
    print("to stdout")
    print("to stderr", file=sys.stderr)
    parent.send((os.getcwd(), dict(os.environ), multiprocessing.get_start_method(allow_none=True)))
    sys.exit(7)


def start_simulator_and_hang(parent: Connection) -> None:
    """Starts a program, and then holds the GIL, so that no other thread or signal handler runs."""
    simulator = subprocess.Popen(["sleep", "1000"])
    parent.send(simulator.pid)
    while True:
        ctypes.PyDLL(None).sleep(1000)


def save_on_sigterm(parent: Connection, file: Path) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    parent.send(subprocess.Popen(["sleep", "1000"], start_new_session=True).pid)
    signal.sigwait({signal.SIGTERM})
    time.sleep(0.3)  # a checkpoint takes a while
    file.write_text("saved")


def start_two_children(parent: Connection, start_method: StartMethod, file: Path) -> None:
    """Sends the ids of a hanging child, of one that obeys SIGTERM, and of the programs that both have started."""
    if start_method == "forkserver":
        assert start_fork_server() == start_method
    hanging = ChildProcess(start_simulator_and_hang, start_method=start_method)
    saving = ChildProcess(save_on_sigterm, file, start_method=start_method, grace_s=20.0)
    parent.send([hanging.pid, hanging.connection.recv(), saving.pid, saving.connection.recv()])
    signal.pause()


def call_stored_function(parent: Connection, name: str) -> None:
    parent.send(stored_object(name)())


def status_of_a_child() -> int | None:
    with ChildProcess(describe_process) as child:
        return child.wait(LIMIT_S)
