"""Episodes in the order of their beginning are a fair sample, also while only short ones have ended."""

import random

from zpala.environments.stepping.episodes import Episode
from zpala.node.loop.episode_order import HELD_MAX, EpisodeReorderBuffer


def test_short_successes_do_not_raise_the_success_rate() -> None:
    """Of the episodes of 64 environments, 80 % succeed after 10 steps, and the others fail after 300."""
    rng = random.Random(0)
    order = EpisodeReorderBuffer(64)
    ends_at: dict[int, int] = {}
    begun: list[Episode] = []
    running: dict[int, Episode] = {}
    released: list[Episode] = []
    for step in range(1500):
        ended = [running.pop(index) for index in range(64) if ends_at.get(index) == step]
        if step:
            released += order.step(ended)
        for index in sorted(set(range(64)) - running.keys()):
            running[index] = Episode(index, 1.0, 10) if rng.random() < 0.8 else Episode(index, 0.0, 300)
            ends_at[index] = step + running[index].length
            begun.append(running[index])
        if last := released[-100:]:
            assert abs(sum(episode.return_ for episode in last) / len(last) - 0.8) < 0.16, (
                "four standard errors of 100 episodes"
            )
    assert len(released) > 1000
    assert released == begun[: len(released)]


def test_a_single_environment_waits_for_nothing() -> None:
    episode = Episode(0, 1.0, 1)
    assert EpisodeReorderBuffer(1).step([episode]) == [episode]


def test_an_endless_episode_holds_back_a_limited_number_of_others() -> None:
    order = EpisodeReorderBuffer(2)
    released = 0
    for steps in range(1, 1000):
        released += len(order.step([Episode(1, 0.0, 1)]))
        assert steps - released <= 2 * HELD_MAX
    assert order.step([Episode(0, 5.0, 1000), Episode(1, 0.0, 1)]).count(Episode(0, 5.0, 1000)) == 1
