"""The checks of the simulation detect protocols with one broken rule."""

from dataclasses import replace
from typing import Any

import pytest

from tests.sim import bad_nodes, missing_nodes
from tests.sim.cluster import VirtualCluster
from tests.sim.simulation import LOGS, OWN_ROLLOUTS_SEED, ROUNDS_EVERY, Scenario, simulate
from zpala.experience.strategies.own_rollouts import OwnRollouts
from zpala.experience.strategies.pending_steps import ALL_SLOTS
from zpala.experience.strategies.shared_batch import POLICY_AGE_MAX
from zpala.experience.strategies.shared_replay import SharedReplay
from zpala.experience.strategies.strategy import GossipLink, Strategy
from zpala.gossip import exchange, plausibility
from zpala.gossip.events import TransitionChunk
from zpala.gossip.exchange import ExchangeCoordinator, ExchangeState
from zpala.gossip.experience_replication import ExperienceReplicator
from zpala.gossip.failure_detector import FailureDetector
from zpala.gossip.membership import Membership
from zpala.gossip.protocol import Protocol
from zpala.gossip.settings import GossipSettings
from zpala.gossip.snapshots import ShadowParameters, Vector
from zpala.gossip.topology import Topology
from zpala.gossip.transition_store import TransitionStore

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive]

SEEDS = 200
ORDINARY = Scenario(seed=0, seconds=60.0)


def caught(text: str, scenario: Scenario = ORDINARY, faults: tuple[str, ...] = (), seeds: range = range(SEEDS)) -> int:
    """Returns the first seed with a violation that contains ``text``, and fails if there is none."""
    for seed in seeds:
        outcome = simulate(replace(scenario, seed=seed, faults=faults or scenario.faults))
        if any(text in violation for violation in outcome.violations):
            return seed
        if outcome.violations:
            pytest.fail(f"seed {seed} was caught by another check: {outcome.violations[:3]}")
    pytest.fail(f"not caught in {len(seeds)} seeds")


def test_adding_before_the_peer_confirms(monkeypatch: pytest.MonkeyPatch) -> None:
    original = ExchangeCoordinator.on_data

    def on_data(self: ExchangeCoordinator, member: Any, message: Any, payload: memoryview | None, now: float) -> None:
        original(self, member, message, payload, now)
        if self.current is not None and self.current.state is ExchangeState.SENT:
            self._add(self.current, now)

    monkeypatch.setattr(ExchangeCoordinator, "on_data", on_data)
    caught("and never by node", faults=("lost_message", "reset"))


def test_freezing_the_snapshot_instead_of_the_shadow(monkeypatch: pytest.MonkeyPatch) -> None:
    publish = ShadowParameters.publish
    last: dict[int, Vector] = {}

    def remember(self: ShadowParameters, buffer: int, version: int, applied_through: int) -> None:
        last[id(self)] = self._pool[buffer].copy()
        publish(self, buffer, version, applied_through)

    def freeze(self: ShadowParameters) -> int:
        buffer = self._pool.take()
        self._pool[buffer][:] = last[id(self)]
        return buffer

    monkeypatch.setattr(ShadowParameters, "publish", remember)
    monkeypatch.setattr(ShadowParameters, "freeze", freeze)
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
    original = ExchangeCoordinator._send_data

    def send_data(self: ExchangeCoordinator, current: Any, own: Any, bytes_max: int, now: float) -> None:
        sent = self._counters["bytes_sent"]
        original(self, current, own, bytes_max, now)
        if self._counters["bytes_sent"] > sent:
            self._pool.release(own.buffer)

    monkeypatch.setattr(ExchangeCoordinator, "_send_data", send_data)
    monkeypatch.setattr(Protocol, "on_sent", lambda self, payload, now: self.on_timer(now))
    assert any("was overwritten while it was being sent" in violation for violation in violations_with_slow_sending())


def test_blaming_others_for_the_own_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that doesn't notice its own pause suspects more peers."""
    scenario = Scenario(seed=2, sizes=(6, 6), faults=("pause",))
    honest = simulate(scenario)
    assert honest.faults["pause"] > 3
    assert honest.counts["pauses"] > 0
    monkeypatch.setattr(FailureDetector, "detect_pause", lambda self, gap, now: False)
    assert simulate(scenario).counts["suspects"] > honest.counts["suspects"]


def test_waiting_for_a_learner_that_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Membership, "is_stalled", lambda self, member, now: False)
    caught("whose learner it has not heard of", faults=("hang",))


@pytest.mark.parametrize("text", ["connections are missing", "have not kept one budget"])
def test_not_bridging_over_missing_nodes(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    def without_overlay_repair(self: Topology, rank: int, live: set[int]) -> tuple[set[int], set[int]]:
        return set(self.neighbours(rank) & live), set(self.neighbours(rank) - live)

    monkeypatch.setattr(Topology, "repair_peers", without_overlay_repair)
    stars = range(missing_nodes.NAMES.index("star"), SEEDS, len(missing_nodes.NAMES))
    assert any(text in violation for seed in stars for violation in missing_nodes.simulate(seed)[0])


@pytest.mark.parametrize("fault", [name for name in bad_nodes.FAULTS if name not in (*bad_nodes.HARMLESS, "discovery")])
def test_averaging_without_the_plausibility_rule(monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    seeds = range(list(bad_nodes.FAULTS).index(fault), SEEDS, len(bad_nodes.FAULTS))
    seed = next(seed for seed in seeds if bad_nodes.Story(seed).size == max(bad_nodes.FAULTS[fault].sizes))
    assert bad_nodes.simulate(seed).violations == []
    monkeypatch.setattr(plausibility, "find_evidence", lambda *arguments: [])
    monkeypatch.setattr(exchange, "outdated_side", lambda *arguments, was_absent: None)
    assert any("steps from the optimum" in violation for violation in bad_nodes.simulate(seed).violations)


# ---- logs ------------------------------------------------------------------------------------------------------------


def test_loading_a_model_without_its_consumer_offsets(monkeypatch: pytest.MonkeyPatch) -> None:
    load_offsets = Strategy.load_offsets
    monkeypatch.setattr(Strategy, "load_offsets", lambda self, saved: load_offsets(self, {"learned": saved["learned"]}))
    caught("learns from a step twice", LOGS)


def test_consumer_offsets_without_their_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    offsets = Strategy.offsets

    def without_slots(self: Strategy) -> dict[str, Any]:
        logs = [(log, {ALL_SLOTS: positions[ALL_SLOTS]}) for log, positions in offsets(self)["logs"]]
        return offsets(self) | {"logs": logs}

    monkeypatch.setattr(Strategy, "offsets", without_slots)
    caught("learns from a step twice", LOGS)


def test_consumer_offsets_that_include_the_pending_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    offsets = Strategy.offsets

    def with_new_steps(self: Strategy) -> dict[str, Any]:
        steps = self.steps
        ends = {log: {ALL_SLOTS: max(length, steps.first_pending(log))} for log, length in steps.lengths.items()}
        logs = dict(offsets(self)["logs"])
        return offsets(self) | {"logs": [(log, logs.get(log, {}) | ends.get(log, {})) for log in logs | ends]}

    monkeypatch.setattr(Strategy, "offsets", with_new_steps)
    caught("from which no model has learned", LOGS)


def test_dropping_late_steps_off_policy(monkeypatch: pytest.MonkeyPatch) -> None:
    commit = SharedReplay.commit

    def commit_and_drop(self: SharedReplay, batch: Any, link: GossipLink, learning_s: float) -> None:
        commit(self, batch, link, learning_s)
        for stream, steps in list(self.steps.streams.items()):
            if steps[0].version < self.progress.learned - POLICY_AGE_MAX * self.size:
                self.steps.consume(stream, steps[0].position + 1)
        self._count_own_steps()

    monkeypatch.setattr(SharedReplay, "commit", commit_and_drop)
    caught("from which no model has learned", LOGS)


def test_passing_on_only_the_own_log(monkeypatch: pytest.MonkeyPatch) -> None:
    send_digest = ExperienceReplicator._send_digest

    def send_own_digest(self: ExperienceReplicator, now: float) -> None:
        self._unannounced = {log: None for log in self._unannounced if log.rank == self._node.rank}
        send_digest(self, now)

    monkeypatch.setattr(ExperienceReplicator, "_send_digest", send_own_digest)
    caught("steps in its log", LOGS)


def test_never_repeating_a_length(monkeypatch: pytest.MonkeyPatch) -> None:
    on_heartbeat = ExperienceReplicator.on_heartbeat

    def without_lengths(self: ExperienceReplicator, has_distant_nodes: bool) -> None:
        untold = dict(self._unannounced)
        on_heartbeat(self, has_distant_nodes)
        self._unannounced = untold

    monkeypatch.setattr(ExperienceReplicator, "on_heartbeat", without_lengths)
    caught("steps in its log", LOGS)


def test_appending_a_chunk_that_two_peers_have_sent_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    add = TransitionStore.add

    def without_comparing(self: TransitionStore, chunk: TransitionChunk) -> range:
        return add(self, chunk._replace(first=max(chunk.first, self.length(chunk.log))))

    monkeypatch.setattr(TransitionStore, "add", without_comparing)
    caught("twice in its log", LOGS)


def test_ending_a_round_before_its_optimiser_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SharedReplay, "_owes_learning", lambda self: False)
    caught("optimiser steps that are still due", LOGS)


# ---- own rollouts ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "mutant", "text"),
    [
        ("state_loaded", lambda self: None, "a model that was replaced"),
        ("commit", Strategy.commit, "has miscounted"),
        ("poll", lambda self, link: self.skip_own(), "but has learned from"),
        ("is_full", False, "doesn't learn from a whole batch"),
    ],
)
def test_own_rollouts_with_a_broken_method(monkeypatch: pytest.MonkeyPatch, name: str, mutant: Any, text: str) -> None:
    monkeypatch.setattr(OwnRollouts, name, mutant)
    caught(text, replace(ORDINARY, sizes=(3, 3)), seeds=range(OWN_ROLLOUTS_SEED, SEEDS, ROUNDS_EVERY))
