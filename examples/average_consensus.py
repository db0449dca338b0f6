"""Averaging without learning: every process changes its numbers, and all of them reach the mean.

    python examples/average_consensus.py --nodes 8

All processes run on this machine. A barrier keeps them in step, which training doesn't need: a process that fell far
behind would copy a peer's model instead of averaging, and its own numbers would be missing from the mean.
"""

import argparse
import multiprocessing
import tempfile
import time
from functools import partial
from pathlib import Path
from threading import Barrier

import numpy as np
import torch

import zpala

SIZE = 100_000  # numbers per process


def run(peers: Path, barrier: Barrier, node: int) -> tuple[np.ndarray, np.ndarray]:
    """Runs one process, and returns its numbers before and after averaging."""
    model = torch.nn.Linear(SIZE, 1, bias=False)
    torch.nn.init.ones_(model.weight)
    with zpala.Gossip(model, peers=peers, name=f"n{node}", max_share=1.0) as gossip:
        # Models that are much further apart would count as unrelated, and one would replace the other.
        model.weight.data += 0.2 * torch.randn(SIZE, generator=torch.Generator().manual_seed(node))
        start = model.weight.detach().numpy().copy()
        for _ in range(150):  # a training loop would call optimizer.step() here
            gossip.step()
            time.sleep(0.04)
            barrier.wait(timeout=60)
    return start, model.weight.detach().numpy()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=8, help="number of processes")
    parser.add_argument(
        "--port", type=int, default=28_000, help="port of the first process; the others use the next ones"
    )
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        multiprocessing.Manager() as manager,
        multiprocessing.Pool(options.nodes) as pool,
    ):
        hosts = Path(folder) / "hosts.txt"
        hosts.write_text(
            "".join(f"n{i} 127.0.0.1:{options.port + i}\n" for i in range(options.nodes)), encoding="utf-8"
        )
        run_node = partial(run, hosts, manager.Barrier(options.nodes))
        starts, ends = zip(*pool.map(run_node, range(options.nodes), chunksize=1), strict=True)
    mean = np.mean(starts, axis=0, dtype=np.float64)
    for i, (start, end) in enumerate(zip(starts, ends, strict=True)):
        before, after = (np.linalg.norm(numbers - mean) / np.linalg.norm(mean) for numbers in (start, end))
        print(f"n{i}: distance from the mean {before:.2f} at the start, {after:.1e} at the end")
