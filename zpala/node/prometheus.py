"""Serves /metrics for Prometheus, and /healthz and /readyz for Kubernetes.

``node.metrics_port`` opens this HTTP port, which stays open until the process ends. The learner
stores its newest row of metrics here. Other threads answer from that row, so requests don't delay
the learner.
"""

from __future__ import annotations

import math
import re
import socket
import threading
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from zpala.errors import NetworkError
from zpala.network.sockets import listening_socket
from zpala.runs.metrics_log import Row

# A learner counts as hanging after this time without a sign of life, or after PATIENCE times its
# longest silence so far, or after a simulator's limit for starting, whichever is longest.
HANGS_S = 300.0
PATIENCE = 10.0
REQUEST_S = 5.0  # timeout of a connection that sends nothing
CONNECTIONS_MAX = 32  # limit of open connections; each takes a thread and a file descriptor
COUNTERS = re.compile(
    "gossip/(exchanges|unconfirmed|rejected|deltas_applied|staleness_timeouts|staleness_wait_s"
    "|keys_denied|handshakes_failed)"
)
# Prometheus spells these values differently from Python.
_SPELLINGS = {"True": "1", "False": "0", "nan": "NaN", "inf": "+Inf", "-inf": "-Inf"}


class Monitor:
    """Serves the node's metrics and health over HTTP, unless ``port`` is None.

    The learner sets ``row``, and calls ``working`` and ``finished``. It may spend ``start_limit_s``
    without a sign of life while a simulator starts. ``address`` is the one on which the node
    listens for peers, so that the same machines can connect to both ports.
    """

    def __init__(self, port: int | None, address: str, start_limit_s: float = 0.0) -> None:
        self.row: Row = {}
        self._working_at: float | None = None  # the time of the last sign of life
        self._limit_s = max(HANGS_S, start_limit_s)
        if port is None:
            return
        try:
            listener = listening_socket(address, port)
        except OSError as error:
            raise NetworkError(
                f"node.metrics_port = {port}: can't listen on it ({error.strerror}). Choose another port."
            ) from None
        server = _Server(listener, self)
        threading.Thread(target=server.serve_forever, name="metrics", daemon=True).start()

    def working(self) -> None:
        """Records a sign of life: the learner has made progress, or waits for its simulators."""
        now = time.monotonic()
        self._limit_s = max(self._limit_s, PATIENCE * (now - (self._working_at or now)))
        self._working_at = now

    def finished(self) -> None:
        """Expects no more signs of life, because the last evaluation may take any time."""
        self._limit_s = math.inf

    def answer(self, path: str) -> tuple[HTTPStatus, str]:
        """Returns the HTTP status and body for a GET request of ``path``."""
        match path:
            case "/metrics":
                return HTTPStatus.OK, exposition(self.row)
            case "/healthz":
                silent_s = time.monotonic() - (self._working_at or time.monotonic())
                if silent_s > self._limit_s:
                    return HTTPStatus.SERVICE_UNAVAILABLE, f"no progress for {silent_s:.0f} s\n"
                return HTTPStatus.OK, "ok\n"
            case "/readyz":
                if not self._working_at:
                    return HTTPStatus.SERVICE_UNAVAILABLE, "not training yet\n"
                return HTTPStatus.OK, "ok\n"
            case _:
                return HTTPStatus.NOT_FOUND, "/metrics, /healthz or /readyz\n"


def exposition(row: Row) -> str:
    """Returns a row of metrics in Prometheus' text format.

    ``charts/SPS`` becomes ``zpala_sps``, and counters end in ``_total``. env_steps are a gauge:
    they fall when a killed node resumes, and Prometheus would take a falling counter for one that
    has restarted at 0.
    """
    samples: dict[str, str] = {}
    for key, value in row.items():
        if not isinstance(value, int | float):
            continue
        name = "zpala_" + re.sub(r"[^a-z0-9_]", "_", key.removeprefix("charts/").lower())
        metric_type = "gauge"
        if COUNTERS.fullmatch(key):
            name += "_total"
            metric_type = "counter"
        while name in samples:  # Two keys, such as env/Cost and env/cost, may give the same name.
            name += "_"
        number = _SPELLINGS.get(str(value), value)
        samples[name] = f"# TYPE {name} {metric_type}\n{name} {number}\n"
    phase = row.get("phase", "waiting")
    phase_sample = f'# TYPE zpala_phase gauge\nzpala_phase{{phase="{phase}"}} 1\n'
    return "".join(samples.values()) + phase_sample


class _Server(ThreadingHTTPServer):
    """An HTTP server for ``monitor`` on the open socket ``listener``, with limited connections."""

    def __init__(self, listener: socket.socket, monitor: Monitor) -> None:
        super().__init__(("", 0), _Handler, bind_and_activate=False)
        self.socket.close()
        self.socket = listener
        self.monitor = monitor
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
    server: _Server
    timeout = REQUEST_S

    def do_GET(self) -> None:
        status, text = self.server.monitor.answer(self.path.partition("?")[0])
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
        self.send_header("Content-Length", str(len(text.encode())))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, format: str, *args: Any) -> None:
        """Logs nothing, because health checks come every few seconds."""
