"""The checks of the simulation detect protocols with one broken rule."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.sim import missing_nodes
from tests.sim.cluster import VirtualCluster
from tests.sim.simulation import LOGS, Scenario, simulate
from zpala.experience.rounds import ALL_COLUMNS, POLICY_AGE_MAX, Marks, Rounds
from zpala.gossip.exchange import Exchanges, State
from zpala.gossip.logs import Logs
from zpala.gossip.membership import Membership
from zpala.gossip.protocol import Protocol
from zpala.gossip.settings import GossipSettings
from zpala.gossip.snapshots import Shadow, Vector
from zpala.gossip.topology import Topology

pytestmark = pytest.mark.slow

SEEDS = 200
ORDINARY = Scenario(seed=0, seconds=60.0)


def caught(text: str, scenario: Scenario = ORDINARY, faults: tuple[str, ...] = ()) -> int:
    """Returns the first seed with a violation that contains ``text``, and fails if there is none."""
    for seed in range(SEEDS):
        outcome = simulate(replace(scenario, seed=seed, faults=faults or scenario.faults))
        if any(text in violation for violation in outcome.violations):
            return seed
        if outcome.violations:
            pytest.fail(f"seed {seed} was caught by another check: {outcome.violations[:3]}")
    pytest.fail(f"not caught in {SEEDS} seeds")


def test_adding_before_the_peer_confirms(monkeypatch: pytest.MonkeyPatch) -> None:
    original = Exchanges.on_data

    def on_data(self: Exchanges, member: Any, message: Any, payload: memoryview | None, now: float) -> None:
        original(self, member, message, payload, now)
        if self.current is not None and self.current.state is State.SENT:
            self._add(self.current, now)

    monkeypatch.setattr(Exchanges, "on_data", on_data)
    caught("and never by node", faults=("lost_message", "reset"))


def test_freezing_the_snapshot_instead_of_the_shadow(monkeypatch: pytest.MonkeyPatch) -> None:
    publish = Shadow.publish
    last: dict[int, Vector] = {}

    def remember(self: Shadow, buffer: int, version: int, applied_through: int) -> None:
        last[id(self)] = self._pool[buffer].copy()
        publish(self, buffer, version, applied_through)

    def freeze(self: Shadow) -> int:
        buffer = self._pool.take()
        self._pool[buffer][:] = last[id(self)]
        return buffer

    monkeypatch.setattr(Shadow, "publish", remember)
    monkeypatch.setattr(Shadow, "freeze", freeze)
    caught("its shadow is version")


def violations_with_slow_sending() -> list[str]:
    """Resets end exchanges while their payloads are still being sent. In ``simulate``, sending is too fast for that."""
    cluster = VirtualCluster(
        4, settings=GossipSettings(dead_s=1.0, exchange_timeout_s=0.2), send_s=(0.0, 0.4), reset=0.02
    )
    cluster.run(20.0)
    return cluster.violations


def test_freeing_buffers_before_they_are_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    assert violations_with_slow_sending() == []
    original = Exchanges._send_data

    def send_data(self: Exchanges, exchange: Any, own: Any) -> None:
        sent = self._counters["bytes_sent"]
        original(self, exchange, own)
        if self._counters["bytes_sent"] > sent:
            self._pool.release(own.buffer)

    monkeypatch.setattr(Exchanges, "_send_data", send_data)
    monkeypatch.setattr(Protocol, "on_sent", lambda self, payload, now: self.on_timer(now))
    assert any("was overwritten while it was being sent" in violation for violation in violations_with_slow_sending())


def test_blaming_others_for_the_own_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that doesn't notice its own pause suspects more peers."""
    scenario = Scenario(seed=2, sizes=(6, 6), faults=("pause",))
    honest = simulate(scenario)
    assert honest.faults["pause"] > 3
    assert honest.counts["pauses"] > 0
    monkeypatch.setattr(Membership, "detect_pause", lambda self, now: False)
    assert simulate(scenario).counts["suspects"] > honest.counts["suspects"]


def test_waiting_for_a_learner_that_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Membership, "is_stalled", lambda self, member, now: False)
    caught("whose learner it has not heard of", faults=("hang",))


@pytest.mark.parametrize("text", ["connections are missing", "have not kept one budget"])
def test_not_bridging_over_missing_nodes(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    def without_bridges(self: Topology, rank: int, live: set[int]) -> tuple[set[int], set[int]]:
        return set(self.neighbours(rank) & live), set(self.neighbours(rank) - live)

    monkeypatch.setattr(Topology, "bridge", without_bridges)
    stars = range(missing_nodes.NAMES.index("star"), SEEDS, len(missing_nodes.NAMES))
    assert any(text in violation for seed in stars for violation in missing_nodes.simulate(seed)[0])


# ---- logs ------------------------------------------------------------------------------------------------------------


def test_copying_a_model_without_its_marks(monkeypatch: pytest.MonkeyPatch) -> None:
    adopt = Rounds.adopt
    monkeypatch.setattr(Rounds, "adopt", lambda self, marks, now: adopt(self, Marks(learned=marks.learned), now))
    caught("learns from a step twice", LOGS)


def test_marks_without_their_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    marks = Rounds.marks

    def without_columns(self: Rounds) -> Marks:
        logs = [(log, {ALL_COLUMNS: positions[ALL_COLUMNS]}) for log, positions in marks(self).logs]
        return Marks(learned=self.learned, logs=logs)

    monkeypatch.setattr(Rounds, "marks", without_columns)
    caught("learns from a step twice", LOGS)


def test_marks_that_include_the_new_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    marks = Rounds.marks

    def with_new_steps(self: Rounds) -> Marks:
        ends = {log: {ALL_COLUMNS: max(length, self.first_new(log))} for log, length in self.lengths.items()}
        logs = dict(marks(self).logs)
        return Marks(learned=self.learned, logs=[(log, logs.get(log, {}) | ends.get(log, {})) for log in logs | ends])

    monkeypatch.setattr(Rounds, "marks", with_new_steps)
    caught("from which no model has learned", LOGS)


def test_dropping_late_steps_off_policy(monkeypatch: pytest.MonkeyPatch) -> None:
    commit = Rounds.commit

    def commit_and_drop(self: Rounds, batch: Any) -> None:
        commit(self, batch)
        for stream, steps in list(self._new.items()):
            if self.rules.is_off_policy and steps[0].version < self.learned - POLICY_AGE_MAX * self.size:
                self._mark(stream, steps[0].position + 1)

    monkeypatch.setattr(Rounds, "commit", commit_and_drop)
    caught("from which no model has learned", LOGS)


def test_passing_on_only_the_own_log(monkeypatch: pytest.MonkeyPatch) -> None:
    send_news = Logs._send_news

    def send_own_news(self: Logs, now: float) -> None:
        self._untold = {log: None for log in self._untold if log.rank == self._node.rank}
        send_news(self, now)

    monkeypatch.setattr(Logs, "_send_news", send_own_news)
    caught("steps in its log", LOGS)


def test_never_repeating_a_length(monkeypatch: pytest.MonkeyPatch) -> None:
    on_heartbeat = Logs.on_heartbeat

    def without_lengths(self: Logs, has_distant_nodes: bool) -> None:
        untold = dict(self._untold)
        on_heartbeat(self, has_distant_nodes)
        self._untold = untold

    monkeypatch.setattr(Logs, "on_heartbeat", without_lengths)
    caught("steps in its log", LOGS)


def test_delivering_a_piece_that_two_peers_have_sent_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    on_data = Logs.on_data

    def without_comparing(self: Logs, member: Any, message: Any, payload: memoryview | None, now: float) -> None:
        on_data(self, member, message, payload, now)
        self._undelivered.setdefault(message.log, message.first)

    monkeypatch.setattr(Logs, "on_data", without_comparing)
    caught("twice in its log", LOGS)
