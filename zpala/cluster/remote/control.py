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
    """Queries and stops the nodes of a run on other machines, over reused ssh connections."""

    def __init__(self) -> None:
        self._nodes: list[RemoteNode] = []

    def ask(self, run: Path, answer_s: float) -> list[Sighting]:
        """Returns a pair (status reply, process state) for each node of the run directory ``run``.

        A node has ``answer_s`` seconds to reply. Raises RunDirectoryError if this user has not
        launched the run from this machine.
        """
        return at_once(self._nodes_of(run), lambda node: _ask(node, answer_s))

    def stop(self, run: Path, limit_s: float) -> list[tuple[Sighting, Sighting]]:
        """Sends SIGTERM to all nodes of ``run``, so that they save a checkpoint and exit.

        It waits up to ``limit_s`` seconds for that. Then it downloads their last files, unless a
        running ``zpala launch`` does so.

        Returns:
            For each node, its state before the signal and its state after the wait.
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
        """Returns a handle for each remote node of the run directory ``run``.

        Handles and their connections are reused until the run's saved launch plan changes.
        """
        plan = load_plan(run)
        if not self._nodes or self._nodes[0].plan != plan:
            self.close()
            self._nodes = [RemoteNode(plan, host, run) for host in plan.hosts]
        return self._nodes


def _ask(node: RemoteNode, answer_s: float) -> Sighting:
    """Queries a remote node over ssh, and returns the pair (status reply, process state).

    The node has ``answer_s`` seconds to reply. After an error, the reply says "unreachable".
    """
    try:
        facts = _process_state(node)
        if facts is None or not facts.alive:
            return Answer(node.host), facts
        answer = node.call(NodeAnswer, "ask", answer_s=answer_s)
        status = None if answer.status is None else _decoded(answer.status)
    except Error as error:
        return _unreachable(node, error)
    advice = printable(answer.advice)
    return Answer(node.host, status, answer.round_trip_s, answer.problem, advice), facts


def _stop(node: RemoteNode, limit_s: float, *, fetch: bool) -> tuple[Sighting, Sighting]:
    """Sends SIGTERM to a remote node, waits for its exit, and returns its states before and after.

    It waits up to ``limit_s`` seconds. With ``fetch``, it then downloads the node's files. After an
    error, both states say "unreachable".
    """
    deadline = time.monotonic() + limit_s
    try:
        before = _process_state(node)
        facts = before
        signalled = False
        while facts is not None and facts.alive and time.monotonic() < deadline:
            signalled = signalled or node.call(bool, "signal", number=signal.SIGTERM)
            time.sleep(VIEW_S)
            facts = _process_state(node)
        if fetch:
            node.fetch_all()
    except (Error, OSError) as error:
        sighting = _unreachable(node, error)
        return sighting, sighting
    return (Answer(node.host), before), (Answer(node.host), facts)


def _process_state(node: RemoteNode) -> ProcessFacts | None:
    """Returns whether a remote node's process is alive, and its exit status.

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
    """Disconnects from ``node``, and returns a status reply "unreachable" that quotes ``error``.

    The second value of the pair, the state of the node's process, is None.
    """
    node.disconnect()
    return Answer(node.host, problem=NoAnswer.UNREACHABLE, advice=printable(str(error))), None
