"""``zpala dashboard``: a read-only web page about runs, reachable from this machine only.

Two threads per run collect its state. One asks the nodes, as ``zpala status`` does, and the other
reads the metrics in the run directory. Requests are answered from this state. The page itself is in
``dashboard_page/``.
"""

from __future__ import annotations

import socket
import threading
import time
import tomllib
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from zpala.cluster.reconciler import State
from zpala.cluster.status import NodeReport, Nodes, remaining_peers
from zpala.errors import ConfigError, NetworkError, RunDirectoryError
from zpala.gossip.membership import Liveness
from zpala.gossip.messages import PeerStatus
from zpala.network.discovery import read_hosts
from zpala.network.topology_files import load_topology, shipped_topologies
from zpala.results.curves import (
    CLUSTER_RETURN,
    CRASHED,
    NODE_RETURN,
    SPS,
    Curve,
    RunCurves,
    Vector,
    crash_metrics,
    curve,
    mean_curve,
    metric_names,
    read_run,
)
from zpala.runs.directory import directory_name
from zpala.runs.meeting import facts_of
from zpala.runs.metrics_log import EVAL, EVAL_RETURN
from zpala.system.stdio import print_result

HOST = "127.0.0.1"
# With this pause between queries and this timeout, the page shows a stopped node within 6 s.
ASK_S = 1.0
ANSWER_S = 2.0
READ_S = 2.0  # minimum pause between two readings of the metrics
READ_SHARE = 0.05  # Reading the metrics takes at most this share of the time.
POINTS = 200  # number of points per line in a chart
DISTANCE = "gossip/consensus_distance"
ROWS_MAX = 1_000  # number of rows to keep for a node whose metrics are on another machine
# For each chart: the metric of a node's line, and that of the run's line.
MEASURES = {
    "return": (NODE_RETURN, CLUSTER_RETURN),
    "sps": (SPS, SPS),
    "distance": (DISTANCE, DISTANCE),
}
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "connect-src 'self'; img-src data:; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}


def serve(runs: Sequence[Path], *, peers: Path | None, key: Path | None, port: int) -> None:
    """Serves the dashboard's web page on 127.0.0.1 until Ctrl-C.

    Args:
        runs: The directories of the runs to show, finished or not.
        peers: The hosts.txt of one more run to show, which needs no files on this machine.
        key: The secret key file or folder, for nodes that require a key.
        port: The port to listen on. With 0, any free port is used.

    Raises:
        ConfigError: The extra ``dashboard`` is not installed, or a hosts.txt is invalid.
        RunDirectoryError: A run can't be read.
        NetworkError: The port is in use.
    """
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
            f"zpala dashboard needs starlette and uvicorn ({error}). "
            "Install it: pip install 'zpala[dashboard]'."
        ) from None
    directories = dict.fromkeys(map(Path.resolve, runs))
    watched = [WatchedRun(run / "hosts.txt", key, run) for run in directories]
    if peers is not None:
        watched.append(WatchedRun(peers, key))

    def state(request: Request) -> JSONResponse:
        """Answers /state.json with the newest state of every run."""
        return JSONResponse([run.state for run in watched])

    def lines(request: Request) -> JSONResponse:
        """Answers /lines.json with the charts' data, for the query's ``x`` axis and ``metric``."""
        query = request.query_params
        return JSONResponse(
            chart_lines(
                [run.curves for run in watched],
                over_time=query.get("x") == "minutes",
                metric=query.get("metric"),
            )
        )

    page = StaticFiles(directory=Path(__file__).parent / "dashboard_page", html=True)
    # Checking the Host header protects against DNS rebinding.
    hosts = Middleware(TrustedHostMiddleware, allowed_hosts=[HOST, "localhost"], www_redirect=False)
    routes = [Route("/state.json", state), Route("/lines.json", lines), Mount("/", page)]
    app = Starlette(routes=routes, middleware=[hosts, Middleware(GZipMiddleware)])
    try:
        listener = socket.create_server((HOST, port))
    except OSError as error:
        raise NetworkError(
            f"port {port}: can't listen on it ({error.strerror}). Choose another --port."
        ) from None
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
    """Collects the dashboard's data about one run, in background threads that ``start`` starts.

    Args:
        peers: The hosts.txt that lists the run's nodes.
        key: The secret key file or folder, for nodes that require a key.
        directory: The run directory. With None, the curves are built from the nodes' status replies
            instead of their metrics files.

    Attributes:
        curves: The learning curves of the run's nodes.
        state: The run's progress and the state of each node, as /state.json serves them.
    """

    def __init__(self, peers: Path, key: Path | None, directory: Path | None = None) -> None:
        if directory is not None and not (directory / "config.toml").is_file():
            raise RunDirectoryError(
                f"{directory}: this is no run directory: it has no config.toml. "
                "Name the directory that the run printed."
            )
        if directory is None or facts_of(directory) is None:
            read_hosts(peers)  # This raises now if the list of nodes is invalid.
        self._nodes = Nodes(directory or peers, key, ANSWER_S)  # It ends with the process.
        self._directory = directory
        name = str(peers) if directory is None else directory.name
        self.curves = RunCurves(name, name, ())
        # The error of each thread's last call, or "" if the call has succeeded.
        self._problems: dict[Callable[[], None], str] = {}
        self.state: dict[str, object] = {
            "name": name,
            "facts": "",
            "problem": "",
            "nodes": [],
            "edges": [],
        }
        # The sizes of the metrics files at the last reading. Modification times can't be used,
        # because files from several machines have the times of several clocks.
        self._sizes: list[int] = []
        # Without a run directory, each node's answers are kept as rows of metrics.
        self._rows: dict[str, list[dict[str, Any]]] = {}
        self._started = time.monotonic()

    def start(self) -> None:
        """Starts the daemon threads that keep querying the nodes and reading their metrics."""
        threading.Thread(target=self._repeat, args=(self._ask, ASK_S, 1.0), daemon=True).start()
        if self._directory is not None:
            threading.Thread(
                target=self._repeat, args=(self._read, READ_S, READ_SHARE), daemon=True
            ).start()

    def _repeat(self, work: Callable[[], None], pause_s: float, share: float) -> None:
        """Calls ``work`` in an endless loop, and shows its exceptions on the dashboard's page.

        The pause between two calls is at least ``pause_s`` seconds. It is longer if ``work`` would
        otherwise take more than the fraction ``share`` of the time.
        """
        while True:
            began = time.monotonic()
            try:
                work()
                self._problems[work] = ""
            except Exception as error:
                # The page shows a problem, such as an invalid hosts.txt, until it is corrected.
                self._problems[work] = str(error) or type(error).__name__
                self.state = {**self.state, "problem": self._problems[work]}
            time.sleep(max(pause_s, (time.monotonic() - began) * (1 / share - 1)))

    def _read(self) -> None:
        """Reloads the learning curves from the run directory if a metrics file has changed size."""
        if self._directory is None:
            return
        sizes = [
            file.stat().st_size for file in sorted(self._directory.glob("nodes/*/metrics.jsonl"))
        ]
        if sizes != self._sizes:
            with suppress(RunDirectoryError):  # there are no metrics yet
                self.curves = replace(read_run(self._directory), label=self.curves.label)
            self._sizes = sizes

    def _ask(self) -> None:
        """Queries the nodes for their status, and rebuilds the page's data in ``self.state``."""
        config: dict[str, Any] = {}
        if self._directory is not None:
            config = tomllib.loads((self._directory / "config.toml").read_text(encoding="utf-8"))
        reports = self._nodes.reports()
        if self._directory is None:
            self._extend_curves(reports)
        edges = dict.fromkeys(_topology_edges(config, len(reports)), False)
        for host, sighting, _ in reports:
            for peer in sighting.status.peers if sighting.status else ():
                pair = min(host.rank, peer.rank), max(host.rank, peer.rank)
                edges[pair] = edges.get(pair, False) or _has_averaged_with(peer)
        curves = {node_curve.node: node_curve for node_curve in self.curves.curves}
        newest = max(
            curves.values(),
            key=lambda node_curve: node_curve.positions("env_steps")[-1],
            default=None,
        )
        nodes = [_node(report, curves.get(directory_name(report.host.name))) for report in reports]
        self.state = {
            "name": self.curves.label,
            "facts": ", ".join(self.curves.facts),
            "problem": self._problems.get(self._read, ""),
            "budget": config.get("run", {}).get("total_env_steps"),
            "env_steps": max(
                sum(node["env_steps"] for node in nodes),
                int(_last_value(newest, "cluster_env_steps") or 0),
            ),
            "return": _last_value(newest, CLUSTER_RETURN),
            "crashed_share": _last_value(newest, "charts/cluster_crashed_share"),
            "nodes": nodes,
            "edges": [[*pair, averaged] for pair, averaged in edges.items()],
        }

    def _extend_curves(self, reports: Iterable[NodeReport]) -> None:
        """Appends a point to each node's learning curve, from its status reply.

        This serves runs whose metrics files are not on this machine. A node without new env_steps
        gets no point.
        """
        conditions = {
            host.name: sighting.status.condition for host, sighting, _ in reports if sighting.status
        }
        means = [condition.progress.episodes for condition in conditions.values()]
        episodes = sum(other.return_count for other in means)
        for name, condition in conditions.items():
            rows = self._rows.setdefault(name, [])
            if condition.progress.env_steps > (rows[-1]["env_steps"] if rows else 0):
                row: dict[str, Any] = {
                    "time_s": time.monotonic() - self._started,
                    "env_steps": condition.progress.env_steps,
                }
                row["phase"] = condition.phase if rows else ""  # the first row has no speed
                if condition.progress.episodes.return_count:
                    row["charts/episodic_return"] = condition.progress.episodes.return_mean
                    row["charts/cluster_return"] = (
                        sum(other.return_mean * other.return_count for other in means) / episodes
                    )
                    row["charts/crashed_share"] = condition.progress.episodes.crashed_share
                    row["charts/cluster_crashed_share"] = (
                        sum(other.crashes for other in means) / episodes
                    )
                rows.append(row)
            if len(rows) > ROWS_MAX:
                del rows[1::2]
        total = sum(rows[-1]["env_steps"] for rows in self._rows.values() if rows)
        for rows in self._rows.values():
            if rows:
                rows[-1].setdefault("cluster_env_steps", total)
        self.curves = replace(
            self.curves,
            curves=tuple(
                curve(directory_name(name), rows) for name, rows in self._rows.items() if rows
            ),
        )


def _node(report: NodeReport, node_curve: Curve | None) -> dict[str, Any]:
    """Returns a node's row on the page. Its status reply is newer than its learning curve."""
    state = report.sighting.state
    shows_speed = state in (State.RUNNING, State.FINISHING, State.FINISHED)
    row: dict[str, Any] = {
        "name": report.host.name,
        "state": state,
        "advice": report.advice,
        "reason": report.sighting.reason,
        "env_steps": int(_last_value(node_curve, "env_steps") or 0),
        "return": _last_value(node_curve, NODE_RETURN),
        "crashed_share": _last_value(node_curve, CRASHED),
        "sps": _last_value(node_curve, SPS) if shows_speed else None,
        "distance": _last_value(node_curve, DISTANCE),
        "peers": "",
    }
    if (status := report.sighting.status) is not None:
        row["env_steps"] = max(row["env_steps"], status.condition.progress.env_steps)
        if status.condition.progress.episodes.return_count:
            row["return"] = status.condition.progress.episodes.return_mean
            row["crashed_share"] = status.condition.progress.episodes.crashed_share
        if peers := remaining_peers(status):
            row["peers"] = f"{sum(map(_has_averaged_with, peers))}/{len(peers)}"
    return row


def chart_lines(
    runs: Sequence[RunCurves], *, over_time: bool, metric: str | None = None
) -> dict[str, object]:
    """Returns the JSON data of the dashboard's charts: all learning curves on one common x axis.

    Args:
        runs: The curves of the runs.
        over_time: Whether x is in minutes instead of the env_steps of all nodes together.
        metric: The metric for the extra chart. The default is the first available one.

    Returns:
        "x" has the x values, and "metrics" the names that ``metric`` can have. "lines" has a dict
        for each node with its "return", "sps", "distance" and "metric" at every x (None if
        unknown). After the nodes of each run comes their mean, whose "node" is "".
    """

    def x(node_curve: Curve, name: str = NODE_RETURN) -> Vector:
        """Returns the x values: minutes, or the cluster's env_steps for the metric ``name``."""
        return node_curve.positions("minutes" if over_time else "env_steps", name)

    spans = [(x(node_curve)[0], x(node_curve)[-1]) for run in runs for node_curve in run.curves]
    if not spans:
        return {"x": [], "lines": [], "metrics": []}
    metrics = [
        *metric_names(runs, "env/"),
        *metric_names(runs, EVAL_RETURN),
        *metric_names(runs, f"{EVAL}env/"),
        *crash_metrics(runs),
    ]
    shown = metric if metric in metrics else next(iter(metrics), "")
    grid = np.linspace(min(first for first, _ in spans), max(last for _, last in spans), POINTS)
    if shown.startswith(EVAL):
        evaluated_at = [
            x(node_curve, shown)[~np.isnan(node_curve.metric(shown))]
            for run in runs
            for node_curve in run.curves
        ]
        grid = np.union1d(grid, np.concatenate(evaluated_at))
    lines: list[dict[str, object]] = []
    for index, run in enumerate(runs):
        for node_curve in run.curves:
            lines.append({"run": index, "node": node_curve.node})
            lines[-1] |= {
                name: _interpolate(grid, x(node_curve), node_curve.metric(node_metric))
                for name, (node_metric, _) in MEASURES.items()
            }
            lines[-1]["metric"] = _interpolate(grid, x(node_curve, shown), node_curve.metric(shown))
        lines.append({"run": index, "node": ""})
        for name, (_, run_metric) in MEASURES.items():
            lines[-1][name] = _interpolate(
                grid,
                *mean_curve(
                    [(x(node_curve), node_curve.metric(run_metric)) for node_curve in run.curves]
                ),
            )
        lines[-1]["metric"] = _interpolate(
            grid,
            *mean_curve(
                [(x(node_curve, shown), node_curve.metric(shown)) for node_curve in run.curves]
            ),
        )
    return {"x": [float(f"{value:.6g}") for value in grid], "lines": lines, "metrics": metrics}


def _interpolate(grid: Vector, x: Vector, y: Vector) -> list[float | None]:
    """Interpolates the curve (x, y) at the positions ``grid``, with None outside its range."""
    known = ~np.isnan(y)
    if not known.any():
        return [None] * len(grid)
    values = np.interp(grid, x[known], y[known], left=np.nan, right=np.nan)
    return [None if np.isnan(value) else float(f"{value:.5g}") for value in values]


def _last_value(node_curve: Curve | None, metric: str) -> float | None:
    return None if node_curve is None else node_curve.newest(metric)


def _has_averaged_with(peer: PeerStatus) -> bool:
    """Returns whether ``peer`` is alive, and the node recently averaged its parameters with it."""
    return peer.averaged and peer.liveness == Liveness.ALIVE


def _topology_edges(config: Mapping[str, Any], size: int) -> list[tuple[int, int]]:
    """Returns the edges of the gossip topology for ``size`` nodes, as pairs of ranks.

    ``config`` is the parsed config.toml. The list is empty if gossip is off. It is also empty for a
    user's own topology, because the dashboard must not execute the user's code.
    """
    gossip = config.get("gossip", {})
    if gossip.get("enabled") is False or gossip.get("topology") not in shipped_topologies():
        return []
    return [
        (rank, peer)
        for rank, neighbours in enumerate(load_topology(gossip["topology"], size).adjacency)
        for peer in sorted(neighbours)
        if rank < peer
    ]
