"""Reads the limits that containers and batch systems set with control groups (cgroup v1 and v2).

The usual system calls ignore these limits and report the whole machine. The argument ``root`` is
the root of the file system, which only tests change.
"""

import os
import platform
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from zpala.system.slurm_allocation import allocated_cores

CORES_VARIABLE = "CORES_FROM_ZPALA"  # the number of cores that a study or a launch on Ray has reserved for this node


def reserved_cores() -> int | None:
    text = os.environ.get(CORES_VARIABLE, "")
    return int(text) if text.isdecimal() else None


def available_cores(root: Path = Path("/")) -> int:
    """Returns the number of cores that this process can keep busy, at least 1.

    These are the cores in its affinity mask, or fewer in a Slurm job, on Ray or under a quota such as
    ``docker run --cpus=2``. A quota of 1.5 cores counts as 1, because the system pauses all threads
    of a process that exceeds its quota, including the thread that answers peers.
    """
    cores = len(os.sched_getaffinity(0))
    cores = min(cores, allocated_cores() or cores, reserved_cores() or cores)
    quota = cpu_quota(root)
    if quota is None:
        return cores
    return min(cores, max(1, int(quota)))


def cpu_quota(root: Path = Path("/")) -> float | None:
    """Returns the CPU limit in cores, such as 1.5 for ``docker run --cpus=1.5``, or None."""
    quotas = []
    for folder in group_folders("cpu", root):
        for names in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):
            with suppress(OSError, ValueError):  # no such file, or no limit: "max"
                contents = [(folder / name).read_text() for name in names]
                quota, period = map(int, " ".join(contents).split())
                if quota > 0 and period > 0:  # -1 means no limit
                    quotas.append(quota / period)
    return min(quotas, default=None)


def group_folders(controller: str, root: Path = Path("/")) -> Iterator[Path]:
    """Yields the folders that may hold the limits of the cgroup ``controller``, "cpu" or "memory".

    The folders belong to the process's control groups and to all their ancestors. Some may not exist.
    """
    mounts = {"", "unified", controller}
    groups = {"/"}
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, group = line.split(":", 2)
            if not controllers or controller in controllers.split(","):
                mounts.add(controllers)  # such as "cpu,cpuacct"
                groups.add(group)
    folders: set[Path] = set()
    for group in groups:
        path = Path(group.lstrip("/"))
        folders.update([path, *path.parents])
    return (root / "sys/fs/cgroup" / mount / folder for mount in mounts for folder in folders)


def cpu_name() -> str:
    with suppress(OSError):
        cpu_info = Path("/proc/cpuinfo").read_text(encoding="utf-8", errors="replace")
        for line in cpu_info.splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.processor() or "unknown CPU"
