"""Finds the node whose rewards or observations are *unusual*: far larger than any that another node has seen.

That is no evidence of a fault, because new states and rewards are what an agent searches for. So the node averages as
usual, and all learners use its transitions. But it may also have a wrong simulator. Until a peer has seen similar
values, its rewards don't decide anything for the run, and its observations stay out of the running statistics.
"""

from __future__ import annotations

import math
from heapq import nlargest
from typing import Any, NamedTuple

from numpy.typing import NDArray

from zpala.gossip.failure_detector import FailureDetector
from zpala.gossip.magnitudes import bounded
from zpala.gossip.membership import LocalNodeState
from zpala.gossip.messages import Extremes

UNUSUAL_FACTOR = 100.0


def extended(extremes: Extremes, rewards: NDArray[Any], observations: NDArray[Any]) -> Extremes:
    """Returns ``extremes`` after further transitions. Integer observations, such as pixels, are not measured."""
    observation = _largest_size(observations) if observations.dtype.kind == "f" else 0.0
    return Extremes(max(extremes.reward, _largest_size(rewards)), max(extremes.observation, observation))


def _largest_size(values: NDArray[Any]) -> float:
    return bounded(max(float(values.max(initial=0.0)), -float(values.min(initial=0.0))))


def has_seen_similar(peer: Extremes, own: Extremes) -> bool:
    return all(value <= UNUSUAL_FACTOR * seen for value, seen in zip(own, peer, strict=True))


class Record(NamedTuple):
    """The run's largest ``value`` of one field of ``Extremes``, and the ``rank`` of the node that has seen it."""

    rank: int
    value: float
    usual: float  # the largest value of the other nodes

    @property
    def limit(self) -> float:
        """The largest value that is not unusual. It is infinite until two nodes have seen a value other than 0."""
        return UNUSUAL_FACTOR * self.usual or math.inf

    @property
    def unusual_rank(self) -> int | None:
        return self.rank if self.value > self.limit else None


def find_record(field: str, node: LocalNodeState, detector: FailureDetector, now: float) -> Record:
    """Compares the ``field`` of all nodes' ``Extremes``. For a node without peers, no value is unusual."""
    ranks = {}
    if node.settings.voting and detector.present(node.in_run(), now):  # A dead peer has still seen its values.
        ranks = {rank: process.entry.extremes for rank, process in detector.processes.items()}
    ranks[node.rank] = node.progress.extremes
    values = [(getattr(extremes, field), rank) for rank, extremes in ranks.items()]
    (value, rank), (usual, _) = nlargest(2, [*values, (0.0, -1)])
    return Record(rank, value, usual)
