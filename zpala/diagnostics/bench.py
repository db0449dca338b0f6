"""``zpala bench``: measures how fast a node is on this machine, and what limits it."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from zpala.config.sections import Config
from zpala.errors import Error, ExitCode, describe_status
from zpala.network.binding import free_ports
from zpala.runs.directory import process_facts
from zpala.runs.metrics_log import read_rows
from zpala.system.cgroups import available_cores, cpu_name
from zpala.system.child_process import ChildProcess, run_command
from zpala.system.tables_and_progress import progress

SECONDS = 10.0  # Duration of the measurement.
WARMUP_S = 3.0  # Duration of the training before the measurement.
LIMIT_S = 300.0  # Timeout for starting the node and measuring it.
STOP_LIMIT_S = 15.0  # The node is killed if it still runs this long after SIGTERM.
ROW_INTERVAL_S = 0.5  # Time between two rows of metrics.
ENDLESS = 10**12  # A budget of env_steps that no measurement reaches.
SHOWN_LINES = 30  # Number of output lines that are shown if the node fails.
BUSY_LOAD_PER_CORE = 0.25  # Above this load average per core, the report has a warning.

# The name in the report for each metric ``time/<stage>_ms``.
STAGES = {"env_step": "environment", "inference": "inference", "learn": "learning"}
ADVICE = {
    "environment": "more cores or a faster simulator make the node faster.",
    "inference": "larger batches (--num-envs) make the node faster.",
    "learning": "a smaller network, fewer epochs or a GPU make the node faster.",
    "other": "the node's threads wait for each other or for a core.",
}

Row = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class NodeSpeed:
    """The speed of one node, as ``zpala bench`` has measured it.

    Attributes:
        sps: Number of environment steps per second.
        stages_ms: Milliseconds per update spent in "environment", "inference", "learning" and
            "other".
        cores: Mean number of busy cores.
        rss_mb: Resident memory at the end, in MB.
    """

    sps: float
    stages_ms: Mapping[str, float]
    cores: float
    rss_mb: float


def bench(config: Config, *, as_json: bool = False) -> str:
    """Trains one node briefly, and reports its speed and its bottleneck as text or JSON.

    Raises:
        Error: The node failed or hung. After a failure, the message has its last output.
    """
    facts = machine()  # This comes first, because the measurement increases the load.
    speed = measure(config)
    environment = config.environment
    algorithm = config.algorithm
    update_ms = sum(speed.stages_ms.values())
    stages = {name: {"share": ms / update_ms, "ms": ms} for name, ms in speed.stages_ms.items()}
    limit = max(speed.stages_ms, key=speed.stages_ms.__getitem__)
    if as_json:
        settings = {
            "environment": environment.id,
            "num_envs": environment.num_envs,
            "algorithm": algorithm.label,
            "num_steps": algorithm.num_steps,
            "preset": config.preset,
        }
        results = {
            "steps_per_second": speed.sps,
            "limit": limit,
            "stages": stages,
            "cores_busy": speed.cores,
            "machine": facts,
        }
        return json.dumps({**settings, **results})
    return "\n".join(
        [
            f"{environment.num_envs} environments of {environment.id}, {algorithm.label}, "
            f"{algorithm.num_steps} steps per update",
            "",
            f"{speed.sps:,.0f} env_steps/s, {speed.cores:.1f} cores busy, {speed.rss_mb:,.0f} MB",
            "",
            f"{'':<12}{'time':>7}{'ms/update':>12}",
            *(
                f"{name:<12}{stage['share']:>7.0%}{stage['ms']:>12.2f}"
                for name, stage in stages.items()
            ),
            "",
            f"Limited by {limit}: {ADVICE[limit]}",
            machine_text(facts),
        ]
    )


def measure(config: Config) -> NodeSpeed:
    """Trains one node with ``config`` in a child process for some seconds, and returns its speed.

    Raises:
        Error: The node failed or hung.
    """
    with tempfile.TemporaryDirectory(prefix="zpala-bench-") as name:
        folder = Path(name)
        run_file = folder / "run.toml"
        hosts = folder / "hosts.txt"
        errors = folder / "errors.txt"
        run_file.write_text(endless(config).to_toml(), encoding="utf-8")
        hosts.write_text(f"n0 127.0.0.1:{free_ports(1)[0]}\n", encoding="utf-8")
        arguments = ["node", "--peers", str(hosts), str(run_file), "--run-dir", str(folder / "run")]
        with (
            errors.open("wb") as stderr,
            ChildProcess(
                run_command,
                arguments,
                stdout=subprocess.DEVNULL,
                stderr=stderr.fileno(),
                grace_s=STOP_LIMIT_S,
            ) as node,
        ):
            try:
                return speed_of(_wait_for_rows(node, folder / "run/nodes/n0/metrics.jsonl", errors))
            finally:
                node.send_signal(signal.SIGTERM)  # This lets it close its environments.
                node.wait(STOP_LIMIT_S)


def _wait_for_rows(node: ChildProcess, metrics: Path, errors: Path) -> Sequence[Row]:
    """Waits until ``node`` has trained long enough for the benchmark, and returns its metric rows.

    ``metrics`` is its metrics.jsonl; the rows of the warm-up are left out. If the node hangs or
    exits, this raises Error. After an exit, the message quotes its stderr from the file ``errors``.
    """
    deadline = time.monotonic() + LIMIT_S
    with progress("measuring a node") as advance:
        while True:
            exit_status = node.poll()
            rows = list(read_rows(metrics)) if metrics.exists() else []
            if interval := measured_rows(rows, SECONDS, WARMUP_S):
                return interval
            if exit_status is not None:
                status = exit_status or int(ExitCode.UNEXPECTED)
                output = errors.read_text(encoding="utf-8", errors="replace")
                last_lines = "\n".join(output.splitlines()[-SHOWN_LINES:])
                raise Error(
                    f"the node ended with exit status {status} ({describe_status(status)}). Its "
                    f"last output:\n{last_lines}",
                    status,
                )
            if time.monotonic() > deadline:
                raise Error(
                    f"the node was not measured within {LIMIT_S:g} s: it hangs, or an update "
                    "takes too long. Lower --num-envs."
                )
            if rows:
                advance(min(rows[-1]["time_s"] / (WARMUP_S + SECONDS), 1.0))
            time.sleep(ROW_INTERVAL_S / 2)


def endless(config: Config) -> Config:
    """Returns a copy of ``config`` for benchmarking one node on this machine.

    The copy has no step limit, target or W&B, logs metrics often, and resets the network settings.
    """
    run: dict[str, object] = {
        "directory": None,
        "total_env_steps": ENDLESS,
        "target_return": None,
        "target": {},
        "log_interval_s": ROW_INTERVAL_S,
        "wandb": None,
    }
    node = {"name": None, "listen": None, "insecure": False, "key": None, "metrics_port": None}
    gossip = {"wait_for": "all", "start_timeout_s": LIMIT_S}
    return config.model_copy(
        update={
            "run": config.run.model_copy(update=run),
            "node": config.node.model_copy(update=node),
            "gossip": config.gossip.model_copy(update=gossip),
        }
    )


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


def speed_of(rows: Sequence[Row]) -> NodeSpeed:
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


def machine() -> dict[str, Any]:
    """Returns this machine's CPU, cores and load, and zpala's commit and package versions."""
    facts = process_facts()
    load = round(os.getloadavg()[0], 2)
    return {
        "cpu": cpu_name(),
        "cores": available_cores(),
        "load": load,
        "commit": facts["commit"],
        "versions": facts["versions"],
    }


def machine_text(facts: Mapping[str, Any]) -> str:
    """Formats the result of ``machine()`` as one line, plus a warning if the machine was busy."""
    versions = ", ".join(f"{name} {facts['versions'][name]}" for name in ("zpala", "torch"))
    commit = str(facts["commit"] or "unknown")[:9]
    text = f"{facts['cpu']}, {facts['cores']} cores; {versions}, commit {commit}"
    if facts["load"] > BUSY_LOAD_PER_CORE * facts["cores"]:
        text += (
            f"\nWarning: other processes used this machine (load {facts['load']:g}). Repeat the "
            "measurement when it is idle."
        )
    return text
