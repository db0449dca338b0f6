"""Derives all seeds of the cluster from one root seed, so that random streams differ and are reproducible.

A seed is a path in the tree of ``numpy.random.SeedSequence`` spawn keys, such as (purpose, node, actor).
The network's initial parameters use the root seed itself and are equal on every node; everything else differs between nodes.
"""

from __future__ import annotations

import random

import numpy as np
import torch

# First element of every spawn key: keeps the streams of different purposes apart.
_ACTOR, _TORCH, _REPLACEMENT = 1, 2, 3


def environment_seeds(
    seed: int, node_index: int, actor: int, count: int, updates: int = 0
) -> list[int]:
    """``count`` seeds in [0, 2**31), one for each environment of actor ``actor`` (from 0): every simulator takes an int of 31 bits.

    Args:
        seed: root seed, at least 0.
        node_index: the node's rank.
        updates: number of updates before the environments start; above 0 when the node resumes.
    """
    sequence = np.random.SeedSequence(
        seed, spawn_key=(_ACTOR, node_index, actor, *([updates] if updates else []))
    )
    return [int(word) & 0x7FFFFFFF for word in sequence.generate_state(count, dtype=np.uint32)]


def next_seed(seed: int) -> int:
    """The seed in [0, 2**31) for the replacement of a simulator that had ``seed``. With the same seed it might crash in the same way."""
    (word,) = np.random.SeedSequence(seed, spawn_key=(_REPLACEMENT,)).generate_state(
        1, dtype=np.uint32
    )
    return int(word) & 0x7FFFFFFF


def torch_seed(seed: int, node_index: int) -> int:
    """The 63-bit seed of the generator from which a node's learner samples its actions."""
    (word,) = np.random.SeedSequence(seed, spawn_key=(_TORCH, node_index)).generate_state(
        1, dtype=np.uint64
    )
    return int(word) & 0x7FFFFFFFFFFFFFFF


def seed_process(seed: int) -> None:
    """Seeds the global generators, which some environments use. Processes that are copies of one would draw equal numbers from them."""
    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)
