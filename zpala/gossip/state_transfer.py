"""State transfer: a node copies the parameters, optimiser state, version and counts of another.

This module runs in the proxy thread. ``Joiner`` receives a state, and ``Donor`` sends one. The
state is sent as whole parts, one after the other, each with its checksum. Both ends use the node's
state parts (arrays f32[numel]):

* The joiner writes the received parts to them. From ``AdoptState`` until the learner has installed
  them, they belong to the learner.
* On the donor's side, they belong to the learner from ``CaptureState`` to ``StateCaptured``; then
  transfers read them. A new state is captured only when no transfer is active. A node that has
  joined can pass on the state that it has received.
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

# A captured state is sent to all nodes that ask within this time, or before the learner's next
# update.
FRESH_S = 1.0
PAUSE_S = 0.4  # The pause after a failed transfer.


class _Stage(Enum):
    """Progress of a node that copies a peer's parameters and optimiser state."""

    IDLE = auto()
    SEARCHING = auto()  # The joiner has no donor yet.
    FETCHING = auto()  # The joiner waits for a part of the state.
    INSTALLING = auto()  # The learner installs the state.


class Joiner:
    """Downloads a peer's parameters and optimiser state, so that this node can join its run.

    If the transfer fails, it tries another peer.
    """

    def __init__(self, node: NodeState, parts: Mapping[str, Vector]) -> None:
        self._node = node
        self._settings = node.settings
        self._parts = dict(parts)
        self._stage = _Stage.IDLE
        self._donor: Member | None = None
        self._donor_incarnation = 0
        self._failed_rank = -1  # The rank of the last donor whose transfer failed.
        self._state_id = 0  # With 0, the joiner accepts any state.
        self._part = 0
        self._adopted: StateData | None = None
        self._search_at = -math.inf  # No donor is chosen before this time.
        self._give_up_at = math.inf
        self._request_session = (
            0  # The session of the last request. Within a session no message is lost.
        )

    @property
    def installing(self) -> bool:
        """Whether the whole state has arrived, and the learner is loading it into its model."""
        return self._stage is _Stage.INSTALLING

    def begin(self) -> None:
        """Starts to copy a peer's parameters and optimiser state; ``on_timer`` chooses the peer."""
        self._reset_to(_Stage.SEARCHING)

    def cancel(self) -> None:
        """Abandons the download of a peer's model, without telling that peer."""
        self._reset_to(_Stage.IDLE)

    def finish(self) -> StateData:
        """Ends the download of a peer's model, after the learner has loaded it.

        Returns the header of the last vector, which has the model's update count and the run's step
        counts. Raises ValueError if no complete model has arrived.
        """
        if self._stage is not _Stage.INSTALLING or self._adopted is None:
            raise ValueError("nothing is being adopted")
        self._stage = _Stage.IDLE
        return self._adopted

    def deadline(self) -> float:
        """Returns when the wait for a part of the model times out (monotonic seconds), or inf."""
        return self._give_up_at

    def on_timer(self, donors: Collection[Member], now: float) -> None:
        """Advances the download of a model from one of ``donors``, the peers that can send one.

        It chooses a peer if it has none, repeats a request after a reconnect, and gives up on a
        peer that is gone or too slow.
        """
        donor = self._donor
        if donor is not None and self._stage is _Stage.FETCHING:
            if now >= self._give_up_at or self._is_gone(donor, donors):
                self._fail(
                    f"{self._node.name(donor)} did not answer within 2 x "
                    "gossip.exchange_timeout_s, or has left",
                    now,
                )
            elif donor.session_out not in (0, self._request_session):
                self._ask(donor)
        if self._stage is _Stage.SEARCHING and donors and now >= self._search_at:
            self._choose(donors, now)

    def _is_gone(self, donor: Member, donors: Collection[Member]) -> bool:
        """Returns whether the sending peer has restarted, died, left, or dropped out of ``donors``.

        A mere reset of the connection doesn't count: the missing part is then requested again.
        """
        return (
            donor.incarnation != self._donor_incarnation
            or not donor.live
            or (donor.established and donor not in donors)
        )

    def _choose(self, donors: Collection[Member], now: float) -> None:
        """Asks a random peer in ``donors`` for its model, avoiding the one that failed last."""
        others = [member for member in donors if member.rank != self._failed_rank]
        candidates = sorted(others or donors, key=lambda member: member.rank)
        donor = self._node.rng.choice(candidates)
        self._donor = donor
        self._donor_incarnation = donor.incarnation
        self._stage = _Stage.FETCHING
        self._state_id = 0
        self._part = 0
        self._ask_next(donor, now)

    def _ask_next(self, donor: Member, now: float) -> None:
        """Requests the next vector of the peer's model or optimiser, and restarts the timeout."""
        self._give_up_at = now + 2 * self._settings.exchange_timeout_s
        self._ask(donor)

    def _ask(self, donor: Member) -> None:
        """Requests the next missing vector of the peer's model or optimiser; keeps the timeout."""
        self._request_session = donor.session_out
        self._node.send(
            donor, StateRequest(session=donor.session_out, state_id=self._state_id, part=self._part)
        )

    def _fail(self, reason: str, now: float) -> None:
        """Logs why downloading a model failed, and prepares to try another peer after a pause."""
        self._node.counters["adoption_failures"] += 1
        if self._donor is not None:
            self._failed_rank = self._donor.rank
        self._node.out.log(
            "warning", f"copying the state of a running node failed: {reason}; trying the next one"
        )
        self._search_at = now + PAUSE_S
        self._reset_to(_Stage.SEARCHING)

    def _reset_to(self, stage: _Stage) -> None:
        """Sets the download's ``stage``, and forgets the sending peer and the timeout."""
        self._stage = stage
        self._donor = None
        self._give_up_at = math.inf

    def on_data(
        self, member: Member, message: StateData, payload: memoryview | None, now: float
    ) -> None:
        """Checks and stores one vector of a peer's parameters or optimiser state.

        It then asks for the next vector, or after the last one tells the learner to load them all.
        A damaged vector makes the download start over, if possible from another peer.
        """
        if member is not self._donor or self._stage is not _Stage.FETCHING:
            return
        # This is the first answer, or the donor no longer has the state that was asked for.
        if message.part == 0 and message.state_id != self._state_id:
            self._state_id = message.state_id
            self._part = 0
        if (message.state_id, message.part) != (self._state_id, self._part):
            return
        name, array = list(self._parts.items())[self._part]
        received = None
        if payload is not None and payload.nbytes == array.nbytes:
            received = np.frombuffer(payload, dtype=np.float32)
        damaged = (
            received is None
            or checksum(received) != message.checksum
            or not np.isfinite(received).all()
        )
        if received is None or damaged or message.run_id != self._node.run_id:
            self._node.counters["adoption_rejected"] += 1
            problem = "damaged" if damaged else "of another run"
            self._fail(f"{name} of {self._node.name(member)} are {problem}", now)
            return
        np.copyto(array, received)
        self._part += 1
        if self._part < len(self._parts):
            self._ask_next(member, now)
            return
        self._adopted = message
        self._reset_to(_Stage.INSTALLING)
        self._node.out.learner(
            AdoptState(version=message.version, optimizer_steps=message.optimizer_steps)
        )


class Donor:
    """Sends this node's parameters and optimiser state to any number of nodes that join."""

    def __init__(
        self,
        node: NodeState,
        parts: Mapping[str, Vector],
        known: Callable[[float], tuple[ProcessEntry, ...]],
    ) -> None:
        self.capturing = False  # Whether the learner is writing to the state parts.
        self._node = node
        self._known = known  # This function returns the table of processes for a joiner.
        self._arrays = tuple(parts.values())
        self._checksums: list[int] = []
        self._state_id = 0
        self._held: StateCaptured | None = None  # The state that is now in the state parts.
        self._held_since = -math.inf
        self._waiting: dict[int, Member] = {}  # The peers that wait for a newer state, by rank.
        # The time of the last request of every active transfer, by (rank, incarnation).
        self._transfers: dict[tuple[int, int], float] = {}

    def array(self, part: int) -> Vector:
        """Returns the parameters (part 0) or an optimiser vector, as copied for joining nodes."""
        return self._arrays[part]

    def on_request(self, member: Member, request: StateRequest, now: float) -> None:
        """Sends a joining peer the requested vector of the parameters or optimiser state.

        If the peer has just begun, or its copy has been replaced, it gets the first vector of a
        recent copy. It may have to wait until the learner has made one.
        """
        held = self._held
        # With a shared batch, a peer that gets an older state would be behind at once.
        fresh_s = 0.0 if self._node.shares_batch else FRESH_S
        if held is not None and request.state_id == self._state_id:
            self._send(member, request.part, now)
        elif held is not None and (
            held.version == self._node.version or now - self._held_since < fresh_s
        ):
            self._send(member, 0, now)
        else:
            # The peer starts over, so its old transfer must not delay the capture.
            self._transfers.pop((member.rank, member.incarnation), None)
            self._waiting[member.rank] = member
            self.on_timer(now)

    def on_timer(self, now: float) -> None:
        """Asks the learner for a new copy of model and optimiser if a joining peer waits for one.

        It waits until no other peer is downloading the old copy.
        """
        if self._waiting and not self.capturing:
            timeout_s = self._node.settings.exchange_timeout_s
            self._transfers = {
                process: requested_at
                for process, requested_at in self._transfers.items()
                if now - requested_at < timeout_s
            }
            if not self._transfers:
                self.capture()

    def withdraw(self) -> None:
        """Stops sending this node's state to joining peers, because it is about to be replaced."""
        self._held = None
        self._waiting.clear()
        self._transfers.clear()

    def capture(self) -> None:
        """Asks the learner for a new copy of its parameters and optimiser state; drops the old."""
        self.capturing = True
        self._held = None
        self._state_id += 1
        self._node.out.learner(CaptureState(state_id=self._state_id))

    def on_captured(self, captured: StateCaptured, now: float) -> bool:
        """Makes the learner's new copy of model and optimiser available to joining peers.

        Returns False, and does nothing, if this is not the copy that was last requested.
        """
        if not self.capturing or captured.state_id != self._state_id:
            return False
        self.capturing = False
        self.hold(captured, now)
        return True

    def hold(self, state: StateCaptured, now: float) -> None:
        """Marks the copy of model and optimiser as ready, and starts sending it to waiting peers.

        The copy must already be in the arrays ``parts``; ``state`` gives its update counts.
        """
        self._state_id += 1
        self._held = state
        self._held_since = now
        self._checksums = [checksum(array) for array in self._arrays]
        waiting = self._waiting
        self._waiting = {}
        for member in waiting.values():
            self._send(member, 0, now)

    def _send(self, member: Member, part: int, now: float) -> None:
        """Sends a joining peer vector ``part`` (0: parameters, others: optimiser state).

        It also records whether that peer's download is still in progress.
        """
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
            run_id=self._node.run_id,
            version=held.version,
            optimizer_steps=held.optimizer_steps,
            processes=self._known(now),
        )
        self._node.answer(member, data, Payload("state", part))
