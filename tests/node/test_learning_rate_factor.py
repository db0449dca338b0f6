"""The factor of the learning rate against an example by hand, and against nodes that make random steps."""

import math

import numpy as np
import pytest

from zpala.node.loop.learning_rate_factor import LearningRateFactor


def test_a_worked_example() -> None:
    """Four nodes, two updates of length 1 per exchange, half of each step in common: D^2 = 4 * 2 * 0.5 * 3 / 4 = 3."""
    factor = LearningRateFactor(0.0)
    values = []
    for _ in range(200):
        for _ in range(2):
            factor.updated(4)
            values.append(factor.value)
        factor.exchanged(4, 3.0, 2.0)
    assert values[0] == 1.0
    assert values == sorted(values), "it rises smoothly from 1"
    assert values[-1] == pytest.approx(1 / math.sqrt(0.5 + 0.5 / 4))
    assert factor.nodes == 4.0


@pytest.mark.parametrize(
    ("nodes", "momentum", "share"), [(2, 0.0, 0.5), (8, 0.0, 1.0), (8, 0.0, 0.25), (8, 0.9, 1.0), (4, 0.9, 0.25)]
)
@pytest.mark.parametrize("common", [0.0, 0.3])
def test_the_mean_of_many_steps_gets_as_long_as_one(nodes: int, momentum: float, share: float, common: float) -> None:
    """``common``: correlation of the nodes' steps. ``share``: of the updates after which a pair of nodes averages."""
    draw = np.random.default_rng(1)
    x, step = np.zeros((2, nodes, 200))
    factors = [LearningRateFactor(momentum) for _ in range(nodes)]
    moved = np.zeros(nodes)
    lengths, found = [], []
    for update in range(600):
        for factor in factors:
            factor.updated(nodes)
        noise = math.sqrt(common) * draw.standard_normal(200) + math.sqrt(1 - common) * draw.standard_normal(
            (nodes, 200)
        )
        step = momentum * step + (1 - momentum) * noise
        x += step
        moved += (step**2).sum(1)
        partners = draw.permutation(nodes)
        for one, other in partners.reshape(-1, 2):
            if draw.random() < share:
                square_distance = float(((x[one] - x[other]) ** 2).sum())
                for node in (one, other):
                    factors[node].exchanged(nodes, square_distance, moved[node])
                    moved[node] = 0.0
                x[[one, other]] = (x[one] + x[other]) / 2
        if update >= 100:
            lengths.append(((step**2).sum(1).mean(), (step.mean(0) ** 2).sum()))
            found.append(np.mean([factor.value for factor in factors]))
    of_one, of_mean = np.mean(lengths, axis=0)
    assert np.mean(found) == pytest.approx(math.sqrt(of_one / of_mean), rel=0.12)


def test_a_node_alone_is_left_alone_and_joins_and_leaves_are_followed_smoothly() -> None:
    factor = LearningRateFactor(0.9)
    values = []
    for live in (1, 8, 1):
        for _ in range(100):
            factor.updated(live)
            if live > 1:
                factor.exchanged(live, 1e3, 1.0)
            values.append((factor.nodes, factor.value))
    nodes, found = np.array(values).T
    assert (nodes[:100] == 1.0).all()
    assert (found[:100] == 1.0).all()
    assert found[190] == pytest.approx(math.sqrt(8), rel=1e-3)
    assert np.abs(np.diff(found)).max() < 0.5
    assert values[-1] == (1.0, 1.0)
