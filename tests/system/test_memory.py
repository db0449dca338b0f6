"""Available and used memory, with the limits of control groups, and the node's own limit."""

from __future__ import annotations

import itertools
import mmap
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from tests.waiting import LIMIT_S
from zpala.system import memory
from zpala.system.memory import POLL_INTERVAL_S, MemoryLimitCheck, free_bytes, total_bytes, used_bytes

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


def test_a_process_that_grows_is_warned_of_once_and_then_is_too_big(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    used = [100, 170, 180, 201, 0]
    monkeypatch.setattr(memory, "used_bytes", lambda: 10**6 * used.pop(0))
    limit = MemoryLimitCheck(200, available=1)
    assert [limit.exceeded(look * POLL_INTERVAL_S) for look in range(5)] == [False, False, False, True, True]
    assert [message.split(";")[0] for message in caplog.messages] == [
        "this node's memory is 170 MB",
        "this node's memory is 201 MB",
    ]
    assert all("its limit is 200 MB (node.max_memory_mb)" in message for message in caplog.messages)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (
            {
                "proc/self/cgroup": "0::/a/b\n",
                "sys/fs/cgroup/a/b/memory.max": "max\n",
                "sys/fs/cgroup/a/memory.max": "3000\n",
                "sys/fs/cgroup/a/memory.current": "2500\n",
                "sys/fs/cgroup/a/memory.stat": "anon 2000\nfile 500\ninactive_file 300\nactive_file 100\n",
            },
            900,
        ),
        (
            {
                "proc/self/cgroup": "4:memory:/x\n",
                "sys/fs/cgroup/memory/memory.limit_in_bytes": "5000\n",
                "sys/fs/cgroup/memory/memory.usage_in_bytes": "4500\n",
                "sys/fs/cgroup/memory/memory.stat": "active_file 200\ntotal_inactive_file 700\ntotal_active_file 300\n",
            },
            1500,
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
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Each of several nodes would stay below 90 % of the machine, while all together fill it."""
    stopped = []
    for free, used in itertools.product((10**9 + 1, 10**9 - 1, 299 * 10**6), (3 * 10**9, 300 * 10**6)):
        monkeypatch.setattr(memory, "free_bytes", lambda free=free: free)
        monkeypatch.setattr(memory, "used_bytes", lambda used=used: used)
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
