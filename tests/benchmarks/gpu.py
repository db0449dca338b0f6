"""Checks and times zpala on a machine with a GPU, in at most ten minutes. ``make test-gpu`` runs it.

    python -m tests.benchmarks.gpu
    python -m tests.benchmarks.gpu breakout --seed 2      # only the named parts

checks      pytest -m cuda
emulators   the planned games of Pong with random actions, and without a node
pong        zpala launch examples/pong.toml, until the mean return of the last 100 episodes is 18
cpu         the same command with --device cpu and a node for each core, for its speed
breakout    the same for Breakout and 300; it runs only if it is named

Times count from the start of the command. Each part is added to one JSON file at once. That file describes the
machine's hardware, and you can send it with a report. The exit status is 1 if a check or a run has failed. The
last line also says whether the goals for speed and return are met, which a small machine may miss.
"""

import argparse
import json
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import numpy as np
import torch

from tests.benchmarks.nodes import NewRows
from tests.benchmarks.results import ROOT
from tests.end_to_end.processes import ZPALA
from tests.environments.pools import specification
from zpala.config.precedence import load_config
from zpala.diagnostics.bench import machine
from zpala.environments.adapters.atari import atari_vector
from zpala.environments.settings import SimulatorProfile
from zpala.node.setup.machine_plan import NODES_MAX, Workload, plan_node
from zpala.system.cgroups import available_cores
from zpala.system.device_choice import try_device

PONG = ROOT / "examples/pong.toml"
BREAKOUT_BUDGET = 5_000_000
CURVE_POINTS = 40
CHECKS_LIMIT_S = 200
EMULATORS_SHARE = 0.9  # A node should make at least this share of its emulators' rate.


def checks(seed):
    command = [sys.executable, "-m", "pytest", "-q", "-m", "cuda", "-n", str(min(8, available_cores()))]
    files = [path for path in (ROOT / "tests").rglob("test_*.py") if "mark.cuda" in path.read_text()]
    done = subprocess.run(
        [*command, *files], cwd=ROOT, capture_output=True, text=True, timeout=CHECKS_LIMIT_S, check=False
    )
    lines = (done.stdout + done.stderr).splitlines()
    return {"summary": lines[-1]} | ({"failure": lines[-300:]} if done.returncode else {})


def emulators(seed, seconds=5.0):
    config = load_config(PONG, {"environment.workers": 0})
    workload = Workload(
        config, specification(config.environment.model_copy(update={"num_envs": 1})), 0, SimulatorProfile()
    )
    plan = plan_node(workload, available_cores(), 1, has_gpu=True)
    size = plan.environments // plan.groups

    def play(games):
        generator, steps, began = np.random.default_rng(seed), 0, time.monotonic()
        while (elapsed_s := time.monotonic() - began) < seconds:
            games.step(generator.integers(games.single_action_space.n, size=size))
            steps += size
        return steps / elapsed_s

    groups = [atari_vector("pong", size, plan.threads, config.environment) for _ in range(plan.groups)]
    for games in groups:
        games.reset()
    with ThreadPoolExecutor(len(groups)) as threads:
        return {"games": plan.environments, "groups": plan.groups, "sps": round(sum(threads.map(play, groups)))}


def launch(options, limit_s, level=np.inf):
    """Runs ``zpala launch`` until it ends, its return reaches ``level``, or the time is up."""
    with tempfile.TemporaryDirectory() as folder, closing(Path(folder, "output").open("w+")) as output:
        command = [*ZPALA, "launch", *map(str, options), "--run-dir", f"{folder}/run", "--set", "run.log_interval_s=1"]
        metrics, rows, reached = NewRows(Path(folder, "run/nodes/n0")), [], None
        free_bytes = [torch.cuda.mem_get_info()[0]]
        began = time.monotonic()
        with subprocess.Popen(command, cwd=ROOT, stdout=output, stderr=output) as process:
            while process.poll() is None and time.monotonic() - began < limit_s and reached is None:
                time.sleep(0.2)
                free_bytes.append(torch.cuda.mem_get_info()[0])
                for row in metrics.read():
                    if "cluster_env_steps" in row:
                        rows.append(row | {"seen_s": round(time.monotonic() - began, 1)})
                    if row.get("charts/cluster_return_count", 0) >= 100 and row["charts/cluster_return"] >= level:
                        reached = reached or rows[-1]
            has_failed = bool(process.poll()) or len(rows) < 3
            process.send_signal(signal.SIGTERM)
            try:
                process.wait(20)
            finally:
                process.kill()
        output.seek(0)
        lines = output.read().splitlines()
    result = {"command": " ".join(["zpala launch", *map(str, options)])}
    if has_failed or any("without a CUDA graph" in line for line in lines):
        return result | {"failure": lines[-60:]}
    first, last = rows[len(rows) // 4], rows[-2]
    names = [name for name in last if name.startswith(("time/", "batch/", "system/"))]
    return result | {
        "plan": next(line for line in lines if line.startswith("plan")),
        "start_s": round(rows[0]["seen_s"] - rows[0]["time_s"], 1),
        "sps": round((last["cluster_env_steps"] - first["cluster_env_steps"]) / (last["time_s"] - first["time_s"])),
        "gpu_memory_mb": round((free_bytes[0] - min(free_bytes)) / 1e6),
        "reached_s": reached and reached["seen_s"],
        "reached_env_steps": reached and reached["cluster_env_steps"],
        "medians": {name: round(statistics.median(row[name] for row in rows if name in row), 2) for name in names},
        "curve": [
            (row["seen_s"], row["cluster_env_steps"], row.get("charts/cluster_return"))
            for row in [*rows[: -1 : max(1, len(rows) // CURVE_POINTS)], rows[-1]]
        ],
    }


def pong(seed):
    return launch(["examples/pong.toml", "--device", "cuda", "--seed", seed], 240, level=18)


def cpu(seed):
    nodes = min(NODES_MAX, available_cores())
    return launch(["examples/pong.toml", "--device", "cpu", "--seed", seed, "-n", nodes], 30)


def breakout(seed):
    options = ["examples/breakout.toml", "--device", "cuda", "--seed", seed, "--total-env-steps", BREAKOUT_BUDGET]
    return launch(options, 900, level=300)


PARTS = {part.__name__: part for part in (checks, emulators, pong, cpu, breakout)}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", choices=PARTS)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", type=Path, default=Path("build/gpu.json"))
    options = parser.parse_args()
    if problem := try_device(torch.device("cuda")):
        sys.exit(f"This needs a GPU, but {problem}. 'make test-all' tests a pretended one.")
    report = {"gpu": torch.cuda.get_device_name(), **machine(), "seed": options.seed}
    options.json.parent.mkdir(parents=True, exist_ok=True)
    names = options.parts or ["checks", "emulators", "pong", "cpu"]
    for name in names:
        began = time.monotonic()
        try:
            report[name] = PARTS[name](options.seed) | {"part_s": round(time.monotonic() - began)}
        except subprocess.TimeoutExpired as error:
            report[name] = {"failure": [f"it has not ended within {error.timeout:.0f} s"]}
        options.json.write_text(json.dumps(report) + "\n")
        print(f"{name}:", {key: value for key, value in report[name].items() if key not in ("curve", "failure")})
        print(*report[name].get("failure", ()), sep="\n", flush=True)
    failed = [name for name in names if "failure" in report[name]]
    verdict = [f"Failed: {', '.join(failed)}." if failed else "Nothing has failed."]
    if "sps" in report.get("pong", {}) and "sps" in report.get("emulators", {}):
        share = report["pong"]["sps"] / report["emulators"]["sps"]
        verdict.append(f"The node makes {share:.2f} of its emulators' rate; the goal is {EMULATORS_SHARE}.")
    for name in ("pong", "breakout"):
        if name in names and name not in failed:
            seconds = report[name]["reached_s"]
            verdict.append(f"{name.title()} {f'took {seconds:.0f} s' if seconds else 'has missed its return'}.")
    print(*verdict, f"The results are in {options.json}.")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
