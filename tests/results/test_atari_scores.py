"""The human-normalised scores of Atari games, and their summaries in ``zpala eval`` and ``zpala plot``."""

import json
from pathlib import Path

import pytest
from ale_py import roms

from tests.results.test_evaluate import parameters_of, save
from tests.results.test_plot import make_run
from tests.results.test_video import untrained
from zpala.config.precedence import load_config
from zpala.environments.adapters import atari
from zpala.environments.settings import EnvironmentConfig
from zpala.errors import RunDirectoryError
from zpala.results.atari_scores import ATARI_3, ATARI_5, game_name, human_normalized, summarise
from zpala.results.curves import read_runs
from zpala.results.evaluate import EvaluationOptions, evaluate_runs
from zpala.results.multi_game_eval import evaluate_games
from zpala.results.plot import plot_runs

IDS = ["ALE/BattleZone-v5", "ALE/DoubleDunk-v5", "ALE/NameThisGame-v5", "ALE/Phoenix-v5", "ALE/Qbert-v5"]
CLEANRL_PPO = [24283.75, -6.81, 5750.00, 14474.11, 17246.27]


def test_57_games_of_the_emulator_have_one() -> None:
    scores = [human_normalized(game_name(EnvironmentConfig(id=rom)), 0.0) for rom in roms.get_all_rom_ids()]
    assert len(scores) - scores.count(None) == 57


@pytest.mark.slow
def test_an_evaluation_shows_it_only_for_the_mode_that_the_human_has_played(tmp_path: Path) -> None:
    """Nobody scores within five steps of Pong. Random play has -20.7 there, and the human 14.6."""
    run = untrained(tmp_path, "ALE/Pong-v5")
    short = {"environment.max_episode_steps": 5}
    evaluation = evaluate_runs([run], EvaluationOptions(1), overrides=short)
    assert evaluation.scores[0].human_normalized == pytest.approx(20.7 / (20.7 + 14.6))
    assert "58.6%" in evaluation.table()
    other_mode = evaluate_runs([run], EvaluationOptions(1), overrides={**short, "environment.args.mode": 1})
    assert "human" not in other_mode.table()
    assert (
        "sticky actions (0.25), mode=1, max_episode_steps=5; trained with sticky actions (0.25)" in other_mode.table()
    )


def test_the_result_says_that_the_agent_was_stuck(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(atari, "STUCK_FRAMES", 20)
    assert "stuck" in evaluate_runs([untrained(tmp_path, "ALE/Pong-v5")], EvaluationOptions(1)).warning


@pytest.mark.parametrize(
    ("returns", "percent"),
    [
        (CLEANRL_PPO, 77),
        ([2437, -1.69, 5412, 5635, 12619], 14),  # SLM Lab's A2C
        ([20209, -18.9, 8604, 4830, 5354], 43),  # Dopamine's Rainbow, early on: worse than random in Double Dunk
        ([30306.72, -2.94, 15197.89, 43733.67, 22198.59], 152),  # Cleanba's IMPALA
    ],
)
def test_atari_5_of_published_returns(returns: list[float], percent: int) -> None:
    """The expected values are rounded, and take -18.55 for random play in Double Dunk instead of -18.6."""
    estimate = summarise(dict(zip(ATARI_5, returns, strict=True)))["Atari-5"]
    assert 100 * estimate == pytest.approx(percent, abs=0.6)


@pytest.mark.parametrize(
    ("returns", "percent"),
    [
        ([7067, 6239, 4596], 35),
        ([18400, 5160, 5890], 48),  # SLM Lab's PPO
        ([24430, 5523, 7576], 59),  # DreamerV3's PPO
        ([21329, 8814, 4878], 76),  # Dopamine's Rainbow
    ],
)
def test_atari_3_needs_only_its_three_games(returns: list[float], percent: int) -> None:
    summary = summarise(dict(zip(ATARI_3, returns, strict=True)))
    assert list(summary) == ["median", "Atari-3"]
    assert round(100 * summary["Atari-3"]) == percent


def test_the_median_is_of_all_games_that_the_human_has_played() -> None:
    """These are the returns of random play, of the human, and twice as far from random play."""
    assert summarise({"qbert": 163.9, "pong": 14.6, "phoenix": 13723.8, "tetris": 5}) == {"median": pytest.approx(1)}


def logged(run: Path, env_id: str, final: float, env_steps: int = 1000, **settings: object) -> Path:
    """Writes a run whose return grows linearly, and is ``final`` after 1,000 env_steps."""
    rows = [
        {"time_s": steps / 10, "env_steps": steps, "charts/cluster_return": final * steps / 1000}
        for steps in range(100, env_steps + 1, 100)
    ]
    return make_run(run, {"n0": rows}, environment__id=env_id, **settings)


@pytest.mark.slow
def test_a_plot_has_a_panel_for_each_game_and_a_summary_where_the_shortest_run_ends(tmp_path: Path) -> None:
    runs = [
        logged(tmp_path / f"{game}{seed}", env_id, final * factor, env_steps=1000 * seed, run__seed=seed)
        for game, env_id, final in zip(ATARI_5, IDS, CLEANRL_PPO, strict=True)
        for seed, factor in ((1, 0.5), (2, 1.5))
    ]
    text = plot_runs(runs, out=tmp_path / "games.svg")
    assert "sticky actions (0.25): training return after 1,000 env_steps" in text
    assert ["battle_zone", "24,283.8", "62.9%", "2", "runs"] in [line.split() for line in text.splitlines()]
    assert text.count("human-normalised: ") == 1
    assert "median 128.5%, Atari-3 65.4%, Atari-5 76.5%" in text
    svg = (tmp_path / "games.svg").read_text()
    assert svg.count('<g id="axes_') == 6
    assert all(f"<!-- {game} -->" in svg for game in ATARI_5)
    assert "median 128.5%, Atari-3 65.4%, Atari-5 76.5%" in plot_runs([tmp_path / "games.csv"], out=None)


def test_a_plot_never_summarises_two_protocols_together(tmp_path: Path) -> None:
    runs = [logged(tmp_path / str(index), env_id, 0.0) for index, env_id in enumerate(IDS[:4])]
    runs.append(logged(tmp_path / "qbert", "QbertNoFrameskip-v4", 13455.0))
    runs.append(logged(tmp_path / "pong", "ALE/Pong-v5", 14.6, environment__args={"repeat_action_probability": 0}))
    assert [run.label for run in read_runs(runs)] == ["sticky actions (0.25)"] * 4 + ["no sticky actions"] * 2
    text = plot_runs(runs, out=None, labels=["same", "same"])
    sticky, plain = text.split("same, no sticky actions: ")
    assert "Atari-5 also needs qbert" in sticky
    assert plain.endswith("human-normalised: median 100.0%")


def saved(run: Path, env_id: str, seed: int, gamma: float = 0.99) -> Path:
    settings = {"environment.max_episode_steps": 3, "environment.num_envs": 1, "algorithm.gamma": gamma}
    config = load_config(None, {"environment.id": env_id, "run.seed": seed, **settings})
    save(run, "n0", config, parameters_of(config, 2))
    return run


@pytest.mark.slow
def test_eval_summarises_each_protocol_and_names_what_differs(tmp_path: Path) -> None:
    """Nobody scores within three steps, so the scores follow from those of random play and of the human."""
    runs = [
        saved(tmp_path / "pong1", "ALE/Pong-v5", seed=1),
        saved(tmp_path / "boxing", "ALE/Boxing-v5", seed=1, gamma=0.9),
        saved(tmp_path / "pong2", "ALE/Pong-v5", seed=2),
        saved(tmp_path / "freeway", "FreewayNoFrameskip-v4", seed=1),
    ]
    (tmp_path / "empty/nodes/n0").mkdir(parents=True)
    result = evaluate_games([*runs, tmp_path / "empty"], EvaluationOptions(1))
    document = json.loads(result.json())
    scores = {"boxing": -0.1 / 12, "pong": 20.7 / 35.3}
    assert document["summaries"] == [
        {
            "protocol": "sticky actions (0.25), max_episode_steps=3",
            "human_normalized": pytest.approx(scores),
            "median": pytest.approx(sum(scores.values()) / 2),
        },
        {"protocol": "no sticky actions, max_episode_steps=3", "human_normalized": {"freeway": 0}, "median": 0},
    ]
    assert ["pong", "0.0", "58.6%", "2", "runs"] in [line.split() for line in result.table().splitlines()]
    left_out, gamma, protocol = document["warnings"]
    assert "empty is left out" in left_out
    assert "0.9 for boxing" in gamma
    assert "no sticky actions, max_episode_steps=3 for freeway" in protocol

    other_protocol = saved(tmp_path / "pong3", "PongNoFrameskip-v4", seed=3)
    with pytest.raises(RunDirectoryError, match=r"environment\.id"):
        evaluate_games([*runs, other_protocol], EvaluationOptions(1))
