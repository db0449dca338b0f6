"""Derives all seeds of a run from one root seed, so that they differ and are reproducible.

A seed is a path in the tree of ``numpy.random.SeedSequence`` spawn keys, such as (purpose,
node). The network's initial parameters use the root seed itself, and so are equal on every node.
All other seeds differ between nodes.
"""

import random

import numpy as np

from zpala.system.optional_torch import seed_torch

# The first element of a spawn key is its purpose, so that different purposes get different seeds.
_ENVIRONMENTS = 1
_TORCH = 2
_REPLACEMENT = 3


def environment_seeds(seed: int, node_index: int, count: int, start: int = 0) -> list[int]:
    """Returns a seed for each of a node's ``count`` environments.

    The seeds are in [0, 2**31), because every environment accepts an integer of 31 bits. ``start`` is 0 at the node's
    first start. After a restart it is a different number, so that the seeds differ, too.
    """
    spawn_key = [_ENVIRONMENTS, node_index, 0]
    if start:
        spawn_key.append(start)
    sequence = np.random.SeedSequence(seed, spawn_key=tuple(spawn_key))
    return [int(word) & 0x7FFFFFFF for word in sequence.generate_state(count, dtype=np.uint32)]


def next_seed(seed: int) -> int:
    """Returns the seed in [0, 2**31) for the replacement of an environment instance that had ``seed``.

    With the same seed, the replacement might crash in the same way.
    """
    sequence = np.random.SeedSequence(seed, spawn_key=(_REPLACEMENT,))
    (word,) = sequence.generate_state(1, dtype=np.uint32)
    return int(word) & 0x7FFFFFFF


def torch_seed(seed: int, node_index: int) -> int:
    """Returns a node's 63-bit seed for the random numbers of its algorithm."""
    sequence = np.random.SeedSequence(seed, spawn_key=(_TORCH, node_index))
    (word,) = sequence.generate_state(1, dtype=np.uint64)
    return int(word) & 0x7FFFFFFFFFFFFFFF


def seed_process(seed: int) -> None:
    """Seeds the global generators of Python, NumPy and PyTorch, which some environments use.

    Otherwise, processes that were forked from the same parent would draw equal numbers.
    """
    random.seed(seed)
    np.random.seed(seed)
    seed_torch(seed)
