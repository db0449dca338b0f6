"""Measures the speed of zpala, stable-baselines3 and SBX with the same settings on one core.

Needs Linux and the dependency group ``speed``.

    python -m tests.benchmarks.libraries
    python -m tests.benchmarks.libraries --tasks ppo-vectors sac-vectors --learners zpala sbx

Every learner is a process of its own, and they run one after the other on the same core. ``stopwatch.py`` describes the
measured window. Each measurement has the numbers of parameters and optimiser steps, which show whether the work was
equal. The first run takes longer, because it fills zpala's cache of compiled steps.
"""

import argparse
import importlib.metadata
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

from tests.benchmarks.nodes import LocalNodes
from tests.benchmarks.results import ROOT, append_result, markdown_table, select
from tests.benchmarks.sb3 import translate
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.diagnostics.bench import ENDLESS, machine, machine_text
from zpala.runs.checkpoints import load_checkpoint

LIMIT_S = 300.0  # timeout of one process, in addition to its warm-up and window
PACKAGES = ("stable-baselines3", "sbx-rl", "jax")

Measurement = dict[str, Any]


class Task(NamedTuple):
    """A row of the tables. ``missing`` has the text of the cell for each learner that doesn't run the task."""

    title: str
    settings: Mapping[str, object]
    missing: Mapping[str, str]


class Timing(NamedTuple):
    """The core of all measurements, and the arguments of ``Stopwatch`` that they share."""

    core: int
    warmup_s: float
    window_s: float


COMMON = {"run.total_env_steps": ENDLESS, "environment.workers": 0, "node.device": "cpu", "node.threads": 1}
CHEETAH = {"environment.id": "HalfCheetah-v5"}
PONG = {"environment.id": "PongNoFrameskip-v4", "environment.life_loss": False}
REPLAY = {
    "algorithm.learning_starts": 101,  # within a rollout; at the end of one, the libraries would differ by an update
    # a large buffer would dominate the memory, and only zpala takes all of it at the start
    "algorithm.capacity": 2_000,
}
# min_train_frequency equals train_frequency, so that zpala makes no additional optimiser steps.
SAC = REPLAY | {"algorithm.name": "sac", "algorithm.min_train_frequency": 1.0}
DQN = REPLAY | {
    "algorithm.name": "dqn",
    "algorithm.min_train_frequency": 4.0,
    # with 1, as at the start of a run, stable-baselines3 and SBX wouldn't use the network to act
    "algorithm.epsilon": 0.05,
    "algorithm.double": False,
}
NO_A2C = {"sbx": "no A2C"}
NOT_COMPILED = {"zpala-plain": "the same"}  # zpala never compiles networks for images
TASKS = {
    "ppo-vectors": Task(
        "PPO, HalfCheetah",
        CHEETAH | {"algorithm.name": "ppo", "environment.num_envs": 4, "algorithm.num_steps": 512},
        {},
    ),
    "a2c-vectors": Task("A2C, HalfCheetah", CHEETAH | {"algorithm.name": "a2c", "environment.num_envs": 4}, NO_A2C),
    "sac-vectors": Task("SAC, HalfCheetah", CHEETAH | SAC, {}),
    "dqn-vectors": Task(
        "DQN, Acrobot",
        {
            **DQN,
            "environment.id": "Acrobot-v1",  # CartPole has a vector environment, which only zpala would use
            "environment.num_envs": 1,
            "algorithm.num_steps": 64,
            "network.hidden_sizes": [256, 256],
            "network.activation": "relu",
        },
        {},
    ),
    "a2c-images": Task("A2C, Pong", PONG | {"preset": "a2c-atari"}, NOT_COMPILED | NO_A2C),
    "sac-images": Task(
        "SAC, CarRacing",
        {
            **SAC,
            "environment.id": "CarRacing-v3",
            "network.name": "nature_cnn",
            "algorithm.num_steps": 4,
            "algorithm.batch_size": 64,
        },
        NOT_COMPILED | {"sbx": "no images"},
    ),
}
LEARNERS = {"zpala": "zpala", "zpala-plain": "zpala, not compiled", "sb3": "stable-baselines3", "sbx": "SBX"}


def task_config(task: Task) -> Config:
    return load_config(None, {**COMMON, **task.settings})


def measure_learner(learner: str, config: Config, timing: Timing) -> Measurement:
    """Runs one of ``LEARNERS`` until its window has ended.

    Raises:
        subprocess.SubprocessError: The process failed or took too long. The error has its output.
    """
    with tempfile.TemporaryDirectory(prefix="zpala-bench-") as name:
        folder = Path(name)
        result = folder / "result.json"
        stopwatch = {
            "result": str(result),
            "learning_starts": getattr(config.algorithm, "learning_starts", 0),
            "warmup_s": timing.warmup_s,
            "window_s": timing.window_s,
        }
        started_at = time.monotonic()
        if learner in ("sb3", "sbx"):
            measurement = run_library(learner, config, stopwatch, folder, timing)
        else:
            measurement = run_node(learner == "zpala", config, stopwatch, folder, timing)
        measurement |= json.loads(result.read_text(encoding="utf-8"))
    measurement["first_update_s"] = round(measurement.pop("first_update_at") - started_at, 1)
    measurement["window_start_s"] = round(measurement.pop("window_at") - started_at, 1)
    measurement["optimizer_steps_per_update"] = measurement.pop("optimizer_steps") / measurement["updates"]
    return measurement


def run_node(
    compiled: bool, config: Config, stopwatch: Mapping[str, object], folder: Path, timing: Timing
) -> Measurement:
    """Runs a node, and returns its numbers of parameters and optimiser steps, and its log lines about compiling."""
    (folder / "run.toml").write_text(config.to_toml(), encoding="utf-8")
    arguments = ", ".join(f"{name}={value!r}" for name, value in stopwatch.items())
    callback = f"tests.benchmarks.stopwatch:NodeStopwatch(budget={config.run.total_env_steps}, {arguments})"
    options = [str(folder / "run.toml"), "--callback", callback, "--set", f"node.compile={json.dumps(compiled)}"]
    with LocalNodes() as nodes:
        output = run_pinned([sys.executable, "-m", "zpala", *nodes.arguments(0), *options], timing)
        checkpoint = load_checkpoint(nodes.directory(0))
    return {
        "parameters": sum(array.size for array in checkpoint.model.values()),
        "optimizer_steps": checkpoint.state["optimizer_steps"],
        "compiling": [line for line in output.splitlines() if "compil" in line and "step" in line],
    }


def run_library(
    library: str, config: Config, stopwatch: Mapping[str, object], folder: Path, timing: Timing
) -> Measurement:
    """Runs stable-baselines3 or SBX, and returns its numbers of parameters and optimiser steps."""
    counts_file = folder / "counts.json"
    arguments = [library, json.dumps(asdict(translate(config))), json.dumps(stopwatch), str(counts_file)]
    run_pinned([sys.executable, "-m", "tests.benchmarks.sb3_learner", *arguments], timing)
    counts: Measurement = json.loads(counts_file.read_text(encoding="utf-8"))
    return counts


def run_pinned(command: Sequence[str], timing: Timing) -> str:
    """Runs ``command`` on the core of ``timing``, and returns its output."""
    limit_s = LIMIT_S + timing.warmup_s + timing.window_s
    with pinned(timing.core):
        ended = subprocess.run(
            command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=True, timeout=limit_s
        )
    return ended.stdout.decode(errors="replace")


@contextmanager
def pinned(core: int) -> Iterator[None]:
    """Restricts this thread to ``core``, and so the threads and processes that it starts."""
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {core})
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


def table(measurements: Sequence[Measurement]) -> str:
    rows = []
    for name, task in TASKS.items():
        if speeds := {run["learner"]: speed_text(run["env_steps_per_s"]) for run in select(measurements, task=name)}:
            cells = {**task.missing, **speeds}
            rows.append([task.title, *(cells.get(learner, "") for learner in LEARNERS)])
    return markdown_table(["env_steps/s", *LEARNERS.values()], rows)


def speed_text(env_steps_per_s: float) -> str:
    return f"{env_steps_per_s:.1f}" if env_steps_per_s < 20 else f"{env_steps_per_s:,.0f}"


def measure_task(task: Task, learners: Sequence[str], timing: Timing) -> Iterator[tuple[str, Measurement]]:
    """Yields each learner's measurement. A failed learner is reported, and the others still run."""
    config = task_config(task)
    for learner in learners:
        if learner in task.missing:
            continue
        try:
            yield learner, measure_learner(learner, config, timing)
        except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
            output = (error.output or b"").decode(errors="replace")
            print(f"{task.title}: {error}\n{output}", file=sys.stderr)


def installed_versions() -> dict[str, str]:
    return {name: package.version for name in PACKAGES for package in importlib.metadata.distributions(name=name)}


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit status, which is 1 if a learner has failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS), help="the rows (default: all)")
    parser.add_argument(
        "--learners", nargs="+", choices=LEARNERS, default=list(LEARNERS), help="the columns (default: all)"
    )
    parser.add_argument(
        "--warmup", type=float, default=2.0, help="seconds between the first update and the window (default: 2)"
    )
    parser.add_argument("--seconds", type=float, default=4.0, help="shortest duration of the window (default: 4)")
    parser.add_argument("--data", type=Path, help="append the measurements to this file")
    options = parser.parse_args(arguments)
    facts = machine()
    facts["versions"] |= installed_versions()
    if "stable-baselines3" not in facts["versions"]:
        parser.error("stable-baselines3 isn't installed: pip install -c constraints.txt --group speed")

    timing = Timing(max(os.sched_getaffinity(0)), options.warmup, options.seconds)
    measurements = []
    for task in options.tasks:
        for learner, measurement in measure_task(TASKS[task], options.learners, timing):
            print(task, learner, json.dumps(measurement), file=sys.stderr)
            measurements.append({"task": task, "learner": learner, **measurement, "machine": facts})
            if options.data:
                append_result(options.data, measurements[-1])
    print(table(measurements), machine_text(facts), sep="\n\n")
    expected = [learner for task in options.tasks for learner in options.learners if learner not in TASKS[task].missing]
    return 1 if len(measurements) < len(expected) else 0


if __name__ == "__main__":
    sys.exit(main())
