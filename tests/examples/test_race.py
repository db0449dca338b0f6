"""Checks the arithmetic of the race's table."""

from tests.benchmarks.race.report import best_peer_return, table


def result(contestant, mean, kind="run"):
    evaluation = [mean - 3, mean + 3]  # The standard error is 3.
    return {"kind": kind, "game": "A", "contestant": contestant, "limit_s": 900.0, "evaluation": evaluation}


def test_the_table_has_each_seed_and_the_minutes_of_each_learner():
    rows = table([result("", 9.0, "random"), result("rllib", 20.0), result("zpala", 90.0), result("zpala", 19.0)])
    assert {"| zpala | 3 | 90 ± 3, 19 ± 3 |", "| RLlib APPO | 15 | 20 ± 3 |"} <= set(rows.splitlines())


def test_the_best_peer_must_be_clearly_above_random_play():
    peers = [result("sb3-ppo", 12.0), result("rllib", 20.0), result("zpala", 90.0)]
    assert best_peer_return([result("", 11.0, "random"), *peers], "A") == 20.0
    assert best_peer_return([result("", 12.0, "random"), *peers], "A") is None
