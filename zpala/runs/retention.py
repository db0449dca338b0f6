"""Decides which checkpoints of a node are kept, as a pure function of their numbers."""

from collections.abc import Sequence

NEWEST = 3  # This many of the newest checkpoints always stay, in case the last ones are damaged.
DEFAULT_LIMIT = 20


def retained(numbers: Sequence[int], limit: int) -> list[int]:
    """Returns at most ``limit`` of the ascending checkpoint ``numbers``, so that the gaps grow with age.

    It repeatedly drops the checkpoint that leaves the smallest gap relative to that gap's age. The oldest
    checkpoint stays unless the limit has room only for the ``NEWEST``. Age is counted in checkpoints, so
    no clock matters, and all nodes of a run tend to keep the same numbers.
    """
    kept = list(numbers)
    if limit <= NEWEST:
        return kept[-NEWEST:]

    def relative_gap(index: int) -> float:
        older, newer = kept[index - 1], kept[index + 1]
        return (newer - older) / (kept[-1] - newer)

    while len(kept) > limit:
        del kept[min(range(1, len(kept) - NEWEST), key=relative_gap)]
    return kept
