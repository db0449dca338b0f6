"""``TransitionStore`` behaves like a list of the last steps, and no sequence of chunks makes it grow."""

import random
import sys
from collections import Counter
from typing import NamedTuple

import pytest

from zpala.gossip.events import TransitionChunk
from zpala.gossip.messages import COUNT_MAX, STEPS_MAX, ExperienceLogId
from zpala.gossip.transition_store import INDEX_BYTES, TransitionStore

STEP_BYTES = 3
LOGS = [ExperienceLogId(0, 1), ExperienceLogId(0, 2), ExperienceLogId(1, 1)]


class Entry(NamedTuple):
    log: ExperienceLogId
    position: int
    data: bytes


class PlainStore:
    """Keeps every step in one list, in which its index is its serial number."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.entries: list[Entry] = []
        self.lengths: Counter[ExperienceLogId] = Counter()

    def add(self, log: ExperienceLogId, first: int, steps: list[bytes]) -> list[int]:
        count = len(self.entries)
        if self.lengths[log] < first + len(steps) <= STEPS_MAX:
            entries = [Entry(log, position, data) for position, data in enumerate(steps, first)]
            self.entries += [entry for entry in entries if entry.position >= self.lengths[log]][-self.capacity :]
            self.lengths[log] = first + len(steps)
        return list(range(count, len(self.entries)))

    def read(self, log: ExperienceLogId, first: int, bytes_max: int) -> tuple[TransitionChunk, list[int]]:
        last = list(enumerate(self.entries))[-self.capacity :]
        held = {entry.position: serial for serial, entry in last if entry.log == log and entry.position >= first}
        first = min(held, default=max(first, self.lengths[log]))
        serials: list[int] = []
        while first + len(serials) in held and (not serials or (len(serials) + 1) * STEP_BYTES <= bytes_max):
            serials.append(held[first + len(serials)])
        return TransitionChunk(log, first, b"".join(self.entries[serial].data for serial in serials)), serials


@pytest.mark.parametrize("capacity", [1, 2, 7, 40])
@pytest.mark.parametrize("start", [0, STEPS_MAX - 200], ids=["from zero", "up to the greatest length"])
def test_gaps_overlaps_and_empty_or_oversized_chunks_are_stored_as_in_a_list(capacity: int, start: int) -> None:
    rng = random.Random(capacity)
    store, plain = TransitionStore(STEP_BYTES, capacity), PlainStore(capacity)
    for _ in range(400):
        log = rng.choice(LOGS)
        first = max(start, plain.lengths[log] + rng.choice((0, 0, 0, 0, -1, -4, 1, 5, STEPS_MAX)))
        steps = [rng.randbytes(STEP_BYTES) for _ in range(rng.choice((0, 1, 1, 2, 2, 3, 5, capacity, capacity + 3)))]
        assert list(store.add(TransitionChunk(log, first, b"".join(steps)))) == plain.add(log, first, steps)
        assert (store.lengths(), store.total, store.count) == (plain.lengths, plain.lengths.total(), len(plain.entries))
        for log in LOGS:
            near_end = max(0, plain.lengths[log] + rng.randint(-capacity - 2, 2))
            bytes_max = rng.choice((0, 2 * STEP_BYTES, 4 * STEP_BYTES - 1, 10**6))
            for first in (0, near_end, COUNT_MAX):
                chunk, serials = store.read(log, first, bytes_max)
                assert (chunk, serials.tolist()) == plain.read(log, first, bytes_max)
    assert store.count > 3 * capacity


def test_requests_and_rejected_chunks_leave_no_trace() -> None:
    store = TransitionStore(STEP_BYTES, 4)
    store.read(LOGS[0], 0, 100)
    for first, count in ((0, 0), (STEPS_MAX, 1), (COUNT_MAX, 0), (COUNT_MAX, 1)):
        assert not store.add(TransitionChunk(LOGS[1], first, bytes(count * STEP_BYTES)))
    assert not store.lengths()
    assert not store._indices


@pytest.mark.parametrize("chunks_per_log", [1, 100, 1000])
def test_the_indices_take_no_more_than_their_share_of_memory(chunks_per_log: int) -> None:
    store = TransitionStore(1, 100_000)
    for number in range(1000):
        log = ExperienceLogId(0, number // chunks_per_log % 10)
        store.add(TransitionChunk(log, store.length(log) + 1, bytes(1000)))
        arrays = [array for index in store._indices.values() for array in (index.positions, index.serials)]
        assert sum(map(sys.getsizeof, arrays)) <= INDEX_BYTES * store.capacity
