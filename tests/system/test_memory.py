"""Available and used memory, with the limits of control groups, and the node's own limit."""

import itertools
import mmap
import os
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import pytest

from tests.waiting import LIMIT_S
from zpala.system import memory
from zpala.system.child_process import MemoryRole
from zpala.system.memory import POLL_INTERVAL_S, RELEASE_S, MemoryLimitCheck, free_bytes, total_bytes, used_bytes
from zpala.system.process_memory import OTHERS

MB = 10**6
TOTAL = total_bytes(Path("/nowhere"))


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({}, TOTAL),
        ({"proc/self/cgroup": "0::/a/b\n", "sys/fs/cgroup/a/b/memory.max": "max\n"}, TOTAL),
        (
            {
                "proc/self/cgroup": "0::/a/b\n",
                "sys/fs/cgroup/a/b/memory.max": "max\n",
                "sys/fs/cgroup/a/memory.max": "3000\n",
            },
            3000,
        ),
        ({"proc/self/cgroup": "0::/\n", "sys/fs/cgroup/memory.max": "4000\n"}, 4000),
        (
            {
                "proc/self/cgroup": "5:cpu,cpuacct:/x\n4:memory:/x\n0::/\n",
                "sys/fs/cgroup/memory/x/memory.limit_in_bytes": "9223372036854771712\n",
                "sys/fs/cgroup/memory/memory.limit_in_bytes": "5000\n",
            },
            5000,
        ),
    ],
)
def test_the_smallest_limit_counts(tmp_path: Path, files: dict[str, str], expected: int) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert total_bytes(tmp_path) == expected


@dataclass(eq=False)
class Child:
    """Stands for a ``ChildProcess`` of ``mb`` MB. Killing frees its memory only when the test says so."""

    pid: int
    mb: int
    memory_role: MemoryRole = MemoryRole.REPLACEABLE
    kill_reason: str = ""
    is_killed: bool = False

    def kill(self) -> None:
        self.is_killed = True


@dataclass
class Machine:
    """A node's processes on a simulated machine. A measurement costs ``measuring_s`` of simulated CPU time."""

    main_mb: int = 100
    free_mb: int = 10_000
    children: list[Child] = field(default_factory=list)
    measuring_s: float = 0.0
    measurements: int = 0
    twice_at: int = 0  # This measurement sees the main process twice.

    def thread_time(self) -> float:
        return self.measurements * self.measuring_s

    def bytes_by_owner(self, children: object) -> Counter[int]:
        self.measurements += 1
        sizes = {os.getpid(): self.main_mb, OTHERS: self.main_mb if self.measurements == self.twice_at else 0}
        sizes |= {child.pid: child.mb for child in self.children}
        return Counter({pid: MB * size for pid, size in sizes.items()})

    def add(self, *sizes_mb: int) -> None:
        self.children += [Child(-1 - number, size) for number, size in enumerate(sizes_mb)]


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Machine:
    machine = Machine()
    monkeypatch.setattr(memory, "used_bytes", lambda: MB * machine.main_mb)
    monkeypatch.setattr(memory, "free_bytes", lambda: MB * machine.free_mb)
    monkeypatch.setattr(memory, "open_children", lambda: machine.children)
    monkeypatch.setattr(memory, "bytes_by_owner", machine.bytes_by_owner)
    monkeypatch.setattr(memory, "time", machine)
    return machine


def test_a_process_that_grows_is_warned_of_once_and_then_is_too_big(
    machine: Machine, caplog: pytest.LogCaptureFixture
) -> None:
    machine.measuring_s = 1.0  # The main process is checked between the measurements, too.
    limit = MemoryLimitCheck(200, available=1)
    exceeded = []
    for look, machine.main_mb in enumerate([100, 170, 180, 201, 0]):
        exceeded.append(limit.exceeded(look * POLL_INTERVAL_S))
    assert exceeded == [False, False, False, True, True]
    assert [message.split(";")[0] for message in caplog.messages] == [
        "this node's memory is 170 MB",
        "this node's memory is 201 MB",
    ]
    assert all("its limit is 200 MB (node.max_memory_mb)" in message for message in caplog.messages)


@pytest.mark.parametrize(
    ("main_mb", "workers_mb", "killed", "stops"),
    [
        pytest.param(100, [600, 200, 100], [], False, id="growth within the limit"),
        pytest.param(100, [110, 700, 110], [1], False, id="one leaks"),
        pytest.param(100, [300, 310, 305], [1, 2], False, id="all leak"),
        pytest.param(680, [110, 110, 110], [], True, id="the main process grows"),
    ],
)
def test_workers_are_killed_only_at_the_limit_and_only_if_that_helps(
    machine: Machine, main_mb: int, workers_mb: list[int], killed: list[int], stops: bool
) -> None:
    machine.add(100, 100, 100)
    limit = MemoryLimitCheck(1000, available=1)
    assert not limit.exceeded(0.0)
    machine.main_mb = main_mb
    for child, size in zip(machine.children, workers_mb, strict=True):
        child.mb = size
    assert [limit.exceeded(now) for now in (10.0, 20.0)] == [stops, stops]
    assert [number for number, child in enumerate(machine.children) if child.is_killed] == killed


@pytest.mark.parametrize("role", MemoryRole)
def test_processes_that_are_too_large_from_the_start_stop_the_node_and_are_named(
    machine: Machine, role: MemoryRole, caplog: pytest.LogCaptureFixture
) -> None:
    machine.children = [Child(-1, 950, role)]
    is_counted = role is not MemoryRole.IGNORED
    assert MemoryLimitCheck(1000, available=1).exceeded(0.0) == is_counted
    assert ("is 1050 MB, of which its workers, solvers and evaluations have 950 MB" in caplog.text) == is_counted
    assert not machine.children[0].is_killed


def test_a_node_waits_until_the_system_has_the_memory_of_a_killed_worker(machine: Machine) -> None:
    machine.add(100)
    limit = MemoryLimitCheck("auto", available=10_000 * MB)
    assert not limit.exceeded(0.0)
    machine.children[0].mb = 9000
    machine.free_mb = 50
    assert [limit.exceeded(now) for now in (10.0, 11.0, 10.0 + RELEASE_S)] == [False, False, True]
    assert machine.children[0].is_killed


def test_a_node_gives_another_one_on_its_machine_time_to_replace_a_worker(machine: Machine) -> None:
    limit = MemoryLimitCheck("auto", available=10_000 * MB, nodes_here=2)
    exceeded = []
    for now, machine.free_mb in enumerate([500, 50, 50, 5000, 50, 50, 50]):
        exceeded.append(limit.exceeded(now))
    assert exceeded == 6 * [False] + [True]


def test_a_process_that_appears_twice_for_a_moment_does_not_stop_the_node(machine: Machine) -> None:
    machine.twice_at = 1
    assert not MemoryLimitCheck(150, available=1).exceeded(0.0)
    assert machine.measurements == 2


@pytest.mark.parametrize(("limit_mb", "measurements"), [("auto", 1), (100_000, 20)])
def test_measuring_many_workers_takes_little_of_the_time(
    machine: Machine, limit_mb: int | str, measurements: int
) -> None:
    machine.add(*64 * [100])
    machine.measuring_s = 0.5
    limit = MemoryLimitCheck(limit_mb, available=20_000 * MB)
    assert not any(limit.exceeded(now) for now in range(1000))
    assert machine.measurements == measurements


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (
            {
                "proc/self/cgroup": "0::/a/b\n",
                "sys/fs/cgroup/a/b/memory.max": "max\n",
                "sys/fs/cgroup/a/memory.max": "3000\n",
                "sys/fs/cgroup/a/memory.current": "2500\n",
                "sys/fs/cgroup/a/memory.stat": "anon 1700\nfile 500\ninactive_file 300\nactive_file 100\n"
                "slab_reclaimable 250\nslab_unreclaimable 50\n",
            },
            1150,
        ),
        (
            {
                "proc/self/cgroup": "4:memory:/x\n",
                "sys/fs/cgroup/memory/memory.limit_in_bytes": "5000\n",
                "sys/fs/cgroup/memory/memory.usage_in_bytes": "4500\n",
                "sys/fs/cgroup/memory/memory.stat": "active_file 200\ntotal_inactive_file 700\ntotal_active_file 300\n",
                "sys/fs/cgroup/memory/memory.kmem.usage_in_bytes": "400\n",
            },
            1900,
        ),
    ],
    ids=["cgroup v2", "cgroup v1"],
)
def test_what_other_processes_use_is_not_free(tmp_path: Path, files: dict[str, str], expected: int) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert free_bytes(tmp_path) == expected


def test_the_largest_nodes_stop_first_when_little_memory_is_free(
    machine: Machine, caplog: pytest.LogCaptureFixture
) -> None:
    """Each of several nodes would stay below 90 % of the machine, while all together fill it."""
    stopped = []
    for machine.free_mb, workers_mb in itertools.product((1000, 999, 299), (2900, 200)):
        machine.children = [Child(-1, workers_mb)]
        stopped.append(MemoryLimitCheck("auto", available=10**10).exceeded(0.0))
    assert stopped == [False, False, True, False, True, True]
    assert (
        "all processes leave 1000 MB free on this machine or in its control group: below 1000 MB it saves"
        in caplog.messages[0]
    )


def test_what_this_process_uses_is_seen() -> None:
    assert 0 < free_bytes(Path("/nowhere")) < TOTAL
    before = used_bytes()
    # An ordinary array could get resident pages that earlier tests have freed.
    with mmap.mmap(-1, 200 * 10**6, mmap.MAP_PRIVATE) as pages:
        np.frombuffer(pages, np.uint8).fill(1)
        assert 150 * 10**6 < used_bytes() - before < 250 * 10**6


AGAIN = """
import resource, sys
import torch
from zpala.system.process_tuning import keep_freed_memory

if sys.argv[1] == "keep":
    keep_freed_memory()
blocks = [10_000_000, 3_000_000]  # 40 MB of floats, which glibc never keeps by itself, and 12 MB


def update():
    made = [torch.ones(size) for size in blocks]
    return sum(float(block[-1]) for block in made)


for _ in range(12):
    update()
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(20):
    update()
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.slow
def test_memory_that_was_freed_is_not_taken_from_the_system_again() -> None:
    """It compares the page faults of the same twenty updates."""
    said = {}
    for mode in ("keep", "as it is"):
        ran = subprocess.run(
            [sys.executable, "-c", AGAIN, mode], capture_output=True, text=True, check=True, timeout=LIMIT_S
        )
        said[mode] = int(ran.stdout)
    assert said["keep"] < 50
    assert said["as it is"] > 20 * said["keep"]
