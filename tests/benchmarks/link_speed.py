"""Measures the cost of gossip over slow connections, with two learning nodes. Run by hand.

    python -m tests.benchmarks.link_speed --mbit 100 1000 --pairs 5 --json link_speed.jsonl

The benchmark needs root, iproute2 and an idle machine. A virtual cable joins two network namespaces, and a token bucket limits each
direction to ``--mbit`` Mbit/s. Each namespace runs a real ``zpala node`` that exchanges as often as it can (``gossip.max_share`` 1). The
environments sleep, so that the cores are not the bottleneck. For every rate, the benchmark measures two ratios:

* env_steps/s with gossip to env_steps/s without it, in consecutive runs;
* exchanges per second to the most that the link allows. That limit is measured between the runs, by sending both vectors at the same time
  over one plain TCP connection.

It prints one line per pair of runs and one per rate, and appends one object per rate to ``--json``. No result counts as a failure.
"""

from __future__ import annotations

import argparse
import json
import socket
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Any

from tests.benchmarks.learning import source_commit
from tests.benchmarks.pairs import orders, ratio
from tests.benchmarks.slow_environments import CARTPOLE
from tests.benchmarks.speeds import LearnerSpeed, endless, node_program
from tests.benchmarks.speeds import measure as measure_speeds
from tests.end_to_end.processes import ZPALA, vector
from tests.faults import namespaces
from tests.faults.namespaces import Cable, Host
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.diagnostics.bench import machine

PORT = 5670
BURST_S = 0.002  # the token bucket holds this many seconds of traffic
BURST_BYTES = 65_536  # minimum bucket size: one segment as the kernel passes it on
VECTORS = 10  # number of vectors that are sent to measure the link's limit
LIMIT_S = 120.0


def configuration(hidden: int, step_s: float, gossip: bool) -> Config:
    """Returns the nodes' settings. ``hidden`` is the width of all hidden layers, and ``step_s`` the seconds per environment step."""
    settings: dict[str, Any] = {
        "environment.id": CARTPOLE,
        "environment.num_envs": 8,
        "environment.args": {"step_s": step_s},
        "network.hidden_sizes": [hidden, hidden],
        "gossip.enabled": gossip,
        "gossip.max_share": 1.0,
    }
    return load_config(None, settings, {})


def learn(cable: Cable, config: Config, seconds: float, warmup_s: float) -> tuple[list[LearnerSpeed], int]:
    """Runs two nodes. Returns their speeds and the model's size in bytes (float32). Raises RuntimeError if a node ends early."""
    labels = ["n0", "n1"]
    with tempfile.TemporaryDirectory(prefix="zpala-link-") as name:
        folder = Path(name)
        (folder / "run.toml").write_text(endless(config).to_toml(), encoding="utf-8")
        lines = [f"{label} {host.address}:{PORT}\n" for label, host in zip(labels, cable.hosts, strict=True)]
        (folder / "hosts.txt").write_text("".join(lines), encoding="utf-8")
        programs = [
            node_program(folder, label, "--insecure", zpala=[*host.command, *ZPALA])
            for label, host in zip(labels, cable.hosts, strict=True)
        ]
        return measure_speeds(programs, seconds=seconds, warmup_s=warmup_s), 4 * vector(
            folder / "run/nodes" / labels[0]
        ).size


def link_s(hosts: Sequence[Host], nbytes: int) -> float:
    """Returns the seconds that plain TCP needs to send ``nbytes`` in both directions at once, as the mean of ``VECTORS`` transfers."""
    listener = hosts[0].server(PORT)
    try:
        dialled = hosts[1].dial(hosts[0], PORT)
        accepted, _ = listener.accept()
    finally:
        listener.close()
    ends = (dialled, accepted)
    threads = [threading.Thread(target=_read, args=(end, VECTORS * nbytes)) for end in ends]
    threads += [threading.Thread(target=_write, args=(end, VECTORS, nbytes)) for end in ends]
    began = time.monotonic()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(LIMIT_S)
    took = time.monotonic() - began
    for end in ends:
        end.close()
    assert not any(thread.is_alive() for thread in threads), (
        f"the link takes more than {LIMIT_S:g} s for {VECTORS} vectors"
    )
    return took / VECTORS


def _read(end: socket.socket, nbytes: int) -> None:
    place = memoryview(bytearray(1 << 20))
    while nbytes > 0:
        got = end.recv_into(place)
        assert got, "the link ended"
        nbytes -= got


def _write(end: socket.socket, count: int, nbytes: int) -> None:
    payload = bytes(nbytes)
    for _ in range(count):
        end.sendall(payload)


def measure(mbit: int, options: argparse.Namespace) -> dict[str, Any]:
    """Measures all pairs of runs at one rate, and returns the results."""
    sps: dict[bool, list[float]] = {True: [], False: []}  # with and without gossip
    runs: list[list[LearnerSpeed]] = []
    shares: list[float] = []
    nbytes = 0
    with namespaces.two_hosts() as cable, ExitStack() as stack:
        burst = max(BURST_BYTES, round(125_000 * mbit * BURST_S))
        for host in cable.hosts:
            stack.enter_context(cable.limited(host, 1_000_000 * mbit, burst_bytes=burst))
        for order in orders(options.pairs):
            for gossip in (True, False) if order == "AB" else (False, True):
                config = configuration(options.hidden, options.step_s, gossip)
                speeds, nbytes = learn(cable, config, options.seconds, options.warmup)
                sps[gossip].append(sum(speed.sps for speed in speeds))
                if gossip:
                    runs.append(speeds)
            allowed = 1 / link_s(cable.hosts, nbytes)
            exchanges = statistics.fmean(speed.exchanges_per_s for speed in runs[-1])
            shares.append(exchanges / allowed)
            print(
                f"{mbit} Mbit/s: {sps[True][-1]:,.0f} / {sps[False][-1]:,.0f} env_steps/s = {sps[True][-1] / sps[False][-1]:.3f}, "
                f"{exchanges:.2f} of {allowed:.2f} exchanges/s = {shares[-1]:.3f}",
                flush=True,
            )
    summary = ratio(sps[True], sps[False])
    print(
        f"{mbit} Mbit/s, {nbytes / 1e6:.1f} MB: env_steps/s with gossip : without {summary}; exchanges {statistics.median(shares):.3f}"
    )
    return {
        "mbit": mbit,
        "nbytes": nbytes,
        "cores": machine()["cores"],
        "step_s": options.step_s,
        "seconds": options.seconds,
        "commit": source_commit(),
        "with_gossip_sps": sps[True],
        "without_gossip_sps": sps[False],
        "ratio": asdict(summary),
        "exchange_shares": shares,
        "with_gossip": [[asdict(speed) for speed in run] for run in runs],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--mbit", type=int, nargs="+", default=[100, 1000], help="link rates in Mbit/s, in each direction"
    )
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=15.0, help="duration of each run, after --warmup")
    parser.add_argument("--warmup", type=float, default=3.0)
    parser.add_argument(
        "--hidden",
        type=int,
        default=920,
        help="width of both hidden layers of both networks: 920 make 1.7 million parameters",
    )
    parser.add_argument("--step-s", type=float, default=0.02, help="seconds that a step of the environments takes")
    parser.add_argument("--json", type=Path, metavar="FILE")
    options = parser.parse_args()
    obstacle = namespaces.obstacle("tc")
    if obstacle is not None:
        sys.exit(f"tests.benchmarks.link_speed: {obstacle}")
    for mbit in options.mbit:
        found = measure(mbit, options)
        if options.json is not None:
            with options.json.open("a") as file:
                file.write(json.dumps(found) + "\n")


if __name__ == "__main__":
    main()
