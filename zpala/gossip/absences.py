"""Why this node has no contact with a peer. This module runs in the proxy thread.

Each peer has one last known cause. The log, ``zpala status`` and a node's last lines all print its text, so they can't
contradict each other. A text says only what this node has observed. It doesn't name hosts.txt unless that file has
caused the problem, because under torchrun, Slurm, Ray and ``zpala launch -n`` the user has written none.

A recorded cause outlasts the peer's later silence, because a refused peer usually exits. It is forgotten when both
directions work again, or when a new process of the peer is accepted.
"""

import math
from typing import NamedTuple

from zpala.gossip.codec import clip
from zpala.gossip.failure_detector import FailureDetector
from zpala.gossip.membership import Liveness, LocalNodeState, Member
from zpala.gossip.messages import ABSENCE_MAX_BYTES, ABSENCES_MAX, Absence, AbsenceCause
from zpala.gossip.phases import ENDED, EXITING

_NO_ANSWER = "the peer has never answered; check that it runs, and that this machine can connect to that address"


class _OneWayStreak(NamedTuple):
    """The first and last time of a peer's regular messages over one connection, while the other showed no life."""

    is_request: bool
    first_at: float
    last_at: float


class Absences:
    """Records the last known cause for which this node has no contact with each peer."""

    def __init__(self, node: LocalNodeState, detector: FailureDetector) -> None:
        self.trained_until = -math.inf  # the time of the last heartbeat before the end of the run
        self._node = node
        self._detector = detector
        self._recorded: dict[int, tuple[Absence, float]] = {}  # each rank's cause, and when it was last observed
        self._streaks: dict[int, _OneWayStreak] = {}

    def record(self, rank: int, cause: AbsenceCause, evidence: str, now: float) -> str:
        """Makes ``cause`` the last known cause of the peer ``rank``, and returns its text."""
        absence = self._absence(rank, cause, evidence)
        self._recorded[rank] = (absence, now)
        return absence.text

    def forget(self, rank: int) -> None:
        self._recorded.pop(rank, None)
        self._streaks.pop(rank, None)

    def recorded(self, rank: int) -> Absence | None:
        """Returns the peer's recorded cause, unless a distant peer's heartbeat has been relayed since."""
        if rank not in self._recorded:
            return None
        absence, observed_at = self._recorded[rank]
        if rank not in self._node.members and self._heard_at(rank) > observed_at:
            return None
        return absence

    def has_cause(self, rank: int, *causes: AbsenceCause) -> bool:
        absence = self.recorded(rank)
        return absence is not None and absence.cause in causes

    def on_message(self, member: Member, now: float, *, is_request: bool) -> None:
        """Detects a peer with which only one of the two connections works, as behind a firewall.

        Call it for a peer's requests and WELCOMEs.
        """
        node = self._node
        if is_request and member.session_out:
            self.forget(member.rank)
            return
        # Heartbeats are frequent, but a WELCOME comes only after each redial. Sparse messages suggest a bad link.
        gap_max_s = node.settings.suspect_s + (0.0 if is_request else node.settings.dead_s)
        streak = self._streaks.get(member.rank)
        if streak is None or streak.is_request != is_request or now - streak.last_at > gap_max_s:
            streak = _OneWayStreak(is_request, now, now)
        self._streaks[member.rank] = streak._replace(last_at=now)
        if now - streak.first_at > 2 * node.settings.dead_s and self.recorded(member.rank) is None:
            if is_request:
                cause = AbsenceCause.NO_OUTGOING
                evidence = (
                    "the peer connects to this node, but this node can't connect to the peer; "
                    "check that address, and the firewall of the peer's machine"
                )
            else:
                cause = AbsenceCause.NO_INCOMING
                evidence = (
                    f"the peer answers, but doesn't connect to this node, {node.host.label}; "
                    "check this address, and the firewall of this machine"
                )
            node.out.log("warning", self.record(member.rank, cause, evidence, now))

    def unmet(self) -> tuple[int, ...]:
        """Returns the ranks of the other nodes from which no heartbeat has ever arrived."""
        node = self._node
        if node.hosts.is_rendezvous:  # With a rendezvous, nodes may run at different times.
            return ()
        return tuple(rank for rank in range(len(node.hosts)) if rank != node.rank and self._heard_at(rank) == -math.inf)

    def current(self, now: float) -> tuple[Absence, ...]:
        """Returns the causes of the first ``ABSENCES_MAX`` absent peers, the recorded ones first.

        The silence of a peer that has finished or left doesn't count. The last text counts the peers that don't fit.
        """
        known = {rank: absence for rank in sorted(self._recorded) if (absence := self.recorded(rank))}
        silent = self._detector.lost(self.trained_until)
        unanswered = [member.rank for member in self._node.members if self._is_unanswered(member, now)]
        ranks = list(dict.fromkeys([*known, *silent, *unanswered, *self.unmet()]))
        absences = []
        for rank in ranks[:ABSENCES_MAX]:
            if rank in known:
                absences.append(known[rank])
            elif rank in silent:
                evidence = f"nothing heard for {now - self._silent_since(rank):.0f} s"
                absences.append(self._absence(rank, AbsenceCause.SILENT, evidence))
            else:
                absences.append(self._absence(rank, AbsenceCause.NO_ANSWER, _NO_ANSWER))
        if len(ranks) > ABSENCES_MAX:
            text = f"{absences[-1].text} (and no contact with {len(ranks) - ABSENCES_MAX:,} more)"
            absences[-1] = absences[-1]._replace(text=clip(text, ABSENCE_MAX_BYTES))
        return tuple(absences)

    def _is_unanswered(self, member: Member, now: float) -> bool:
        """Returns whether a peer that should be running has not answered this node for ``dead_s``."""
        node = self._node
        process = self._detector.processes.get(member.rank)
        return (
            member.liveness is Liveness.UNKNOWN
            and node.hosts.is_present(member.rank)
            and self.trained_until - member.dialled_at > node.settings.dead_s
            and (process is None or process.entry.phase not in ENDED | EXITING)
        )

    def _heard_at(self, rank: int) -> float:
        process = self._detector.processes.get(rank)
        return -math.inf if process is None else process.heard_at

    def _silent_since(self, rank: int) -> float:
        member = self._node.members.get(rank)
        return self._heard_at(rank) if member is None or member.liveness is Liveness.UNKNOWN else member.heard_at

    def _absence(self, rank: int, cause: AbsenceCause, evidence: str) -> Absence:
        return Absence(rank, cause, clip(no_contact(self._node.hosts[rank].label, evidence), ABSENCE_MAX_BYTES))


def no_contact(label: str, evidence: str) -> str:
    """Returns the sentence that gives the cause for which the peer ``label`` is absent."""
    return f"no contact with {label}: {evidence}"
