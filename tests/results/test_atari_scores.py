"""The human-normalised score of Atari games."""

from __future__ import annotations

from pathlib import Path

import pytest
from ale_py import roms

from tests.results.test_video import untrained
from zpala.results.atari_scores import human_normalized
from zpala.results.evaluate import PlayOptions, evaluate_runs
from zpala.simulators.kinds import atari
from zpala.simulators.settings import EnvironmentConfig


def test_57_games_of_the_emulator_have_one() -> None:
    scores = [human_normalized(EnvironmentConfig(id=rom), 0.0) for rom in roms.get_all_rom_ids()]
    assert len(scores) - scores.count(None) == 57


@pytest.mark.slow
def test_an_evaluation_shows_it_only_for_the_mode_that_the_human_has_played(tmp_path: Path) -> None:
    """Nobody scores within five steps of Pong. Random play has -20.7 there, and the human 14.6."""
    run = untrained(tmp_path, "ALE/Pong-v5")
    short = {"environment.max_episode_steps": 5}
    evaluation = evaluate_runs([run], PlayOptions(1), overrides=short)
    assert evaluation.scores[0].human_normalized == pytest.approx(20.7 / (20.7 + 14.6))
    assert "58.6%" in evaluation.table()
    other_mode = evaluate_runs([run], PlayOptions(1), overrides={**short, "environment.args.mode": 1})
    assert "human" not in other_mode.table()


def test_the_result_says_that_the_agent_was_stuck(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(atari, "STUCK_FRAMES", 20)
    assert "stuck" in evaluate_runs([untrained(tmp_path, "ALE/Pong-v5")], PlayOptions(1)).warning
