"""Fixtures for tests with real sockets: free ports, and a timeout for every wait."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import TYPE_CHECKING, Any

import pytest
import zmq

from tests.waiting import LIMIT_S
from zpala.transport import sockets
from zpala.transport.sockets import Context, Socket

if TYPE_CHECKING:
    from tests.transport.pair import Pair


Serve = Callable[[socket.socket], tuple[Socket, int]]


def terminate(context: Context) -> None:
    """Terminates a context in a helper thread; a socket that was left open is a failed test, not a hang."""
    helper = threading.Thread(target=context.term, name="terminate", daemon=True)
    helper.start()
    helper.join(LIMIT_S)
    assert not helper.is_alive(), "open sockets remain in the test"


@pytest.fixture(autouse=True)
def _short_search_for_a_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two nodes whose hosts file has a third line would first look for a run under way for 1.5 s."""
    monkeypatch.setattr("zpala.gossip.startup.DISCOVER_S", 0.1)
    monkeypatch.setattr("zpala.gossip.overlay_repair.DISCOVER_S", 0.1)


@pytest.fixture
def context() -> Iterator[Context]:
    made: Context = zmq.Context()
    yield made
    terminate(made)


@pytest.fixture
def open_socket(context: Context) -> Iterator[Callable[[int], Socket]]:
    """A factory of plain sockets that are closed after the test."""
    made: list[Socket] = []

    def factory(kind: int) -> Socket:
        one = context.socket(kind)
        one.setsockopt(zmq.LINGER, 0)
        made.append(one)
        return one

    yield factory
    for one in made:
        one.close()


@pytest.fixture
def serve(context: Context) -> Iterator[Serve]:
    """A factory that returns a node's ROUTER, which takes over a listening socket, and its port."""
    with ExitStack() as stack:

        def factory(listener: socket.socket) -> tuple[Socket, int]:
            port = listener.getsockname()[1]
            return stack.enter_context(closing(sockets.router_socket(context, listener))).socket, port

        yield factory


@pytest.fixture
def router(serve: Serve) -> tuple[Socket, int]:
    return serve(sockets.listening_socket("127.0.0.1", 0))


def poll(one: Socket, limit_s: float = LIMIT_S) -> None:
    """Waits until ``one`` has something to read: a message that is missing is an assertion, not a hang."""
    assert one.poll(round(limit_s * 1000)), f"no message within {limit_s:g} s"


def receive(one: Socket, limit_s: float = LIMIT_S) -> list[bytes]:
    poll(one, limit_s)
    return one.recv_multipart(zmq.DONTWAIT)


@pytest.fixture
def make_pair() -> Iterator[Callable[..., Pair]]:
    """Makes pairs of nodes that are stopped after the test; none of their threads may have failed."""
    from tests.transport.pair import Pair  # which needs this module

    made: list[Pair] = []

    def factory(*arguments: Any, **options: Any) -> Pair:
        made.append(Pair(*arguments, **options))
        return made[-1]

    yield factory
    for pair in made:
        pair.stop()
    for pair in made:
        assert not pair.supervisor.failures
