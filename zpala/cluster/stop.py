"""``zpala stop``: ends all nodes of a run, each with a checkpoint, as SIGTERM does."""

from __future__ import annotations

import time
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from zpala.cluster.remote.control import Control
from zpala.cluster.remote.plan import is_on_machines
from zpala.cluster.status import NodeReport, look, report_of
from zpala.errors import RunDirectoryError
from zpala.gossip.membership import ENDED
from zpala.network.discovery import read_hosts
from zpala.network.status_client import NoAnswer, wait_until_closed
from zpala.node.resume import LAUNCH_HEADER
from zpala.runs.directory import STOP_REQUEST, is_locked, node_path, write_atomically
from zpala.runs.node_state import State
from zpala.simulators.settings import EnvironmentConfig
from zpala.system.waiting import waiting_for

START_S = 15.0  # A node may need this long to answer, because it first loads PyTorch.
# A node may need a minute to write a large replay buffer, and then closes its simulators.
END_S = 60.0 + EnvironmentConfig().timeout_s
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
    with waiting_for("the nodes to write their checkpoints and close their simulators"):
        return _stop_on_machines(peers) if is_on_machines(peers) else _stop_by_ports(peers, key)


def _stop_on_machines(run: Path) -> list[Result]:
    with closing(Control()) as control:
        return [
            _remote_result(report_of(*before), report_of(*after))
            for before, after in control.stop(run, END_S)
        ]


def _stop_by_ports(peers: Path, key: Path | None) -> list[Result]:
    """Stops the nodes over their ports, and those that don't answer through the run directory."""
    _wait_for_start(peers)
    reports = look(peers, key, START_S, stop=True)
    # These nodes are starting their simulators, or waiting for their last evaluation.
    busy = {
        report.answer.host: node_path(peers, report.answer.host.name)
        for report in reports
        if report.state in (State.STARTING, NoAnswer.SILENT)
        and report.process is not None
        and report.process.alive
        and report.process.exit_code is None
    }
    for directory in busy.values():
        try:
            write_atomically(directory / STOP_REQUEST, "")
        except OSError as error:
            raise RunDirectoryError(
                f"{directory}: can't ask the node to stop ({error.strerror}). Send it SIGTERM."
            ) from None
    deadline = time.monotonic() + END_S
    asked = [report.answer.host for report in reports if report.answer.status is not None]
    closed = dict(zip(asked, wait_until_closed(asked, END_S), strict=True))
    results = []
    for report in reports:
        host = report.answer.host
        if host in busy:
            has_ended = _wait_for_end(busy[host], deadline)
            results.append(Result(host.name, "stopped" if has_ended else _STILL_RUNNING, has_ended))
        else:
            results.append(_result(report, closed.get(host, True)))
    return results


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


def _wait_for_end(node: Path, deadline: float) -> bool:
    """Returns whether the process in the directory ``node`` exits before ``deadline``."""
    while is_locked(node):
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
        case State.FINISHED:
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
