"""A node's HTTP port, opened by ``node.metrics_port``: /metrics for Prometheus, /healthz and /readyz for Kubernetes.

The learner stores its newest row of metrics here, and other threads answer from it, so requests don't delay the learner. The port stays
open until the process ends.
"""

from __future__ import annotations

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

# without an update, a node counts as hanging after this time, or after PATIENCE times its longest update
HANGS_S = 300.0
PATIENCE = 10.0
REQUEST_S = 5.0  # timeout of a connection that sends nothing
CONNECTIONS_MAX = 32  # at once; each takes a thread and a file descriptor of the node
COUNTERS = re.compile(
    "gossip/(exchanges|unconfirmed|rejected|deltas_applied|gate_forced|gate_wait_s|keys_denied|handshakes_failed)"
)
# Python's, and those of Prometheus
_SPELLINGS = {"True": "1", "False": "0", "nan": "NaN", "inf": "+Inf", "-inf": "-Inf"}


class Monitor:
    """The HTTP port of this node. The learner sets ``row`` and calls ``updated``.

    Args:
        port: None: no port is opened.
        address: numeric; that of the node's own port, so that the same machines can connect to both.
    Raises:
        NetworkError: the port is in use or not allowed.
    """

    def __init__(self, port: int | None, address: str) -> None:
        self.row: Row = {}
        self._updated_at: float | None = None
        self._longest_s = 0.0
        if port is None:
            return
        try:
            listener = listening_socket(address, port)
        except OSError as error:
            raise NetworkError(
                f"node.metrics_port = {port}: can't listen on it ({error.strerror}). Choose another port."
            ) from None
        threading.Thread(
            target=_Server(listener, self).serve_forever, name="metrics", daemon=True
        ).start()

    def updated(self) -> None:
        """Call after every update."""
        now = time.monotonic()
        self._longest_s = max(self._longest_s, now - (self._updated_at or now))
        self._updated_at = now

    def answer(self, path: str) -> tuple[HTTPStatus, str]:
        """Status and text for a GET of ``path``."""
        match path:
            case "/metrics":
                return HTTPStatus.OK, exposition(self.row)
            case "/healthz":
                silent_s = time.monotonic() - (self._updated_at or time.monotonic())
                hangs = silent_s > max(HANGS_S, PATIENCE * self._longest_s)
                return (
                    (HTTPStatus.SERVICE_UNAVAILABLE, f"no update for {silent_s:.0f} s\n")
                    if hangs
                    else (HTTPStatus.OK, "ok\n")
                )
            case "/readyz":
                return (
                    (HTTPStatus.OK, "ok\n")
                    if self._updated_at
                    else (HTTPStatus.SERVICE_UNAVAILABLE, "not training yet\n")
                )
            case _:
                return HTTPStatus.NOT_FOUND, "/metrics, /healthz or /readyz\n"


def exposition(row: Row) -> str:
    """A row of metrics in Prometheus' text format: ``charts/SPS`` becomes ``zpala_sps``; counters end in ``_total``.

    env_steps are a gauge: they fall when a killed node resumes, and Prometheus would take a falling counter for one that began at 0 again.
    """
    samples: dict[str, str] = {}
    for key, value in row.items():
        if not isinstance(value, int | float):
            continue
        name = "zpala_" + re.sub(r"[^a-z0-9_]", "_", key.removeprefix("charts/").lower())
        name, kind = (f"{name}_total", "counter") if COUNTERS.fullmatch(key) else (name, "gauge")
        while name in samples:  # such as env/Cost and env/cost
            name += "_"
        number = _SPELLINGS.get(str(value), value)
        samples[name] = f"# TYPE {name} {kind}\n{name} {number}\n"
    return (
        "".join(samples.values())
        + f'# TYPE zpala_phase gauge\nzpala_phase{{phase="{row.get("phase", "waiting")}"}} 1\n'
    )


class _Server(ThreadingHTTPServer):
    def __init__(self, listener: socket.socket, monitor: Monitor) -> None:
        super().__init__(("", 0), _Handler, bind_and_activate=False)
        self.socket.close()
        self.socket, self.monitor = listener, monitor
        self._free = threading.Semaphore(CONNECTIONS_MAX)

    def verify_request(self, request: object, client_address: object) -> bool:
        """False closes the connection."""
        return self._free.acquire(blocking=False)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free.release()

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignores clients that disconnect."""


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
        """Logs nothing, because probes come every few seconds."""
