"""``zpala status`` and ``zpala stop`` for a run of ``zpala launch --peers``.

Both go through the helpers, because the launcher's machine may not reach the ports of the nodes.
"""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

from zpala.cluster.remote.connection import Unreachable, printable
from zpala.cluster.remote.messages import NodeAnswer
from zpala.cluster.remote.node import VIEW_S, RemoteNode, at_once, close_all
from zpala.cluster.remote.plan import load_plan
from zpala.errors import Error, RunDirectoryError
from zpala.gossip import codec
from zpala.gossip.membership import Phase
from zpala.gossip.messages import Status
from zpala.network.status_client import Answer, NoAnswer
from zpala.runs.directory import lock
from zpala.runs.node_state import ProcessFacts

Sighting = tuple[Answer, ProcessFacts | None]  # the facts are None if the node was not started


class Control:
    """Queries and stops the nodes of one run on other machines, and keeps the connections open."""

    def __init__(self) -> None:
        self._nodes: list[RemoteNode] = []

    def ask(self, run: Path, answer_s: float) -> list[Sighting]:
        """Returns, for every node of ``run``, its status reply and the state of its process.

        A node has ``answer_s`` seconds to reply. Raises RunDirectoryError.
        """
        return at_once(self._nodes_of(run), lambda node: _ask(node, answer_s))

    def stop(self, run: Path, limit_s: float) -> list[tuple[Sighting, Sighting]]:
        """Ends all nodes, each with a checkpoint, and returns their states before and afterwards.

        It waits up to ``limit_s`` seconds. It fetches their last files, too, unless a launcher
        watches the run and does so.
        """
        nodes = self._nodes_of(run)
        try:
            descriptor = lock(run)
        except RunDirectoryError:
            return at_once(nodes, lambda node: _stop(node, limit_s, fetch=False))
        try:
            return at_once(nodes, lambda node: _stop(node, limit_s, fetch=True))
        finally:
            os.close(descriptor)

    def close(self) -> None:
        """Ends the connections."""
        close_all(self._nodes)

    def _nodes_of(self, run: Path) -> list[RemoteNode]:
        """Returns the nodes of ``run``, with the same connections while its plan is unchanged."""
        plan = load_plan(run)
        if not self._nodes or self._nodes[0].plan != plan:
            self.close()
            self._nodes = [RemoteNode(plan, host, run) for host in plan.hosts]
        return self._nodes


def _ask(node: RemoteNode, answer_s: float) -> Sighting:
    """Returns a remote node's status reply, awaited for ``answer_s``, and its process's state."""
    try:
        facts = _facts(node)
        if facts is None or not facts.alive:
            return Answer(node.host), facts
        answer = node.call(NodeAnswer, "ask", answer_s=answer_s)
        status = None if answer.status is None else _decoded(answer.status)
    except Error as error:
        return _unreachable(node, error)
    advice = printable(answer.advice)
    return Answer(node.host, status, answer.round_trip_s, answer.problem, advice), facts


def _stop(node: RemoteNode, limit_s: float, *, fetch: bool) -> tuple[Sighting, Sighting]:
    """Sends SIGTERM to a remote node, and returns its states before and afterwards.

    It waits up to ``limit_s`` seconds for the end. With ``fetch``, it then copies the node's files.
    """
    deadline = time.monotonic() + limit_s
    try:
        before = _facts(node)
        facts = before
        signalled = False
        while facts is not None and facts.alive and time.monotonic() < deadline:
            signalled = signalled or node.call(bool, "signal", number=signal.SIGTERM)
            time.sleep(VIEW_S)
            facts = _facts(node)
        if fetch:
            node.fetch_all()
    except (Error, OSError) as error:
        sighting = _unreachable(node, error)
        return sighting, sighting
    return (Answer(node.host), before), (Answer(node.host), facts)


def _facts(node: RemoteNode) -> ProcessFacts | None:
    """Returns whether a remote node's process lives, and its exit status.

    The result is None if the node was not started.
    """
    view = node.view()
    if not view.started and not view.running:
        return None
    return ProcessFacts(alive=view.running, exit_code=view.exit_code)


def _decoded(data: bytes) -> Status:
    """Decodes a node's ``Status`` from ``data``. Raises Unreachable if it is invalid."""
    try:
        status = codec.decode_down(data)
    except codec.ProtocolError as error:
        raise Unreachable(f"its status is invalid: {printable(error.detail)}") from None
    if not isinstance(status, Status) or status.condition.phase not in set(Phase):
        raise Unreachable("its status is invalid.")
    return status


def _unreachable(node: RemoteNode, error: Exception) -> Sighting:
    """Disconnects from ``node``, and returns the state "unreachable" with ``error`` as advice."""
    node.disconnect()
    return Answer(node.host, problem=NoAnswer.UNREACHABLE, advice=printable(str(error))), None
