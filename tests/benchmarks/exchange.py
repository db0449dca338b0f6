"""Compares the time of one exchange between two processes of this machine with plain TCP and gloo's all_reduce.

    python -m tests.benchmarks.exchange --pairs 5

The benchmark runs real nodes. Their environments sleep, which leaves time for as many exchanges as possible. An exchange starts when the
first node's parameters are copied, and ends when the delta for its learner is ready.

Over plain TCP, both processes send their vectors at the same time, receive in a second thread and compute the mean, without a protocol or
checks.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import socket
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from datetime import timedelta
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import Any

import numpy as np

from tests.benchmarks.pairs import orders, ratio
from tests.benchmarks.slow_environments import CARTPOLE
from tests.benchmarks.speeds import endless, measure, node_program
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.diagnostics.bench import machine, machine_text
from zpala.network.binding import free_ports
from zpala.network.keys import new_key

TIMEOUT_S = 120.0
REPETITIONS = 50


def configuration(size: int) -> Config:
    """Returns the settings for a model of about ``size`` parameters: two networks with two hidden layers each."""
    width = max(1, round((size / 2) ** 0.5))
    settings: dict[str, object] = {
        "environment.id": CARTPOLE,
        "environment.args.step_s": 0.02,
        "environment.num_envs": 8,
        "network.hidden_sizes": [width, width],
        "gossip.max_share": 1.0,
        "node.device": "cpu",
    }
    return load_config(None, settings, {})


def zpala_ms(size: int, seconds: float, *, keys: bool) -> float:
    """Returns the median duration of an exchange between two nodes in ms. Raises RuntimeError if a node ends early."""
    names = ["n0", "n1"]
    with tempfile.TemporaryDirectory(prefix="zpala-bench-") as name:
        folder = Path(name)
        secrets = [new_key(folder, node) for node in names] if keys else []
        public = [f" {key.public}" for key in secrets] or ["", ""]
        lines = [
            f"{node} 127.0.0.1:{port}{key}\n" for node, port, key in zip(names, free_ports(2), public, strict=True)
        ]
        (folder / "hosts.txt").write_text("".join(lines))
        (folder / "run.toml").write_text(endless(configuration(size)).to_toml())
        own = [["--key", str(key.path)] for key in secrets] or [[], []]
        programs = [node_program(folder, node, *options) for node, options in zip(names, own, strict=True)]
        return statistics.fmean(speed.exchange_ms for speed in measure(programs, seconds=seconds, warmup_s=1.0))


# ---- plain TCP and gloo: a function runs in two processes and times its repetitions ----


def tcp_side(side: int, port: int, mine: np.ndarray[Any, np.dtype[np.float32]]) -> Callable[[], None]:
    """Connects the two sides over TCP. Returns a function that averages ``mine`` with the other side's vector."""
    if side == 0:
        with socket.create_server(("127.0.0.1", port)) as listener:
            listener.settimeout(TIMEOUT_S)
            connection = listener.accept()[0]
    else:
        connection = _connect(port)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    theirs = np.empty_like(mine)
    received = threading.Semaphore(0)
    wanted = threading.Semaphore(0)

    def receive() -> None:
        while wanted.acquire():
            place = theirs.data.cast("B")
            while place:
                place = place[connection.recv_into(place) :]
            received.release()

    threading.Thread(target=receive, daemon=True).start()

    def exchange() -> None:
        wanted.release()
        connection.sendall(mine.data.cast("B"))
        received.acquire()
        np.add(mine, theirs, out=mine)
        np.multiply(mine, np.float32(0.5), out=mine)

    return exchange


def gloo_side(side: int, port: int, mine: np.ndarray[Any, np.dtype[np.float32]]) -> Callable[[], None]:
    """Connects the two sides with gloo. Returns a function that averages ``mine`` with an all_reduce."""
    import torch
    import torch.distributed as dist

    torch.set_num_threads(1)
    address = f"tcp://127.0.0.1:{port}"
    dist.init_process_group("gloo", init_method=address, rank=side, world_size=2, timeout=timedelta(seconds=TIMEOUT_S))
    vector = torch.from_numpy(mine)

    def exchange() -> None:
        dist.all_reduce(vector)
        vector.mul_(0.5)

    return exchange


def _connect(port: int) -> socket.socket:
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return socket.create_connection(("127.0.0.1", port))
        except ConnectionRefusedError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)


SIDES = {"tcp": tcp_side, "gloo": gloo_side}


def repeat(kind: str, side: int, port: int, size: int, together: Barrier, times: Any) -> None:
    """Runs one side's exchanges, and puts (start, end) of every repetition into ``times``."""
    vector = np.full(size, side, dtype=np.float32)
    exchange = SIDES[kind](side, port, vector)
    found = []
    for _ in range(REPETITIONS):
        together.wait(TIMEOUT_S)
        start = time.monotonic()
        exchange()
        found.append((start, time.monotonic()))
    if not (vector == 0.5).all():
        raise ValueError(f"{kind}: the result is not the mean")
    times.put(found)


def rival_ms(kind: str, size: int) -> float:
    """Returns the median duration of an exchange in ms, from the later side's start to the later side's end."""
    context = multiprocessing.get_context("spawn")
    together, times, (port,) = context.Barrier(2), context.Queue(), free_ports(1)
    processes = [
        context.Process(target=repeat, args=(kind, side, port, size, together, times), daemon=True) for side in range(2)
    ]
    with ExitStack() as stack:
        for process in processes:
            process.start()
            stack.callback(process.join, TIMEOUT_S)
        both = [times.get(timeout=TIMEOUT_S) for _ in processes]
    times.close()
    times.join_thread()
    seconds: list[float] = [max(a[1], b[1]) - max(a[0], b[0]) for a, b in zip(*both, strict=True)]
    return 1000 * statistics.median(seconds)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", type=int, default=1_700_000, help="parameters of the model (1,700,000: 6.8 MB)")
    parser.add_argument("--keys", action="store_true", help="zpala's connection is encrypted and authenticated")
    parser.add_argument("--pairs", type=int, default=3, help="repetitions of every measurement")
    parser.add_argument("--seconds", type=float, default=8.0, help="length of one measurement of the nodes")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args(arguments)
    facts = machine()
    measures: dict[str, Callable[[], float]] = {
        "zpala": lambda: zpala_ms(options.size, options.seconds, keys=options.keys),
        "tcp": lambda: rival_ms("tcp", options.size),
        "gloo": lambda: rival_ms("gloo", options.size),
    }
    found: dict[str, list[float]] = {kind: [] for kind in measures}
    for order in orders(options.pairs):
        for kind in list(measures) if order == "AB" else reversed(list(measures)):
            found[kind].append(measures[kind]())
    if options.json:
        print(json.dumps({"size": options.size, "keys": options.keys, "exchange_ms": found, "machine": facts}))
        return
    for kind, ms in found.items():
        print(
            f"{kind:<6}{statistics.median(ms):8.2f} ms"
            + ("" if kind == "zpala" else f"   zpala : {kind} {ratio(found['zpala'], ms)}")
        )
    print(machine_text(facts))


if __name__ == "__main__":
    main()
