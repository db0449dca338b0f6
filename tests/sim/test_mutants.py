"""The checks of the simulation detect protocols with one broken rule."""

from __future__ import annotations

from typing import Any

import pytest

from tests.sim.cluster import VirtualCluster
from tests.sim.faults import NAMES
from tests.sim.simulation import Scenario, simulate
from zpala.gossip.exchange import Exchanges, State
from zpala.gossip.membership import Membership
from zpala.gossip.protocol import Protocol
from zpala.gossip.settings import GossipSettings
from zpala.gossip.snapshots import Shadow, Vector

pytestmark = pytest.mark.slow

SEEDS = 200


def caught(*texts: str, first: int = 0, seeds: int = SEEDS, faults: tuple[str, ...] = NAMES) -> int:
    """The first seed, from ``first`` on, with a violation that contains one of ``texts``; fails when there is none."""
    for seed in range(first, seeds):
        outcome = simulate(Scenario(seed=seed, seconds=60.0, faults=faults))
        if any(text in violation for violation in outcome.violations for text in texts):
            return seed
        if outcome.violations:
            pytest.fail(f"seed {seed} was caught by another check: {outcome.violations[:3]}")
    pytest.fail(f"not caught in {seeds} seeds")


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
    """A node that doesn't notice its own pause declares more peers dead."""
    scenario = Scenario(seed=3, faults=("pause",))
    honest = simulate(scenario)
    assert honest.faults["pause"] > 3
    assert honest.counts["pauses"] > 0
    monkeypatch.setattr(Membership, "detect_pause", lambda self, now: False)
    assert simulate(scenario).counts["dead"] > honest.counts["dead"]


def test_waiting_for_a_learner_that_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Membership, "is_stalled", lambda self, member, now: False)
    caught("whose learner it has not heard of", faults=("hang",))
