"""Runs learners on this machine for some seconds and computes their speed from the rows of metrics that they write."""

from __future__ import annotations

import json
import signal
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from tests.programs import run_program
from zpala.config.sections import Config
from zpala.diagnostics import bench
from zpala.diagnostics.bench import STAGES, NodeSpeed
from zpala.network.binding import free_ports
from zpala.runs.metrics_log import read_rows
from zpala.system.child_process import ChildProcess

START_TIMEOUT_S = 180.0  # every process imports torch and creates its environments, and they share the cores
STOP_LIMIT_S = 15.0  # time that a learner gets to end after SIGTERM
ROW_INTERVAL_S = 0.5  # time between two rows of metrics
ZPALA = (sys.executable, "-m", "zpala")

Row = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Program:
    """The command of one learner, which appends rows to the file ``metrics``. ``variables`` are added to its environment."""

    command: Sequence[str]
    metrics: Path
    variables: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class LearnerSpeed(NodeSpeed):
    """The speed and gossip statistics of one learner over the measured interval.

    Attributes:
        exchanges_per_s: Completed exchanges with peers per second.
        exchange_ms: Median duration of an exchange.
        waiting: Fraction of the time spent waiting for peers.
    """

    exchanges_per_s: float
    exchange_ms: float
    waiting: float


def endless(config: Config) -> Config:
    """Returns a copy of ``config`` for nodes that wait for each other, train until they are stopped, and write rows often."""
    config = bench.endless(config)
    run = config.run.model_copy(update={"log_interval_s": ROW_INTERVAL_S})
    gossip = config.gossip.model_copy(update={"start_timeout_s": START_TIMEOUT_S})
    return config.model_copy(update={"run": run, "gossip": gossip})


def measure_nodes(
    config: Config,
    nodes: int,
    *,
    seconds: float,
    warmup_s: float,
    variables: Mapping[int, Mapping[str, str]] | None = None,
) -> list[LearnerSpeed]:
    """Runs ``nodes`` nodes, measures ``seconds`` after ``warmup_s`` seconds of training, and stops them.

    Args:
        variables: environment variables of single nodes, by rank.
    Raises:
        RuntimeError: a node ended; the text has its last output.
    """
    names = [f"n{rank}" for rank in range(nodes)]
    own = variables or {}
    with tempfile.TemporaryDirectory(prefix="zpala-bench-") as folder:
        run_file, hosts = Path(folder, "run.toml"), Path(folder, "hosts.txt")
        run_file.write_text(endless(config).to_toml(), encoding="utf-8")
        hosts.write_text(
            "".join(f"{name} 127.0.0.1:{port}\n" for name, port in zip(names, free_ports(nodes), strict=True))
        )
        programs = [node_program(Path(folder), name, variables=own.get(rank, {})) for rank, name in enumerate(names)]
        return measure(programs, seconds=seconds, warmup_s=warmup_s)


def node_program(
    folder: Path, name: str, *options: str, zpala: Sequence[str] = ZPALA, variables: Mapping[str, str] | None = None
) -> Program:
    """Returns the program of the node ``name``, which reads hosts.txt and run.toml in ``folder``."""
    files = ["--peers", f"{folder}/hosts.txt", f"{folder}/run.toml", "--run-dir", f"{folder}/run"]
    return Program(
        [*zpala, "node", *files, "--name", name, *options],
        folder / "run/nodes" / name / "metrics.jsonl",
        variables or {},
    )


def measure(programs: Sequence[Program], *, seconds: float, warmup_s: float) -> list[LearnerSpeed]:
    """Runs ``programs`` until each of them is measured, and returns their speeds.

    Raises:
        RuntimeError: A program ended before it was measured, or took too long. The text has the output of all programs.
    """
    deadline = time.monotonic() + START_TIMEOUT_S + 10 * (warmup_s + seconds)
    with tempfile.NamedTemporaryFile() as output, ExitStack() as stack:
        children = []
        for program in programs:
            child = ChildProcess(
                run_program,
                program.command,
                stdout=output.fileno(),
                stderr=output.fileno(),
                variables=program.variables,
            )
            children.append(stack.enter_context(child))
        while not all(intervals := [measured_rows(_rows(program.metrics), seconds, warmup_s) for program in programs]):
            statuses = [child.poll() for child in children]
            if time.monotonic() > deadline or any(status is not None for status in statuses):
                text = Path(output.name).read_text(encoding="utf-8", errors="replace")
                raise RuntimeError(
                    f"no speed was measured. The exit statuses are {statuses}, and the output was:\n{text}"
                )
            time.sleep(ROW_INTERVAL_S)
        for child in children:
            child.send_signal(signal.SIGTERM)  # nodes write their checkpoints
        for child in children:
            child.wait(STOP_LIMIT_S)
    return [speed_of(rows) for rows in intervals]


def _rows(metrics: Path) -> list[Row]:
    return list(read_rows(metrics)) if metrics.exists() else []


def append_row(metrics: Path, row: Row) -> None:
    """Appends one metrics row, for a learner that is not a zpala node."""
    with metrics.open("a", encoding="utf-8") as file:
        print(json.dumps(row), file=file)


def measured_rows(rows: Sequence[Row], seconds: float, warmup_s: float) -> Sequence[Row]:
    """Selects the metric rows of a benchmark: ``seconds`` of training after ``warmup_s`` seconds.

    The interval is extended until env_steps has grown. The result is [] if ``rows`` don't cover it
    yet.
    """
    after_warmup = [row for row in rows if row["time_s"] >= warmup_s]
    for index, row in enumerate(after_warmup):
        first = after_warmup[0]
        if row["time_s"] >= first["time_s"] + seconds and row["env_steps"] > first["env_steps"]:
            return after_warmup[: index + 1]
    return []


def node_speed_of(rows: Sequence[Row]) -> NodeSpeed:
    """Returns env_steps per second, time per stage, cores and memory over ``rows`` of metrics."""
    first, last = rows[0], rows[-1]
    seconds: float = last["time_s"] - first["time_s"]
    updates = np.diff([row["updates"] for row in rows])
    stages = {}
    for stage, name in STAGES.items():
        times_ms = [row.get(f"time/{stage}_ms", 0.0) for row in rows[1:]]
        stages[name] = float(np.average(times_ms, weights=updates))
    stages["other"] = max(0.0, 1000 * seconds / float(updates.sum()) - sum(stages.values()))
    busy_cores = [row["system/cpu_share"] for row in rows[1:]]
    intervals_s = np.diff([row["time_s"] for row in rows])
    return NodeSpeed(
        sps=(last["env_steps"] - first["env_steps"]) / seconds,
        stages_ms=stages,
        cores=float(np.average(busy_cores, weights=intervals_s)),
        rss_mb=last["system/rss_mb"],
    )


def speed_of(rows: Sequence[Row]) -> LearnerSpeed:
    """The speed between the first and the last of ``rows``."""
    first, last = rows[0], rows[-1]

    def per_second(name: str) -> float:
        return float(last.get(name, 0.0) - first.get(name, 0.0)) / float(last["time_s"] - first["time_s"])

    return LearnerSpeed(
        **asdict(node_speed_of(rows)),
        exchanges_per_s=per_second("gossip/exchanges"),
        exchange_ms=last.get("gossip/exchange_ms_p50", 0.0),
        waiting=per_second("gossip/staleness_wait_s"),
    )
