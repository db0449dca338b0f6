"""``zpala env list``: the names of Atari games, and the search for a word."""

from __future__ import annotations

import json

import pytest
from ale_py import roms

from zpala.diagnostics.environment_list import listing
from zpala.errors import ConfigError
from zpala.simulators.names import AtariGame, resolve


def test_every_name_of_a_game_means_the_game() -> None:
    games = listing().atari
    assert list(games) == sorted(roms.get_all_rom_ids())
    for game, names in games.items():
        assert {resolve(name) for name in names} <= {AtariGame(game)}
    assert sum(map(bool, games.values())) > 100


def test_a_word_is_looked_for_in_all_names_in_any_case() -> None:
    found = listing("PONG")
    assert list(found.atari) == ["pong"]
    assert not found.gymnasium
    document = json.loads(found.json())
    assert "PongNoFrameskip-v4" in document["atari"]["pong"]
    assert "module:factory" in document["custom"]
    assert "  CartPole-v1" in listing("cart").text().splitlines()
    assert "  pong                 ALE/Pong-v5" in found.text().splitlines()


def test_an_unknown_word_gets_similar_names() -> None:
    with pytest.raises(ConfigError, match="breakout"):
        listing("brekout")
