"""Measures the memory of this process and of all processes that it has started.

Workers are forks of one server, and share most of their pages with it. The sum of their resident sizes would count
PyTorch once per worker. The proportional set size (PSS) divides each page among the processes that share it.
"""

import os
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from zpala.system.child_process import ChildProcess
from zpala.system.watchdog import MARK, variables_of

OTHERS = 0  # No process has this id.


def bytes_by_owner(children: Collection[ChildProcess]) -> Counter[int]:
    """Returns the memory of this process and all its descendants, by the process id of their owner.

    Each of ``children`` owns itself and the programs that it has started. This process owns only itself, and
    ``OTHERS`` owns the rest. Linux walks all page tables for this, which takes about 10 ms per GB.
    """
    own_pid = os.getpid()
    parents = _parents()
    owners = {own_pid: OTHERS} | {child.pid: child.pid for child in children}
    # A daemon has lost its parent, but it has inherited the mark.
    marks = {f"{MARK}={child.mark}".encode(): child.pid for child in children}
    if MARK in os.environ:
        marks[f"{MARK}={os.environ[MARK]}".encode()] = OTHERS
    sizes = Counter({own_pid: _proportional_bytes(own_pid)})
    for pid in parents.keys() - {own_pid}:
        owner = _inherited_owner(pid, parents, owners)
        if owner is None:
            owner = next((marks[variable] for variable in variables_of(str(pid)) if variable in marks), None)
        if owner is not None:
            sizes[owner] += _proportional_bytes(pid)
    return sizes


def _parents() -> dict[int, int]:
    """Returns the parent's id for every process of this machine."""
    parents = {}
    for name in os.listdir("/proc"):
        if name.isdigit():
            with suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as file:
                parents[int(name)] = int(file.read().rpartition(b")")[2].split()[1])
    return parents


def _inherited_owner(pid: int, parents: dict[int, int], owners: dict[int, int]) -> int | None:
    for _ in parents:  # Reused ids could form a cycle.
        if pid in owners or pid not in parents:
            break
        pid = parents[pid]
    return owners.get(pid)


def _proportional_bytes(pid: int) -> int:
    """Returns a process's PSS without file pages, which the system can free, or 0 if the process has ended."""
    sizes: Counter[bytes] = Counter()
    with suppress(OSError):
        summary = Path(f"/proc/{pid}/smaps_rollup")
        for line in (summary if summary.exists() else summary.with_name("smaps")).read_bytes().splitlines():
            if line.startswith((b"Pss", b"Anonymous:")):
                name, kilobytes, *_ = line.split()
                sizes[name] += 1024 * int(kilobytes)
    if b"Pss_Anon:" in sizes:
        return sizes[b"Pss_Anon:"] + sizes[b"Pss_Shmem:"]
    return min(sizes[b"Pss:"], sizes[b"Anonymous:"])  # Linux before 5.3 doesn't split the PSS by kind.
