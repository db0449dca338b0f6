"""Measures what the lock and the averaging contribute, if a quarter of the nodes is four times slower.

    taskset -c 0 python -m tests.benchmarks.lock_and_averaging --seeds 1 2 3 4 5
    taskset -c 0 python -m tests.benchmarks.lock_and_averaging --nodes 16 --env-steps 166400 --episodes 25 --seeds 1 2 3

Real nodes learn MinAtar's Space Invaders with A2C (pip install minatar). The lock is ``gossip.max_staleness``.
Every node's last model then plays new episodes. Runs are appended to the data file, and those that it has already are
not repeated.
"""

import argparse
import os
import signal
import time
from collections.abc import Sequence
from itertools import product
from pathlib import Path

import numpy as np

import zpala
from tests.benchmarks.nodes import LocalNodes, Row
from tests.benchmarks.results import Result, append_result, commits, markdown_table, read_results, select, source_commit
from zpala.errors import ExitCode

HERE = Path(__file__).resolve().parent
GROUP = 4  # One node of each group is slow.
SLOWNESS = 4
UPDATES_PER_SLOW_UPDATE = (GROUP - 1) * SLOWNESS + 1  # counts the updates of one group
ENV_STEPS_PER_UPDATE = 16  # as in minatar.toml
ARMS = {
    "lock and averaging": "gossip.max_staleness=1",
    "no lock": "gossip.max_staleness=1000000000",
    "no averaging": "gossip.enabled=false",
}
SETTINGS = (
    "run.total_env_steps=1000000000",  # ``Pace`` ends the run.
    "run.log_interval_s=2",
    # Otherwise the nodes that average would have another learning rate and batch than those that don't.
    "algorithm.scale_with_nodes=false",
    # On a busy machine, short time limits would open the lock.
    "gossip.dead_s=120",
    "gossip.exchange_timeout_s=120",
    "gossip.start_timeout_s=600",
)


class Pace(zpala.Callback):
    """Slows a node down, and stops it once all nodes together have made ``updates`` updates.

    Every update appends a byte to the file ``ledger``. A slow node follows that count instead of the clock, so it is
    four times slower under any load.
    """

    def __init__(self, ledger: str, updates: int, groups: int, is_slow: bool) -> None:
        self._groups = groups
        self._ledger = Path(ledger)
        self._last_update = updates
        self._is_slow = is_slow
        self._own_updates = 0

    def on_update(self) -> None:
        with self._ledger.open("ab") as file:
            file.write(b".")
        self._own_updates += 1
        due_at = min(self._own_updates * self._groups * UPDATES_PER_SLOW_UPDATE, self._last_update)
        while self._is_slow and self._ledger.stat().st_size < due_at:
            time.sleep(0.01)
        if self._ledger.stat().st_size >= self._last_update:
            # After ``self.stop()``, the nodes would average until their models are equal.
            os.kill(os.getpid(), signal.SIGTERM)


def counters(rows: Sequence[Row]) -> dict[str, float]:
    """Returns a node's counters, which show whether it has averaged and waited."""
    last = rows[-1]
    names = ("exchanges", "staleness_wait_s", "staleness_timeouts")
    return {
        **{name: last[name] for name in ("time_s", "env_steps", "updates")},
        **{name: last[f"gossip/{name}"] for name in names},
        "staleness_max": max(row.get("gossip/staleness_max", 0) for row in rows),
    }


def train(arm: str, count: int, seed: int, env_steps: int, episodes: int) -> Result:
    """Makes one run. Returns each node's counters, its return in new episodes, and its distance from the average."""
    options = [HERE / "minatar.toml", "--env", "MinAtar/SpaceInvaders-v1", "--workers", 0, "--seed", seed]
    options += [f"--set={setting}" for setting in (*SETTINGS, ARMS[arm])]
    # The default is 5 % of a core for each node, but these nodes share one core.
    options.append(f"--set=gossip.max_share={0.05 / count}")
    groups = count // GROUP
    updates = env_steps // ENV_STEPS_PER_UPDATE
    with LocalNodes([""] * count) as nodes:
        for rank in range(count):
            arguments = f"'{nodes.folder}/ledger', {updates}, {groups}, {rank >= count - groups}"
            nodes.start(rank, *options, "--callback", f"{__file__}:Pace({arguments})")
        nodes.wait(ExitCode.STOPPED)
        *scores, average = zpala.evaluate(
            nodes.folder / "run", episodes=episodes, all_nodes=True, stochastic=True
        ).scores
        scores.sort(key=lambda score: int(score.node.removeprefix("n")))
        results = [
            {"return": round(score.mean, 2), "distance": round(score.distance, 5), **counters(nodes.rows(rank))}
            for rank, score in enumerate(scores)
        ]
    return {
        "arm": arm,
        "seed": seed,
        "env_steps": env_steps,
        "episodes": episodes,
        "commit": source_commit(),
        "return_of_average": round(average.mean, 2),
        "nodes": results,
    }


def table(results: Sequence[Result]) -> str:
    """Returns a Markdown table with the means of the seeds. Returns also have their standard errors."""
    rows = []
    for count, arm in product(sorted({len(result["nodes"]) for result in results}), ARMS):
        seeds = [result for result in select(results, arm=arm) if len(result["nodes"]) == count]
        runs = [result["nodes"] for result in seeds]
        # Each array has the shape [seeds, nodes].
        values = {name: np.array([[node[name] for node in nodes] for nodes in runs]) for name in runs[0][0]}
        slow = count // GROUP
        fast_returns = values["return"][:, :-slow].mean(axis=1)
        cells = (
            count,
            arm,
            len(runs),
            mean_and_error(fast_returns.tolist()),
            mean_and_error(values["return"][:, -slow:].mean(axis=1).tolist()),
            f"{100 * values['distance'].mean():.2f} %",
            commits(seeds),
        )
        rows.append(cells)
    headings = ["nodes", "arm", "seeds", "evaluation return: fast nodes", "slow nodes"]
    return markdown_table([*headings, "distance from the average model", "commit"], rows)


def mean_and_error(values: Sequence[float]) -> str:
    if len(values) == 1:
        return f"{values[0]:.1f}"
    return f"{np.mean(values):.1f} ± {np.std(values, ddof=1) / np.sqrt(len(values)):.1f}"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3, 4, 5])
    parser.add_argument("--nodes", type=int, choices=(4, 8, 16, 32), default=4)
    parser.add_argument("--env-steps", type=int, default=83_200, help="budget of all nodes together")
    parser.add_argument("--episodes", type=int, default=50, help="new episodes that each model plays")
    parser.add_argument("--data", type=Path, default=Path("lock-and-averaging.jsonl"))
    options = parser.parse_args(arguments)
    stored = {
        (result["arm"], result["seed"]): result
        for result in read_results(options.data)
        if (result["env_steps"], result["episodes"]) == (options.env_steps, options.episodes)
        and len(result["nodes"]) == options.nodes
    }
    wanted = [(arm, seed) for seed in options.seeds for arm in ARMS]
    for arm, seed in wanted:
        if (arm, seed) not in stored:
            stored[arm, seed] = train(arm, options.nodes, seed, options.env_steps, options.episodes)
            append_result(options.data, stored[arm, seed])
    print(table([stored[key] for key in wanted]))


if __name__ == "__main__":
    main()
