"""Tunes a node's process before its threads start: cores, open files, allocator and arithmetic."""

import ctypes
import os
import platform
import resource
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import numpy as np

from zpala.system.cgroups import available_cores, reserved_cores

# The longest time that a thread keeps the GIL. It is short, so that the proxy thread answers within
# milliseconds.
SWITCH_INTERVAL_S = 0.0002
_TRIM_THRESHOLD = -1  # M_TRIM_THRESHOLD and M_MMAP_THRESHOLD of glibc's malloc.h
_MMAP_THRESHOLD = -3
_LARGEST_KEPT_BYTES = (2**30, 2**25)  # older glibc refuses more than half of a 64 MiB heap
# The 32-bit word of C's fenv_t, and its bits, that flush denormals: FTZ and DAZ of MXCSR, or FZ of FPCR.
# ``torch.set_flush_denormal`` sets the same bits, but worker processes may lack PyTorch.
_FLUSH_FLAGS = {"x86_64": (7, 0x8040), "aarch64": (0, 1 << 24)}
_TUNED_BY_USER = ("GLIBC_TUNABLES", "MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_", "MALLOC_TOP_PAD_")


def prepare_process(threads: int, *, deterministic: bool = False) -> None:
    """Tunes this process for training. Call it before PyTorch's first parallel operation.

    With ``deterministic``, PyTorch uses only bitwise reproducible operations, and raises an error
    if a CUDA operation has no deterministic implementation.
    """
    import torch  # Worker processes import this module, too.

    if deterministic:
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # read by cuBLAS when it starts
        torch.use_deterministic_algorithms(True)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    with suppress(OSError, ValueError):  # the kernel may allow less than the hard limit
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))  # every peer needs descriptors
    if not any(name in os.environ for name in _TUNED_BY_USER):
        keep_freed_memory()
    flush_denormals()  # PyTorch's own threads inherit this setting.
    torch.set_num_threads(threads)


def flush_denormals() -> None:
    """Makes this thread treat denormal numbers as 0, because arithmetic on them is tens of times slower."""
    if platform.machine() not in _FLUSH_FLAGS:
        return
    word, flags = _FLUSH_FLAGS[platform.machine()]
    libc = ctypes.CDLL(None)
    state = (ctypes.c_uint32 * 8)()
    libc.fegetenv(state)
    state[word] &= ~flags  # The thread may have inherited the flags.
    libc.fesetenv(state)
    for dtype in (np.float32, np.float64):
        np.finfo(dtype)  # Older versions of NumPy compute these limits once, and warn if a denormal one is 0.
    state[word] |= flags
    libc.fesetenv(state)


def with_batch_threads[Result](create: Callable[[], Result]) -> Result:
    """Returns ``create()``. The threads that it starts never preempt the thread that wakes them.

    That thread may hold the GIL. A lower priority would do the same, but would also yield to other programs.
    """

    def create_as_batch_thread() -> Result:
        with suppress(OSError):  # A sandbox may forbid it.
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))  # New threads inherit the policy.
        return create()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(create_as_batch_thread).result()


def keep_freed_memory(mallopt: Callable[[int, int], int] | None = None) -> None:
    """Makes glibc's ``malloc`` keep freed blocks of up to 1 GiB (32 MiB before glibc 2.35).

    Otherwise the system zeroes the blocks again for every gradient step, which takes a tenth of the time
    of a minibatch of 256 images. The price is that the process never shrinks. ``mallopt`` replaces
    glibc's function in tests.
    """
    mallopt = mallopt or ctypes.CDLL(None).mallopt
    # Setting the trim threshold switches off glibc's adaptive mmap threshold. Without a larger
    # mmap threshold, that would make everything slower.
    if any(mallopt(_MMAP_THRESHOLD, size) for size in _LARGEST_KEPT_BYTES):
        mallopt(_TRIM_THRESHOLD, 2**31 - 1)


def share_of_cores(nodes: int) -> int:
    """Returns the cores per node, at least 1, if ``nodes`` nodes share this process's cores."""
    if reserved_cores():  # They are this node's own.
        return available_cores()
    return max(1, available_cores() // max(1, nodes))
