"""Serves /healthz, the liveness probe by which Kubernetes finds a node that hangs.

``node.probe_port`` opens this HTTP port, which stays open until the process ends. Other threads
answer, so requests don't delay the learner.
"""

import math
import socket
import threading
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from zpala.errors import NetworkError
from zpala.transport.sockets import listening_socket

# The learner counts as hung after the longest of these times without a heartbeat: HANGS_S, PATIENCE times its longest
# gap between heartbeats so far, and the environment's start timeout.
HANGS_S = 300.0
PATIENCE = 10.0
REQUEST_S = 5.0  # timeout of a connection that sends nothing
CONNECTIONS_MAX = 32  # limit of open connections; each takes a thread and a file descriptor


class LivenessProbe:
    """Serves the node's health over HTTP, unless ``port`` is None.

    The learner calls ``working`` and ``finished``. It may go without a heartbeat for ``start_limit_s`` while an
    environment starts. ``address`` is the one on which the node listens for peers, so that the same machines can
    connect to both ports.
    """

    def __init__(self, port: int | None, address: str, start_limit_s: float = 0.0) -> None:
        self._working_at: float | None = None  # the time of the last heartbeat
        self._limit_s = max(HANGS_S, start_limit_s)
        if port is None:
            return
        try:
            listener = listening_socket(address, port)
        except OSError as error:
            raise NetworkError(
                f"node.probe_port = {port}: can't listen on it ({error.strerror}). Choose another port."
            ) from None
        server = _HealthServer(listener, self)
        threading.Thread(target=server.serve_forever, name="probe", daemon=True).start()

    def working(self) -> None:
        """Records a heartbeat: the learner has made progress, or is waiting for its environments."""
        now = time.monotonic()
        self._limit_s = max(self._limit_s, PATIENCE * (now - (self._working_at or now)))
        self._working_at = now

    def finished(self) -> None:
        """Reports the node as healthy from now on: training has ended, and the last evaluation may take any time."""
        self._limit_s = math.inf

    def answer(self, path: str) -> tuple[HTTPStatus, str]:
        """Returns the HTTP status and body for a GET request of ``path``."""
        if path != "/healthz":
            return HTTPStatus.NOT_FOUND, "this port serves only /healthz\n"
        silent_s = time.monotonic() - (self._working_at or time.monotonic())
        if silent_s > self._limit_s:
            return HTTPStatus.SERVICE_UNAVAILABLE, f"no progress for {silent_s:.0f} s\n"
        return HTTPStatus.OK, "ok\n"


class _HealthServer(ThreadingHTTPServer):
    """An HTTP server for ``probe`` on the open socket ``listener``, with limited connections."""

    def __init__(self, listener: socket.socket, probe: LivenessProbe) -> None:
        super().__init__(("", 0), _Handler, bind_and_activate=False)
        self.socket.close()
        self.socket = listener
        self.probe = probe
        self._free_slots = threading.Semaphore(CONNECTIONS_MAX)

    def verify_request(self, request: object, client_address: object) -> bool:
        return self._free_slots.acquire(blocking=False)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free_slots.release()

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignores errors in handling a request, such as a client that disconnects."""


class _Handler(BaseHTTPRequestHandler):
    server: _HealthServer
    timeout = REQUEST_S

    def do_GET(self) -> None:
        status, text = self.server.probe.answer(self.path.partition("?")[0])
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(text.encode())))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, format: str, *args: Any) -> None:
        """Logs nothing, because health checks come every few seconds."""
