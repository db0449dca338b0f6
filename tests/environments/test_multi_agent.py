"""Simulations with many agents: each possible agent is a slot."""

from typing import Any

import numpy as np
import pytest

from tests.environments import test_make
from tests.environments.pools import started
from tests.rl.parallel_environments import Scripted
from zpala.environments.stepping.episodes import Episode
from zpala.environments.stepping.pool import PoolOptions
from zpala.environments.wrapping.attribute_overrides import AttributeOverride
from zpala.errors import ConfigError, Error, UnsupportedEnvironment
from zpala.rl.observation_layout import unpack

MODULE = "tests.rl.parallel_environments"
SCRIPTED = f"{MODULE}:Scripted"
# The rewards of "early", 7 and ("late", 1) from the step in which each has joined; "never" doesn't count.
RETURN = ((1 + 2 + 4 + 5) + (11 + 12 + 13) + (23 + 24)) / 3


def play(
    steps: int = 5, num_envs: int = 1, env_id: str = SCRIPTED, **settings: Any
) -> tuple[dict[str, Any], list[Episode]]:
    rollout, ended = test_make.play(started(env_id, num_envs, options=PoolOptions(strict=True), **settings), steps)
    return rollout.arrays(), [episode for episodes in ended for episode in episodes]


def flag_patterns(flags: Any) -> list[str]:
    return ["".join("x" if flag else "." for flag in column) for column in flags.T]


def test_agents_join_leave_and_return() -> None:
    arrays, _ = play(6, num_envs=2)
    assert flag_patterns(arrays["valid"]) == ["xx..xx", ".xx...", "...xx.", "......"] * 2
    assert flag_patterns(arrays["terminated"]) == [".x....", "......", "......", "......"] * 2
    assert flag_patterns(arrays["truncated"]) == ["....x.", "..x...", "....x.", "......"] * 2
    assert arrays["rewards"].T.tolist() == [[1, 2, 0, 0, 5, 1], [0, 12, 13, 0, 0, 0], [0, 0, 0, 24, 0, 0], [0] * 6] * 2
    for t, column in np.argwhere(arrays["valid"]):
        assert arrays["observations"][t, column].tolist() == [column % 4, t % 5]


class KeepsAgents(Scripted):
    """Lists all agents until the end of the script, including those that a step has just ended."""

    def step(self, actions: dict[Any, Any]) -> Any:
        returned = super().step({agent: actions[agent] for agent in self.agents})
        if self.agents:
            self.agents = list(self.possible_agents)
        return returned


@pytest.mark.parametrize(("letter", "flag"), [("T", "terminated"), ("C", "truncated")])
def test_an_agent_that_ends_and_stays_listed_starts_a_new_episode_at_once(letter: str, flag: str) -> None:
    script = {"respawns": "++T+TT+T".replace("T", letter), "lives": "+++++++T"}
    arrays, (episode,) = play(7, env_id=f"{__name__}:KeepsAgents", args={"script": script})
    assert flag_patterns(arrays["valid"]) == ["xxxxxxx"] * 2
    assert flag_patterns(arrays[flag])[0] == ".x.xx.x"
    assert arrays["rewards"][:, 0].tolist() == [1, 2, 3, 4, 5, 6, 7]
    assert arrays["observations"][:7, 0].tolist() == [[0, t] for t in range(7)]
    assert (episode.return_, episode.length) == ((28 + 98) / 2, 7)


def test_a_dead_agent_that_stays_listed_and_flagged_ends_only_once() -> None:
    script = {"dies": "++TTTT", "lives": "+++++T"}
    arrays, episodes = play(10, env_id=f"{__name__}:KeepsAgents", args={"script": script})
    assert flag_patterns(arrays["valid"]) == ["xx..." * 2, "xxxxx" * 2]
    assert flag_patterns(arrays["terminated"]) == [".x..." * 2, "....x" * 2]
    assert arrays["rewards"][:, 0].tolist() == [1, 2, 0, 0, 0] * 2
    assert [episode.length for episode in episodes] == [5, 5]


def test_an_agent_without_a_final_observation_keeps_its_last_one() -> None:
    final = play()[0]["final_observations"]
    assert [final[4, 0].tolist(), final[2, 1].tolist(), final[4, 2].tolist()] == [[0, 5], [1, 2], [2, 4]]


def test_absent_agents_show_an_observation_of_a_present_one() -> None:
    arrays, _ = play(args={"script": {"absent": "..+T", "present": "+++T"}}, steps=2)
    assert arrays["observations"][:, 0].tolist() == [[1, 0], [1, 1], [0, 2]]


def test_an_episode_has_the_mean_return_and_the_mean_metrics_of_its_agents() -> None:
    _, episodes = play(10, num_envs=2)
    assert [(episode.environment, episode.length) for episode in episodes] == [(0, 5), (1, 5)] * 2
    for episode in episodes:
        assert episode.return_ == pytest.approx(RETURN)
        assert episode.metrics == {"env/left_at": (5 + 3) / 2, "env/steps": 5}


def test_the_time_limit_truncates_all_agents() -> None:
    arrays, episodes = play(2, max_episode_steps=2)
    assert flag_patterns(arrays["terminated"])[:2] == [".x", ".."]
    assert flag_patterns(arrays["truncated"])[:2] == ["..", ".x"]
    assert arrays["final_observations"][1, 1].tolist() == [1, 2]
    assert [episode.length for episode in episodes] == [2]


def test_wrappers_change_rewards_but_not_returns() -> None:
    arrays, (episode,) = play(wrappers=[f"{MODULE}:Negated"])
    assert arrays["rewards"][:, 0].tolist() == [-1, -2, 0, 0, -5]
    assert episode.return_ == pytest.approx(RETURN)


def test_attributes_and_state_are_found_below_wrappers() -> None:
    wrappers = [f"{MODULE}:Negated", "supersuit:pad_observations_v0"]
    args = {"script": {"a": "+T"}}
    options = PoolOptions(states=[{"Scripted": [{"items": [["resets", 41]]}]}])
    pool = started(SCRIPTED, 1, options=options, args=args, wrappers=wrappers)
    assert pool.states() == [{"Scripted": [{"items": [["resets", 42]]}]}]
    pool.set_args({"bonus": AttributeOverride(100.0, 1)})
    assert [episode.return_ for _ in range(2) for episode in pool.step(np.zeros(1, np.int64))] == [1, 101]


@pytest.mark.parametrize("masks", ["info", "observation"])
def test_every_agent_has_its_own_mask(masks: str) -> None:
    pool = started(SCRIPTED, 1, options=PoolOptions(strict=True), args={"masks": masks})
    assert pool.format.spec.masked is not None
    for _ in range(6):  # the environment rejects illegal actions
        legal = unpack(pool.format.spec.masked, pool.row.next_observation)["action_mask"]
        assert legal.sum(axis=1).tolist() == [1] * 4
        pool.step(legal.argmax(axis=1))


@pytest.mark.slow
def test_workers_change_nothing() -> None:
    env_id = "mpe2.simple_spread_v4:parallel_env"
    alone, episodes = play(30, 3, env_id)
    in_workers, their_episodes = play(30, 3, env_id, workers=2)
    assert their_episodes == episodes
    assert len({episode.return_ for episode in episodes}) == 3  # each has its own seed
    for name in ("observations", "rewards", "terminated", "truncated", "valid"):
        assert np.array_equal(alone[name], in_workers[name])


@pytest.mark.parametrize(
    ("fault", "text"),
    [
        ("no possible agents", "Scripted has no possible_agents"),
        ("unknown agent", "the agent 'b' is not in possible_agents"),
        ("observation spaces", "SuperSuit.*--wrapper supersuit:pad_observations_v0"),
        ("action spaces", "SuperSuit.*--wrapper supersuit:pad_action_space_v0"),
        ("no observation", "no observation for the agent 'a'"),
        ("nan", "agent 'b'.*nan"),
    ],
)
def test_mistakes_are_named(fault: str, text: str) -> None:
    with pytest.raises(Error, match=text):
        play(20, env_id=f"{MODULE}:faulty", args={"fault": fault})


@pytest.mark.slow
def test_the_advised_padding_works() -> None:
    wrappers = ["supersuit:pad_observations_v0", "supersuit:pad_action_space_v0"]
    _, episodes = play(25, env_id="mpe2.simple_speaker_listener_v4:parallel_env", wrappers=wrappers)
    assert [episode.length for episode in episodes] == [25]


def test_other_interfaces_are_refused_with_advice() -> None:
    with pytest.raises(UnsupportedEnvironment, match=r"AECEnv.*parallel_env"):
        play(env_id="mpe2.simple_spread_v4:env")
    with pytest.raises(ConfigError, match=r"can't wrap a ParallelEnv.*SuperSuit"):
        play(wrappers=["NormalizeReward"])
