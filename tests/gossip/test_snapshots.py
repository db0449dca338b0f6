"""Received snapshots are checked by their parameters, without running statistics."""

import numpy as np
import pytest
import xxhash

from zpala.gossip.parameter_layout import ParameterLayout
from zpala.gossip.snapshots import BufferPool, ShadowParameters, SnapshotComparator, Vector

ENTRIES = (("inputs.normalizer.squares", (16,), 0, 16), ("trunk.weight", (16,), 16, 16))


def compared(mine: Vector, theirs: Vector | bytes | None, trainable_from: int) -> tuple[str | None, float, Vector]:
    """The refusal, the distance, and the delta."""
    pool = BufferPool([np.zeros(32, dtype=np.float32) for _ in range(3)])
    shadow = ShadowParameters(pool)
    published = pool.take()
    pool[published][:] = mine
    shadow.publish(published, 1, 0)
    snapshots = SnapshotComparator(ParameterLayout(ENTRIES, 32, trainable_from), pool, shadow)
    own = snapshots.freeze()
    assert own.finite
    delta = pool.take()
    payload = None if theirs is None else memoryview(bytes(theirs))  # read-only, as libzmq's memory
    distance, refusal = snapshots.compare(own, payload, xxhash.xxh3_64_intdigest(payload or b""), delta)
    return refusal, distance, pool[delta]


def vector(statistics: float, parameters: float) -> Vector:
    return np.repeat(np.array([statistics, parameters], dtype=np.float32), 16)


def test_statistics_of_any_size_are_averaged_and_judge_nothing() -> None:
    refusal, distance, delta = compared(
        vector(0.0, 1.0), vector(1e25, 1.1), trainable_from=16
    )  # its square is infinite in float32
    assert refusal is None
    assert delta == pytest.approx(np.repeat([0.5e25, 0.05], 16))
    assert compared(vector(1e25, 1.0), vector(0.0, 1.1), trainable_from=16)[0] is None
    assert distance == pytest.approx(0.1 / 1.1)


def test_they_do_not_hide_what_became_of_the_parameters() -> None:
    assert compared(vector(90_000.0, 1.0), vector(90_000.0, -1.0), trainable_from=16)[1] == pytest.approx(2.0)
    assert compared(vector(90_000.0, 1.0), vector(90_000.0, -1.0), trainable_from=0)[1] < 1e-4


@pytest.mark.parametrize("bad", [np.nan, np.inf])
def test_statistics_that_are_not_finite_are_rejected(bad: float) -> None:
    assert compared(vector(0.0, 1.0), vector(bad, 1.0), trainable_from=16)[0] == "nonfinite"
    with pytest.raises(AssertionError):  # and nobody offers them
        compared(vector(bad, 1.0), vector(0.0, 1.0), trainable_from=16)


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        (None, "size"),
        (bytes(64), "size"),
        (vector(1.0, 1.0).astype(np.float16).tobytes(), "size"),
    ],
)
def test_another_shape_or_type_is_rejected(payload: bytes | None, reason: str) -> None:
    assert compared(vector(1.0, 1.0), payload, trainable_from=0)[0] == reason
