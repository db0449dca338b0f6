"""Measures the ``Magnitudes`` of a node's model and experience, which ``plausibility`` compares between nodes."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from zpala.gossip.messages import MAGNITUDE_MAX, Magnitudes
from zpala.gossip.parameter_layout import ParameterLayout
from zpala.gossip.snapshots import Vector

SAMPLE = 4096  # The largest number of parameters, or of running statistics, that are measured.
REWARDS_KEPT = 512  # The typical reward is the median of this many non-zero rewards.
REWARDS_MIN = 64  # It is computed anew after this many.


def bounded(magnitude: float) -> float:
    """Returns ``magnitude``, or ``MAGNITUDE_MAX`` if it is larger or NaN."""
    return magnitude if magnitude < MAGNITUDE_MAX else MAGNITUDE_MAX


def largest(first: Magnitudes, second: Magnitudes) -> Magnitudes:
    return Magnitudes._make(map(max, first, second))


def _spread(start: int, stop: int) -> slice:
    # Matrix rows have even lengths, so an even stride would miss columns.
    return slice(start, stop, math.ceil((stop - start) / SAMPLE) | 1)


def _root_mean_square(sample: NDArray[np.float64]) -> float:
    return bounded(math.sqrt(float(sample.dot(sample)) / max(1, len(sample))))


class ModelMeter:
    """Measures a sample of every published snapshot. It runs in the proxy thread.

    The *step* is the change that the learner itself has made: the deltas of averaging are subtracted. So a node that
    drifts away slowly can't raise the steps of the others.
    """

    def __init__(self, schema: ParameterLayout) -> None:
        self._statistics = _spread(0, schema.trainable_from)
        self._parameters = _spread(schema.trainable_from, schema.numel)
        # The sample as it would be if the learner had only added deltas since the update number ``_updates``.
        self._without_learning: NDArray[np.float64] | None = None
        self._updates = 0
        self._sequence = 0  # the sequence number of the last delta that is accounted for

    def sizes(self, vector: Vector) -> Magnitudes:
        """Returns the magnitudes that need no earlier snapshot."""
        with np.errstate(invalid="ignore"):
            parameters = _root_mean_square(vector[self._parameters].astype(np.float64))
            statistics = _root_mean_square(vector[self._statistics].astype(np.float64))
        return Magnitudes(parameters=parameters, statistics=statistics)

    def restart(self, vector: Vector, updates: int, sequence: int) -> None:
        """Measures steps from ``vector`` on, which has replaced the model and its deltas up to ``sequence``."""
        self._without_learning = vector[self._parameters].astype(np.float64)
        self._updates = updates
        self._sequence = sequence

    def measure(self, snapshot: Vector, deltas: Iterable[tuple[int, Vector]], updates: int) -> Magnitudes:
        """Measures a ``snapshot`` after ``updates`` updates. ``deltas`` are those new in it, with sequence numbers."""
        sizes = self.sizes(snapshot)
        before = self._without_learning
        if before is None:
            self.restart(snapshot, updates, self._sequence)
            return sizes
        for sequence, delta in deltas:
            if sequence > self._sequence:
                before += delta[self._parameters]
        with np.errstate(invalid="ignore"):
            change = _root_mean_square(snapshot[self._parameters] - before)
        new_updates = updates - self._updates
        # Some learners also publish within an update. Measuring from its start makes all nodes' steps comparable.
        if new_updates > 0:
            self.restart(snapshot, updates, self._sequence)
        return sizes._replace(step=change / max(1, new_updates))


class ExperienceMeter:
    """Measures the transitions of this node's own environments. It runs in the learner thread.

    The typical reward is a median, so a rare large reward doesn't raise it.
    """

    def __init__(self) -> None:
        self.is_enabled = False  # A node that is alone has no peer to compare with, and saves the time.
        self._rewards: deque[float] = deque(maxlen=REWARDS_KEPT)
        self._new_rewards = 0
        self._observation = 0.0

    def add(self, rewards: NDArray[Any], observations: NDArray[Any]) -> None:
        if not self.is_enabled:
            return
        sizes = np.abs(rewards[rewards != 0.0][-REWARDS_KEPT:]).tolist()
        self._rewards.extend(sizes)
        self._new_rewards += len(sizes)
        if observations.dtype.kind == "f":  # Pixels are bounded.
            size = max(float(observations.max(initial=0.0)), -float(observations.min(initial=0.0)))
            self._observation = max(self._observation, bounded(size))

    def take(self) -> Magnitudes:
        """Returns the magnitudes since the last call. The reward is 0 until there are enough new rewards."""
        reward = 0.0
        if self._new_rewards >= REWARDS_MIN:
            self._new_rewards = 0
            reward = bounded(sorted(self._rewards)[len(self._rewards) // 2])
        magnitudes = Magnitudes(reward=reward, observation=self._observation)
        self._observation = 0.0
        return magnitudes

    def forget(self) -> None:
        """Drops the transitions so far, so that they don't count against this node twice."""
        self._rewards.clear()
        self._new_rewards = 0
        self._observation = 0.0
