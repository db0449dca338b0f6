"""Snapshots of the parameters: their buffers, freezing them, and the arithmetic of averaging.

* ``BufferPool`` counts the references to each buffer.
* ``ShadowParameters`` (the *shadow*) has the parameters that the learner will have after all queued deltas: the
  last published snapshot plus the deltas that it doesn't contain yet. Exchanges freeze the shadow. If they froze
  the last snapshot, several exchanges would correct the same difference. Freezing is copy-on-write: the exchange
  takes a reference to the buffer, which is then read-only.

This module runs in the proxy thread. It must not start the thread pools of BLAS or OpenMP, which
would take cores from the learner. OpenBLAS uses its pool for dot products of more than 10,000
elements, so these are computed in shorter rows. Vectors are processed in blocks that stay in the
cache.
"""

import math
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import xxhash

from zpala.gossip.parameter_layout import ParameterLayout
from zpala.gossip.settings import MIXING_WEIGHT

Vector = npt.NDArray[np.float32]

MAX_QUEUED = 2  # No exchange starts while the learner has this many deltas left to apply.
# The length of one dot product. From 10,000 elements on, OpenBLAS may use its thread pool.
ROW_ELEMENTS = 8192
BLOCK_ELEMENTS = 16 * ROW_ELEMENTS  # A block has 512 KiB, half of a usual L2 cache.


class BufferPool:
    """A fixed set of reusable, reference-counted float32 arrays for copies of the parameters.

    A buffer without references is free. A buffer with several references is read-only.
    """

    def __init__(self, buffers: Sequence[Vector]) -> None:
        self.buffers = tuple(buffers)
        self._holders = [0] * len(buffers)
        # This is a stack, so that the buffer that is still in the cache is reused first.
        self._free = list(range(len(buffers) - 1, -1, -1))

    def __getitem__(self, index: int) -> Vector:
        return self.buffers[index]

    @property
    def free(self) -> int:
        return len(self._free)

    def take(self) -> int:
        """Reserves a free buffer, and returns its index. The caller must know that one is free."""
        index = self._free.pop()
        self._holders[index] = 1
        return index

    def share(self, index: int) -> None:
        """Adds a reference to a buffer that is in use. Each one needs its own ``release``."""
        if not self._holders[index]:
            raise ValueError(f"buffer {index} is shared but has no holder")
        self._holders[index] += 1

    def release(self, index: int) -> None:
        if not self._holders[index]:
            raise ValueError(f"buffer {index} is released twice")
        self._holders[index] -= 1
        if not self._holders[index]:
            self._free.append(index)

    def is_exclusive(self, index: int) -> bool:
        return self._holders[index] == 1


class ShadowParameters:
    """The parameters that the learner will have after adding all queued averaging deltas to its last snapshot.

    While a parameter exchange or an outgoing message also references these parameters' buffer, the ``BufferPool`` must
    keep one buffer free. It is needed for a copy-on-write, or for the learner's next snapshot. So callers of ``freeze``
    first check ``moves``, which says whether ``freeze`` would take a buffer.
    """

    def __init__(self, pool: BufferPool) -> None:
        self.version = 0
        self.ready = False  # whether the shadow reflects the learner's current model
        self.revision = 0  # This number changes whenever the content may have changed.
        self.sequence = 0  # the sequence number of the newest delta
        self._pool = pool
        self._buffer = -1
        # The buffers of the deltas that the last published snapshot doesn't contain.
        self._deltas: deque[int] = deque()
        # The number of these deltas that the shadow's buffer doesn't contain yet.
        self._missing = 0

    @property
    def queued(self) -> int:
        return len(self._deltas)

    @property
    def full(self) -> bool:
        return self.queued >= MAX_QUEUED

    @property
    def moves(self) -> bool:
        """Whether ``freeze`` needs a free buffer for a copy-on-write, to add averaging deltas to shared parameters."""
        return self.ready and self._missing > 0 and not self._pool.is_exclusive(self._buffer)

    def queued_through(self, sequence: int) -> list[tuple[int, Vector]]:
        """Returns the queued deltas up to the number ``sequence``, each with its number."""
        numbered = enumerate(self._deltas, start=self.sequence - self.queued + 1)
        return [(number, self._pool[buffer]) for number, buffer in numbered if number <= sequence]

    def publish(self, buffer: int, version: int, applied_through: int) -> None:
        """Takes ownership of the learner's new parameter snapshot, and frees the averaging deltas that it contains.

        ``applied_through`` is the sequence number of the last such delta.
        """
        if applied_through > self.sequence:
            raise ValueError(f"the learner says it applied delta {applied_through}, but only {self.sequence} exist")
        while len(self._deltas) > self.sequence - applied_through:
            self._pool.release(self._deltas.popleft())
        if self._buffer >= 0:
            self._pool.release(self._buffer)
        self._buffer = buffer
        self._missing = len(self._deltas)
        self.version = version
        self.ready = True
        self.revision += 1

    def queue(self, buffer: int) -> int:
        """Queues the averaging delta in ``buffer``, takes ownership of that buffer, and returns a sequence number."""
        self.sequence += 1
        self._deltas.append(buffer)
        self._missing += 1
        self.revision += 1
        return self.sequence

    def freeze(self) -> int:
        """Adds the pending averaging deltas to these parameters, and returns the index of the result's buffer.

        That buffer is read-only until the caller releases it.
        """
        while self._missing:
            before = self._buffer
            if not self._pool.is_exclusive(before):
                self._buffer = self._pool.take()
                self._pool.release(before)
            np.add(self._pool[before], self._pool[self._deltas[-self._missing]], out=self._pool[self._buffer])
            self._missing -= 1
        self._pool.share(self._buffer)
        return self._buffer


# ---- the arithmetic of one exchange --------------------------------------------------------------


class SquaredNorms(NamedTuple):
    """The squared norms of a peer's parameters, and of their difference from this node's.

    They are inf or nan if an element is not finite.
    """

    norm: float  # ||peer||^2
    distance: float  # ||peer - own||^2


def delta_into(peer: Vector, own: Vector, out: Vector, digest: xxhash.xxh3_64 | None = None) -> SquaredNorms:
    """Writes ``MIXING_WEIGHT`` * (peer - own) to ``out``, and hashes ``peer``, in one pass.

    The peer computes exactly the negative of this result, because rounding is symmetric in sign. So averaging
    preserves the sum of all nodes' parameters.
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
    return SquaredNorms(norm, distance)


def checksum(buffer: Vector | bytes) -> int:
    """Returns the xxh3_64 digest, which detects corruption, but not tampering."""
    return xxhash.xxh3_64_intdigest(buffer if isinstance(buffer, bytes) else buffer.data)


def square_norm(buffer: Vector, digest: xxhash.xxh3_64 | None = None) -> float:
    """Returns the squared Euclidean norm, and hashes the vector in the same pass.

    The result is inf or nan exactly when an element is not finite, or the squares overflow float32
    (|x| about 1e19). Rows are summed in float32, and their sums in float64. Two machines may differ
    in the last digits, so never compare results for equality.
    """
    norm = 0.0
    with np.errstate(over="ignore", invalid="ignore"):
        for start in range(0, len(buffer), BLOCK_ELEMENTS):
            block = buffer[start : start + BLOCK_ELEMENTS]
            if digest is not None:
                digest.update(block.data)
            norm += _block_square_norm(block)
    return norm


def relative_distance(own_square_norm: float, peer_square_norm: float, square_distance: float) -> float:
    """Returns ||peer - own|| / max(||own||, ||peer||), given the squares of these norms.

    The result is at most 2. It is 0.0 for two zero vectors, and inf if an argument is not finite.
    """
    if not all(map(math.isfinite, (own_square_norm, peer_square_norm, square_distance))):
        return math.inf
    largest = max(own_square_norm, peer_square_norm)
    return math.sqrt(square_distance / largest) if largest > 0.0 else 0.0


def _block_square_norm(block: Vector) -> float:
    """Returns the squared Euclidean norm, computed in rows too short for BLAS to use threads."""
    if len(block) < ROW_ELEMENTS:
        return float(np.vecdot(block, block))
    rows_end = len(block) - len(block) % ROW_ELEMENTS
    rows = block[:rows_end].reshape(-1, ROW_ELEMENTS)
    rest = block[rows_end:]
    return float(np.vecdot(rows, rows).sum(dtype=np.float64)) + float(np.vecdot(rest, rest))


class Snapshot(NamedTuple):
    """A read-only reference to this node's parameters, for one exchange. Its owner must release the ``buffer``."""

    buffer: int
    version: int
    checksum: int
    square_norm: float  # Running statistics don't count for the norm.
    finite: bool  # whether the norm and all running statistics are finite


class SnapshotComparator:
    """Takes read-only snapshots of this node's parameters, and computes the averaging delta to a peer's snapshot."""

    def __init__(self, schema: ParameterLayout, pool: BufferPool, shadow: ShadowParameters) -> None:
        self._nbytes = schema.nbytes
        self._trainable_from = schema.trainable_from
        self._pool = pool
        self._shadow = shadow
        # The last frozen revision of the shadow and its snapshot. The shadow is often frozen again
        # unchanged, and then its checksum and norm are reused.
        self._last: tuple[int, Snapshot] | None = None

    def freeze(self) -> Snapshot:
        buffer = self._shadow.freeze()
        if self._last is None or self._last[0] != self._shadow.revision:
            vector = self._pool[buffer]
            statistics = vector[: self._trainable_from]
            digest = xxhash.xxh3_64()
            digest.update(statistics.data)
            norm = square_norm(vector[self._trainable_from :], digest)
            # The statistics are checked by element, because the squares of large ones may overflow.
            finite = math.isfinite(norm) and bool(np.isfinite(statistics).all())
            snapshot = Snapshot(buffer, self._shadow.version, digest.intdigest(), norm, finite)
            self._last = (self._shadow.revision, snapshot)
        return self._last[1]._replace(buffer=buffer)

    def compare(self, own: Snapshot, payload: memoryview | None, checksum: int, out: int) -> tuple[float, str | None]:
        """Validates the peer's parameters in ``payload``, and writes the averaging delta to the buffer ``out``.

        Returns the relative distance between the two parameter vectors, and the reason to reject the peer's, or None.
        """
        if payload is None or payload.nbytes != self._nbytes:
            return math.inf, "size"
        mine = self._pool[own.buffer]
        delta = self._pool[out]
        peer = np.frombuffer(payload, dtype=np.float32)
        split = self._trainable_from  # The running statistics come before the parameters.
        digest = xxhash.xxh3_64()
        delta_into(peer[:split], mine[:split], delta[:split], digest)
        squares = delta_into(peer[split:], mine[split:], delta[split:], digest)
        if digest.intdigest() != checksum:
            return math.inf, "checksum"
        distance = relative_distance(own.square_norm, squares.norm, squares.distance)
        is_finite = math.isfinite(distance) and np.isfinite(peer[:split]).all()
        return distance, None if is_finite else "nonfinite"
