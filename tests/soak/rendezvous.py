"""Measures how soon many processes find each other in a run directory, and how often they use that folder.

    python -m tests.soak.rendezvous --nodes 64
    python -m tests.soak.rendezvous --nodes 8 --late 30

The processes only register and connect. With ``--late``, a process sees another's files only that many seconds after it
could first have.
"""

import argparse
import multiprocessing
import sys
import tempfile
import time
from collections import Counter, deque
from pathlib import Path
from typing import Any

import torch

from tests.averaging.vector_model import VectorModel
from zpala.averaging.connection import GossipConnection
from zpala.averaging.transport_threads import ProcessHooks
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.gossip.budget import Budget
from zpala.gossip.events import RunStepCounts
from zpala.gossip.messages import ProcessProgress
from zpala.gossip.protocol_arguments import ClusterSpec, PriorTraining, StopConditions
from zpala.node.setup.rendezvous_client import ThreadedRendezvousClient
from zpala.runs.rendezvous import Rendezvous, RendezvousListing
from zpala.system.threads import ThreadErrorCollector

COUNTED_S = 30.0
LIMIT_S = 300.0
OPERATIONS = ("open", "os.rename")  # A listing opens the folder.


def delay_files(late_s: float) -> None:
    """Makes this process's listings of the folder ``late_s`` seconds old, and empty at first."""
    history: deque[tuple[float, RendezvousListing]] = deque([(-late_s, RendezvousListing(frozenset(), {}))])
    current = Rendezvous.listing

    def listing(rendezvous: Rendezvous) -> RendezvousListing:
        history.append((time.monotonic(), current(rendezvous)))
        while len(history) > 1 and history[1][0] <= time.monotonic() - late_s:
            history.popleft()
        return history[0][1]

    Rendezvous.listing = listing  # type: ignore[assignment]


def join_run(run: Path, config: Config, options: argparse.Namespace, results: Any) -> None:
    """Joins the run, and reports when all other processes are live in it. Then it counts its operations on files."""
    delay_files(options.late)
    counts: Counter[str] = Counter()
    sys.addaudithook(
        lambda event, arguments: (
            counts.update([event]) if event in OPERATIONS and not isinstance(arguments[0], int) else None
        )
    )
    client = ThreadedRendezvousClient(run, config, {})
    hosts = client.hosts()
    connection = GossipConnection(
        client.claim,
        ClusterSpec(hosts, client.topology(hosts), config.gossip, {}),
        StopConditions(Budget(10**9)),
        PriorTraining(resumed=RunStepCounts(run_id=client.run_id, rank=0, incarnation=0, counts=())),
        VectorModel(torch.ones(4)),
        ProcessHooks(ThreadErrorCollector()),
    )
    with connection:
        client.connect(connection.proxy)
        connection.join()
        while connection.view.live < options.nodes - 1:
            connection.poll(ProcessProgress(), 1.0)
        met_at, before = time.monotonic(), counts.total()
        while time.monotonic() < met_at + COUNTED_S:
            connection.poll(ProcessProgress(), 1.0)
        results.put((met_at, before, counts.total() - before, connection.protocol.run_id))
        time.sleep(LIMIT_S)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=64)
    parser.add_argument("--late", type=float, default=0.0, help="seconds until a file becomes visible")
    parser.add_argument(
        "--dead-s", type=float, default=20.0, help="gossip.dead_s; two cores can't make 64 nodes' heartbeats at 5"
    )
    options = parser.parse_args()
    config = load_config(None, {"node.listen": "127.0.0.1", "gossip.dead_s": options.dead_s})
    context = multiprocessing.get_context("fork")
    results = context.Queue()
    with tempfile.TemporaryDirectory() as folder:
        processes = [
            context.Process(target=join_run, args=(Path(folder), config, options, results))
            for _ in range(options.nodes)
        ]
        began = time.monotonic()
        try:
            for process in processes:
                process.start()
            started = time.monotonic()
            met_at, rendezvous, lasting, runs = zip(*(results.get(timeout=LIMIT_S) for _ in processes), strict=True)
        finally:
            for process in filter(lambda process: process.pid, processes):
                process.kill()
                process.join()
    print(
        f"{options.nodes} processes in {len(set(runs))} run(s) knew each other "
        f"{max(met_at) - started:.1f} s after the last start"
    )
    print(
        f"opened and renamed files per second: {sum(rendezvous) / (max(met_at) - began):.0f} until then, "
        f"{sum(lasting) / COUNTED_S:.0f} later"
    )


if __name__ == "__main__":
    main()
