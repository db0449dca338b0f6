"""Warns if two processes of ``zpala.Gossip`` have the same seed and data.

Each process publishes its parameters after the third optimiser step, and holds back later snapshots until its first
exchange. If the two models are equal, so are seeds and data. The first step can't tell: with Adam, its length is the
same for all gradients.
"""

import logging
import math
import time
from collections.abc import Sequence

import torch
from torch import Tensor

from zpala.gossip.events import ApplyAveragingDelta
from zpala.gossip.hosts import HostList

COMPARED_STEPS = 3
COMPARE_S = 10.0  # longest time for which the compared model is offered
# Two models count as equal if their distance is below this fraction of the distance that they have
# moved. It is not 0, because a GPU may round differently.
EQUAL_TOLERANCE = 1e-3

_log = logging.getLogger(__name__)


class SameSeedCheck:
    """Detects a peer with the same seed and data, by comparing parameters after the first optimiser steps.

    ``parameters`` is a tensor view of the trainable parameters.
    """

    def __init__(self, parameters: Tensor, hosts: HostList) -> None:
        self._parameters = parameters
        self._initial = parameters.clone()
        self._hosts = hosts
        self._steps = 0  # the number of steps since the parameters first changed
        self._compared_version = 0
        self._distance_moved = 0.0  # the relative distance from the start to that version
        self._ends_at = math.inf

    def count_step(self, version: int) -> bool:
        """Counts an optimiser step, and returns whether the new parameters must be withheld from the peers.

        All processes must offer the parameters of the same step for the comparison. ``version`` is the model version.
        """
        if self._steps > 0 or not torch.equal(self._parameters, self._initial):
            self._steps += 1
        if self._steps == COMPARED_STEPS:
            self._compared_version = version
            moved = (self._parameters - self._initial).norm()
            self._distance_moved = float(moved / self._parameters.norm())
            self._ends_at = time.monotonic() + COMPARE_S
        return self._steps not in (0, COMPARED_STEPS)

    def conclude(self, applied: Sequence[ApplyAveragingDelta]) -> bool:
        """Warns if the first averaging (in ``applied``) shows that a peer has the same parameters as this process.

        It returns whether the check is over: an averaging has happened, or the wait for one has timed out.
        """
        if not applied:
            return time.monotonic() > self._ends_at
        delta = applied[0]  # After the first exchange, the models are always equal.
        is_close = delta.distance < EQUAL_TOLERANCE * self._distance_moved
        if delta.peer_version == self._compared_version and is_close:
            _log.warning(
                "%s computes exactly the same as this process, so averaging has no effect. "
                "Give each process its own seed and data: see zpala.rank().",
                self._hosts[delta.rank].name,
            )
        return True
