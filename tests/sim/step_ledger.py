"""Follows every step from its simulator to the logs, the disks and the models. The code under test doesn't use it.

The steps are numbered in the order in which they were made. A model's *lineage* is the set of steps that it has
really learned from, through all state transfers and checkpoints. The ledger never reads positions, lengths or offsets.
"""

import struct
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence

from tests.sim.ledger import Process

RECORD = struct.Struct("<III")  # a step's number, its slot, and the version of the policy that chose it


def numbers_in(data: bytes) -> list[int]:
    return [number for number, _, _ in RECORD.iter_unpack(data)]


class StepLedger:
    """Calls ``report`` when a step enters a log or a lineage twice, and tells which steps are missing.

    Attributes:
        logs: The steps that each process has made, read from a disk or got from a peer.
        made: The number of steps that each process has made.
        used: The steps that have been in a batch of any process.
        lineages: The lineage of every model so far. A model holds its index here.
    """

    def __init__(self, report: Callable[[str], None]) -> None:
        self.records: list[bytes] = []
        self.logs: dict[Process, set[int]] = defaultdict(set)
        self.made: Counter[Process] = Counter()
        self.used: set[int] = set()
        self.lineages: list[frozenset[int]] = [frozenset()]
        self._report = report

    def make(self, process: Process, slot: int, version: int) -> bytes:
        """Returns the record of a step that a simulator of ``process`` has finished."""
        self.records.append(RECORD.pack(len(self.records), slot, version))
        self.made[process] += 1
        return self.records[-1]

    def logged(self, process: Process, records: Iterable[bytes]) -> None:
        log = self.logs[process]
        for record in records:
            (number,) = numbers_in(record)
            if number >= len(self.records) or record != self.records[number]:
                self._report(f"node {process[0]} has a step that no simulator has made")
            elif number in log:
                self._report(f"node {process[0]} has step {number} twice in its log")
            log.add(number)

    def learned(self, process: Process, lineage: int, records: Sequence[bytes]) -> int:
        """Returns the lineage of a model after it has learned from the ``records``."""
        before = self.lineages[lineage]
        numbers = numbers_in(b"".join(records))
        self.used.update(numbers)
        self.lineages.append(before.union(numbers))
        if len(self.lineages[-1]) != len(before) + len(numbers):
            self._report(f"node {process[0]} learns from a step twice")
        return len(self.lineages) - 1

    def surviving(self, live: Iterable[Process]) -> set[int]:
        """Returns the steps that any of the ``live`` processes has."""
        return set().union(*(self.logs[process] for process in live))

    def version(self, number: int) -> int:
        return int(RECORD.unpack(self.records[number])[2])
