"""Notices when memory runs low, so that a node frees some or saves a checkpoint before the system kills it."""

import logging
import os
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from zpala.system.cgroups import group_folders
from zpala.system.child_process import ChildProcess, MemoryRole, open_children
from zpala.system.process_memory import bytes_by_owner
from zpala.system.slurm_allocation import allocated_bytes

POLL_INTERVAL_S = 1.0
STOP_SHARE = 0.9  # fraction of the available memory that may be used if ``node.max_memory_mb`` is "auto"
# Upper bound on the bytes kept free. On a large machine, writing the final checkpoints needs less than 10 % of the RAM.
RESERVE_MAX = 2 * 10**9
WARN_SHARE = 0.8  # fraction of the limit above which the node warns
MEASURING_SHARE = 0.01  # the largest fraction of the time that measuring may take while the limit is kept
RELEASE_S = 3.0  # time for the system to take back the memory of a killed worker
_MENTIONED_SHARE = 0.1  # Messages name the node's other processes if they have this fraction of its memory.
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
    return int(usage.rss - usage.shared)


def _cgroup_limits(root: Path) -> Iterator[tuple[int, int]]:
    """Yields the limit and the usage, without the caches that the kernel can free, of each cgroup that has a limit."""
    for folder in group_folders("memory", root):
        for limit_file, usage_file, prefix in _GROUP_FILES:
            with suppress(OSError, ValueError):  # no such file, or no limit: "max"
                limit = int((folder / limit_file).read_text())
                used = 0
                with suppress(OSError, ValueError):
                    used = int((folder / usage_file).read_text())
                    for line in (folder / "memory.stat").read_text().splitlines():
                        name, _, count = line.partition(" ")
                        if name in (f"{prefix}inactive_file", f"{prefix}active_file", "slab_reclaimable"):
                            used -= int(count)
                    # Version 1 counts only all kernel memory. Its unreclaimable part, such as page tables, is small.
                    used -= int((folder / "memory.kmem.usage_in_bytes").read_text())
                yield limit, max(0, used)


class _Usage(NamedTuple):
    """One measurement of a node's memory, in bytes."""

    total: int
    main: int  # the node's own process
    workers: dict[ChildProcess, int]  # each replaceable worker, with its solvers


def _measure_usage() -> _Usage:
    roles = {child: child.memory_role for child in open_children()}
    sizes = bytes_by_owner(roles)
    ignored = sum(sizes[child.pid] for child, role in roles.items() if role is MemoryRole.IGNORED or child.kill_reason)
    workers = {
        child: sizes[child.pid]
        for child, role in roles.items()
        if role is MemoryRole.REPLACEABLE and not child.kill_reason
    }
    return _Usage(sizes.total() - ignored, sizes[os.getpid()], workers)


class MemoryLimitCheck:
    """Keeps a node and all its processes within a memory limit, by replacing workers or by stopping the node.

    ``limit_mb`` is in units of 10^6 bytes. With "auto", the limit is reached when the free memory falls below
    min(10 % of the ``available`` bytes, 2 GB, the node's memory). So the largest nodes stop first. ``nodes_here`` is
    the number of nodes that share the free memory.

    A worker is killed only if the node would otherwise stop, so growth within the limit has no effect.
    """

    def __init__(self, limit_mb: int | str, available: int, nodes_here: int = 1) -> None:
        self._exceeded = False
        self._limit = int(1e6 * limit_mb) if isinstance(limit_mb, int) else None
        self._reserve = min(round((1 - STOP_SHARE) * available), RESERVE_MAX)
        self._waits_for_neighbours = self._limit is None and nodes_here > 1
        self._warned = False
        self._usage = _Usage(0, 0, {})
        self._first_sizes: dict[ChildProcess, int] = {}  # each worker's memory soon after its first step
        self._next_check_at = 0.0
        self._next_measurement_at = 0.0
        self._tolerated_until = 0.0

    def exceeded(self, now: float) -> bool:
        """Returns whether the node has to stop. Once per ``POLL_INTERVAL_S``, it checks and may kill workers."""
        if now >= self._next_check_at and not self._exceeded:
            self._next_check_at = now + POLL_INTERVAL_S
            self._check(now)
        return self._exceeded

    def _check(self, now: float) -> None:
        """Acts if the limit is exceeded, and warns when it is approached for the first time."""
        free = free_bytes()
        main = used_bytes()  # It is cheap, so a sudden growth of this process is noticed at every check.
        headroom, _ = self._headroom(max(main, self._usage.total), free)
        if headroom < 0 or (now >= self._next_measurement_at and self._needs_measurement(free)):
            self._measure(now, free)
        used = max(main, self._usage.total)
        headroom, margin = self._headroom(used, free)
        if headroom >= 0:
            if self._waits_for_neighbours:  # Another node may free the memory by replacing its workers.
                self._tolerated_until = now + RELEASE_S
            if headroom < margin and not self._warned:
                self._warned = True
                condition = "above the limit" if self._limit else f"below {_megabytes(margin)}"
                text = "%s: %s it saves a checkpoint and stops, unless replacing workers helps"
                _log.warning(text, self._describe(used, free), condition)
        elif self._replace_workers(-headroom, margin, self._describe(used, free)):
            self._tolerated_until = now + RELEASE_S
        elif now >= self._tolerated_until:
            self._exceeded = True
            _log.warning("%s", self._describe(used, free))

    def _headroom(self, used: int, free: int) -> tuple[int, int]:
        """Returns the bytes that are left until the limit, and the margin below which the node warns."""
        if self._limit is not None:
            return self._limit - used, round((1 - WARN_SHARE) * self._limit)
        required = min(self._reserve, used)
        return free - required, required

    def _needs_measurement(self, free: int) -> bool:
        """Returns whether the size of the other processes matters. With "auto" and ample memory, it rarely does."""
        workers = {child for child in open_children() if child.memory_role is MemoryRole.REPLACEABLE}
        return self._limit is not None or free < 2 * self._reserve or not workers <= self._first_sizes.keys()

    def _measure(self, now: float, free: int) -> None:
        began = time.thread_time()
        usage = _measure_usage()
        self._next_measurement_at = now + (time.thread_time() - began) / MEASURING_SHARE
        if self._headroom(usage.total, free)[0] < 0:
            # A process that is just starting a program appears twice, because the child borrows its memory (vfork).
            usage = min(usage, _measure_usage(), key=lambda measured: measured.total)
        self._usage = usage
        self._first_sizes = {worker: self._first_sizes.get(worker, size) for worker, size in usage.workers.items()}

    def _replace_workers(self, excess: int, margin: int, situation: str) -> bool:
        """Kills the workers that have grown most, to free ``excess`` plus ``margin`` bytes, and returns whether it did.

        It kills none if their growth is too small to free half of the margin, because the node would soon be back at
        the limit. Their pool replaces them as it does after a crash.
        """
        sizes = self._usage.workers
        growth = Counter(sizes) - Counter(self._first_sizes)
        if growth.total() < excess + margin / 2:
            return False
        freed = 0
        for worker, grown in growth.most_common():
            if freed >= excess + margin:
                break
            freed += grown
            worker.kill_reason = (
                f"it has grown from {_megabytes(self._first_sizes[worker])} "
                f"to {_megabytes(sizes[worker])}, and {situation}"
            )
            worker.kill()
        return True

    def _describe(self, used: int, free: int) -> str:
        text = f"this node's memory is {_megabytes(used)}"
        if (others := self._usage.total - self._usage.main) > _MENTIONED_SHARE * used:
            text += f", of which its workers, solvers and evaluations have {_megabytes(others)}"
        if self._limit is not None:
            return f"{text}; its limit is {_megabytes(self._limit)} (node.max_memory_mb)"
        return f"{text}; all processes leave {_megabytes(free)} free on this machine or in its control group"


def _megabytes(size: int) -> str:
    return f"{size / 1e6:.0f} MB"
