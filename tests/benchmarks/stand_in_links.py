"""Measures the speed of a GPU node with stand-ins: alone, and as one of eight on one machine or on links of 1 Gbit/s.

    python -m tests.benchmarks.stand_in_links examples/docs/results/gpu-node-links.jsonl --games 32 64 96

It needs two idle cores, root and iproute2. One peer takes the place of the seven others, and both nodes follow the rule
for eight. So no node ever finds its peer busy with a third.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from unittest.mock import patch

from tests.benchmarks import stand_ins
from tests.benchmarks.results import Result, append_result, source_commit
from tests.faults.namespaces import two_hosts
from tests.ports import free_ports
from zpala.gossip.partners import exchanges_per_update
from zpala.runs.metrics_log import read_rows
from zpala.transport.token import new_token

RUN_NODES = 8
WARM_UP_S, MEASURED_S = 15, 15
# A stand-in computes only a few steps, which would look like a fault if they changed the model.
OPTIONS = ["--env", "ALE/Pong-v5", "--time", f"{WARM_UP_S + MEASURED_S}s", "--lr", "1e-30"]
# By its name, each case has the number of real nodes, and the bits per second of their link.
CASES = {"no peer": (1, None), "one machine": (2, None), "1 Gbit/s": (2, 10**9)}


def be_a_node() -> None:
    patch("zpala.node.loop.growing_batch.MANY_NODES", 2).start()
    patch("zpala.gossip.partners.exchanges_per_update", lambda nodes: exchanges_per_update(RUN_NODES)).start()
    stand_ins.main()


def measure(games: int, nodes: int, bits_per_s: int | None) -> Result:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="zpala-bench-")))
        if bits_per_s:
            cable = stack.enter_context(two_hosts())
            for host in cable.hosts:
                stack.enter_context(cable.limited(host, bits_per_s, burst_bytes=70_000))
            places = [(host.command, f"{host.address}:7100") for host in cable.hosts]
            variables = {"ZPALA_TOKEN": new_token()}
        else:
            places, variables = [((), f"127.0.0.1:{port}") for port in free_ports(nodes)], {}
        (folder / "hosts.txt").write_text("".join(f"n{rank} {place[1]}\n" for rank, place in enumerate(places)))
        node = [sys.executable, "-c", f"from {__spec__.name} import be_a_node; be_a_node()", "node", *OPTIONS]
        node += ["--peers", f"{folder}/hosts.txt", "--run-dir", f"{folder}/run", "--set", f"node.num_envs={games}"]
        started = [
            subprocess.Popen([*prefix, *node, "--name", f"n{rank}"], env=os.environ | variables)
            for rank, (prefix, _) in enumerate(places)
        ]
        if any([process.wait() for process in started]):  # noqa: C419 - All nodes must have ended.
            raise RuntimeError("a node has failed")
        rows = [row for row in read_rows(folder / "run/nodes/n0/metrics.jsonl") if row["phase"] == "running"]
    first, *_, last = (row for row in rows if row["time_s"] >= rows[-1]["time_s"] - MEASURED_S)
    seconds, env_steps, updates, exchanges = (
        last.get(name, 0) - first.get(name, 0) for name in ("time_s", "env_steps", "updates", "gossip/exchanges")
    )
    return {
        "sps": round(env_steps / seconds),
        "exchanges_per_update": round(exchanges / updates, 2),
        "exchange_ms": last.get("gossip/exchange_ms_p50"),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--games", nargs="+", type=int, required=True)
    options = parser.parse_args()
    for games, name in product(options.games, options.cases):
        case = {"commit": source_commit(), "case": name, "games": games}
        append_result(options.data, case | measure(games, *CASES[name]))


if __name__ == "__main__":
    main()
