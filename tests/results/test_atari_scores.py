"""The human-normalised scores of Atari games, and their summaries in ``zpala plot``."""

from pathlib import Path

import pytest
from ale_py import roms

from tests.results.test_plot import make_run
from tests.results.test_video import untrained
from zpala.environments.adapters import atari
from zpala.environments.settings import EnvironmentConfig
from zpala.results.atari_scores import ATARI_3, ATARI_5, game_name, human_normalized, subset_scores
from zpala.results.curves import read_runs
from zpala.results.evaluate import EvaluationOptions, evaluate_runs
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
    estimate = subset_scores(dict(zip(ATARI_5, returns, strict=True)))["Atari-5"]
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
    summary = subset_scores(dict(zip(ATARI_3, returns, strict=True)))
    assert list(summary) == ["Atari-3"]
    assert round(100 * summary["Atari-3"]) == percent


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
    table = text[text.index("\n\n") :].partition("counted")[0]
    assert "training return after 1,000 env_steps" in table
    rows = [" ".join(line.replace("*", "").split()) for line in table.splitlines()]
    assert {"Battle Zone 24,284 62.9%", "normalised median 128.5%", "Atari-3 65.4%", "Atari-5 76.5%"} <= set(rows)
    svg = (tmp_path / "games.svg").read_text()
    assert svg.count('<g id="axes_') == 5 + 2
    assert "<!-- Name This Game -->" in svg
    assert "interval" not in svg, "two seeds give none"
    assert "128.5%" in plot_runs([tmp_path / "games.csv"], out=None)


def test_a_plot_never_summarises_two_protocols_together(tmp_path: Path) -> None:
    runs = [logged(tmp_path / str(index), env_id, 0.0) for index, env_id in enumerate(IDS[:4])]
    runs.append(logged(tmp_path / "qbert", "QbertNoFrameskip-v4", 13455.0))
    runs.append(logged(tmp_path / "pong", "ALE/Pong-v5", 14.6, environment__args={"repeat_action_probability": 0}))
    assert [run.label for run in read_runs(runs)] == ["sticky actions (0.25)"] * 4 + ["no sticky actions"] * 2
    text = plot_runs(runs, out=None, labels=["same", "same"])
    (medians,) = [line.split()[2:] for line in text.splitlines() if line.startswith("normalised median")]
    assert medians[1:] == ["100.0%"]
    assert "same, no sticky actions" in text
    assert "\nAtari-5" not in text
    assert "Atari-5 also needs qbert" in plot_runs(runs[:4], out=None)
