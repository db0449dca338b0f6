"""Two proxies with delayed, damaged or broken connections lose at most single exchanges, and keep the mean."""

import dataclasses
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import numpy as np
import pytest

from tests.faults.bad_link import BadLink
from tests.transport.pair import Pair
from zpala.gossip.hosts import Host

NUMEL = 200_000
NBYTES = 4 * NUMEL  # so much of what a link carries is DATA that a fault anywhere hits them
ROUNDING = 1e-4  # of float32 additions; a delta that were lost, or applied on one side only, would be some 0.1


@dataclasses.dataclass
class Stage:
    """Two nodes that average while their models drift apart.

    ``links``: (line, other line) -> what the first dials to the other.
    """

    pair: Pair
    links: dict[tuple[int, int], BadLink]
    before: np.ndarray

    def settle(self) -> None:
        """Waits for a moment at which both have applied the same exchanges, and compares the sum of both models."""
        first, second = self.pair.learners
        self.pair.run_until(lambda: first.deltas == second.deltas)
        np.testing.assert_allclose(self.pair.total(), self.before, atol=ROUNDING)


@pytest.fixture
def stage(make_pair: Callable[..., Pair]) -> Iterator[Stage]:
    links: dict[tuple[int, int], BadLink] = {}
    with ExitStack() as stack:

        def seen(source: int, host: Host) -> Host:
            if source == host.rank:
                return host
            link = links[source, host.rank] = stack.enter_context(BadLink((host.address, host.port)))
            return dataclasses.replace(host, address="127.0.0.1", port=link.port)

        pair = make_pair(NUMEL, seen=seen, drift=0.1)
        before = pair.total()
        pair.more(2)
        yield Stage(pair, links, before)


@pytest.mark.slow
def test_latency_and_jitter_make_exchanges_slow_and_no_peer_dead(stage: Stage) -> None:
    pair = stage.pair
    for link in stage.links.values():
        link.delay_s = 0.2
    pair.more(1)  # it may have been on its way
    began = time.monotonic()
    pair.more(4)
    assert time.monotonic() - began > 4 * 3 * 0.1, "an exchange takes three hops at least, and a hop 0.1 s"
    stage.settle()
    assert pair.metric("dead") == pair.metric("suspects") == pair.metric("timeouts") == [0, 0]


def test_a_flipped_bit_in_data_is_rejected_and_the_next_exchange_is_good(stage: Stage) -> None:
    pair = stage.pair
    link = stage.links[0, 1]  # over which node 0 gets node 1's DATA
    link.arm("flip", NBYTES // 2)
    pair.run_until(lambda: pair.metric("rejected_checksum") == [1, 0])
    pair.more(3)
    stage.settle()
    assert link.happened == ["flip"]
    assert pair.metric("rejected_checksum") == [1, 0]


def test_a_reset_in_the_middle_of_data_costs_the_exchange_at_most(stage: Stage) -> None:
    pair, link = stage.pair, stage.links[0, 1]
    for number, after in enumerate((1000, NBYTES // 2, NBYTES - 1000), start=1):
        link.arm("reset", after)
        pair.run_until(lambda number=number: len(link.happened) == number)  # type: ignore[misc]
        pair.more(2)
    stage.settle()
    assert pair.metric("rejected_checksum") == [0, 0]
