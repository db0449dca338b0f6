"""Rewards and ends of Atari games are those of a plain emulator, without no-ops and sticky actions."""

from __future__ import annotations

from typing import Any

import ale_py
import numpy as np
import pytest
from ale_py import roms
from numpy.typing import NDArray

from tests.simulators.test_make import started_atari

Step = tuple[float, bool, bool]  # reward, terminated, truncated


def emulate(actions: NDArray[Any], life_loss: bool, limit: int | None) -> tuple[list[Step], list[tuple[float, int]]]:
    """Breakout's steps, and the return and length of every episode."""
    emulator = ale_py.ALEInterface()
    emulator.setFloat("repeat_action_probability", 0.0)
    path = roms.get_rom_path("breakout")
    assert path is not None
    emulator.loadROM(path)
    legal = emulator.getMinimalActionSet()

    def begin() -> None:
        emulator.reset_game()
        emulator.act(ale_py.Action.FIRE)

    begin()
    lives, steps, episodes, total, length = emulator.lives(), [], [], 0.0, 0
    for action in actions:
        reward = 0.0
        for _ in range(4):
            reward += emulator.act(legal[int(action)])
            if emulator.game_over():
                break
        total, length = total + reward, length + 1
        over, cut = emulator.game_over(), length == limit
        steps.append((reward, over or (life_loss and 0 < emulator.lives() < lives), cut and not over))
        if over or cut:
            episodes.append((total, length))
            begin()
            total, length = 0.0, 0
        lives = emulator.lives()
    return steps, episodes


@pytest.mark.slow
@pytest.mark.parametrize(("life_loss", "limit"), [(False, None), (True, 30)])
def test_breakout_is_the_emulators(life_loss: bool, limit: int | None) -> None:
    actions = np.random.default_rng(0).integers(0, 4, 400)
    pool = started_atari("breakout", 1, limit, noop_max=0, life_loss=life_loss)
    row = pool.row
    steps, episodes = [], []
    for action in actions:
        episodes += [(episode.return_, episode.length) for episode in pool.step(np.array([action]), row)]
        steps.append((float(row.reward[0]), bool(row.terminated[0]), bool(row.truncated[0])))
    assert (steps, episodes) == emulate(actions, life_loss, limit)
    assert limit or any(reward for reward, _, _ in steps)
    assert episodes
