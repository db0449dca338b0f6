"""Checks the arithmetic of the race's table."""

from tests.benchmarks.race.report import table
from tests.benchmarks.results import Result


def policy(seconds: float, mean: float) -> Result:
    return {"seconds": seconds, "evaluation": [mean - 3, mean + 3]}  # The standard error is 3.


def run(game: str, contestant: str, mean: float, seed: int = 1, **more: object) -> Result:
    facts = {"kind": "run", "game": game, "contestant": contestant, "seed": seed, "limit_s": 900.0, "env_steps": 1000}
    return facts | policy(906.0, mean) | more


def test_zpala_must_reach_the_best_peer_twice_in_a_row_and_the_peer_must_beat_random_play() -> None:
    snapshots = [policy(30.0, 50.0), policy(60.0, 19.0), policy(120.0, 20.0), policy(180.0, 25.0), policy(300.0, 9.0)]
    # The standard error of a peer's lead over random play is 5, so a lead of 11 is clear, and one of 9 is not.
    results = [
        {"kind": "random", "game": "A", "evaluation": [5.0, 13.0]},
        run("A", "sb3-ppo", 12.0),
        run("A", "rllib", 20.0),
        run("A", "zpala", 90.0, snapshots=snapshots),
        run("A", "zpala", 19.0, seed=2, snapshots=snapshots[:1]),
        {"kind": "random", "game": "B", "evaluation": [7.0, 15.0]},
        run("B", "rllib", 20.0),
        run("B", "zpala", 90.0, snapshots=snapshots),
    ]
    assert table(results).splitlines()[2:] == [
        "| zpala | 90 ± 3, 19 ± 3 | 90 ± 3 |",
        "| stable-baselines3 PPO | 12 ± 3 | no run |",
        "| stable-baselines3 A2C | no run | no run |",
        "| RLlib APPO | 20 ± 3 | 20 ± 3 |",
        "| Sample Factory | no run | no run |",
        "| random play | 9 ± 4 | 11 ± 4 |",
        "| zpala: times sooner | 7.5, not reached | no peer is clearly above random play |",
    ]
