"""Settings of a node's process, made before its threads start: cores, file descriptors, allocator and arithmetic."""

from __future__ import annotations

import ctypes
import os
import resource
import sys
from collections.abc import Callable
from contextlib import suppress

import torch

from zpala.system.cgroups import available_cores

# longest time that a thread keeps the GIL, so that the proxy answers within milliseconds
SWITCH_INTERVAL_S = 0.0002
_TRIM_THRESHOLD = -1  # glibc, malloc.h: M_TRIM_THRESHOLD and M_MMAP_THRESHOLD
_MMAP_THRESHOLD = -3
_LARGEST_KEPT_BYTES = (2**30, 2**25)  # older versions refuse more than half of a heap of 64 MiB
_TUNED_BY_USER = (
    "GLIBC_TUNABLES",
    "MALLOC_TRIM_THRESHOLD_",
    "MALLOC_MMAP_THRESHOLD_",
    "MALLOC_TOP_PAD_",
)


def prepare_process(threads: int, *, deterministic: bool = False) -> None:
    """Call this before the first parallel operation.

    Args:
        threads: of PyTorch.
        deterministic: use only operations that give the same bits every time; PyTorch raises where a CUDA device has none.
    """
    if deterministic:
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # read by cuBLAS when it starts
        torch.use_deterministic_algorithms(True)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    with suppress(OSError, ValueError):  # a kernel that allows less than the hard limit
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))  # every peer needs some
    if not any(name in os.environ for name in _TUNED_BY_USER):
        keep_freed_memory()
    # arithmetic on denormal numbers is tens of times slower; also in PyTorch's own threads
    torch.set_flush_denormal(True)
    torch.set_num_threads(threads)


def keep_freed_memory(mallopt: Callable[[int, int], int] | None = None) -> None:
    """Makes glibc keep freed blocks of up to a gigabyte for the next update, or of up to 32 MiB where it is older than 2.35.

    Otherwise the system zeroes them page by page, which takes a tenth of the time of a minibatch of 256 images. The process then never
    returns memory to the system.

    Args:
        mallopt: glibc's function, which returns 0 if it refuses a value.
    """
    with suppress(OSError, AttributeError):  # another C library
        mallopt = mallopt or ctypes.CDLL(None).mallopt
        # The second setting switches off glibc's own threshold, which grows: alone it would make everything slower.
        if any(mallopt(_MMAP_THRESHOLD, size) for size in _LARGEST_KEPT_BYTES):
            mallopt(_TRIM_THRESHOLD, 2**31 - 1)


def share_of_cores(nodes: int) -> int:
    """Cores that this process may use, divided among ``nodes`` nodes of this machine; at least 1."""
    return max(1, available_cores() // max(1, nodes))
