import itertools
import math

import numpy as np
import pytest
import torch

from tests.system.stored_names import name_of
from zpala.rl.learning.exploration import EpsilonGreedy, assign_final_epsilons, epsilon_greedy_actions
from zpala.rl.learning.hyperparameters import value_at

PAPER = {0.1: 0.4, 0.01: 0.3, 0.5: 0.3}  # final value -> share of the environments
FINALS = [final for final, share in PAPER.items() for _ in range(round(10 * share))]
FALLING = (1.0, 0.1, 0.5)
CPU = torch.device("cpu")


def test_epsilons_are_dealt_in_their_shares() -> None:
    """On every node to within one environment of each; on average over many nodes."""
    for num_envs in (1, 2, 3, 5, 10, 16, 33):
        totals = dict.fromkeys(PAPER, 0)
        for node in range(600):
            dealt = assign_final_epsilons(FINALS, num_envs, seed=node)
            assert len(dealt) == num_envs
            for final, share in PAPER.items():
                assert math.floor(share * num_envs - 1e-9) <= dealt.count(final) <= math.ceil(share * num_envs + 1e-9)
                totals[final] += dealt.count(final)
        for final, share in PAPER.items():
            assert totals[final] / (600 * num_envs) == pytest.approx(share, abs=0.05)
    assert assign_final_epsilons(FINALS, 10, seed=7) == assign_final_epsilons(FINALS, 10, seed=7)
    assert len({tuple(assign_final_epsilons(FINALS, 7, seed=2**62 + node)) for node in range(50)}) > 2
    assert assign_final_epsilons((0.2,), 3, seed=1) == [0.2, 0.2, 0.2]


def test_a_function_gives_all_environments_the_same_epsilon() -> None:
    greedy = EpsilonGreedy(
        name_of(lambda progress: 0.5 - progress / 4), (0.1, 0.9), torch.Generator().manual_seed(3), CPU
    )
    greedy.begin(1, 4, 0.5)
    assert greedy.mean_epsilon == 0.375


def test_every_environment_explores_as_often_as_its_epsilon_says() -> None:
    """With epsilon e and 5 actions the best action comes with 1 - 0.8 e, every other one with 0.2 e."""
    greedy = EpsilonGreedy(FALLING, (0.1, 0.9), torch.Generator().manual_seed(3), CPU)
    steps, envs = 5_000, 4
    for progress in (0.25, 1.0):
        greedy.begin(steps, envs, progress)
        epsilons = [value_at((1.0, final, 0.5), progress) for final in assign_final_epsilons((0.1, 0.9), envs, 3)]
        assert sorted(set(epsilons)) == pytest.approx([0.55, 0.95] if progress == 0.25 else [0.1, 0.9])
        assert greedy.mean_epsilon == pytest.approx(sum(epsilons) / envs)
        values = torch.zeros(envs, 5)
        values[:, 2] = 1.0
        actions = torch.stack(
            [epsilon_greedy_actions(values, greedy.randomness(t, 0, envs)) for t in range(steps)]
        ).numpy()
        for n, epsilon in enumerate(epsilons):
            found = np.bincount(actions[:, n], minlength=5) / steps
            expected = np.full(5, 0.2 * epsilon)
            expected[2] += 1.0 - epsilon
            np.testing.assert_allclose(found, expected, atol=5 * 0.5 / math.sqrt(steps))


def test_actions_do_not_depend_on_how_environments_are_grouped() -> None:
    values = torch.randn(9, 6, 4, generator=torch.Generator().manual_seed(0))
    taken = []
    for cuts in ([0, 6], [0, 2, 6], [0, 1, 2, 3, 4, 5, 6]):
        greedy = EpsilonGreedy(FALLING, FINALS, torch.Generator().manual_seed(11), CPU)
        greedy.begin(9, 6, 0.0)
        greedy.begin(9, 6, 0.2)
        rows = [
            [epsilon_greedy_actions(values[t, a:b], greedy.randomness(t, a, b)) for a, b in itertools.pairwise(cuts)]
            for t in range(9)
        ]
        taken.append(torch.stack([torch.cat(row) for row in rows]))
    assert torch.equal(taken[0], taken[1])
    assert torch.equal(taken[0], taken[2])
    assert (taken[0] != values.argmax(-1)).any()
    other = EpsilonGreedy(FALLING, FINALS, torch.Generator().manual_seed(12), CPU)
    other.begin(9, 6, 0.2)
    assert not torch.equal(
        taken[0], torch.stack([epsilon_greedy_actions(values[t], other.randomness(t, 0, 6)) for t in range(9)])
    )
