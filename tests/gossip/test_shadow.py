"""The shadow against sums computed by hand."""

import random

import numpy as np
import pytest

from zpala.gossip.snapshots import BufferPool, ShadowParameters, Vector, delta_into

NUMEL = 16


def make(buffers: int = 8) -> tuple[ShadowParameters, BufferPool]:
    """``buffers``: beside the one that the shadow lies in."""
    pool = BufferPool([np.zeros(NUMEL, np.float32) for _ in range(buffers + 1)])
    return ShadowParameters(pool), pool


def publish(shadow: ShadowParameters, snapshot: Vector, version: int, applied_through: int) -> None:
    """Through a buffer that is free, as the one that the learner was lent."""
    pool = shadow._pool
    buffer = pool.take()
    pool[buffer][:] = snapshot
    shadow.publish(buffer, version, applied_through)


def constant(value: float) -> Vector:
    return np.full(NUMEL, value, np.float32)


def frozen(shadow: ShadowParameters) -> float:
    pool = shadow._pool
    buffer = shadow.freeze()
    out = pool[buffer].copy()
    pool.release(buffer)
    assert (out == out[0]).all()
    return float(out[0])


def queue(shadow: ShadowParameters, pool: BufferPool, value: float) -> int:
    index = pool.take()
    pool[index][:] = value
    return shadow.queue(index)


def test_not_ready_before_the_first_snapshot() -> None:
    shadow, _ = make()
    assert not shadow.ready
    publish(shadow, constant(1.0), 0, 0)
    assert shadow.ready


def test_is_the_snapshot_plus_what_it_does_not_contain() -> None:
    shadow, pool = make()
    publish(shadow, constant(1.0), 0, 0)
    assert queue(shadow, pool, 0.5) == 1
    assert queue(shadow, pool, 0.25) == 2
    assert frozen(shadow) == 1.75
    publish(shadow, constant(3.5), 1, 1)  # 3 + the first delta
    assert frozen(shadow) == 3.75
    assert queue(shadow, pool, 8.0) == 3
    publish(shadow, constant(20.0), 2, 3)
    assert frozen(shadow) == 20.0
    assert pool.free == 8


def test_two_deltas_are_full() -> None:
    shadow, pool = make()
    publish(shadow, constant(0.0), 0, 0)
    for _ in range(2):
        assert not shadow.full
        queue(shadow, pool, 1.0)
    assert shadow.full
    publish(shadow, constant(1.0), 1, 1)
    assert not shadow.full


def test_refuses_a_snapshot_with_deltas_that_do_not_exist() -> None:
    shadow, pool = make()
    queue(shadow, pool, 1.0)
    with pytest.raises(ValueError, match="applied delta 2, but only 1"):
        publish(shadow, constant(0.0), 0, 2)


def test_what_is_frozen_is_the_very_buffer_that_was_published() -> None:
    shadow, pool = make()
    for version in range(3):
        buffer = pool.take()
        shadow.publish(buffer, version, 0)
        assert shadow.freeze() == buffer
        pool.release(buffer)
        assert pool.free == 8  # the last one has been given back


def test_what_is_frozen_is_not_written_while_it_is_held() -> None:
    shadow, pool = make()
    publish(shadow, constant(1.0), 0, 0)
    first = shadow.freeze()
    queue(shadow, pool, 0.5)
    assert shadow.moves
    second = shadow.freeze()
    assert (pool[first] == 1.0).all()
    assert (pool[second] == 1.5).all()
    publish(shadow, constant(7.0), 1, 1)
    assert (pool[first] == 1.0).all()
    assert (pool[second] == 1.5).all()
    pool.release(first)
    pool.release(second)
    assert frozen(shadow) == 7.0
    assert pool.free == 8


def test_a_delta_that_was_published_is_never_added() -> None:
    shadow, pool = make()
    publish(shadow, constant(1.0), 0, 0)
    queue(shadow, pool, np.nan)
    publish(shadow, constant(3.0), 1, 1)
    assert frozen(shadow) == 3.0


def test_freezing_twice_without_a_change_freezes_the_same_buffer() -> None:
    shadow, pool = make()
    publish(shadow, constant(1.0), 0, 0)
    assert not shadow.moves
    assert shadow.freeze() == shadow.freeze()
    assert pool.free == 8


def factor_per_round(exchanges: int, nodes: int = 64, rounds: int = 6) -> float:
    """Returns the mean factor on the variance between nodes, of ``exchanges`` random matchings between snapshots."""
    rng = random.Random(7)
    noise = np.random.default_rng(7)
    nodes_state = []
    for _ in range(nodes):
        state, pool = make()
        x = noise.standard_normal(NUMEL).astype(np.float32)
        publish(state, x, 0, 0)
        deltas: list[int] = []  # buffers
        nodes_state.append((x, state, pool, deltas))
    first = np.var([x for x, *_ in nodes_state], axis=0).mean()
    for version in range(1, rounds + 1):
        for _ in range(exchanges):
            order = list(range(nodes))
            rng.shuffle(order)
            for a, b in zip(order[::2], order[1::2], strict=True):
                snapshots = []
                for node in (a, b):
                    _, state, pool, _ = nodes_state[node]
                    buffer = state.freeze()
                    snapshots.append(pool[buffer].copy())
                    pool.release(buffer)
                for node, own, peer in ((a, 0, 1), (b, 1, 0)):
                    _, state, pool, deltas = nodes_state[node]
                    index = pool.take()
                    delta_into(snapshots[peer], snapshots[own], pool[index])
                    state.queue(index)
                    deltas.append(index)
        for x, state, pool, deltas in nodes_state:
            for index in deltas:
                x += pool[index]
            deltas.clear()
            publish(state, x, version, state.sequence)
    last = np.var([x for x, *_ in nodes_state], axis=0).mean()
    return float((last / first) ** (1 / rounds))


@pytest.mark.parametrize("exchanges", [1, 2, 3, 4])
def test_every_exchange_halves_the_variance(exchanges: int) -> None:
    # a random matching averages pairs: E factor 1/2 for many nodes, and m of them 2^-m
    assert factor_per_round(exchanges) == pytest.approx(2.0**-exchanges, rel=0.25)
