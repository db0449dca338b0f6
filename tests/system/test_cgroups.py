"""Cores that a container or a batch job may use."""

import os
from pathlib import Path

import pytest

from zpala.system import cgroups, torch_env_vars
from zpala.system.cgroups import CORES_VARIABLE, available_cores, cpu_quota
from zpala.system.process_tuning import share_of_cores

V1, V2 = "sys/fs/cgroup/cpu,cpuacct", "sys/fs/cgroup"


@pytest.mark.parametrize(
    ("files", "quota", "cores"),
    [
        ({}, None, 8),
        ({f"{V2}/cpu.max": "max 100000\n"}, None, 8),
        ({f"{V2}/cpu.max": "50000 100000\n"}, 0.5, 1),
        ({f"{V2}/cpu.max": "350000 100000\n"}, 3.5, 3),
        ({f"{V2}/cpu.max": "6400000 100000\n"}, 64, 8),
        (
            {
                "proc/self/cgroup": "0::/pod/job\n",
                f"{V2}/pod/job/cpu.max": "max 100000\n",
                f"{V2}/pod/cpu.max": "40000 20000\n",
            },
            2,
            2,
        ),
        (
            {
                "proc/self/cgroup": "0::/pod\n",
                f"{V2}/pod/cpu.max": "300000 100000\n",
                f"{V2}/cpu.max": "500000 100000\n",
            },
            3,
            3,
        ),
        ({"sys/fs/cgroup/cpu/cpu.cfs_quota_us": "150000\n", "sys/fs/cgroup/cpu/cpu.cfs_period_us": "100000\n"}, 1.5, 1),
        (
            {
                f"{V1}/cpu.cfs_quota_us": "-1\n",
                f"{V1}/cpu.cfs_period_us": "100000\n",
                "proc/self/cgroup": "3:cpu,cpuacct:/\n",
            },
            None,
            8,
        ),
        (
            {
                "proc/self/cgroup": "4:memory:/x\n3:cpu,cpuacct:/docker/5\n0::/\n",
                f"{V1}/docker/5/cpu.cfs_quota_us": "200000\n",
                f"{V1}/docker/5/cpu.cfs_period_us": "100000\n",
            },
            2,
            2,
        ),
    ],
)
def test_the_smallest_quota_limits_the_cores(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files: dict[str, str], quota: float | None, cores: int
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda process: set(range(8)))
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert cpu_quota(tmp_path) == quota
    assert available_cores(tmp_path) == cores


def test_openmp_and_blas_start_no_more_threads_than_the_quota_allows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch_env_vars, "cpu_quota", lambda: None)
    assert "OMP_NUM_THREADS" not in torch_env_vars.torch_variables()
    for module in (torch_env_vars, cgroups):
        monkeypatch.setattr(module, "cpu_quota", lambda root=None: 1.0)
    assert torch_env_vars.torch_variables()["OMP_NUM_THREADS"] == "1"


def test_the_cores_that_ray_has_reserved_are_not_shared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: set(range(64)))
    monkeypatch.setattr("zpala.system.cgroups.cpu_quota", lambda root: None)
    monkeypatch.setenv(CORES_VARIABLE, "4")
    assert share_of_cores(nodes=2) == 4
