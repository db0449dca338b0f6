"""Sessions between nodes: HELLO and WELCOME in both directions, rejections, and reconnecting.

This module runs in the proxy thread. A session ties a connection to one process of one rank, whose
settings match those of this node. Each side gives a session to the other, and two nodes can average
when both have one. A HELLO with other settings is rejected with the field and both values. A node
that is not RUNNING yet then stops; a RUNNING node only logs the difference. If hosts.txt has keys,
a connection can only get a session for the rank that its key belongs to.

While the user changes the copies of hosts.txt, one may be longer than another. The node with the
longer copy compares the part that both have. The topology is compared only between lists of equal
length. A new node waits while a peer's copy doesn't list it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

from zpala.errors import ExitCode
from zpala.gossip.codec import clip
from zpala.gossip.events import Dial, Hangup, SendDown, SendUp
from zpala.gossip.hosts import HostList, agreed_node_count
from zpala.gossip.membership import ACTIVE, Liveness, Member, NodeState
from zpala.gossip.messages import Hello, Reject, Welcome
from zpala.gossip.settings import HELLO_S

HELLO_FIRST_S = 0.1  # The first interval between two HELLOs; later ones grow up to HELLO_S.
HELLO_INTERVAL_MIN_S = 0.05
# A connection that hasn't worked for this time is replaced when the peer is known to be live.
REDIAL_AFTER_S = 1.0
INCARNATION_MAX = 2**63 - 1
# This node stops waiting for a peer whose hosts.txt doesn't list it, after this many intervals
# between HELLOs without an answer.
UNKNOWN_HELLOS = 3
# A peer can cause warnings, so at most this many different ones are logged per rank.
WARNINGS_MAX = 16
HOSTS = "hosts"  # The field of the agreement that holds ``HostList.agreed``.
# The field of the agreement that holds the topology's digest, which depends on the number of nodes.
GRAPH = "topology graph"


class Sessions:
    """Connects this node to its peers by a handshake that checks keys, settings and run.

    Each side sends HELLO, and the other answers WELCOME or REJECT. WELCOME contains a session
    number, which all later messages on that connection must carry.

    Args:
        node: The state of this node.
        agreement: The settings that must be equal on all nodes, as strings by name.
        versions: The versions of Python and packages on this node.
        name: The name of this node, for messages.
        renewed: A function that is called when a peer has restarted, before the first message of
            its new process is used.
        gives_way: A function that is called with the id of a peer's different run. It returns
            whether this node has switched to that run; see ``Startup.gives_way``.
    """

    def __init__(
        self,
        node: NodeState,
        agreement: Mapping[str, str],
        versions: str,
        name: str,
        renewed: Callable[[Member, float], None],
        gives_way: Callable[[str, float], bool],
    ) -> None:
        self._node = node
        self._counters = node.counters
        self._members = node.members
        self._rank_of_key = _ranks_by_key(node.hosts)
        self.agreement = dict(agreement)
        self._versions = versions
        self._settings = node.settings
        self._name = name
        self._renewed = renewed
        self._gives_way = gives_way
        self._session = node.rng.getrandbits(62)
        self._welcomed_by: set[int] = set()  # The ranks that have given this process a session.
        self._incarnation_raised = False
        # The (rank, topic) of every logged warning. The rank is -1 if the sender is unknown.
        self._warned: set[tuple[int, str]] = set()

    # ---- dialling --------------------------------------------------------------------------------

    def start(self, now: float) -> None:
        """Connects to every neighbour and sends it a HELLO."""
        for member in self._members:
            self._connect(member, now)

    def _connect(self, member: Member, now: float) -> None:
        """Opens a connection to ``member`` and sends it a HELLO."""
        self._node.out.append(Dial(member.rank))
        member.dialled_at = now
        member.hello_wait_s = 0.0
        self._send_hello(member, now)

    def redial(self, member: Member, now: float) -> None:
        """Closes and reopens the connection to the peer, and schedules a new handshake."""
        self._counters["redials"] += 1
        member.session_out = 0
        member.dialled_at = now
        self._node.out.append(Hangup(member.rank))
        self._node.out.append(Dial(member.rank))
        member.hello_wait_s = 0.0
        member.hello_at = now + HELLO_FIRST_S

    def on_timer(self, now: float) -> None:
        """Repeats the handshake request (HELLO) to peers that haven't accepted this node yet.

        It skips peers that have left, and peers whose next attempt is not due.
        """
        for member in self._members:
            if (
                not member.session_out
                and member.liveness is not Liveness.LEFT
                and now >= member.hello_at
            ):
                self._send_hello(member, now)

    def deadline(self) -> float:
        """Returns the monotonic time of the next handshake attempt, or inf if none is pending."""
        asking = (
            member
            for member in self._members
            if not member.session_out and member.liveness is not Liveness.LEFT
        )
        return min((member.hello_at for member in asking), default=math.inf)

    def _send_hello(self, member: Member, now: float) -> None:
        """Asks the peer to accept this node, and schedules the next attempt with a back-off.

        If a HELLO has just been sent, this one is only scheduled.
        """
        if now < member.hello_sent_at + HELLO_INTERVAL_MIN_S:
            member.hello_at = member.hello_sent_at + HELLO_INTERVAL_MIN_S
            return
        self._counters["hellos"] += 1
        member.hello_wait_s = min(max(HELLO_FIRST_S, 1.5 * member.hello_wait_s), HELLO_S)
        member.hello_sent_at = now
        member.hello_at = now + member.hello_wait_s
        hello = Hello(
            node=self._name,
            rank=self._node.rank,
            incarnation=self._node.incarnation,
            run_id=self._node.run_id,
            agreement=self.agreement,
            versions=self._versions,
            condition=self._node.condition(),
        )
        self._node.out.append(SendUp(member.rank, hello))

    def lost(self, member: Member, now: float) -> None:
        """Marks the connection to the peer as broken, and schedules a new handshake."""
        member.session_out = 0
        member.hello_at = max(member.hello_at, now + HELLO_FIRST_S)

    def grow(self, before: HostList, graph: str, now: float) -> None:
        """Adapts the connections after hosts.txt has got new nodes or addresses.

        It connects to new neighbours, which must already be in ``node.members``. Unconnected peers
        are tried at their new address, and so is a peer with a new key. Connected peers get another
        HELLO, which tells them of the new list.

        Args:
            before: The previous list of hosts.
            graph: The digest of the new topology.
            now: The time in monotonic seconds.
        """
        hosts = self._node.hosts
        self._rank_of_key = _ranks_by_key(hosts)
        new_values = {HOSTS: hosts.agreed(len(hosts)), GRAPH: graph}
        self.agreement.update(
            {field: value for field, value in new_values.items() if field in self.agreement}
        )
        for member in self._members:
            if member.dialled_at == -math.inf:
                self._connect(member, now)
            elif hosts.is_meeting:
                if before[member.rank].key != hosts[member.rank].key:
                    self.redial(member, now)
            elif member.session_out:
                member.hello_sent_at = -math.inf
                self._send_hello(member, now)
            elif (
                before[member.rank].host_port != hosts[member.rank].host_port
                and member.liveness is not Liveness.LEFT
            ):
                self.redial(member, now)

    # ---- HELLO from a peer -----------------------------------------------------------------------

    def speaks_for(self, key: str | None, rank: int) -> bool:
        """Returns whether hosts.txt lists ``key`` for ``rank``; always True if it has no keys.

        Args:
            key: The public key as 64 hex digits, or None if the connection is not authenticated.
            rank: The rank that the sender claims, which may be any number.
        """
        if not self._node.hosts.keyed:
            return True
        return key is not None and self._rank_of_key.get(key) == rank

    def name_of_key(self, key: str | None) -> str | None:
        """Returns the name of the node that has ``key``, or None if no node has it.

        If hosts.txt has no keys, every sender is accepted, and the result is an empty string.
        """
        if not self._node.hosts.keyed:
            return ""
        rank = self._rank_of_key.get(key)
        return None if rank is None else self._node.hosts[rank].name

    def on_hello(self, link: bytes, hello: Hello, key: str | None, now: float) -> Member | None:
        """Answers a peer's handshake request; returns the peer if accepted, otherwise None.

        The peer is rejected for a wrong key or rank, different settings or another run, or if a
        newer process has its rank. Different settings also stop this node, unless it is already
        training.

        ``link`` is the ZeroMQ routing id of the connection, and ``key`` is the public key that
        authenticated it.
        """
        if not self.speaks_for(key, hello.rank):
            self._refuse_forgery(link, hello, key)
            return None
        if hello.rank == self._node.rank or hello.rank >= len(self._node.hosts):
            self._refuse_rank(link, hello)
            return None
        member = self._members.get(hello.rank) or Member(rank=hello.rank)
        if hello.incarnation < member.incarnation:
            self._reject(
                link,
                "stale_incarnation",
                "incarnation",
                "",
                "",
                fatal=False,
                known=member.incarnation,
            )
            return None
        difference = self._first_difference(hello.agreement)
        if difference is not None:
            field, mine, theirs = difference
            self._reject(link, "agreement", field, mine, theirs, fatal=True)
            self._report_disagreement(member, field, mine, theirs)
            # The peer was accepted before, when one of the two lists was shorter.
            if member.link == link:
                self._members.unbind(member)
            return None
        if hello.versions != self._versions:
            text = (
                f"{self._label(member.rank)} has other versions ({hello.versions}) than this node "
                f"({self._versions})"
            )
            self._warn_once(
                member.rank, "versions", f"{text}, so its environments may behave differently"
            )
        self._warn_of_longer_list(hello)
        if self.is_in_another_run(hello.condition.phase, hello.run_id, now):
            mine = self._node.run_id.hex()
            theirs = hello.run_id.hex()
            self._reject(link, "nonce", "run", mine, theirs, fatal=self.has_live_peers())
            self._warn_once(
                member.rank,
                "another run",
                f"rejected {self._label(member.rank)}: it belongs to another run ({theirs}) than "
                f"this node ({mine})",
            )
            return None
        member = self._members.add(member.rank)
        self._reset_if_restarted(member, hello.incarnation, now)
        self._session += 1
        session = self._members.bind(member, link, self._session)
        welcome = Welcome(
            session=session,
            node=self._name,
            rank=self._node.rank,
            incarnation=self._node.incarnation,
            run_id=self._node.run_id,
            condition=self._node.condition(),
        )
        self._node.out.append(SendDown(link, welcome))
        if not member.session_out:
            if now - member.dialled_at > REDIAL_AFTER_S:
                self.redial(member, now)
            else:
                member.hello_wait_s = 0.0
                self._send_hello(member, now)
        return member

    def is_in_another_run(self, phase: str, run_id: bytes, now: float) -> bool:
        """Returns whether this node and a peer train in different runs, and so can't average.

        ``phase`` and ``run_id`` are the peer's. If both runs have just begun and the peer's is
        older, this call makes this node switch to the peer's run, and returns False.
        """
        different = self._node.committed and phase in ACTIVE and run_id != self._node.run_id
        return different and not self._gives_way(run_id.hex(), now)

    def _refuse_rank(self, link: bytes, hello: Hello) -> None:
        """Rejects a peer that claims this node's rank, or a rank that hosts.txt doesn't have."""
        theirs = hello.agreement.get(HOSTS, "")
        if hello.rank == self._node.rank:
            code = "self" if hello.incarnation == self._node.incarnation else "duplicate"
            self._reject(link, code, "rank", str(self._node.rank), str(hello.rank), fatal=True)
        elif hello.rank < agreed_node_count(theirs):
            self._reject(
                link, "unknown_line", HOSTS, self.agreement.get(HOSTS, ""), theirs, fatal=False
            )
            self._warn_of_longer_list(hello)
        else:
            self._reject(
                link, "unknown_line", "rank", str(self._node.rank), str(hello.rank), fatal=True
            )

    def _warn_of_longer_list(self, hello: Hello) -> None:
        """Warns once if the sender's hosts.txt has more nodes than this node's copy."""
        theirs = agreed_node_count(hello.agreement.get(HOSTS, ""))
        mine = len(self._node.hosts)
        if theirs > mine:
            text = (
                f"{clip(hello.node)} has {theirs} nodes in its hosts.txt, this node {mine}: "
                "append the new lines to this copy, too"
            )
            self._warn_once(-1, f"{theirs} lines", text)

    def _refuse_forgery(self, link: bytes, hello: Hello, key: str | None) -> None:
        """Rejects a HELLO whose key doesn't belong to the rank that it claims.

        The sender is an impostor, or the copies of hosts.txt differ.
        """
        self._counters["forged"] += 1
        if 0 <= hello.rank < len(self._node.hosts):
            claimed_rank = hello.rank
            claimed_node = self._label(claimed_rank)
            expected_key = self._node.hosts[claimed_rank].key or ""
        else:
            claimed_rank = -1
            claimed_node = "on a line that hosts.txt doesn't have"
            expected_key = "(no such line)"
        self._reject(link, "key", "key", expected_key, key or "(none)", fatal=True)
        sender_rank = self._rank_of_key.get(key) if key is not None else None
        if sender_rank is None:
            sender = "a node without a key"
        else:
            sender = f"the node with the key of {self._label(sender_rank)}"
        text = (
            f"{sender} claims to be {claimed_node} and was rejected: it pretends to be that node, "
            "or the copies of hosts.txt differ"
        )
        self._warn_once(claimed_rank, f"key {sender_rank}", text)

    def _reset_if_restarted(self, member: Member, incarnation: int, now: float) -> None:
        """Resets the peer's record if ``incarnation`` shows that it is a new process.

        ``incarnation`` grows with every restart of the peer. If an older process was known, the
        ``renewed`` callback is called first.
        """
        if incarnation > member.incarnation:
            if member.incarnation:
                self._counters["renewed"] += 1
                self._renewed(member, now)
            self._members.reset_process(member, incarnation, now)

    def has_live_peers(self) -> bool:
        """Returns whether any live peer is connected in both directions."""
        return any(member.live and member.established for member in self._members)

    def _first_difference(self, theirs: Mapping[str, str]) -> tuple[str, str, str] | None:
        """Compares a peer's settings with this node's; returns the first difference, or None.

        The difference is (name, own value, peer's value). If this node's hosts.txt is the longer
        one, only the common part is compared. If the peer's is longer, the peer makes that
        comparison.
        """
        mine = dict(self.agreement)
        count = agreed_node_count(theirs.get(HOSTS, "")) if HOSTS in mine else 0
        if count and count != len(self._node.hosts):
            if count < len(self._node.hosts):
                mine[HOSTS] = self._node.hosts.agreed(count)
            else:
                mine[HOSTS] = theirs[HOSTS]
            if GRAPH in mine and GRAPH in theirs:
                mine[GRAPH] = theirs[GRAPH]
        if mine == theirs:
            return None
        for field in [*mine, *sorted(theirs.keys() - mine.keys())]:
            own_value = mine.get(field, "(not given)")
            peer_value = theirs.get(field, "(not given)")
            if own_value != peer_value:
                return field, own_value, peer_value
        return None

    def _reject(
        self,
        link: bytes,
        code: str,
        field: str,
        mine: str,
        yours: str,
        *,
        fatal: bool,
        known: int = 0,
    ) -> None:
        """Tells a peer why its handshake is rejected, on its connection ``link``.

        ``code`` is the reason; see ``Reject``. ``field`` names the value that differs: ``mine`` on
        this node, ``yours`` on the peer. ``fatal`` says that asking again soon is pointless.
        ``known`` is the highest restart number that this node has seen for the peer's rank.
        """
        self._counters["rejects_sent"] += 1
        version = self._node.condition().version
        reject = Reject(
            code=code,
            field=clip(field, 32),
            mine=clip(mine),
            yours=clip(yours),
            fatal=fatal,
            known_incarnation=known,
            version=version,
        )
        self._node.out.append(SendDown(link, reject))

    # ---- answers to HELLO ------------------------------------------------------------------------

    def on_welcome(self, member: Member, welcome: Welcome, now: float) -> bool:
        """Completes the handshake that a peer has accepted, by storing the session number.

        Returns False, and stores nothing, if the reply comes from an unexpected rank, or from a
        process that has since been restarted.
        """
        if welcome.rank != member.rank:
            text = (
                f"{self._label(member.rank)} answers as rank {welcome.rank} ({welcome.node}); use "
                "the same hosts.txt on all machines"
            )
            self._warn_once(member.rank, "rank", text)
            member.hello_at = now + HELLO_S
            return False
        if welcome.incarnation < member.incarnation:
            return False
        self._counters["welcomes"] += 1
        self._welcomed_by.add(member.rank)
        self._reset_if_restarted(member, welcome.incarnation, now)
        member.session_out = welcome.session
        member.hello_wait_s = 0.0
        return True

    def on_reject(self, member: Member, reject: Reject, now: float) -> None:
        """Handles a peer's rejection of a message: repeats the handshake, warns, or stops.

        A conflict of settings, keys or ranks stops this node only if it isn't training yet.
        ``reject.mine`` is the peer's value, and ``reject.yours`` is this node's.
        """
        self._counters["rejects_received"] += 1
        if reject.code == "bad_message":
            self._warn_once(
                member.rank,
                reject.code,
                f"{self._label(member.rank)} rejected a message of this node: {reject.mine}",
            )
            return
        member.session_out = 0
        if reject.code == "no_session":
            self._send_hello(member, now)
            return
        member.hello_at = now + HELLO_S
        host = self._label(member.rank)
        if reject.code == "stale_incarnation":
            self._on_newer_process_known(member, reject.known_incarnation, now)
        elif reject.code == "duplicate":
            text = (
                f"{host} is already running with this node's line of hosts.txt; give every node "
                "its own line"
            )
            self._fail_or_warn(member, "duplicate", text, ExitCode.DUPLICATE)
        elif reject.code == "unknown_line" and not reject.fatal:
            self._on_not_listed(member, reject, now)
        elif reject.code == "agreement":
            self._report_disagreement(member, reject.field, reject.yours, reject.mine)
        elif reject.code == "nonce":
            if not self._gives_way(reject.mine, now):
                self._on_foreign_run(member, reject)
        elif reject.code == "self":
            line = self._node.hosts[member.rank].source_line
            own_line = self._node.hosts[self._node.rank].source_line
            text = (
                f"{host}, line {line} of hosts.txt, has the address of this node, line "
                f"{own_line}; give every node its own address"
            )
            self._fail_or_warn(member, "self", text, ExitCode.NETWORK)
        else:
            values = (
                f"the {reject.field} of {self._name} is {reject.mine}, here it is {reject.yours}"
            )
            text = f"{host} rejected this node: in its hosts.txt {values}"
            exit_code = ExitCode.SECURITY if reject.code == "key" else ExitCode.NETWORK
            self._fail_or_warn(
                member, reject.code, f"{text}; use the same hosts.txt on all machines", exit_code
            )

    def _on_newer_process_known(self, member: Member, known: int, now: float) -> None:
        """Handles a peer's claim that a newer process has this node's rank.

        ``known`` is the restart number of that process, normally its start time. The clock may have
        been set back, so this process takes a higher number and repeats its handshakes. It stops
        instead if it has done that before, or if it was accepted earlier and so has really been
        replaced.
        """
        # The peer has rejected a HELLO from before the number was raised.
        if known < self._node.incarnation:
            member.hello_sent_at = -math.inf
            self._send_hello(member, now)
            return
        if known >= INCARNATION_MAX:  # No clock gives this number.
            text = (
                f"{self._label(member.rank)} has an impossible restart number for this node: "
                "another program has pretended to be this node"
            )
            self._warn_once(member.rank, "incarnation", text)
            return
        if (
            member.rank in self._welcomed_by
            or self._incarnation_raised
            or (self._welcomed_by and self._node.committed)
        ):
            line = self._node.hosts[self._node.rank].source_line
            self._node.fail(
                ExitCode.DUPLICATE,
                f"another process runs as line {line} of hosts.txt and started later: this one "
                "stops",
            )
            return
        self._incarnation_raised = True
        self._node.incarnation = known + 1
        for other in self._members:
            if other is member or other.session_out:
                other.session_out = 0
                other.hello_sent_at = -math.inf
                self._send_hello(other, now)

    def _report_disagreement(self, member: Member, field: str, mine: str, theirs: str) -> None:
        """Reports that the setting ``field`` is ``mine`` here, but ``theirs`` on the peer.

        This stops a node that isn't training yet. Otherwise it logs one warning.
        """
        peer = (
            f"{self._label(member.rank)}, line {self._node.hosts[member.rank].source_line} of "
            "hosts.txt,"
        )
        if field.endswith(".py"):
            advice = "copy the same version of the file to both"
        else:
            advice = "start both with the same settings"
        text = (
            f'{peer} and this node do not agree on "{field}": '
            f"here it is {mine}, there {theirs}; {advice}"
        )
        self._fail_or_warn(member, f"agreement {field}", text, ExitCode.USAGE)

    def _on_not_listed(self, member: Member, reject: Reject, now: float) -> None:
        """Handles a rejection by a peer whose hosts.txt is too short to list this node.

        If the two files agree otherwise, this node warns, and delays starting a run so that the
        user can add the line. If not, it reports different settings.
        """
        count = agreed_node_count(reject.mine)
        hosts = self._node.hosts
        if not 0 < count <= self._node.rank or reject.mine != hosts.agreed(count):
            mine = hosts.agreed(count) if 0 < count <= len(hosts) else reject.yours
            self._report_disagreement(member, HOSTS, mine, reject.mine)
            return
        self._node.unknown_until = max(self._node.unknown_until, now + UNKNOWN_HELLOS * HELLO_S)
        line = self._node.hosts[self._node.rank].source_line
        waits = "" if self._node.committed else "; waiting for that"
        text = (
            f"{self._label(member.rank)} does not know this node yet: its hosts.txt has {count} "
            f"nodes; append line {line} there, too{waits}"
        )
        self._warn_once(member.rank, "unknown_line", text)

    def _on_foreign_run(self, member: Member, reject: Reject) -> None:
        """Warns, or stops this node, after a peer in another run has rejected it.

        This node continues if it has live peers. Without any, it stops if the peer has live peers
        (``reject.fatal``) or more updates. A node that isn't training yet does nothing.
        """
        text = (
            f"{self._label(member.rank)} belongs to another run ({reject.mine}) than this node "
            f"({reject.yours}); "
            "stop the old run, or use other ports for the new one"
        )
        behind = self._node.condition().version < reject.version
        if self._node.committed and (self.has_live_peers() or (not reject.fatal and not behind)):
            self._warn_once(member.rank, "another run", text)
        elif self._node.committed:
            self._node.fail(ExitCode.NETWORK, text)

    def _label(self, rank: int) -> str:
        """Returns the name and address of a node, for log and error messages."""
        return self._node.hosts[rank].label

    def _fail_or_warn(self, member: Member, topic: str, text: str, exit_code: int) -> None:
        """Stops this node with the error ``text``, or only warns if it is already training.

        The warning is logged once per peer and ``topic``.
        """
        if self._node.committed:
            self._warn_once(member.rank, topic, text)
        else:
            self._node.fail(exit_code, text)

    def _warn_once(self, rank: int, topic: str, text: str) -> None:
        """Logs a warning once per rank and topic, for at most ``WARNINGS_MAX`` topics per rank."""
        if (rank, topic) in self._warned:
            return
        topics = [logged_topic for logged_rank, logged_topic in self._warned if logged_rank == rank]
        if len(topics) < WARNINGS_MAX:
            self._warned.add((rank, topic))
            self._node.out.log("warning", text)


def _ranks_by_key(hosts: HostList) -> dict[str | None, int]:
    """Returns the rank of every public key. The result is empty if hosts.txt has no keys."""
    return {host.key: host.rank for host in hosts} if hosts.keyed else {}
