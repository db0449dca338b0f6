"""Measures how much sooner more nodes learn, on a machine with fewer cores than nodes.

    python -m tests.benchmarks.scaling    # 1 and 16 nodes on Breakout
    python -m tests.benchmarks.scaling --game Boxing --nodes 4 --seeds 1 2

First, two nodes are timed with the settings of each arm, on a core each, over a link of limited bandwidth. Only that
needs Linux with ``unshare`` and ``tc``, and an idle machine. Then all nodes train, with no more exchanges per
update than the pair had, or than the protocol's simulator gives them. The first node's checkpoints play new episodes
with sampled actions. The estimated time is the env_steps per node, divided by the speed of a node of the pair.

A machine's speed varies from minute to minute. So all arms of a game are timed in turn, in three rounds, and the
medians count.

Results are appended to the data file, and those that it has are not repeated. An interrupted run begins anew.
"""

import argparse
import math
import shutil
import statistics
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from itertools import pairwise, product
from operator import itemgetter
from pathlib import Path

import zpala
from tests.benchmarks.nodes import LocalNodes, Row
from tests.benchmarks.results import (
    Result,
    append_result,
    markdown_table,
    number,
    read_results,
    select,
    source_commit,
)
from tests.end_to_end.processes import ZPALA
from tests.sim.cluster import NUMEL, VirtualCluster
from zpala.errors import ExitCode
from zpala.gossip.partners import exchanges_per_update
from zpala.node.loop import growing_batch
from zpala.runs.checkpoints import checkpoint_paths, load_checkpoint
from zpala.runs.metrics_log import read_rows
from zpala.system.global_state import torch_threads

CALLBACK = Path(__file__).with_name("scaling_callback.py")
NUM_ENVS = 16
NUM_STEPS = 5
LINK_MBIT = 1000
BASELINE_ENV_STEPS = 600_000
WARM_UP_UPDATES = 20
TIMED_ENV_STEPS = 6000  # of each node
TIMING_ROUNDS = 3
SIMULATED_UPDATES = 200
IDLE_CPU_SHARE = 0.85  # A timed node that got less of its core has shared it, so its speed doesn't count.
# On crowded cores, short timeouts would declare healthy nodes dead.
SETTINGS = ("node.threads=1", "gossip.dead_s=60", "gossip.exchange_timeout_s=60", "gossip.start_timeout_s=900")
LEARNER = "--preset pala"


@dataclass(frozen=True, slots=True)
class Arm:
    """The runs that differ only in their seeds. They end after ``env_steps`` of all nodes, of a longer ``budget``."""

    game: str
    env: str
    nodes: int
    env_steps: int
    budget: int = 2_500_000
    checkpoints: int = 8

    @property
    def name(self) -> str:
        return f"{self.game}-{self.nodes}"

    @property
    def own_envs(self) -> int:
        return growing_batch.environments_per_node(NUM_ENVS, self.nodes)

    def options(self, exchanges: float, core_claims: str = "") -> list[str]:
        """Returns the options of this arm's nodes, whose arguments ``Overrides`` describes."""
        arguments = (self.env_steps / self.budget, self.checkpoints, exchanges, core_claims)
        scaling = ("algorithm.scale_with_nodes=growing_batch", f"node.num_envs={self.own_envs}")
        settings = " ".join(f"--set {setting}" for setting in (*SETTINGS, *scaling))
        callback = f"{CALLBACK}:Overrides({','.join(map(repr, arguments))})"
        run = f"--env {self.env} --workers 0 --total-env-steps {self.budget}"
        return [*f"{LEARNER} {run} {settings}".split(), "--callback", callback]


def atari(game: str, nodes: int) -> Arm:
    """Returns an arm that has some more env_steps than it should need to reach the return of one node."""
    return Arm(game, f"ALE/{game}-v5", nodes, int(round(BASELINE_ENV_STEPS * nodes**0.25, -4)))


# ---- measuring -------------------------------------------------------------------------------------------------------


def training_rows(node: Path) -> list[Row]:
    """Returns a node's metrics without the last row, which includes the final averaging."""
    return list(read_rows(node / "metrics.jsonl"))[:-1]


def growth(rows: Sequence[Row], counter: str) -> float:
    return float(rows[-1][counter] - rows[0][counter])


def time_pair(arm: Arm) -> Result:
    """Returns the speed and the exchanges of a node, in a run of two with the arm's settings, or alone in its arm."""
    nodes = min(arm.nodes, 2)
    env_steps = nodes * (WARM_UP_UPDATES * arm.own_envs * NUM_STEPS + TIMED_ENV_STEPS)
    exchanges = exchanges_per_update(arm.nodes)
    # The two models of an exchange travel one after the other, so one queue for both directions costs no time.
    link = f"ip link set lo up && tc qdisc add dev lo root tbf rate {LINK_MBIT}mbit burst 70kb latency 1s"
    with tempfile.TemporaryDirectory(prefix="zpala-bench-") as folder:
        options = replace(arm, env_steps=env_steps, checkpoints=0).options(exchanges, folder)
        launch = [
            *ZPALA,
            "launch",
            "-n",
            str(nodes),
            *options,
            "--set",
            "run.log_interval_s=1",
            "--run-dir",
            f"{folder}/run",
        ]
        subprocess.run(["unshare", "-rn", "sh", "-c", f'{link} && exec "$@"', "sh", *launch], check=True)
        rows = [row for row in training_rows(Path(folder, "run/nodes/n0")) if row["updates"] >= WARM_UP_UPDATES]
    names = ("time_s", "env_steps", "updates", "gossip/exchanges")
    seconds, steps, updates, exchanged = (growth(rows, name) for name in names)
    return {
        "env_steps_per_s": round(steps / seconds, 1),
        "update_s": round(seconds / updates, 5),
        "exchange_s": round(rows[-1].get("gossip/exchange_ms_p50", 0.0) / 1000, 5),
        "exchanges_per_update": round(exchanged / updates, 3),
        "cpu_share": round(statistics.mean(row["system/cpu_share"] for row in rows[1:]), 3),
    }


def simulated_exchanges(nodes: int, update_s: float, exchange_s: float) -> float:
    """Returns the exchanges per update of ``nodes`` simulated nodes, whose updates and exchanges take these times."""
    bandwidth = 2 * 4 * NUMEL / exchange_s
    cluster = VirtualCluster(
        nodes, periods=update_s, bandwidth=bandwidth, latency_s=(1e-4, 2e-4), send_s=(0.0, 0.0), paced_by_updates=True
    )
    cluster.run(60.0, cluster.all_started)
    cluster.run(SIMULATED_UPDATES * update_s)
    exchanges: float = sum(node.protocol.metrics()["applied"] for node in cluster.nodes)
    return exchanges / sum(node.learner.updates for node in cluster.nodes)


@torch_threads(1)
def evaluation_return(checkpoint: Path, episodes: int) -> list[float]:
    """Returns the mean return of new episodes, and its standard error.

    It uses one thread, because two wait for each other if another arm trains meanwhile.
    """
    (score,) = zpala.evaluate(checkpoint, episodes=episodes, stochastic=True).scores
    return [round(score.mean, 2), round(score.std / math.sqrt(episodes), 2)]


def train(arm: Arm, seed: int, timing: Result, folder: Path, episodes: int) -> Result:
    """Makes one run. Its curve has the env_steps per node, the evaluation return and its standard error."""
    cap = timing["exchanges_per_update"]
    if arm.nodes > 1:
        cap = round(min(cap, simulated_exchanges(arm.nodes, timing["update_s"], timing["exchange_s"])), 3)
    directory = folder / f"{arm.name}-{arm.env_steps}-seed{seed}"
    if not directory.exists():
        # These nodes have no keys, because on crowded cores the handshakes of encryption time out.
        with LocalNodes([""] * arm.nodes) as cluster:
            print(f"training {directory.name} in {cluster.folder}/run", flush=True)
            for rank in range(arm.nodes):
                cluster.start(rank, *arm.options(cap), "--seed", seed)
            cluster.wait(ExitCode.FINISHED)
            folder.mkdir(parents=True, exist_ok=True)
            shutil.move(cluster.folder / "run", directory)
    first_node = directory / "nodes/n0"
    paths = [path for path in checkpoint_paths(first_node / "checkpoints") if not path.name.startswith("final")]
    summaries = {path: load_checkpoint(path).summary for path in paths}
    # The count of the peers' env_steps lags by a heartbeat, so the larger estimate is the cautious one.
    env_steps = {path: max(saved.env_steps, saved.cluster_env_steps // arm.nodes) for path, saved in summaries.items()}
    rows = training_rows(first_node)
    nodes = [training_rows(node) for node in directory.glob("nodes/*")]
    exchanges = sum(growth(node, "gossip/exchanges") for node in nodes) / sum(growth(node, "updates") for node in nodes)
    return {
        "seed": seed,
        "episodes": episodes,
        "exchanges_cap": cap,
        "exchanges_per_update": round(exchanges, 3),
        "lr_factor": round(statistics.median(row.get("gossip/step_factor", 1.0) for row in rows), 2),
        "curve": [[env_steps[path], *evaluation_return(path, episodes)] for path in paths],
        "after_final_averaging": evaluation_return(first_node, episodes),
    }


def time_in_rounds(arms: Sequence[Arm], data: Path) -> None:
    for arm in list(arms) * TIMING_ROUNDS:
        append_result(data, {"kind": "timing", "name": arm.name, "commit": source_commit(), **time_pair(arm)})


def median_timing(results: Sequence[Result], name: str) -> Result | None:
    """Returns the timing with the median speed, of those last rounds of the arm ``name`` that had an idle machine."""
    timings = select(results, kind="timing", name=name)[-TIMING_ROUNDS:]
    idle = sorted((row for row in timings if row["cpu_share"] >= IDLE_CPU_SHARE), key=itemgetter("env_steps_per_s"))
    return idle[(len(idle) - 1) // 2] if idle else None


def measure(arms: Sequence[Arm], seeds: Sequence[int], data: Path, folder: Path, episodes: int) -> None:
    """Appends the runs that ``data`` lacks. It must have the arms' timings."""
    for seed, arm in product(seeds, arms):
        stored = read_results(data)
        if not select(stored, kind="run", name=arm.name, env_steps=arm.env_steps, seed=seed):
            timing = median_timing(stored, arm.name)
            if timing is None:
                raise SystemExit(f"{arm.name} was timed beside another load. Repeat the command on an idle machine.")
            run = {"kind": "run", "name": arm.name, "commit": source_commit(), **asdict(arm)}
            append_result(data, run | train(arm, seed, timing, folder, episodes))


# ---- reporting -------------------------------------------------------------------------------------------------------


def speed_of(results: Sequence[Result], name: str) -> float | None:
    timing = median_timing(results, name)
    return None if timing is None else timing["env_steps_per_s"]


def longest_runs(results: Sequence[Result], **fields: object) -> list[Result]:
    """Returns the runs with these ``fields``, without trials that are shorter than another run of their arm."""
    runs = select(results, kind="run", **fields)
    return [run for run in runs if run["env_steps"] == max(row["env_steps"] for row in select(runs, name=run["name"]))]


def env_steps_until(curve: Sequence[Sequence[float]], level: float) -> float:
    """Returns the env_steps at which a curve first reaches ``level``, by linear interpolation, or inf."""
    if curve and curve[0][1] >= level:
        return curve[0][0]
    for (steps, value, _), (next_steps, next_value, _) in pairwise(curve):
        if next_value >= level:
            return steps + (next_steps - steps) * (level - value) / (next_value - value)
    return math.inf


def env_steps_to_level(results: Sequence[Result], run: Result) -> float:
    """Returns the env_steps per node after which ``run`` has the last return of one node, or inf."""
    level = statistics.mean(single["curve"][-1][1] for single in longest_runs(results, game=run["game"], nodes=1))
    return env_steps_until(run["curve"], level)


def table(results: Sequence[Result]) -> str:
    """Returns a row for each run, with the env_steps and the estimated time until one node's last return."""
    rows = []
    for run in sorted(longest_runs(results), key=itemgetter("game", "nodes")):
        env_steps = env_steps_to_level(results, run)
        speed = speed_of(results, run["name"])
        cells = ["not reached" if math.isinf(env_steps) else f"{round(env_steps, -3):,.0f}", "", ""]
        if speed and math.isfinite(env_steps):
            cells[1:] = [number(speed), f"{env_steps / speed / 60:.1f}"]
        rows.append([run["game"], run["nodes"], *cells])
    headings = ["game", "nodes", "env_steps per node", "env_steps/s per node", "minutes, estimated"]
    return markdown_table(headings, rows)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--game", default="Breakout")
    parser.add_argument("--nodes", type=int, nargs="+", default=[16], help="the numbers to compare with one node")
    parser.add_argument("--seeds", type=int, nargs="*", default=[2001], help="without any, it times anew")
    parser.add_argument("--env-steps", type=int, help="end each run after N env_steps of all nodes, with its schedule")
    parser.add_argument("--checkpoints", type=int, help="number of evaluated checkpoints of each run")
    parser.add_argument("--episodes", type=int, default=30, help="new episodes that each checkpoint plays")
    parser.add_argument("--runs", type=Path, default=Path("runs"), help="folder of the run directories")
    parser.add_argument("--data", type=Path, default=Path("scaling.jsonl"))
    options = parser.parse_args(arguments)
    changes = {name: value for name in ("env_steps", "checkpoints") if (value := getattr(options, name))}
    arms = [replace(atari(options.game, nodes), **changes) for nodes in sorted({1, *options.nodes})]
    stored = read_results(options.data)
    if not options.seeds or any(speed_of(stored, arm.name) is None for arm in arms):
        time_in_rounds(arms, options.data)
    measure(arms, options.seeds, options.data, options.runs, options.episodes)
    print(table(read_results(options.data)))


if __name__ == "__main__":
    main()
