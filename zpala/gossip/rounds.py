"""Rounds, in which all nodes collect one batch together, and each learns from all of it.

This module runs in the learner thread. Round n turns the models with n updates into those with
n + 1. Nodes tell their neighbours how many steps they have. The first node that sees a whole batch
closes its part, and every node that gets a part closes its own. So a slow node brings fewer steps
instead of delaying the others (compare DD-PPO, Wijmans et al. 2020, arXiv 1911.00357).

No node coordinates, and nodes needn't agree. Each learns from the parts that it has. Steps that
come late, or don't fit into the batch, enter the next one.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from numpy.typing import NDArray

from zpala.gossip.messages import PartId, Round

PART_AGE_MAX = 1  # A part enters the batch of its own round or of the next one, and no later.


class _Size(NamedTuple):
    steps: int
    columns: int


class Rounds:
    """Decides when a node closes its part, and which steps enter its update.

    A *column* is one environment, or one agent of an environment. Steps are the rows of an array,
    whose content doesn't matter here. ``batch`` is the number of steps in the batch of the run's
    settings, and ``shortest`` is the smallest number of steps that a column shall bring to it.
    """

    def __init__(self, rank: int, columns: int, batch: int, shortest: int) -> None:
        self.number = -1  # the current round
        self._rank = rank
        self._columns = columns
        self._batch = batch
        self._shortest = shortest
        self._neighbours: Mapping[int, Round] = {}
        self._distant_nodes = 0
        self._sizes: dict[PartId, _Size] = {}  # the sizes of all recent parts, learned or not
        self._unlearned: dict[PartId, NDArray[Any]] = {}
        self._oldest = 0  # Parts of earlier rounds enter no batch.
        self._learned = -1  # the last round whose batch was taken
        self._reported: int | None = None

    def begin(self, number: int) -> None:
        """Begins the round ``number``, unless it is the current one.

        If this node has not learned in the round before, its model comes from a peer, which has
        learned from all earlier parts.
        """
        if number == self.number:
            return
        self._oldest = number - PART_AGE_MAX if number == self._learned + 1 else number
        self.number = number
        self._reported = None
        self._sizes = {part: size for part, size in self._sizes.items() if part.number >= number - 1}
        for part in [part for part in self._unlearned if part.number < self._oldest]:
            del self._unlearned[part]

    def set_peers(self, neighbours: Mapping[int, Round], distant_nodes: int) -> None:
        """Stores the neighbours' progress by rank, and the number of the other live nodes."""
        self._neighbours = neighbours
        self._distant_nodes = distant_nodes

    def add(self, part: PartId, columns: int, steps: NDArray[Any]) -> None:
        """Takes a part of this node or of another, unless it is known already or too old."""
        if part in self._sizes:
            return
        self._sizes[part] = _Size(len(steps), columns)
        if part.number >= self._oldest:
            self._unlearned[part] = steps

    @property
    def columns(self) -> int:
        """The number of columns of all nodes."""
        near = self._columns + sum(peer.columns for peer in self._neighbours.values())
        if distant := self._last_sizes(is_near=False):
            return near + sum(size.columns for size in distant)
        return near + self._distant_nodes * self._columns

    @property
    def size(self) -> int:
        """The number of steps in a batch. It grows if the columns would bring too few each."""
        return max(self._batch, self._shortest * self.columns)

    @property
    def allowance(self) -> int:
        """The most steps that this node may make before the others can have heard of them.

        It is the node's share of half a batch. Without it, fast simulators on a slow network would
        make more steps than the next batch can take.
        """
        return math.ceil(self.size * self._columns / (2 * self.columns))

    def news(self, collected: int) -> Round | None:
        """Returns this node's progress if the neighbours need it now, and notes that they have it.

        Together, the nodes keep less than half of the missing steps to themselves. So there are few
        messages, and the count is exact when the batch is nearly complete.
        """
        if self._reported is not None:
            nodes = 1 + len(self._neighbours) + self._distant_nodes
            tolerated = max(0.0, self._missing(collected)) / (2 * nodes)
            if collected - self._reported <= tolerated:
                return None
        self._reported = collected
        return Round(self.number, collected, self._columns)

    def is_due(self, collected: int) -> bool:
        """Returns whether to close this node's part, which has ``collected`` steps so far."""
        numbers = [peer.number for peer in self._neighbours.values()]
        if max(numbers, default=0) > self.number + 1:
            return False  # This node has missed an update, and is about to copy a peer's state.
        has_begun = self.number + 1 in numbers or any(part.number == self.number for part in self._sizes)
        return has_begun or self._missing(collected) <= 0

    def take_batch(self) -> list[tuple[PartId, NDArray[Any]]]:
        """Removes and returns the steps of this round's update: at most ``size``, oldest first."""
        self._learned = self.number
        batch = []
        room = self.size
        for part in sorted(self._unlearned):
            if part.number <= self.number and room:
                steps = self._unlearned.pop(part)
                batch.append((part, steps[:room]))
                if len(steps) > room:
                    self._unlearned[part] = steps[room:]
                room -= len(batch[-1][1])
        return batch

    def _missing(self, collected: int) -> float:
        """Estimates the steps that the batch lacks. It is exact if all nodes are neighbours."""
        peers = self._neighbours.values()
        near = collected + sum(peer.collected for peer in peers if peer.number == self.number)
        # The other nodes are assumed to bring the same fraction of the steps as in the last round,
        # but to be no faster: slow neighbours tell too little about them. Faster nodes then decide.
        near_columns = self._columns + sum(peer.columns for peer in peers)
        ratio = self.columns / near_columns - 1.0
        if near_before := sum(size.steps for size in self._last_sizes(is_near=True)):
            distant_before = sum(size.steps for size in self._last_sizes(is_near=False))
            ratio = min(ratio, distant_before / near_before)
        left_over = sum(len(steps) for part, steps in self._unlearned.items() if part.number < self.number)
        return self.size - left_over - math.floor(near * (1 + ratio))

    def _last_sizes(self, is_near: bool) -> list[_Size]:
        """Returns the sizes of last round's parts: of this node and its neighbours, or others."""
        if not self._distant_nodes:
            return []
        return [
            size
            for (number, rank), size in self._sizes.items()
            if number == self.number - 1 and (rank == self._rank or rank in self._neighbours) == is_near
        ]
