"""A copy of the policy with which an actor thread chooses its actions, while the learner changes the original.

On a GPU, the copy has its own stream, so that its small kernels don't queue behind an update. A step is one upload of
the observations, and one CUDA graph, which also downloads the results. The thread waits for each step. So nothing but
the host orders its stream against the learner's.
"""

import copy
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from zpala.rl.learning.cuda_graphs import WARM_UP_RUNS, CudaRecorder, GraphExecutor
from zpala.rl.learning.executor import Executor, Fixed
from zpala.rl.learning.policy_gradient_base import STATES, STATES_BEFORE, ActInputs, PolicyGradient, sample_actions
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.rollout import Rollout
from zpala.rl.step_outputs import EnvStepOutputs

HIGH_PRIORITY = -1
ACTIONS = "actions"


class ActingPolicy:
    """Samples actions as ``algorithm`` does, for the ``columns`` of rollouts like ``example``.

    The learner's thread creates it. Afterwards, one thread calls ``act``.
    """

    def __init__(self, algorithm: PolicyGradient, example: Rollout, columns: slice) -> None:
        self._device = device = algorithm.device
        self._network, self._policy = copy.deepcopy((algorithm.network, algorithm.policy))
        self._parameters = FlatParameters(self._network, device).parameters
        self._loaded: Tensor | None = None
        self._executor = Executor(device)
        self._stream = None
        if device.type == "cuda":
            self._stream = torch.cuda.Stream(device, priority=HIGH_PRIORITY)  # type: ignore[no-untyped-call]
            # By default, a waiting thread spins, but the emulators need its core.
            self._has_acted = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
            if algorithm.executor.RECORDS:
                self._executor = GraphExecutor(CudaRecorder(device, HIGH_PRIORITY))

        def on_host(*shape: int, dtype: torch.dtype) -> Tensor:
            return torch.zeros((columns.stop - columns.start, *shape), dtype=dtype, pin_memory=device.type == "cuda")

        self._noise = on_host(*algorithm.policy.noise_shape, dtype=torch.float32)
        self._begins = on_host(dtype=torch.bool)
        outputs = {ACTIONS: example.actions, **example.extra}
        self._results = {name: on_host(*tensor.shape[2:], dtype=tensor.dtype) for name, tensor in outputs.items()}
        self._state = self._results[STATES].to(device, copy=True) if STATES in outputs else None
        self._noise_array = self._noise.numpy()
        self._begins_array = self._begins.numpy()
        self._result_arrays = {name: tensor.numpy() for name, tensor in self._results.items()}
        self._observations = example.observations[-1, columns].to(device, copy=True)
        self._record()

    def act(
        self, parameters: Tensor, observations: Tensor, noise: NDArray[np.float32], last_step: EnvStepOutputs
    ) -> Mapping[str, NDArray[Any]]:
        """Returns the ``ACTIONS`` and the step's values for ``Rollout.extra``, which are valid until the next call.

        ``parameters`` is a flat vector that the device has finished writing, and that never changes. ``noise`` comes
        from ``Distribution.noise``. An LSTM's state is reset where an episode has ended in the ``last_step``.
        """
        self._noise_array[...] = noise
        if self._state is not None:
            self._begins_array[...] = last_step.terminated | last_step.truncated | ~last_step.valid
        with torch.inference_mode(), self._on_stream():
            if parameters is not self._loaded:
                self._parameters.copy_(parameters)
                self._loaded = parameters
            self._observations.copy_(observations, non_blocking=True)
            self._run()
        return self._result_arrays

    def _on_stream(self) -> AbstractContextManager[object]:
        if self._stream is None:
            return nullcontext()
        torch.cuda.set_device(self._device)  # A new thread begins on GPU 0, and would create a context there.
        return torch.cuda.stream(self._stream)

    def _record(self) -> None:
        """Records the graph now, because two threads can't record at once."""
        if self._stream is not None:
            self._stream.wait_stream(torch.cuda.current_stream(self._device))
            with torch.inference_mode(), self._on_stream():
                for _ in range(WARM_UP_RUNS + 1):
                    self._run()

    def _run(self) -> None:
        self._executor.run(self._step, (), {})
        if self._stream is not None:
            self._has_acted.record(self._stream)
            self._has_acted.synchronize()

    def _step(self, inputs: tuple[()], fixed: Fixed) -> None:
        begins = state = None
        if self._state is not None:
            begins = self._begins.to(self._device, non_blocking=True)
            state = torch.where(begins.unsqueeze(-1), 0.0, self._state)
        noise = self._noise.to(self._device, non_blocking=True)
        step = ActInputs(self._observations, noise, begins, state)
        actions, results = sample_actions(self._network, self._policy, step, self._results)
        results[ACTIONS] = actions
        if self._state is not None and state is not None:
            results[STATES_BEFORE] = state
            self._state.copy_(results[STATES])
        for name, on_host in self._results.items():
            on_host.copy_(results[name], non_blocking=True)
