"""``zpala stop``: ends all nodes of a run, each with a checkpoint, as SIGTERM does."""

import os
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import NamedTuple

from zpala.cluster.action_executor import TICK_S, Backend, NodeActionExecutor
from zpala.cluster.reconciler import (
    DesiredState,
    Goal,
    LauncherAction,
    ObservedNodeStatus,
    TrackedNode,
    reconcile,
)
from zpala.cluster.status import StatusPoller, advice_of
from zpala.cluster.status_query_backend import NodeAbsent
from zpala.cluster.timeouts import REPLAY_CHECKPOINT_S
from zpala.environments.settings import EnvironmentConfig
from zpala.errors import RunDirectoryError
from zpala.gossip.phases import ENDED
from zpala.runs.directory import STOP_REQUEST, is_locked, lock, write_atomically
from zpala.runs.progress import DisplayState
from zpala.system.stdio import printable

START_S = 15.0  # A starting node may need this long to answer, because it loads PyTorch.
END_S = REPLAY_CHECKPOINT_S + EnvironmentConfig().timeout_s  # The run's settings are unknown here.


class NodeStopResult(NamedTuple):
    """A node's name, the message for the user, and whether the node no longer runs."""

    node: str
    text: str
    ended: bool


def stop(peers: Path, key: Path | None) -> list[NodeStopResult]:
    """Stops the nodes of a run directory or hosts.txt, and waits until they have ended."""
    with ExitStack() as stack:
        is_watched = peers.is_dir() and not _take_over(peers, stack)
        nodes = stack.enter_context(closing(StatusPoller(peers, key, START_S, fetches=not is_watched)))
        try:
            before = nodes.observed_statuses()  # Observe first: a launcher may end the nodes right away.
        finally:
            if is_watched:
                with suppress(OSError):  # The nodes still get the request themselves.
                    write_atomically(peers / STOP_REQUEST, "")
        results = stop_nodes(nodes.backends, before)
        # The launcher ends the nodes that were still starting, and fetches the last files.
        deadline = time.monotonic() + START_S
        while is_watched and is_locked(peers) and time.monotonic() < deadline:
            time.sleep(TICK_S)
        return results


def stop_nodes(backends: Sequence[Backend], before: Sequence[ObservedNodeStatus]) -> list[NodeStopResult]:
    """Stops the nodes, whose current statuses are ``before``, waits until they have ended, and closes ``backends``."""
    with closing(NodeActionExecutor(backends, before)) as loop:
        desired = DesiredState(Goal.STOP, time.monotonic(), END_S, kills=False)
        while (actions := reconcile(desired, loop.observed)) != [LauncherAction.FINISH]:
            for action in actions:
                assert not isinstance(action, LauncherAction)  # noqa: S101  # The run has begun.
                loop.submit(action)
            loop.collect()
        return [
            NodeStopResult(backend.host.name, *_outcome(node, before[node.rank].phase in ENDED))
            for backend, node in zip(backends, loop.nodes, strict=True)
        ]


def _take_over(run: Path, stack: ExitStack) -> bool:
    """Locks the run directory until ``stack`` closes, and returns True. Returns False if a launcher holds the lock."""
    try:
        stack.callback(os.close, lock(run))
    except RunDirectoryError:
        return False
    return True


def _outcome(node: TrackedNode, had_finished: bool) -> tuple[str, bool]:
    """Returns the message about a node after the attempt to stop it, and whether it has ended."""
    last = node.last
    if isinstance(last.problem, NodeAbsent):
        return f"not running: {last.problem}", True
    if last.problem:
        return f"{ObservedNodeStatus(problem=last.problem).state}: {last.problem}", False
    if last.is_alive and node.failures:
        return str(node.failures[-1]), False
    if last.is_alive:
        causes = "it may still be writing a checkpoint, or a port forwarder may hide its end"
        return f"not seen to end within {END_S:g} s: {causes}; read its log.txt", False
    if not last.fetched:
        reasons = map(str, node.failures)
        return " ".join(["ended, but its last files are not fetched.", *reasons]), False
    if had_finished or last.state is DisplayState.FINISHED:
        return "finished already", True
    if node.signal and last.exit_code is None:  # ``StatusQueryBackend`` may not know the exit status.
        return DisplayState.STOPPED, True
    if last.state is DisplayState.STOPPED and not node.was_alive:
        return "stopped already", True
    return ": ".join(filter(None, (last.state, advice_of(last)))), True


def as_text(results: list[NodeStopResult]) -> str:
    return "\n".join(f"{result.node}: {printable(result.text)}" for result in results)
