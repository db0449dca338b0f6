"""``zpala bench``: how fast a node is on this machine, and what limits it."""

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

SECONDS, WARMUP_S = 10.0, 3.0  # of the measurement, and of the training before it
LIMIT_S = 300.0  # for the start of the node and the measurement
STOP_LIMIT_S = 15.0  # after SIGTERM, then the node is killed
ROW_INTERVAL_S = 0.5
ENDLESS = 10**12  # env_steps
SHOWN_LINES = 30  # of a node that failed
BUSY_LOAD_PER_CORE = 0.25

# time/<stage>_ms in a row of metrics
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
    """One node over the measured interval.

    Attributes:
        sps: env_steps per second.
        stages_ms: wall time of an update by stage; "other" is the rest of it.
        cores: number of busy cores.
        rss_mb: memory at the end.
    """

    sps: float
    stages_ms: Mapping[str, float]
    cores: float
    rss_mb: float


def bench(config: Config, *, as_json: bool = False) -> str:
    """Measures one node without peers. Raises Error if it fails, with its last output."""
    facts = machine()  # before the measurement, which increases the load
    speed = measure(config)
    e, a = config.environment, config.algorithm
    update_ms = sum(speed.stages_ms.values())
    stages = {name: {"share": ms / update_ms, "ms": ms} for name, ms in speed.stages_ms.items()}
    limit = max(speed.stages_ms, key=speed.stages_ms.__getitem__)
    if as_json:
        settings = {
            "environment": e.id,
            "num_envs": e.num_envs,
            "algorithm": a.label,
            "num_steps": a.num_steps,
            "preset": config.preset,
        }
        found = {
            "steps_per_second": speed.sps,
            "limit": limit,
            "stages": stages,
            "cores_busy": speed.cores,
            "machine": facts,
        }
        return json.dumps({**settings, **found})
    return "\n".join(
        [
            f"{e.num_envs} environments of {e.id}, {a.label}, {a.num_steps} steps per update",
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
    """Runs a node in a process of its own until it is measured. Raises Error."""
    with tempfile.TemporaryDirectory(prefix="zpala-bench-") as name:
        folder = Path(name)
        run_file, hosts, errors = folder / "run.toml", folder / "hosts.txt", folder / "errors.txt"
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
                return speed_of(_rows(node, folder / "run/nodes/n0/metrics.jsonl", errors))
            finally:
                node.send_signal(signal.SIGTERM)  # so that it closes its environments
                node.wait(STOP_LIMIT_S)


def _rows(node: ChildProcess, metrics: Path, errors: Path) -> Sequence[Row]:
    """The rows of the measured interval, as soon as the node has written them."""
    deadline = time.monotonic() + LIMIT_S
    with progress("measuring a node") as advance:
        while True:
            ended = node.poll()
            rows = list(read_rows(metrics)) if metrics.exists() else []
            if interval := measured(rows, SECONDS, WARMUP_S):
                return interval
            if ended is not None:
                status = ended or int(ExitCode.UNEXPECTED)
                last = "\n".join(
                    errors.read_text(encoding="utf-8", errors="replace").splitlines()[-SHOWN_LINES:]
                )
                raise Error(
                    f"the node ended with exit status {status} ({describe_status(status)}). Its last output:\n{last}",
                    status,
                )
            if time.monotonic() > deadline:
                raise Error(
                    f"the node was not measured within {LIMIT_S:g} s: it hangs, or an update takes too long. Lower --num-envs."
                )
            if rows:
                advance(min(rows[-1]["time_s"] / (WARMUP_S + SECONDS), 1.0))
            time.sleep(ROW_INTERVAL_S / 2)


def endless(config: Config) -> Config:
    """``config`` for a measurement: without an end, with frequent rows of metrics and default addresses."""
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


def measured(rows: Sequence[Row], seconds: float, warmup_s: float) -> Sequence[Row]:
    """The rows from the first one after ``warmup_s`` to the first one ``seconds`` later; empty while that one is missing."""
    late = [row for row in rows if row["time_s"] >= warmup_s]
    for index, row in enumerate(late):
        if row["time_s"] >= late[0]["time_s"] + seconds and row["env_steps"] > late[0]["env_steps"]:
            return late[: index + 1]
    return []


def speed_of(rows: Sequence[Row]) -> NodeSpeed:
    """The speed between the first and the last of ``rows``."""
    first, last = rows[0], rows[-1]
    seconds: float = last["time_s"] - first["time_s"]
    updates = np.diff([row["updates"] for row in rows])
    stages = {
        name: float(
            np.average([row.get(f"time/{stage}_ms", 0.0) for row in rows[1:]], weights=updates)
        )
        for stage, name in STAGES.items()
    }
    stages["other"] = max(0.0, 1000 * seconds / float(updates.sum()) - sum(stages.values()))
    return NodeSpeed(
        sps=(last["env_steps"] - first["env_steps"]) / seconds,
        stages_ms=stages,
        cores=float(
            np.average(
                [row["system/cpu_share"] for row in rows[1:]],
                weights=np.diff([row["time_s"] for row in rows]),
            )
        ),
        rss_mb=last["system/rss_mb"],
    )


def machine() -> dict[str, Any]:
    """Facts about this machine and the code, with which measurements can be compared."""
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
    """One line, and a warning when other processes used the cores."""
    versions = ", ".join(f"{name} {facts['versions'][name]}" for name in ("zpala", "torch"))
    text = f"{facts['cpu']}, {facts['cores']} cores; {versions}, commit {str(facts['commit'] or 'unknown')[:9]}"
    if facts["load"] > BUSY_LOAD_PER_CORE * facts["cores"]:
        text += f"\nWarning: other processes used this machine (load {facts['load']:g}). Repeat the measurement when it is idle."
    return text
