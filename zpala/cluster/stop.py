"""``zpala stop``: ends all nodes of a run, each with a checkpoint, as SIGTERM does."""

from __future__ import annotations

import time
from dataclasses import dataclass
from pathlib import Path

from zpala.cluster.launch import HOSTS_HEADER
from zpala.cluster.status import look, record_of
from zpala.gossip.membership import ENDED
from zpala.network.discovery import read_hosts
from zpala.network.status_client import Answer, wait_until_closed
from zpala.runs.directory import node_path

START_S = 15.0  # a node that starts its environments doesn't answer yet
END_S = 60.0  # a large replay buffer takes long to write
ENDING = "starting"  # state of ``zpala status`` for a live process with a closed port


@dataclass(frozen=True, slots=True)
class Result:
    """What happened to one node. ``ended``: it doesn't run any more."""

    node: str
    text: str
    ended: bool


def stop(peers: Path, key: Path | None) -> list[Result]:
    """Ends every node of ``peers`` and waits until their processes have ended. See ``look`` for the arguments and exceptions."""
    _wait_for_start(peers)
    answers = look(peers, key, START_S, stop=True)
    asked = [answer.host for answer in answers if answer.status is not None]
    closed = dict(zip(asked, wait_until_closed(asked, END_S), strict=True))
    deadline = time.monotonic() + END_S
    for answer in answers:
        if answer.ended == ENDING:
            closed[answer.host] = _wait_for_end(peers, answer.host.name, deadline)
    return [_result(answer, closed.get(answer.host, True)) for answer in answers]


def _wait_for_start(peers: Path) -> None:
    """``zpala launch`` writes hosts.txt some seconds before its nodes open their ports."""
    if not (peers / "hosts.txt").is_file():
        return
    text, hosts = read_hosts(peers / "hosts.txt")
    written_at, deadline = (peers / "hosts.txt").stat().st_mtime_ns, time.monotonic() + START_S

    def started(node: str) -> bool:
        file = node_path(peers, node) / "run.json"
        return file.exists() and file.stat().st_mtime_ns >= written_at  # else it is that of the process before --resume

    while text.startswith(HOSTS_HEADER) and not all(started(host.name) for host in hosts) and time.monotonic() < deadline:
        time.sleep(0.1)


def _wait_for_end(run: Path, node: str, deadline: float) -> bool:
    """Whether the process of ``node``, which has closed its port already, ends by ``deadline`` (monotonic seconds)."""
    while record_of(run, node).get("alive"):
        if time.monotonic() > deadline:
            return False
        time.sleep(0.1)
    return True


def _result(answer: Answer, closed: bool) -> Result:
    name = answer.host.name
    if answer.ended == ENDING:
        text = "finished already" if closed else f"still running after {END_S:g} s: it waits for its last evaluation"
        return Result(name, text, ended=closed)
    if answer.status is not None:
        if not closed:
            return Result(name, f"still running after {END_S:g} s: it writes a large checkpoint, or hangs; read its log.txt", ended=False)
        return Result(name, "finished already" if answer.status.condition.phase in ENDED else "stopped", ended=True)
    if answer.ended:
        return Result(name, f"{'stopped' if answer.ended == 'interrupted' else answer.ended} already", ended=True)
    if answer.problem == "port closed":
        return Result(name, f"not running: no program listens on {answer.host.host_port}", ended=True)
    problem = "refused" if answer.problem == "rejected" else answer.problem
    return Result(name, f"{problem}: {answer.advice}", ended=problem in ("failed", "killed"))


def as_text(results: list[Result]) -> str:
    """A line for every node."""
    return "\n".join(f"{result.node}: {result.text}" for result in results)
