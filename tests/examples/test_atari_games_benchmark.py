"""The benchmark that compares the preset ``pala`` with published learners."""

from pathlib import Path

import pytest

from tests.benchmarks import atari_games
from tests.benchmarks.results import Result, read_results


def result(game: str, budget: int, seed: int, sampled: float, greedy: float = 0.0, *settings: str) -> Result:
    return atari_games.run_key(game, budget, seed, 1, settings) | {"sampled": [sampled], "greedy": [greedy]}


def test_atari_3_is_of_the_mean_over_the_complete_seeds_of_the_unchanged_preset() -> None:
    returns = {"BattleZone": (7067, 19550), "NameThisGame": (6239, 6239), "Phoenix": (4596, 4596)}
    results = [
        result(game, 2_500_000, seed, sampled + offset, greedy)
        for game, (sampled, greedy) in returns.items()
        for seed, offset in ((2001, -1000), (2002, 1000))
    ]
    others = [result("Phoenix", 1000, 2001, 0), result("Phoenix", 2_500_000, 2001, 0, 0, "algorithm.gamma=0.9")]
    lines = atari_games.atari_3_table(results + others).splitlines()
    # By hand: the games give 13.5, 68.6 and 59.2 % of human play, and 14.5^0.3706 * 69.6^0.5133 * 60.2^0.1015 = 36.0.
    assert "| zpala | 7,067 | 6,239 | 4,596 | 35 % |" in lines
    assert "| zpala, greedy actions | 19,550 | 6,239 | 4,596 | 56 % |" in lines
    assert "| PPO | 18,400 | 5,160 | 5,890 | 48 % |" in lines
    assert "| zpala | 6,067 | 5,239 | 3,596 |" in atari_games.atari_3_table(results[:-1])
    assert "zpala" not in atari_games.atari_3_table(results[:-2])


def test_all_drawn_games_are_listed_even_without_a_run() -> None:
    results = [result("Amidar", 1_000_000, 2001, 146), result("Gopher", 1_000_000, 2001, 905, 2000)]
    lines = atari_games.further_table(results).splitlines()
    assert lines[0] == "| learner | Amidar | CrazyClimber | Frostbite | Gopher | Krull | VideoPinball |"
    assert lines[2:] == [
        "| zpala | 146 |  |  | 905 |  |  |",
        "| zpala, greedy actions | 0 |  |  | 2,000 |  |  |",
        "| PPO | 145 | 72,800 | 255 | 906 | 5,810 | 27,900 |",
    ]


@pytest.mark.slow
def test_a_run_is_made_once_and_not_while_another_process_makes_it(tmp_path: Path) -> None:
    key = atari_games.run_key("Pong", 160, 1, 1, ["environment.max_episode_steps=5"])
    data = tmp_path / "scores.jsonl"
    with atari_games.claim(tmp_path / atari_games.directory_name(key)):
        atari_games.measure([key], data, tmp_path, episodes=2)
    assert not data.exists()
    atari_games.measure([key, key], data, tmp_path, episodes=2)
    (run,) = read_results(data)
    assert (run["env_steps"], run["sampled"], run["greedy"]) == (160, [0, 0], [0, 0])
    assert "| Pong | `environment.max_episode_steps=5` | 1 | 1 | 160 | 0 ± 0 |" in atari_games.runs_table([run])
