"""Sessions between nodes: HELLO and WELCOME in both directions, rejections, and reconnecting.

This module runs in the proxy thread. A session binds a connection to one process of one rank, whose configuration
fingerprint matches this node's. Each side assigns a session to the other, and two nodes can average when both have
one. A HELLO with a configuration mismatch is rejected with the field and both values. A node that is not RUNNING
yet then stops; a RUNNING node only logs the mismatch. If hosts.txt has keys, a connection can only get a session
for the rank that its key belongs to.

While the user appends nodes to the copies of hosts.txt, one copy may be longer than another. The node with the
longer copy then compares the common prefix. The topology is compared only between lists of equal length. A new node
waits while a peer's copy doesn't list it.
"""

import math
from collections.abc import Mapping
from dataclasses import replace

from zpala.errors import ExitCode
from zpala.gossip.absences import Absences
from zpala.gossip.codec import clip
from zpala.gossip.events import Connect, Disconnect, SendReply, SendRequest
from zpala.gossip.exchange import ExchangeCoordinator
from zpala.gossip.hosts import HostList, agreed_node_count
from zpala.gossip.membership import Liveness, LocalNodeState, Member
from zpala.gossip.messages import VERSIONS_MAX_BYTES, WORD_MAX, AbsenceCause, Hello, Reject, Welcome
from zpala.gossip.phases import ACTIVE
from zpala.gossip.protocol_arguments import ClusterSpec
from zpala.gossip.settings import HELLO_S
from zpala.gossip.startup import Startup

HELLO_FIRST_S = 0.1  # The first interval between two HELLOs; later ones grow up to HELLO_S.
HELLO_INTERVAL_MIN_S = 0.05
# A connection that hasn't worked for this time is replaced when the peer is known to be live.
REDIAL_AFTER_S = 1.0
INCARNATION_MAX = 2**63 - 1
# After a peer has answered that its hosts.txt doesn't list this node, this node doesn't start a run for this many
# HELLO intervals.
UNKNOWN_HELLOS = 3
# At most this many distinct warnings are logged per rank, so that a peer can't flood the log.
WARNINGS_MAX = 16
HOSTS = "hosts"  # The field of the configuration fingerprint that contains ``HostList.agreed``.
# The field of the configuration fingerprint that contains the topology's digest, which depends on the number of nodes.
GRAPH = "topology graph"
_SAME_LIST = "give all machines the same list of nodes"


class SessionHandshakes:
    """Connects this node to its peers by a handshake that checks keys, settings and the run id."""

    def __init__(
        self,
        node: LocalNodeState,
        cluster: ClusterSpec,
        exchanges: ExchangeCoordinator,
        startup: Startup,
        absences: Absences,
    ) -> None:
        self.config_fingerprint = dict(cluster.config_fingerprint)
        self._node = node
        self._counters = node.counters
        self._members = node.members
        self._rank_of_key = _ranks_by_key(node.hosts)
        self._versions = _versions_text(cluster.versions)
        self._exchanges = exchanges
        self._startup = startup
        self._absences = absences
        self._session = node.rng.getrandbits(62)
        self._welcomed_by: set[int] = set()  # The ranks that have given this process a session.
        self._incarnation_raised = False
        # The topics of the logged warnings, by rank. The rank is -1 if the sender is unknown.
        self._warned: dict[int, set[str]] = {}

    # ---- dialling --------------------------------------------------------------------------------

    def connect(self, member: Member, now: float) -> None:
        self._node.out.append(Connect(member.rank))
        member.dialled_at = now
        member.hello_wait_s = 0.0
        self._send_hello(member, now)

    def redial(self, member: Member, now: float) -> None:
        """Replaces the connection to the peer, and schedules a new HELLO."""
        self._counters["redials"] += 1
        member.session_out = 0
        member.dialled_at = now
        self._node.out.append(Disconnect(member.rank))
        self._node.out.append(Connect(member.rank))
        member.hello_wait_s = 0.0
        member.hello_at = now + HELLO_FIRST_S

    def remove(self, member: Member, now: float) -> None:
        """Disconnects from a peer that is no longer needed, and forgets it."""
        self._exchanges.on_disconnected(member, now)
        self._members.remove(member)
        self._node.out.append(Disconnect(member.rank))

    def lost(self, member: Member, now: float) -> None:
        """Drops the session of a broken connection to the peer, and schedules a new HELLO."""
        member.session_out = 0
        member.hello_at = max(member.hello_at, now + HELLO_FIRST_S)

    def on_timer(self, now: float) -> None:
        for member in self._without_session():
            if now >= member.hello_at:
                self._send_hello(member, now)

    def deadline(self) -> float:
        return min((member.hello_at for member in self._without_session()), default=math.inf)

    def _without_session(self) -> list[Member]:
        return [member for member in self._members if not member.session_out and member.liveness is not Liveness.LEFT]

    def _send_hello(self, member: Member, now: float, *, at_once: bool = False) -> None:
        """Sends a HELLO, and schedules a retry with exponential back-off.

        Within ``HELLO_INTERVAL_MIN_S`` of the previous HELLO, the new one is only scheduled, unless ``at_once`` is
        set.
        """
        if not at_once and now < member.hello_sent_at + HELLO_INTERVAL_MIN_S:
            member.hello_at = member.hello_sent_at + HELLO_INTERVAL_MIN_S
            return
        member.hello_wait_s = min(max(HELLO_FIRST_S, 1.5 * member.hello_wait_s), HELLO_S)
        member.hello_sent_at = now
        member.hello_at = now + member.hello_wait_s
        node = self._node
        hello = Hello(
            node=node.host.name,
            rank=node.rank,
            incarnation=node.incarnation,
            run_id=node.run_id,
            config_fingerprint=self.config_fingerprint,
            versions=self._versions,
            needs_receiver=member.is_needed,
            reported_state=node.reported_state(),
        )
        node.out.append(SendRequest(member.rank, hello))

    def grow(self, before: HostList, graph: str, now: float) -> None:
        """Adapts the connections to new nodes, addresses and keys in ``node.hosts``, which replaces ``before``.

        Connected peers get another HELLO, which tells them of the new host list. ``graph`` is the digest of the new
        topology.
        """
        hosts = self._node.hosts
        self._rank_of_key = _ranks_by_key(hosts)
        new_values = {HOSTS: hosts.agreed(len(hosts)), GRAPH: graph}
        self.config_fingerprint.update(
            {field: value for field, value in new_values.items() if field in self.config_fingerprint}
        )
        for member in self._members:
            if hosts.is_rendezvous:
                if before[member.rank].key != hosts[member.rank].key:
                    self.redial(member, now)
            elif member.session_out:
                self._send_hello(member, now, at_once=True)
            elif before[member.rank].host_port != hosts[member.rank].host_port and member.liveness is not Liveness.LEFT:
                self.redial(member, now)

    # ---- HELLO from a peer -----------------------------------------------------------------------

    def speaks_for(self, key: str | None, rank: int) -> bool:
        """Returns whether hosts.txt lists ``key`` for ``rank``; always True if it has no keys."""
        if not self._node.hosts.keyed:
            return True
        return key is not None and self._rank_of_key.get(key) == rank

    def name_of_key(self, key: str | None) -> str | None:
        """Returns the name of the node with the public ``key``, or None if unknown; "" if hosts.txt has no keys."""
        if not self._node.hosts.keyed:
            return ""
        rank = self._rank_of_key.get(key)
        return None if rank is None else self._node.hosts[rank].name

    def on_hello(self, link: bytes, hello: Hello, key: str | None, now: float) -> Member | None:
        """Answers with WELCOME and returns the peer, or answers with REJECT and returns None."""
        node = self._node
        reject = (
            self._check_key(hello, key)
            or self._check_rank(hello)
            or self._check_fingerprint(hello)
            or self._check_run(hello, now)
        )
        if reject is not None:
            self._counters["rejects_sent"] += 1
            node.out.append(SendReply(link, replace(reject, version=node.reported_state().version)))
            if reject.code == "config_mismatch":
                self._report_disagreement(hello.rank, reject.field, reject.mine, reject.yours, now)
                # The peer may have been accepted before, when one of the two lists was shorter.
                if (member := self._members.by_link(link)) and member.rank == hello.rank:
                    self._members.unbind(member)
            return None
        member = self._members.add(hello.rank)
        member.needs_this_node = hello.needs_receiver
        self._reset_if_restarted(member, hello.incarnation, now)
        self._session += 1
        welcome = Welcome(
            session=self._members.bind(member, link, self._session),
            node=node.host.name,
            rank=node.rank,
            incarnation=node.incarnation,
            run_id=node.run_id,
            reported_state=node.reported_state(),
        )
        node.out.append(SendReply(link, welcome))
        if not member.session_out:
            if now - member.dialled_at > REDIAL_AFTER_S:
                self.redial(member, now)
            else:
                member.hello_wait_s = 0.0
                self._send_hello(member, now)
        return member

    def _check_key(self, hello: Hello, key: str | None) -> Reject | None:
        """Rejects a HELLO whose key doesn't belong to its rank: the sender is an impostor, or has another hosts.txt."""
        if self.speaks_for(key, hello.rank):
            return None
        self._counters["forged"] += 1
        if 0 <= hello.rank < len(self._node.hosts):
            claimed_rank = hello.rank
            claimed_node = self._label(claimed_rank)
            expected_key = self._node.hosts[claimed_rank].key or ""
        else:
            claimed_rank = -1
            claimed_node = "on a line that hosts.txt doesn't have"
            expected_key = "(no such line)"
        sender_rank = self._rank_of_key.get(key)
        if sender_rank is None:
            sender = "a node without a key"
        else:
            sender = f"the node with the key of {self._label(sender_rank)}"
        text = (
            f"{sender} claims to be {claimed_node} and was rejected: it pretends to be that node, "
            "or the copies of hosts.txt differ"
        )
        self._warn_once(claimed_rank, f"key {sender_rank}", text)
        return _difference("key", "key", expected_key, key or "(none)")

    def _check_rank(self, hello: Hello) -> Reject | None:
        """Rejects a HELLO that claims this node's rank, a rank that hosts.txt lacks, or a stale incarnation."""
        node = self._node
        if hello.rank == node.rank:
            code = "self" if hello.incarnation == node.incarnation else "duplicate"
            return _difference(code, "rank", str(node.rank), str(hello.rank))
        if hello.rank >= len(node.hosts):
            theirs = hello.config_fingerprint.get(HOSTS, "")
            if hello.rank >= agreed_node_count(theirs):
                return _difference("unknown_line", "rank", str(node.rank), str(hello.rank))
            self._warn_of_longer_list(hello)
            mine = self.config_fingerprint.get(HOSTS, "")
            return _difference("unknown_line", HOSTS, mine, theirs, fatal=False)
        member = self._members.get(hello.rank)
        if member is not None and hello.incarnation < member.incarnation:
            return Reject(code="stale_incarnation", field="incarnation", known_incarnation=member.incarnation)
        return None

    def _check_fingerprint(self, hello: Hello) -> Reject | None:
        """Rejects a HELLO at the first configuration mismatch; warns of other software or a longer hosts.txt."""
        theirs = hello.config_fingerprint
        mine = self._comparable_fingerprint(theirs)
        for field in [*mine, *sorted(theirs.keys() - mine.keys())]:
            own_value = mine.get(field, "(not given)")
            peer_value = theirs.get(field, "(not given)")
            if own_value != peer_value:
                return _difference("config_mismatch", field, own_value, peer_value)
        if differences := _version_differences(self._versions, hello.versions):
            text = (
                f"{self._label(hello.rank)} has other versions than this node: {differences}. Its environments may "
                "behave differently, so install the same versions on all machines"
            )
            self._warn_once(hello.rank, "versions", text)
        self._warn_of_longer_list(hello)
        return None

    def _comparable_fingerprint(self, theirs: Mapping[str, str]) -> dict[str, str]:
        """Returns this node's configuration fingerprint, adapted to a peer whose hosts.txt has another length."""
        mine = dict(self.config_fingerprint)
        count = agreed_node_count(theirs.get(HOSTS, "")) if HOSTS in mine else 0
        if count and count != len(self._node.hosts):
            if count < len(self._node.hosts):
                mine[HOSTS] = self._node.hosts.agreed(count)
            else:
                mine[HOSTS] = theirs[HOSTS]
            if GRAPH in mine and GRAPH in theirs:
                mine[GRAPH] = theirs[GRAPH]
        return mine

    def _warn_of_longer_list(self, hello: Hello) -> None:
        theirs = agreed_node_count(hello.config_fingerprint.get(HOSTS, ""))
        mine = len(self._node.hosts)
        if theirs > mine:
            text = (
                f"{clip(hello.node)} has {theirs} nodes in its hosts.txt, this node {mine}: "
                "append the new lines to this copy, too"
            )
            self._warn_once(-1, f"{theirs} lines", text)

    def _check_run(self, hello: Hello, now: float) -> Reject | None:
        if not self.stays_in_another_run(hello.reported_state.phase, hello.run_id, now):
            return None
        mine = self._node.run_id.hex()
        theirs = hello.run_id.hex()
        text = self._record_other_run(hello.rank, theirs, AbsenceCause.NO_OUTGOING, now)
        self._warn_once(hello.rank, "another run", text)
        has_peer = self._members.has_connected_peer()
        return _difference("other_run", "run", mine, theirs, fatal=has_peer)

    def stays_in_another_run(self, phase: str, run_id: bytes, now: float) -> bool:
        """Returns whether this node and a peer, with ``phase`` and ``run_id``, remain in different training runs.

        First, this node switches to the peer's run if that began slightly earlier; see ``Startup.yields_to_run``.
        """
        different = self._node.committed and phase in ACTIVE and run_id != self._node.run_id
        return different and not self._startup.yields_to_run(run_id.hex(), now)

    def _reset_if_restarted(self, member: Member, incarnation: int, now: float) -> None:
        if incarnation <= member.incarnation:
            return
        if member.incarnation:
            self._counters["renewed"] += 1
            self._node.out.log("info", f"{self._node.name(member)} has restarted")
            self._exchanges.on_disconnected(member, now)
        self._absences.forget(member.rank)
        self._members.reset_process(member, incarnation, now)

    # ---- answers to HELLO ------------------------------------------------------------------------

    def on_welcome(self, member: Member, welcome: Welcome, now: float) -> bool:
        """Stores the session id from a peer's WELCOME; returns False if it is from another rank or an older process."""
        if welcome.rank != member.rank:
            evidence = f"the node at that address answers as rank {welcome.rank} ({welcome.node}); {_SAME_LIST}"
            text = self._record_refusal(member.rank, evidence, now)
            self._warn_once(member.rank, "rank", text)
            member.hello_at = now + HELLO_S
            return False
        if welcome.incarnation < member.incarnation:
            return False
        self._welcomed_by.add(member.rank)
        self._reset_if_restarted(member, welcome.incarnation, now)
        member.session_out = welcome.session
        member.hello_wait_s = 0.0
        return True

    def on_reject(self, member: Member, reject: Reject, now: float) -> None:
        """Reacts to a peer's REJECT: repeats HELLO, warns, or stops this node. ``reject.mine`` is the peer's value."""
        node = self._node
        rank = member.rank
        peer = self._label(rank)
        if reject.code == "bad_message":
            text = f"{peer} rejected a message of this node: {reject.mine}"
            self._warn_once(rank, reject.code, text)
            return
        member.session_out = 0
        if reject.code == "no_session":
            self._send_hello(member, now)
            return
        member.hello_at = now + HELLO_S
        if reject.code == "stale_incarnation":
            self._on_newer_process_known(member, reject.known_incarnation, now)
        elif reject.code == "duplicate":
            evidence = f"the node at that address also runs as {node.host.name}; start every node only once"
            text = self._record_refusal(rank, evidence, now)
            self._fail_or_warn(rank, reject.code, text, ExitCode.DUPLICATE)
        elif reject.code == "unknown_line" and not reject.fatal:
            self._on_not_listed(rank, reject, now)
        elif reject.code == "config_mismatch":
            self._report_disagreement(rank, reject.field, reject.yours, reject.mine, now)
        elif reject.code == "other_run":
            if not self._startup.yields_to_run(reject.mine, now) and node.committed:
                self._on_other_run(rank, reject, now)
        elif reject.code == "self":
            evidence = f"that address leads to this node, {node.host.label}; give every node its own address"
            text = self._record_refusal(rank, evidence, now)
            self._fail_or_warn(rank, reject.code, text, ExitCode.NETWORK)
        else:
            evidence = (
                f"the peer rejected this node: there the {reject.field} of {node.host.name} is {reject.mine}, "
                f"here it is {reject.yours}; {_SAME_LIST}"
            )
            text = self._record_refusal(rank, evidence, now)
            self._fail_or_warn(rank, reject.code, text, ExitCode.NETWORK)

    def _on_newer_process_known(self, member: Member, known: int, now: float) -> None:
        """Handles a peer's claim that this node's rank has a newer process, with the incarnation ``known``.

        Incarnations are wall-clock times, and the clock may have been set back. So this process takes a higher
        incarnation, and repeats its HELLOs. It stops instead if it has raised its incarnation before, or if it was
        accepted earlier and so has really been replaced.
        """
        node = self._node
        if known < node.incarnation:  # The rejected HELLO was sent before the incarnation was raised.
            self._send_hello(member, now, at_once=True)
        elif known >= INCARNATION_MAX:  # No real clock reaches this value.
            text = (
                f"{self._label(member.rank)} has an impossible restart number for this node: "
                "another program has pretended to be this node"
            )
            self._warn_once(member.rank, "incarnation", text)
        elif member.rank in self._welcomed_by or self._incarnation_raised or (self._welcomed_by and node.committed):
            text = f"another process runs as {node.host.name} and started later: this one stops"
            node.fail(ExitCode.DUPLICATE, text)
        else:
            self._incarnation_raised = True
            node.incarnation = known + 1
            for other in self._members:
                if other is member or other.session_out:
                    other.session_out = 0
                    self._send_hello(other, now, at_once=True)

    def _report_disagreement(self, rank: int, field: str, mine: str, theirs: str, now: float) -> None:
        if field.endswith(".py") or field == GRAPH:
            advice = "copy the same version of the file to both"
        else:
            advice = "start both with the same settings; to change those of a run, stop all its nodes first"
        evidence = f'the peer and this node do not agree on "{field}": here it is {mine}, there {theirs}; {advice}'
        text = self._record_refusal(rank, evidence, now)
        self._fail_or_warn(rank, f"configuration {field}", text, ExitCode.USAGE)

    def _on_not_listed(self, rank: int, reject: Reject, now: float) -> None:
        """Waits for the user to append this node to a peer's hosts.txt, if the two files are otherwise equal."""
        node = self._node
        count = agreed_node_count(reject.mine)
        if not 0 < count <= node.rank or reject.mine != node.hosts.agreed(count):
            mine = node.hosts.agreed(count) if 0 < count <= len(node.hosts) else reject.yours
            self._report_disagreement(rank, HOSTS, mine, reject.mine, now)
            return
        node.unknown_until = max(node.unknown_until, now + UNKNOWN_HELLOS * HELLO_S)
        waits = "" if node.committed else "; waiting for that"
        evidence = (
            f"the peer does not know this node yet: its hosts.txt has {count} "
            f"nodes; append line {node.host.source_line} there, too{waits}"
        )
        self._warn_once(rank, "unknown_line", self._record_refusal(rank, evidence, now))

    def _on_other_run(self, rank: int, reject: Reject, now: float) -> None:
        """Handles a peer's rejection for being in another run, by stopping this node or by warning.

        This node stops if it has no connected peer, and the other run has several nodes or a higher model version.
        """
        text = self._record_other_run(rank, reject.mine, AbsenceCause.NO_INCOMING, now)
        is_weaker = reject.fatal or self._node.reported_state().version < reject.version
        if is_weaker and not self._members.has_connected_peer():
            self._node.fail(ExitCode.NETWORK, text)
        else:
            self._warn_once(rank, "another run", text)

    def _record_other_run(self, rank: int, run: str, one_way: AbsenceCause, now: float) -> str:
        """Records that the peer is in the other ``run``, and returns the text for the user.

        If the connection in the other direction is known to fail (``one_way``), that remains the cause.
        """
        fact = f"belongs to another run ({run}) than this node ({self._node.run_id.hex()})"
        absence = self._absences.recorded(rank)
        if absence is not None and absence.cause is one_way:
            return f"{absence.text}. The peer now {fact}"
        advice = "stop the nodes of one run. Then start them again to join the other, or give them other ports"
        return self._record_refusal(rank, f"the peer {fact}; {advice}", now)

    def _record_refusal(self, rank: int, evidence: str, now: float) -> str:
        return self._absences.record(rank, AbsenceCause.REFUSED, evidence, now)

    def _label(self, rank: int) -> str:
        return self._node.hosts[rank].label

    def _fail_or_warn(self, rank: int, topic: str, text: str, exit_code: int) -> None:
        """Stops this node with the error ``text``, or only warns (once per rank and topic) if it is in a run."""
        if self._node.committed:
            self._warn_once(rank, topic, text)
        else:
            self._node.fail(exit_code, text)

    def _warn_once(self, rank: int, topic: str, text: str) -> None:
        topics = self._warned.setdefault(rank, set())
        if topic not in topics and len(topics) < WARNINGS_MAX:
            topics.add(topic)
            self._node.out.log("warning", text)


def _versions_text(versions: Mapping[str, str]) -> str:
    """Returns the versions in the format of a HELLO, without the last packages if the text is too long."""
    entries = [f"{package} {version}" for package, version in versions.items()]
    entries = [entry for entry in entries if entry.isprintable()]
    while len(", ".join(entries).encode()) > VERSIONS_MAX_BYTES:
        entries.pop()
    return ", ".join(entries)


def _version_differences(mine: str, theirs: str) -> str:
    """Names each package that both nodes have in different versions, or returns "" if there is none.

    A package may be missing on one side without any difference, for example if the launcher has shipped its source.
    """
    here, there = (dict(entry.partition(" ")[::2] for entry in text.split(", ")) for text in (mine, theirs))
    differing = [package for package in here if there.get(package, here[package]) != here[package]]
    return ", ".join(f"{package} {there[package]} (here {here[package]})" for package in differing)


def _difference(code: str, field: str, mine: str, yours: str, *, fatal: bool = True) -> Reject:
    """Returns a handshake rejection that names the ``field`` on which the two nodes differ, and both values."""
    field = clip(field, WORD_MAX)
    return Reject(code=code, field=field, mine=clip(mine), yours=clip(yours), fatal=fatal)


def _ranks_by_key(hosts: HostList) -> dict[str | None, int]:
    return {host.key: host.rank for host in hosts} if hosts.keyed else {}
