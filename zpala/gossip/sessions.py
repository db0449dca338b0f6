"""Sessions between nodes: HELLO and WELCOME in both directions, rejections and reconnecting. Runs in the proxy thread.

A session ties a link to one process of one rank, whose settings match. Each side gives one to the other; nodes can average when there is
one each way. A HELLO with other settings is rejected with the field and both values: a node that is not RUNNING yet then stops, a RUNNING
node only logs it. When hosts.txt has keys, a link can only have a session for the line of its own key.

While the copies of hosts.txt change, one may be longer than another. The node with the longer one compares the lines that both have. The
graph is compared only between lists of equal length. A new node waits while a peer's list lacks its line.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

from zpala.errors import ExitCode
from zpala.gossip.codec import clip
from zpala.gossip.events import Dial, Hangup, SendDown, SendUp
from zpala.gossip.hosts import HostList, agreed_lines
from zpala.gossip.membership import ACTIVE, Liveness, Member, NodeState
from zpala.gossip.messages import Hello, Reject, Welcome
from zpala.gossip.settings import HELLO_S

HELLO_FIRST_S = 0.1
HELLO_MOST_OFTEN_S = 0.05
# a connection that hasn't worked for this time is replaced when the peer is known to be live
REDIAL_AFTER_S = 1.0
INCARNATION_MAX = 2**63 - 1
# intervals without an answer; then this node no longer waits for a peer whose hosts.txt lacked it
UNKNOWN_HELLOS = 3
SAID_MAX = 16  # different log lines about one line of hosts.txt, because a peer can cause them
HOSTS = "hosts"  # field of the agreement: ``HostList.agreed``
# field of the agreement: the topology's digest, which depends on the number of lines
GRAPH = "topology graph"


class Sessions:
    """Gives sessions to peers, and asks them for one.

    Args:
        agreement: settings that must be equal on all nodes, field -> value as text.
        versions: See ``Cluster``.
        name: of this node, for texts.
        renewed: called when a rank has a new process, before its first message is used.
        gives_way: see ``Startup``.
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
        self._rank_of_key = _by_key(node.hosts)
        self.agreement = dict(agreement)
        self._versions = versions
        self._settings = node.settings
        self._name = name
        self._renewed = renewed
        self._gives_way = gives_way
        self._session = node.rng.getrandbits(62)
        self._welcomed: set[int] = set()  # ranks that have given this process a session
        self._raised = False
        self._said: set[tuple[int, str]] = set()  # what has been logged, by rank; -1: unknown

    # ---- dialling ---------------------------------------------------------------------------------------------------------------------

    def start(self, now: float) -> None:
        for member in self._members:
            self.call(member, now)

    def call(self, member: Member, now: float) -> None:
        """Connects to ``member`` and asks for a session."""
        self._node.out.append(Dial(member.rank))
        member.dialled_at = now
        member.hello_wait_s = 0.0
        self.hello(member, now)

    def redial(self, member: Member, now: float) -> None:
        self._counters["redials"] += 1
        member.session_out = 0
        member.dialled_at = now
        self._node.out.append(Hangup(member.rank))
        self._node.out.append(Dial(member.rank))
        member.hello_wait_s = 0.0
        member.hello_at = now + HELLO_FIRST_S

    def on_timer(self, now: float) -> None:
        for member in self._members:
            if (
                not member.session_out
                and member.liveness is not Liveness.LEFT
                and now >= member.hello_at
            ):
                self.hello(member, now)

    def deadline(self) -> float:
        """When the next HELLO is due, in monotonic seconds."""
        asking = (
            member
            for member in self._members
            if not member.session_out and member.liveness is not Liveness.LEFT
        )
        return min((member.hello_at for member in asking), default=math.inf)

    def hello(self, member: Member, now: float) -> None:
        """Asks for a session, unless this has just been done."""
        if now < member.hello_sent_at + HELLO_MOST_OFTEN_S:
            member.hello_at = member.hello_sent_at + HELLO_MOST_OFTEN_S
            return
        self._counters["hellos"] += 1
        member.hello_wait_s = min(max(HELLO_FIRST_S, 1.5 * member.hello_wait_s), HELLO_S)
        member.hello_sent_at = now
        member.hello_at = now + member.hello_wait_s
        hello = Hello(
            node=self._name,
            rank=self._node.rank,
            incarnation=self._node.incarnation,
            nonce=self._node.nonce,
            agreement=self.agreement,
            versions=self._versions,
            condition=self._node.condition(),
        )
        self._node.out.append(SendUp(member.rank, hello))

    def lost(self, member: Member, now: float) -> None:
        """The DEALER to ``member`` is not connected: asks for a new session."""
        member.session_out = 0
        member.hello_at = max(member.hello_at, now + HELLO_FIRST_S)

    def grow(self, before: HostList, graph: str, now: float) -> None:
        """hosts.txt has changed from ``before``, and new neighbours are members already. ``graph``: the topology's digest.

        Peers with a session get another HELLO, so that they learn of the longer list; the session stays.
        """
        hosts = self._node.hosts
        self._rank_of_key = _by_key(hosts)
        news = {HOSTS: hosts.agreed(len(hosts)), GRAPH: graph}
        self.agreement.update(
            {field: value for field, value in news.items() if field in self.agreement}
        )
        for member in self._members:
            if member.dialled_at == -math.inf:
                self.call(member, now)
            elif member.session_out:
                member.hello_sent_at = -math.inf
                self.hello(member, now)
            elif (
                before[member.rank].host_port != hosts[member.rank].host_port
                and member.liveness is not Liveness.LEFT
            ):
                self.redial(member, now)

    # ---- HELLO from a peer ------------------------------------------------------------------------------------------------------------

    def speaks_for(self, key: str | None, rank: int) -> bool:
        """Whether the owner of ``key`` (64 hex digits; None: not authenticated) may be the node of ``rank``, which may be any number."""
        return not self._node.hosts.keyed or (
            key is not None and self._rank_of_key.get(key) == rank
        )

    def speaker(self, key: str | None) -> str | None:
        """The name of the node whose key is ``key``; None: no node has it. Without keys, anyone speaks, and the name is unknown: ""."""
        if not self._node.hosts.keyed:
            return ""
        rank = self._rank_of_key.get(key)
        return None if rank is None else self._node.hosts[rank].name

    def on_hello(self, link: bytes, hello: Hello, key: str | None, now: float) -> Member | None:
        """Gives a session or rejects; returns the member whose progress can be used."""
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
            self._disagree(member, field, mine, theirs)
            if member.link == link:  # it has agreed before, when one of the lists was shorter
                self._members.unbind(member)
            return None
        if hello.versions != self._versions:
            text = f"{self._host(member.rank)} has other versions ({hello.versions}) than this node ({self._versions})"
            self._once(
                member.rank, "versions", f"{text}, so its environments may behave differently"
            )
        self._hear_of_longer(hello)
        if self.of_another_run(hello.condition.phase, hello.nonce, now):
            mine, theirs = self._node.nonce.hex(), hello.nonce.hex()
            self._reject(link, "nonce", "run", mine, theirs, fatal=self._has_company())
            self._once(
                member.rank,
                "nonce",
                f"rejected {self._host(member.rank)}: it belongs to another run ({theirs}) than this node ({mine})",
            )
            return None
        member = self._members.add(member.rank)
        self._admit(member, hello.incarnation, now)
        self._session += 1
        session = self._members.bind(member, link, self._session)
        welcome = Welcome(
            session=session,
            node=self._name,
            rank=self._node.rank,
            incarnation=self._node.incarnation,
            nonce=self._node.nonce,
            condition=self._node.condition(),
        )
        self._node.out.append(SendDown(link, welcome))
        if not member.session_out:
            if now - member.dialled_at > REDIAL_AFTER_S:
                self.redial(member, now)
            else:
                member.hello_wait_s = 0.0
                self.hello(member, now)
        return member

    def of_another_run(self, phase: str, nonce: bytes, now: float) -> bool:
        """Whether a node can't average with this one because both learn in different runs, and this node doesn't leave its own."""
        different = self._node.committed and phase in ACTIVE and nonce != self._node.nonce
        return different and not self._gives_way(nonce.hex(), now)

    def _refuse_rank(self, link: bytes, hello: Hello) -> None:
        """Rejects a HELLO for this node's own rank, or for a rank that its list doesn't have."""
        theirs = hello.agreement.get(HOSTS, "")
        if hello.rank == self._node.rank:
            code = "self" if hello.incarnation == self._node.incarnation else "duplicate"
            self._reject(link, code, "rank", str(self._node.rank), str(hello.rank), fatal=True)
        elif hello.rank < agreed_lines(theirs):
            self._reject(
                link, "unknown_line", HOSTS, self.agreement.get(HOSTS, ""), theirs, fatal=False
            )
            self._hear_of_longer(hello)
        else:
            self._reject(
                link, "unknown_line", "rank", str(self._node.rank), str(hello.rank), fatal=True
            )

    def _hear_of_longer(self, hello: Hello) -> None:
        theirs, mine = agreed_lines(hello.agreement.get(HOSTS, "")), len(self._node.hosts)
        if theirs > mine:
            text = f"{clip(hello.node)} has {theirs} nodes in its hosts.txt, this node {mine}: append the new lines to this copy, too"
            self._once(-1, f"{theirs} lines", text)

    def _refuse_forgery(self, link: bytes, hello: Hello, key: str | None) -> None:
        """Rejects a HELLO for a line with another key: an impostor, or different copies of hosts.txt."""
        self._counters["forged"] += 1
        claimed = self._node.hosts[hello.rank] if 0 <= hello.rank < len(self._node.hosts) else None
        self._reject(
            link,
            "key",
            "key",
            claimed.key or "" if claimed else "(no such line)",
            key or "(none)",
            fatal=True,
        )
        sender = self._rank_of_key.get(key) if key is not None else None
        who = (
            "a node without a key"
            if sender is None
            else f"the node with the key of {self._host(sender)}"
        )
        whom = self._host(claimed.rank) if claimed else "on a line that hosts.txt doesn't have"
        text = f"{who} claims to be {whom} and was rejected: it pretends to be that node, or the copies of hosts.txt differ"
        self._once(claimed.rank if claimed else -1, f"key {sender}", text)

    def _admit(self, member: Member, incarnation: int, now: float) -> None:
        """Takes the process ``incarnation`` of ``member``. Messages of older ones are ignored from now on."""
        if incarnation > member.incarnation:
            if member.incarnation:
                self._counters["renewed"] += 1
                self._renewed(member, now)
            self._members.renew(member, incarnation, now)

    def _has_company(self) -> bool:
        return any(member.live and member.established for member in self._members)

    def _first_difference(self, theirs: Mapping[str, str]) -> tuple[str, str, str] | None:
        """(field, own value, their value) of the first difference, in the order of ``agreement``; None without one.

        A longer hosts.txt is not compared here: the peer does that with this node's HELLO.
        """
        mine = dict(self.agreement)
        lines = agreed_lines(theirs.get(HOSTS, "")) if HOSTS in mine else 0
        if lines and lines != len(self._node.hosts):
            mine[HOSTS] = (
                self._node.hosts.agreed(lines) if lines < len(self._node.hosts) else theirs[HOSTS]
            )
            if GRAPH in mine and GRAPH in theirs:
                mine[GRAPH] = theirs[GRAPH]
        if mine == theirs:
            return None
        for field in [*mine, *sorted(theirs.keys() - mine.keys())]:
            own, their = mine.get(field, "(not given)"), theirs.get(field, "(not given)")
            if own != their:
                return field, own, their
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

    # ---- answers to HELLO -------------------------------------------------------------------------------------------------------------

    def on_welcome(self, member: Member, welcome: Welcome, now: float) -> bool:
        """Starts the session; False if the answer can't be used."""
        if welcome.rank != member.rank:
            text = f"{self._host(member.rank)} answers as rank {welcome.rank} ({welcome.node}); use the same hosts.txt on all machines"
            self._once(member.rank, "rank", text)
            member.hello_at = now + HELLO_S
            return False
        if welcome.incarnation < member.incarnation:
            return False
        self._counters["welcomes"] += 1
        self._welcomed.add(member.rank)
        self._admit(member, welcome.incarnation, now)
        member.session_out = welcome.session
        member.hello_wait_s = 0.0
        return True

    def on_reject(self, member: Member, reject: Reject, now: float) -> None:
        """``reject.mine`` is the peer's value, ``reject.yours`` this node's."""
        self._counters["rejects_received"] += 1
        if reject.code == "bad_message":
            self._once(
                member.rank,
                reject.code,
                f"{self._host(member.rank)} rejected a message of this node: {reject.mine}",
            )
            return
        member.session_out = 0
        if reject.code == "no_session":
            self.hello(member, now)
            return
        member.hello_at = now + HELLO_S
        host = self._host(member.rank)
        if reject.code == "stale_incarnation":
            self._raise_incarnation(member, reject.known_incarnation, now)
        elif reject.code == "duplicate":
            text = f"{host} is already running with this node's line of hosts.txt; give every node its own line"
            self._object(member, "duplicate", text, ExitCode.DUPLICATE)
        elif reject.code == "unknown_line" and not reject.fatal:
            self._not_known(member, reject, now)
        elif reject.code == "agreement":
            self._disagree(member, reject.field, reject.yours, reject.mine)
        elif reject.code == "nonce":
            if not self._gives_way(reject.mine, now):
                self._foreign_run(member, reject)
        elif reject.code == "self":
            line, own = (
                self._node.hosts[rank].source_line for rank in (member.rank, self._node.rank)
            )
            text = f"{host}, line {line} of hosts.txt, has the address of this node, line {own}; give every node its own address"
            self._object(member, "self", text, ExitCode.NETWORK)
        else:
            values = (
                f"the {reject.field} of {self._name} is {reject.mine}, here it is {reject.yours}"
            )
            text = f"{host} rejected this node: in its hosts.txt {values}"
            exit_code = ExitCode.SECURITY if reject.code == "key" else ExitCode.NETWORK
            self._object(
                member, reject.code, f"{text}; use the same hosts.txt on all machines", exit_code
            )

    def _raise_incarnation(self, member: Member, known: int, now: float) -> None:
        """A peer knows a process of this rank with a higher incarnation.

        The clock may have been set back, so this process raises its own incarnation, once. If the peer has accepted this process
        before, the other process really is newer, and this one stops.
        """
        if known < self._node.incarnation:  # rejects a HELLO from before the number was raised
            member.hello_sent_at = -math.inf
            self.hello(member, now)
            return
        if known >= INCARNATION_MAX:  # no clock gives this number
            text = f"{self._host(member.rank)} has an impossible restart number for this node: another program has pretended to be this node"
            self._once(member.rank, "incarnation", text)
            return
        if (
            member.rank in self._welcomed
            or self._raised
            or (self._welcomed and self._node.committed)
        ):
            line = self._node.hosts[self._node.rank].source_line
            self._node.fail(
                ExitCode.DUPLICATE,
                f"another process runs as line {line} of hosts.txt and started later: this one stops",
            )
            return
        self._raised = True
        self._node.incarnation = known + 1
        for other in self._members:
            if other is member or other.session_out:
                other.session_out = 0
                other.hello_sent_at = -math.inf
                self.hello(other, now)

    def _disagree(self, member: Member, field: str, mine: str, theirs: str) -> None:
        peer = f"{self._host(member.rank)}, line {self._node.hosts[member.rank].source_line} of hosts.txt,"
        advice = (
            "copy the same version of the file to both"
            if field.endswith(".py")
            else "start both with the same settings"
        )
        text = f'{peer} and this node do not agree on "{field}": here it is {mine}, there {theirs}; {advice}'
        self._object(member, f"agreement {field}", text, ExitCode.USAGE)

    def _not_known(self, member: Member, reject: Reject, now: float) -> None:
        """The peer's hosts.txt ends before this node's line. If the lines before are equal, this node waits for the others."""
        lines, hosts = agreed_lines(reject.mine), self._node.hosts
        if not 0 < lines <= self._node.rank or reject.mine != hosts.agreed(lines):
            self._disagree(
                member,
                HOSTS,
                hosts.agreed(lines) if 0 < lines <= len(hosts) else reject.yours,
                reject.mine,
            )
            return
        self._node.unknown_until = max(self._node.unknown_until, now + UNKNOWN_HELLOS * HELLO_S)
        line = self._node.hosts[self._node.rank].source_line
        waits = "" if self._node.committed else "; waiting for that"
        text = f"{self._host(member.rank)} does not know this node yet: its hosts.txt has {lines} nodes; append line {line} there, too{waits}"
        self._once(member.rank, "unknown_line", text)

    def _foreign_run(self, member: Member, reject: Reject) -> None:
        """Rejected, because the peer is in another run. This node continues if it has live peers, and stops otherwise.
        If neither node has live peers, only the one with fewer updates stops.

        ``reject.fatal``: the peer has live peers.
        """
        text = (
            f"{self._host(member.rank)} belongs to another run ({reject.mine}) than this node ({reject.yours}); "
            "stop the old run, or use other ports for the new one"
        )
        behind = self._node.condition().version < reject.version
        if self._node.committed and (self._has_company() or (not reject.fatal and not behind)):
            self._once(member.rank, "nonce", text)
        elif self._node.committed:
            self._node.fail(ExitCode.NETWORK, text)

    def _host(self, rank: int) -> str:
        host = self._node.hosts[rank]
        return host.name if host.name == host.host_port else f"{host.name} ({host.host_port})"

    def _object(self, member: Member, what: str, text: str, exit_code: int) -> None:
        """A node that has not started yet stops with ``exit_code``; any other logs it once."""
        if self._node.committed:
            self._once(member.rank, what, text)
        else:
            self._node.fail(exit_code, text)

    def _once(self, rank: int, what: str, text: str) -> None:
        if (rank, what) not in self._said and sum(
            other == rank for other, _ in self._said
        ) < SAID_MAX:
            self._said.add((rank, what))
            self._node.out.log("warning", text)


def _by_key(hosts: HostList) -> dict[str | None, int]:
    """Rank of each public key; empty without keys."""
    return {host.key: host.rank for host in hosts} if hosts.keyed else {}
