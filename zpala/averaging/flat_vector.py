"""Keeps named tensors as views of one float32 vector.

Copying or averaging a model is then one operation. Nodes (``FlatParameters``) and ``zpala.Gossip``
(``FlatModel``) share this layout. The module needs only PyTorch, so ``rl/`` may import it.
"""

import math
from collections.abc import Container, Mapping
from typing import NamedTuple

import torch
from torch import Tensor

ALIGNMENT = 16  # in floats; 64 bytes are a cache line and an AVX-512 register


class FlatEntry(NamedTuple):
    """The place of one named tensor in the vector: ``size`` floats from index ``offset``."""

    name: str
    shape: tuple[int, ...]
    offset: int
    size: int

    @property
    def stop(self) -> int:
        """The offset of the next tensor in the flat vector. Even an empty tensor takes ``ALIGNMENT`` floats."""
        return self.offset + ALIGNMENT * max(1, math.ceil(self.size / ALIGNMENT))

    def view(self, vector: Tensor) -> Tensor:
        return vector[self.offset : self.offset + self.size].view(self.shape)


class FlatVector:
    """One flat float32 vector with room for all ``tensors`` of a model. It starts as zeros.

    The tensors keep their order, and those named in ``statistics`` must come first. Each tensor is
    contiguous and starts at a multiple of 64 bytes, and the padding stays 0. A subclass copies the
    values into the vector ``parameters``, and makes the tensors of its model views of it.
    """

    def __init__(self, tensors: Mapping[str, Tensor], statistics: Container[str], device: torch.device | str) -> None:
        entries: list[FlatEntry] = []
        self.numel = 0
        for name, tensor in tensors.items():
            entries.append(FlatEntry(name, tuple(tensor.shape), self.numel, tensor.numel()))
            self.numel = entries[-1].stop
        self.entries = tuple(entries)
        self.trainable_from = next((entry.offset for entry in entries if entry.name not in statistics), self.numel)
        self.parameters = torch.zeros(self.numel, dtype=torch.float32, device=device)

    def views(self, vector: Tensor) -> dict[str, Tensor]:
        """Splits ``vector``, f32[numel], into named views that are shaped like the tensors."""
        if vector.shape != (self.numel,):
            raise ValueError(f"expected a vector of {self.numel} floats, not of shape {tuple(vector.shape)}")
        return {entry.name: entry.view(vector) for entry in self.entries}
