"""Plays evaluations in child processes: those of several runs side by side, and those of a program with threads."""

import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from multiprocessing.connection import Connection, wait
from typing import NamedTuple

import torch

from zpala.errors import Error, describe_status
from zpala.results.evaluate import Evaluation
from zpala.system.cgroups import available_cores
from zpala.system.child_process import ChildProcess, start_fork_server
from zpala.system.memory import free_bytes
from zpala.system.threads import POLL_INTERVAL_S

PROCESS_BYTES = 2**30  # the memory to reserve for one evaluation
_EXIT_S = 5.0


class Job(NamedTuple):
    name: str
    play: Callable[..., Evaluation]  # It takes the keyword ``quietly``, and can be pickled.


def play_alone(job: Job) -> Evaluation:
    """Plays ``job`` in this process, or in a child if the program has other threads.

    An evaluation seeds the global random generators, which all threads share. Daemon threads don't count, because
    notebooks and progress bars have them.
    """
    others = set(threading.enumerate()) - {threading.current_thread()}
    if all(thread.daemon for thread in others):
        return job.play(quietly=False)
    ((_, evaluation),) = play_side_by_side([job], processes=1)
    return evaluation


def process_count(jobs: int) -> int:
    """Returns how many of ``jobs`` evaluations this machine can play at once."""
    return max(1, min(jobs, available_cores(), free_bytes() // PROCESS_BYTES))


def play_side_by_side(jobs: Sequence[Job], processes: int) -> Iterator[tuple[int, Evaluation]]:
    """Yields each job's index and result as it ends. The first error is raised, and ends the other processes."""
    start_method = start_fork_server(__name__)
    threads = max(1, available_cores() // processes)
    waiting = deque(enumerate(jobs))
    running: dict[Connection, tuple[int, ChildProcess]] = {}
    with ExitStack() as children:
        while waiting or running:
            while waiting and len(running) < processes:
                index, job = waiting.popleft()
                child = children.enter_context(ChildProcess(_play, job, threads, start_method=start_method))
                running[child.connection] = index, child
            ready = wait(list(running), POLL_INTERVAL_S)
            for connection in [connection for connection in running if connection in ready]:
                index, child = running.pop(connection)
                evaluation = _result_of(child, jobs[index].name)
                child.wait(_EXIT_S)
                child.close()
                yield index, evaluation


def _result_of(child: ChildProcess, name: str) -> Evaluation:
    try:
        result: Evaluation | Error = child.connection.recv()
    except EOFError, ConnectionError:
        status = child.wait(_EXIT_S)
        reason = "its process does not answer" if status is None else describe_status(status)
        raise Error(f"{name}: its evaluation has ended without a result ({reason}). Repeat the command.") from None
    if isinstance(result, Error):
        raise result
    return result


def _play(parent: Connection, job: Job, threads: int) -> None:
    torch.set_num_threads(threads)
    try:
        parent.send(job.play(quietly=True))
    except Error as error:
        parent.send(error)
