"""``zpala status``: asks the nodes of a run for their state, over their own ports.

For a node that doesn't answer or can't average, it also gives advice.
"""

from __future__ import annotations

import json
import platform
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import mode

from rich import box
from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from zpala.cluster.remote.control import Control
from zpala.cluster.remote.plan import is_on_machines
from zpala.errors import RunDirectoryError, describe_status
from zpala.gossip.membership import WARM_UPDATES, Liveness, Phase
from zpala.gossip.messages import PeerStatus, Status
from zpala.network.discovery import is_file, read_hosts
from zpala.network.keys import secret_keys
from zpala.network.status_client import ANSWER_S, Answer, NoAnswer, ask
from zpala.node.resume import UNFETCHED
from zpala.runs.checkpoints import checkpoint_paths, load_checkpoint
from zpala.runs.directory import node_path
from zpala.runs.metrics_log import format_return
from zpala.runs.node_state import ProcessFacts, State, read_process_facts
from zpala.system.stdio import own_stdout, print_result
from zpala.system.tables_and_progress import render_table

WATCH_S = 2.0


@dataclass(frozen=True, slots=True)
class NodeReport:
    """The result of ``zpala status`` for one node: its state, with advice on any problem.

    Attributes:
        answer: The node's reply to the status query, or the reason why there is none.
        process: Whether its process is alive, and its exit status. None if this is unknown.
        state: The state that follows from ``answer`` and ``process``.
        advice: A message that says what is wrong and what to do. Empty if nothing is wrong.
        setting: Name of the setting that differs from most nodes, if the state is
            ``OTHER_SETTING``.
    """

    answer: Answer
    process: ProcessFacts | None
    state: State | Phase | NoAnswer
    advice: str = ""
    setting: str = ""

    @property
    def label(self) -> str:
        """The node's state as text for the user, such as "running" or "not started"."""
        return f"other {self.setting}" if self.state is State.OTHER_SETTING else self.state.value


def look(
    peers: Path,
    key: Path | None,
    answer_s: float = ANSWER_S,
    *,
    stop: bool = False,
    control: Control | None = None,
) -> list[NodeReport]:
    """Queries every node of a run for its status, and returns one report per node.

    Args:
        peers: The hosts.txt that lists the nodes, or a run directory. A run directory also tells
            how nodes have ended.
        key: The secret key file or folder, for nodes that require a key.
        answer_s: Seconds to wait for the answers.
        stop: Whether the nodes shall save a checkpoint and exit after they have answered.
        control: Open ssh connections to reuse, for a run of ``zpala launch --peers``. With None,
            temporary ones are opened.

    Raises:
        RunDirectoryError: ``peers`` doesn't exist, or is a folder but not a run directory.
        Error: hosts.txt or the key is invalid, see ``read_hosts`` and ``secret_keys``.
    """
    if is_file(peers) and not peers.exists():
        raise RunDirectoryError(
            f"{peers}: no such file or directory. "
            "Name a run directory, or a file with one host:port per line."
        )
    run = peers if peers.is_dir() else None
    if run is not None and not (run / "hosts.txt").is_file():
        raise RunDirectoryError(
            f"{run}: this is no run directory: it has no hosts.txt. "
            "Name the directory that the run printed."
        )
    if run is not None and is_on_machines(run) and (run / UNFETCHED).exists():
        with closing(Control()) as temporary:
            sightings = (control or temporary).ask(run, answer_s)
            return compared([report_of(*sighting) for sighting in sightings])
    _, hosts = read_hosts(peers if run is None else run / "hosts.txt")
    processes = [
        None if run is None else read_process_facts(node_path(run, host.name)) for host in hosts
    ]
    have_ended = all(process is not None and process.exit_code is not None for process in processes)
    if not stop and (have_ended or is_on_machines(peers)):
        answers = [Answer(host) for host in hosts]  # other programs may have their ports by now
    else:
        run_id = _run_id_of(run) if stop else None
        answers = ask(hosts, secret_keys(key) if hosts.keyed else (), answer_s, stop=run_id)
    return compared(
        [report_of(answer, process) for answer, process in zip(answers, processes, strict=True)]
    )


def report_of(answer: Answer, process: ProcessFacts | None) -> NodeReport:
    """Builds a node's report, with state and advice, from its status reply and process state."""
    return NodeReport(answer, process, *node_state(answer, process))


def _run_id_of(run: Path | None) -> bytes:
    """Returns the run's id from a checkpoint in the run directory ``run``, or b"" without one."""
    if run is None:
        return b""
    nodes = [node for node in run.glob("nodes/*") if checkpoint_paths(node / "checkpoints")]
    return bytes.fromhex(load_checkpoint(nodes[0]).state["run"]["nonce"]) if nodes else b""


def node_state(
    answer: Answer, process: ProcessFacts | None
) -> tuple[State | Phase | NoAnswer, str]:
    """Returns a node's state (running, finished, killed, ...), and advice for the user or "".

    ``answer`` is the result of the status query. ``process`` tells whether the node's process is
    alive or how it has exited, and is used only if no program listens on the node's port.
    """
    if answer.status is not None:
        return Phase(answer.status.condition.phase), ""
    if process is None or answer.problem not in (None, NoAnswer.PORT_CLOSED):
        return answer.problem or State.NOT_STARTED, answer.advice
    if process.exit_code is not None:
        return exit_state(process.exit_code)
    if process.host not in ("", platform.node()) and answer.host.address.startswith("127."):
        return (
            NoAnswer.UNREACHABLE,
            f"it was started on {process.host}, and only programs there can connect to it: "
            "run this command there",
        )
    if process.alive:
        return State.STARTING, ""
    return State.KILLED, "its process was killed. To continue, repeat the command that started it"


def exit_state(exit_code: int) -> tuple[State, str]:
    """Returns the state for a node's ``exit_code``, and its meaning as text after a failure.

    The text is "" if the node has not failed.
    """
    state = State.after_exit(exit_code)
    return state, describe_status(exit_code) if state is State.FAILED else ""


def watch(peers: Path, key: Path | None, render: Callable[[Sequence[NodeReport]], str]) -> None:
    """Shows the status of all nodes, refreshed every ``WATCH_S`` seconds, until Ctrl-C.

    Without a terminal, it prints one result below the other.

    Args:
        peers: The hosts.txt that lists the nodes, or a run directory.
        key: The secret key file or folder, for nodes that require a key.
        render: Converts the nodes' reports to the text to show.
    """
    console = Console(file=own_stdout())
    with suppress(KeyboardInterrupt), closing(Control()) as control:
        if not console.is_terminal or console.is_dumb_terminal:
            while print_result(render(look(peers, key, control=control))):
                time.sleep(WATCH_S)
            return
        with Live(console=console, auto_refresh=False) as live:
            while True:
                live.update(Text(render(look(peers, key, control=control))), refresh=True)
                time.sleep(WATCH_S)


def compared(reports: Sequence[NodeReport]) -> list[NodeReport]:
    """Returns the reports, with a problem state and advice for nodes that don't fit the others.

    Such a node has another run id than most nodes, differs from them in a setting that must be
    equal, or trains without averaging its parameters with any peer.
    """
    statuses = [report.answer.status for report in reports if report.answer.status is not None]
    if not statuses:
        return list(reports)
    run_id = mode([status.run_id for status in statuses if status.run_id] or [b""])
    settings = {
        name: mode(status.agreement.get(name, "") for status in statuses)
        for name in statuses[0].agreement
    }
    return [_compared_with(report, run_id, settings) for report in reports]


def _compared_with(report: NodeReport, run_id: bytes, settings: Mapping[str, str]) -> NodeReport:
    """Returns ``report``, with a problem state and advice if its node doesn't fit the others.

    That is the case if it differs from the majority's ``run_id`` or ``settings``, or if it has made
    ``WARM_UPDATES`` updates and still averages its parameters with no peer.
    """
    status = report.answer.status
    if status is None:
        return report
    for name, usual in settings.items():
        value = status.agreement.get(name, "")
        if value != usual:
            advice = (
                f"its {name} is {value}, that of most nodes {usual}; "
                "start it with the same settings"
            )
            return replace(report, state=State.OTHER_SETTING, advice=advice, setting=name)
    if status.run_id and status.run_id != run_id:
        advice = (
            f"it belongs to run {status.run_id.hex()}, most nodes to {run_id.hex()}; "
            "stop it and repeat its command"
        )
        return replace(report, state=State.OTHER_RUN, advice=advice)
    peers = _remaining_peers(status)
    warm = report.state is Phase.RUNNING and status.condition.updates >= WARM_UPDATES
    if warm and peers and not any(peer.averaged for peer in peers):
        hears_a_peer = any(peer.liveness == Liveness.ALIVE for peer in peers)
        if hears_a_peer:
            advice = "its log.txt has the reason"
        else:
            advice = "it hears no peer; check that it can connect to the addresses in hosts.txt"
        return replace(report, state=State.NOT_AVERAGING, advice=advice)
    return report


def as_text(reports: Sequence[NodeReport]) -> str:
    """Returns a table with a row for every node, then one line of advice for every problem."""
    names = {report.answer.host.rank: report.answer.host.name for report in reports}
    columns = (
        "node",
        "state",
        "env_steps since start",
        "return",
        "averaged with",
        "not heard",
        "round trip",
    )
    answered = any(report.answer.status is not None for report in reports)
    shown_columns = columns if answered else columns[:2]
    table = Table(*shown_columns, box=box.SIMPLE_HEAD, pad_edge=False)
    for column in (*table.columns[2:4], *table.columns[6:]):
        column.justify = "right"
    for report in reports:
        answer = report.answer
        if answer.status is None:
            table.add_row(answer.host.name, report.label)
            continue
        condition = answer.status.condition
        peers = _remaining_peers(answer.status)
        mean_return = condition.return_mean if condition.return_count else None
        unheard_ranks = [peer.rank for peer in peers if peer.liveness != Liveness.ALIVE]
        table.add_row(
            answer.host.name,
            report.label,
            f"{condition.env_steps:,}",
            format_return(mean_return, condition.crashed_share),
            f"{sum(peer.averaged for peer in peers)}/{len(peers)} peers",
            ", ".join(names.get(rank, str(rank)) for rank in unheard_ranks),
            f"{1000 * answer.round_trip_s:.1f} ms",
        )
    advice = [
        f"{report.answer.host.label}: {report.label}: {report.advice}"
        for report in reports
        if report.advice
    ]
    return "\n".join([render_table(table), "", *advice] if advice else [render_table(table)])


def _remaining_peers(status: Status) -> list[PeerStatus]:
    """Returns the peers in a node's status reply, except those that announced their exit."""
    return [peer for peer in status.peers if peer.liveness != Liveness.LEFT]


def as_json(reports: Sequence[NodeReport]) -> str:
    """Returns the reports as one JSON document."""
    return json.dumps({"nodes": [_json_fields(report) for report in reports]}, indent=2)


def _json_fields(report: NodeReport) -> Mapping[str, object]:
    """Returns a node's name, address, problem and progress, for ``zpala status --json``."""
    answer = report.answer
    facts: dict[str, object] = {
        "node": answer.host.name,
        "address": answer.host.host_port,
        "problem": report.label if report.advice else "",
        "advice": report.advice,
    }
    if not report.advice:
        facts["phase"] = report.state
    if (status := answer.status) is not None:
        condition = status.condition
        facts |= {
            "run": status.run_id.hex(),
            "phase": condition.phase,
            "env_steps": condition.env_steps,
            "updates": condition.updates,
            "return": condition.return_mean if condition.return_count else None,
            "crashed_share": condition.crashed_share,
            "peers": [
                {"rank": peer.rank, "liveness": peer.liveness, "averaged": peer.averaged}
                for peer in status.peers
            ],
            "round_trip_s": round(answer.round_trip_s, 6),
        }
    return facts
