"""Applies the plausibility rule to the experience logs, so that no learner uses a faulty node's transitions.

The verdicts of ``gossip/plausibility.py`` take seconds, but one batch can spoil a critic or the running statistics. So
every learner measures the logs in its memory, and lets them vote with the same factors and the same majority. The
result depends only on the logs. Therefore it needs no saved state, and also holds for a late joiner, after a resume,
and on the faulty node itself.

A node that is outvoted gets a *limit*. Its transitions above that limit are *implausible*; the others are still used.
A large reward is implausible only if such rewards are typical of its node. The next rewards show whether they are, and
until then the transition is *undecided*.

In a tie, as between two nodes, a sudden jump is implausible for all learners. Without a jump, only the learners of the
other side set a limit.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from zpala.experience.files import CHUNK_BYTES
from zpala.experience.transition_records import (
    IMPORTED,
    OBSERVATION,
    OUTPUT,
    REWARD,
    SLOT,
    VERSION,
    Numbers,
    StepFormat,
    Steps,
)
from zpala.gossip.magnitudes import REWARDS_MIN
from zpala.gossip.messages import ExperienceLogId, Magnitudes
from zpala.gossip.plausibility import CONFIRMING_ENV_STEPS, FACTORS, OWN_REWARD_FACTOR, SENIORITY, Voter, find_evidence
from zpala.gossip.transition_store import TransitionStore

# Each column of ``StepFormat.sizes`` has the factor of this field of ``Magnitudes``.
_FIELDS = ("reward", "observation", "observation")
_FACTORS = np.array([getattr(FACTORS, name) for name in _FIELDS])
_DESCRIPTIONS = ("rewards", "observations", "actions or model outputs")

SAMPLES_MIN = 16  # A node needs this many transitions to vote, and this many rewards for a typical one.
# A median covers this many rewards per slot, because all environments may end an episode with a large reward at once.
REWARDS_PER_SLOT = 3
# A node has no vote on values that came this many rounds and env_steps after its last transition. It may have died.
ABSENT_ROUNDS = 4
ABSENT_ENV_STEPS = 4096
REVIEW_STEPS = 512  # Transitions of the usual size are measured in groups of up to this many.

Sizes = NDArray[np.float64]
Mask = NDArray[np.bool_]

_log = logging.getLogger(__name__)


class _Source(NamedTuple):
    """A node of this run, or of the earlier runs whose transitions were imported. These two groups vote separately."""

    rank: int
    is_imported: bool


@dataclass(slots=True)
class _Peak:
    """The largest value of one size that a node has shown."""

    value: float = 0.0
    before_jump: float = 0.0  # the largest value before its last sudden jump, or 0 without a jump
    version: int = IMPORTED  # the last policy version at which the node came near ``value``

    def add(self, sizes: Sizes, factor: float, version: int, warm_up: int = 0) -> None:
        """Adds consecutive measurements. A rise among the first ``warm_up`` is no jump."""
        largest = float(sizes.max())
        if largest > factor * self.value:
            running = np.maximum.accumulate(np.append(self.value, sizes))[warm_up:]
            jumps = np.flatnonzero(running[1:] > factor * running[:-1])
            if len(jumps):
                self.before_jump = float(running[jumps[-1]])
        self.value = max(self.value, largest)
        if largest * math.sqrt(factor) >= self.value:
            self.version = max(self.version, version)


@dataclass(slots=True)
class _NodeSizes:
    """The measurements of all logs of one node. The peak of its rewards is that of their medians."""

    peaks: list[_Peak] = field(default_factory=lambda: [_Peak() for _ in _FIELDS])
    largest_reward: float = 0.0
    steps: int = 0
    version: int = IMPORTED  # the policy version of its newest transition
    limits: Sizes = field(default_factory=lambda: np.full(len(_FIELDS), np.inf))

    def reference(self, column: int) -> float:
        """Returns the size with which this node votes. It never votes against a reward like one of its own."""
        value = self.peaks[column].value
        if column == REWARD:
            return (
                max(value, OWN_REWARD_FACTOR * self.largest_reward / FACTORS.reward) if value else self.largest_reward
            )
        return max(value, 1.0) if column == OUTPUT else value  # A new model's outputs are nearly 0.


@dataclass(slots=True)
class _LogTail:
    """The last non-zero rewards of one log, with their positions."""

    source: _Source
    slots: int = 1
    positions: Numbers = field(default_factory=lambda: np.empty(0, np.int64))
    rewards: Sizes = field(default_factory=lambda: np.empty(0))

    @property
    def window(self) -> int:
        return max(REWARDS_MIN, REWARDS_PER_SLOT * self.slots)

    def add(self, positions: Numbers, rewards: Sizes) -> Sizes:
        """Adds non-zero rewards, and returns the medians of overlapping windows that cover them, oldest first."""
        rewards = np.append(self.rewards, rewards)
        self.rewards = rewards[-self.window :]
        self.positions = np.append(self.positions, positions)[-self.window :]
        width = len(self.rewards)
        if not len(positions) or width < max(SAMPLES_MIN, REWARDS_PER_SLOT * self.slots):
            return np.empty(0)
        windows = sliding_window_view(rewards, width)[:: -(width // 4)][::-1]
        return np.sort(windows, axis=1)[:, width // 2]


class TransitionScreen:
    """Compares the nodes' transitions in ``store``, and says which of them the learner of the node ``rank`` may use.

    Attributes:
        name_of: Returns the name of a rank of this run, for the warning.
        undecided: The positions of the undecided transitions of each log that has some.
    """

    def __init__(self, step_format: StepFormat, store: TransitionStore, rank: int) -> None:
        self.name_of: Callable[[int], str] = lambda rank: f"rank {rank}"
        self.undecided: dict[ExperienceLogId, Numbers] = {}
        self._format = step_format
        self._store = store
        self._own = _Source(rank, is_imported=False)
        self._nodes: defaultdict[_Source, _NodeSizes] = defaultdict(_NodeSizes)
        self._tails: dict[ExperienceLogId, _LogTail] = {}
        self._measured: dict[ExperienceLogId, int] = {}
        self._measured_steps = 0
        self._unmeasured_steps = 0
        self._bounds = np.full(len(_FIELDS), np.inf)  # No node votes against sizes up to these.
        self._round_size = 0
        self._named: set[_Source] = set()

    def is_review_due(self, log: ExperienceLogId, steps: Steps) -> bool:
        """Counts the new ``steps`` of ``log``, and returns whether ``review`` must run before a learner uses them."""
        self._unmeasured_steps += len(steps)
        if self.undecided or log not in self._measured:
            return True
        if self._unmeasured_steps >= min(REVIEW_STEPS, self._measured_steps // 8):
            return True
        return not all(abs(array).max() <= self._bounds[column] for column, array in self._format.float_arrays(steps))

    def review(self, lengths: Mapping[ExperienceLogId, int], round_size: int) -> list[ExperienceLogId]:
        """Measures the logs up to ``lengths``, and votes. Returns the logs whose node has got or lost a limit."""
        self._round_size = round_size
        self._unmeasured_steps = 0
        for log, length in lengths.items():
            self._measure(log, length)
        for column, factor in enumerate(_FACTORS):
            references = [node.reference(column) for node in self._nodes.values()]
            self._bounds[column] = factor * min(filter(None, references), default=math.inf)
        changed = set()
        for source, node in self._nodes.items():
            limits = np.array([self._limit(source, column, peak) for column, peak in enumerate(node.peaks)])
            if (np.isinf(limits) != np.isinf(node.limits)).any():
                changed.add(source)
            node.limits = limits
        undecided = {log: self._find_undecided(log) for log in self._tails}
        self.undecided = {log: positions for log, positions in undecided.items() if len(positions)}
        return [log for log, tail in self._tails.items() if tail.source in changed]

    def objects_to(self, log: ExperienceLogId) -> bool:
        """Returns whether ``log`` may have implausible or undecided transitions."""
        tail = self._tails.get(log)
        return tail is not None and (log in self.undecided or bool(np.isfinite(self._nodes[tail.source].limits).any()))

    def judge(self, log: ExperienceLogId, positions: Numbers, steps: Steps) -> tuple[Mask, Mask]:
        """Returns the masks of the implausible and of the undecided ``steps``, which are at ``positions`` of ``log``.

        A node's first implausible transition causes a warning.
        """
        if not self.objects_to(log):
            return np.zeros(len(steps), np.bool_), np.zeros(len(steps), np.bool_)
        source = self._tails[log].source
        sizes = self._format.sizes(steps)
        exceeds = sizes > self._nodes[source].limits
        if exceeds.any() and source not in self._named:
            self._warn(source, int(exceeds.any(axis=0).argmax()))
        is_implausible = np.asarray(exceeds.any(axis=1))
        return is_implausible, np.isin(positions, self.undecided.get(log, ())) & ~is_implausible

    def _warn(self, source: _Source, column: int) -> None:
        self._named.add(source)
        node = self._nodes[source]
        _log.warning(
            "this node doesn't learn from the implausible steps of %s: their %s have the size %.3g, against at most "
            "%.3g elsewhere. Compare that node's code and environment with those of the others",
            f"rank {source.rank} of an earlier run" if source.is_imported else self.name_of(source.rank),
            _DESCRIPTIONS[column],
            node.peaks[column].value,
            node.limits[column] / _FACTORS[column],
        )

    def _measure(self, log: ExperienceLogId, length: int) -> None:
        while (measured := self._measured.setdefault(log, 0)) < length:
            chunk, _ = self._store.read(log, measured, CHUNK_BYTES)
            steps = np.frombuffer(chunk.data, self._format.dtype)[: max(0, length - chunk.first)]
            self._measured[log] = min(length, chunk.first + len(steps))
            if len(steps):
                self._add(log, chunk.first, steps)

    def _add(self, log: ExperienceLogId, first: int, steps: Steps) -> None:
        version = int(steps[VERSION][-1])
        if log not in self._tails:
            self._tails[log] = _LogTail(_Source(log.rank, is_imported=version == IMPORTED))
        tail = self._tails[log]
        node = self._nodes[tail.source]
        sizes = self._format.sizes(steps)
        sizes[~np.isfinite(sizes)] = 0.0  # Validation rejects these transitions.
        tail.slots = max(tail.slots, int(steps[SLOT].max()) + 1)
        rewarded = np.flatnonzero(sizes[:, REWARD])
        medians = tail.add(first + rewarded, sizes[rewarded, REWARD])
        if len(medians):
            node.peaks[REWARD].add(medians, _FACTORS[REWARD], version)
        for column in (OBSERVATION, OUTPUT):
            node.peaks[column].add(sizes[:, column], _FACTORS[column], version, max(0, SAMPLES_MIN - node.steps))
        node.largest_reward = max(node.largest_reward, float(sizes[:, REWARD].max()))
        node.steps += len(steps)
        node.version = max(node.version, version)
        self._measured_steps += len(steps)

    def _limit(self, source: _Source, column: int, peak: _Peak) -> float:
        """Returns the largest plausible size if the other nodes outvote the ``peak`` of ``source``, or infinity."""
        if peak.value <= self._bounds[column]:
            return math.inf
        accused = self._nodes[source]
        name = _FIELDS[column]
        # A critic's values are sums of rewards, and only this node may have reached the states with large ones.
        floor = accused.largest_reward if column == OUTPUT else 0.0
        version_min = peak.version - ABSENT_ROUNDS * self._round_size - ABSENT_ENV_STEPS
        steps_min = max(SAMPLES_MIN, min(CONFIRMING_ENV_STEPS, accused.steps // SENIORITY))
        voters = [
            Voter(other.rank, Magnitudes(**{name: max(floor, node.reference(column))}), node.steps)
            for other, node in self._nodes.items()
            if other != source and other.is_imported == source.is_imported
            if node.steps >= steps_min and node.version >= version_min
        ]
        values = Magnitudes(**{name: peak.value})
        for evidence in find_evidence(values, Magnitudes(**{name: peak.before_jump}), accused.steps, voters):
            if evidence.has_majority or evidence.is_sudden or source != self._own:
                return float(_FACTORS[column] * evidence.usual)
        return math.inf

    def _find_undecided(self, log: ExperienceLogId) -> Numbers:
        """Returns the positions of the large rewards at the end of ``log`` that may be the beginning of a fault."""
        tail = self._tails[log]
        node = self._nodes[tail.source]
        largest = float(tail.rewards.max(initial=0.0))
        if largest <= self._bounds[REWARD] or math.isfinite(node.limits[REWARD]):
            return tail.positions[:0]
        limit = self._limit(tail.source, REWARD, _Peak(largest, node.peaks[REWARD].value, node.version))
        is_large = tail.rewards > limit
        is_mostly_large_since = np.cumsum(np.where(is_large, 1, -1)[::-1])[::-1] >= 0
        is_recent = tail.positions >= self._measured[log] - max(CONFIRMING_ENV_STEPS, 2 * tail.window)
        return tail.positions[is_large & is_mostly_large_since & is_recent]
