"""Chooses a node's device. A GPU is used only after a test kernel has run on it.

PyTorch's own checks are not enough: ``device_count`` includes GPUs whose driver is too old, and
``is_available`` accepts GPUs for which this build has no kernels.
"""

import os
import warnings
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import NamedTuple

import torch

from zpala.errors import Error
from zpala.system.child_process import START_LIMIT_S, ChildProcess, StartMethod
from zpala.system.slurm_allocation import lacks_gpu

FIRST_GPU_VARIABLE = "FIRST_GPU_FROM_ZPALA"  # A study spreads its runs over the GPUs with it.
PLANNED_GPU_VARIABLE = "GPU_PLANNED_BY_ZPALA"  # A launcher sets it if its plan counts on a GPU.
_CPU = torch.device("cpu")


class DeviceChoice(NamedTuple):
    """A node's device, and the reason if "auto" has fallen back to the CPU."""

    device: torch.device
    why_no_gpu: str = ""
    has_failed: bool = False  # whether there are GPUs, but the test kernel has failed on all of them


def choose_device(name: str, node: int) -> DeviceChoice:
    """Chooses the device of the ``node``-th node on this machine, and makes it the current CUDA device.

    Raises Error if ``name``, the value of ``node.device``, asks for a GPU that doesn't work.
    """
    node += int(os.environ.get(FIRST_GPU_VARIABLE, "0"))
    if name == "auto":
        choice = _choose_automatically(node)
        if choice.device == _CPU and PLANNED_GPU_VARIABLE in os.environ:
            raise Error(f"this run was planned for a GPU, but {choice.why_no_gpu}. Free it, or use --device cpu.")
    else:
        count = torch.cuda.device_count() if name == "cuda" else 0
        choice = DeviceChoice(torch.device("cuda", node % count) if count else torch.device(name))
        if problem := try_device(choice.device):
            raise Error(f"node.device: {name} can't be used: {problem}. Use --device cpu.")
    if choice.device == _CPU:  # The first backward pass counts the GPUs, and warns of their driver.
        warnings.filterwarnings("ignore", "CUDA initialization", UserWarning)
    elif choice.device.index is not None:
        torch.cuda.set_device(choice.device)  # Streams, graphs and pinned memory use the current device.
    return choice


def working_gpus(name: str, start_method: StartMethod) -> int:
    """Returns the number of GPUs that the nodes of a launcher can use, if ``name`` is their ``node.device``.

    The test kernels run in a child process, because CUDA would keep memory on every GPU until this process ends.
    """
    count = 0 if name == "cpu" or (name == "auto" and lacks_gpu()) else torch.cuda.device_count()
    if not count or name != "auto":  # A node that insists on a GPU reports its failure itself.
        return count
    with ChildProcess(_send_working_count, start_method=start_method) as child, suppress(EOFError):
        if child.connection.poll(START_LIMIT_S):
            return int(child.connection.recv())
    return 0


def _send_working_count(connection: Connection) -> None:
    warnings.simplefilter("ignore")  # The nodes say why they use the CPU.
    devices = [torch.device("cuda", index) for index in range(torch.cuda.device_count())]
    connection.send(sum(not try_device(device) for device in devices))


def try_device(device: torch.device) -> str:
    """Runs a test kernel if ``device`` is a GPU. Returns a one-sentence reason if that fails, otherwise ""."""
    if device.type != "cuda":
        return ""
    if (device.index or 0) >= torch.cuda.device_count():
        return why_gpu_is_missing()
    try:
        torch.ones(1, device=device).item()
    except Exception as error:  # Not all errors of CUDA's initialisation are RuntimeErrors.
        first_sentence = str(error).strip().split("\n")[0].split(". ")[0].rstrip(".")
        return f"a test kernel of PyTorch {torch.__version__} has failed on the GPU: {first_sentence}"
    return ""


def why_gpu_is_missing() -> str:
    if not torch.backends.cuda.is_built():  # type: ignore[no-untyped-call]
        return f"PyTorch {torch.__version__} was built without CUDA"
    return f"PyTorch finds {torch.cuda.device_count()} CUDA device(s)"


def _choose_automatically(node: int) -> DeviceChoice:
    """Assigns a machine's GPUs to its nodes round-robin. A node whose GPU fails tries the next one."""
    count = torch.cuda.device_count()
    if not count:
        return DeviceChoice(_CPU, why_gpu_is_missing())
    if lacks_gpu():
        return DeviceChoice(_CPU, "Slurm has allocated no GPU; --device cuda takes one anyway")
    problem = ""
    for turn in range(node, node + count):
        device = torch.device("cuda", turn % count)
        problem = try_device(device)
        if not problem:
            return DeviceChoice(device)
    return DeviceChoice(_CPU, problem, has_failed=True)
