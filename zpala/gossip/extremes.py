"""Finds the node whose rewards or observations are *unusual*: far larger than any that another node has seen.

That is no evidence of a fault, because new states and rewards are what an agent searches for. So the node averages as
usual, and all learners use its transitions. But it may also have a wrong simulator. Until a peer has seen similar
values, its rewards don't decide anything for the run, and its observations stay out of the running statistics.
"""

import math
from collections.abc import Iterable
from heapq import nlargest
from typing import Any, NamedTuple

from numpy.typing import NDArray

from zpala.gossip.failure_detector import JUST_LEFT_FACTOR, FailureDetector
from zpala.gossip.magnitudes import bounded
from zpala.gossip.membership import LocalNodeState
from zpala.gossip.messages import Extremes

UNUSUAL_FACTOR = 100.0


def extended(extremes: Extremes, rewards: NDArray[Any], observations: Iterable[NDArray[Any]]) -> Extremes:
    """Returns ``extremes`` after further transitions. Parts of ``observations`` that are bytes are not measured."""
    sizes = [_largest_size(part) for part in observations if part.itemsize > 1]
    return Extremes(max(extremes.reward, _largest_size(rewards)), max([extremes.observation, *sizes]))


def _largest_size(values: NDArray[Any]) -> float:
    return bounded(max(float(values.max(initial=0.0)), -float(values.min(initial=0.0))))


def has_seen_similar(peer: Extremes, own: Extremes) -> bool:
    return all(value <= UNUSUAL_FACTOR * seen for value, seen in zip(own, peer, strict=True))


def have_comparable_returns(first: Extremes, second: Extremes) -> bool:
    smaller, larger = sorted((first.reward, second.reward))
    return not 0.0 < UNUSUAL_FACTOR * smaller < larger


class Record(NamedTuple):
    """The run's largest ``value`` of one field of ``Extremes``, and the ``rank`` of the node that has seen it."""

    rank: int
    value: float
    usual: float  # the largest value that two nodes have seen

    @property
    def limit(self) -> float:
        """The largest value that is not unusual. It is infinite until two nodes have seen a value other than 0."""
        return UNUSUAL_FACTOR * self.usual or math.inf

    @property
    def unusual_rank(self) -> int | None:
        return self.rank if self.value > self.limit else None


def find_record(field: str, node: LocalNodeState, detector: FailureDetector, now: float) -> Record:
    """Compares the ``field`` of all nodes' ``Extremes``. Long after its last peer has gone, no value is unusual."""
    peers = [process for rank, process in detector.processes.items() if rank != node.rank]
    gone_since = now - JUST_LEFT_FACTOR * node.settings.dead_s
    if not node.settings.voting or all(process.silent_since < gone_since for process in peers):
        return Record(node.rank, 0.0, 0.0)
    ranks = {node.rank: node.progress.extremes} | {process.entry.rank: process.entry.extremes for process in peers}
    (value, rank), (second, _) = nlargest(2, [(getattr(extremes, field), rank) for rank, extremes in ranks.items()])
    standings = [node.standing, *(process.entry.standing for process in peers)]
    return Record(rank, value, max(second, *(getattr(standing.confirmed, field) for standing in standings)))
