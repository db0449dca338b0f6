"""Observations with several parts are stored correctly in one row of bytes."""

from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, SyncVectorEnv
from numpy.typing import NDArray

from tests.environments.pools import environment_spec, started
from tests.environments.test_make import new_rollout
from zpala.environments.spaces.observations import ObservationEncoder, leaves
from zpala.rl.observation_layout import is_image, unpack
from zpala.rl.rollout import Rollout

SPACE = spaces.Dict(
    {
        "camera": spaces.Box(0, 255, (1, 8, 8), np.uint8),
        "height": spaces.Box(-10.0, 10.0, (), np.float32),
        "inside": spaces.Dict({"gear": spaces.Discrete(3, start=-1), "speed": spaces.Box(-1e3, 1e3, (2,), np.float64)}),
        "lamps": spaces.MultiBinary(3),
        "wheels": spaces.MultiDiscrete([2, 3], start=[0, 5]),
    }
)
# Where the parts lie, worked out by hand: sizes in bytes 64, 4, 12, 8, 12, 20.
LAYOUT = {
    "camera": (0, 64, np.uint8, (1, 8, 8)),
    "height": (64, 4, np.float32, (1,)),
    "inside.gear": (80, 12, np.float32, (3,)),
    "inside.speed": (96, 8, np.float32, (2,)),
    "lamps": (112, 12, np.float32, (3,)),
    "wheels": (128, 20, np.float32, (5,)),
}
ROW_BYTES = 160
LENGTHS = [3, 1, 2]  # of the games, over and over; every second one is truncated


def look(number: int, game: int, step: int) -> dict[str, Any]:
    """Observation ``step`` of a game: every part has something of all three."""
    seen = 49 * number + 7 * game + step
    return {
        "camera": (np.arange(seen, seen + 64) % 256).astype(np.uint8).reshape(1, 8, 8),
        "height": np.array(number - step / 8, dtype=np.float32),
        "inside": {"gear": np.int64(seen % 3 - 1), "speed": np.array([game + 0.5, -seen])},
        "lamps": np.array([seen & 1, seen >> 1 & 1, seen >> 2 & 1], dtype=np.int8),
        "wheels": np.array([seen % 2, 5 + seen % 3]),
    }


def by_hand(number: int, game: int, step: int) -> dict[str, list[Any]]:
    """What the row must hold for it."""
    seen = 49 * number + 7 * game + step
    wheels = [float(seen % 2 == 0), float(seen % 2 == 1), *(float(seen % 3 == k) for k in range(3))]
    return {
        "camera": ((np.arange(64).reshape(1, 8, 8) + seen) % 256).tolist(),
        "height": [number - step / 8],
        "inside.gear": [float(seen % 3 == k) for k in range(3)],
        "inside.speed": [game + 0.5, float(-seen)],
        "lamps": [float(seen >> k & 1) for k in range(3)],
        "wheels": wheels,
    }


def apart(row: NDArray[np.uint8]) -> dict[str, list[Any]]:
    """One row, by the layout above and nothing of zpala's. What lies between the parts is 0."""
    data, found, begins = row.tobytes(), {}, [offset for offset, *_ in LAYOUT.values()]
    assert len(data) == ROW_BYTES
    for (name, (offset, size, dtype, shape)), following in zip(LAYOUT.items(), [*begins[1:], ROW_BYTES], strict=True):
        found[name] = np.frombuffer(data[offset : offset + size], dtype=dtype).reshape(shape).tolist()
        assert data[offset + size : following] == bytes(following - offset - size)
    return found


class Cockpit(gymnasium.Env[dict[str, Any], np.int64]):
    observation_space: spaces.Space[Any] = SPACE
    action_space = spaces.Discrete(2)

    def __init__(self, number: int = 0) -> None:
        self.number, self.game, self.at = number, -1, 0

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        self.game, self.at = self.game + 1, 0
        return look(self.number, self.game, self.at), {}

    def step(self, action: np.int64) -> tuple[dict[str, Any], float, bool, bool, dict[str, Any]]:
        self.at += 1
        ended = self.at == LENGTHS[self.game % 3]
        return (
            look(self.number, self.game, self.at),
            1.0,
            ended and self.game % 2 == 0,
            ended and self.game % 2 == 1,
            {},
        )


def make_cockpits(num_envs: int, mode: str) -> SyncVectorEnv:
    numbers = iter(range(num_envs))
    return SyncVectorEnv([lambda: Cockpit(next(numbers)) for _ in range(num_envs)], autoreset_mode=AutoresetMode(mode))


def test_every_part_has_its_place() -> None:
    encoder = ObservationEncoder(SPACE)
    assert (encoder.shape, encoder.dtype) == ((ROW_BYTES,), np.dtype(np.uint8))
    found = {part.name: (part.offset, part.nbytes, part.dtype, part.shape) for part in encoder.parts}
    assert found == {
        name: (offset, size, np.dtype(dtype), shape) for name, (offset, size, dtype, shape) in LAYOUT.items()
    }


@pytest.mark.parametrize("mode", ["SameStep", "NextStep"])
def test_rows_are_the_dicts_that_were_returned(mode: str) -> None:
    """Step by step as the script says, the last observations of games included."""
    pool = started("tests.environments.test_observations:make_cockpits", 3, seeds=[0, 0, 0], args={"mode": mode})
    spec = pool.format.spec
    assert (spec.observation_shape, spec.observation_dtype, spec.images) == ((ROW_BYTES,), np.dtype(np.uint8), True)
    assert spec.config_fingerprint()["observation"] == (
        "camera uint8[1,8,8], height float32[1], inside.gear float32[3], inside.speed float32[2], "
        "lamps float32[3], wheels float32[5]"
    )
    rollout = new_rollout(pool, 14)
    observations, final = rollout.arrays()["observations"], rollout.arrays()["final_observations"]
    game = step = ends = 0
    assert [apart(row) for row in observations[0]] == [by_hand(n, 0, 0) for n in range(3)]
    for t in range(14):
        rollout.set_actions(t, 0, 3, torch.zeros(3, dtype=torch.int64))
        episodes = pool.step(rollout.action(t, 0, 3), rollout.row(t, 0, 3))
        begins = mode == "NextStep" and step == LENGTHS[game % 3]
        game, step = (game + 1, 0) if begins else (game, step + 1)
        assert rollout.valid[t].tolist() == [not begins] * 3
        ended = not begins and step == LENGTHS[game % 3]
        assert len(episodes) == (3 if ended else 0)
        if ended:
            ends += 1
            assert [apart(row) for row in final[t]] == [by_hand(n, game, step) for n in range(3)]
            assert (rollout.terminated[t] if game % 2 == 0 else rollout.truncated[t]).all()
            if mode == "SameStep":
                game, step = game + 1, 0
        else:
            assert (final[t] == 0).all()  # as in fresh memory
        assert [apart(row) for row in observations[t + 1]] == [by_hand(n, game, step) for n in range(3)]
    assert ends >= 4


def test_parts_are_views_for_numpy_and_torch_wherever_the_rows_lie() -> None:
    spec = environment_spec(f"{__name__}:Cockpit")
    columns = Rollout(spec, 2, 5)
    rows = columns.observation(1, 1, 4)
    parts = unpack(spec.parts, rows)
    assert all(np.shares_memory(part, rows) for part in parts.values())
    parts["inside.speed"][...] = [[1.5, 2.5], [3.5, 4.5], [5.5, 6.5]]
    column = columns.observations[:, 1:4, 96:104].view(torch.float32)
    assert column[1].tolist() == [[1.5, 2.5], [3.5, 4.5], [5.5, 6.5]]
    assert unpack(spec.parts, columns.arrays()["observations"])["camera"].shape == (3, 5, 1, 8, 8)


def test_a_value_that_its_space_does_not_have_is_rejected() -> None:
    encoder, rows = ObservationEncoder(SPACE), np.zeros((1, ROW_BYTES), np.uint8)
    for gear in (-2, 2):
        observation = look(0, 0, 0)
        observation["inside"]["gear"] = gear
        with pytest.raises(ValueError, match=r"'inside.gear' has the value \[\[-?2\]\]"):
            encoder.pack(observation, rows)


@pytest.mark.parametrize(
    ("space", "words"),
    [
        (spaces.Dict({"a": spaces.Tuple((spaces.Text(2),))}), "'a.0' is of the type Text"),
        (spaces.Dict({"a": spaces.Box(0.0, 1.0, (0,))}), "'a' has the shape"),
        (spaces.Dict({"a": spaces.Dict({})}), "is empty"),
        (spaces.Discrete(10**9), "more than 100,000 values"),
    ],
)
def test_what_cannot_be_packed_is_named(space: spaces.Dict, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        ObservationEncoder(space)


def stored(space: spaces.Space[Any], observation: Any) -> NDArray[Any]:
    encoder = ObservationEncoder(space)
    rows = np.full((1, *encoder.shape), 77, encoder.dtype)
    encoder.pack(observation, rows)
    found: NDArray[Any] = rows[0]
    return found


@pytest.mark.parametrize(
    ("space", "observation", "expected", "divisor"),
    [
        (spaces.Box(0, 255, (2,), np.uint8), [255, 3], [255.0, 3.0], ""),
        (spaces.Box(0, 1, (2,), np.uint8), [1, 0], [1.0, 0.0], ""),
        (spaces.Box(0, 1, (2,), np.int8), [1, 0], [1.0, 0.0], ""),
        (spaces.Box(-1, 1, (2,), np.int8), [-1, 1], [-1.0, 1.0], ""),
        (spaces.Box(0, 15, (2,), np.uint8), [15, 3], [1.0, 0.2], "15"),
        (spaces.Box(0, 1000, (2,), np.int32), [1000, 500], [1.0, 0.5], "1000"),
        (spaces.Box(np.array([0, -8]), np.array([1, 4]), dtype=np.int64), [1, 4], [1.0, 0.5], "(1, 8)"),
        (spaces.Box(-np.inf, np.inf, (2,), np.int64), [1000, 5], [1000.0, 5.0], ""),
        (spaces.Box(0.0, 1000.0, (2,), np.float64), [1000, 5], [1000.0, 5.0], ""),
    ],
    ids=str,
)
def test_integers_are_scaled_by_the_bounds_of_their_space(
    space: spaces.Space[Any], observation: Any, expected: Any, divisor: str
) -> None:
    found = stored(space, np.array(observation, space.dtype))
    np.testing.assert_allclose(found, np.asarray(expected, found.dtype), rtol=1e-6)
    assert found.dtype == np.float32
    assert ObservationEncoder(space).divisor == divisor
    assert ObservationEncoder(spaces.Dict(a=space)).parts[0].describe().endswith(f" / {divisor}" if divisor else "]")


@pytest.mark.parametrize(
    ("shape", "dtype", "high", "axes", "expected"),
    [
        ((9, 10, 3), np.uint8, 255, (2, 0, 1), (3, 9, 10)),
        ((3, 9, 10), np.uint8, 255, (0, 1, 2), (3, 9, 10)),
        ((96, 128, 1), np.uint8, 255, (2, 0, 1), (1, 96, 128)),
        ((84, 84, 4), np.uint8, 255, (2, 0, 1), (4, 84, 84)),
        ((12, 10, 10), np.uint8, 255, (0, 1, 2), (12, 10, 10)),
        ((8, 8, 111), np.int8, 1, (2, 0, 1), (111, 8, 8)),
        ((9, 10), np.uint8, 255, (0, 1), (1, 9, 10)),
        ((4, 9, 10, 3), np.uint8, 255, (0, 3, 1, 2), (12, 9, 10)),
        ((4, 3, 9, 10), np.float32, 1, (0, 1, 2, 3), (12, 9, 10)),
        ((9, 10, 3, 4), np.float32, 1, (2, 3, 0, 1), (12, 9, 10)),
        ((3, 9, 10, 4), np.uint8, 255, (0, 3, 1, 2), (12, 9, 10)),
        ((20, 24, 3, 8), np.uint8, 255, (2, 3, 0, 1), (24, 20, 24)),
        ((2, 4, 9, 10, 3), np.uint8, 255, (0, 1, 4, 2, 3), (24, 9, 10)),
        ((9, 4, 10), np.uint8, 255, (1, 0, 2), (4, 9, 10)),
        ((9, 10), np.float32, 1, (0, 1), (1, 9, 10)),
        ((7, 10), np.float32, 1, (0, 1), (7, 10)),  # a table
        ((7, 7, 3), np.uint8, 255, (0, 1, 2), (7, 7, 3)),  # too small
    ],
    ids=str,
)
def test_images_are_stored_with_their_channels_first(
    shape: tuple[int, ...], dtype: type[Any], high: int, axes: tuple[int, ...], expected: tuple[int, ...]
) -> None:
    space = spaces.Box(0, high, shape, dtype)
    image = np.random.default_rng(0).integers(0, high + 1, shape).astype(dtype)
    by_hand = image.transpose(axes).reshape(expected)
    assert np.array_equal(stored(space, image), by_hand)
    row = stored(spaces.Dict(eye=space), {"eye": image})
    assert np.array_equal(unpack(ObservationEncoder(spaces.Dict(eye=space)).parts, row)["eye"], by_hand)
    assert is_image(expected) == (min(expected[-2:]) >= 8 and len(expected) == 3)


def test_stacked_readings_of_different_sensors_are_no_image() -> None:
    sensors = np.tile(np.linspace(1, 2, 10, dtype=np.float32), (9, 1))
    assert ObservationEncoder(spaces.Box(-sensors, sensors)).shape == (9, 10)
    assert ObservationEncoder(spaces.Box(-np.inf, np.inf, (9, 10))).shape == (9, 10)


@pytest.mark.parametrize(
    "space",
    [
        spaces.Discrete(5, start=-2),
        spaces.MultiDiscrete([3, 4], dtype=np.int8),
        spaces.Tuple(
            (spaces.Discrete(3), spaces.Dict(a=spaces.Box(-1, 1, (2,)), b=spaces.Tuple((spaces.MultiBinary(3),))))
        ),
    ],
    ids=str,
)
def test_choices_and_tuples_are_stored_as_gymnasium_flattens_them(space: spaces.Space[Any]) -> None:
    encoder = ObservationEncoder(space)
    assert [leaf.space_dtype for leaf in encoder.leaves] == [
        inner.dtype for _, inner in leaves(space)
    ]  # also in exported files
    space.seed(3)
    for _ in range(10):
        observation = space.sample()
        row = stored(space, observation)
        found = np.concatenate([part.ravel() for part in unpack(encoder.parts, row).values()]) if encoder.parts else row
        assert np.array_equal(found, np.asarray(spaces.flatten(space, observation)))


def test_a_float_image_is_divided_by_its_largest_bound() -> None:
    image = np.full((8, 9, 3), 51.0, np.float32)
    assert np.array_equal(stored(spaces.Box(0.0, 255.0, (8, 9, 3)), image), np.full((3, 8, 9), 0.2, np.float32))
