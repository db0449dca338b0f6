"""What a process takes from the variables of its Slurm job."""

import pytest

from zpala.system.cgroups import available_cores
from zpala.system.memory import total_bytes
from zpala.system.slurm_allocation import allocated_bytes, allocated_cores, hide_job_layout, lacks_gpu


def test_a_task_keeps_its_share_of_the_machine_and_hides_what_mpi_would_take_for_its_own() -> None:
    kept = {"SLURM_JOB_ID": "7", "SLURM_TMPDIR": "/scratch", "PMIX_MCA_gds": "hash"}
    layout = {
        "SLURM_STEP_TASKS_PER_NODE": "2(x2),4",
        "SLURM_NODEID": "2",
        "SLURM_JOBID": "7",
        "SLURM_NODELIST": "m[1-3]",
        "PMI_RANK": "5",
    }
    environ = {**kept, **layout, "SLURM_CPUS_ON_NODE": "16", "SLURM_MEM_PER_NODE": "8000"}
    for _ in range(2):  # A launcher's nodes inherit its variables.
        hide_job_layout(environ)
        assert environ == {**kept, "SLURM_CPUS_ON_NODE": "4", "SLURM_MEM_PER_NODE": "2000", "SLURM_OVERLAP": "1"}
    assert (allocated_cores(environ), allocated_bytes(environ), lacks_gpu(environ)) == (4, 2000 * 2**20, True)
    assert not lacks_gpu({**environ, "CUDA_VISIBLE_DEVICES": "1"})
    assert (allocated_cores({}), allocated_bytes({}), lacks_gpu({})) == (None, None, False)


def test_the_allocation_limits_a_node_even_where_slurm_does_not_enforce_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SLURM_CPUS_ON_NODE", "1")
    monkeypatch.setenv("SLURM_MEM_PER_CPU", "300")
    assert (available_cores(), total_bytes()) == (1, 300 * 2**20)
