"""Checks that averaging never changes the sum over all nodes. The protocol doesn't use it.

The ledger records every other change of this sum: the parameters of new nodes, the noise of the learners, the
parameters of nodes that died or left, and the delta of every exchange that only one side applied, because the other got
no confirmation or died. At every instant

    sum over live nodes of (parameters + queued deltas) = the ledger + deltas that only one side has applied so far,

and an exchange may be applied on only one side for a limited time.
"""

import math
from collections import defaultdict
from typing import Any

import numpy as np
from numpy.typing import NDArray

from zpala.gossip.exchange import Exchange
from zpala.gossip.messages import ExchangeId
from zpala.gossip.snapshots import Vector

ROUNDING = 5e-4  # float32 sums of thousands of deltas; one lost delta is usually more than ten times that

Process = tuple[int, int]  # rank, incarnation


class Ledger:
    """Tracks the expected sum. An exchange between live processes may stay one-sided for ``half_s`` seconds."""

    def __init__(self, numel: int, half_s: float, violations: list[str]) -> None:
        self.expected = np.zeros(numel, np.float64)
        self.applied: dict[ExchangeId, list[int]] = defaultdict(list)  # the ranks that have applied each exchange
        self.missing: list[Vector] = []  # deltas that one side applied and the other counted as unconfirmed
        self.deaths = 0  # number of exchanges that stayed one-sided because a process ended
        self.halves: list[float] = []  # lengths of all deltas that only one side has added
        self.worst_error = 0.0
        self._half_s = half_s
        self._violations = violations
        self._half: dict[
            ExchangeId, tuple[Process, Process, Vector, float]
        ] = {}  # (applying process, its peer, delta, time)
        self._given_up: dict[ExchangeId, Process] = {}
        self._gone: set[Process] = set()
        self._in_slot: dict[Process, float] = {}

    # ---- changes of the sum ------------------------------------------------------------------------------------------

    def moved(self, change: Vector | NDArray[np.float64]) -> None:
        """Records a learner's noise, or the parameters of a process that starts (+) or ends (-)."""
        self.expected += change

    def completed(self, me: Process, exchange: Exchange, delta: Vector, now: float) -> None:
        """``me`` applies its delta; the other side must apply its negative."""
        peer, xid = (exchange.peer.rank, exchange.peer.incarnation), exchange.xid
        if me[0] in self.applied[xid]:
            self._violations.append(f"node {me[0]} applied {xid} twice")
        self.applied[xid].append(me[0])
        if xid in self._half:
            theirs = self._half.pop(xid)[2]
            if not np.array_equal(theirs, -delta):
                self._violations.append(f"{xid}: the deltas of its two sides do not cancel")
        elif self._given_up.get(xid) == peer:
            self._settle(delta, counted=True)
        elif peer in self._gone:
            self._settle(delta, counted=False)
        else:
            self._half[xid] = me, peer, delta, now

    def unconfirmed(self, me: Process, exchange: Exchange) -> None:
        """``me`` has given up an exchange that the other side may have applied."""
        half = self._half.pop(exchange.xid, None)
        if half is not None:
            self._settle(half[2], counted=True)
        else:
            self._given_up[exchange.xid] = me

    def ended(self, process: Process) -> None:
        """``process`` died or left: its unfinished exchanges stay one-sided."""
        self._gone.add(process)
        for xid, (me, peer, delta, _) in list(self._half.items()):
            if process in (me, peer):
                del self._half[xid]
                self._settle(delta, counted=False)

    def _settle(self, delta: Vector, counted: bool) -> None:
        self.expected += delta
        self.halves.append(float(np.linalg.norm(delta)))
        if counted:
            self.missing.append(delta)
        self.deaths += not counted

    # ---- checks ------------------------------------------------------------------------------------------------------

    def slot(self, me: Process, exchange: Exchange, now: float) -> None:
        """Records the end of an exchange of ``me``, and checks that it began after the previous one had ended."""
        if exchange.started_at < self._in_slot.get(me, -math.inf):
            self._violations.append(f"node {me[0]} was in two exchanges at once at {exchange.started_at:.3f}")
        self._in_slot[me] = now

    def error(self, total: NDArray[np.float64]) -> float:
        """The largest error of the equation above; ``total`` is its left side."""
        difference = total - self.expected
        for _, _, delta, _ in self._half.values():
            difference -= delta
        return float(np.maximum.reduce(np.abs(difference)))

    def check(self, total: NDArray[np.float64], now: float) -> None:
        error = self.error(total)
        self.worst_error = max(self.worst_error, error)
        if error > ROUNDING:
            self._violations.append(f"{now:.3f}: the sum over the nodes is {error:.3g} away from the ledger")

    def check_halves(self, now: float) -> None:
        """Checks that no exchange has been one-sided for longer than ``half_s`` while both processes live."""
        for xid, (me, peer, _, since) in list(self._half.items()):
            if now - since > self._half_s:
                self._violations.append(
                    f"{now:.3f}: {xid} was applied by node {me[0]} at {since:.3f} and never by node {peer[0]}"
                )
                del self._half[xid]

    def half_applied(self) -> list[Any]:
        """Exchanges that only one side has applied so far."""
        return [xid for xid, lines in self.applied.items() if len(lines) != 2]
