"""Overlay repair: connects this node to substitute neighbours while nodes of the topology are missing.

This module runs in the proxy thread. ``Topology.repair_peers`` computes the neighbours from the set of live nodes.
A node judges its peers by its direct connections, and other nodes by relayed heartbeats. It then dials every node
whose liveness affects the result, including the missing ones. So a wrong assumption is corrected, and a missing
node is noticed when it returns. A peer whose learner hangs counts as missing, because no parameters pass through it.

Two nodes may compute different neighbours, for example if only one of them has lost its connection to a third node.
So each node says in its HELLO and heartbeats whether it needs the other, and they disconnect only when neither
does.
"""

from zpala.errors import list_names
from zpala.gossip.exchange import ExchangeCoordinator
from zpala.gossip.failure_detector import FailureDetector
from zpala.gossip.membership import Liveness, LocalNodeState, Member
from zpala.gossip.messages import UNNEEDED, Leave, VerdictState
from zpala.gossip.phases import EXITING
from zpala.gossip.session_handshake import SessionHandshakes
from zpala.gossip.startup import DISCOVER_S
from zpala.gossip.state_transfer import Joiner
from zpala.gossip.topology import Topology


class OverlayRepair:
    """Connects to substitute neighbours while nodes of the topology are missing, and disconnects when those return."""

    def __init__(
        self,
        node: LocalNodeState,
        topology: Topology,
        detector: FailureDetector,
        sessions: SessionHandshakes,
        exchanges: ExchangeCoordinator,
        joiner: Joiner,
    ) -> None:
        self._node = node
        self._detector = detector
        self._sessions = sessions
        self._exchanges = exchanges
        self._joiner = joiner
        self._needed: set[int] = set()
        self._substitutes: set[int] = set()  # the neighbours that the topology itself doesn't have
        self._logged_substitutes: set[int] = set()
        self.change_topology(topology)

    def change_topology(self, topology: Topology) -> None:
        self.topology = topology
        self._presence: dict[int, bool] | None = None  # each peer's liveness when ``_needed`` was last computed
        self._detector.set_topology(topology, self._node.rank)

    def advance(self, now: float) -> None:
        """Recomputes the neighbours if a peer's liveness has changed; closes connections that neither side needs."""
        node = self._node
        if node.phase in EXITING:
            return
        presence = {member.rank: self._counts_as_live(member, now) for member in node.members}
        if presence != self._presence or not node.sought <= presence.keys():
            self._apply_rule(presence, now)
        exchange = self._exchanges.current
        for member in list(node.members):
            is_for_start = member.rank in node.sought or member is self._joiner.donor
            member.is_needed = member.rank in self._needed or is_for_start
            if member.is_needed or (member.live and member.needs_this_node):
                continue
            if exchange is None or exchange.peer is not member:
                node.answer(member, Leave(session=member.session_in, reason=UNNEEDED))
                self._sessions.remove(member, now)
        self._log_substitutes(now)

    def on_unneeded(self, member: Member, now: float) -> None:
        """Handles a peer's message that neither node needs their connection (LEAVE with the reason ``UNNEEDED``).

        It removes the peer, or repeats the handshake if this node needs the peer again.
        """
        if not member.is_needed:
            self._sessions.remove(member, now)
            return
        self._exchanges.on_disconnected(member, now)
        self._node.members.unbind(member)
        self._sessions.lost(member, now)

    def _counts_as_live(self, member: Member, now: float) -> bool:
        if member.liveness is Liveness.LEFT:  # A peer that leaves at the end of the run needs no substitute.
            return bool(self._node.finish_reason and member.reported_state.finish_reason)
        if member.verdict.state is VerdictState.DISPUTED and not self._node.finish_reason:
            return False  # It may never average again, so it must not separate the other nodes.
        if member.live and member.established:
            return not self._node.hangs(member, now)
        return member.is_connecting(now) and (member.live or member.is_expected)

    def _apply_rule(self, presence: dict[int, bool], now: float) -> None:
        """Recomputes with ``Topology.repair_peers`` which peers this node needs, and connects to the new ones.

        ``presence`` says for each current peer whether it counts as live. A new peer counts as missing until it
        answers, unless it is a neighbour in the topology or has a recent relayed heartbeat.
        """
        node = self._node
        usual = self.topology.neighbours(node.rank)
        heard_of = {entry.rank for entry in self._detector.others(now)}
        expected = {rank for rank in usual | heard_of if rank not in presence and node.hosts.is_present(rank)}
        live = expected | {rank for rank, is_live in presence.items() if is_live}
        neighbours, missing = self.topology.repair_peers(node.rank, live)
        self._needed = neighbours | missing
        self._substitutes = neighbours - usual
        for rank in sorted(self._needed | node.sought):
            if rank not in presence and node.hosts.is_present(rank):
                member = node.members.add(rank)
                member.is_expected = presence[rank] = rank in expected
                member.connect_by = now + DISCOVER_S
                self._sessions.connect(member, now)
        self._presence = presence

    def _log_substitutes(self, now: float) -> None:
        node = self._node
        if self._substitutes == self._logged_substitutes or not node.is_learning or node.members.is_searching(now):
            return
        self._logged_substitutes = self._substitutes
        if names := [node.hosts[rank].name for rank in sorted(self._substitutes)]:
            node.out.log("info", f"nodes are missing from the topology, so this node averages with {list_names(names)}")
        else:
            node.out.log("info", "this node no longer averages outside the topology")
