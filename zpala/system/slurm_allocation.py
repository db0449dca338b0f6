"""Reads the cores and memory of a Slurm job, and hides the job's task layout from subprocesses."""

import os
import re
from collections.abc import Mapping, MutableMapping

# These variables describe the job's task layout. If they are set, an MPI program assumes that it is a task of the
# job, and mpirun and srun start as many ranks as the job has tasks. srun needs only SLURM_JOB_ID, which is kept.
_LAYOUT = re.compile(
    r"SLURM_(JOBID|(JOB_)?NODELIST|NNODES|JOB_NUM_NODES|NPROCS|NTASKS.*|TASKS_PER_NODE|STEP.*|"
    r"NODEID|GTIDS|(CPU|MEM)_BIND.*|(CPUS|TRES)_PER_TASK|SRUN_.*|DISTRIBUTION|MPI_TYPE|PMI.*|"
    r"LABELIO)|SRUN_CPUS_PER_TASK|PMIX?_(?!MCA_).*"
)
_CORES = "SLURM_CPUS_ON_NODE"
_MEMORY_MB = "SLURM_MEM_PER_NODE"


def hide_job_layout(environ: MutableMapping[str, str] = os.environ) -> None:
    """Removes Slurm's task layout from ``environ``, so that subprocesses behave as they do outside a job.

    The variables for cores and memory are divided by the number of tasks on this machine.
    """
    if "SLURM_JOB_ID" not in environ:
        return
    counts = task_counts(environ)
    machine = _number("SLURM_NODEID", environ)
    tasks = max(1, counts[machine]) if machine < len(counts) else 1
    for name in (_CORES, _MEMORY_MB):
        if amount := _number(name, environ):
            environ[name] = str(max(1, amount // tasks))
    for name in list(filter(_LAYOUT.fullmatch, environ)):
        del environ[name]
    environ.setdefault("SLURM_OVERLAP", "1")  # Otherwise each srun waits for the one before.


def allocated_cores(environ: Mapping[str, str] = os.environ) -> int | None:
    return _number(_CORES, environ) or None


def allocated_bytes(environ: Mapping[str, str] = os.environ) -> int | None:
    by_cores = _number("SLURM_MEM_PER_CPU", environ) * _number(_CORES, environ)
    return 2**20 * (_number(_MEMORY_MB, environ) or by_cores) or None


def lacks_gpu(environ: Mapping[str, str] = os.environ) -> bool:
    """Returns whether this is a Slurm job without a GPU. Such a job may still see the GPUs of other jobs."""
    names = {"SLURM_JOB_GPUS", "SLURM_GPUS_ON_NODE", "CUDA_VISIBLE_DEVICES"}
    return _CORES in environ and names.isdisjoint(environ)


def task_counts(environ: Mapping[str, str]) -> list[int]:
    """Returns the number of tasks that srun has started on each machine, or [] without srun."""
    # Slurm writes the counts 2, 2, 2, 1 as "2(x3),1".
    groups = re.findall(r"(\d+)(?:\(x(\d+)\))?", environ.get("SLURM_STEP_TASKS_PER_NODE", ""))
    return [int(count) for count, times in groups for _ in range(int(times or 1))]


def _number(name: str, environ: Mapping[str, str]) -> int:
    text = environ.get(name, "")
    return int(text) if text.isdecimal() else 0
