"""Compares zpala's nodes with synchronous data-parallel learners and with gossip over shared memory, on this machine.

    python -m tests.benchmarks.cluster sync --slow 10 --pairs 5
    python -m tests.benchmarks.cluster shm environment.args.pareto=1.5 gossip.max_staleness=2

By default the environments sleep 20 ms per step, so that the cores are not the bottleneck. With --slow X, every cluster also runs with one
node whose environments are X times slower. The benchmark then compares how much speed the other nodes keep.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.benchmarks.pairs import orders, ratio
from tests.benchmarks.slow_environments import CARTPOLE, SLOWNESS_VARIABLE
from tests.benchmarks.speeds import LearnerSpeed, Program, endless, measure, measure_nodes
from zpala.config.options import parse_assignment
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.diagnostics.bench import machine, machine_text
from zpala.system.torch_variables import prepare_import

DEFAULTS = {
    "environment.id": CARTPOLE,
    "environment.args.step_s": 0.02,
    "environment.num_envs": 8,
    "gossip.max_share": 1.0,
}
DEFAULTS["algorithm.scale_with_nodes"] = False  # the rivals also use a full batch on every node
WARMUP_S = 2.0


def measure_cluster(kind: str, config: Config, nodes: int, slow: float, seconds: float) -> list[LearnerSpeed]:
    """Measures the speed of every learner of one cluster. Raises RuntimeError if a learner ends early.

    ``kind`` is "zpala" or a cluster of ``cluster_rivals``. The steps of the last node take ``slow`` times as long.
    """
    variables = {nodes - 1: {SLOWNESS_VARIABLE: str(slow)}}
    if kind == "zpala":
        return measure_nodes(config, nodes, seconds=seconds, warmup_s=WARMUP_S, variables=variables)
    with tempfile.TemporaryDirectory(prefix="zpala-bench-") as folder:
        run_file = Path(folder, "run.toml")
        run_file.write_text(endless(config).to_toml(), encoding="utf-8")
        command = [sys.executable, "-m", "tests.benchmarks.cluster_rivals", kind, str(run_file), folder]
        programs = [
            Program([*command, str(rank), str(nodes)], Path(folder, f"n{rank}.jsonl"), variables.get(rank, {}))
            for rank in range(nodes)
        ]
        return measure(programs, seconds=seconds, warmup_s=WARMUP_S)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rival", choices=("sync", "shm"))
    parser.add_argument(
        "settings",
        nargs="*",
        metavar="SECTION.FIELD=VALUE",
        help="run file settings for both clusters; the algorithm is A2C",
    )
    parser.add_argument("--nodes", "-n", type=int, default=4)
    parser.add_argument("--slow", type=float, metavar="X", help="also run with one node that is X times slower")
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=8.0, help="length of one measurement")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_intermixed_args(arguments)
    prepare_import()
    config = load_config(None, DEFAULTS | dict(map(parse_assignment, options.settings)), {})
    if config.algorithm.name != "a2c":
        parser.error("the rivals learn by A2C only")
    facts = machine()
    runs = [
        (kind, slow) for slow in ([1.0, options.slow] if options.slow else [1.0]) for kind in ("zpala", options.rival)
    ]
    sps: dict[tuple[str, float], list[float]] = {
        run: [] for run in runs
    }  # with --slow, the sum leaves out the last node
    waiting: dict[tuple[str, float], list[float]] = {run: [] for run in runs}
    for order in orders(options.pairs):
        for kind, slow in runs if order == "AB" else reversed(runs):
            speeds = measure_cluster(kind, config, options.nodes, slow, options.seconds)[: -1 if options.slow else None]
            sps[kind, slow].append(sum(speed.sps for speed in speeds))
            waiting[kind, slow].append(statistics.fmean(speed.waiting for speed in speeds))
    if options.json:
        found = [
            {"kind": kind, "slow": slow, "steps_per_second": sps[kind, slow], "waiting": waiting[kind, slow]}
            for kind, slow in runs
        ]
        print(json.dumps({"nodes": options.nodes, "runs": found, "machine": facts}))
        return
    print(f"{options.nodes} nodes" + (", env_steps/s without the last one" if options.slow else ", env_steps/s"))
    for kind, slow in runs:
        name = f"{kind}, one node {slow:g} times slower" if slow > 1 else kind
        print(
            f"{name:<36}{statistics.median(sps[kind, slow]):>10,.0f}   waiting {statistics.median(waiting[kind, slow]):.1%}"
        )
    print(f"zpala : {options.rival}  {ratio(sps['zpala', 1.0], sps[options.rival, 1.0])}")
    for kind in ("zpala", options.rival) if options.slow else ():
        print(f"{kind} keeps  {ratio(sps[kind, options.slow], sps[kind, 1.0])}  of its speed beside a slow node")
    print(machine_text(facts))


if __name__ == "__main__":
    main()
