"""Snapshots of the parameters: their buffers, the one that is frozen for an exchange, and the arithmetic of averaging.

* ``BufferPool`` counts the holders of each buffer.
* ``Shadow`` has the parameters that the learner will have after all queued deltas: the last published snapshot plus the deltas that it
  doesn't contain yet. Only the shadow is frozen for an exchange; with the last snapshot alone, several exchanges would use the same
  difference. Freezing copies nothing: the exchange becomes a holder of the buffer, which is then read-only.

All of it runs in the proxy thread. It must not start the thread pools of BLAS or OpenMP, which would take cores from the learner. OpenBLAS
uses its pool for dot products of more than 10,000 elements, so these are computed in shorter rows. Vectors are processed in blocks that
stay in the cache.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import xxhash

from zpala.gossip.schema import Schema
from zpala.gossip.settings import MIXING_WEIGHT

Vector = npt.NDArray[np.float32]

MAX_QUEUED = 2  # deltas that the learner has not applied; with as many, no new exchange starts
# relative; above it, two models have so little in common that their average is worse than both
MAX_DISTANCE = 1.0
MAX_NORM_RATIO = 10.0  # between the norms of two models; above it, one of them is broken
ROW_ELEMENTS = 8192  # one dot product; below the 10,000 from which OpenBLAS may use its pool
BLOCK_ELEMENTS = 16 * ROW_ELEMENTS  # 512 KiB, half of a usual L2 cache


class BufferPool:
    """``buffers``: arrays f32[numel], all of one length.

    A buffer without a holder is free. Holders are exchanges, queued deltas, the shadow, the learner, and the proxy until it has sent the
    buffer. A buffer with several holders is read-only.
    """

    def __init__(self, buffers: Sequence[Vector]) -> None:
        if (
            len({(buffer.shape, buffer.dtype.str) for buffer in buffers}) != 1
            or buffers[0].dtype != np.float32
            or buffers[0].ndim != 1
        ):
            raise ValueError("the pool needs float32 vectors of one length")
        self.buffers = tuple(buffers)
        self._holders = [0] * len(buffers)
        # a stack: the buffer that is still in the cache goes out first
        self._free = list(range(len(buffers) - 1, -1, -1))

    def __getitem__(self, index: int) -> Vector:
        return self.buffers[index]

    @property
    def free(self) -> int:
        """Number of free buffers."""
        return len(self._free)

    def take(self) -> int | None:
        """Holds a free buffer and returns its index; None if there is none."""
        if not self._free:
            return None
        index = self._free.pop()
        self._holders[index] = 1
        return index

    def share(self, index: int) -> None:
        """Adds a holder to a held buffer."""
        if not self._holders[index]:
            raise ValueError(f"buffer {index} is shared but has no holder")
        self._holders[index] += 1

    def release(self, index: int) -> None:
        """Removes a holder; the buffer becomes free after the last one."""
        if not self._holders[index]:
            raise ValueError(f"buffer {index} is released twice")
        self._holders[index] -= 1
        if not self._holders[index]:
            self._free.append(index)

    def is_exclusive(self, index: int) -> bool:
        """Whether its only holder may write it."""
        return self._holders[index] == 1


class Shadow:
    """Holds one buffer of ``pool``, from the first snapshot on, and those of the deltas.

    While its buffer has other holders, one more must stay free: the shadow moves to it, or the learner gets it for the next snapshot. So
    callers of ``freeze`` check ``moves``.
    """

    def __init__(self, pool: BufferPool) -> None:
        self.version = 0
        # False until the first snapshot, and after ``retire``: nothing to freeze
        self.ready = False
        self.revision = 0  # changes whenever the shadow's content may have changed
        self.sequence = 0  # number of the newest delta, 0 before the first
        self._pool = pool
        self._buffer = -1
        # buffers of the newest, which the last published snapshot does not contain
        self._deltas: deque[int] = deque()
        self._missing = 0  # number of them that the shadow's buffer does not contain yet

    @property
    def queued(self) -> int:
        """Deltas that the last published snapshot does not contain."""
        return len(self._deltas)

    @property
    def full(self) -> bool:
        return len(self._deltas) >= MAX_QUEUED

    @property
    def moves(self) -> bool:
        """Whether ``freeze`` would take a free buffer."""
        return self.ready and self._missing > 0 and not self._pool.is_exclusive(self._buffer)

    def publish(self, buffer: int, version: int, applied_through: int) -> None:
        """Replaces the last snapshot by the one in pool buffer ``buffer``, which passes from the caller to the shadow.

        It contains the deltas up to ``applied_through``; their buffers are released. Raises ValueError if there are no such deltas.
        """
        if applied_through > self.sequence:
            raise ValueError(
                f"the learner says it applied delta {applied_through}, but only {self.sequence} exist"
            )
        while len(self._deltas) > self.sequence - applied_through:
            self._pool.release(self._deltas.popleft())
        if self._buffer >= 0:
            self._pool.release(self._buffer)
        self._buffer = buffer
        self._missing = len(self._deltas)
        self.version = version
        self.ready = True
        self.revision += 1

    def retire(self) -> None:
        """The learner has replaced its parameters: ``ready`` is False until it has published the new ones."""
        self.ready = False

    def queue(self, buffer: int) -> int:
        """Adds the delta in pool buffer ``buffer``, which passes from the caller to the shadow; returns its sequence number."""
        self.sequence += 1
        self._deltas.append(buffer)
        self._missing += 1
        self.revision += 1
        return self.sequence

    def freeze(self) -> int:
        """The index of the buffer with the present shadow. The caller becomes a holder, so the buffer is read-only until it is released."""
        while self._missing:
            before = self._buffer
            if not self._pool.is_exclusive(before):
                moved = self._pool.take()
                if moved is None:
                    raise ValueError("the shadow has no free buffer to move to")
                self._buffer = moved
                self._pool.release(before)
            np.add(
                self._pool[before],
                self._pool[self._deltas[-self._missing]],
                out=self._pool[self._buffer],
            )
            self._missing -= 1
        self._pool.share(self._buffer)
        return self._buffer


# ---- the arithmetic of one exchange ------------------------------------------------------------------------------------------------------


class Squares(NamedTuple):
    """>= 0; inf or nan when something is not finite."""

    norm: float  # peer.peer
    distance: float  # (peer - own).(peer - own)


def delta_into(
    peer: Vector, own: Vector, out: Vector, digest: xxhash.xxh3_64 | None = None
) -> Squares:
    """out = ``MIXING_WEIGHT`` * (peer - own), and the squares for ``refusal``, in one pass; ``out`` may be ``peer`` or ``own`` itself.

    The peer's delta is exactly the negative of this one, because rounding is symmetric in sign. So an exchange adds zero to the sum over
    all nodes.

    Args:
        peer, own, out: f32[numel], contiguous.
        digest: is updated with the bytes of ``peer``.
    """
    factor = np.float32(MIXING_WEIGHT)
    norm = distance = 0.0
    with np.errstate(over="ignore", invalid="ignore"):
        for start in range(0, len(own), BLOCK_ELEMENTS):
            stop = start + BLOCK_ELEMENTS
            block = peer[start:stop]
            if digest is not None:
                digest.update(block.data)
            norm += _block_square_norm(block)
            block = np.subtract(block, own[start:stop], out=out[start:stop])
            distance += _block_square_norm(block)
            np.multiply(block, factor, out=block)
    return Squares(norm, distance)


def checksum(buffer: Vector) -> int:
    """xxh3_64 of the bytes, an int in [0, 2^64). Detects damage, not malice. Source: github.com/Cyan4973/xxHash."""
    return xxhash.xxh3_64_intdigest(buffer.data)


def square_norm(buffer: Vector, digest: xxhash.xxh3_64 | None = None) -> float:
    """buffer.buffer, >= 0. inf or nan exactly when an element is not finite or the squares overflow float32 (|x| about 1e19).

    Rows are summed in float32, the rows' sums in float64. Two machines may differ in the last digits: never compare for equality.

    Args:
        digest: is updated with the bytes, in the same pass.
    """
    norm = 0.0
    with np.errstate(over="ignore", invalid="ignore"):
        for start in range(0, len(buffer), BLOCK_ELEMENTS):
            block = buffer[start : start + BLOCK_ELEMENTS]
            if digest is not None:
                digest.update(block.data)
            norm += _block_square_norm(block)
    return norm


def relative_distance(
    own_square_norm: float, peer_square_norm: float, square_distance: float
) -> float:
    """||peer - own|| / max(||own||, ||peer||), from the squares: 0.0 for two zero vectors, inf when anything is not finite.

    At most 2. Both nodes of an exchange compute it from the same two snapshots.
    """
    if not all(map(math.isfinite, (own_square_norm, peer_square_norm, square_distance))):
        return math.inf
    largest = max(own_square_norm, peer_square_norm)
    return math.sqrt(square_distance / largest) if largest > 0.0 else 0.0


def refusal(own_square_norm: float, peer_square_norm: float, distance: float) -> str | None:
    """Why a peer's snapshot is rejected: "nonfinite", "norm" or "diverged"; None: it is accepted. ``distance``: relative."""
    if not math.isfinite(distance):
        return "nonfinite"
    if max(own_square_norm, peer_square_norm) > MAX_NORM_RATIO**2 * min(
        own_square_norm, peer_square_norm
    ):
        return "norm"
    return "diverged" if distance > MAX_DISTANCE else None


def _block_square_norm(block: Vector) -> float:
    if len(block) < ROW_ELEMENTS:
        return float(np.vecdot(block, block))
    whole = len(block) - len(block) % ROW_ELEMENTS
    rows = block[:whole].reshape(-1, ROW_ELEMENTS)
    rest = block[whole:]
    return float(np.vecdot(rows, rows).sum(dtype=np.float64)) + float(np.vecdot(rest, rest))


class Snapshot(NamedTuple):
    """A frozen copy of this node's parameters. ``buffer``: of the pool, to be released; ``checksum``: xxh3_64 of its bytes."""

    buffer: int
    version: int
    checksum: int
    square_norm: float  # of the parameters, without running statistics
    finite: bool


class Snapshots:
    """Freezes this node's parameters and compares them with those of peers. ``schema``: of both."""

    def __init__(self, schema: Schema, pool: BufferPool, shadow: Shadow) -> None:
        self._nbytes, self._learnt_from = schema.nbytes, schema.learnt_from
        self._pool = pool
        self._shadow = shadow
        # of a shadow revision: it is often frozen again unchanged
        self._last: tuple[int, Snapshot] | None = None

    def freeze(self) -> Snapshot:
        """The shadow at this moment. The caller must release its buffer."""
        buffer = self._shadow.freeze()
        if self._last is None or self._last[0] != self._shadow.revision:
            vector, k, digest = self._pool[buffer], self._learnt_from, xxhash.xxh3_64()
            digest.update(vector[:k].data)
            norm = square_norm(vector[k:], digest)
            # squares of large statistics may be infinite
            finite = math.isfinite(norm) and bool(np.isfinite(vector[:k]).all())
            self._last = (
                self._shadow.revision,
                Snapshot(buffer, self._shadow.version, digest.intdigest(), norm, finite),
            )
        return self._last[1]._replace(buffer=buffer)

    def compare(
        self, own: Snapshot, payload: memoryview | None, checksum: int, out: int
    ) -> tuple[float, str | None]:
        """Writes w (peer - own) to pool buffer ``out``.

        Returns: the relative distance, and None or the reason why the peer's copy in ``payload`` can't be used.
        """
        if payload is None or payload.nbytes != self._nbytes:
            return math.inf, "size"
        mine, delta = self._pool[own.buffer], self._pool[out]
        peer, k, digest = (
            np.frombuffer(payload, dtype=np.float32),
            self._learnt_from,
            xxhash.xxh3_64(),
        )
        delta_into(peer[:k], mine[:k], delta[:k], digest)
        parameters = delta_into(peer[k:], mine[k:], delta[k:], digest)
        if digest.intdigest() != checksum:
            return math.inf, "checksum"
        distance = relative_distance(own.square_norm, parameters.norm, parameters.distance)
        if not np.isfinite(peer[:k]).all():
            return distance, "nonfinite"
        return distance, refusal(own.square_norm, parameters.norm, distance)
