"""``zpala bench``: measures how fast a node is on this machine, and what limits it.

It measures whole updates, unless a rollout takes too long to wait for. Then it measures the environment
steps of that rollout, and the report says that learning is left out.
"""

from __future__ import annotations

import json
import logging
import os
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

from zpala.config.sections import Config, RunConfig
from zpala.config.task_preset import with_task_preset
from zpala.errors import Error, ExitCode
from zpala.gossip.hosts import parse_hosts
from zpala.runs.directory import process_facts
from zpala.runs.manifest import manifest_of_run
from zpala.system.cgroups import available_cores, cpu_name
from zpala.system.memory import used_bytes
from zpala.system.stdio import print_result
from zpala.system.wait_notices import waiting_for
from zpala.transport.rank_claim import reserved_ports

if TYPE_CHECKING:
    from zpala.node.reporting.metrics import BenchmarkTotals

SECONDS = 10.0  # Shortest duration of a measurement of whole updates.
WARMUP_S = 3.0  # Duration of the warm-up before that measurement.
LONG_ROLLOUT_S = 20.0  # A longer rollout is measured in part, without waiting for its update.
MEASURED_STEPS = 2  # Fewest steps per environment that are measured in such a rollout.
ENDLESS = 10**12  # A number of env_steps, updates or seconds that no measurement reaches.
BUSY_LOAD_PER_CORE = 0.25  # Above this load average per core, the report has a warning.

# The name in the report for each metric ``time/<stage>_ms``.
STAGES = {"env_step": "environment", "inference": "inference", "learn": "learning"}
ADVICE = {
    "environment": "more cores or a faster simulator make the node faster.",
    "inference": "larger batches (--num-envs) make the node faster.",
    "learning": "a smaller network, fewer epochs or a GPU make the node faster.",
    "other": "this time is outside the measured stages. Check whether other processes compete for the cores.",
}

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class NodeSpeed:
    sps: float
    stages_ms: Mapping[str, float]  # per update, by the names in ``ADVICE``; may lack "learning"
    cores: float  # mean number of busy cores
    rss_mb: float


def bench(config: Config, *, as_json: bool = False) -> int:
    """Trains one node briefly, prints its speed and its bottleneck, and returns the exit status."""
    from zpala.node.node import StopTraining, run_node  # Only this function needs PyTorch.
    from zpala.node.setup.node_setup import InitialPeers

    facts = machine()  # This comes first, because the measurement increases the load.
    stopwatch = SpeedMeter()

    def watch(totals: BenchmarkTotals) -> None:
        stopwatch.record(totals)
        if stopwatch.speed is not None:
            manifest = manifest_of_run(run)
            measured = with_task_preset(config, manifest.task_preset if manifest else None)
            # Print the report now, because a node exits its process if an environment doesn't close in time.
            print_result(report(measured.with_num_envs(totals.num_envs), stopwatch.speed, facts, as_json=as_json))
            raise StopTraining

    with (
        reserved_ports(1) as (port,),
        tempfile.TemporaryDirectory(prefix="zpala-bench-") as folder,
        waiting_for("the measurement"),
    ):
        hosts_text = f"n0 127.0.0.1:{port}\n"
        peers = InitialPeers(parse_hosts(hosts_text, "hosts.txt"), hosts_text, Path("hosts.txt"))
        run = Path(folder, "run")
        status = run_node(endless(config, run), peers, watch=watch)
    if status == ExitCode.FINISHED and stopwatch.speed is None:
        raise Error("a callback has stopped the measurement. Add --set 'run.callbacks=[]'.")
    return status


def endless(config: Config, directory: Path | None = None) -> Config:
    """Returns a copy of ``config`` for benchmarks, which trains forever.

    It has no step limit, target score, evaluation, hand-written controller, periodic checkpoint or W&B logging.
    """
    run = RunConfig(
        seed=config.run.seed,
        deterministic=config.run.deterministic,
        callbacks=config.run.callbacks,
        directory=directory,
        total_env_steps=ENDLESS,
        checkpoint_interval_s=ENDLESS,
    )
    node = {"name": None, "listen": None, "insecure": False, "key": None, "probe_port": None}
    return config.model_copy(
        update={
            "run": run,
            "environment": config.environment.model_copy(update={"controller": None}),
            "node": config.node.model_copy(update=node),
            "gossip": config.gossip.model_copy(update={"wait_for": "all"}),
        }
    )


class SpeedMeter:
    """Computes a node's throughput from its running totals. ``speed`` is None until the measurement is complete."""

    def __init__(self) -> None:
        self.speed: NodeSpeed | None = None
        self._previous: BenchmarkTotals | None = None
        self._first_update: BenchmarkTotals | None = None  # the first update after the warm-up
        self._first_step: BenchmarkTotals | None = None  # the first step of the current rollout
        self._rollout_began_s = 0.0

    def record(self, totals: BenchmarkTotals) -> None:
        previous = self._previous or totals
        self._previous = totals
        if totals.updates > previous.updates:
            self._after_update(totals)
        elif totals.rollout_steps > previous.rollout_steps:
            self._after_step(totals)

    def _after_update(self, totals: BenchmarkTotals) -> None:
        self._rollout_began_s = totals.time_s
        self._first_step = None
        first = self._first_update
        if first is None and totals.time_s >= WARMUP_S:
            self._first_update = totals
            _log.info("measuring for at least %g s", SECONDS)
        elif first is not None and totals.time_s - first.time_s >= SECONDS:
            env_steps = totals.env_steps - first.env_steps
            self.speed = _speed(first, totals, env_steps, totals.updates - first.updates)

    def _after_step(self, totals: BenchmarkTotals) -> None:
        """Measures the environment steps per second within a rollout that is too long to wait for its update.

        It counts only steps that all environments have completed, because worker processes finish in bursts.
        """
        first = self._first_step = self._first_step or totals
        steps = totals.rollout_steps - first.rollout_steps
        if steps >= MEASURED_STEPS and totals.time_s - self._rollout_began_s >= LONG_ROLLOUT_S:
            env_steps = totals.rollout_env_steps - first.rollout_env_steps
            self.speed = _speed(first, totals, env_steps, steps / totals.num_steps)


def _speed(first: BenchmarkTotals, last: BenchmarkTotals, env_steps: int, rollouts: float) -> NodeSpeed:
    """Returns the throughput between two snapshots of a node's counters.

    ``env_steps`` and ``rollouts`` count the environment steps and rollouts between the snapshots.
    """
    seconds = last.time_s - first.time_s
    stages_s = {name: last.stages_s.get(stage, 0.0) - first.stages_s.get(stage, 0.0) for stage, name in STAGES.items()}
    stages_s["other"] = max(0.0, seconds - sum(stages_s.values()))
    if last.updates == first.updates:
        # Within a rollout, an algorithm learns only while it waits for the environments.
        stages_s["environment"] += stages_s.pop("learning")
    return NodeSpeed(
        sps=env_steps / seconds,
        stages_ms={name: 1000 * spent_s / rollouts for name, spent_s in stages_s.items()},
        cores=(last.cpu_s - first.cpu_s) / seconds,
        rss_mb=used_bytes() / 1e6,
    )


def report(config: Config, speed: NodeSpeed, facts: Mapping[str, Any], *, as_json: bool) -> str:
    """Formats ``speed`` and the result of ``machine()`` as text or JSON."""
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
    sps = f"{speed.sps:,.0f}" if speed.sps >= 100 else f"{speed.sps:.3g}"
    lines = [
        f"{environment.num_envs} environments of {environment.id}, {algorithm.label}, "
        f"{algorithm.num_steps} steps per update",
        "",
        f"{sps} env_steps/s, {speed.cores:.1f} cores busy, {speed.rss_mb:,.0f} MB",
        "",
        f"{'':<12}{'time':>7}{'ms/update':>12}",
        *(f"{name:<12}{row['share']:>7.0%}{row['ms']:>12.2f}" for name, row in stages.items()),
        "",
    ]
    if "learning" not in stages:
        duration = timedelta(seconds=round(update_ms / 1000))
        lines.append(f"Learning was not measured: the steps of one update take {duration} (h:m:s).")
    return "\n".join([*lines, f"Limited by {limit}: {ADVICE[limit]}", machine_text(facts)])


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
        text += f"\nWarning: this machine was busy (load {facts['load']:g}). Repeat the measurement when it is idle."
    return text
