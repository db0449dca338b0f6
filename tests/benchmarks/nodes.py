"""Runs real nodes on this machine, and reads their metrics."""

import signal
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import numpy as np

from tests.end_to_end.processes import ZPALA, Process, Processes
from tests.ports import free_ports
from zpala.errors import ExitCode
from zpala.runs.metrics_log import parse_rows, read_rows

POLL_S = 0.5
SILENCE_LIMIT_S = 900.0

Row = dict[str, Any]


class NewRows:
    """Reads each metrics row of a running node once. ``node_directory`` need not exist yet."""

    def __init__(self, node_directory: Path) -> None:
        self._path = node_directory / "metrics.jsonl"
        self._offset = 0

    def read(self) -> Iterator[Row]:
        """Yields the rows written since the last call. An incomplete last line is left for the next call."""
        if not self._path.exists():
            return
        with self._path.open("rb") as file:
            file.seek(self._offset)
            data = file.read()
        whole = data[: data.rfind(b"\n") + 1]
        self._offset += len(whole)
        yield from parse_rows(whole.decode(errors="replace").splitlines())


class LocalNodes(ExitStack):
    """The nodes of one run in a temporary folder. Leaving the ``with`` block kills them and deletes the folder.

    There is one node for each of ``extras``, which is the end of its line in hosts.txt, such as "envs=8" or "".
    """

    def __init__(self, extras: Sequence[str] = ("",)) -> None:
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="zpala-bench-")))
        self.running: dict[int, Process] = {}
        self._ports = free_ports(len(extras))
        self._first_node = NewRows(self.directory(0))
        lines = [f"n{rank} 127.0.0.1:{self._ports[rank]} {extra}\n" for rank, extra in enumerate(extras)]
        (self.folder / "hosts.txt").write_text("".join(lines))
        self._processes = self.enter_context(closing(Processes(self.folder)))

    def arguments(self, rank: int) -> list[str]:
        """Returns the arguments with which ``zpala`` becomes the node ``rank``."""
        files = ["--peers", f"{self.folder}/hosts.txt", "--run-dir", f"{self.folder}/run"]
        return ["node", *files, "--name", f"n{rank}", "--set", f"node.listen=127.0.0.1:{self._ports[rank]}"]

    def start(self, rank: int, *options: object, **variables: str) -> None:
        self.running[rank] = self._processes(*self.arguments(rank), *options, cwd=None, command=ZPALA, **variables)

    def kill(self, rank: int) -> None:
        if rank in self.running:
            self.running.pop(rank).send(signal.SIGKILL)

    def next_rows(self, limit_s: float = SILENCE_LIMIT_S) -> list[Row]:
        """Waits for new rows of the first node. Raises RuntimeError after ``limit_s``, or if a node has ended."""
        deadline = time.monotonic() + limit_s
        while time.monotonic() < deadline:
            time.sleep(POLL_S)
            for node in self.running.values():
                node.read_on()
                if not node.running():
                    raise RuntimeError(f"a node has ended early:\n{node.text}")
            if rows := list(self._first_node.read()):
                return rows
        raise RuntimeError(f"the first node has stopped learning:\n{self.running[0].text}")

    def wait(self, status: ExitCode) -> None:
        """Waits until all nodes have ended. Raises RuntimeError if one has another exit ``status``."""
        while self.running:
            time.sleep(POLL_S)
            for rank, node in list(self.running.items()):
                node.read_on()
                if not node.running() and self.running.pop(rank).end() != status:
                    raise RuntimeError(f"a node has failed:\n{node.text}")

    def directory(self, rank: int) -> Path:
        return self.folder / f"run/nodes/n{rank}"

    def rows(self, rank: int) -> list[Row]:
        return list(read_rows(self.directory(rank) / "metrics.jsonl"))


def time_spent(rows: Sequence[Row]) -> dict[str, float]:
    """Returns a node's counters, and the seconds for which it has simulated, learned and waited for peers."""
    updates = np.diff([0, *(row["updates"] for row in rows)]).clip(min=0)

    def seconds(part: str) -> float:
        return float(np.dot(updates, [row.get(f"time/{part}_ms", 0.0) for row in rows])) / 1000

    last = rows[-1]
    lock_s = last.get("gossip/staleness_wait_s", 0.0)
    spent = {
        "simulating_s": seconds("env_step") + seconds("inference"),
        "learning_s": seconds("learn") - lock_s,
        "waiting_s": seconds("gossip") + lock_s,
        "replay_ratio": float(np.median([row.get("losses/replay_ratio", 0.0) for row in rows])),
        "exchanges": last.get("gossip/exchanges", 0),
        "sent_mb": last.get("gossip/sent_mb", 0.0),
        **{name: last[name] for name in ("time_s", "env_steps", "updates")},
    }
    return {name: round(value, 1) for name, value in spent.items()}


def batch_counts(rows: Sequence[Row]) -> dict[str, int]:
    """Returns the env_steps that a node has learned from, and the greatest ages in its shared batches, if any."""
    rows = [row for row in rows if "batch/env_steps" in row]
    if not rows:
        return {}
    return {
        "updates": rows[-1]["updates"],
        "cluster_env_steps": rows[-1]["cluster_env_steps"],
        "learned_env_steps": rows[-1]["batch/learned_env_steps"],
        "part_age_max": max(row["batch/part_age_max"] for row in rows),
        "policy_age_max": max(row["batch/policy_age_max"] for row in rows),
    }


def learning_curve(rows: Sequence[Row], points: int) -> list[tuple[float, int, float]]:
    """Returns about ``points`` times (seconds, env_steps of all nodes, mean return of their last 100 episodes)."""
    curve = [
        (round(row["time_s"], 1), row["cluster_env_steps"], round(row["charts/cluster_return"], 2))
        for row in rows
        if row.get("charts/cluster_return") is not None
    ]
    return curve[: -1 : max(1, len(curve) // points)] + curve[-1:]
