"""One process of the clusters that ``cluster.py`` compares: ``python -m tests.benchmarks.cluster_rivals KIND RUN.toml ...``.

sync    Data-parallel A2C: all learners average the gradient of every update by gloo's all_reduce, and so wait for the slowest.
shm     Gossip over one machine's shared memory, as in Assran et al. 2019, "Gossip-based Actor-Learner Architectures for Deep Reinforcement
        Learning", algorithm 1, on the directed ring of the paper's runs.

Only the communication differs from a zpala node. Environments, network, algorithm and seeds are the same.
"""

from __future__ import annotations

import sys
import time
from datetime import timedelta
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from tests.benchmarks.learner import Learner
from zpala.config.precedence import load_config
from zpala.gossip.staleness import AUTO_UPDATES
from zpala.rl.learning import optimizers

TIMEOUT_S = 180.0
POLL_S = 0.0002


class Synchronous:
    """Makes ``learner`` average its gradients with all other processes of the group."""

    def __init__(self, learner: Learner) -> None:
        self.exchanges = 0
        self.waited_s = 0.0
        self._gradients = learner.parts.flat.gradients
        self._clip = optimizers.clip_gradient_norm
        optimizers.clip_gradient_norm = self._average_and_clip

    def updated(self) -> None:
        """Does nothing, because the update has already averaged the gradients."""

    def _average_and_clip(self, gradients: Tensor, max_norm: float | Tensor) -> Tensor:
        began = time.perf_counter()
        dist.all_reduce(self._gradients)
        self._gradients.div_(dist.get_world_size())
        self.waited_s += time.perf_counter() - began
        self.exchanges += 1
        return self._clip(gradients, max_norm)


class Ring:
    """Connects learner ``rank`` to a ring. It sends its parameters to the next learner, and averages with those of the previous one.

    Args:
        folder: The folder of two files that all learners share. For each learner, they hold a buffer f32[numel] and a flag that marks an
            unread message.
        parameters: The learner's parameters, f32[numel]. They are changed in place.
        max_staleness: Number of updates without a message after which the learner waits for one.
    """

    def __init__(self, folder: Path, rank: int, learners: int, parameters: Tensor, max_staleness: int) -> None:
        self.exchanges = 0
        self.waited_s = 0.0
        self._parameters, self._max_staleness, self._staleness = parameters, max_staleness, 0
        self._rank, self._before = rank, (rank - 1) % learners
        for name, nbytes in (("buffers", 4 * learners * parameters.numel()), ("unread", learners)):
            with (folder / name).open("ab") as file:
                file.truncate(nbytes)  # the first learner fills the file with zeros
        self._buffers = torch.from_numpy(
            np.memmap(folder / "buffers", np.float32, "r+", shape=(learners, parameters.numel()))
        )
        self._unread = np.memmap(folder / "unread", np.uint8, "r+", shape=(learners,))

    @torch.no_grad()
    def updated(self) -> None:
        """Call this after every update. Raises TimeoutError if the previous learner sends nothing for ``TIMEOUT_S`` seconds."""
        if not self._unread[self._rank]:
            self._buffers[self._rank].copy_(self._parameters)
            self._unread[self._rank] = 1
        self._staleness += 1
        began = time.perf_counter()
        while not self._unread[self._before]:
            if self._staleness < self._max_staleness:
                return
            if time.perf_counter() > began + TIMEOUT_S:
                raise TimeoutError(f"learner {self._before} sent nothing for {TIMEOUT_S:g} s")
            time.sleep(POLL_S)
        self.waited_s += time.perf_counter() - began
        self._parameters.lerp_(self._buffers[self._before], 0.5)
        self._unread[self._before] = 0
        self._staleness = 0
        self.exchanges += 1


def main() -> None:
    """Learns until the process is ended."""
    kind, run_file, folder, rank, learners = (
        sys.argv[1],
        Path(sys.argv[2]),
        Path(sys.argv[3]),
        int(sys.argv[4]),
        int(sys.argv[5]),
    )
    config = load_config(run_file, {}, {})
    learner = Learner(config, rank, learners)
    store, timeout = f"file://{folder / 'group'}", timedelta(seconds=TIMEOUT_S)
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=learners, timeout=timeout)
    max_staleness = AUTO_UPDATES if config.gossip.max_staleness == "auto" else config.gossip.max_staleness
    ring = Ring(folder, rank, learners, learner.parts.flat.parameters, max_staleness) if kind == "shm" else None
    communication = ring or Synchronous(learner)
    dist.barrier()
    learner.report.start(time.monotonic())
    while True:
        learner.update()
        communication.updated()
        learner.write_metrics(
            folder / f"n{rank}.jsonl", exchanges=communication.exchanges, staleness_wait_s=communication.waited_s
        )


if __name__ == "__main__":
    main()
