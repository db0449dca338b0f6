"""Steps from a peer are checked before they enter a rollout.

``node/test_collectors.py`` checks that they arrive unchanged.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pytest
import torch
from gymnasium import spaces
from hypothesis import given, settings
from hypothesis import strategies as st

from zpala.rl.learning.replay_buffer import Replay
from zpala.rl.observations import unpack
from zpala.rl.rollout import PerStep, Rollout
from zpala.rl.steps import NEXT, StepFormat, Steps
from zpala.simulators.formats import spec_of

OBSERVATIONS = spaces.Dict({"count": spaces.Discrete(3), "position": spaces.Box(-1.0, 1.0, (2,))})
PLAIN = spec_of("Test", OBSERVATIONS, spaces.Discrete(3))
SPEC = PLAIN.with_masks()
FORMAT = StepFormat(SPEC, {"values": PerStep()})


def piece() -> Steps:
    steps = np.zeros(3, FORMAT.dtype)
    steps["valid"] = steps["truncated"][-1] = True
    steps["actions"] = [0, 1, 2]
    masks(steps)[...] = 1
    steps[NEXT] = steps["observations"]
    return steps


def masks(steps: Steps) -> np.ndarray:
    assert SPEC.masked is not None
    mask = SPEC.masked.mask
    return steps["observations"][:, mask.offset : mask.offset + mask.nbytes]


def spoil_position(rows: np.ndarray) -> None:
    spoilt = rows.copy()
    unpack(PLAIN.parts, spoilt)["position"][-1] = np.inf
    rows[...] = spoilt


def test_a_step_needs_only_one_observation_unless_it_ends_a_piece() -> None:
    data = FORMAT.encode(piece())
    assert len(data) == 8 + 3 * FORMAT.step_bytes + SPEC.observation_shape[0]
    assert FORMAT.decode(data).tobytes() == piece().tobytes()


@pytest.mark.parametrize(
    ("spoil", "words"),
    [
        (lambda steps: steps["rewards"].fill(np.nan), "rewards are not finite"),
        (lambda steps: steps["rewards"].fill(-1e30), "a reward is beyond"),
        (lambda steps: steps["values"].fill(np.inf), "values are not finite"),
        (lambda steps: spoil_position(steps["observations"]), "observations position are not finite"),
        (lambda steps: spoil_position(steps[NEXT]), "next observations position are not finite"),
        (lambda steps: steps["actions"].fill(3), "outside of the action space"),
        (lambda steps: steps["actions"].fill(-1), "outside of the action space"),
        (lambda steps: masks(steps)[1].fill(0), "mask forbids"),
    ],
)
def test_impossible_numbers_are_rejected(spoil: Callable[[Steps], None], words: str) -> None:
    steps = piece()
    spoil(steps)
    with pytest.raises(ValueError, match=words):
        FORMAT.decode(FORMAT.encode(steps))


def test_steps_of_another_shape_are_rejected() -> None:
    other = StepFormat(replace(PLAIN, observation_shape=(5,), parts=()), {"values": PerStep()})
    with pytest.raises(ValueError, match="too few"):
        FORMAT.decode(other.encode(np.zeros(3, other.dtype)))
    with pytest.raises(ValueError, match="don't match"):
        FORMAT.decode(FORMAT.encode(piece()) + b"\0")


@settings(max_examples=300, deadline=None, derandomize=True, database=None)
@given(st.integers(0, 300), st.binary(max_size=12), st.integers(0, 12))
def test_any_bytes_raise_only_a_value_error(position: int, inserted: bytes, removed: int) -> None:
    data = FORMAT.encode(piece())
    with suppress(ValueError):
        FORMAT.decode(data[:position] + inserted + data[position + removed :])


@pytest.mark.parametrize("rows", [2, 3])
def test_n_step_targets_follow_a_piece_through_the_columns_of_a_rollout(rows: int) -> None:
    """Two pieces of five steps fill two rows of five columns. A step's observation and reward are its number."""
    spec = spec_of("Test", spaces.Box(0.0, 100.0, (1,)), spaces.Discrete(2))
    step_format = StepFormat(spec, {})
    steps = np.zeros(10, step_format.dtype)
    steps["valid"] = True
    steps["rewards"] = steps["observations"][:, 0] = [0, 1, 2, 3, 4, 10, 11, 12, 13, 14]
    steps[NEXT] = steps["observations"] + 1
    rollout = Rollout(spec, rows, 5)
    step_format.pack([steps[:5], steps[5:]], rollout)
    replay = Replay(spec, 100, 5)
    replay.add(rollout)
    batch = replay.sample(200, torch.Generator().manual_seed(0), n_steps=3)
    assert len(np.unique(batch.observations)) == 10
    for first, reward, following in zip(batch.observations, batch.rewards, batch.next_observations, strict=True):
        stop = min(int(first) + 3, 5 if first < 10 else 15)
        assert (reward, following) == (sum(range(int(first), stop)), stop)
