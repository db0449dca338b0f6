"""BufferPool: a buffer is free without a holder."""

import numpy as np
import pytest

from zpala.gossip.snapshots import BufferPool


def pool(count: int = 3) -> BufferPool:
    return BufferPool([np.zeros(16, np.float32) for _ in range(count)])


def test_hands_out_every_buffer_once() -> None:
    buffers = pool(3)
    assert {buffers.take() for _ in range(3)} == {0, 1, 2}
    assert buffers.free == 0


def test_a_buffer_with_two_holders_waits_for_both() -> None:
    buffers = pool(1)
    index = buffers.take()
    assert buffers.is_exclusive(index)
    buffers.share(index)
    assert not buffers.is_exclusive(index)
    buffers.release(index)
    assert buffers.is_exclusive(index)
    assert buffers.free == 0
    buffers.release(index)
    assert buffers.free == 1


def test_refuses_what_would_count_wrongly() -> None:
    buffers = pool(1)
    index = buffers.take()
    buffers.release(index)
    with pytest.raises(ValueError, match="twice"):
        buffers.release(index)
    with pytest.raises(ValueError, match="has no holder"):
        buffers.share(index)
