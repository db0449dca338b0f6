"""Compares the speed of several nodes on this machine with and without gossip.

python -m tests.benchmarks.gossip examples/pong.toml -n 2 environment.num_envs=16 gossip.max_share=1.0
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, median

from tests.benchmarks.pairs import orders, ratio
from tests.benchmarks.speeds import LearnerSpeed, measure_nodes
from zpala.config.options import parse_assignment
from zpala.config.precedence import load_config
from zpala.diagnostics.bench import machine, machine_text

WARMUP_S = 3.0


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run_file", type=Path, metavar="RUN.toml")
    parser.add_argument("settings", nargs="*", metavar="SECTION.FIELD=VALUE")
    parser.add_argument("--nodes", "-n", type=int, default=2)
    parser.add_argument("--pairs", type=int, default=2)
    parser.add_argument("--seconds", type=float, default=10.0, help="length of one measurement")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_intermixed_args(arguments)
    undivided = {"algorithm.scale_with_nodes": False}  # nodes without gossip also use a full batch
    config = load_config(options.run_file, undivided | dict(map(parse_assignment, options.settings)), {})
    without = config.model_copy(update={"gossip": config.gossip.model_copy(update={"enabled": False})})
    facts = machine()
    sps: dict[str, list[float]] = {"A": [], "B": []}  # with gossip, without
    gossiping: list[LearnerSpeed] = []
    for side in "".join(orders(options.pairs)):
        speeds = measure_nodes(
            config if side == "A" else without, options.nodes, seconds=options.seconds, warmup_s=WARMUP_S
        )
        sps[side].append(sum(speed.sps for speed in speeds))
        gossiping += speeds if side == "A" else []
    if options.json:
        print(
            json.dumps({"nodes": options.nodes, "with_gossip": sps["A"], "without_gossip": sps["B"], "machine": facts})
        )
        return
    print(f"{options.nodes} nodes, env_steps/s with gossip {median(sps['A']):,.0f}, without {median(sps['B']):,.0f}")
    print(f"with : without  {ratio(sps['A'], sps['B'])}")
    exchanges, ms = (fmean(getattr(speed, name) for speed in gossiping) for name in ("exchanges_per_s", "exchange_ms"))
    waiting = fmean(speed.waiting for speed in gossiping)
    print(
        f"A node makes {exchanges:.1f} exchanges per second, of {ms:.1f} ms each, and waits {waiting:.1%} of the time."
    )
    print(machine_text(facts))


if __name__ == "__main__":
    main()
