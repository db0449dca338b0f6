"""Copies between a model and the transfer buffers that the proxy (the gossip thread) lends to the learner.

This module runs in the learner thread. An array belongs to one thread at a time, so there are no locks.
``gossip.events`` has the ownership rules.
"""

import math
import time
from collections.abc import Callable

import torch
from torch import Tensor

from zpala.averaging.model_interface import AveragedModel
from zpala.gossip.events import ApplyAveragingDelta, LoadPeerState
from zpala.gossip.magnitudes import ModelMeter
from zpala.gossip.messages import Magnitudes
from zpala.gossip.protocol_arguments import BUFFERS_MIN, TransferBuffers

PUBLISH_SHARE = 0.05  # largest fraction of the learner's time that copying snapshots may take
ALONE_S = 0.1  # shortest time between two snapshots of a node without live peers


class TransferBufferCopier:
    """Copies parameters, averaging deltas and training state between a model and the gossip thread's transfer buffers.

    It queues the gossip thread's requests, and serves them when the learner is between two optimiser steps.
    """

    def __init__(self, model: AveragedModel, clock: Callable[[], float] = time.monotonic) -> None:
        # The connection stores the proxy's requests in these four attributes.
        self.lent_buffer: int | None = None
        self.deltas: list[ApplyAveragingDelta] = []
        self.wanted_state_id: int | None = None
        self.peer_state: LoadPeerState | None = None

        self.changed = True  # whether the parameters have changed since the last snapshot
        self.applied_through = 0  # the number of the last delta that was applied or dropped
        self.extra_state = b""  # the extra state of the last capture
        self._model = model
        self._clock = clock
        self._buffers = [self._lendable(model.schema.numel) for _ in range(BUFFERS_MIN)]
        self._state = {name: self._lendable(size) for name, size in model.state_sizes.items()}
        self._kept_state: dict[str, Tensor] = {}
        self._published_at = -math.inf
        self._published_through = 0  # the number of the last delta that a snapshot contains
        self._copy_s = 0.0  # the duration of copying the last snapshot
        self.memory = TransferBuffers(
            model.schema,
            [buffer.numpy() for buffer in self._buffers],
            {name: vector.numpy() for name, vector in self._state.items()},
            model.extra_bytes_max,
        )

    @torch.no_grad()
    def measure(self) -> Magnitudes:
        """Returns the sizes of the model. It uses a transfer buffer, so call it before the proxy starts."""
        self._model.copy_parameters(self._buffers[0])
        return ModelMeter(self._model.schema).measure(self.memory.buffers[0], [], updates=0)

    def _lendable(self, size: int) -> Tensor:
        # Dtype and device are explicit, because a training loop may change PyTorch's defaults.
        is_pinned = self._model.device.type == "cuda"
        return torch.empty(size, dtype=torch.float32, device="cpu", pin_memory=is_pinned)

    @torch.no_grad()
    def snapshot(self, *, urgent: bool, alone: bool) -> int | None:
        """Copies changed parameters into the lent transfer buffer. Returns its index, or None if it copies nothing.

        Copies are rate-limited, unless they are ``urgent`` or contain a new averaging delta. The limit is stricter if
        the node is ``alone`` (has no live peers).
        """
        now = self._clock()
        interval_s = max(self._copy_s / PUBLISH_SHARE, ALONE_S if alone else 0.0)
        # The buffer of a delta becomes free only when a snapshot contains the delta, so such a
        # snapshot doesn't wait.
        due = urgent or self.applied_through > self._published_through or now - self._published_at >= interval_s
        due |= self.wanted_state_id is not None  # The proxy judges the snapshot before it serves the state.
        buffer = self.lent_buffer
        if buffer is None or not self.changed or not due:
            return None
        self._model.copy_parameters(self._buffers[buffer])
        self.lent_buffer = None
        self.changed = False
        self._published_at = now
        self._published_through = self.applied_through
        self._copy_s = self._clock() - now
        return buffer

    @torch.no_grad()
    def add_deltas(self) -> list[ApplyAveragingDelta]:
        """Adds the queued averaging deltas to the parameters, and returns those deltas."""
        deltas = self._take_deltas()
        for delta in deltas:
            self._model.add(self._buffers[delta.buffer].to(self._model.device, non_blocking=True))
        return deltas

    def _take_deltas(self) -> list[ApplyAveragingDelta]:
        deltas = self.deltas
        if deltas:
            self.applied_through = deltas[-1].sequence
            self.changed = True
        self.deltas = []
        return deltas

    @torch.no_grad()
    def load_peer_state(self) -> LoadPeerState | None:
        """Loads a peer's training state into the model if one has arrived. Returns its event, or else None."""
        peer_state = self.peer_state
        if peer_state is not None:
            self._take_deltas()  # These deltas belong to the parameters that are replaced.
            self._model.load_peer_state(self._state, peer_state.extra_state)
            self.peer_state = None
            self.changed = True
        return peer_state

    @torch.no_grad()
    def capture(self) -> int | None:
        """Copies the training state into the transfer buffers if a peer has requested it. Returns the request's id."""
        state_id = self.wanted_state_id
        # The same vectors hold an incoming peer state until that has been loaded.
        if state_id is None or self.peer_state is not None:
            return None
        if self._kept_state:
            for name, vector in self._kept_state.items():
                self._state[name].copy_(vector)
        else:
            self.extra_state = self._model.capture(self._state)
        self.wanted_state_id = None
        return state_id

    @torch.no_grad()
    def keep_state(self) -> None:
        """Copies the training state before an update. Until ``updated``, ``capture`` gives peers that copy."""
        self._kept_state = {
            name: torch.empty_like(vector, device=self._model.device) for name, vector in self._state.items()
        }
        self.extra_state = self._model.capture(self._kept_state)

    def updated(self) -> None:
        self._kept_state = {}
        self.changed = True
