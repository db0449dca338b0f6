"""Checks versions, cores, memory, GPUs and limits of this machine, for ``zpala status``."""

import json
import platform
import resource
import shutil
from pathlib import Path
from typing import NamedTuple

import torch
from ale_py import roms
from rich import box
from rich.table import Table

from zpala.system.cgroups import available_cores, cpu_quota
from zpala.system.device_choice import try_device, why_gpu_is_missing
from zpala.system.memory import total_bytes
from zpala.system.tables_and_progress import render_table
from zpala.version import __version__

FILES_MIN = 4096
DISK_MIN_BYTES = 1_000_000_000
MEMORY_MIN_BYTES = 2_000_000_000


class CheckResult(NamedTuple):
    """One row of the report. ``advice`` is empty if ``value`` is not a problem."""

    subject: str
    value: str
    advice: str = ""


def examine(root: Path = Path("/")) -> list[CheckResult]:
    """Reports on this machine, whose /proc and /sys are below ``root``."""
    cores = available_cores(root)
    quota = cpu_quota(root)
    memory = total_bytes(root)
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    disk = shutil.disk_usage(Path.cwd()).free
    quota_note = ""
    if quota is not None:
        quota_note = f", because the quota of this container or batch job is {quota:g}"
    return [
        CheckResult("zpala", __version__),
        CheckResult("Python, PyTorch", f"{platform.python_version()}, {torch.__version__}"),
        CheckResult("cores", f"{cores}{quota_note}"),
        CheckResult(
            "memory", _gigabytes(memory), "" if memory >= MEMORY_MIN_BYTES else "a node for images needs about 0.6 GB"
        ),
        _try_gpus(),
        CheckResult("Atari games", str(len(roms.get_all_rom_ids()))),
        CheckResult(
            "open files",
            f"{files:,}",
            "" if files >= FILES_MIN else f"raise the limit for many nodes: ulimit -n {FILES_MIN}",
        ),
        CheckResult(
            "disk",
            f"{_gigabytes(disk)} free here",
            "" if disk >= DISK_MIN_BYTES else "checkpoints may not fit; give another --run-dir",
        ),
    ]


def _try_gpus() -> CheckResult:
    """Names the GPUs that work, and gives the errors of the others as advice."""
    names = []
    problems = []
    for index in range(torch.cuda.device_count()):
        device = torch.device("cuda", index)
        if problem := try_device(device):
            problems.append(f"{device}: {problem}")
        else:
            names.append(torch.cuda.get_device_name(device))
    reason = "none works" if problems else why_gpu_is_missing()
    return CheckResult("CUDA devices", ", ".join(names) or f"{reason}, so nodes use the CPU", "\n".join(problems))


def as_text(findings: list[CheckResult]) -> str:
    table = Table("this machine", "", "advice", box=box.SIMPLE_HEAD, pad_edge=False)
    for finding in findings:
        table.add_row(*finding)
    return render_table(table)


def as_json(findings: list[CheckResult]) -> str:
    return json.dumps({"machine": [finding._asdict() for finding in findings]}, indent=2)


def _gigabytes(count: int) -> str:
    return f"{count / 1e9:.1f} GB"
