"""State transfer: a node loads the parameters, optimiser state, version and counts of another.

This module runs in the proxy thread. ``Joiner`` receives a state, and ``Donor`` sends one. The state is sent part
by part, in ``chunks``, with checksums. The extra state, if there is any, is the last part. The other parts are vectors,
for which both sides use the arrays ``TransferBuffers.state_parts`` (f32[numel]):

* The joiner writes the received parts to these arrays. From ``LoadPeerState`` until the learner has loaded the
  state, the learner owns the arrays.
* On the donor's side, the learner owns the arrays from ``CaptureTrainingState`` to ``StateCaptured``; then
  transfers read them. Before a new state is captured, active transfers get a copy of the old one, so that a slow
  joiner delays no other. A node that has joined can serve the state that it has received to other joiners.
"""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

import numpy as np

from zpala.gossip.chunks import Reassembly, chunk_end
from zpala.gossip.events import CaptureTrainingState, LoadPeerState, PayloadRef, StateCaptured
from zpala.gossip.heartbeats import ProcessTable
from zpala.gossip.membership import LocalNodeState, Member
from zpala.gossip.messages import STEPS_MAX, TrainingStateData, TrainingStateRequest
from zpala.gossip.snapshots import Vector, checksum

FRESH_S = 1.0  # The longest time for which a state is reused although the learner has a newer one.
PAUSE_S = 0.4  # The back-off after a failed transfer.
TRIAL_CHUNKS = 4  # A donor's speed is judged after the time of this many chunks.


class Joiner:
    """Downloads a peer's training state (parameters and optimiser state). If that fails, it tries another peer."""

    def __init__(self, node: LocalNodeState, parts: Mapping[str, Vector], extra_bytes_max: int) -> None:
        # The header of the last part, from the end of the transfer until the learner has loaded the state; else None.
        self.arrived: TrainingStateData | None = None
        self.extra_state = b""  # the extra state of the last complete transfer
        self.give_up_at = math.inf  # the deadline for the next chunk
        self._node = node
        self._parts = list(parts.items())
        self.donor: Member | None = None
        self._donor_incarnation = 0
        self._failed_rank = -1  # The rank of the last donor whose transfer failed.
        self._state_id = 0  # With 0, the joiner accepts any state.
        self._part = 0
        self._incoming = Reassembly(0)
        self._part_bytes_max = [*(array.nbytes for array in parts.values()), extra_bytes_max]
        self._received_bytes = 0  # in the current transfer
        self._asked_at = 0.0
        self._trial_ends_at = math.inf
        self._trials: dict[Member, int] = {}  # the bytes that each donor had sent at the end of its trial
        self._search_at = -math.inf  # No donor is chosen before this time.
        self._request_session = 0  # The session of the last request. Only a new session can have lost that request.

    def reset(self) -> None:
        """Ends any download of a training state, without telling the peer that sends it."""
        self.arrived = None
        self.give_up_at = math.inf
        self.donor = None
        self._trials.clear()
        self._begin_part(0)

    def advance(self, donors: Collection[Member], now: float) -> None:
        """Drives the download of a training state: abandons a failed sender, and picks one of ``donors`` if needed.

        After a reconnect to the current sender, it repeats the last request.
        """
        donor = self.donor
        if donor is not None:
            if now >= self.give_up_at or self._is_gone(donor, donors):
                reason = "did not answer within 2 x gossip.exchange_timeout_s, or has left"
                self._fail(donor, f"{self._node.name(donor)} {reason}", now)
            elif donor.session_out not in (0, self._request_session):
                self._ask(donor, now)
            elif now >= self._trial_ends_at:
                self._end_trial(donor, donors, now)
        if self.donor is None and donors and now >= self._search_at:
            others = [member for member in donors if member.rank != self._failed_rank]
            self._choose(others or donors, now)

    def _end_trial(self, donor: Member, donors: Collection[Member], now: float) -> None:
        """Tries one other donor if the transfer is slow, and returns to the first if that was much faster.

        If both are slow, the slow link is probably this node's own.
        """
        self._trial_ends_at = math.inf
        received_bytes = self._trials[donor] = self._received_bytes
        if 2 * received_bytes >= sum(array.nbytes for _, array in self._parts):
            return
        if len(self._trials) == 1:
            better = [member for member in donors if member is not donor]
        else:
            better = [member for member in donors if self._trials.get(member, 0) > 2 * received_bytes]
        if better:
            self._choose(better, now)

    def _is_gone(self, donor: Member, donors: Collection[Member]) -> bool:
        """Returns whether ``donor``, which sends its training state, has restarted, died or dropped out of ``donors``.

        A connection reset alone doesn't count.
        """
        return (
            donor.incarnation != self._donor_incarnation
            or not donor.live
            or (donor.established and donor not in donors)
        )

    def _choose(self, donors: Collection[Member], now: float) -> None:
        donor = self._node.rng.choice(sorted(donors, key=lambda member: member.rank))
        self.donor = donor
        self._donor_incarnation = donor.incarnation
        self._state_id = 0
        self._trial_ends_at = math.inf
        self._begin_part(0)
        self._ask_next(donor, now)

    def _begin_part(self, part: int) -> None:
        self._part = part
        self._incoming = Reassembly(self._part_bytes_max[part])

    def _ask_next(self, donor: Member, now: float) -> None:
        self.give_up_at = now + 2 * self._node.settings.exchange_timeout_s
        self._ask(donor, now)

    def _ask(self, donor: Member, now: float) -> None:
        self._request_session = donor.session_out
        self._asked_at = now
        request = TrainingStateRequest(
            session=donor.session_out,
            state_id=self._state_id,
            part=self._part,
            age_max_ms=round(1000 * self._age_max_s(now)),
            offset=self._incoming.offset,
            bytes_max=donor.chunk_size.nbytes,
        )
        self._node.send(donor, request)

    def _age_max_s(self, now: float) -> float:
        """Returns how many seconds old a peer's copy of its training state may be, if that peer has trained since."""
        # An outdated state would undo the updates of a running node. With shared transitions, the node would
        # immediately be behind again.
        if self._node.committed or self._node.shares_steps:
            return 0.0
        # Nodes that waited for the run to start get its initial state. A node that starts later gets a newer one.
        return min(now - self._node.started_at, FRESH_S)

    def _fail(self, donor: Member, reason: str, now: float) -> None:
        self._node.counters["adoption_failures"] += 1
        self._node.out.log("warning", f"copying the state of a running node failed: {reason}; trying the next one")
        self._failed_rank = donor.rank
        donor.chunk_size.record_timeout()
        self._search_at = now + PAUSE_S
        self.reset()

    def on_data(self, member: Member, message: TrainingStateData, payload: memoryview | None, now: float) -> None:
        """Takes a chunk of the donor's training state, and checks each complete part, such as the parameters.

        Then it requests the next chunk. After the last part, it tells the learner to load the state.
        """
        if member is not self.donor:
            return
        chunk_s = self._node.settings.chunk_s
        # This is the first answer, or the donor no longer has the state that was asked for.
        is_first = (message.part, message.offset) == (0, 0) and message.state_id != self._state_id
        if is_first:
            self._state_id = message.state_id
            self._received_bytes = 0
            self._trial_ends_at = math.inf if member in self._trials else now + TRIAL_CHUNKS * chunk_s
            self._begin_part(0)
        if (message.state_id, message.part, message.offset) != (self._state_id, self._part, self._incoming.offset):
            return
        if payload is not None:
            if not is_first:  # The first answer may have waited for the donor's learner.
                member.chunk_size.record(payload.nbytes, now - self._asked_at, chunk_s)
            self._received_bytes += payload.nbytes
            counters = self._node.counters
            counters["state_bytes_max"] = max(counters["state_bytes_max"], self._received_bytes)
            if message.remaining_bytes and self._incoming.add(payload, message.remaining_bytes):
                self._ask_next(member, now)
                return
            payload = self._incoming.finish(payload)
        is_possible = message.version <= STEPS_MAX
        is_intact = is_possible and self._store(payload, message.checksum)
        if not is_intact or message.run_id != self._node.run_id:
            self._node.counters["adoption_rejected"] += 1
            name = self._parts[self._part][0] if self._part < len(self._parts) else "extra state"
            problem = "of another run" if is_intact else "damaged"
            self._fail(member, f"{name} of {self._node.name(member)} are {problem}", now)
            return
        if self._part + 1 < _part_count(self._node, len(self._parts)):
            self._begin_part(self._part + 1)
            self._ask_next(member, now)
            return
        self.reset()
        self.arrived = message
        self._node.out.learner(LoadPeerState(version=message.version, extra_state=self.extra_state))

    def _store(self, payload: memoryview | None, digest: int) -> bool:
        """Stores the part of a peer's training state that has just arrived, and returns whether it is intact."""
        if self._part == len(self._parts):
            self.extra_state = bytes(payload or b"")
            return checksum(self.extra_state) == digest
        _, array = self._parts[self._part]
        if (received := _intact_vector(payload, array.nbytes, digest)) is not None:
            np.copyto(array, received)
        return received is not None


def _part_count(node: LocalNodeState, vectors: int) -> int:
    return vectors + 1 if node.has_extra_state else vectors


def _intact_vector(payload: memoryview | None, nbytes: int, digest: int) -> Vector | None:
    """Returns the payload as a vector if it is finite, and has this size and checksum."""
    if payload is None or payload.nbytes != nbytes:
        return None
    vector = np.frombuffer(payload, dtype=np.float32)
    return vector if checksum(vector) == digest and np.isfinite(vector).all() else None


@dataclass(slots=True, eq=False)
class _HeldState:
    """A training state that a donor serves."""

    state_id: int
    header: StateCaptured | TrainingStateData
    extra_state: bytes
    checksums: list[int]
    since: float
    copies: tuple[bytes, ...] = ()  # the vectors, once ``Donor.arrays`` are needed for a newer state


class Donor:
    """Sends this node's training state (parameters and optimiser state) to any number of nodes that join."""

    def __init__(self, node: LocalNodeState, parts: Mapping[str, Vector], known: ProcessTable) -> None:
        self.capturing = False  # Whether the learner is writing to the state parts.
        self.arrays = tuple(parts.values())
        self._node = node
        self._known = known
        self._state_id = 0
        self._held: _HeldState | None = None  # the state in ``arrays``
        # The peers that wait for a newer state, and their requests, by rank.
        self._waiting: dict[int, tuple[Member, TrainingStateRequest]] = {}
        # The state of every active transfer and the time of its last request, by the joiner's rank.
        self._transfers: dict[int, tuple[_HeldState, float]] = {}

    def on_request(self, member: Member, request: TrainingStateRequest, now: float) -> None:
        """Sends the requested chunk of this node's training state, if that state is still available.

        Otherwise it sends the first chunk of a recent state. The learner may have to capture such a state first.
        """
        held = self._held
        state, _ = self._transfers.pop(member.rank, (held, now))
        if state is not None and request.state_id == state.state_id:
            self._send(member, state, request, now)
            return
        request = replace(request, part=0, offset=0)
        is_recent = held is not None and now - held.since < request.age_max_ms / 1000
        if held is not None and (held.header.version == self._node.version or is_recent):
            self._send(member, held, request, now)
        else:
            self._waiting[member.rank] = (member, request)
            self.advance(now)

    def advance(self, now: float) -> None:
        """Forgets abandoned transfers, and asks the learner to copy its training state if a peer waits for that."""
        for rank, (_, requested_at) in list(self._transfers.items()):
            if now - requested_at > 2 * self._node.settings.exchange_timeout_s:
                del self._transfers[rank]
        if self._waiting and not self.capturing and not self._node.standing.verdict.is_faulty:
            self.capture()

    def withdraw(self) -> None:
        """Stops serving this node's training state to peers, because that state is about to be replaced."""
        self._held = None
        self._waiting.clear()
        self._transfers.clear()

    def capture(self) -> None:
        if self._held is not None and any(state is self._held for state, _ in self._transfers.values()):
            self._held.copies = tuple(array.tobytes() for array in self.arrays)
        self.capturing = True
        self._held = None
        self._state_id += 1
        self._node.out.learner(CaptureTrainingState(state_id=self._state_id))

    def on_captured(self, captured: StateCaptured, now: float) -> bool:
        """Begins to serve the training state that the learner has copied, and returns True.

        It returns False instead if ``captured`` doesn't answer the pending ``CaptureTrainingState``.
        """
        if not self.capturing or captured.state_id != self._state_id:
            return False
        self.capturing = False
        if not self._node.standing.verdict.is_faulty:  # Otherwise the peers wait, or ask another node.
            self.hold(captured, captured.extra_state, now)
        return True

    def hold(self, state: StateCaptured | TrainingStateData, extra_state: bytes, now: float) -> None:
        """Begins to serve the training state that is now in ``arrays``, and sends its first part to waiting peers."""
        self._state_id += 1
        checksums = [*map(checksum, self.arrays), checksum(extra_state)]
        self._held = _HeldState(self._state_id, state, extra_state, checksums, now)
        for member, request in self._waiting.values():
            self._send(member, self._held, request, now)
        self._waiting.clear()

    def _send(self, member: Member, state: _HeldState, request: TrainingStateRequest, now: float) -> None:
        part = request.part
        count = _part_count(self._node, len(self.arrays))
        if member.link is None or part >= count:
            return
        if part < len(self.arrays):
            size = self.arrays[part].nbytes
            payload = PayloadRef("bytes", data=state.copies[part]) if state.copies else PayloadRef("state", part)
        else:
            size = len(state.extra_state)
            payload = PayloadRef("bytes", data=state.extra_state)
        start = min(request.offset, size)
        stop = chunk_end(start, request.bytes_max, size)
        if part < count - 1 or stop < size:
            self._transfers[member.rank] = (state, now)
        if part < len(self.arrays):
            self._node.counters["bytes_sent"] += stop - start
        data = TrainingStateData(
            session=member.session_in,
            state_id=state.state_id,
            part=part,
            checksum=state.checksums[part],
            run_id=self._node.run_id,
            version=state.header.version,
            processes=self._known.entries(now),
            model_return=self._node.model_return(now),
            offset=start,
            remaining_bytes=size - stop,
        )
        self._node.answer(member, data, replace(payload, start=start, stop=stop))
