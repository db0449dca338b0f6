"""Runs learners on this machine for some seconds and computes their speed from the rows of metrics that they print."""

from __future__ import annotations

import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path

from zpala.cluster.launch import COMMAND
from zpala.config.sections import Config
from zpala.diagnostics import bench
from zpala.diagnostics.bench import NodeSpeed, Row, endless, measured
from zpala.errors import ExitCode
from zpala.network.binding import free_ports
from zpala.node.logs import FORMAT_VARIABLE
from zpala.system.child_process import Child, ChildFailed

START_TIMEOUT_S = 180.0  # every process imports torch and creates its environments, and they share the cores


@dataclass(frozen=True, slots=True)
class LearnerSpeed(NodeSpeed):
    """One learner over the measured interval, with its gossip.

    Attributes:
        exchanges_per_s: completed exchanges with peers.
        exchange_ms: median duration of an exchange.
        waiting: fraction of the time spent waiting for peers.
    """

    exchanges_per_s: float
    exchange_ms: float
    waiting: float


def measure_nodes(
    config: Config, nodes: int, *, seconds: float, warmup_s: float, variables: Mapping[int, Mapping[str, str]] | None = None
) -> list[LearnerSpeed]:
    """Runs ``nodes`` nodes, measures ``seconds`` after ``warmup_s`` seconds of training, and stops them.

    Args:
        variables: environment variables of single nodes, by rank.
    Raises:
        ChildFailed: a node ended; the text has its last output.
    """
    names = [f"n{rank}" for rank in range(nodes)]
    own = variables or {}
    with tempfile.TemporaryDirectory(prefix="zpala-bench-") as folder:
        run_file, hosts = Path(folder, "run.toml"), Path(folder, "hosts.txt")
        run_file.write_text(endless(config).to_toml(), encoding="utf-8")
        hosts.write_text("".join(f"{name} 127.0.0.1:{port}\n" for name, port in zip(names, free_ports(nodes), strict=True)))
        command = [*COMMAND, "node", "--peers", str(hosts), str(run_file), "--run-dir", f"{folder}/run", "--name"]
        children = [
            Child(f"zpala node {name}", [*command, name], {FORMAT_VARIABLE: "json", **own.get(rank, {})}) for rank, name in enumerate(names)
        ]
        return measure(children, names, seconds=seconds, warmup_s=warmup_s)


def measure(children: Sequence[Child], names: Sequence[str], *, seconds: float, warmup_s: float) -> list[LearnerSpeed]:
    """Reads the rows of metrics of ``children`` until every learner of ``names`` is measured, and ends all processes.

    Returns: one speed per name.
    Raises: ChildFailed: of the first process that failed.
    """
    rows: dict[str, list[Row]] = defaultdict(list)
    missing = set(names)
    over = threading.Event()
    deadline = time.monotonic() + START_TIMEOUT_S + 10 * (warmup_s + seconds)

    def read(child: Child) -> None:
        for event in child.events(START_TIMEOUT_S):
            if over.is_set():
                return
            if time.monotonic() > deadline:
                raise ChildFailed("no speed was measured in time: an update takes too long", ExitCode.UNEXPECTED)
            if event.get("event") == "metrics":
                name = str(event["node"])
                rows[name].append(event)
                if measured(rows[name], seconds, warmup_s):
                    missing.discard(name)
                    if not missing:
                        over.set()
        if not over.is_set():
            raise ChildFailed("a process ended before it was measured", ExitCode.UNEXPECTED)

    with ExitStack() as stack, ThreadPoolExecutor(len(children), "bench") as pool:
        for child in children:
            stack.enter_context(child)
        readers = [pool.submit(read, child) for child in children]
        finished, _ = wait(readers, return_when=FIRST_EXCEPTION)
        over.set()
        if failed := [reader for reader in finished if reader.exception() is not None]:
            for child in children:
                child.kill()  # the others wait for the failed one and print nothing more
            failed[0].result()
        list(pool.map(Child.stop, children))
    return [speed_of(measured(rows[name], seconds, warmup_s)) for name in names]


def speed_of(rows: Sequence[Row]) -> LearnerSpeed:
    """The speed between the first and the last of ``rows``."""
    first, last = rows[0], rows[-1]

    def per_second(name: str) -> float:
        return float(last.get(name, 0.0) - first.get(name, 0.0)) / float(last["time_s"] - first["time_s"])

    return LearnerSpeed(
        **asdict(bench.speed_of(rows)),
        exchanges_per_s=per_second("gossip/exchanges"),
        exchange_ms=last.get("gossip/exchange_ms_p50", 0.0),
        waiting=per_second("gossip/gate_wait_s"),
    )
