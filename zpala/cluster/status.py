"""``zpala status``: how the nodes of a run are, asked over their own ports, and what to do about those that don't answer."""

from __future__ import annotations

import json
import platform
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from rich import box
from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from zpala.errors import ExitCode, RunDirectoryError, describe_status
from zpala.gossip.hosts import Host
from zpala.gossip.membership import WARM_UPDATES
from zpala.gossip.messages import PeerStatus, Status
from zpala.network.discovery import is_file, read_hosts
from zpala.network.keys import secret_keys
from zpala.network.status_client import ANSWER_S, Answer, ask
from zpala.runs.checkpoints import checkpoint_paths, load_checkpoint
from zpala.runs.directory import directory_name
from zpala.runs.metrics_log import format_return
from zpala.system.stdio import own_stdout, print_result
from zpala.system.terminal import text_of

WATCH_S = 2.0
ALONE_S = 30.0  # a node that has trained for so long has averaged, if it can


def look(peers: Path, key: Path | None, answer_s: float = ANSWER_S, *, stop: bool = False) -> list[Answer]:
    """Asks every node of ``peers``, and compares the answers that come within ``answer_s`` seconds.

    Args:
        peers: as for ``zpala node``, or a run directory, which also tells how nodes have ended.
        stop: also ends the nodes, see ``ask``.
    Raises:
        RunDirectoryError: ``peers`` is missing, or a folder but no run directory. Also what ``read_hosts`` and ``secret_keys`` raise.
    """
    if is_file(peers) and not peers.exists():
        raise RunDirectoryError(f"{peers}: no such file or directory. Name a run directory, or a file with one host:port per line.")
    run = peers if peers.is_dir() else None
    if run is not None and not (run / "hosts.txt").is_file():
        raise RunDirectoryError(f"{run}: this is no run directory: it has no hosts.txt. Name the directory that the run printed.")
    _, hosts = read_hosts(peers if run is None else run / "hosts.txt")
    records = [{} if run is None else record_of(run, host.name) for host in hosts]
    if not stop and all("exit_code" in record for record in records):
        answers = [Answer(host) for host in hosts]
    else:
        ended = _nonce_of(run) if stop else None
        answers = compared(ask(hosts, secret_keys(key) if hosts.keyed else (), answer_s, stop=ended))
    return [_with_record(answer, record) for answer, record in zip(answers, records, strict=True)]


def _nonce_of(run: Path | None) -> bytes:
    """Identifies the run in the directory ``run``; empty if that isn't known."""
    nodes = [node for node in run.glob("nodes/*") if checkpoint_paths(node / "checkpoints")] if run is not None else []
    return bytes.fromhex(load_checkpoint(nodes[0]).state["run"]["nonce"]) if nodes else b""


def record_of(run: Path, node: str) -> dict[str, Any]:
    """The run.json of ``node``, with ``alive``: its process has not ended; {}: there is none."""
    path = run / "nodes" / directory_name(node)
    try:
        held = f":{path.stat().st_ino} " in Path("/proc/locks").read_text(encoding="ascii")  # see run_directory.lock
        return {**json.loads((path / "run.json").read_text(encoding="utf-8")), "alive": held}
    except (OSError, ValueError):
        return {}


def _with_record(answer: Answer, record: Mapping[str, Any]) -> Answer:
    if answer.status is not None or answer.problem not in ("", "port closed") or not record:
        return answer
    state, advice = node_state(answer, record)
    return replace(answer, problem=state, advice=advice) if advice else replace(answer, problem="", advice="", ended=state)


def node_state(
    answer: Answer,
    record: Mapping[str, Any],
    before: str = "",
    trained_s: float = 0.0,
    seen: Collection[str] = (),
    hears: Collection[str] = (),
) -> tuple[str, str]:
    """The state of a node in one word or two, and what to do about it if anything is wrong.

    Args:
        record: see ``record_of``.
        before: its state a moment ago.
        trained_s: seconds that it has trained.
        seen: how those of its peers that answer see it (``Liveness``).
        hears: how it sees them.
    """
    if (code := record.get("exit_code")) is not None:
        if code in (ExitCode.FINISHED, ExitCode.TARGET_MISSED):
            return "finished", ""
        if code in (ExitCode.STOPPED, ExitCode.HANGUP, ExitCode.INTERRUPTED):
            return "interrupted", ""
        return "failed", describe_status(code)
    if answer.status is not None:
        phase = answer.status.condition.phase
        if phase == "running" and hears and not {"alive", "suspect"} & set(hears):
            return "separated", "it runs but hears no other node; check the network between the machines"
        if answer.problem == "does not average" and (not hears or trained_s < ALONE_S):
            return phase, ""
        return answer.problem or phase, answer.advice
    known = trained_s > 0 or before not in ("", "starting", "not started")
    if answer.problem == "no answer" or (answer.problem == "unreachable" and before == "stopped"):  # its queue of connections is full
        return ("stopped", "its process is stopped or hangs") if known else ("starting", "")
    if answer.problem != "port closed":
        return answer.problem, answer.advice
    machine = record.get("host", "")
    if machine not in ("", platform.node()) and answer.host.address.startswith("127."):
        return "unreachable", f"it was started on {machine}, and only programs there can connect to it: run this command there"
    if record.get("alive"):
        return ("ending" if known else "starting"), ""
    if "left" in seen:
        return "ended", ""
    if record or set(seen) & {"alive", "suspect", "dead"}:
        return "killed", f"its process was killed. To continue, repeat its command{', which is in its run.json' * bool(record)}"
    return ("gone" if known else "not started"), ""


def watch(peers: Path, key: Path | None, form: Callable[[Sequence[Answer]], str]) -> None:
    """Asks again every ``WATCH_S`` seconds and shows the newest answers, until Ctrl-C. Without a terminal, prints all of them."""
    console = Console(file=own_stdout())
    with suppress(KeyboardInterrupt):
        if not console.is_terminal or console.is_dumb_terminal:
            while print_result(form(look(peers, key))):
                time.sleep(WATCH_S)
            return
        with Live(console=console, auto_refresh=False) as live:
            while True:
                live.update(Text(form(look(peers, key))), refresh=True)
                time.sleep(WATCH_S)


def compared(answers: Sequence[Answer]) -> list[Answer]:
    """Marks the nodes that can't average with most of the others: another run, or a setting that must be equal."""
    known = [answer.status for answer in answers if answer.status is not None]
    if not known:
        return list(answers)
    run = Counter(status.nonce for status in known if status.nonce).most_common(1)
    usual = {field: Counter(status.agreement.get(field, "") for status in known).most_common(1)[0][0] for field in known[0].agreement}
    checked = []
    for answer in answers:
        if (status := answer.status) is not None:
            peers, warm = _present(status), status.condition.updates >= WARM_UPDATES
            different = [field for field, value in usual.items() if status.agreement.get(field, "") != value]
            if different:
                field = different[0]
                text = (
                    f"its {field} is {status.agreement.get(field, '')}, that of most nodes {usual[field]}; start it with the same settings"
                )
                answer = replace(answer, problem=f"other {field}", advice=text)
            elif run and status.nonce and status.nonce != run[0][0]:
                text = f"it belongs to run {status.nonce.hex()}, most nodes to {run[0][0].hex()}; stop it and repeat its command"
                answer = replace(answer, problem="other run", advice=text)
            elif status.condition.phase == "running" and warm and peers and not any(peer.averaged for peer in peers):
                alone = all(peer.liveness != "alive" for peer in peers)
                text = (
                    "it hears no peer; check that it can connect to the addresses in hosts.txt" if alone else "its log.txt has the reason"
                )
                answer = replace(answer, problem="does not average", advice=text)
        checked.append(answer)
    return checked


def as_text(answers: Sequence[Answer]) -> str:
    """A row for every node, then one line of advice for every problem."""
    names = {answer.host.rank: answer.host.name for answer in answers}
    columns = ("node", "state", "env_steps since start", "return", "averaged with", "not heard", "round trip")
    answered = any(answer.status is not None for answer in answers)
    table = Table(*columns[: None if answered else 2], box=box.SIMPLE_HEAD, pad_edge=False)
    for column in (*table.columns[2:4], *table.columns[6:]):
        column.justify = "right"
    for answer in answers:
        status = answer.status
        if status is None:
            table.add_row(answer.host.name, answer.problem or answer.ended)
            continue
        condition = status.condition
        peers = _present(status)
        table.add_row(
            answer.host.name,
            answer.problem or condition.phase,
            f"{condition.env_steps:,}",
            format_return(condition.return_mean if condition.return_count else None),
            f"{sum(peer.averaged for peer in peers)}/{len(peers)} peers",
            ", ".join(names.get(peer.rank, str(peer.rank)) for peer in peers if peer.liveness != "alive"),
            f"{1000 * answer.round_trip_s:.1f} ms",
        )
    advice = [f"{_called(answer.host)}: {answer.problem}: {answer.advice}" for answer in answers if answer.problem]
    return "\n".join([text_of(table), "", *advice] if advice else [text_of(table)])


def _present(status: Status) -> list[PeerStatus]:
    """The peers that have not left in order."""
    return [peer for peer in status.peers if peer.liveness != "left"]


def _called(host: Host) -> str:
    return host.name if host.name == host.host_port else f"{host.name} ({host.host_port})"


def as_json(answers: Sequence[Answer]) -> str:
    """One JSON document."""
    return json.dumps({"nodes": [_facts(answer) for answer in answers]}, indent=2)


def _facts(answer: Answer) -> Mapping[str, object]:
    facts: dict[str, object] = {
        "node": answer.host.name,
        "address": answer.host.host_port,
        "problem": answer.problem,
        "advice": answer.advice,
    }
    if answer.ended:
        facts["phase"] = answer.ended
    if (status := answer.status) is not None:
        condition = status.condition
        facts |= {
            "run": status.nonce.hex(),
            "phase": condition.phase,
            "env_steps": condition.env_steps,
            "updates": condition.updates,
            "return": condition.return_mean if condition.return_count else None,
            "peers": [{"rank": peer.rank, "liveness": peer.liveness, "averaged": peer.averaged} for peer in status.peers],
            "round_trip_s": round(answer.round_trip_s, 6),
        }
    return facts
