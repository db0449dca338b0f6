"""The entry point of the protocol: every call takes an event and the time, and returns actions.

The protocol has no sockets, threads or clock, so equal inputs give equal outputs.
``network/proxy.py`` connects it to real ones, and the simulator to virtual ones. This module passes
each event to the part that handles it, and then lets all parts act on the changes. The parts share
one ``NodeState``.

The proxy makes these calls, and carries out the actions that each returns, in their order:

* ``start``, once at the beginning.
* ``on_up`` for every frame on the ROUTER, and ``on_down`` for every message on a DEALER.
* ``on_bad_frame`` instead, if the codec raises ProtocolError.
* ``on_timer`` after polling the sockets until ``deadline()``, but for at most 100 ms.
* ``on_sent`` exactly once for every ``SendDown`` with a payload, when its bytes have been copied or
  sending has failed.
"""

from __future__ import annotations

import math
import random
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

from zpala.gossip import messages as m
from zpala.gossip.arguments import Cluster, Goal, History, Identity, ModelMemory
from zpala.gossip.codec import clip
from zpala.gossip.events import (
    Action,
    Hangup,
    Payload,
    Published,
    SendDown,
    SnapshotLent,
    StateCaptured,
    Terminate,
)
from zpala.gossip.exchange import Exchanges
from zpala.gossip.heartbeats import Heartbeats, KnownProcesses
from zpala.gossip.hosts import HostList
from zpala.gossip.membership import (
    AVERAGED_WITHIN_S,
    ENDED,
    WARM_UPDATES,
    Liveness,
    Member,
    Membership,
    NodeState,
    Phase,
)
from zpala.gossip.partners import Partners
from zpala.gossip.parts import Parts
from zpala.gossip.sessions import Sessions
from zpala.gossip.shutdown import Shutdown
from zpala.gossip.snapshots import BufferPool, Shadow, Vector
from zpala.gossip.startup import Startup
from zpala.gossip.state_transfer import Donor, Joiner
from zpala.gossip.topology import Topology

# After a peer has rejected this node's key, this node starts no run for this time. It exceeds the
# longest pause between two connection attempts.
DENIED_S = 75.0
PHASE_CHANGES_MAX = 8  # The largest number of phases that the node can pass through in one event.


class Protocol:
    """One node's logic for joining a run, averaging parameters with peers, and leaving.

    It does no I/O: its methods take an event and the time, and return the actions that the caller
    must carry out. It is not thread-safe; the network thread (the proxy) makes all calls.

    Args:
        identity: The rank and restart number of this process.
        cluster: The nodes of the run, and the rules by which they average.
        goal: The conditions that end the run.
        history: The training that preceded this process.
        memory: The arrays for copies of the model.
        rng: The only source of randomness.
        now: The time in monotonic seconds.
        stoppable: Whether ``zpala stop`` may end this process.
    """

    def __init__(
        self,
        identity: Identity,
        cluster: Cluster,
        goal: Goal,
        history: History,
        memory: ModelMemory,
        *,
        rng: random.Random,
        now: float,
        stoppable: bool = False,
    ) -> None:
        _check_size(cluster.topology, cluster.hosts)
        self._node = NodeState(
            rank=identity.rank,
            hosts=cluster.hosts,
            settings=cluster.settings,
            incarnation=identity.incarnation,
            members=Membership(cluster.topology.neighbours(identity.rank), cluster.settings, now),
            rng=rng,
            since=now,
            version=history.version,
            shares_batch=cluster.part_bytes_max > 0,
        )
        self.payload_bytes_max = max(memory.schema.nbytes, cluster.part_bytes_max)
        self._name = cluster.hosts[identity.rank].name
        self._stoppable = stoppable
        self._env_steps_made = 0  # This count includes the steps of a long rollout so far.
        self._warned_isolated = False  # Whether the log says that no peer averages with this node.
        # The last time at which a peer connected, or this process continued after a long pause.
        self._met_at = now
        self._topology_name = cluster.topology.name
        self._sessions = Sessions(
            self._node,
            cluster.agreement,
            cluster.versions,
            self._name,
            self._on_peer_restarted,
            lambda run_id, now: self._startup.gives_way(run_id, now),
        )
        self._pool = BufferPool(memory.buffers)
        self._shadow = Shadow(self._pool)
        self._lent: set[int] = set()
        self._exchanges = Exchanges(self._node, memory.schema, self._pool, self._shadow)
        self._partners = Partners(self._node, self._exchanges, self._rejoin, now)
        self._known = KnownProcesses(self._node, goal.budget, history.resumed)
        self._joiner = Joiner(self._node, memory.state_parts)
        self._donor = Donor(self._node, memory.state_parts, self._known.entries)
        resumed = history.resumed
        own_run_id = identity.run_id if resumed is None else resumed.run_id
        self._startup = Startup(
            self._node,
            self._known,
            self._joiner,
            self._donor,
            own_run_id,
            resumed is not None,
            history.starts_anew,
            cluster.start_limit_s,
        )
        self._shutdown = Shutdown(
            self._node, self._known, self._exchanges, self._shadow, self._partners.drain, goal
        )
        self._parts = Parts(self._node, cluster.part_bytes_max)
        self._heartbeats = Heartbeats(self._node, self._known, self._exchanges, self._parts, now)
        self._counters = self._node.counters
        self._now = now

    @property
    def buffers(self) -> Sequence[Vector]:
        """The reusable arrays for copies of the parameters and for the results of averaging.

        Events refer to them by their index.
        """
        return self._pool.buffers

    @property
    def phase(self) -> Phase:
        """The stage that this node has reached in its run, such as WAITING or RUNNING."""
        return self._node.phase

    @property
    def run_id(self) -> bytes:
        """The id of the run; empty while this node waits for the start."""
        return self._node.run_id

    @property
    def has_peer(self) -> bool:
        """Whether a live peer is connected in both directions."""
        return self._sessions.has_live_peers()

    def payload_bytes(self, payload: Payload) -> memoryview:
        """Returns the bytes to send, given the reference ``payload``."""
        if payload.source == "part":
            return memoryview(payload.data)
        if payload.source == "buffer":
            return self._pool[payload.index].data.cast("B")
        return self._donor.array(payload.index).data.cast("B")

    # ---- time ------------------------------------------------------------------------------------

    def start(self, now: float) -> list[Action]:
        """Begins to connect to the neighbours. Call it once, before any event.

        If hosts.txt lists only this node, it starts the run without waiting.
        """
        node = self._node
        self._lend()
        node.enter(Phase.WAITING, now)
        size = len(node.hosts.present or node.hosts)
        if self._topology_name == "full" and len(node.members) < size - 1:
            text = f"topology full: of {size} nodes each averages with {len(node.members)}"
            node.out.log("info", f"{text}, not with all")
        self._sessions.start(now)
        self._heartbeats.due_at = now + node.settings.heartbeat_s
        return self._advance(now)

    def on_timer(self, now: float) -> list[Action]:
        """Handles timeouts, and sends due heartbeats and handshakes. Call it at any time."""
        if self._begin_event(now):
            self._exchanges.on_timer(now)
            if now >= self._heartbeats.due_at:
                self._send_heartbeats(now)
            self._sessions.on_timer(now)
        return self._advance(now)

    def deadline(self) -> float:
        """Returns the time by which ``on_timer`` must be called; inf after this node's end."""
        if self._node.halted or self._node.phase is Phase.LEAVING:
            return math.inf
        return min(
            self._heartbeats.due_at,
            self._sessions.deadline(),
            self._exchanges.deadline(),
            self._partners.due_at,
            self._shutdown.deadline(),
            self._startup.deadline(self._now),
            self._parts.deadline() if self._spreads_parts else math.inf,
        )

    @property
    def _spreads_parts(self) -> bool:
        return self._node.shares_batch and self._node.committed

    def _begin_event(self, now: float) -> bool:
        """Returns whether to handle an event, which is True unless this node has failed.

        It also records the time. If this process was paused since the last event, it restarts the
        peers' timeouts.
        """
        if now - self._now > self._node.settings.dead_s:
            self._met_at = now
        self._now = now
        if self._node.halted:
            return False
        if self._node.members.detect_pause(now):
            self._exchanges.on_pause_ended(now)
            self._counters["pauses"] += 1
            # An environment that doesn't release the GIL pauses the proxy at every step.
            if _should_log(self._counters["pauses"]):
                self._node.out.log(
                    "warning", "this process was paused or very slow: peer timeouts were reset"
                )
            self._node.changed = True
        return True

    def _advance(self, now: float) -> list[Action]:
        """Acts on the state that an event has left, and returns all queued actions.

        Where due, it starts or joins the run, asks a peer to average, ends the run, and reports
        changes to peers and learner.
        """
        node = self._node
        self._now = now
        if not node.halted and node.phase is not Phase.LEAVING:
            for _ in range(PHASE_CHANGES_MAX):
                before = node.phase
                self._startup.step(now)
                self._known.follow_run()
                if node.phase is before:
                    break
            if self._spreads_parts:
                self._parts.advance(now)
                self._catch_up(now)
            self._partners.due_at = math.inf
            if node.committed:  # A node that is copying a peer's state must learn of the end, too.
                self._shutdown.check_finish(now)
            if node.active:
                self._donor.on_timer(now)
                if node.settings.enabled and not self._shutdown.stopping:
                    self._partners.offer(now)
                self._shutdown.check_drained(now)
            self._shutdown.check_stop(now)
            if node.announce:
                self._send_heartbeats(now)
            elif node.changed:
                node.changed = False
                self._heartbeats.send_view_if_changed(now)
        return node.out.take()

    def _catch_up(self, now: float) -> None:
        """Begins to copy a neighbour's state if the learner has missed a shared update."""
        node = self._node
        is_learning = node.phase is Phase.RUNNING and not node.finish_reason
        if not is_learning or self._donor.capturing or self._shutdown.stopping:
            return
        if (leader := self._parts.leader(now)) is not None:
            self._counters["missed_updates"] += 1
            if _should_log(self._counters["missed_updates"]):
                text = f"this node has missed an update, and copies {node.name(leader)}'s state"
                node.out.log("info", text)
            self._startup.rejoin(leader, now)
            self._startup.step(now)

    def _send_heartbeats(self, now: float) -> None:
        """Marks silent peers as suspect or dead, sends heartbeats, and warns if isolated.

        It also reconnects to dead peers, and aborts an exchange with a silent or dead one.
        """
        for member in self._node.members.update_liveness(now):
            self._node.changed = True
            name = self._node.name(member)
            if member.liveness is Liveness.DEAD:
                self._counters["dead"] += 1
                self._node.out.log(
                    "warning", f"{name} is dead: nothing heard for {self._node.settings.dead_s:g} s"
                )
                self._sessions.redial(member, now)
                self._exchanges.on_disconnected(member, now)
            else:
                self._counters["suspects"] += 1
                self._node.out.log("info", f"{name} is silent")
                self._exchanges.on_peer_silent(member, now)
        self._heartbeats.send(now)
        self._warn_if_isolated(now)

    def _warn_if_isolated(self, now: float) -> None:
        """Warns once per long period in which this node learns without averaging with a peer."""
        node = self._node
        should_average = (
            node.phase is Phase.RUNNING
            and node.condition().updates >= WARM_UPDATES
            and node.settings.enabled
        )
        peers = [member for member in node.members if member.liveness is not Liveness.LEFT]
        if node.hosts.is_meeting:  # Being alone is normal there.
            peers = [member for member in peers if member.live]
        waited_s = now - max(node.since, self._met_at)
        isolated = (
            should_average
            and waited_s > AVERAGED_WITHIN_S
            and bool(peers)
            and not any(node.averaged_with(peer, now) for peer in peers)
        )
        if isolated and not self._warned_isolated:
            reason = "'zpala status HOSTS.txt' names the reason"
            if self._counters["timeouts"] and node.live():
                reason = (
                    f"if sending the model twice takes {node.settings.exchange_timeout_s:g} s, "
                    "increase gossip.exchange_timeout_s"
                )
            node.out.log(
                "warning",
                f"this node has not averaged with any peer for {AVERAGED_WITHIN_S:g} s; {reason}",
            )
        self._warned_isolated = isolated

    # ---- from the network ------------------------------------------------------------------------

    def on_up(
        self, link: bytes, message: m.UpMessage, now: float, key: str | None = None
    ) -> list[Action]:
        """Handles a request or heartbeat that has arrived, and returns the resulting actions.

        Args:
            link: The ZeroMQ routing id of the sender's connection to this node's ROUTER socket.
            message: The decoded message.
            now: The time in monotonic seconds.
            key: The public key (64 hex digits) that authenticated the sender's connection, or None.
                If hosts.txt has keys, every message of a peer is checked against them.
        """
        if self._begin_event(now):
            if isinstance(message, m.Hello):
                member = self._sessions.on_hello(link, message, key, now)
                if member is not None:
                    self._record_message(member, now)
                    self._record_progress(member, message.condition, message.run_id, now)
            elif isinstance(message, m.Query):
                self._node.out.append(SendDown(link, self.status(now)))
            elif isinstance(message, m.Stop):
                self._on_stop_message(link, message, key, now)
            else:
                member = self._node.members.by_link(link)
                if (
                    member is None
                    or member.session_in != message.session
                    or not self._sessions.speaks_for(key, member.rank)
                ):
                    self._counters["no_session"] += 1
                    self._node.out.append(SendDown(link, m.Reject(code="no_session")))
                else:
                    self._record_message(member, now)
                    self._on_session_message(member, message, now)
        return self._advance(now)

    def _on_stop_message(self, link: bytes, stop: m.Stop, key: str | None, now: float) -> None:
        """Handles a request of ``zpala stop``: replies with the status, and ends this process.

        It rejects a request with the wrong key, node name or run, and every request if zpala runs
        inside another program. A node that has finished training only replies, because it exits by
        itself.
        """
        sender = self._sessions.name_of_key(key)
        reason = ""
        if sender is None:
            reason = "hosts.txt doesn't contain the sender's key"
        elif stop.node != self._name:
            reason = f"this is {self._name}, not {stop.node}; use the hosts.txt of its run"
        elif stop.run and self._node.run_id and stop.run != self._node.run_id:
            reason = "it is in another run now; name that run, or its hosts.txt"
        elif not self._stoppable:
            reason = "it is part of another program; end that on its machine"
        if reason:
            self._counters["stops_rejected"] += 1
            self._node.out.append(SendDown(link, m.Reject(code="stop", mine=clip(reason))))
            return
        self._node.out.append(SendDown(link, self.status(now)))
        if self._node.phase not in ENDED and self._node.phase is not Phase.LEAVING:
            self._counters["stops"] += 1
            if self._counters["stops"] == 1:
                with_key = f" with the key of {sender}" if sender else ""
                self._node.out.log("warning", f"zpala stop{with_key} ends this node")
                self._node.out.append(Terminate())

    def status(self, now: float) -> m.Status:
        """Builds the reply to ``zpala status`` or ``stop``: settings, progress and peers."""
        node = self._node
        peers = [
            m.PeerStatus(peer.rank, peer.liveness, node.averaged_with(peer, now))
            for peer in node.members
        ]
        condition = node.condition()
        env_steps = max(condition.env_steps, self._env_steps_made)
        return m.Status(
            node=self._name,
            rank=node.rank,
            run_id=node.run_id,
            agreement=self._sessions.agreement,
            condition=replace(condition, env_steps=env_steps),
            peers=tuple(peers[: m.ENTRIES_SENT_MAX]),
        )

    def _on_session_message(self, member: Member, message: m.UpMessage, now: float) -> None:
        """Dispatches a connected peer's heartbeat, or its request to average or copy the model."""
        match message:
            case m.Heartbeat():
                self._on_heartbeat(member, message, now)
            case m.Offer():
                if (message.xid.rank, message.xid.incarnation) != (member.rank, member.incarnation):
                    self._counters["foreign_offers"] += 1
                    return
                final = self._node.phase in ENDED and member.condition.phase in ENDED
                self._exchanges.on_offer(member, message, self._refusal(member, now), final, now)
            case m.StateRequest():
                if self._node.active:
                    self._donor.on_request(member, message, now)
            case m.RoundNews() if self._node.shares_batch and message.run_id == self._node.run_id:
                self._parts.on_news(member, message)
            case m.PartRequest():
                self._parts.on_request(member, message)

    def _on_heartbeat(self, member: Member, message: m.Heartbeat, now: float) -> None:
        """Records the progress and environment arguments that a peer's heartbeat reports.

        If the peer trains in another run, this drops its connection instead, so that it must repeat
        the handshake.
        """
        if self._sessions.is_in_another_run(message.condition.phase, message.run_id, now):
            # The peer must repeat HELLO, and the rejection of that names both runs.
            self._node.members.unbind(member)
            self._counters["foreign_run"] += 1
            return
        self._known.merge(message.processes, message.run_id, now)
        if message.run_id and message.run_id == self._node.run_id:
            self._known.decide(message.decision)
        self._record_progress(member, message.condition, message.run_id, now)

    def _on_leave(self, member: Member, reason: str, now: float) -> None:
        """Records that the peer has left, aborts any exchange with it, and disconnects."""
        self._counters["left"] += 1
        self._node.out.log("info", f"{self._node.name(member)} leaves ({reason})")
        self._exchanges.on_disconnected(member, now)
        self._node.members.record_leave(member)
        self._known.record_peer(member, now, Phase.LEAVING)
        self._node.out.append(Hangup(member.rank))
        self._node.changed = True

    def _refusal(self, member: Member, now: float) -> str | None:
        """Returns the reason to decline the peer's request to average, or None if there is none.

        It is "leaving" if this node is shutting down. It is "not_running" if this node isn't
        training in the peer's run, averaging is disabled, or the peer has recently sent invalid
        parameters.
        """
        if self._node.phase is Phase.LEAVING or self._shutdown.stopping:
            return "leaving"
        same_run = (
            self._node.active and member.run_id == self._node.run_id and self._node.settings.enabled
        )
        return None if same_run and now >= member.quarantined_until else "not_running"

    def on_down(
        self, rank: int, message: m.DownMessage, payload: memoryview | None, now: float
    ) -> list[Action]:
        """Handles a reply of the peer ``rank``, and returns the resulting actions.

        ``payload`` holds the bytes of the parameter or optimiser vector that came with the message,
        if any. It is not used after the call.
        """
        member = self._node.members.get(rank)
        if self._begin_event(now) and member is not None:
            if isinstance(message, m.Welcome):
                if self._sessions.on_welcome(member, message, now):
                    self._record_message(member, now)
                    # A WELCOME without a run id is outdated if the peer is known to be in a run: a
                    # newer HEARTBEAT has overtaken it on the other connection.
                    if message.run_id or not member.run_id:
                        self._record_progress(member, message.condition, message.run_id, now)
            elif isinstance(message, m.Reject):
                self._sessions.on_reject(member, message, now)
                # The connection has been replaced, so the messages in transit are lost.
                if not member.session_out:
                    self._exchanges.on_disconnected(member, now)
            elif (
                isinstance(message, m.Status)
                or not member.session_out
                or message.session != member.session_out
            ):
                self._counters["stale_session"] += 1
            else:
                self._record_message(member, now)
                self._on_answer(member, message, payload, now)
        return self._advance(now)

    def _on_answer(
        self, member: Member, message: m.DownMessage, payload: memoryview | None, now: float
    ) -> None:
        """Dispatches a peer's reply about averaging or copying its model, or its LEAVE message."""
        match message:
            case m.Data():
                self._exchanges.on_data(member, message, payload, now)
            case m.Done():
                self._exchanges.on_done(member, message, now)
            case m.StateData():
                self._joiner.on_data(member, message, payload, now)
            case m.PartData():
                self._parts.on_data(member, message, payload, now)
            case m.Leave() if member.liveness is not Liveness.LEFT:
                self._on_leave(member, message.reason, now)

    def on_bad_frame(
        self, rank: int | None, link: bytes | None, error: Exception, now: float
    ) -> list[Action]:
        """Counts a message that could not be decoded, and logs ``error`` now and then.

        For a reply, ``rank`` is the sender. For a request, ``link`` is the routing id of the
        sender's connection, and the sender gets a rejection.
        """
        if self._begin_event(now):
            self._counters["bad_frames"] += 1
            count = self._counters["bad_frames"]
            if _should_log(count):
                source = "an unknown sender" if rank is None else self._node.hosts[rank].name
                self._node.out.log(
                    "warning", f"invalid message number {count}, from {source}: {clip(str(error))}"
                )
            if link is not None:
                self._node.out.append(
                    SendDown(link, m.Reject(code="bad_message", mine=clip(str(error))))
                )
        return self._advance(now)

    def on_link_lost(self, link: bytes | None, rank: int | None, now: float) -> list[Action]:
        """Marks a connection as broken after a failed send, so that it needs a new handshake.

        For a failed reply, ``link`` is the routing id of the peer's connection. For a failed
        request, ``rank`` is the peer, and any averaging with it is aborted.
        """
        if self._begin_event(now):
            inbound = self._node.members.by_link(link) if link is not None else None
            outbound = self._node.members.get(rank) if rank is not None else None
            if inbound is not None:
                self._counters["links_lost"] += 1
                self._node.members.unbind(inbound)
            if outbound is not None:
                if outbound.session_out > 0:
                    self._counters["links_lost"] += 1
                self._sessions.lost(outbound, now)
                self._exchanges.on_disconnected(outbound, now)
            self._node.changed = True
        return self._advance(now)

    def on_sent(self, payload: Payload, now: float) -> list[Action]:
        """Releases the array of an outgoing message for reuse, even if sending has failed.

        Call it exactly once for every ``SendDown`` with a payload.
        """
        if payload.source == "buffer":
            self._pool.release(payload.index)
        self._begin_event(now)
        return self._advance(now)

    def on_cost(self, seconds: float, now: float) -> list[Action]:
        """Charges ``seconds`` of CPU time to the allowance for averaging; returns no actions.

        This node asks peers to average less often if that takes more than ``max_share`` of a core.
        """
        self._partners.pacing.cost(seconds, now)
        return []

    def on_denied(self, now: float) -> list[Action]:
        """Handles a peer's refusal of this node's key, by delaying the start of a new run.

        The user then has ``DENIED_S`` seconds to add the key to the peer's hosts.txt. In a
        meeting, the peer finds the key by itself.
        """
        if not self._node.hosts.is_meeting:
            self._node.unknown_until = max(self._node.unknown_until, now + DENIED_S)
        return []

    def _record_message(self, member: Member, now: float) -> None:
        """Marks the peer as alive, and logs that it has connected if it was unknown or dead."""
        before = self._node.members.record_message(member, now)
        if before is Liveness.SUSPECT or before is Liveness.DEAD or before is Liveness.UNKNOWN:
            self._node.changed = True
            if before is not Liveness.SUSPECT:
                self._met_at = now
                self._node.out.log("info", f"{self._node.name(member)} connected")

    def _record_progress(
        self, member: Member, condition: m.Condition, run_id: bytes, now: float
    ) -> None:
        """Stores a peer's reported progress in its record and in the table of all processes."""
        self._node.members.record_progress(member, condition, run_id, now)
        self._known.record_peer(member, now)
        self._node.changed = True

    # ---- callbacks between parts -----------------------------------------------------------------

    def _on_peer_restarted(self, member: Member, now: float) -> None:
        """Aborts any averaging with a restarted peer, and forgets how close its parameters were."""
        self._node.out.log("info", f"{self._node.name(member)} has restarted")
        self._exchanges.on_disconnected(member, now)
        self._partners.drain.forget(member.rank)
        self._partners.divergence.mark_near(member.rank)
        self._node.changed = True

    def _rejoin(self, member: Member, now: float) -> None:
        """Begins to replace this node's model with the peer's, unless this node is leaving."""
        if not self._shutdown.stopping:
            self._startup.rejoin(member, now)

    # ---- from hosts.txt --------------------------------------------------------------------------

    def on_hosts(self, hosts: HostList, topology: Topology, now: float) -> list[Action]:
        """Switches to an edited hosts.txt and its topology during a run.

        This node connects to new neighbours, and to the new address of an unconnected node. It
        keeps all working connections, even to nodes that are no longer neighbours. Raises
        ValueError if old nodes are missing or reordered; see ``HostList.discontinued``.
        """
        node = self._node
        _check_size(topology, hosts)
        if node.hosts.discontinued(hosts, "hosts.txt") is not None:
            raise ValueError("these hosts do not follow on those so far")
        if self._begin_event(now) and node.phase is not Phase.LEAVING:
            before = node.hosts
            node.hosts = hosts
            for rank in sorted(topology.neighbours(node.rank)):
                node.members.add(rank)
            self._sessions.grow(before, topology.digest(), now)
            node.changed = True
        return self._advance(now)

    # ---- from the learner ------------------------------------------------------------------------

    def on_published(self, published: Published, buffer: int, now: float) -> list[Action]:
        """Takes the learner's newest copy of its parameters, for averaging with peers.

        ``buffer`` is the index of the array with the copy, and ``published`` is the learner's
        progress at that time. The learner gets a free array for its next copy.

        Raises:
            ValueError: ``buffer`` was not lent to the learner by ``SnapshotLent``.
        """
        if buffer not in self._lent:
            raise ValueError(
                f"the learner has published from buffer {buffer}, which was not lent to it"
            )
        self._lent.remove(buffer)
        node = self._node
        if self._begin_event(now):
            # A waiting learner also publishes when it has only added deltas. That must not cause an
            # offer, or two waiting nodes would exchange without end. With a shared batch, one offer
            # after every update is enough.
            only_deltas_added = (
                (published.waiting or (node.shares_batch and node.published is not None))
                and published.version <= node.version
                and node.phase is Phase.RUNNING
            )
            self._shadow.publish(buffer, published.version, published.applied_through)
            node.published = published
            node.version = published.version
            self._known.set_own(published.env_steps)
            if not only_deltas_added:
                self._partners.pacing.news = True
            node.changed = True
        else:
            self._pool.release(buffer)
        self._lend()
        return self._advance(now)

    def on_progress(self, progress: Published, rollout_env_steps: int, now: float) -> list[Action]:
        """Takes the learner's newest returns during a long rollout, without new parameters.

        Only ``zpala status`` counts the ``rollout_env_steps``. If they used up the budget, the run
        would end before any node has learned from them.
        """
        node = self._node
        if self._begin_event(now) and node.published is not None:
            node.published = replace(progress, version=node.published.version)
            self._known.set_own(progress.env_steps)
            self._env_steps_made = progress.env_steps + rollout_env_steps
            node.changed = True
        return self._advance(now)

    def _lend(self) -> None:
        """Takes a free buffer, and lends it to the learner for the next copy of its parameters."""
        buffer = self._pool.take()
        if buffer is None:
            raise ValueError("no buffer is left for the learner's next snapshot")
        self._lent.add(buffer)
        self._node.out.learner(SnapshotLent(buffer=buffer))

    def on_waiting(self, waiting: bool, now: float) -> list[Action]:
        """Records whether the learner is blocked until it has averaged with a peer.

        While it is, this node asks peers to average regardless of the limit on CPU time.
        """
        self._node.learner_waits = waiting
        self._begin_event(now)
        return self._advance(now)

    def on_round(self, progress: m.Round, now: float) -> list[Action]:
        """Tells the neighbours how many steps the learner has for the shared batch."""
        if self._begin_event(now):
            self._parts.on_progress(progress)
        return self._advance(now)

    def on_part_closed(self, number: int, data: bytes, now: float) -> list[Action]:
        """Offers the learner's part of the round ``number`` to the other nodes."""
        if self._begin_event(now):
            self._parts.on_closed(number, data)
        return self._advance(now)

    def on_decided(self, decision: m.Decision, now: float) -> list[Action]:
        """Stores environment arguments that a local callback has set; heartbeats spread them."""
        self._known.decide(decision)
        self._begin_event(now)
        return self._advance(now)

    def end_run(self, reason: str, now: float) -> list[Action]:
        """Ends the run for all nodes. Every learner stops after its current update.

        ``reason`` is one of ``messages.FINISH_REASONS``. The call has no effect unless this node is
        RUNNING and the run has no reason to end yet.
        """
        node = self._node
        if self._begin_event(now) and node.phase is Phase.RUNNING and not node.finish_reason:
            node.finish_reason = reason
            node.announce = True
        return self._advance(now)

    def on_finished(self, reason: str, now: float) -> list[Action]:
        """Starts the final averaging with the peers, after the learner's last update.

        The learner must have handed over its last parameters. It continues to apply the results of
        averaging, and to hand over its parameters, until it gets ``Drained``. The other nodes
        finish, too. A node that hasn't joined a run yet just leaves.

        Args:
            reason: One of ``messages.FINISH_REASONS``.
            now: The time in monotonic seconds.
        """
        node = self._node
        if self._begin_event(now):
            self._startup.stay(now)
            if node.phase is Phase.RUNNING:
                node.finish_reason = node.finish_reason or reason
                node.learner_waits = False
                self._shutdown.finish(now)
            elif not node.active and node.phase is not Phase.LEAVING:
                self._shutdown.leave(reason, now)  # There was no run yet.
        return self._advance(now)

    def on_state_captured(self, captured: StateCaptured, now: float) -> list[Action]:
        """Makes the learner's new copy of model and optimiser available to nodes that join.

        If this node was waiting for that copy to start the run, the run starts.
        """
        if self._begin_event(now) and self._donor.on_captured(captured, now):
            self._startup.captured(captured.version, now)
        return self._advance(now)

    def on_adopted(self, now: float) -> list[Action]:
        """Enters RUNNING after the learner has loaded a peer's parameters and optimiser state.

        This node can then pass that state on to other nodes that join. The call has no effect if
        the learner has finished in the meantime.
        """
        if self._begin_event(now) and self._joiner.installing:
            self._shadow.retire()
            state = self._joiner.finish()
            held = StateCaptured(
                state_id=0, version=state.version, optimizer_steps=state.optimizer_steps
            )
            self._donor.hold(held, now)
            self._known.merge(state.processes, state.run_id, now)
            self._startup.adopted(state.version, now)
        return self._advance(now)

    def on_stop(self, now: float) -> list[Action]:
        """Makes this node leave the run, for example after SIGTERM. The other nodes continue.

        Within about a second, the event ``Drained`` tells the learner that the node has left.
        """
        if self._begin_event(now):
            self._shutdown.stop("leave", now)
        return self._advance(now)

    # ---- for metrics -----------------------------------------------------------------------------

    def metrics(self) -> Mapping[str, float]:
        """Returns the protocol's counters and gauges by name, for tests.

        Every abnormal event has a counter, which starts at 0. The user's metrics come from
        ``View``.
        """
        metrics: defaultdict[str, float] = defaultdict(float, self._counters)
        metrics.update(
            deltas_queued=self._shadow.queued,
            buffers_free=self._pool.free,
            exchange_p50_s=self._exchanges.median_s,
            distance=self._exchanges.last_distance,
        )
        return metrics


def _should_log(count: int) -> bool:
    """Returns whether to log occurrence ``count`` of an event: only the 1st, 10th, 100th, ..."""
    return str(count).strip("0") == "1"


def _check_size(topology: Topology, hosts: HostList) -> None:
    """Raises ValueError if the topology and hosts.txt have different numbers of nodes."""
    if topology.size != len(hosts):
        raise ValueError(f"the topology is for {topology.size} nodes, hosts.txt has {len(hosts)}")
