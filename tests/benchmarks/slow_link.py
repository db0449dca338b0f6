"""Measures how much of their speed the other nodes keep beside one node with a slow link. It needs root and iproute2.

    python -m tests.benchmarks.slow_link

The last node runs in a network namespace of its own, and a token bucket (tbf) limits its link in both directions. The
control run has no limit. The environments sleep, so the nodes need little CPU time. The exit status is 1 if the other
nodes keep less than 0.95 of their speed, or the slow node never averages.

If the machine's load changes between the two runs, compare the shares of time in which the nodes don't wait instead.
"""

import argparse
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks.nodes import POLL_S, SILENCE_LIMIT_S, NewRows, Row
from tests.benchmarks.slow_environments import CARTPOLE
from tests.end_to_end.processes import ZPALA, Processes
from tests.faults.namespaces import obstacle, two_hosts

SPEED_KEPT_MIN = 0.95
FIRST_PORT = 5670  # The namespaces are new, so all their ports are free.
WARM_UPDATES = 10


class Measurement(NamedTuple):
    """What one node has done in the measured time."""

    updates_per_s: float
    waiting_share: float
    exchanges: int

    @classmethod
    def between(cls, first: Row, last: Row) -> Measurement:
        seconds = last["time_s"] - first["time_s"]
        return cls(
            (last["updates"] - first["updates"]) / seconds,
            (last["gossip/staleness_wait_s"] - first["gossip/staleness_wait_s"]) / seconds,
            last["gossip/exchanges"] - first["gossip/exchanges"],
        )


def measure(options: argparse.Namespace, mbit_per_s: float | None) -> list[Measurement]:
    """Runs the nodes until each has made its first updates, and then for ``options.seconds``."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="zpala-bench-")))
        cable = stack.enter_context(two_hosts())
        if mbit_per_s is not None:
            for host in cable.hosts:
                stack.enter_context(cable.limited(host, round(mbit_per_s * 1e6)))
        hosts = [cable.hosts[0]] * (options.nodes - 1) + [cable.hosts[1]]
        lines = [f"n{rank} {host.address}:{FIRST_PORT + rank}\n" for rank, host in enumerate(hosts)]
        (folder / "hosts.txt").write_text("".join(lines))
        arguments = (
            f"node --peers hosts.txt --insecure --run-dir run --env {CARTPOLE} --env-arg step_s={options.step_s} "
            "--workers 0 --num-envs 1 --num-steps 1 --total-env-steps 100_000_000 --set node.compile=false "
            f"--set network.hidden_sizes=[{options.width},{options.width}] --set run.log_interval_s=1 "
            f"--start-timeout {SILENCE_LIMIT_S}"
        ).split()
        processes = stack.enter_context(closing(Processes(folder)))
        nodes = [
            processes(*arguments, *options.options, "--name", f"n{rank}", command=(*host.command, *ZPALA))
            for rank, host in enumerate(hosts)
        ]
        readers = [NewRows(folder / f"run/nodes/n{rank}") for rank in range(options.nodes)]
        newest: list[Row] = [{"updates": 0} for _ in nodes]

        def poll() -> None:
            time.sleep(POLL_S)
            for rank, node in enumerate(nodes):
                node.read_on()
                if not node.running():
                    raise RuntimeError(f"a node has ended early:\n{node.text}")
                for row in readers[rank].read():
                    newest[rank] = row

        deadline = time.monotonic() + SILENCE_LIMIT_S
        while any(row["updates"] < WARM_UPDATES for row in newest):
            if time.monotonic() > deadline:
                raise RuntimeError(f"not all nodes have begun to learn:\n{nodes[-1].text}")
            poll()
        first_rows = list(newest)
        deadline = time.monotonic() + options.seconds
        while time.monotonic() < deadline:
            poll()
        for rank, node in enumerate(nodes):
            for line in node.lines:
                if "warning" in line.lower():
                    print(f"n{rank}: {line}")
        return [Measurement.between(first, last) for first, last in zip(first_rows, newest, strict=True)]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=4, help="number of nodes, the slow one included")
    parser.add_argument("--mbit", type=float, default=2.0, help="rate of the slow link in Mbit/s")
    parser.add_argument("--width", type=int, default=272, help="width of both hidden layers; 272 gives 0.6 MB")
    parser.add_argument("--step-s", type=float, default=0.1, help="duration of an env_step, and so of an update")
    parser.add_argument("--seconds", type=float, default=60.0, help="measured time of each run")
    parser.add_argument("options", nargs="*", help="further options of zpala node, after --")
    options = parser.parse_args()
    if reason := obstacle("tc"):
        parser.error(reason)
    speeds = []
    working_shares = []
    slow_node_exchanges = []
    for mbit_per_s in (None, options.mbit):
        print("no limit" if mbit_per_s is None else f"the last node at {mbit_per_s:g} Mbit/s", flush=True)
        measurements = measure(options, mbit_per_s)
        for rank, node in enumerate(measurements):
            speed = f"{node.updates_per_s:.2f} updates/s"
            print(f"  n{rank}: {speed}, waiting {node.waiting_share:.1%}, {node.exchanges} exchanges", flush=True)
        speeds.append(sum(node.updates_per_s for node in measurements[:-1]))
        working_shares.append(sum(1 - node.waiting_share for node in measurements[:-1]))
        slow_node_exchanges.append(measurements[-1].exchanges)
    speed_kept = speeds[1] / speeds[0]
    working_kept = working_shares[1] / working_shares[0]
    print(f"the other nodes keep {speed_kept:.3f} of their speed, and {working_kept:.3f} of their time without waiting")
    return 0 if speed_kept >= SPEED_KEPT_MIN and slow_node_exchanges[1] else 1


if __name__ == "__main__":
    sys.exit(main())
