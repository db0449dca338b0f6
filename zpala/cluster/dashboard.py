"""``zpala dashboard``: a read-only web page about runs, reachable from this machine only.

Two threads per run collect its state. One asks the nodes, as ``zpala status`` does, and the other
reads the metrics in the run directory. Requests are answered from this state. The page itself is in
``dashboard_page/``.
"""

import functools
import socket
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from zpala.cluster.status import NodeReport, StatusPoller, metrics_of
from zpala.config.toml_files import toml_tables
from zpala.errors import ConfigError, NetworkError, RunDirectoryError
from zpala.gossip.membership import Liveness
from zpala.results.curves import (
    CLUSTER_RETURN,
    NODE_RETURN,
    SPS,
    Curve,
    RunCurves,
    controller_value,
    crash_metrics,
    curve,
    mean_curve,
    metric_names,
    read_run,
)
from zpala.results.estimates import Vector
from zpala.results.metrics_index import MetricsIndex
from zpala.runs.directory import directory_name
from zpala.runs.manifest import manifest_of_run
from zpala.runs.metrics_log import EVAL, EVAL_RETURN, OF_RUN, numbers_of
from zpala.runs.progress import NodeMetrics, progress_of
from zpala.runs.rendezvous import facts_of
from zpala.system.stdio import print_result
from zpala.transport.peers_option import read_hosts
from zpala.transport.topology_files import load_topology, shipped_topologies

HOST = "127.0.0.1"
PAUSE_S = 1.0  # shortest pause between two queries of the nodes, or two readings of the metrics
READ_SHARE = 0.05  # Reading the metrics takes at most this share of the time.
POINTS = 200  # number of points per line in a chart
ROWS_MAX = 1_000  # number of rows to keep for a node whose metrics are on another machine
LOSSES = ("entropy", "policy_loss", "value_loss", "actor_loss", "critic_loss", "td_loss")
# The metric of each fixed chart of the page. The user chooses the metric of one further chart.
CHARTS = {"return": NODE_RETURN, "sps": SPS, "distance": "gossip/consensus_distance"}
CHARTS |= {name: f"losses/{name}" for name in LOSSES}
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "connect-src 'self'; img-src data:; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}


def serve(runs: Sequence[Path], *, peers: Path | None, key: Path | None, port: int) -> None:
    """Serves the dashboard on 127.0.0.1 until Ctrl-C. ``peers`` is the hosts.txt of a further run to show."""
    try:
        import uvicorn
        from starlette.applications import Starlette
        from starlette.middleware import Middleware
        from starlette.middleware.gzip import GZipMiddleware
        from starlette.middleware.trustedhost import TrustedHostMiddleware
        from starlette.requests import Request
        from starlette.responses import JSONResponse
        from starlette.routing import Mount, Route
        from starlette.staticfiles import StaticFiles
    except ImportError as error:
        raise ConfigError(
            f"zpala dashboard needs starlette and uvicorn ({error}). Install it: pip install 'zpala[dashboard]'."
        ) from None
    directories = dict.fromkeys(map(Path.resolve, runs))
    watched = [WatchedRun(run / "hosts.txt", key, run) for run in directories]
    if peers is not None:
        watched.append(WatchedRun(peers, key))

    def state(request: Request) -> JSONResponse:
        return JSONResponse([run.state for run in watched])

    def lines(request: Request) -> JSONResponse:
        curves = [run.curves for run in watched]
        over_time = request.query_params.get("x") == "minutes"
        metric = request.query_params.get("metric")
        return JSONResponse(chart_lines(curves, over_time=over_time, metric=metric))

    page = StaticFiles(directory=Path(__file__).parent / "dashboard_page", html=True)
    # Checking the Host header protects against DNS rebinding.
    hosts = Middleware(TrustedHostMiddleware, allowed_hosts=[HOST, "localhost"], www_redirect=False)
    routes = [Route("/state.json", state), Route("/lines.json", lines), Mount("/", page)]
    app = Starlette(routes=routes, middleware=[hosts, Middleware(GZipMiddleware)])
    try:
        listener = socket.create_server((HOST, port))
    except OSError as error:
        raise NetworkError(f"port {port}: can't listen on it ({error.strerror}). Choose another --port.") from None
    for run in watched:
        run.start()
    print_result(f"http://{HOST}:{listener.getsockname()[1]}   (Ctrl-C stops it)")
    settings = uvicorn.Config(
        app,
        lifespan="off",
        log_level="warning",
        headers=list(HEADERS.items()),
        server_header=False,
        timeout_graceful_shutdown=1,
    )
    with suppress(KeyboardInterrupt):
        uvicorn.Server(settings).run(sockets=[listener])


class WatchedRun:
    """Collects a run's ``curves``, and its ``state`` for /state.json, in background threads.

    Without a run ``directory``, the curves are built from the nodes' status replies.
    """

    def __init__(self, peers: Path, key: Path | None, directory: Path | None = None) -> None:
        if directory is not None and not (directory / "config.toml").is_file():
            raise RunDirectoryError(
                f"{directory}: this is no run directory: it has no config.toml. "
                "Name the directory that the run printed."
            )
        if directory is None or facts_of(directory) is None:
            read_hosts(peers)  # This raises now if the list of nodes is invalid.
        self._nodes = StatusPoller(directory or peers, key)  # It is never closed explicitly.
        self._directory = directory
        name = str(peers) if directory is None else directory.name
        self.curves = RunCurves(name, name, ())
        # The error of each thread's last call, or "" if the call has succeeded.
        self._problems: dict[Callable[[], None], str] = {}
        self.state: dict[str, object] = {"name": name, "facts": "", "problem": "", "nodes": [], "edges": []}
        # The sizes of the metrics files at the last reading. Modification times can't be used,
        # because files from several machines have the times of several clocks.
        self._sizes: list[int] = []
        self._index_of = functools.cache(MetricsIndex)
        # Without a run directory, each node's status replies are kept as rows of metrics.
        self._rows: dict[str, list[dict[str, Any]]] = {}
        self._reported: dict[str, int] = {}  # the env_steps in each node's last reply
        self._started = time.monotonic()

    def start(self) -> None:
        for work, share in ((self._ask, 1.0), (self._read, READ_SHARE)):
            threading.Thread(target=self._repeat, args=(work, share), daemon=True).start()

    def _repeat(self, work: Callable[[], None], share: float) -> None:
        """Calls ``work`` forever, and spends at most the fraction ``share`` of the time on it."""
        while True:
            began = time.monotonic()
            try:
                work()
                self._problems[work] = ""
            except Exception as error:
                # The page shows a problem, such as an invalid hosts.txt, until it is corrected.
                self._problems[work] = str(error) or type(error).__name__
                self.state = {**self.state, "problem": self._problems[work]}
            time.sleep(max(PAUSE_S, (time.monotonic() - began) * (1 / share - 1)))

    def _read(self) -> None:
        """Reloads the learning curves from the run directory if a metrics file has changed size."""
        if self._directory is None:
            return
        files = sorted(self._directory.glob("nodes/*/metrics.jsonl"))
        sizes = [file.stat().st_size for file in files]
        if sizes != self._sizes:
            manifest_of_run(self._directory)  # The page shows the error if the run can't be read.
            with suppress(RunDirectoryError):  # there are no metrics yet
                self.curves = replace(read_run(self._directory, index_of=self._index_of), label=self.curves.label)
            self._sizes = sizes

    def _ask(self) -> None:
        """Queries the nodes for their status, and rebuilds the page's data in ``self.state``."""
        config: dict[str, Any] = {}
        if self._directory is not None:
            config = toml_tables((self._directory / "config.toml").read_text(encoding="utf-8"))
        reports = self._nodes.reports()
        if self._directory is None:
            self._extend_curves(reports)
        edges = dict.fromkeys(_topology_edges(config, len(reports)), False)
        for host, observed_status, *_ in reports:
            for peer in observed_status.status.peers if observed_status.status else ():
                pair = min(host.rank, peer.rank), max(host.rank, peer.rank)
                has_averaged = peer.averaged and peer.liveness == Liveness.ALIVE
                edges[pair] = edges.get(pair, False) or has_averaged
        rows = {node_curve.node: _newest_metrics(node_curve) for node_curve in self.curves.curves}
        nodes = [report.metrics(rows.get(directory_name(report.host.name), {})) for report in reports]
        budget = config.get("run", {}).get("total_env_steps")
        self.state = {
            "name": self.curves.label,
            "facts": ". ".join(filter(None, [", ".join(self.curves.facts), " ".join(self.curves.coverage())])),
            "problem": self._problems.get(self._read, ""),
            "budget": budget,
            **progress_of(nodes, budget)._asdict(),
            "nodes": list(map(_node, reports, nodes, strict=True)),
            "edges": [[*pair, averaged] for pair, averaged in edges.items()],
        }

    def _extend_curves(self, reports: Iterable[NodeReport]) -> None:
        """Appends a point to the curve of each node whose status reply has new env_steps."""
        statuses = {
            host.name: observed_status.status for host, observed_status, *_ in reports if observed_status.status
        }
        time_s = time.monotonic() - self._started
        for name, status in statuses.items():
            rows = self._rows.get(name, [])
            # A reply counts only the env_steps since the node's last start.
            reported = status.reported_state.progress.env_steps
            before = self._reported.get(name, 0)
            if reported < before:
                before = 0
            self._reported[name] = reported
            if reported > before:
                env_steps = (rows[-1]["env_steps"] if rows else 0) + reported - before
                phase = status.reported_state.phase if before else ""  # The first row after a start has no speed.
                row = {**metrics_of(status), "env_steps": env_steps, "time_s": time_s, "phase": phase}
                self._rows[name] = [*rows, row]
        total = sum(rows[-1]["env_steps"] for rows in self._rows.values())
        for rows in self._rows.values():
            rows[-1].setdefault("cluster_env_steps", total)
            if len(rows) > ROWS_MAX:
                del rows[1::2]
        curves = tuple(curve(directory_name(name), rows) for name, rows in self._rows.items())
        self.curves = replace(self.curves, curves=curves)


def _node(report: NodeReport, metrics: NodeMetrics) -> dict[str, Any]:
    """Returns a node's row in the dashboard's table, which has the return of the node's own episodes."""
    own_row = {name: value for name, value in metrics.row.items() if name not in OF_RUN}
    return {
        "name": report.host.name,
        "state": metrics.state,
        "advice": report.advice,
        "reason": report.observed_status.reason,
        **progress_of([metrics._replace(row=own_row)])._asdict(),
    }


def _newest_metrics(node_curve: Curve) -> dict[str, float]:
    """Returns the metrics of a curve's last point, with the last speed at which the node has trained."""
    return numbers_of({**node_curve.rows[-1], "charts/SPS": node_curve.newest(SPS) or 0.0})


def chart_lines(runs: Sequence[RunCurves], *, over_time: bool, metric: str | None = None) -> dict[str, object]:
    """Returns the data of the charts: all curves on one common x axis, of minutes or env_steps.

    "metrics" lists the valid values of ``metric``. "lines" has a dict for each node, with its values in each chart. The
    nodes of each run are followed by the baseline of the user's hand-written controller, if any, and by the nodes'
    mean, whose "node" is "".
    """

    def points(node_curve: Curve, name: str) -> tuple[Vector, Vector]:
        x = node_curve.positions("minutes" if over_time else "env_steps", name)
        return x, node_curve.metric(name)

    curves = [node_curve for run in runs for node_curve in run.curves]
    if not curves:
        return {"x": [], "lines": [], "metrics": []}
    metrics = [
        *metric_names(runs, "env/"),
        *metric_names(runs, EVAL_RETURN),
        *metric_names(runs, f"{EVAL}env/"),
        *crash_metrics(runs),
        *(name for name in metric_names(runs, "losses/") if name not in CHARTS.values()),
    ]
    shown = metric if metric in metrics else next(iter(metrics), "")
    positions = np.concatenate([points(node_curve, SPS)[0] for node_curve in curves])
    grid = np.linspace(positions.min(), positions.max(), POINTS)
    if shown.startswith(EVAL):  # Every evaluation is a point of the chart.
        for x, y in (points(node_curve, shown) for node_curve in curves):
            grid = np.union1d(grid, x[~np.isnan(y)])
    charts = CHARTS | {"metric": shown}
    lines: list[dict[str, object]] = []
    for index, run in enumerate(runs):
        for node_curve in run.curves:
            lines.append({"run": index, "node": node_curve.node})
            for chart, name in charts.items():
                lines[-1][chart] = _interpolate(grid, *points(node_curve, name))
        if controller_value(run, None) is not None:
            levels = {chart: [controller_value(run, name)] * len(grid) for chart, name in charts.items()}
            lines.append({"run": index, "node": "controller", **levels})
        lines.append({"run": index, "node": ""})
        for chart, name in (charts | {"return": CLUSTER_RETURN}).items():
            mean = mean_curve([points(node_curve, name) for node_curve in run.curves])
            lines[-1][chart] = _interpolate(grid, *mean)
    return {"x": [float(f"{value:.6g}") for value in grid], "lines": lines, "metrics": metrics}


def _interpolate(grid: Vector, x: Vector, y: Vector) -> list[float | None]:
    """Interpolates the curve (x, y) at the positions ``grid``, with None outside its range."""
    known = ~np.isnan(y)
    if not known.any():
        return [None] * len(grid)
    values = np.interp(grid, x[known], y[known], left=np.nan, right=np.nan)
    return [None if np.isnan(value) else float(f"{value:.5g}") for value in values]


def _topology_edges(config: Mapping[str, Any], size: int) -> list[tuple[int, int]]:
    """Returns the edges of the run's topology as pairs of ranks, given the parsed config.toml.

    For a user-defined topology the result is empty, because the dashboard must not execute the user's code.
    """
    gossip = config.get("gossip", {})
    if gossip.get("enabled") is False or gossip.get("topology") not in shipped_topologies():
        return []
    return [
        (rank, peer)
        for rank, neighbours in enumerate(load_topology(gossip["topology"], size, or_more=True).adjacency)
        for peer in sorted(neighbours)
        if rank < peer < size
    ]
