"""Notices when memory runs low, so that a node saves a checkpoint before the system kills it."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil

from zpala.system.cgroups import group_folders
from zpala.system.slurm_allocation import allocated_bytes

POLL_INTERVAL_S = 1.0
STOP_SHARE = 0.9  # fraction of the available memory that may be used if ``node.max_memory_mb`` is "auto"
# Upper bound on the bytes kept free. On a large machine, writing the final checkpoints needs less than 10 % of the RAM.
RESERVE_MAX = 2 * 10**9
WARN_SHARE = 0.8  # fraction of the limit above which the node warns
# For cgroup v2 and v1: the file with the limit, the file with the usage, and the prefix of the
# entries in memory.stat that include subgroups.
_GROUP_FILES = (("memory.max", "memory.current", ""), ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"))

_log = logging.getLogger(__name__)


def total_bytes(root: Path = Path("/")) -> int:
    """Returns the machine's total RAM, or the memory limit of the container or Slurm job if that is lower."""
    physical: int = psutil.virtual_memory().total
    limits = [limit for limit, _ in _cgroup_limits(root)]
    return min([physical, allocated_bytes() or physical, *limits])


def free_bytes(root: Path = Path("/")) -> int:
    """Returns how much more RAM this process can get, within its cgroup limits."""
    on_machine: int = psutil.virtual_memory().available
    in_groups = [limit - used for limit, used in _cgroup_limits(root)]
    return max(0, min([on_machine, *in_groups]))


def used_bytes() -> int:
    """Returns this process's resident memory, without file pages, which the system can free."""
    usage = psutil.Process().memory_info()
    return int(usage.rss - getattr(usage, "shared", 0))  # Only Linux counts them.


def _cgroup_limits(root: Path) -> Iterator[tuple[int, int]]:
    """Yields the limit and the usage, without the page cache, of each cgroup that has a limit."""
    for folder in group_folders("memory", root):
        for limit_file, usage_file, prefix in _GROUP_FILES:
            with suppress(OSError, ValueError):  # no such file, or no limit: "max"
                limit = int((folder / limit_file).read_text())
                used = 0
                with suppress(OSError, ValueError):
                    used = int((folder / usage_file).read_text())
                    for line in (folder / "memory.stat").read_text().splitlines():
                        name, _, count = line.partition(" ")
                        if name in (f"{prefix}inactive_file", f"{prefix}active_file"):
                            used -= int(count)
                yield limit, max(0, used)


class MemoryLimitCheck:
    """Decides when a node has to stop for lack of memory.

    ``limit_mb`` is in units of 10^6 bytes. With "auto", the node stops when the free memory falls
    below min(10 % of the ``available`` bytes, 2 GB, the node's resident memory). So the largest
    nodes stop first.
    """

    def __init__(self, limit_mb: int | str, available: int) -> None:
        self._exceeded = False
        self._limit = int(1e6 * limit_mb) if isinstance(limit_mb, int) else None
        self._reserve = min(round((1 - STOP_SHARE) * available), RESERVE_MAX)
        self._warned = False
        self._next_check_at = 0.0

    def exceeded(self, now: float) -> bool:
        """Returns whether the limit has ever been exceeded. Memory is measured at most once per ``POLL_INTERVAL_S``."""
        if now >= self._next_check_at and not self._exceeded:
            self._next_check_at = now + POLL_INTERVAL_S
            self._measure()
        return self._exceeded

    def _measure(self) -> None:
        """Sets ``_exceeded``, and warns when the limit is exceeded or is approached for the first time."""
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
            text += f"all processes leave {free / 1e6:.0f} MB free on this machine or in its control group"
            self._exceeded = free < required
            is_near = free < 2 * required
            stop_condition = f"below {required / 1e6:.0f} MB"
        if self._exceeded:
            _log.warning("%s", text)
        elif is_near and not self._warned:
            self._warned = True
            _log.warning("%s: %s it saves a checkpoint and stops", text, stop_condition)
