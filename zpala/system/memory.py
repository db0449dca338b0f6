"""Notices when memory becomes short, so that a node stops with a checkpoint before the system kills it without one."""

from __future__ import annotations

import logging
import os
import resource
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from zpala.system.cgroups import group_folders

LOOK_S: Final = 1.0
STOP_SHARE: Final = 0.9  # of the available memory, unless there is a limit in MB
# bytes; on a large machine, less than 10 % is enough for the last checkpoints
RESERVE_MAX: Final = 2 * 10**9
WARN_SHARE: Final = 0.8  # of the limit
# of cgroup v2 and v1: the limit, the usage, and the lines of memory.stat with pages of files, subgroups included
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
    """Bytes of memory of this machine, or the smallest limit of this process's control groups (cgroup v2 and v1). ``root``: for tests."""
    return min(
        [
            os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"),
            *(limit for limit, _ in _control_groups(root)),
        ]
    )


def free_bytes(root: Path = Path("/")) -> int:
    """Bytes that this process can still get: what all processes leave of the machine's memory and of the limits of its control groups."""
    free = [limit - used for limit, used in _control_groups(root)]
    with suppress(OSError, ValueError, KeyError):
        free.append(1024 * int(_numbers(root / "proc/meminfo")["MemAvailable:"]))
    return max(0, min(free, default=available_bytes(root)))


def _control_groups(root: Path) -> Iterator[tuple[int, int]]:
    """(limit, used), in bytes, of every control group of this process that has a limit. Pages of files are not counted as used."""
    for folder in group_folders("memory", root):
        for limit, usage, file_pages in GROUP_FILES:
            with suppress(OSError, ValueError):  # no such file, or no limit: "max"
                most, used, files = int((folder / limit).read_text()), 0, 0
                with suppress(OSError, ValueError):
                    used = int((folder / usage).read_text())
                    numbers = _numbers(folder / "memory.stat")
                    files = sum(int(numbers.get(name, 0)) for name in file_pages)
                yield most, max(0, used - files)


def _numbers(file: Path) -> dict[str, str]:
    """The second word of every line, by the first."""
    return {
        words[0]: words[1]
        for words in map(str.split, file.read_text().splitlines())
        if len(words) > 1
    }


def used_bytes() -> int:
    """Resident memory in bytes without pages of files, which the system can free. Without /proc, it is the peak of resident memory."""
    try:
        _, resident, shared, *_ = Path("/proc/self/statm").read_text().split()
    except OSError:
        unit = 1 if sys.platform == "darwin" else 1024
        return unit * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return (int(resident) - int(shared)) * resource.getpagesize()


class MemoryLimit:
    """``limit_mb``: most memory of this process, in megabytes of 10^6 bytes.

    "auto": memory is short when less than 10 % of the ``available`` bytes are free, whoever uses the others. The largest nodes stop first:
    a small one continues as long as it could double.
    """

    def __init__(self, limit_mb: int | str, available: int) -> None:
        self.passed = False  # memory has been short
        self._limit = int(1e6 * limit_mb) if isinstance(limit_mb, int) else None
        self._reserve = min(round((1 - STOP_SHARE) * available), RESERVE_MAX)
        self._warned = False
        self._look_at = 0.0

    def exceeded(self, now: float) -> bool:
        """Whether memory has ever been short; checks every ``LOOK_S`` seconds. ``now``: monotonic seconds."""
        if now >= self._look_at and not self.passed:
            self._look_at = now + LOOK_S
            used = used_bytes()
            text = f"this node's memory is {used / 1e6:.0f} MB; "
            if self._limit is not None:
                text += f"its limit is {self._limit / 1e6:.0f} MB (node.max_memory_mb)"
                self.passed, near, then = (
                    used > self._limit,
                    used > WARN_SHARE * self._limit,
                    "above the limit",
                )
            else:
                free, least = free_bytes(), min(self._reserve, used)
                text += f"all processes leave {free / 1e6:.0f} MB free on this machine or in its control group"
                self.passed, near, then = (
                    free < least,
                    free < 2 * least,
                    f"below {least / 1e6:.0f} MB",
                )
            if self.passed or (near and not self._warned):
                self._warned = True
                _log.warning(
                    "%s%s", text, "" if self.passed else f": {then} it saves a checkpoint and stops"
                )
        return self.passed
