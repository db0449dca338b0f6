"""The failure detector, which alone decides whether a node is alive. It runs in the proxy thread.

A node is suspected, and later dead, when its last heartbeat is too old. As in HashiCorp's memberlist, the timeouts
grow with the heartbeat interval and with the size of the cluster:

================ ======================== ======================== ============================
node             counts as a heartbeat    suspected after          dead after
================ ======================== ======================== ============================
a neighbour      any message from it      ``suspect_s``            ``dead_s``
any other node   a relayed heartbeat      ``dead_s`` + relay time  3 ``dead_s`` + relay time
================ ======================== ======================== ============================

A neighbour is judged by its direct connection, because ``overlay_repair`` must replace a broken connection. The
other (*distant*) nodes get more time, because a relaying node may have died, and the overlay must be repaired
first.

The *process table* ``processes`` has one row per rank, for the rank's newest process. A restart *reaps* the old
process: its last heartbeat is dropped, and its env_steps move to the row's ``earlier_env_steps``.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass

from zpala.gossip.membership import Liveness, Member, Membership
from zpala.gossip.messages import AGE_UNIT_S, ENTRIES_SENT_MAX, ProcessEntry
from zpala.gossip.phases import ENDED, EXITING
from zpala.gossip.settings import GossipSettings
from zpala.gossip.topology import Topology

DISTANT_DEAD_FACTOR = 3  # The timeout of a distant node is this many ``dead_s``, plus the relay time.
DETOUR_FACTOR = 2  # Around a dead node, a path may be this many times as long, as in a ring.
# A node that has left is present for this many ``dead_s``. Otherwise stopping a run would clear a suspected node.
JUST_LEFT_FACTOR = 6


@dataclass(slots=True)
class ProcessRecord:
    """One rank's row of the process table: its newest known process, and the env_steps of its earlier processes."""

    entry: ProcessEntry  # the highest counts and the last reported state; use ``heard_at`` instead of its ``age``
    counted: bool = False  # whether an env_steps count of this process has been reported
    heard_at: float = -math.inf  # the time of the process's last heartbeat, on this node's clock
    silent_since: float = -math.inf  # ``heard_at``, plus the pauses of this node since then


class FailureDetector:
    """Records the last heartbeat of every node, and marks silent nodes as suspected or dead."""

    def __init__(self, members: Membership, settings: GossipSettings) -> None:
        self.processes: dict[int, ProcessRecord] = {}  # The keys are ranks.
        self._members = members
        self._settings = settings
        self._relay_s = 0.0  # the longest time that a relayed heartbeat needs to reach this node

    def set_topology(self, topology: Topology, rank: int) -> None:
        """Computes the longest time that a relayed heartbeat needs to reach the node ``rank``.

        At every hop, a process table entry waits for the next heartbeat with room for it, and its age is rounded up.
        """
        heartbeats_per_hop = math.ceil((topology.size - 1) / (ENTRIES_SENT_MAX - 1))
        hop_s = heartbeats_per_hop * self._settings.heartbeat_s + AGE_UNIT_S
        self._relay_s = DETOUR_FACTOR * topology.eccentricity(rank) * hop_s

    @property
    def distant_dead_s(self) -> float:
        """The seconds without a heartbeat after which a node that is not a neighbour counts as dead."""
        return DISTANT_DEAD_FACTOR * self._settings.dead_s + self._relay_s

    def newest(self, rank: int, incarnation: int) -> ProcessRecord:
        """Returns the process table's row for ``rank``, after adding it if necessary.

        A newer ``incarnation`` replaces the row's process, whose env_steps move to ``earlier_env_steps``.
        """
        process = self.processes.get(rank)
        if process is None or process.entry.incarnation < incarnation:
            earlier = 0 if process is None else process.entry.total_env_steps
            process = self.processes[rank] = ProcessRecord(
                ProcessEntry(rank, incarnation, 0, earlier_env_steps=earlier)
            )
        return process

    # ---- heartbeats ------------------------------------------------------------------------------

    def record_message(self, member: Member, now: float) -> Liveness:
        """Marks a peer that has just sent a message as alive, unless it has left; returns its previous liveness."""
        before = member.liveness
        # A peer that can only send, as behind a firewall, gets no more time by repeating its HELLO.
        if member.established or not member.live:
            member.connect_by = now + self._settings.dead_s
        member.heard_at = now
        if before is not Liveness.LEFT:
            member.liveness = Liveness.ALIVE
        return before

    def record_entry(self, entry: ProcessEntry, now: float) -> None:
        """Records the heartbeat in ``entry``, unless a newer heartbeat or a newer process of that rank is known."""
        process = self.newest(entry.rank, entry.incarnation)
        heard_at = now - entry.age * AGE_UNIT_S
        if entry.incarnation == process.entry.incarnation and heard_at >= process.heard_at:
            process.entry = process.entry._replace(
                phase=entry.phase,
                version=entry.version,
                episodes=entry.episodes,
                standing=entry.standing,
                extremes=entry.extremes,
            )
            process.heard_at = heard_at
            process.silent_since = max(process.silent_since, heard_at)

    def detect_pause(self, gap: float, now: float) -> bool:
        """Returns whether this process was paused, and then extends the timeouts of all nodes.

        Call it at every event. A ``gap`` of more than two heartbeat intervals since the last event means that
        *this* process was paused, so the peers' silence is no evidence that they have failed.
        """
        if gap <= 2 * self._settings.heartbeat_s:
            return False
        for member in self._members:
            if member.live:
                member.heard_at = now
            # Resetting this time would make this node wait for a hanging learner again after every pause.
            member.progress_at += gap
        for process in self.processes.values():
            # One interval still counts, so that a node with constant pauses detects deaths, too.
            process.silent_since += gap - self._settings.heartbeat_s
        return True

    # ---- verdicts --------------------------------------------------------------------------------

    def update_liveness(self, now: float) -> list[Member]:
        """Marks silent peers as SUSPECT or DEAD, and returns the peers whose liveness has changed."""
        changed = []
        for member in self._members:
            silence = now - member.heard_at
            if member.live and silence > self._settings.suspect_s:
                after = Liveness.DEAD if silence > self._settings.dead_s else Liveness.SUSPECT
                if after is not member.liveness:
                    member.liveness = after
                    member.was_dead |= after is Liveness.DEAD
                    changed.append(member)
        return changed

    def others(self, now: float) -> list[ProcessEntry]:
        """Returns the process table's entry for every other live node that is not a neighbour."""
        since = now - self.distant_dead_s
        return [
            process.entry
            for rank, process in self.processes.items()
            if rank not in self._members and process.silent_since >= since and process.entry.phase not in EXITING
        ]

    def live(self, neighbours: Iterable[Member], now: float) -> list[ProcessEntry]:
        """Returns a ``ProcessEntry`` for each live peer in ``neighbours``, and for each live non-neighbour."""
        return [member.entry for member in neighbours if member.live] + self.others(now)

    def present(self, neighbours: Iterable[Member], now: float) -> list[ProcessEntry]:
        """Returns the process table's entries of the ``live`` nodes, and of those that have just left."""
        live = {entry.rank for entry in self.live(neighbours, now)}
        left_since = now - JUST_LEFT_FACTOR * self._settings.dead_s
        return [
            process.entry
            for rank, process in self.processes.items()
            if rank in live or (process.entry.phase in EXITING and process.heard_at > left_since)
        ]

    def lost(self, trained_until: float) -> tuple[int, ...]:
        """Returns the suspected or dead ranks that have not finished or left, and so may have kept training.

        ``trained_until`` is the time at which training ended. If a node that is not a neighbour falls silent later, it
        doesn't count, because the nodes that relay its heartbeats leave.
        """
        since = trained_until - self._settings.dead_s - self._relay_s
        ranks = []
        for rank, process in sorted(self.processes.items()):
            member = self._members.get(rank)
            if member is None or member.liveness is Liveness.UNKNOWN:
                is_silent = -math.inf < process.silent_since < since
            else:
                is_silent = member.liveness in (Liveness.SUSPECT, Liveness.DEAD)
            if is_silent and process.entry.phase not in ENDED | EXITING:
                ranks.append(rank)
        return tuple(ranks)
