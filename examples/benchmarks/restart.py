"""Does a cluster learn as fast when a node is killed and comes back? Four nodes, CartPole until a mean return of 475. Run by hand.

    python -m examples.benchmarks.restart --seeds 1-15 --median 110000 --out restart.jsonl

Every seed is run twice. In the disturbed run, one node gets SIGKILL at 40 % of ``--median`` env_steps (the cluster's; take the median of
undisturbed runs) and is started again at 60 %. The result is the number of env_steps that all processes made until the target was reached,
and the ratio of the medians with its 95 % interval (bootstrap). Runs that are in the file of ``--out`` are not repeated.

An environment step takes ``--step-ms``, as in a slow simulator. With 0, a run lasts only seconds, and a good part of it passes while the
other nodes notice the death and the new process loads PyTorch.
"""

from __future__ import annotations

import argparse
import json
import signal
import statistics
import tempfile
import time
from pathlib import Path

import numpy as np

from examples.benchmarks.defaults import seeds
from examples.benchmarks.new_rows import NewRows
from tests.end_to_end.processes import Process, Processes

NODES = 4
KILL, RESTART = 0.4, 0.6  # of the median
LIMIT_S = 900.0
SLOW = Path(__file__).with_name("slow_simulator.py")


def run(seed: int, median: int, disturbed: bool, step_s: float) -> int:
    """env_steps of all processes until the target. Raises AssertionError after another end, or if the kill came too late."""
    with tempfile.TemporaryDirectory(prefix="zpala-restart-") as folder:
        processes = Processes(Path(folder))
        try:
            hosts = processes.hosts(NODES)
            arguments = json.dumps({"id": "CartPole-v1", "step_s": step_s})

            def start(name: str) -> None:
                options = ("--seed", seed, "--target-return", 475, "--total-env-steps", 2_000_000, "--resume", "auto")
                slow = ("--env", f"{SLOW}:slow", "--set", f"environment.args={arguments}")
                settings = ("--set", "algorithm.lr=4e-3", "--set", "run.log_interval_s=0.25", "--set", "gossip.max_staleness=64")
                directory = Path(folder) / "run/nodes" / name
                node = processes(
                    "node", "--peers", hosts, "--preset", "cartpole", "--name", name, "--run-dir", "run", *options, *slow, *settings
                )
                running[name] = node, NewRows(directory)

            running: dict[str, tuple[Process, NewRows]] = {}
            env_steps: dict[str, int] = {}
            ended = 0
            for index in range(NODES):
                start(f"n{index}")
            victim = f"n{NODES - 1}"
            plan = [KILL, RESTART] if disturbed else []
            deadline = time.monotonic() + LIMIT_S
            while any(node.running() for node, _ in running.values()):
                assert time.monotonic() < deadline, f"no end within {LIMIT_S:g} s"
                time.sleep(0.02)
                for name, (node, rows) in running.items():
                    node.read_on()
                    for row in rows.read():
                        env_steps[name] = row["env_steps"]
                if plan and ended + sum(env_steps.values()) >= plan[0] * median:
                    if plan.pop(0) == KILL:
                        running[victim][0].send(signal.SIGKILL)
                        assert running[victim][0].end() == 128 + signal.SIGKILL
                        ended = env_steps.pop(victim, 0)
                    else:
                        start(victim)
            assert not plan, "the run ended before the node was killed and started again"
            for name, (node, rows) in running.items():
                assert node.end() == 0, node.text[-2000:]
                for row in rows.read():
                    env_steps[name] = row["env_steps"]
            return int(ended + sum(env_steps.values()))
        finally:
            processes.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=seeds, default=seeds("1-15"))
    parser.add_argument("--median", type=int, default=110_000)
    parser.add_argument("--step-ms", type=float, default=5.0)
    parser.add_argument("--out", type=Path, required=True)
    options = parser.parse_args()
    found = [json.loads(line) for line in options.out.read_text().splitlines()] if options.out.exists() else []
    for seed in options.seeds:
        for disturbed in (False, True):
            if any(row["seed"] == seed and row["disturbed"] == disturbed for row in found):
                continue
            env_steps = run(seed, options.median, disturbed, options.step_ms / 1000.0)
            found.append({"seed": seed, "disturbed": disturbed, "env_steps": env_steps})
            with options.out.open("a") as file:
                file.write(json.dumps(found[-1]) + "\n")
            print(found[-1], flush=True)
    arms = [np.array([row["env_steps"] for row in found if row["disturbed"] == disturbed]) for disturbed in (False, True)]
    draws = np.random.default_rng(1)
    ratios = [np.median(draws.choice(arms[1], len(arms[1]))) / np.median(draws.choice(arms[0], len(arms[0]))) for _ in range(10_000)]
    low, high = np.quantile(ratios, (0.025, 0.975))
    print(f"undisturbed {sorted(arms[0].tolist())}\ndisturbed   {sorted(arms[1].tolist())}")
    print(f"disturbed : undisturbed {statistics.median(arms[1]) / statistics.median(arms[0]):.2f}, 95 % {low:.2f} to {high:.2f}")


if __name__ == "__main__":
    main()
