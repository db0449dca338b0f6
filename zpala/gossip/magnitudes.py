"""Measures the ``Magnitudes`` of a node's model, which ``plausibility`` compares between nodes."""

import math
from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

from zpala.gossip.messages import MAGNITUDE_MAX, Magnitudes
from zpala.gossip.parameter_layout import ParameterLayout
from zpala.gossip.snapshots import Vector

SKETCH = 4093  # The length of a sketch. It is a prime, so that a matrix's columns are spread over the whole sketch.


def bounded(magnitude: float) -> float:
    """Returns ``magnitude``, or ``MAGNITUDE_MAX`` if it is larger or NaN."""
    return magnitude if magnitude < MAGNITUDE_MAX else MAGNITUDE_MAX


def largest(first: Magnitudes, second: Magnitudes) -> Magnitudes:
    return Magnitudes._make(map(max, first, second, strict=True))


class _Sketcher:
    """Sums the elements ``start`` to ``stop`` of vectors, with random signs, into at most ``SKETCH`` sums.

    The result is a count sketch (Charikar et al., 2002). It is linear, and has about the norm of the elements. Unlike
    a sample, it shows a single damaged element.
    """

    def __init__(self, start: int, stop: int) -> None:
        self._size = stop - start
        rows = self._size // SKETCH
        self._rows = slice(start, start + rows * SKETCH)
        self._rest = slice(self._rows.stop, stop)
        self._signs = np.random.default_rng(0).choice(np.array([-1.0, 1.0], np.float32), rows)

    def sketch(self, vector: Vector) -> NDArray[np.float64]:
        rest = vector[self._rest]
        if not len(self._signs):
            return rest.astype(np.float64)
        # Unlike a matrix product, einsum doesn't use the threads of BLAS.
        rows = vector[self._rows].reshape(-1, SKETCH)
        sums: NDArray[np.float64] = np.einsum("i,ij->j", self._signs, rows).astype(np.float64)
        sums[: len(rest)] += rest
        return sums

    def root_mean_square(self, sketch: NDArray[np.float64]) -> float:
        return bounded(math.sqrt(float(sketch.dot(sketch)) / max(1, self._size)))


class ModelMeter:
    """Measures every published snapshot. It runs in the proxy thread.

    The *step* is the change that the learner itself has made: the deltas of averaging are subtracted. So a node that
    drifts away slowly can't raise the steps of the others.
    """

    def __init__(self, schema: ParameterLayout) -> None:
        self._statistics = _Sketcher(0, schema.trainable_from if schema.compares_statistics else 0)
        self._parameters = _Sketcher(schema.trainable_from, schema.numel)
        # The sketch as it would be if the learner had only added deltas since the update number ``_updates``.
        self._without_learning: NDArray[np.float64] | None = None
        self._updates = 0
        self._sequence = 0  # the sequence number of the last delta that is accounted for

    def restart(self, vector: Vector, updates: int, sequence: int) -> None:
        """Measures steps from ``vector`` on, which has replaced the model and its deltas up to ``sequence``."""
        self._without_learning = self._parameters.sketch(vector)
        self._updates = updates
        self._sequence = sequence

    @np.errstate(over="ignore", invalid="ignore")
    def measure(self, snapshot: Vector, deltas: Iterable[tuple[int, Vector]], updates: int) -> Magnitudes:
        """Measures a ``snapshot`` after ``updates`` updates. ``deltas`` are those new in it, with sequence numbers."""
        sketch = self._parameters.sketch(snapshot)
        before = self._without_learning
        new_updates = updates - self._updates
        step = 0.0
        if before is not None:
            for sequence, delta in deltas:
                if sequence > self._sequence:
                    before += self._parameters.sketch(delta)
            step = self._parameters.root_mean_square(sketch - before) / max(1, new_updates)
        # Some learners also publish within an update. Measuring from its start makes all nodes' steps comparable.
        if before is None or new_updates > 0:
            self._without_learning = sketch
            self._updates = updates
        return Magnitudes(
            step=step,
            parameters=self._parameters.root_mean_square(sketch),
            statistics=self._statistics.root_mean_square(self._statistics.sketch(snapshot)),
        )
