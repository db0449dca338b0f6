"""Environment variables that must be set before PyTorch is imported."""

import os
import sys

from zpala.system.cgroups import available_cores, cpu_quota
from zpala.system.slurm_allocation import allocated_cores


def torch_variables() -> dict[str, str]:
    """Returns zpala's defaults for the environment variables of PyTorch, OpenMP and BLAS.

    These libraries read them on import. The effects are:

    * Waiting OpenMP threads sleep instead of spinning. Otherwise nodes on one machine block each
      other's cores, which makes learning tens of times slower.
    * Large tensors use pages of 2 MB. This saves 2 to 9 % of an update of PPO with images.
    * The thread count follows the CPU limit of a container or Slurm job, which OpenMP and BLAS would ignore.
    """
    variables = {"OMP_WAIT_POLICY": "PASSIVE", "GOMP_SPINCOUNT": "0", "THP_MEM_ALLOC_ENABLE": "1"}
    if cpu_quota() is not None or allocated_cores() is not None:
        variables["OMP_NUM_THREADS"] = str(available_cores())
    return variables


def prepare_import() -> None:
    """Sets those environment variables of ``torch_variables`` that are unset, unless PyTorch is imported already."""
    if "torch" not in sys.modules:
        for name, value in torch_variables().items():
            os.environ.setdefault(name, value)


def idle_threads_sleep() -> bool:
    """Returns whether several threads of PyTorch are safe on a busy machine; see ``torch_variables``."""
    return os.environ.get("OMP_WAIT_POLICY", "").upper() == "PASSIVE"
