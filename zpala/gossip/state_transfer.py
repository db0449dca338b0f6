"""State transfer: a node copies parameters, optimiser state, version and counts of another one. Runs in the proxy thread.

``Joiner`` receives, ``Donor`` sends. The state is sent as whole parts, one after the other, each with its checksum.
Both ends use the node's state parts (arrays f32[numel]):

* Joiner: received parts are written to them. From AdoptState until the learner has installed them, they belong to the learner.
* Donor: from CaptureState to StateCaptured they belong to the learner; then transfers read them. A new state is captured only when no
  transfer is active. A node that has joined can pass on the state that it has received.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from enum import Enum, auto

import numpy as np

from zpala.gossip.events import AdoptState, CaptureState, Payload, StateCaptured
from zpala.gossip.membership import Member, NodeState
from zpala.gossip.messages import ProcessEntry, StateData, StateRequest
from zpala.gossip.snapshots import Vector, checksum

# a captured state is sent to all nodes that ask within this time, and until the learner's next update
FRESH_S = 1.0
PAUSE_S = 0.4  # after a failed transfer


class _Stage(Enum):
    IDLE = auto()
    SEARCHING = auto()  # no donor
    FETCHING = auto()  # waiting for part ``_part``
    INSTALLING = auto()  # by the learner


class Joiner:
    """Copies one state from one donor, and tries the next donor when that fails."""

    def __init__(self, node: NodeState, parts: Mapping[str, Vector]) -> None:
        self._node = node
        self._settings = node.settings
        self._parts = dict(parts)
        self._stage = _Stage.IDLE
        self._donor: Member | None = None
        self._donor_incarnation = 0
        self._failed = -1  # rank of the last donor that could not give its state
        self._state_id = 0  # 0: any
        self._part = 0
        self._adopted: StateData | None = None
        self._search_at = -math.inf  # no donor is chosen before
        self._give_up_at = math.inf
        self._asked_in = 0  # session of the last request; within a session nothing is lost

    @property
    def installing(self) -> bool:
        return self._stage is _Stage.INSTALLING

    def begin(self) -> None:
        """Starts a new transfer; ``on_timer`` chooses the donor."""
        self._stop(_Stage.SEARCHING)

    def cancel(self) -> None:
        self._stop(_Stage.IDLE)

    def finish(self) -> StateData:
        """The learner has installed the state; returns its last part."""
        if self._stage is not _Stage.INSTALLING or self._adopted is None:
            raise ValueError("nothing is being adopted")
        self._stage = _Stage.IDLE
        return self._adopted

    def deadline(self) -> float:
        return self._give_up_at

    def on_timer(self, donors: Collection[Member], now: float) -> None:
        """``donors``: the peers whose state can be copied."""
        donor = self._donor
        if donor is not None and self._stage is _Stage.FETCHING:
            if now >= self._give_up_at or self._is_gone(donor, donors):
                self._fail(
                    f"{self._node.name(donor)} did not answer within 2 x gossip.exchange_timeout_s, or has left",
                    now,
                )
            elif donor.session_out not in (0, self._asked_in):
                self._ask(donor)
        if self._stage is _Stage.SEARCHING and donors and now >= self._search_at:
            self._choose(donors, now)

    def _is_gone(self, donor: Member, donors: Collection[Member]) -> bool:
        """Whether the donor has died or left. After a mere reset of the connection, the missing part is requested again."""
        return (
            donor.incarnation != self._donor_incarnation
            or not donor.live
            or (donor.established and donor not in donors)
        )

    def _choose(self, donors: Collection[Member], now: float) -> None:
        others = [member for member in donors if member.rank != self._failed]
        donor = self._donor = self._node.rng.choice(
            sorted(others or donors, key=lambda member: member.rank)
        )
        self._donor_incarnation = donor.incarnation
        self._stage = _Stage.FETCHING
        self._state_id = self._part = 0
        self._ask_next(donor, now)

    def _ask_next(self, donor: Member, now: float) -> None:
        self._give_up_at = now + 2 * self._settings.exchange_timeout_s
        self._ask(donor)

    def _ask(self, donor: Member) -> None:
        self._asked_in = donor.session_out
        self._node.send(
            donor, StateRequest(session=donor.session_out, state_id=self._state_id, part=self._part)
        )

    def _fail(self, why: str, now: float) -> None:
        self._node.counters["adoption_failures"] += 1
        if self._donor is not None:
            self._failed = self._donor.rank
        self._node.out.log(
            "warning", f"copying the state of a running node failed: {why}; trying the next one"
        )
        self._search_at = now + PAUSE_S
        self._stop(_Stage.SEARCHING)

    def _stop(self, stage: _Stage) -> None:
        self._stage = stage
        self._donor = None
        self._give_up_at = math.inf

    def on_data(
        self, member: Member, message: StateData, payload: memoryview | None, now: float
    ) -> None:
        """``payload``: the bytes of the part. After the last one, the learner gets ``AdoptState``."""
        if member is not self._donor or self._stage is not _Stage.FETCHING:
            return
        # the first answer, or the state that was asked for is gone
        if message.part == 0 and message.state_id != self._state_id:
            self._state_id, self._part = message.state_id, 0
        if (message.state_id, message.part) != (self._state_id, self._part):
            return
        name, array = list(self._parts.items())[self._part]
        received = (
            np.frombuffer(payload, dtype=np.float32)
            if payload is not None and payload.nbytes == array.nbytes
            else None
        )
        damaged = (
            received is None
            or checksum(received) != message.checksum
            or not np.isfinite(received).all()
        )
        if received is None or damaged or message.nonce != self._node.nonce:
            self._node.counters["adoption_rejected"] += 1
            self._fail(
                f"{name} of {self._node.name(member)} are {'damaged' if damaged else 'of another run'}",
                now,
            )
            return
        np.copyto(array, received)
        self._part += 1
        if self._part < len(self._parts):
            self._ask_next(member, now)
            return
        self._adopted = message
        self._stop(_Stage.INSTALLING)
        self._node.out.learner(
            AdoptState(version=message.version, optimizer_steps=message.optimizer_steps)
        )


class Donor:
    """Sends this node's state to any number of joiners."""

    def __init__(
        self,
        node: NodeState,
        parts: Mapping[str, Vector],
        known: Callable[[float], tuple[ProcessEntry, ...]],
    ) -> None:
        self.capturing = False  # the learner has the parts
        self._node = node
        self._known = known  # what a joiner must know of the cluster
        self._arrays = tuple(parts.values())
        self._checksums: list[int] = []
        self._state_id = 0
        self._held: StateCaptured | None = None  # the state in the parts
        self._held_since = -math.inf
        self._waiting: dict[int, Member] = {}  # rank -> peer that waits for a newer state
        # (rank, incarnation) -> last request of an active transfer
        self._transfers: dict[tuple[int, int], float] = {}

    def array(self, part: int) -> Vector:
        return self._arrays[part]

    def on_request(self, member: Member, request: StateRequest, now: float) -> None:
        """Sends the requested part. If its state has been replaced, sends the first part of the present or of a new one."""
        held = self._held
        if held is not None and request.state_id == self._state_id:
            self._send(member, request.part, now)
        elif held is not None and (
            held.version == self._node.version or now - self._held_since < FRESH_S
        ):
            self._send(member, 0, now)
        else:
            # it starts over, so its old transfer must not delay the capture
            self._transfers.pop((member.rank, member.incarnation), None)
            self._waiting[member.rank] = member
            self.on_timer(now)

    def on_timer(self, now: float) -> None:
        """Asks the learner for a newer state if a peer waits for one and no transfer is active."""
        if self._waiting and not self.capturing:
            timeout_s = self._node.settings.exchange_timeout_s
            self._transfers = {
                process: at for process, at in self._transfers.items() if now - at < timeout_s
            }
            if not self._transfers:
                self.capture()

    def withdraw(self) -> None:
        """This node's state is about to be replaced: stops all transfers."""
        self._held = None
        self._waiting.clear()
        self._transfers.clear()

    def capture(self) -> None:
        """Asks the learner for its state."""
        self.capturing = True
        self._held = None
        self._state_id += 1
        self._node.out.learner(CaptureState(state_id=self._state_id))

    def on_captured(self, captured: StateCaptured, now: float) -> bool:
        """True when this is the state that was asked for."""
        if not self.capturing or captured.state_id != self._state_id:
            return False
        self.capturing = False
        self.hold(captured, now)
        return True

    def hold(self, state: StateCaptured, now: float) -> None:
        """The parts have ``state``."""
        self._state_id += 1
        self._held, self._held_since = state, now
        self._checksums = [checksum(array) for array in self._arrays]
        waiting, self._waiting = self._waiting, {}
        for member in waiting.values():
            self._send(member, 0, now)

    def _send(self, member: Member, part: int, now: float) -> None:
        held = self._held
        if held is None or member.link is None or part >= len(self._arrays):
            return
        self._transfers[member.rank, member.incarnation] = now
        if part == len(self._arrays) - 1:
            del self._transfers[member.rank, member.incarnation]
        self._node.counters["bytes_sent"] += self._arrays[part].nbytes
        data = StateData(
            session=member.session_in,
            state_id=self._state_id,
            part=part,
            checksum=self._checksums[part],
            nonce=self._node.nonce,
            version=held.version,
            optimizer_steps=held.optimizer_steps,
            processes=self._known(now),
        )
        self._node.answer(member, data, Payload("state", part))
