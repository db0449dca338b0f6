"""Limits that containers and batch systems set with control groups (cgroup v1 and v2). The system reports the whole machine beside them."""

from __future__ import annotations

import os
import platform
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path


def available_cores(root: Path = Path("/")) -> int:
    """Cores that this process can keep busy, at least 1: those of its affinity mask, or fewer by a quota such as ``docker run --cpus=2``.

    Of a quota of 1.5 cores it counts 1: the system stops all threads of a process that exceeds its quota, also those that answer peers.
    """
    try:
        cores = len(os.sched_getaffinity(0))
    except (AttributeError, OSError):  # not Linux, or forbidden
        cores = os.cpu_count() or 1
    quota = cpu_quota(root)
    return cores if quota is None else min(cores, max(1, int(quota)))


def cpu_quota(root: Path = Path("/")) -> float | None:
    """Cores that the control groups of this process may use at the same time, None without a limit. ``root``: for tests."""
    quotas = []
    for folder in group_folders("cpu", root):
        for names in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):
            with suppress(OSError, ValueError):  # no such file, or no limit: "max"
                quota, period = (
                    int(word) for name in names for word in (folder / name).read_text().split()
                )
                if quota > 0 and period > 0:  # -1: no limit
                    quotas.append(quota / period)
    return min(quotas, default=None)


def group_folders(controller: str, root: Path = Path("/")) -> Iterator[Path]:
    """Folders that may have the limits of ``controller`` ("cpu", "memory") for this process: of its groups and all groups around them."""
    mounts, groups = {"", "unified", controller}, {"/"}
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, group = line.split(":", 2)
            if not controllers or controller in controllers.split(","):
                mounts.add(controllers)  # "cpu,cpuacct"
                groups.add(group)
    around = {
        folder
        for group in groups
        for folder in (Path(group.lstrip("/")), *Path(group.lstrip("/")).parents)
    }
    return (root / "sys/fs/cgroup" / mount / folder for mount in mounts for folder in around)


def cpu_name() -> str:
    """Returns the model name of the processor."""
    with suppress(OSError):
        for line in (
            Path("/proc/cpuinfo").read_text(encoding="utf-8", errors="replace").splitlines()
        ):
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.processor() or "unknown CPU"
