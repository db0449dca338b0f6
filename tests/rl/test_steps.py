"""Steps from a peer are checked before they enter a rollout.

``node/test_collectors.py`` checks that they arrive unchanged.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pytest
from gymnasium import spaces
from hypothesis import given, settings
from hypothesis import strategies as st

from zpala.rl.observations import unpack
from zpala.rl.rollout import PerStep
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
