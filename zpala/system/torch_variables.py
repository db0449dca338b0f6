"""Environment variables that must be set before PyTorch is imported."""

from __future__ import annotations

import os
import sys

from zpala.system.cgroups import limit_threads


def prepare_import() -> None:
    """Sets environment variables that PyTorch reads when it is imported. Keeps those that the user has set.

    * Waiting OpenMP threads sleep instead of spinning. Otherwise nodes on one machine block each other's cores (two nodes with two threads
      each on two cores learned 20 to 140 times slower).
    * A quota limits the number of threads.
    * Large tensors use pages of 2 MB. This saves 2 to 9 % of an update of PPO with images.
    """
    limit_threads()
    if "torch" in sys.modules:  # in a copy of the user's program: it is too late
        return
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    os.environ.setdefault("GOMP_SPINCOUNT", "0")
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")
