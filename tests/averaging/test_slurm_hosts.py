"""``zpala.Gossip(peers="slurm:")`` finds the tasks of its job step."""

from pathlib import Path

import pytest

from zpala.averaging.slurm_hosts import step_hosts
from zpala.errors import ConfigError


def test_every_task_of_a_step_is_a_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Values as Slurm 22.05 sets them for ``srun -N3 -n5``; ``scontrol`` expands the list of machines."""
    (tmp_path / "scontrol").write_text("#!/bin/sh\necho m0 m1 m2\n")
    (tmp_path / "scontrol").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    step = {"SLURM_JOB_ID": "7", "SLURM_STEP_NODELIST": "m[0-2]", "SLURM_STEP_TASKS_PER_NODE": "3,1(x2)"}
    task = {**step, "SLURMD_NODENAME": "m0", "SLURM_LOCALID": "2"}
    hosts, own = step_hosts("slurm:5670", task)
    assert [host.host_port for host in hosts] == ["m0:5670", "m0:5671", "m0:5672", "m1:5670", "m2:5670"]
    assert own == "m0:5672"
    one, other = ({host.port for host in step_hosts("slurm:", {**task, "SLURM_JOB_ID": job})[0]} for job in ("7", "8"))
    assert one.isdisjoint(other)
    with pytest.raises(ConfigError, match="srun"):
        step_hosts("slurm:", {})
