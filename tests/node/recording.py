"""An algorithm that records the calls of the training loop, with the parameters."""

import hashlib
import os
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from zpala.rl.algorithms.a2c import A2C
from zpala.rl.learning.algorithm import Statistics
from zpala.rl.rollout import Rollout


class Call(NamedTuple):
    """``parameters``: f32[numel] when the call began; of ``update``: when it ended."""

    name: str
    parameters: NDArray[np.float32]
    optimizer_steps: int


class Recorder(A2C):
    """A2C, which diverges from all peers: it negates its parameters after update number ``turned_at`` (from 1)."""

    turned_at = 0

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.calls: list[Call] = []
        self.learning_rates: list[float] = []

    def begin(self, rollout: Rollout, progress: float) -> None:
        self._record("begin")
        super().begin(rollout, progress)

    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        self.learning_rates.append(learning_rate)
        statistics = super().update(rollout, learning_rate, progress)
        if self.count("update") + 1 == self.turned_at:
            self.flat.parameters.neg_()
        self._record("update")
        return statistics

    def state_loaded(self) -> None:
        self._record("state_loaded")
        super().state_loaded()

    def count(self, name: str) -> int:
        return sum(call.name == name for call in self.calls)

    def _record(self, name: str) -> None:
        self.calls.append(Call(name, self.flat.parameters.numpy().copy(), self.optimizer.steps))


class ActingLog(A2C):
    """A2C, which appends a digest of the model of each rollout to the file acted-PID."""

    def begin(self, rollout: Rollout, progress: float) -> None:
        model = {name: tensor.detach().numpy() for name, tensor in self.flat.named_parameters().items()}
        with open(f"acted-{os.getpid()}", "a") as file:
            print(digest_of(model), file=file)
        super().begin(rollout, progress)


def digest_of(model: Mapping[str, NDArray[Any]]) -> str:
    return hashlib.sha256(b"".join(model[name].tobytes() for name in sorted(model))).hexdigest()
