"""The entry point of the protocol: every call takes an event and the time, and returns actions.

The protocol has no sockets, threads or clock, so it is deterministic. ``transport/proxy_thread.py`` runs it with real
sockets and time, and ``tests/sim`` with simulated ones. This module dispatches each event to the component that
handles it, and then lets all components react to the changes. The components share one ``LocalNodeState``.

The proxy makes these calls, and carries out the actions that each returns, in their order:

* ``start``, once at the beginning.
* ``on_up`` for every frame on the ROUTER, and ``on_down`` for every message on a DEALER.
* ``on_bad_frame`` instead, if the codec raises ProtocolError.
* ``on_timer`` after polling the sockets until ``deadline()``, but for at most 100 ms.
* ``on_sent`` exactly once for every ``SendReply`` with a payload, when its bytes have been copied or
  sending has failed.
"""

import math
import random
from collections import Counter
from dataclasses import replace

from zpala.gossip import messages as m
from zpala.gossip.absences import Absences
from zpala.gossip.codec import ProtocolError, clip
from zpala.gossip.events import (
    Action,
    Disconnect,
    NextSnapshotBuffer,
    PayloadRef,
    SendReply,
    SnapshotPublished,
    StateCaptured,
    TerminateProcess,
)
from zpala.gossip.exchange import ExchangeCoordinator
from zpala.gossip.experience_replication import PAYLOAD_BYTES, ExperienceReplicator
from zpala.gossip.failure_detector import FailureDetector
from zpala.gossip.heartbeats import Heartbeats, ProcessTable
from zpala.gossip.hosts import HostList
from zpala.gossip.magnitudes import ModelMeter, largest
from zpala.gossip.membership import WARM_UPDATES, Liveness, LocalNodeState, Member, Membership
from zpala.gossip.overlay_repair import OverlayRepair
from zpala.gossip.partners import ExchangeQuota, OfferRateLimit, PartnerSelector
from zpala.gossip.phases import ENDED, EXITING, FINAL, LEARNING, Phase, PhaseTrigger
from zpala.gossip.plausibility import Plausibility
from zpala.gossip.protocol_arguments import ClusterSpec, NodeIdentity, PriorTraining, StopConditions, TransferBuffers
from zpala.gossip.run_clock import RunClock
from zpala.gossip.session_handshake import SessionHandshakes
from zpala.gossip.shutdown import Shutdown
from zpala.gossip.snapshots import BufferPool, ShadowParameters
from zpala.gossip.startup import Startup
from zpala.gossip.state_transfer import Donor, Joiner
from zpala.gossip.topology import Topology
from zpala.gossip.transition_store import TransitionStore

# After a peer has rejected this node's key, this node doesn't start a run for this long. The time exceeds the
# longest back-off between two connection attempts.
DENIED_S = 75.0
_RUNNING_PEER = (m.AbsenceCause.REFUSED, m.AbsenceCause.NO_OUTGOING, m.AbsenceCause.NO_INCOMING)


class Protocol:
    """One node's logic for joining a run, averaging parameters with peers, and leaving.

    It is not thread-safe; the proxy makes all calls. Times are monotonic seconds. ``stoppable``
    says whether ``zpala stop`` may end this process.
    """

    def __init__(
        self,
        identity: NodeIdentity,
        cluster: ClusterSpec,
        goal: StopConditions,
        history: PriorTraining,
        memory: TransferBuffers,
        *,
        rng: random.Random,
        now: float,
        stoppable: bool = False,
    ) -> None:
        node = self._node = LocalNodeState(
            rank=identity.rank,
            hosts=cluster.hosts,
            settings=cluster.settings,
            incarnation=identity.incarnation,
            members=Membership(cluster.settings),
            rng=rng,
            since=now,
            # A disputed model starts a run only if no other node has a checkpoint.
            version=min(history.version, 1) if history.is_disputed else history.version,
            shares_steps=cluster.store is not None,
            has_extra_state=memory.extra_bytes_max > 0,
        )
        self.payload_bytes_max = max(
            memory.schema.nbytes, memory.extra_bytes_max, *(part.nbytes for part in memory.state_parts.values())
        )
        if cluster.store is not None:
            self.payload_bytes_max = max(self.payload_bytes_max, cluster.store.step_bytes, PAYLOAD_BYTES)
        self.buffers = memory.buffers
        self._counters = node.counters
        self._now = now
        self._stoppable = stoppable
        self._env_steps_made = 0  # This count includes the env_steps of an unfinished long rollout.
        self._returns: dict[str, float] = {}
        self._isolation = ""  # See ``Status.isolation``.
        # The last time at which a peer connected, or this process continued after a long pause.
        self._met_at = now
        self._loaded_version = 0  # the version of the last loaded peer state; a queued ``on_behind`` may predate it
        self._lent = -1  # the buffer that is lent to the learner for its next snapshot

        self._pool = BufferPool(memory.buffers)
        self._shadow = ShadowParameters(self._pool)
        detector = self._detector = FailureDetector(node.members, node.settings)
        absences = self._absences = Absences(node, detector)
        self._meter = ModelMeter(memory.schema)
        self._plausibility = Plausibility(node, detector, history, shares_schedule=cluster.shares_schedule)
        self._exchanges = ExchangeCoordinator(node, memory.schema, self._pool, self._shadow)
        known = self._known = ProcessTable(node, detector, goal.budget, history.resumed)
        self._clock = RunClock(node, goal, history.time)
        self._joiner = Joiner(node, memory.state_parts, memory.extra_bytes_max)
        self._donor = Donor(node, memory.state_parts, known)
        self._startup = Startup(
            node,
            known,
            self._clock,
            self._joiner,
            self._donor,
            absences,
            identity.run_id,
            history,
            cluster.start_limit_s,
        )
        self._sessions = SessionHandshakes(node, cluster, self._exchanges, self._startup, absences)
        self._overlay_repair = OverlayRepair(
            node, cluster.topology, detector, self._sessions, self._exchanges, self._joiner
        )
        pacing = ExchangeQuota() if cluster.paced_by_updates else OfferRateLimit(node.settings.max_share)
        self._partners = PartnerSelector(node, self._exchanges, self._startup, self._plausibility, pacing)
        self._logs = ExperienceReplicator(node, cluster.store or TransitionStore(1, 1))
        self._heartbeats = Heartbeats(node, known, self._exchanges, self._logs, self._plausibility, absences)
        self._shutdown = Shutdown(node, known, self._exchanges, self._heartbeats, self._shadow, goal)

    @property
    def phase(self) -> Phase:
        return self._node.phase

    @property
    def run_id(self) -> bytes:
        return self._node.run_id

    @property
    def hosts(self) -> HostList:
        return self._node.hosts

    @property
    def has_peer(self) -> bool:
        """Whether a live peer is connected in both directions."""
        return self._node.members.has_connected_peer()

    @property
    def start_delay_max_s(self) -> float:
        """The longest delay before a run starts: the wait for missing nodes, plus the time to detect a dead leader.

        The leader is the node with the most-trained model, which starts the run.
        """
        return self._node.settings.start_timeout_s + self._detector.distant_dead_s

    def payload_bytes(self, payload: PayloadRef) -> memoryview:
        if payload.source == "bytes":
            return memoryview(payload.data)[payload.start : payload.stop]
        arrays = self.buffers if payload.source == "buffer" else self._donor.arrays
        return arrays[payload.index].data.cast("B")[payload.start : payload.stop]

    def status(self, now: float) -> m.Status:
        node = self._node
        usual = self._overlay_repair.topology.neighbours(node.rank)
        shown = [peer for peer in node.members if peer.live or peer.rank in usual]
        peers = [m.PeerStatusEntry(peer.rank, peer.liveness, node.averaged_with(peer, now)) for peer in shown]
        env_steps = max(node.progress.env_steps, self._env_steps_made)
        time_left_s = self._known.budget.time_left_s(node.time)
        return m.Status(
            node=node.host.name,
            rank=node.rank,
            run_id=node.run_id,
            config_fingerprint=self._sessions.config_fingerprint,
            reported_state=replace(node.reported_state(), progress=node.progress._replace(env_steps=env_steps)),
            peers=tuple(peers[: m.ENTRIES_SENT_MAX]),
            isolation=self._isolation,
            absences=self._absences.current(now),
            returns=self._returns,
            verdicts=tuple(self._plausibility.verdicts)[: m.ENTRIES_SENT_MAX],
            time_left_s=time_left_s if node.committed and math.isfinite(time_left_s) else None,
        )

    def metrics(self) -> Counter[str]:
        """Returns the counts of events and buffers, for tests. Users get metrics from ``ClusterView``."""
        buffers = {"deltas_queued": self._shadow.queued, "buffers_free": self._pool.free}
        return Counter({**self._counters, **buffers})

    # ---- time ------------------------------------------------------------------------------------

    def start(self, now: float) -> list[Action]:
        node = self._node
        self._lend()
        node.started_at = node.since = self._now = now
        topology = self._overlay_repair.topology
        degree = len(topology.neighbours(node.rank))
        if topology.name == "full" and degree < topology.size - 1:
            node.out.log("detail", f"topology full: of {topology.size} nodes each averages with {degree}, not with all")
        return self._advance(now)

    def on_timer(self, now: float) -> list[Action]:
        if self._begin_event(now):
            self._exchanges.on_timer(now)
            if now >= self._heartbeats.due_at:
                self._send_heartbeats(now)
            self._sessions.on_timer(now)
        return self._advance(now)

    def deadline(self) -> float:
        """Returns the time by which ``on_timer`` must be called; inf after this node has left the run."""
        if self._node.phase in FINAL:
            return math.inf
        return min(
            self._heartbeats.due_at,
            self._sessions.deadline(),
            self._exchanges.deadline(),
            self._partners.due_at,
            self._shutdown.due_at,
            self._startup.deadline(self._now),
            self._logs.deadline() if self._spreads_logs else math.inf,
        )

    @property
    def _spreads_logs(self) -> bool:
        return self._node.shares_steps and self._node.committed

    def _begin_event(self, now: float) -> bool:
        """Records the time, and detects whether this process was paused; returns False if the node has failed."""
        node = self._node
        gap = now - self._now
        if gap > node.settings.dead_s:
            self._met_at = now
        self._now = now
        self._clock.advance(gap)
        if node.phase is Phase.HALTED:
            return False
        if self._detector.detect_pause(gap, now):
            self._exchanges.on_pause_ended(now)
            # An environment that doesn't release the GIL pauses the proxy at every step.
            if self._count_for_log("pauses"):
                text = "this process was paused or very slow: peer timeouts were reset"
                node.out.log("warning", text)
        return True

    def _advance(self, now: float) -> list[Action]:
        """Lets every component react to the state after an event; returns all queued actions."""
        node = self._node
        if node.phase in FINAL:
            return node.out.take()
        self._overlay_repair.advance(now)
        if node.phase is Phase.WAITING and not self._donor.capturing:
            self._plausibility.judge(now)
        before = None
        while node.phase is not before:  # One event may cause several transitions.
            before = node.phase
            self._startup.step(now)
            self._shutdown.check_missed_end(now)
            self._known.follow_run()
        if self._spreads_logs:
            self._logs.advance(now)
        if node.active:
            self._donor.advance(now)
        self._partners.offer(now)
        self._shutdown.check_drained(now)
        self._shutdown.check_stop(now)
        if node.announcement != self._heartbeats.announced and node.phase not in FINAL:
            self._send_heartbeats(now)
        else:
            self._heartbeats.send_view_if_changed(now)
        if node.standing.verdict.state is m.VerdictState.ENDED:
            self._plausibility.end_node()
        return node.out.take()

    def _send_heartbeats(self, now: float) -> None:
        """Marks silent peers as suspected or dead, checks whether the run has ended, and sends heartbeats."""
        node = self._node
        for member in self._detector.update_liveness(now):
            # A refused peer runs, and so does one behind a firewall. The log already has the cause of their silence.
            is_explained = self._absences.has_cause(member.rank, *_RUNNING_PEER)
            if member.liveness is Liveness.DEAD:
                self._counters["dead"] += 1
                if not is_explained:
                    text = f"{node.name(member)} is dead: nothing heard for {node.settings.dead_s:g} s"
                    node.out.log("warning", text)
                self._sessions.redial(member, now)
                self._exchanges.on_disconnected(member, now)
            else:
                self._counters["suspects"] += 1
                if not is_explained:
                    node.out.log("info", f"{node.name(member)} is silent")
                self._exchanges.on_peer_silent(member, now)
        if node.committed:
            self._plausibility.judge(now)
        self._partners.mark_slow_peers(now)
        self._shutdown.check_finish(now)
        self._heartbeats.send(now)
        self._warn_if_isolated(now)

    def _warn_if_isolated(self, now: float) -> None:
        """Warns once when this node has learned for ``averaged_within_s`` without averaging with any peer."""
        node = self._node
        peers = [member for member in node.members if member.liveness is not Liveness.LEFT and member.learns]
        if node.hosts.is_rendezvous:  # With a rendezvous, nodes come and go, so absent peers are normal.
            peers = [member for member in peers if member.live]
        isolated = (
            node.phase in LEARNING
            and node.progress.updates >= WARM_UPDATES
            and node.averages
            and now - max(node.since, self._met_at) > node.averaged_within_s
            and bool(peers)
            and not any(node.averaged_with(peer, now) for peer in peers)
            and not self._exchanges.has_long_transfer(now)
        )
        was_isolated = bool(self._isolation)
        self._isolation = self._describe_isolation() if isolated else ""
        if isolated and not was_isolated:
            causes = [absence.text for absence in self._absences.current(now)]
            node.out.log("warning", "; ".join([f"this node {self._isolation}", *causes]))

    def _describe_isolation(self) -> str:
        node = self._node
        if not self.has_peer:
            finding = "it is connected to no peer"
        elif self._exchanges.has_timed_out:
            finding = (
                f"exchanges time out, because nothing arrives for {node.settings.exchange_timeout_s:g} s; "
                "check the network, or increase gossip.exchange_timeout_s"
            )
        else:
            finding = "it hears a peer, and no exchange has timed out; look for warnings in the log.txt of each node"
        return f"has not averaged with any peer for {node.averaged_within_s:g} s; {finding}"

    def _count_for_log(self, event: str) -> bool:
        """Counts an event, and returns whether to log it: only the 1st, 10th, 100th, ... time."""
        self._counters[event] += 1
        return str(self._counters[event]).strip("0") == "1"

    # ---- from the network ------------------------------------------------------------------------

    def on_up(self, link: bytes, message: m.UpMessage, now: float, key: str | None = None) -> list[Action]:
        """Handles a request or heartbeat that has arrived on the ROUTER socket, with the routing id ``link``.

        ``key`` is the public key (64 hex digits) that has authenticated the connection. If
        hosts.txt has keys, every message of a peer is checked against them.
        """
        node = self._node
        if not self._begin_event(now):
            return self._advance(now)
        if isinstance(message, m.Hello):
            if (member := self._sessions.on_hello(link, message, key, now)) is not None:
                self._absences.on_message(member, now, is_request=True)
                self._record_message(member, now)
                self._record_progress(member, message, now)
        elif isinstance(message, m.StatusQuery):
            node.out.append(SendReply(link, self.status(now)))
        elif isinstance(message, m.StopNodeRequest):
            self._on_stop_message(link, message, key, now)
        elif (
            (member := node.members.by_link(link)) is not None
            and member.session_in == message.session
            and self._sessions.speaks_for(key, member.rank)
        ):
            self._absences.on_message(member, now, is_request=True)
            self._record_message(member, now)
            self._on_request(member, message, now)
        else:
            self._counters["no_session"] += 1
            node.out.append(SendReply(link, m.Reject(code="no_session")))
        return self._advance(now)

    def _on_stop_message(self, link: bytes, stop: m.StopNodeRequest, key: str | None, now: float) -> None:
        node = self._node
        sender = self._sessions.name_of_key(key)
        reason = ""
        if sender is None:
            reason = "hosts.txt doesn't contain the sender's key"
        elif stop.node != node.host.name:
            reason = f"this is {node.host.name}, not {stop.node}; name the run that this node belongs to"
        elif stop.run and node.run_id and stop.run != node.run_id:
            reason = "it is in another run now; name that run"
        elif not self._stoppable:
            reason = "it is part of another program; end that on its machine"
        if reason:
            self._counters["stops_rejected"] += 1
            node.out.append(SendReply(link, m.Reject(code="stop", mine=clip(reason))))
            return
        node.out.append(SendReply(link, self.status(now)))
        if node.phase in ENDED | EXITING:
            return  # This node exits by itself.
        self._counters["stops"] += 1
        if self._counters["stops"] == 1:
            with_key = f" with the key of {sender}" if sender else ""
            node.out.log("warning", f"zpala stop{with_key} ends this node")
            node.out.append(TerminateProcess())

    def _on_request(self, member: Member, message: m.UpMessage, now: float) -> None:
        node = self._node
        match message:
            case m.Heartbeat():
                self._on_heartbeat(member, message, now)
            case m.ExchangeOffer():
                self._exchanges.on_offer(member, message, now)
            case m.ExchangeDataRequest():
                self._exchanges.on_data_request(member, message, now)
            case m.TrainingStateRequest() if node.active:
                self._donor.on_request(member, message, now)
            case m.ExperienceLogDigest() if node.shares_steps and message.run_id == node.run_id:
                self._logs.on_digest(member, message, now)
            case m.TransitionsRequest():
                self._logs.on_request(member, message, now)

    def _on_heartbeat(self, member: Member, message: m.Heartbeat, now: float) -> None:
        if self._sessions.stays_in_another_run(message.reported_state.phase, message.run_id, now):
            # The peer must repeat HELLO, and the REJECT for that HELLO names both runs.
            self._node.members.unbind(member)
            self._counters["foreign_run"] += 1
            return
        member.needs_this_node = message.needs_receiver
        self._known.merge(message.processes, message.run_id, now)
        if message.run_id and message.run_id == self._node.run_id:
            self._known.decide(message.decision)
        self._record_progress(member, message, now)
        if self._node.committed and not self._node.standing.verdict.is_trusted:
            self._plausibility.judge(now)  # The peer may have caught up.

    def on_down(self, rank: int, message: m.DownMessage, payload: memoryview | None, now: float) -> list[Action]:
        """Handles a reply of the peer ``rank``. Its ``payload`` is not used after the call."""
        member = self._node.members.get(rank)
        if not self._begin_event(now) or member is None:
            return self._advance(now)
        if isinstance(message, m.Welcome):
            if self._sessions.on_welcome(member, message, now):
                self._absences.on_message(member, now, is_request=False)
                self._record_message(member, now)
                # A WELCOME without a run id is outdated if the peer is known to be in a run: a
                # newer HEARTBEAT has overtaken it on the other connection.
                if message.run_id or not member.run_id:
                    self._record_progress(member, message, now)
        elif isinstance(message, m.Reject):
            self._sessions.on_reject(member, message, now)
            if not member.session_out:  # The messages in transit are lost.
                self._exchanges.on_disconnected(member, now)
        elif isinstance(message, m.Status) or not member.session_out or message.session != member.session_out:
            self._counters["stale_session"] += 1
        else:
            self._record_message(member, now)
            self._on_answer(member, message, payload, now)
        return self._advance(now)

    def _on_answer(self, member: Member, message: m.DownMessage, payload: memoryview | None, now: float) -> None:
        match message:
            case m.ExchangeData():
                self._exchanges.on_data(member, message, payload, now)
            case m.ExchangeDone():
                self._exchanges.on_done(member, message, now)
            case m.TrainingStateData():
                self._joiner.on_data(member, message, payload, now)
            case m.TransitionsData():
                self._logs.on_data(member, message, payload, now)
            case m.Leave(reason=m.UNNEEDED):
                self._overlay_repair.on_unneeded(member, now)
            case m.Leave() if member.liveness is not Liveness.LEFT:
                self._on_leave(member, message.reason, now)

    def _on_leave(self, member: Member, reason: str, now: float) -> None:
        node = self._node
        self._counters["left"] += 1
        event = {"drained": "has finished", "fatal": "has failed"}.get(reason, "has left the run")
        node.out.log("info", f"{node.name(member)} {event}")
        self._exchanges.on_disconnected(member, now)
        node.members.record_leave(member)
        member.has_drained = reason == "drained"
        self._known.record_heartbeat(member.entry._replace(phase=Phase.LEAVING), member.run_id, now)
        node.out.append(Disconnect(member.rank))

    def _record_message(self, member: Member, now: float) -> None:
        before = self._detector.record_message(member, now)
        # A peer that can't connect to this node is declared dead again and again, and answers every new HELLO.
        is_one_way = self._absences.has_cause(member.rank, m.AbsenceCause.NO_INCOMING)
        if before in (Liveness.UNKNOWN, Liveness.DEAD) and not is_one_way:
            self._met_at = now
            self._node.out.log("info" if before is Liveness.DEAD else "detail", f"{self._node.name(member)} connected")

    def _record_progress(self, member: Member, message: m.Hello | m.Welcome | m.Heartbeat, now: float) -> None:
        self._node.members.record_progress(member, message.reported_state, message.run_id, now)
        if member.progress_at == now:
            member.progress_at_update = self._node.progress.updates
        self._known.record_heartbeat(member.entry, member.run_id, now)
        self._clock.merge(member)
        self._shutdown.check_finish(now)

    def on_bad_frame(self, rank: int | None, link: bytes | None, error: Exception, now: float) -> list[Action]:
        """Handles an invalid reply of the peer ``rank``, or an invalid request on the incoming connection ``link``."""
        node = self._node
        if self._begin_event(now):
            problem = clip(str(error))
            if self._count_for_log("bad_frames"):
                count = self._counters["bad_frames"]
                source = "an unknown sender" if rank is None else node.hosts[rank].name
                node.out.log("warning", f"invalid message number {count}, from {source}: {problem}")
            if link is not None:
                failed_check = error.code if isinstance(error, ProtocolError) else ""
                node.out.append(SendReply(link, m.Reject(code="bad_message", field=failed_check, mine=problem)))
        return self._advance(now)

    def on_link_lost(self, link: bytes | None, rank: int | None, now: float) -> list[Action]:
        """Drops a peer's session after a failed send: a reply on the connection ``link``, or a request to ``rank``."""
        members = self._node.members
        if self._begin_event(now):
            if link is not None and (member := members.by_link(link)) is not None:
                members.unbind(member)
            if rank is not None and (member := members.get(rank)) is not None:
                self._sessions.lost(member, now)
                self._exchanges.on_disconnected(member, now)
        return self._advance(now)

    def on_sent(self, payload: PayloadRef, now: float) -> list[Action]:
        if payload.source == "buffer":
            self._pool.release(payload.index)
        self._begin_event(now)
        return self._advance(now)

    def on_cost(self, seconds: float, now: float) -> list[Action]:
        """Records the CPU time of the proxy thread's last turn. ``gossip.max_share`` limits that of exchanges."""
        self._partners.cost(seconds, now)
        return []

    def on_link_failed(self, rank: int, evidence: str, now: float) -> list[Action]:
        """Records why the proxy can't connect to the peer ``rank``, or with "" that this failure is over.

        The proxy logs the failure itself.
        """
        if not evidence:
            self._absences.forget(rank)
        elif not self._node.hosts.is_rendezvous:  # With a rendezvous, such failures are normal.
            self._absences.record(rank, m.AbsenceCause.LINK_FAILED, evidence, now)
        return []

    def on_denied(self, now: float) -> list[Action]:
        """Delays the start of a run after a peer has denied this node's key, so that the user can add the key."""
        if not self._node.hosts.is_rendezvous:  # With a rendezvous, the peer learns the key automatically.
            self._node.unknown_until = max(self._node.unknown_until, now + DENIED_S)
        return []

    def on_hosts(self, hosts: HostList, topology: Topology, now: float) -> list[Action]:
        """Switches to an edited hosts.txt, or to the current nodes of the rendezvous."""
        node = self._node
        if topology.size != len(hosts) and not hosts.is_rendezvous:
            raise ValueError(f"the topology is for {topology.size} nodes, not for {len(hosts)}")
        if node.hosts.discontinued(hosts, "hosts.txt") is not None:
            raise ValueError("the new host list does not extend the current one")
        if self._begin_event(now) and node.phase is not Phase.LEAVING:
            before = node.hosts
            node.hosts = hosts
            self._overlay_repair.change_topology(topology)
            self._sessions.grow(before, topology.digest(), now)
        return self._advance(now)

    # ---- from the learner ------------------------------------------------------------------------

    def on_published(self, published: SnapshotPublished, buffer: int, now: float) -> list[Action]:
        """Takes the learner's new parameter snapshot in ``buffer``, and lends the learner a buffer for the next."""
        if buffer != self._lent:
            raise ValueError(f"the learner has published buffer {buffer}, which was not lent to it")
        node = self._node
        if self._begin_event(now):
            # A waiting learner also publishes when it has only added deltas. That must not cause an offer, or two
            # waiting nodes would exchange forever. With shared transitions, one offer after every update is enough.
            only_deltas_added = (
                (published.waiting or (node.shares_steps and node.published_version is not None))
                and published.version <= node.version
                and node.phase in LEARNING
            )
            if not only_deltas_added:
                self._partners.pacing.has_new_snapshot = True
            node.progress = node.progress._replace(extremes=published.progress.extremes)  # They excuse a large step.
            self._measure(published, buffer, now)
            self._shadow.publish(buffer, published.version, published.applied_through)
            node.version = node.published_version = published.version
            self._set_progress(published.progress)
            if not node.standing.verdict.is_trusted:  # When the learner gets its next buffer, it must know the verdict.
                self._heartbeats.send_view_if_changed(now)
        else:
            self._pool.release(buffer)
        self._lend()
        return self._advance(now)

    def _measure(self, published: SnapshotPublished, buffer: int, now: float) -> None:
        """Judges a new snapshot, before a peer can get it and before its episodes count for the targets."""
        if len(self._node.hosts) > 1:
            deltas = self._shadow.queued_through(published.applied_through)
            magnitudes = self._meter.measure(self._pool[buffer], deltas, published.progress.updates)
            self._exchanges.usual_distance.stepped(magnitudes)
            self._plausibility.observe(largest(magnitudes, published.magnitudes), now)

    def on_progress(self, progress: m.ProcessProgress, rollout_env_steps: int, now: float) -> list[Action]:
        """Records the learner's progress and episode returns during a long rollout, without a snapshot.

        Only ``zpala status`` counts the ``rollout_env_steps``. If they used up the budget, the run
        would end before any node has learned from them.
        """
        if self._begin_event(now) and self._node.published_version is not None:
            self._set_progress(progress)
            self._env_steps_made = progress.env_steps + rollout_env_steps
        return self._advance(now)

    def on_returns(self, returns: dict[str, float], now: float) -> list[Action]:
        """Stores the episode returns that the node has logged, for replies to ``zpala status``."""
        self._returns = returns
        return []

    def _set_progress(self, progress: m.ProcessProgress) -> None:
        node = self._node
        # The peers have learned while this node only collected transitions. Averaging with its stale model would
        # undo their progress.
        if progress.learns and not node.progress.learns and node.is_learning and node.settings.enabled:
            self._copy_leader(node.version - node.round.size // 2 if node.shares_steps else 0, self._now)
        self._partners.pacing.updated(progress.updates - node.progress.updates, self._heartbeats.live_nodes)
        node.progress = progress
        self._known.set_own(progress.env_steps)
        self._shutdown.check_finish(self._now)

    def _copy_leader(self, version_min: int, now: float) -> Member | None:
        """Starts to download the training state of the neighbour with the highest model version; returns that peer.

        Returns None instead if no neighbour has at least ``version_min``, or if this node is not RUNNING.
        """
        node = self._node
        leader = node.leader(now)
        if leader is None or node.version_of(leader) < version_min or node.phase not in LEARNING:
            return None
        self._startup.rejoin(leader, now)
        return leader

    def _lend(self) -> None:
        self._lent = self._pool.take()
        self._node.out.learner(NextSnapshotBuffer(buffer=self._lent))

    def on_waiting(self, waiting: bool, now: float) -> list[Action]:
        """Records whether the learner is waiting because it has made too many updates without averaging.

        While it waits, this node's offers to average skip the rate limit.
        """
        self._node.learner_waits = waiting
        self._begin_event(now)
        return self._advance(now)

    def on_round(self, own_round: m.BatchRoundStatus, now: float) -> list[Action]:
        """Announces the learner's new transitions to all nodes, and its progress towards the next update's batch."""
        if self._begin_event(now):
            self._logs.on_round(own_round)
        return self._advance(now)

    def on_steps_taken(self, now: float) -> list[Action]:
        """Records that the learner has handled a ``TransitionsArrived`` event, so that it may be sent the next one."""
        self._logs.on_taken()
        self._begin_event(now)
        return self._advance(now)

    def on_behind(self, now: float) -> list[Action]:
        """Starts to download the training state of the most advanced neighbour, because the learner has fallen behind.

        The neighbour's model version must exceed the version in the learner's last ``on_round`` call, and that of the
        last peer state that this node has loaded.
        """
        node = self._node
        version = max(node.round.learned, self._loaded_version)
        can_copy = self._begin_event(now) and not self._donor.capturing  # Otherwise the learner retries.
        if can_copy and (leader := self._copy_leader(version + 1, now)) and self._count_for_log("missed_updates"):
            node.out.log("info", f"this node has missed an update, and copies {node.name(leader)}'s state")
        return self._advance(now)

    def on_decided(self, decision: m.EnvArgsUpdate, now: float) -> list[Action]:
        """Stores environment arguments that a user's callback on this node has set; heartbeats spread them."""
        self._known.decide(decision)
        self._begin_event(now)
        return self._advance(now)

    def end_run(self, reason: str, now: float) -> list[Action]:
        """Ends the run for all nodes with one of the ``FINISH_REASONS``, if this node is still training."""
        if self._begin_event(now) and self._node.is_learning:
            self._node.finish_reason = reason
        return self._advance(now)

    def on_finished(self, reason: str, now: float) -> list[Action]:
        """Begins the drain (the final averaging) after the learner's last update. The other nodes finish, too.

        The learner continues to apply averaging deltas and to publish its parameters, until it gets ``LeftRun``.
        """
        if self._begin_event(now):
            self._startup.stay(now)
            self._shutdown.finish(reason, now)
        return self._advance(now)

    def on_state_captured(self, captured: StateCaptured, now: float) -> list[Action]:
        if self._begin_event(now) and self._donor.on_captured(captured, now):
            self._startup.captured(captured.version, now)
        return self._advance(now)

    def on_state_loaded(self, now: float) -> list[Action]:
        """Enters the phase RUNNING once the learner has loaded a peer's training state, unless training has ended."""
        if self._begin_event(now) and (state := self._joiner.arrived) is not None:
            self._shadow.ready = False
            self._loaded_version = state.version
            self._meter.restart(self._donor.arrays[0], self._node.progress.updates, self._shadow.sequence)
            self._exchanges.usual_distance.state_loaded()
            self._plausibility.state_loaded(now)
            self._startup.state_loaded(state, now)
        return self._advance(now)

    def on_stop(self, now: float) -> list[Action]:
        """Makes this node leave the run within about a second. The other nodes continue."""
        if self._begin_event(now):
            self._shutdown.stop(PhaseTrigger.STOP_REQUESTED, "leave", now)
        return self._advance(now)
