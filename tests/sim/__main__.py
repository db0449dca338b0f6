"""Simulates many seeds of the protocol on all cores. Exit status 1 if a guarantee was violated.

python -m tests.sim                                          # 24 seeds of 12 nodes with all faults, half a minute
python -m tests.sim --seeds 5000 --nodes 6-12 --limit 3600   # an hour
python -m tests.sim --logs --seeds 2000 --limit 3600         # short runs of 3 to 5 nodes that share their steps
"""

import argparse
import logging
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, ProcessPoolExecutor, wait
from dataclasses import replace
from itertools import islice
from multiprocessing import get_context

import numpy as np

from tests.sim.faults import LOG_NAMES, NAMES
from tests.sim.simulation import LOGS, Outcome, Scenario, examine

AHEAD = 4  # queued seeds per process
SHOWN = 5  # violations per seed
TRACE_SHOWN = 60


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0, help="first seed")
    parser.add_argument("--seeds", type=int, default=24, help="number of seeds")
    parser.add_argument("--logs", action="store_true", help="simulate only short runs whose nodes share their steps")
    parser.add_argument("--nodes", help="number of nodes, or a range to draw from: 6-12")
    parser.add_argument("--seconds", type=float, help="simulated seconds per seed")
    parser.add_argument(
        "--fault",
        choices=sorted({*NAMES, *LOG_NAMES, "none"}),
        action="append",
        help="simulate only this kind of fault; repeatable",
    )
    parser.add_argument("--topology", help="by default full, ring or exponential at random")
    parser.add_argument("--limit", type=float, default=30.0, help="start no further seed after this many real seconds")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="number of processes")
    options = parser.parse_args()
    scenario = LOGS if options.logs else Scenario(seed=0, sizes=(12, 12))
    faults = tuple(name for name in scenario.faults if name in (options.fault or scenario.faults))
    scenario = replace(scenario, seconds=options.seconds or scenario.seconds, topology=options.topology, faults=faults)
    if options.nodes:
        low, _, high = options.nodes.partition("-")
        scenario = replace(scenario, sizes=(int(low), int(high or low)))
    seeds = range(options.seed, options.seed + options.seeds)
    began = time.monotonic()
    outcomes = []
    for outcome in play([replace(scenario, seed=seed) for seed in seeds], options.jobs, began + options.limit):
        outcomes.append(outcome)
        if outcome.violations:
            print(
                f"seed {outcome.seed} ({outcome.nodes} nodes, {outcome.topology}):",
                *outcome.violations[:SHOWN],
                sep="\n  ",
            )
            print(*outcome.trace[-TRACE_SHOWN:], sep="\n    ", flush=True)
    print(summary(outcomes, time.monotonic() - began))
    return any(outcome.violations for outcome in outcomes)


def play(scenarios: Sequence[Scenario], jobs: int, until: float) -> Iterator[Outcome]:
    """Yields the result of every scenario that starts before the time ``until``."""
    left = iter(scenarios)
    # The faults make the strategies log warnings, which would hide the violations.
    with ProcessPoolExecutor(jobs, mp_context=get_context("spawn"), initializer=logging.disable) as pool:
        running = {pool.submit(examine, scenario) for scenario in islice(left, AHEAD * jobs)}
        while running:
            done, running = wait(running, return_when=FIRST_COMPLETED)
            yield from (future.result() for future in done)
            if time.monotonic() >= until:
                running = {future for future in running if not future.cancel()}
            else:
                running |= {pool.submit(examine, scenario) for scenario in islice(left, len(done))}


def summary(outcomes: Sequence[Outcome], seconds: float) -> str:
    """Returns a report with the totals of all seeds."""
    faults, counts = Counter[str](), Counter[str]()
    for outcome in outcomes:
        faults.update(outcome.faults)
        counts.update(outcome.counts)
    halves = [half for outcome in outcomes for half in outcome.halves]
    virtual_s = sum(outcome.seconds for outcome in outcomes)
    failed = sum(bool(outcome.violations) for outcome in outcomes)
    return "\n".join(
        [
            f"{len(outcomes)} seeds, {virtual_s:,.0f} virtual seconds in {seconds:.0f} s",
            "faults: " + (", ".join(f"{name} {count:,}" for name, count in faults.items() if count) or "none"),
            "counts: " + ", ".join(f"{name} {count:,}" for name, count in counts.items()),
            f"halves added by one side: {len(halves):,}; "
            f"they move the mean by {_quantiles(halves)} of an update of all nodes",
            f"longest wait for a peer: {max(outcome.longest_wait_s for outcome in outcomes):.1f} s",
            f"{failed} seeds with violations",
        ]
    )


def _quantiles(values: Sequence[float]) -> str:
    if not values:
        return "0"
    return "{:.1f} (median), {:.1f} (99 %), {:.1f} (longest)".format(*np.quantile(values, [0.5, 0.99, 1.0]))


if __name__ == "__main__":
    sys.exit(main())
