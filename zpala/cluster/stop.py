"""``zpala stop``: ends all nodes of a run, each with a checkpoint, as SIGTERM does."""

from __future__ import annotations

import time
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from zpala.cluster.remote.control import Control
from zpala.cluster.remote.plan import is_on_machines
from zpala.cluster.status import NodeReport, look, report_of
from zpala.gossip.membership import ENDED
from zpala.network.discovery import read_hosts
from zpala.network.status_client import NoAnswer, wait_until_closed
from zpala.node.resume import LAUNCH_HEADER
from zpala.runs.directory import is_locked, node_path
from zpala.runs.node_state import State

START_S = 15.0  # A node may need this long to answer, because it first starts its environments.
END_S = 60.0  # A node may need this long to end, because a large replay buffer is slow to write.
_STILL_RUNNING = (
    f"still running after {END_S:g} s: it writes a large checkpoint, or hangs; read its log.txt"
)


@dataclass(frozen=True, slots=True)
class Result:
    """The result of stopping one node.

    Attributes:
        node: The node's name.
        text: The message for the user.
        ended: Whether the node no longer runs.
    """

    node: str
    text: str
    ended: bool


def stop(peers: Path, key: Path | None) -> list[Result]:
    """Tells all nodes to save a checkpoint and exit, waits for that, and returns a result for each.

    ``peers`` is a run directory or a hosts.txt, and ``key`` is the secret key file for nodes that
    require one. It raises RunDirectoryError if ``peers`` is neither.
    """
    if is_on_machines(peers):
        with closing(Control()) as control:
            return [
                _remote_result(report_of(*before), report_of(*after))
                for before, after in control.stop(peers, END_S)
            ]
    _wait_for_start(peers)
    reports = look(peers, key, START_S, stop=True)
    asked = [report.answer.host for report in reports if report.answer.status is not None]
    closed = dict(zip(asked, wait_until_closed(asked, END_S), strict=True))
    deadline = time.monotonic() + END_S
    for report in reports:
        # The nodes have started by now, so a live process with a closed port is ending.
        if report.state is State.STARTING:
            closed[report.answer.host] = _wait_for_end(peers, report.answer.host.name, deadline)
    return [_result(report, closed.get(report.answer.host, True)) for report in reports]


def _wait_for_start(peers: Path) -> None:
    """Waits up to ``START_S`` seconds until all local nodes of the run directory ``peers`` are up.

    ``zpala launch`` writes hosts.txt some seconds before its nodes open their ports, so an early
    stop request would miss them. For any other kind of run, it returns at once.
    """
    if not (peers / "hosts.txt").is_file():
        return
    text, hosts = read_hosts(peers / "hosts.txt")
    written_at = (peers / "hosts.txt").stat().st_mtime_ns
    deadline = time.monotonic() + START_S

    def started(node: str) -> bool:
        """Returns whether ``node`` has written its run.json since this launch wrote hosts.txt."""
        file = node_path(peers, node) / "run.json"
        # An older file belongs to the process that ran before --resume.
        return file.exists() and file.stat().st_mtime_ns >= written_at

    while (
        text.startswith(LAUNCH_HEADER)
        and not all(started(host.name) for host in hosts)
        and time.monotonic() < deadline
    ):
        time.sleep(0.1)


def _wait_for_end(run: Path, node: str, deadline: float) -> bool:
    """Waits until the process of the node named ``node`` exits, and returns whether it did in time.

    ``run`` is the run directory, and ``deadline`` is a value of ``time.monotonic()``.
    """
    while is_locked(node_path(run, node)):
        if time.monotonic() > deadline:
            return False
        time.sleep(0.1)
    return True


def _remote_result(before: NodeReport, after: NodeReport) -> Result:
    """Returns whether a node on another machine has stopped, with a message for the user.

    ``before`` and ``after`` are its status reports from before and after the stop signal.
    """
    name = after.answer.host.name
    if after.state is State.STARTING:  # This state means that its process is alive.
        return Result(name, _STILL_RUNNING, ended=False)
    if after.state is State.NOT_STARTED:
        return Result(name, after.label, ended=True)
    if before.state is State.STARTING and after.state is State.INTERRUPTED:
        return Result(name, "stopped", ended=True)
    return _result(after, closed=True)


def _result(report: NodeReport, closed: bool) -> Result:
    """Returns whether a node has stopped, with a message such as "stopped" or "finished already".

    ``report`` is its status when it was asked to stop. ``closed`` is False if the wait for its exit
    has timed out.
    """
    host = report.answer.host
    status = report.answer.status
    name = host.name
    if status is not None:
        if not closed:
            return Result(name, _STILL_RUNNING, ended=False)
        return Result(
            name, "finished already" if status.condition.phase in ENDED else "stopped", ended=True
        )
    match report.state:
        case State.STARTING if not closed:
            return Result(
                name,
                f"still running after {END_S:g} s: it waits for its last evaluation",
                ended=False,
            )
        case State.STARTING | State.FINISHED:
            return Result(name, "finished already", ended=True)
        case State.INTERRUPTED:
            return Result(name, "stopped already", ended=True)
        case State.FAILED | State.KILLED:
            return Result(name, f"{report.label}: {report.advice}", ended=True)
        case NoAnswer.PORT_CLOSED:
            return Result(name, f"not running: no program listens on {host.host_port}", ended=True)
        case NoAnswer.REJECTED:
            return Result(name, f"refused: {report.advice}", ended=False)
        case _:
            return Result(name, f"{report.label}: {report.advice}", ended=False)


def as_text(results: list[Result]) -> str:
    """Formats the results of ``zpala stop`` as one line per node, such as "n0: stopped"."""
    return "\n".join(f"{result.node}: {result.text}" for result in results)
