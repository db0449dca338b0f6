"""Snapshots, deltas and states between a model and the proxy's arrays."""

from dataclasses import dataclass

import torch

from tests.averaging.vector_model import VectorModel
from zpala.averaging.transfer_buffers import ALONE_S, PUBLISH_SHARE, TransferBufferCopier
from zpala.gossip.events import ApplyAveragingDelta, LoadPeerState

COPY_S = 0.001


@dataclass
class Clock:
    """Advances by ``COPY_S`` at every reading, so that a copy between two readings takes that long."""

    now: float = 100.0

    def __call__(self) -> float:
        self.now += COPY_S
        return self.now


def test_copies_take_a_small_share_of_the_time_and_a_node_alone_publishes_rarely() -> None:
    clock = Clock()
    buffers = TransferBufferCopier(VectorModel(torch.zeros(16)), clock)

    def publishes_after(seconds: float, *, alone: bool) -> bool:
        clock.now += seconds
        buffers.lent_buffer = 0
        buffers.updated()
        return buffers.snapshot(urgent=False, alone=alone) is not None

    assert publishes_after(0.001, alone=True)
    assert 15 <= sum(publishes_after(ALONE_S / 5, alone=True) for _ in range(100)) <= 25
    interval_s = COPY_S / PUBLISH_SHARE
    assert [publishes_after(factor * interval_s, alone=False) for factor in (2.0, 0.5, 1.1)] == [True, False, True]


def test_a_state_that_is_copied_during_a_shared_update_is_the_one_before_it() -> None:
    parameters = torch.zeros(16)
    model = VectorModel(parameters, b"old")
    buffers = TransferBufferCopier(model)
    buffers.keep_state()
    model.extra_state = b"new"
    parameters.add_(1.0)
    buffers.wanted_state_id = 1
    assert buffers.capture() == 1
    assert not buffers.memory.state_parts["parameters"].any()
    assert buffers.extra_state == b"old"
    buffers.updated()
    buffers.wanted_state_id = 2
    assert buffers.capture() == 2
    assert buffers.memory.state_parts["parameters"].all()
    assert buffers.extra_state == b"new"


def test_a_state_that_has_arrived_is_not_overwritten_and_replaces_the_queued_deltas() -> None:
    parameters = torch.zeros(16)
    buffers = TransferBufferCopier(VectorModel(parameters))
    buffers.memory.buffers[0][:] = 1.0
    buffers.deltas.append(ApplyAveragingDelta(sequence=1, buffer=0, rank=1, peer_version=0, distance=0.1))
    buffers.memory.state_parts["parameters"][:] = 5.0
    buffers.peer_state = LoadPeerState(version=3)
    buffers.wanted_state_id = 1
    assert buffers.capture() is None
    assert buffers.load_peer_state() is not None
    assert (buffers.add_deltas(), buffers.applied_through) == ([], 1)
    assert parameters.tolist() == 16 * [5.0]
