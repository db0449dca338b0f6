"""Chooses a node's device. A GPU is used only after a test kernel has run on it.

PyTorch's own checks are not enough: ``device_count`` includes GPUs whose driver is too old, and
``is_available`` accepts GPUs for which this build has no kernels.
"""

import os
import warnings
from collections import deque
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import NamedTuple

import torch

from zpala.errors import Error
from zpala.system.child_process import START_LIMIT_S, ChildProcess, StartMethod
from zpala.system.slurm_allocation import lacks_gpu

FIRST_GPU_VARIABLE = "FIRST_GPU_FROM_ZPALA"  # A study spreads its runs over the GPUs with it.
WORKING_GPUS_VARIABLE = "WORKING_GPUS_FROM_ZPALA"  # the indices that a launcher has planned with, such as "0 2"
_CPU = torch.device("cpu")


class DeviceChoice(NamedTuple):
    """A node's device, and the reason if "auto" has fallen back to the CPU."""

    device: torch.device
    why_no_gpu: str = ""
    has_failed: bool = False  # whether there are GPUs, but the test kernel has failed on all of them


def choose_device(name: str, node: int, nodes: int = 1) -> DeviceChoice:
    """Chooses the device of the ``node``-th of this machine's ``nodes``, and makes it the current CUDA device.

    Raises Error if ``name``, the value of ``node.device``, asks for a GPU that doesn't work.
    """
    if name == "auto":
        choice = _choose_automatically(node, nodes)
        if choice.device == _CPU and os.environ.get(WORKING_GPUS_VARIABLE):
            raise Error(f"this run was planned for a GPU, but {choice.why_no_gpu}. Free it, or use --device cpu.")
    else:
        gpus = _preferred_gpus(node, nodes) if name == "cuda" else []
        choice = DeviceChoice(gpus[0] if gpus else torch.device(name))
        if problem := try_device(choice.device):
            raise Error(f"node.device: {name} can't be used: {problem}. Use --device cpu.")
    if choice.device == _CPU:  # The first backward pass counts the GPUs, and warns of their driver.
        warnings.filterwarnings("ignore", "CUDA initialization", UserWarning)
    elif choice.device.index is not None:
        torch.cuda.set_device(choice.device)  # Streams, graphs and pinned memory use the current device.
    return choice


def working_gpus(name: str, start_method: StartMethod) -> list[int]:
    """Returns the indices of the GPUs that the nodes of a launcher can use, if ``name`` is their ``node.device``.

    The test kernels run in a child process, because CUDA would keep memory on every GPU until this process ends.
    """
    count = 0 if name == "cpu" or (name == "auto" and lacks_gpu()) else torch.cuda.device_count()
    if not count or name != "auto":  # A node that insists on a GPU reports its failure itself.
        return list(range(count))
    with ChildProcess(_send_working_gpus, start_method=start_method) as child, suppress(EOFError):
        if child.connection.poll(START_LIMIT_S):
            return list(child.connection.recv())
    return []


def _send_working_gpus(connection: Connection) -> None:
    warnings.simplefilter("ignore")  # The nodes say why they use the CPU.
    connection.send(
        [index for index in range(torch.cuda.device_count()) if not try_device(torch.device("cuda", index))]
    )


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


def _preferred_gpus(node: int, nodes: int) -> list[torch.device]:
    """Returns the GPUs in the order in which a node tries them: its own, those of no other node, and the rest.

    The ``nodes`` take the GPUs in turn, and skip those that their launcher has found unusable.
    """
    indices = [*map(int, os.environ.get(WORKING_GPUS_VARIABLE, "").split())] or [*range(torch.cuda.device_count())]
    if not indices:
        return []
    first = int(os.environ.get(FIRST_GPU_VARIABLE, "0"))
    spare = deque(range(nodes, len(indices)))
    spare.rotate(-node)
    turns = [node, *spare, *range(node + 1, node + len(indices))]
    return [
        torch.device("cuda", index) for index in dict.fromkeys(indices[(first + turn) % len(indices)] for turn in turns)
    ]


def _choose_automatically(node: int, nodes: int) -> DeviceChoice:
    if not torch.cuda.device_count():
        return DeviceChoice(_CPU, why_gpu_is_missing())
    if lacks_gpu():
        return DeviceChoice(_CPU, "Slurm has allocated no GPU; --device cuda takes one anyway")
    problem = ""
    for device in _preferred_gpus(node, nodes):
        problem = try_device(device)
        if not problem:
            return DeviceChoice(device)
    return DeviceChoice(_CPU, problem, has_failed=True)
