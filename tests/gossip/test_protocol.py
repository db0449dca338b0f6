"""Sessions, restarted nodes and invalid messages, with single protocol objects."""

import dataclasses
import math
import random
from typing import Any

import numpy as np
import pytest

from tests.sim.cluster import NUMEL, VirtualCluster, full, schema_of
from zpala.gossip.budget import Budget
from zpala.gossip.codec import decode_up, encode
from zpala.gossip.events import (
    ClusterView,
    ExitWithError,
    NextSnapshotBuffer,
    PayloadRef,
    SendReply,
    SendRequest,
    SnapshotPublished,
    StateCaptured,
    TerminateProcess,
    ToLearner,
    WriteLogLine,
)
from zpala.gossip.hosts import HostList, parse_hosts
from zpala.gossip.membership import Member
from zpala.gossip.messages import (
    ExchangeData,
    ExchangeDone,
    ExchangeId,
    ExchangeOffer,
    Heartbeat,
    Hello,
    Leave,
    ProcessEntry,
    ProcessProgress,
    Reject,
    ReportedState,
    Status,
    StatusQuery,
    StopNodeRequest,
    TrainingStateData,
    TrainingStateRequest,
    Welcome,
)
from zpala.gossip.partners import BURST_S, DEBT_S, OfferRateLimit
from zpala.gossip.phases import Phase, PhaseTrigger
from zpala.gossip.protocol import Protocol
from zpala.gossip.protocol_arguments import (
    BUFFERS_MIN,
    ClusterSpec,
    NodeIdentity,
    PriorTraining,
    StopConditions,
    TransferBuffers,
)
from zpala.gossip.session_handshake import WARNINGS_MAX
from zpala.gossip.settings import GossipSettings

CONFIG_FINGERPRINT = {"seed": "1"}
ALONE = ReportedState(phase="waiting")
STALE = Reject(code="stale_incarnation", field="incarnation", known_incarnation=500)


def vectors(count: int) -> list[Any]:
    return [np.zeros(NUMEL, np.float32) for _ in range(count)]


def make(
    size: int = 3,
    rank: int = 0,
    *,
    hosts: HostList | None = None,
    settings: GossipSettings | None = None,
    config_fingerprint: dict[str, str] = CONFIG_FINGERPRINT,
    run_id: bytes = b"",
    memory: TransferBuffers | None = None,
    stoppable: bool = False,
    versions: dict[str, str] | None = None,
) -> Protocol:
    hosts = hosts or parse_hosts("\n".join(f"n{i} 10.0.0.{i + 1}:5000" for i in range(size)), "hosts.txt")
    run_id = run_id or (b"nonce..." if rank == 0 else b"another.")
    protocol = Protocol(
        NodeIdentity(rank, incarnation=100, run_id=run_id),
        ClusterSpec(hosts, full(size), settings or GossipSettings(), config_fingerprint, versions or {}),
        StopConditions(Budget(10**6)),
        PriorTraining(),
        memory or TransferBuffers(schema_of(NUMEL), vectors(BUFFERS_MIN), {"parameters": vectors(1)[0]}),
        rng=random.Random(1),
        now=0.0,
        stoppable=stoppable,
    )
    protocol.start(0.0)
    return protocol


def hello(rank: int = 1, incarnation: int = 7, **options: Any) -> Hello:
    fields: dict[str, Any] = {
        "node": f"n{rank}",
        "rank": rank,
        "incarnation": incarnation,
        "config_fingerprint": CONFIG_FINGERPRINT,
        "reported_state": ALONE,
    }
    return Hello(**(fields | options))


def of_type(actions: list[Any], kind: type) -> list[Any]:
    return [
        action.message
        for action in actions
        if isinstance(action, SendReply | SendRequest) and isinstance(action.message, kind)
    ]


def views(actions: list[Any]) -> list[ClusterView]:
    return [
        action.event for action in actions if isinstance(action, ToLearner) and isinstance(action.event, ClusterView)
    ]


def fatals(actions: list[Any]) -> list[ExitWithError]:
    return [
        action.event for action in actions if isinstance(action, ToLearner) and isinstance(action.event, ExitWithError)
    ]


# ---- HELLO -----------------------------------------------------------------------------------------------------------


def test_hello_gives_a_session_and_is_answered_by_hello() -> None:
    protocol = make()
    actions = protocol.on_up(b"x", hello(), 0.2)
    (welcome,) = of_type(actions, Welcome)
    assert (welcome.rank, welcome.incarnation, welcome.run_id) == (0, 100, b"")
    assert of_type(actions, Hello)


def test_the_same_hello_on_the_same_link_keeps_the_session_and_on_another_replaces_it() -> None:
    protocol = make()
    sessions = [
        of_type(protocol.on_up(link, hello(), 0.1 * i), Welcome)[0].session for i, link in enumerate([b"x", b"x", b"y"])
    ]
    assert sessions[0] == sessions[1] != sessions[2]
    old = protocol.on_up(b"x", Heartbeat(session=sessions[0], run_id=b"", reported_state=ALONE), 0.5)
    assert of_type(old, Reject) == [Reject(code="no_session")]


def test_log_lines_about_unknown_fields_are_limited() -> None:
    """A stranger chooses how the fields of its configuration fingerprint are called."""
    protocol = make(2)
    protocol.on_up(b"x", hello(), 0.1)
    protocol._node.fire(PhaseTrigger.RUN_STARTED, 0.1)
    said = [
        [
            action
            for action in protocol.on_up(
                b"y", hello(config_fingerprint={**CONFIG_FINGERPRINT, f"field {number}": "1"}), 0.2
            )
            if isinstance(action, WriteLogLine)
        ]
        for number in range(WARNINGS_MAX + 1)
    ]
    assert [len(logs) for logs in said] == [1] * WARNINGS_MAX + [0]
    assert protocol.metrics()["rejects_sent"] == WARNINGS_MAX + 1


def test_a_phase_of_a_later_version_is_no_error() -> None:
    protocol = make(3)
    assert of_type(protocol.on_up(b"x", hello(reported_state=ReportedState(phase="hibernating")), 0.2), Welcome)
    assert protocol.phase is Phase.WAITING


def test_an_unknown_session_is_rejected() -> None:
    protocol = make()
    assert of_type(protocol.on_up(b"x", TrainingStateRequest(session=1), 0.1), Reject) == [Reject(code="no_session")]
    protocol.on_up(b"x", hello(), 0.2)
    assert of_type(protocol.on_up(b"x", TrainingStateRequest(session=1), 0.3), Reject) == [Reject(code="no_session")]
    assert protocol.metrics()["no_session"] == 2


def test_an_unknown_session_leads_to_hello() -> None:
    protocol = make()
    protocol.on_down(
        1, Welcome(session=5, node="n1", rank=1, incarnation=7, run_id=b"", reported_state=ALONE), None, 0.1
    )
    assert of_type(protocol.on_down(1, Reject(code="no_session"), None, 0.5), Hello)


def test_an_older_incarnation_is_rejected_and_a_newer_one_taken() -> None:
    protocol = make()
    protocol.on_up(b"x", hello(incarnation=7), 0.1)
    (reject,) = of_type(protocol.on_up(b"y", hello(incarnation=6), 0.2), Reject)
    assert (reject.code, reject.known_incarnation, reject.fatal) == ("stale_incarnation", 7, False)
    assert of_type(protocol.on_up(b"y", hello(incarnation=8), 0.3), Welcome)
    assert protocol.metrics()["renewed"] == 1


def test_a_restart_with_a_clock_that_went_back_raises_its_incarnation_once() -> None:
    protocol = make()
    (again,) = of_type(protocol.on_down(1, STALE, None, 0.2), Hello)
    assert again.incarnation == 501
    # Another peer, or this one, refuses the HELLO from before: no twin.
    late = protocol.on_down(2, STALE, None, 0.3)
    assert not fatals(late)
    assert [message.incarnation for message in of_type(late, Hello)] == [501]
    twin = dataclasses.replace(STALE, known_incarnation=501)
    (fatal,) = fatals(protocol.on_down(1, twin, None, 0.4))
    assert fatal.exit_code == 8


def test_a_restart_with_a_clock_that_went_back_is_no_twin_although_another_peer_took_it_in() -> None:
    """n1 is new and doesn't know the process before, n2 does."""
    protocol = make()
    protocol.on_down(
        1, Welcome(session=5, node="n1", rank=1, incarnation=7, run_id=b"", reported_state=ALONE), None, 0.1
    )
    actions = protocol.on_down(2, STALE, None, 0.2)
    assert not fatals(actions)
    assert [message.incarnation for message in of_type(actions, Hello)] == [501, 501], (
        "n1 must know the new number, too"
    )


def test_the_older_of_two_live_twins_stops() -> None:
    protocol = make()
    protocol.on_down(
        1, Welcome(session=5, node="n1", rank=1, incarnation=7, run_id=b"", reported_state=ALONE), None, 0.1
    )
    (fatal,) = fatals(protocol.on_down(1, STALE, None, 5.0))
    assert fatal.exit_code == 8
    assert protocol.deadline() == math.inf


@pytest.mark.parametrize(
    ("message", "code"),
    [
        (hello(rank=9), "unknown_line"),
        (hello(rank=0, incarnation=100), "self"),
        (hello(rank=0, incarnation=99), "duplicate"),
        (hello(config_fingerprint={"seed": "2"}), "config_mismatch"),
    ],
)
def test_refusals(message: Hello, code: str) -> None:
    actions = make().on_up(b"x", message, 0.2)
    (reject,) = of_type(actions, Reject)
    assert reject.code == code
    assert reject.fatal
    assert not of_type(actions, Welcome)


def test_a_new_node_that_takes_the_line_of_a_running_one_stops_alone() -> None:
    """It has the lines of hosts.txt in another order, and listens at the address of another node."""
    running, _ = alone_with_a_session()
    (reject,) = of_type(make().on_up(b"x", hello(rank=0), 0.2), Reject)
    actions = running.on_down(1, reject, None, 0.6)
    assert not fatals(actions)
    assert any(isinstance(action, WriteLogLine) and "start every node only once" in action.text for action in actions)
    assert fatals(make().on_down(1, reject, None, 0.6))


def test_a_disagreement_names_field_and_values_even_when_one_side_has_no_such_field() -> None:
    actions = make().on_up(b"x", hello(config_fingerprint={"seed": "1", "wire": "f16"}), 0.2)
    (reject,) = of_type(actions, Reject)
    assert (reject.field, reject.mine, reject.yours) == ("wire", "(not given)", "f16")
    (fatal,) = fatals(actions)
    assert '"wire"' in fatal.text
    assert "f16" in fatal.text


def test_an_answer_from_the_wrong_line_is_no_session() -> None:
    protocol = make()
    welcome = Welcome(session=5, node="n2", rank=2, incarnation=7, run_id=b"", reported_state=ALONE)
    actions = protocol.on_down(1, welcome, None, 0.1)
    assert any(isinstance(action, WriteLogLine) and "answers as rank 2" in action.text for action in actions)
    assert not next(iter(protocol._node.members)).established


def test_every_header_that_is_sent_can_be_encoded() -> None:
    """The configuration fingerprint, the texts and the counters must fit the frames."""
    config_fingerprint = {f"field {i}": "x" * 32 for i in range(20)}
    protocol = make(config_fingerprint=config_fingerprint)
    actions = protocol.start(0.0) + protocol.on_up(
        b"x", hello(config_fingerprint=config_fingerprint | {"field 3": "y" * 200}), 0.2
    )
    for action in actions:
        if isinstance(action, SendRequest | SendReply):
            encode(action.message)


# ---- nonsense --------------------------------------------------------------------------------------------------------


def alone_with_a_session(**options: Any) -> tuple[Protocol, int]:
    """A running node (line 1 has a session, says it runs with us)."""
    protocol = make(2, **options)
    welcome = of_type(protocol.on_up(b"x", hello(), 0.1), Welcome)[0]
    waiting = ReportedState(phase="waiting")
    protocol.on_down(
        1, Welcome(session=5, node="n1", rank=1, incarnation=7, run_id=b"", reported_state=waiting), None, 0.2
    )
    protocol.on_state_captured(StateCaptured(state_id=1, version=0), 0.3)
    running = Heartbeat(
        session=welcome.session,
        run_id=b"nonce...",
        reported_state=ReportedState(phase="running", progress=ProcessProgress(updates=20)),
    )
    protocol.on_up(b"x", running, 0.4)
    assert protocol.phase == "running"
    protocol.buffers[protocol._lent][:] = 1.0
    update(protocol, 0, 0.5)
    return protocol, welcome.session


def test_an_offer_in_anothers_name_is_ignored() -> None:
    protocol, session = alone_with_a_session()
    for xid in (ExchangeId(0, 7, 1), ExchangeId(1, 6, 1)):
        actions = protocol.on_up(b"x", ExchangeOffer(session=session, xid=xid, version=1), 0.6)
        assert not of_type(actions, ExchangeDone) + of_type(actions, ExchangeData)
    assert protocol.metrics()["foreign_offers"] == 2


def test_unrequested_payloads_are_ignored() -> None:
    protocol, _ = alone_with_a_session()
    data = ExchangeData(session=5, xid=ExchangeId(1, 7, 3), version=1, checksum=0)
    payload = memoryview(bytes(4 * NUMEL))
    before = protocol.metrics()
    assert [done.reason for done in of_type(protocol.on_down(1, data, payload, 0.7), ExchangeDone)] == ["late"]
    protocol.on_down(
        1,
        TrainingStateData(session=5, state_id=1, part=0, checksum=0, run_id=b"", version=1, processes=()),
        payload,
        0.8,
    )
    changed = {name: value for name, value in protocol.metrics().items() if value != before[name]}
    assert changed == {"late": 1}
    assert protocol.on_down(7, data, payload, 0.9) is not None
    assert protocol.metrics()["late"] == 1


def test_answers_to_an_older_session_are_ignored_and_counted() -> None:
    protocol, _ = alone_with_a_session()
    data = ExchangeData(session=4, xid=ExchangeId(0, 100, 0), version=1, checksum=0)
    protocol.on_down(1, data, memoryview(bytes(64)), 0.7)
    assert protocol.metrics()["stale_session"] == 1


def test_a_peer_that_enters_another_run_loses_its_session() -> None:
    protocol, session = alone_with_a_session()
    heartbeat = Heartbeat(
        session=session,
        run_id=b"younger.",
        reported_state=ReportedState(phase="running", progress=ProcessProgress(updates=21)),
    )
    protocol.on_up(b"x", heartbeat, 0.7)
    assert of_type(protocol.on_up(b"x", heartbeat, 0.8), Reject) == [Reject(code="no_session")]
    assert protocol.metrics()["foreign_run"] == 1


def test_a_bad_frame_is_counted_logged_sometimes_and_answered() -> None:
    protocol = make()
    actions = [
        action
        for i in range(20)
        for action in protocol.on_bad_frame(None, b"x", ValueError("x" * 5000), 0.1 + 0.01 * i)
    ]
    rejects = of_type(actions, Reject)
    assert len(rejects) == 20
    assert protocol.metrics()["bad_frames"] == 20
    assert sum(isinstance(action, WriteLogLine) for action in actions) == 2
    encode(rejects[0])


def test_leave_of_an_older_process_is_ignored() -> None:
    protocol, _ = alone_with_a_session()
    protocol.on_down(
        1, Welcome(session=6, node="n1", rank=1, incarnation=8, run_id=b"", reported_state=ALONE), None, 0.6
    )
    protocol.on_down(1, Leave(session=5, reason="stop"), None, 0.7)
    assert protocol.metrics()["left"] == 0
    protocol.on_down(1, Leave(session=6, reason="stop"), None, 0.8)
    assert protocol.metrics()["left"] == 1


def warned_at(protocol: Protocol, start: float, seconds: int) -> list[float]:
    """When the node warns that it averages with nobody, in so many seconds from ``start`` on."""
    times = [start + 0.5 * half for half in range(1, 2 * seconds + 1)]
    return [
        now
        for now in times
        for action in protocol.on_timer(now)
        if isinstance(action, WriteLogLine) and "has not averaged" in action.text
    ]


def update(protocol: Protocol, updates: int, now: float) -> list[Any]:
    published = SnapshotPublished(version=updates, applied_through=0, progress=ProcessProgress(updates))
    return protocol.on_published(published, protocol._lent, now)


@pytest.mark.parametrize("leaves", [False, True])
def test_who_is_alone_is_warned_unless_the_others_left_in_order(leaves: bool) -> None:
    protocol, _ = alone_with_a_session()
    if leaves:
        protocol.on_down(1, Leave(session=5, reason="stop"), None, 0.7)
    update(protocol, 1, 1.0)
    assert not warned_at(protocol, 1.0, 40), "the first updates may take long"
    update(protocol, 10, 41.0)
    assert bool(warned_at(protocol, 41.0, 2)) is not leaves


@pytest.mark.parametrize("paused", [False, True])
def test_a_peer_that_is_back_has_time_to_average(paused: bool) -> None:
    """It had left, or this process was paused."""
    protocol, _ = alone_with_a_session()
    update(protocol, 10, 0.7)
    if not paused:
        protocol.on_down(1, Leave(session=5, reason="stop"), None, 0.8)
        assert not warned_at(protocol, 1.0, 59)
    protocol.on_up(b"y", hello(incarnation=8 - paused), 60.0)
    (warned,) = warned_at(protocol, 60.0, 40)
    assert 90.0 < warned < 92.0


@pytest.mark.parametrize("timeout_s", [5.0, 120.0])
def test_a_node_is_not_called_isolated_while_one_exchange_may_still_succeed(timeout_s: float) -> None:
    protocol, _ = alone_with_a_session(settings=GossipSettings(exchange_timeout_s=timeout_s))
    update(protocol, 10, 1.5)
    (warned,) = warned_at(protocol, 1.5, 400)
    assert warned == pytest.approx(max(30.0, 3 * timeout_s), abs=3.0)
    assert "connected to no peer" in protocol.status(402.0).isolation


# ---- STOP ------------------------------------------------------------------------------------------------------------


def test_stop_ends_the_process_once_in_any_phase_before_the_end() -> None:
    waiting, (running, _) = make(stoppable=True), alone_with_a_session(stoppable=True)
    for protocol in (waiting, running):
        phase = protocol.phase
        answers = [protocol.on_up(b"z", StopNodeRequest(node="n0"), 0.6) for _ in range(3)]
        assert [of_type(answer, Status)[0].reported_state.phase for answer in answers] == [phase] * 3
        assert [TerminateProcess() in answer for answer in answers] == [True, False, False]
    finished, _ = alone_with_a_session(stoppable=True)
    finished.on_finished("budget", 0.6)
    actions = finished.on_up(b"z", StopNodeRequest(node="n0"), 0.7)
    assert of_type(actions, Status)[0].reported_state.phase == "finished"
    assert TerminateProcess() not in actions, "its exit status stays 0"


def test_stop_is_rejected_for_another_node_and_by_other_programs() -> None:
    for protocol, name, reason in (
        (make(stoppable=True), "n1", "this is n0, not n1"),
        (make(), "n0", "part of another program"),
    ):
        actions = protocol.on_up(b"z", StopNodeRequest(node=name), 0.1)
        assert reason in of_type(actions, Reject)[0].mine
        assert TerminateProcess() not in actions
        assert protocol.metrics()["stops_rejected"] == 1


def test_stop_of_another_run_is_rejected() -> None:
    protocol, _ = alone_with_a_session(stoppable=True)
    assert (
        "another run" in of_type(protocol.on_up(b"z", StopNodeRequest(node="n0", run=b"another."), 0.6), Reject)[0].mine
    )
    assert TerminateProcess() in protocol.on_up(b"z", StopNodeRequest(node="n0", run=protocol.run_id), 0.6)


def test_slow_updates_are_averaged_less_often() -> None:
    node = alone_with_a_session(stoppable=False)[0]._node
    peer = Member(rank=1, averaged_at=0.0, update_period_s=1.0)
    assert (node.averaged_with(peer, 29.0), node.averaged_with(peer, 50.0)) == (True, False)
    peer.update_period_s = 40.0
    assert node.averaged_with(peer, 50.0)


def test_peers_count_as_averaged_during_a_long_first_rollout() -> None:
    cluster = VirtualCluster(2, periods=400.0)
    cluster.run(100.0)
    node = cluster.nodes[0].protocol._node
    assert node.progress.updates == 0
    assert node.averaged_with(node.live()[0], cluster.now)


def test_the_steps_of_an_unfinished_rollout_are_shown_but_use_no_budget() -> None:
    protocol, _ = alone_with_a_session()
    actions = protocol.on_progress(ProcessProgress(env_steps=80), 2 * 10**6, 0.6)
    actions += protocol.on_up(b"z", StatusQuery(), 0.7)
    (status,) = of_type(actions, Status)
    assert (status.reported_state.progress.env_steps, status.reported_state.finish_reason) == (80 + 2 * 10**6, "")


def test_a_peer_leaves_once() -> None:
    protocol, _ = alone_with_a_session()
    actions = [action for _ in range(3) for action in protocol.on_down(1, Leave(session=5, reason="stop"), None, 0.7)]
    assert [action.text for action in actions if isinstance(action, WriteLogLine)] == ["n1 has left the run"]


def test_counters_are_merged_by_maximum_and_end_the_run() -> None:
    protocol, session = alone_with_a_session()
    reported_state = ReportedState(phase="running", progress=ProcessProgress(updates=21))

    def beat(steps: int, now: float) -> list[Any]:
        digest = (ProcessEntry(1, 7, steps), ProcessEntry(5, 3, 10))
        heartbeat = Heartbeat(session=session, run_id=b"nonce...", reported_state=reported_state, processes=digest)
        return protocol.on_up(b"x", heartbeat, now)

    beat(700_000, 0.6)
    beat(600_000, 0.7)
    view = views(beat(999_990, 0.8))[-1]
    assert (view.finish_reason, view.other_env_steps) == ("budget", 1_000_000)


@pytest.mark.parametrize(("run_id", "phase"), [(b"", "waiting"), (b"another.", "joining")])
def test_steps_of_another_run_do_not_count(run_id: bytes, phase: str) -> None:
    """A newcomer has heard of yesterday's run and tells of it before it joins today's."""
    protocol, session = alone_with_a_session()
    digest = (ProcessEntry(5, 3, 10**9),)
    foreign = Heartbeat(session=session, run_id=run_id, reported_state=ReportedState(phase=phase), processes=digest)
    sent = views(protocol.on_up(b"x", foreign, 0.6) + protocol.on_timer(2.0))
    assert sent
    assert not any(view.finish_reason or view.other_env_steps for view in sent)


def test_what_was_heard_of_a_run_that_could_not_be_joined_is_forgotten() -> None:
    protocol, running = make(rank=1), ReportedState(phase="running", progress=ProcessProgress(updates=30))
    protocol.start(0.0)
    old: dict[str, Any] = {"rank": 0, "incarnation": 7, "run_id": b"old run."}
    (welcome,) = of_type(protocol.on_up(b"x", hello(**old, reported_state=running), 0.1), Welcome)
    protocol.on_down(0, Welcome(session=5, node="n0", reported_state=running, **old), None, 0.2)
    assert protocol.run_id == b"old run."
    heartbeat = Heartbeat(
        session=welcome.session, run_id=b"old run.", reported_state=running, processes=(ProcessEntry(0, 7, 999),)
    )
    protocol.on_up(b"x", heartbeat, 0.4)
    assert protocol._known.total == 999
    protocol.on_down(0, Leave(session=5, reason="stop"), None, 0.5)
    protocol.on_timer(0.6)
    assert protocol.run_id == b""
    assert protocol._known.total == 0


def test_after_a_fatal_error_nothing_is_done() -> None:
    protocol, session = alone_with_a_session()
    protocol.on_down(1, STALE, None, 0.6)
    assert protocol.deadline() == math.inf
    assert protocol.on_timer(100.0) == []
    assert protocol.on_up(b"x", hello(), 101.0) == []
    assert protocol.on_up(b"x", TrainingStateRequest(session=session), 102.0) == []


def test_payload_arrays_are_the_callers() -> None:
    buffers, parts = vectors(BUFFERS_MIN), {"parameters": vectors(1)[0], "slot": vectors(1)[0]}
    protocol = make(memory=TransferBuffers(schema_of(NUMEL), buffers, parts))
    assert protocol.payload_bytes(PayloadRef("buffer", 3)).obj is buffers[3]
    assert protocol.payload_bytes(PayloadRef("state", 1)).obj is parts["slot"]


def test_the_learner_gets_another_buffer_for_every_snapshot() -> None:
    protocol, _ = alone_with_a_session()
    published = protocol._lent
    for version in range(1, 20):
        published = protocol._lent
        actions = update(protocol, version, 0.5 + version)
        assert ToLearner(NextSnapshotBuffer(buffer=protocol._lent)) in actions
        assert protocol._lent != published
    with pytest.raises(ValueError, match=f"buffer {published}, which was not lent"):
        protocol.on_published(
            SnapshotPublished(version=20, applied_through=0, progress=ProcessProgress()), published, 20.0
        )


# ---- pacing ----------------------------------------------------------------------------------------------------------


def test_only_urgent_offers_need_no_snapshot_and_no_cpu_time_but_all_wait_for_the_back_off() -> None:
    pacing = OfferRateLimit(0.2)
    pacing.not_before = 5.02
    assert (pacing.ready_at(urgent=False), pacing.ready_at(urgent=True)) == (math.inf, 5.02)
    pacing.has_new_snapshot = True
    assert pacing.ready_at(urgent=False) == 5.02
    pacing.cost(600.0, 1.0)
    assert (pacing.ready_at(urgent=False), pacing.ready_at(urgent=True)) == (1.0 + DEBT_S, 5.02)


def test_gossip_takes_no_more_than_its_share() -> None:
    share, cost_s = 0.2, 0.01
    pacing = OfferRateLimit(share)
    pacing.has_new_snapshot = True
    now, spent_s = 0.0, 0.0
    while now < 20.0:
        pacing.cost(cost_s, now)
        spent_s += cost_s
        now = max(now + cost_s, pacing.ready_at(urgent=False))
    assert spent_s == pytest.approx(share * (20.0 + BURST_S), rel=0.01)


@pytest.mark.slow
def test_the_views_numbers_add_up() -> None:
    cluster = VirtualCluster(4, 1, periods=0.05)
    assert cluster.run(20.0, cluster.all_started)
    cluster.run(8.0)
    for node in cluster.nodes:
        view = node.learner.view
        assert view is not None
        assert (view.live, view.neighbours_live, view.averaged, view.phase) == (3, 3, 3, "running")
        assert set(view.eligible) == {0, 1, 2, 3} - {node.rank}
        assert view.cluster_rate == pytest.approx(4 * 80 / 0.05, rel=0.2)
        assert 0.0 < view.exchange_p50_s < 0.02


def test_a_peer_with_other_versions_is_welcome_with_one_warning() -> None:
    equal = {f"package-{number}": "1.0" for number in range(40)}
    protocol = make(versions={**equal, "valvesim": "1.4.2", "only-here": "1"})
    theirs = ", ".join([*(f"{package} 1.0" for package in equal), "valvesim 2.0.1", "only-there 1"])
    actions = [action for now in (0.1, 0.2) for action in protocol.on_up(b"x", hello(versions=theirs), now)]
    assert len(of_type(actions, Welcome)) == 2
    warnings = [action.text for action in actions if isinstance(action, WriteLogLine) and action.level == "warning"]
    assert len(warnings) == 1
    assert ": valvesim 2.0.1 (here 1.4.2). " in warnings[0]


def test_the_versions_of_very_many_packages_fit_into_a_hello() -> None:
    protocol = make(versions={f"package-{number}": "1.0" for number in range(3000)})
    sent = of_type(protocol.on_up(b"x", hello(), 0.1) + protocol.on_timer(5.0), Hello)[0]
    assert decode_up(encode(sent)) == sent
    assert sent.versions.endswith(" 1.0")
