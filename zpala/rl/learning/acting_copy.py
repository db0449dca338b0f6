"""A second instance of an algorithm, which chooses actions while the first one learns.

On a GPU, it has its own CUDA stream, so that its small kernels don't queue behind the update. Two rules order the
streams. The acting stream waits for each copy of the parameters. And the host waits for each action, so whatever
acting has read or written is complete before the learner's next work begins.
"""

from contextlib import AbstractContextManager, nullcontext

import torch

from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.cuda_graphs import CudaRecorder, GraphExecutor
from zpala.rl.learning.policy_gradient_base import STATES
from zpala.rl.rollout import Rollout

HIGH_PRIORITY = -1


class ActingCopy:
    """Acts with ``actor``, whose parameters are those that ``learner`` had at the last ``refresh``."""

    def __init__(self, learner: Algorithm, actor: Algorithm) -> None:
        self._learner = learner
        self._actor = actor
        actor.generator = learner.generator  # A node reseeds only the learner.
        self._stream = None
        if learner.device.type == "cuda":
            self._stream = torch.cuda.Stream(learner.device, priority=HIGH_PRIORITY)  # type: ignore[no-untyped-call]
            if actor.executor.RECORDS:
                actor.executor = GraphExecutor(CudaRecorder(actor.device, HIGH_PRIORITY))

    def refresh(self) -> None:
        """Copies the learner's parameters. Call it between updates."""
        self._actor.flat.parameters.copy_(self._learner.flat.parameters)
        if self._stream is not None:
            self._stream.wait_stream(torch.cuda.current_stream(self._learner.device))

    def begin(self, rollout: Rollout, progress: float) -> None:
        with self._on_stream():
            self._actor.begin(rollout, progress)

    def act(self, rollout: Rollout, t: int, columns: slice, previous: Rollout) -> None:
        """Stores the actions for step ``t`` in the ``columns`` of ``rollout``, which follows the ``previous`` one."""
        with self._on_stream():
            if t == 0:
                rollout.continue_from(previous, columns)
                if STATES in rollout.extra:
                    rollout.extra[STATES][-1, columns] = previous.extra[STATES][-1, columns]
            start, stop = columns.start, columns.stop
            rollout.set_actions(t, start, stop, self._actor.act(rollout, t, start, stop))

    def _on_stream(self) -> AbstractContextManager[object]:
        return nullcontext() if self._stream is None else torch.cuda.stream(self._stream)
