"""``zpala status``: finds the nodes of a run, asks them for their state, and gives advice.

``_cells`` defines the columns of its table.
"""

import json
import os
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from statistics import mode
from types import MappingProxyType
from typing import NamedTuple

from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from zpala.cluster.action_executor import Backend, close_all, in_parallel, try_observe
from zpala.cluster.plan import copy_error, find_plan, is_on_machines, load_plan
from zpala.cluster.ray.backend import RayObserver
from zpala.cluster.ray.connection import connect
from zpala.cluster.reconciler import ObservedNodeStatus
from zpala.cluster.remote.backend import SshBackend
from zpala.cluster.slurm.rendezvous_backends import RendezvousBackends
from zpala.cluster.status_query_backend import StatusQueryBackend
from zpala.config.budgets import format_duration
from zpala.errors import RunDirectoryError, describe_status
from zpala.gossip.hosts import Host, HostList
from zpala.gossip.membership import WARM_UPDATES, Liveness
from zpala.gossip.messages import PeerStatusEntry, Status
from zpala.gossip.phases import LEARNING
from zpala.gossip.plausibility import describe
from zpala.runs.directory import UNFETCHED, LaunchMethod, node_path, read_facts
from zpala.runs.log_tailing import last_row
from zpala.runs.metrics_log import returns_of
from zpala.runs.process_status import read_process_facts
from zpala.runs.progress import DisplayState, NodeMetrics, progress_of
from zpala.runs.rendezvous import facts_of
from zpala.system.stdio import own_stdout, print_result, printable
from zpala.system.tables_and_progress import render_table
from zpala.transport.keys import SecretKey, read_key, secret_keys
from zpala.transport.peers_option import read_hosts
from zpala.transport.status_client import ANSWER_S, key_among
from zpala.transport.token import find_token

WATCH_S = 2.0
_TEXT_COLUMNS = ("node", "variant", "env", "state", "job", "machine", "not heard")  # All others are aligned right.


class NodeReport(NamedTuple):
    """A node's observed status. ``advice`` says what is wrong and what to do, or is ""."""

    host: Host
    observed_status: ObservedNodeStatus
    advice: str = ""
    last_row: Mapping[str, float] = MappingProxyType({})  # the final metrics of a node that has ended

    def metrics(self, logged: Mapping[str, float] = MappingProxyType({})) -> NodeMetrics:
        """Returns the node's newest metrics. Its status reply overrides the ``logged`` ones."""
        row = {**logged, **self.last_row}
        if (status := self.observed_status.status) is not None:
            replied = metrics_of(status)
            # A reply counts only the env_steps since the node's last start.
            row |= replied | {"env_steps": max(replied["env_steps"], row.get("env_steps", 0))}
        return NodeMetrics(row, self.observed_status.state, is_plausible=not self.advice)


class StatusPoller:
    """Polls the nodes of a run that another command has started. It keeps its connections until closed.

    ``peers`` is a hosts.txt or a run directory. A run directory also shows how nodes have ended, and where the keys of
    a launch are. ``fetches`` allows downloading remote nodes' files into that directory, which the caller must lock.
    """

    def __init__(self, peers: Path, key: Path | None, answer_s: float = ANSWER_S, *, fetches: bool = False) -> None:
        self.backends: Sequence[Backend] = []
        self._peers = peers
        self._key = key
        self._answer_s = answer_s
        self._fetches = fetches
        self._source: object = None  # the plan or ``RendezvousBackends`` from which the backends were created

    def observed_statuses(self) -> list[ObservedNodeStatus]:
        """Observes all nodes in parallel. Raises ``Error`` if ``peers`` or the key can't be used."""
        self._find_backends()
        return in_parallel(self.backends, try_observe)

    def reports(self) -> list[NodeReport]:
        observed_statuses = self.observed_statuses()
        reports = compared([backend.host for backend in self.backends], observed_statuses)
        for index, report in enumerate(reports):
            if not report.observed_status.is_alive:
                reports[index] = report._replace(last_row=last_row(node_path(self._peers, report.host.name)))
        return reports

    def close(self) -> None:
        close_all(self.backends)

    def _find_backends(self) -> None:
        """Sets ``backends`` to one backend per node. Those for ssh and Slurm are reused while the run is unchanged."""
        peers = self._peers
        run = peers if peers.is_dir() else None
        if not (peers / "hosts.txt" if run else peers).exists():
            problem = "it has no hosts.txt" if run else "no such file or directory"
            raise RunDirectoryError(
                f"{peers}: this is no run directory or list of nodes: {problem}. Name the "
                "directory that the run printed, or a file with one host:port per line."
            )
        if run is not None and facts_of(run) is not None:
            if not isinstance(self._source, RendezvousBackends):
                self._source = RendezvousBackends(run)
            self.backends = list(self._source.update())
            return
        if run is not None and is_on_machines(run) and (run / UNFETCHED).exists():
            plan = load_plan(run)
            if plan.ray_address:
                connect(plan.ray_address)
            if plan != self._source:
                self.close()
                self._source = plan
                backend = RayObserver if plan.ray_address else SshBackend
                self.backends = [
                    backend(plan, host, run, fetches=self._fetches, answer_s=self._answer_s) for host in plan.hosts
                ]
            return
        self.close()
        self._source = None
        _, hosts = read_hosts(peers / "hosts.txt" if run else peers)
        launcher = read_facts(run).launcher if run else LaunchMethod.MANUAL
        directories = [run and node_path(run, host.name) for host in hosts]
        if not launcher.fetches:  # Otherwise the node directories are always copies.
            for directory in filter(None, directories):
                _refuse_copy(directory)
        key = key_among(hosts, self._keys(hosts, run or peers.parent)) if hosts.keyed else find_token(self._key)
        self.backends = [
            StatusQueryBackend(host, directory, key, self._answer_s, launched=launcher is not LaunchMethod.MANUAL)
            for host, directory in zip(hosts, directories, strict=True)
        ]

    def _keys(self, hosts: HostList, folder: Path) -> Sequence[SecretKey]:
        """Returns the secret key that a local launch generated for the run in ``folder``, or else the user's keys."""
        plan = find_plan(folder) if self._key is None else None
        if plan is not None and not plan.folder and plan.hosts[0].key == hosts[0].key:
            return [read_key(plan.key_file(plan.hosts[0]))]
        return secret_keys(self._key)


def _refuse_copy(directory: Path) -> None:
    """Raises RunDirectoryError if a node's ``directory`` is a copy, and was made while the node ran in the original."""
    facts = read_process_facts(directory)
    if facts is None or facts.directory is None or facts.exit_code is not None:
        return
    if os.path.isdir(facts.directory) and not os.path.samefile(facts.directory, directory):
        original = read_process_facts(facts.directory)
        if original is not None and original.started == facts.started:
            raise copy_error(directory.parents[1], facts.directory.parent.parent)


def advice_of(observed_status: ObservedNodeStatus) -> str:
    """Returns why a node can't be reached or has failed, or "" if it has no such problem."""
    if error := observed_status.problem or observed_status.failure:
        return str(error)
    if observed_status.state is not DisplayState.FAILED:
        return ""
    if observed_status.exit_code is None:
        return "its process was killed, or its machine went down"
    return f"ended with exit status {observed_status.exit_code}: {describe_status(observed_status.exit_code)}"


def watch(peers: Path, key: Path | None, render: Callable[[Sequence[NodeReport]], str]) -> None:
    """Keeps showing the status of all nodes until Ctrl-C."""
    console = Console(file=own_stdout())
    with suppress(KeyboardInterrupt), closing(StatusPoller(peers, key)) as nodes:
        if not console.is_terminal or console.is_dumb_terminal:
            while print_result(render(nodes.reports())):
                time.sleep(WATCH_S)
            return
        with Live(console=console, auto_refresh=False) as live:
            while True:
                live.update(Text(render(nodes.reports())), refresh=True)
                time.sleep(WATCH_S)


def compared(hosts: Sequence[Host], observed_statuses: Sequence[ObservedNodeStatus]) -> list[NodeReport]:
    """Returns a report for each node, with advice if it has a problem, or other settings or run id than most nodes."""
    statuses = [observed_status.status for observed_status in observed_statuses if observed_status.status is not None]
    run_id = mode([status.run_id for status in statuses if status.run_id] or [b""])
    names = statuses[0].config_fingerprint if statuses else {}
    usual = {name: mode(status.config_fingerprint.get(name, "") for status in statuses) for name in names}
    starting = {status.rank for status in statuses if not _is_warm(status)}
    verdicts = {rank: verdict for status in statuses for rank, verdict in status.verdicts}
    explained: set[int] = set()  # the absent ranks whose cause the advice of an earlier node gives
    reports = []
    for host, observed_status in zip(hosts, observed_statuses, strict=True):
        advice = advice_of(observed_status)
        if (status := observed_status.status) is not None:
            isolation = _isolation(status, starting)
            # The table shows a peer that is only silent, and one node's word on any other cause is enough.
            absences = [
                absence
                for absence in status.absences
                if isolation or not (absence.cause.is_silence or absence.rank in explained)
            ]
            explained.update(absence.rank for absence in absences if not absence.cause.is_silence)
            clauses = [_misfit(status, run_id, usual) or isolation, *(absence.text for absence in absences)]
            advice = _other_node(host, status) or "; ".join(filter(None, clauses))
        # The peers still know why a node that no longer answers has left.
        verdict = verdicts.get(host.rank)
        if verdict is not None and not (advice and verdict.is_trusted):
            advice = describe("it", verdict)
        reports.append(NodeReport(host, observed_status, printable(advice)))
    return reports


def _other_node(host: Host, status: Status) -> str:
    """Returns advice if ``status`` comes from a different node than the expected ``host``, or else ""."""
    # A line without a name may spell the node's address in another way.
    if not host.address or host.name in (status.node, host.host_port):
        return ""
    return f"the node {status.node} answers on its port; name the run that this node belongs to"


def _is_warm(status: Status) -> bool:
    """Returns whether a node has trained long enough to be expected to have averaged its model with a peer.

    The result is False during a state transfer, in which a joining node downloads a peer's model.
    """
    progress = status.reported_state.progress
    return status.reported_state.phase in LEARNING and progress.learns and progress.updates >= WARM_UPDATES


def _misfit(status: Status, run_id: bytes, settings: Mapping[str, str]) -> str:
    """Returns advice if a node's run id or configuration differs from the majority's ``run_id`` and ``settings``."""
    for name, usual in settings.items():
        if (value := status.config_fingerprint.get(name, "")) != usual:
            return f"its {name} is {value}, that of most nodes {usual}; start it with the same"
    if status.run_id and status.run_id != run_id:
        return f"it belongs to run {status.run_id.hex()}, most nodes to {run_id.hex()}; stop it and repeat its command"
    return ""


def _isolation(status: Status, starting: set[int]) -> str:
    """Returns a clause if a node averages with no peer. The ranks ``starting`` are too new to have averaged."""
    if status.isolation:  # Only the node knows for how long it has tried, and how long an exchange may take.
        return f"it {status.isolation}"
    peers = remaining_peers(status)
    if status.rank in starting or all(peer.rank in starting for peer in peers):
        return ""
    if any(peer.averaged or peer.liveness == Liveness.ALIVE for peer in peers):
        return ""
    return "it hears no peer"


def as_text(reports: Sequence[NodeReport]) -> str:
    """Returns a table with a row for every node, then one line of advice for every problem."""
    names = {report.host.rank: report.host.name for report in reports}
    table = render_table(node_table([_cells(report, names) for report in reports]))
    advice = [f"{report.host.label}: {report.advice}" for report in reports if report.advice]
    return "\n".join([table, "", *advice]) if advice else table


def _cells(report: NodeReport, names: Mapping[int, str]) -> dict[str, str]:
    """Returns the texts of a node's row by column. Add a key here to add a column."""
    observed_status = report.observed_status
    cells = {
        "node": report.host.name,
        "state": state_text(observed_status.state, observed_status.reason),
        "job": observed_status.job,
        "machine": observed_status.machine,
    }
    progress = progress_of([report.metrics()])
    status = observed_status.status
    if status is not None or report.last_row:
        cells["env_steps" if report.last_row else "env_steps since start"] = f"{progress.own_env_steps:,}"
        cells |= progress.texts() | {"SPS": ""}  # A status reply has no speed.
    if status is not None and progress.seconds_left is not None:
        cells["time left"] = format_duration(progress.seconds_left)
    if status is not None and report.host.address:  # Otherwise the status comes from a file.
        unheard = [peer.rank for peer in remaining_peers(status) if peer.liveness != Liveness.ALIVE]
        cells["not heard"] = ", ".join(names.get(rank, str(rank)) for rank in unheard)
    return cells


def node_table(rows: Sequence[Mapping[str, str]]) -> Table:
    """Builds the table of ``status`` and ``launch``, without the columns that no node fills."""
    headers = dict.fromkeys(header for row in rows for header in row)
    columns = [name for name in headers if any(row.get(name, "").strip("-") for row in rows)]
    table = Table(box=None, pad_edge=False, padding=(0, 3, 0, 0), header_style="bold")
    for name in columns:
        # A minimum width keeps the shape of a live table while numbers grow.
        table.add_column(
            name, justify="left" if name in _TEXT_COLUMNS else "right", min_width=6 if name == "SPS" else None
        )
    for row in rows:
        table.add_row(*(Text(row.get(name, "")) for name in columns))
    return table


def state_text(state: DisplayState, queue_reason: str) -> str:
    return f"{state} ({queue_reason})" if queue_reason else state


def metrics_of(status: Status) -> dict[str, float]:
    """Converts a node's status reply to a row of metrics, with the keys of metrics.jsonl."""
    progress = status.reported_state.progress
    peers = [peer for peer in status.peers if peer.liveness in (Liveness.ALIVE, Liveness.SUSPECT)]
    metrics = {
        **returns_of(status.returns),
        "env_steps": progress.env_steps,
        "gossip/averaged": sum(peer.averaged for peer in peers),
        "gossip/live": len(peers),
    }
    if status.time_left_s is not None:
        metrics |= {"cluster_time_s": status.reported_state.time.training_s, "time_left_s": status.time_left_s}
    return metrics


def remaining_peers(status: Status) -> list[PeerStatusEntry]:
    """Returns the peers in a node's status reply, except those that announced their exit."""
    return [peer for peer in status.peers if peer.liveness != Liveness.LEFT]


def as_json(reports: Sequence[NodeReport]) -> str:
    return json.dumps({"nodes": [_json_fields(report) for report in reports]}, indent=2)


def _json_fields(report: NodeReport) -> Mapping[str, object]:
    observed_status = report.observed_status
    facts: dict[str, object] = {
        "node": report.host.name,
        "address": report.host.host_port if report.host.address else None,
        "state": observed_status.state,
        "advice": report.advice,
    }
    known = {"job": observed_status.job, "machine": observed_status.machine, "reason": observed_status.reason}
    facts |= {name: text for name, text in known.items() if text}
    status = observed_status.status
    if status is not None or report.last_row:
        progress = progress_of([report.metrics()])
        facts |= {"env_steps": progress.own_env_steps, "return": progress.training_return}
        if progress.seconds_left is not None:
            facts["time_left_s"] = round(progress.seconds_left, 1)
        facts["crashed_share"] = progress.crashed_share or 0.0
    if status is not None:
        reported_state = status.reported_state
        facts |= {
            "run": status.run_id.hex(),
            "phase": reported_state.phase,
            "updates": reported_state.progress.updates,
            "peers": [
                {"rank": peer.rank, "liveness": peer.liveness, "averaged": peer.averaged} for peer in status.peers
            ],
            "round_trip_s": round(observed_status.round_trip_s, 6),
        }
    return facts
