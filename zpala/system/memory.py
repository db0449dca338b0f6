"""Notices when memory runs low, so that a node saves a checkpoint before the system kills it."""

from __future__ import annotations

import logging
import os
import resource
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from zpala.system.allocation import allocated_bytes
from zpala.system.cgroups import group_folders

POLL_INTERVAL_S: Final = 1.0
STOP_SHARE: Final = 0.9  # fraction of the available memory that may be used without a limit in MB
# The most bytes to keep free. On a large machine, the last checkpoints need less than 10 %.
RESERVE_MAX: Final = 2 * 10**9
WARN_SHARE: Final = 0.8  # fraction of the limit above which the node warns
# For cgroup v2 and v1: the file with the limit, the file with the usage, and the entries of
# memory.stat that count the page cache, subgroups included.
GROUP_FILES: Final = (
    ("memory.max", "memory.current", ("inactive_file", "active_file")),
    (
        "memory.limit_in_bytes",
        "memory.usage_in_bytes",
        ("total_inactive_file", "total_active_file"),
    ),
)

_log = logging.getLogger(__name__)


def available_bytes(root: Path = Path("/")) -> int:
    """Returns the total RAM in bytes, used or not: the machine's, or a container's or job's.

    ``root`` is the root of the file system, which only tests change.
    """
    physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    limits = [limit for limit, _ in _cgroup_limits(root)]
    return min([physical, allocated_bytes() or physical, *limits])


def free_bytes(root: Path = Path("/")) -> int:
    """Returns how many more bytes of RAM this process can get, within its cgroup limits."""
    free = [limit - used for limit, used in _cgroup_limits(root)]
    with suppress(OSError, ValueError, KeyError):
        free.append(1024 * int(_numbers(root / "proc/meminfo")["MemAvailable:"]))
    return max(0, min(free, default=available_bytes(root)))


def _cgroup_limits(root: Path) -> Iterator[tuple[int, int]]:
    """Yields (limit, usage) in bytes for each cgroup that limits this process's memory.

    The page cache doesn't count as used. ``root`` is the root of the file system.
    """
    for folder in group_folders("memory", root):
        for limit_file, usage_file, cache_entries in GROUP_FILES:
            with suppress(OSError, ValueError):  # no such file, or no limit: "max"
                limit = int((folder / limit_file).read_text())
                used = 0
                cached = 0
                with suppress(OSError, ValueError):
                    used = int((folder / usage_file).read_text())
                    numbers = _numbers(folder / "memory.stat")
                    cached = sum(int(numbers.get(name, 0)) for name in cache_entries)
                yield limit, max(0, used - cached)


def _numbers(file: Path) -> dict[str, str]:
    """Parses a file of ``name value`` lines, such as /proc/meminfo, into a dict of strings."""
    return {
        words[0]: words[1]
        for words in map(str.split, file.read_text().splitlines())
        if len(words) > 1
    }


def used_bytes() -> int:
    """Returns this process's resident memory in bytes.

    Pages that are backed by files don't count, because the system can free them. Without /proc, the
    result is the peak of resident memory.
    """
    try:
        _, resident, shared, *_ = Path("/proc/self/statm").read_text().split()
    except OSError:
        unit = 1 if sys.platform == "darwin" else 1024
        return unit * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return (int(resident) - int(shared)) * resource.getpagesize()


class MemoryLimit:
    """Decides when a node has to stop for lack of memory.

    Args:
        limit_mb: The most memory that this process may use, in megabytes of 10^6 bytes, or "auto".
            With "auto", the node stops when the free memory falls below 10 % of ``available``,
            below 2 GB, and also below the node's own size. So the largest nodes stop first.
        available: The total RAM of the machine or container, in bytes.
    """

    def __init__(self, limit_mb: int | str, available: int) -> None:
        self._exceeded = False  # whether the limit has ever been exceeded
        self._limit = int(1e6 * limit_mb) if isinstance(limit_mb, int) else None
        self._reserve = min(round((1 - STOP_SHARE) * available), RESERVE_MAX)
        self._warned = False
        self._next_check_at = 0.0

    def exceeded(self, now: float) -> bool:
        """Returns whether memory has ever been too low, so that the node must stop.

        Measures at most every ``POLL_INTERVAL_S`` seconds.

        Args:
            now: The time in seconds of a monotonic clock.
        """
        if now >= self._next_check_at and not self._exceeded:
            self._next_check_at = now + POLL_INTERVAL_S
            self._measure()
        return self._exceeded

    def _measure(self) -> None:
        """Measures memory, and sets ``_exceeded`` if the node must stop.

        It logs a warning in that case, and also the first time that the limit is near.
        """
        used = used_bytes()
        text = f"this node's memory is {used / 1e6:.0f} MB; "
        if self._limit is not None:
            text += f"its limit is {self._limit / 1e6:.0f} MB (node.max_memory_mb)"
            self._exceeded = used > self._limit
            is_near = used > WARN_SHARE * self._limit
            stop_condition = "above the limit"
        else:
            free = free_bytes()
            required = min(self._reserve, used)
            text += (
                f"all processes leave {free / 1e6:.0f} MB free on this machine or in its control "
                "group"
            )
            self._exceeded = free < required
            is_near = free < 2 * required
            stop_condition = f"below {required / 1e6:.0f} MB"
        if self._exceeded or (is_near and not self._warned):
            self._warned = True
            outlook = (
                "" if self._exceeded else f": {stop_condition} it saves a checkpoint and stops"
            )
            _log.warning("%s%s", text, outlook)
