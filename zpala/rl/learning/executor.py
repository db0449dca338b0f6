"""Runs an algorithm's forward and backward passes, through an interface that allows CUDA graphs and compilation."""

from collections.abc import Callable, Hashable, Mapping
from typing import Any, ClassVar, cast

import torch
from torch import Tensor

Arguments = tuple[Tensor | None, ...]
# Tensors by name that stay at the same address on the device between calls; see ``Executor``.
Fixed = Mapping[str, Tensor]
type Recordable[Inputs: Arguments, Outputs] = Callable[[Inputs, Fixed], Outputs]


class Executor:
    """Runs an algorithm's forward and backward passes on its device; subclasses speed them up.

    This base class runs functions eagerly. Its subclass ``GraphExecutor`` replays them as CUDA graphs, and
    ``Compiler`` runs them as compiled code. So a function must be one that can be recorded once and
    replayed:

    * It reads only its arguments and tensors with a constant address, such as parameters, gradients
      and a target network.
    * It writes only such tensors. A counter in Python would count only once.
    * It draws no random numbers, reads no tensor's value in Python, and has no shape that depends
      on such a value.

    Algorithms do everything else outside these functions, such as the values of truncated episodes.
    """

    RECORDS: ClassVar[bool] = False  # whether ``run`` replays CUDA graphs

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self.acting_batches_vary = False  # whether ``act`` gets batches of many different sizes

    def run[Inputs: Arguments, Outputs](
        self, function: Recordable[Inputs, Outputs], inputs: Inputs, fixed: Fixed, variant: Hashable = None
    ) -> Outputs:
        """Returns ``function(inputs, fixed)``, which is valid until the executor is used again.

        ``inputs`` are tensors on any device, or None, and are copied. The ``fixed`` tensors are on the device already,
        and are not copied. If one of those changes its address, a CUDA graph is recorded again. So it is for each
        ``variant``, which stands for the Python values that decide which operations the function runs.
        """
        moved = [None if tensor is None else tensor.to(self._device, non_blocking=True) for tensor in inputs]
        return function(same_tuple_type(inputs, moved), fixed)

    def act[Inputs: Arguments, Outputs](
        self, function: Recordable[Inputs, Outputs], inputs: Inputs, fixed: Fixed
    ) -> Outputs:
        """Runs a function that chooses actions. It may be compiled, so it must write no tensor.

        The arguments and the result are as for ``run``.
        """
        return self.run(function, inputs, fixed)

    def learn[Inputs: Arguments, Outputs](
        self, function: Recordable[Inputs, Outputs], inputs: Inputs, fixed: Fixed
    ) -> Outputs:
        """Runs a function that computes the network's gradient. It may be compiled, so it must write nothing else.

        The arguments and the result are as for ``run``.
        """
        return self.run(function, inputs, fixed)

    def hold(self, name: str, tensor: Tensor) -> Tensor:
        """Returns ``tensor`` on the device, for use among the ``fixed`` tensors, which ``run`` reads without copying.

        ``GraphExecutor`` copies it to a buffer with a constant address, one for each ``name``.
        """
        return tensor.to(self._device, non_blocking=True)

    def updated(self, now: float) -> None:
        """Advances any background work, such as compilation. The node calls this hook after every update."""

    def close(self) -> None:
        """Stops any background work."""


def sleep_until_done(device: torch.device) -> None:
    """Waits for the work on a GPU's current stream. Other waits of CUDA spin, and take a core from the environments."""
    if device.type == "cuda":
        done = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
        done.record(torch.cuda.current_stream(device))
        done.synchronize()


def same_tuple_type[Inputs: Arguments](inputs: Inputs, tensors: list[Tensor | None]) -> Inputs:
    """Returns ``tensors`` in the same type of tuple as ``inputs``, which may be a NamedTuple."""
    tuple_type: Any = type(inputs)
    if hasattr(tuple_type, "_make"):  # a NamedTuple
        return cast(Inputs, tuple_type._make(tensors))
    return cast(Inputs, tuple_type(tensors))
