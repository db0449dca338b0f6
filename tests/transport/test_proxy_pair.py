"""Two nodes as threads start, average, transfer a state, finish and leave."""

from collections.abc import Callable

import numpy as np
import pytest

from tests.transport.pair import Pair


@pytest.mark.parametrize("numel", [1_008, pytest.param(1_700_000, marks=pytest.mark.slow)], ids=["4 kB", "6.8 MB"])
def test_two_nodes_average_to_their_mean(make_pair: Callable[..., Pair], numel: int) -> None:
    pair = make_pair(numel)
    before = pair.total()
    pair.more(1)
    pair.learners[1].learn(0.5)
    assert pair.distance() > 0.3
    pair.run_until(lambda: pair.distance() < 1e-5)
    pair.run_until(lambda: pair.learners[0].deltas == pair.learners[1].deltas)
    np.testing.assert_allclose(pair.total(), before, atol=1e-5)


def test_the_second_node_starts_with_the_first_one_s_parameters(make_pair: Callable[..., Pair]) -> None:
    pair = make_pair(50_000)
    first, second = pair.learners
    expected = first.model.copy()
    second.model[:] = 7.0
    pair.more(1)
    for learner in pair.learners:
        np.testing.assert_allclose(learner.model, expected, atol=1e-6)


def test_a_finished_run_drains_and_both_leave(make_pair: Callable[..., Pair]) -> None:
    pair = make_pair(50_000)
    pair.more(1)
    pair.learners[1].learn(0.5)
    for learner in pair.learners:
        learner.finish("budget")
    pair.run_until(lambda: all(learner.drained for learner in pair.learners))
    assert pair.distance() < 1e-3


def test_a_node_that_leaves_is_gone_for_the_other(make_pair: Callable[..., Pair]) -> None:
    pair = make_pair(50_000)
    first, second = pair.learners
    pair.run_until(lambda: first.view is not None and first.view.live == 1 and second.deltas >= 1)
    second.proxy.stop()
    pair.learners = [first]
    pair.run_until(lambda: first.view is not None and first.view.live == 0)
    assert pair.metric("dead")[0] == 0
