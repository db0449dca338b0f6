"""Runs the command ``zpala`` as if it had 16 cores and a GPU, on any machine with two idle cores.

    python -m tests.benchmarks.stand_ins bench --env ALE/Pong-v5
    python -m tests.benchmarks.stand_ins node --peers hosts.txt --env ALE/Pong-v5 --time 20s

The node is real, but its emulators and its device are stand-ins that only wait. So its speed shows what the node's
Python, its copies and its order of work cost. The stand-ins never compete with it for a core, as real emulators do.
"""

import heapq
import threading
import time
from unittest.mock import patch

import numpy as np
import torch

from tests.benchmarks import waiting_device
from zpala.cli.commands import main as zpala

CORES = 16
ENV_STEPS_PER_S = 32_700  # of Pong's real emulators on all cores of the machine with the H200
WAKE_S = 0.00004  # ale-py's ``send`` needs this long for each thread that it wakes.
RECEIVE_S = 0.0001  # Its ``recv`` needs this long to wake up and to wrap the results.


class Cores:
    def __init__(self):
        self._free_at = [0.0] * CORES
        self._lock = threading.Lock()

    def work(self, games, threads):
        """Returns the time at which ``threads`` of the cores will have stepped the ``games``."""
        with self._lock:
            now = time.monotonic()
            taken = [max(now + WAKE_S * woken, heapq.heappop(self._free_at)) for woken in range(1, threads + 1)]
            for _ in range(games):
                heapq.heapreplace(taken, taken[0] + CORES / ENV_STEPS_PER_S)
            for moment in taken:
                heapq.heappush(self._free_at, moment)
        return max(taken)


class WaitingEmulators:
    """Replaces the C++ part of ale-py's vector environment."""

    cores = Cores()

    def __init__(self, num_envs, num_threads, **settings):
        self._games, self._threads = num_envs, num_threads
        self._frames = np.random.default_rng(0).integers(256, size=(num_envs, 4, 84, 84), dtype=np.uint8)

    def get_action_set(self):
        return range(6)

    def reset(self, indices, seeds):
        return self._frames, {"lives": np.ones(self._games, np.int32)}

    def send(self, actions, strengths):
        threads = min(self._threads, self._games, CORES)
        self._done_at = self.cores.work(self._games, threads) + RECEIVE_S

    def recv(self):
        waiting_device.sleep_until(self._done_at)
        nowhere = np.zeros(self._games, bool)
        return self._frames, np.ones(self._games, np.int32), nowhere, nowhere, self.reset(None, None)[1]


def main():
    torch.set_num_threads(1)
    stand_ins = {
        "ale_py.ALEVectorInterface": WaitingEmulators,
        "os.sched_getaffinity": lambda pid: set(range(CORES)),
        "zpala.node.setup.node_setup.share_of_cores": lambda nodes: CORES,
        "zpala.diagnostics.bench.WARMUP_S": 30.0,  # Until they are recorded, the updates compute on the CPU.
        "torch.set_num_threads": lambda count: None,
    }
    for name, stand_in in stand_ins.items():
        patch(name, stand_in).start()
    waiting_device.install()
    print(f"The stand-in emulators alone make {ENV_STEPS_PER_S:,} env_steps/s.")
    zpala()


if __name__ == "__main__":
    main()
