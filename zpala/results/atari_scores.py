"""The human-normalised score of an Atari game.

atari_scores.csv has the scores of random play and of a professional human tester, in episodes that
begin with up to 30 no-ops (Wang et al. 2016, arXiv 1511.06581).
"""

from __future__ import annotations

import csv
from pathlib import Path

from zpala.simulators.names import AtariGame, resolve
from zpala.simulators.settings import EnvironmentConfig


def human_normalized(settings: EnvironmentConfig, score: float) -> float | None:
    """Returns (score - random) / (human - random), or None if the human has not played this game and mode."""
    game = resolve(settings.id)
    if not isinstance(game, AtariGame) or settings.args.get("mode") or settings.args.get("difficulty"):
        return None
    for row in csv.DictReader(Path(__file__).with_suffix(".csv").read_text(encoding="utf-8").splitlines()):
        if row["game"] == game.rom:
            return (score - float(row["random"])) / (float(row["human"]) - float(row["random"]))
    return None
