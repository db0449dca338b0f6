"""Encoding and decoding of every message, limits of fields and frames, and invalid input."""

import dataclasses
import math
from typing import Any, get_args

import msgpack
import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from zpala.gossip import codec
from zpala.gossip import messages as m
from zpala.gossip.codec import HEADER_BYTES, ProtocolError, clip, decode_down, decode_up, encode, shortened
from zpala.gossip.messages import TEXT_MAX_BYTES

FUZZ = settings(
    max_examples=300, deadline=None, derandomize=True, database=None, suppress_health_check=list(HealthCheck)
)
U64_MAX = 2**64 - 1

PROGRESS = m.ProcessProgress(12, 23456, m.EpisodeMeans(-20.5, 100))
REPORTED_STATE = m.ReportedState(phase="running", version=4711, progress=PROGRESS, finish_reason="budget")
MOST_EPISODES = m.EpisodeMeans(0.1, 100, m.METRICS_MAX * (m.MetricMean(0.1, 100),), crashes=100)
XID = m.ExchangeId(rank=3, incarnation=1_700_000_000_000_000_000, number=77)
DIGEST = (m.ProcessEntry(0, 1_700_000_000_000_000_000, 1000, 0, "running"), m.ProcessEntry(65535, U64_MAX, U64_MAX))
RUN_ID = b"\x00\x01\x02\x03\xfc\xfd\xfe\xff"
SESSION = 2**63 + 1
LOG = m.ExperienceLogId(65535, U64_MAX)
ROUND = m.BatchRoundEntry(
    65535, U64_MAX, U64_MAX, m.BatchRoundStatus(U64_MAX, 2**20, U64_MAX, U64_MAX, U64_MAX, U64_MAX)
)
CONFIG_FINGERPRINT = {"environment": "CartPole-v1", "network": "mlp ä"}

SAMPLES: list[m.Message] = [
    m.Hello(
        node="gpu1",
        rank=3,
        incarnation=9,
        run_id=RUN_ID,
        config_fingerprint=CONFIG_FINGERPRINT,
        reported_state=REPORTED_STATE,
    ),
    m.Heartbeat(session=SESSION, run_id=RUN_ID, reported_state=REPORTED_STATE, processes=DIGEST),
    m.ExchangeOffer(session=SESSION, xid=XID, version=4711),
    m.TrainingStateRequest(session=SESSION, state_id=5, part=1),
    m.Welcome(session=SESSION, node="[::1]:5670", rank=0, incarnation=8, run_id=b"", reported_state=REPORTED_STATE),
    m.Reject(code="config_mismatch", field="seed", mine="1", yours="2", fatal=True, known_incarnation=8),
    m.ExchangeData(session=SESSION, xid=XID, version=4711, checksum=0xFEDCBA9876543210),
    m.ExchangeDone(session=SESSION, xid=XID, reason="busy"),
    m.Leave(session=SESSION, reason="budget"),
    m.TrainingStateData(
        session=SESSION,
        state_id=5,
        part=1,
        checksum=2,
        run_id=RUN_ID,
        version=4711,
        processes=DIGEST,
    ),
    m.ExperienceLogDigest(
        session=SESSION, run_id=RUN_ID, rounds=(ROUND,), lengths=(m.ExperienceLogLength(LOG, 200),), total=200
    ),
    m.TransitionsRequest(session=SESSION, log=LOG, first=7),
    m.ExchangeDataRequest(session=SESSION, xid=XID, offset=65536, bytes_max=16384),
    m.TransitionsData(session=SESSION, log=LOG, first=7, checksum=3),
    m.StatusQuery(),
    m.StopNodeRequest(node="n1"),
    m.Status(
        node="n1",
        rank=1,
        run_id=b"12345678",
        config_fingerprint={"seed": "1"},
        reported_state=REPORTED_STATE,
        peers=(m.PeerStatusEntry(0, "alive", averaged=True),),
        isolation="has not averaged",
        absences=(m.Absence(2, m.AbsenceCause.SILENT, "no contact with n2"),),
        returns={"charts/cluster_crashed_share": 0.5},
    ),
]
every_message = pytest.mark.parametrize("message", SAMPLES, ids=lambda message: type(message).__name__)


def is_up(message: m.Message) -> bool:
    return isinstance(message, get_args(m.UpMessage))


def decode(message: m.Message, frame: bytes | memoryview) -> m.Message:
    return decode_up(frame) if is_up(message) else decode_down(frame)


def refusal(frame: bytes, *, down: bool = False) -> str:
    with pytest.raises(ProtocolError) as caught:
        (decode_down if down else decode_up)(frame)
    assert caught.value.detail
    return caught.value.code


def fields_of(message: m.Message) -> dict[str, Any]:
    fields: dict[str, Any] = msgpack.unpackb(encode(message)[HEADER_BYTES:])
    return fields


def with_fields(message: m.Message, fields: object) -> bytes:
    """The header of ``message`` before other fields."""
    packed: bytes = msgpack.packb(fields)
    return encode(message)[:HEADER_BYTES] + packed


@every_message
def test_there_and_back(message: m.Message) -> None:
    frame = encode(message)
    assert decode(message, frame) == decode(message, memoryview(frame)) == message
    assert refusal(frame, down=is_up(message)) == "type", "in the wrong direction"
    assert refusal(frame + b"\x00", down=not is_up(message)) == "msgpack"


def test_every_message_has_a_sample() -> None:
    assert {type(sample) for sample in SAMPLES} == set(get_args(m.UpMessage) + get_args(m.DownMessage))


def test_hand_worked_frame() -> None:
    frame = b"ZPA1\x15\x04\x86" + b"\xa7session\x05" + b"\xa8state_id\x00" + b"\xa4part\x01" + b"\xaaage_max_ms\x00"
    frame += b"\xa6offset\x00" + b"\xa9bytes_max\x07"
    assert encode(m.TrainingStateRequest(session=5, part=1, bytes_max=7)) == frame
    assert decode_up(frame) == m.TrainingStateRequest(session=5, part=1, bytes_max=7)


def test_numpy_numbers_become_plain_ones() -> None:
    numbers: list[Any] = [np.int64(1), np.int32(7)]
    from_numpy = m.ExchangeOffer(session=numbers[1], xid=XID, version=numbers[0])
    assert encode(from_numpy) == encode(m.ExchangeOffer(session=7, xid=XID, version=1))


@pytest.mark.parametrize(
    ("start", "code"),
    [
        (b"ZPA2\x01\x07", "magic"),
        (b"GET / ", "magic"),
        (b"ZPA1\x01\x07", "version"),
        (b"ZPA1\x15\x3f", "type"),
        (b"ZPA1\x15", "limit"),
    ],
)
def test_frames_of_others(start: bytes, code: str) -> None:
    assert refusal(start + b"\x80" * (code != "limit")) == code


@pytest.mark.parametrize(("message", "limit"), [(SAMPLES[3], codec.UP_MAX), (SAMPLES[6], codec.DOWN_HEADER_MAX)])
def test_frame_length_limit(message: m.Message, limit: int) -> None:
    """Filled with a field that nobody knows, which is ignored."""
    room = limit - len(with_fields(message, fields_of(message) | {"x": bytes(1000)})) + 1000
    assert decode(message, with_fields(message, fields_of(message) | {"x": bytes(room)})) == message
    assert (
        refusal(with_fields(message, fields_of(message) | {"x": bytes(room + 1)}), down=not is_up(message)) == "limit"
    )


def test_the_longest_heartbeat_can_be_sent() -> None:
    reported_state = dataclasses.replace(REPORTED_STATE, progress=m.ProcessProgress(2**40, 2**50, MOST_EPISODES))
    standing = m.Standing(verdict=m.Verdict(m.VerdictState.SUSPECTED, "learning_rate", 1.0, 1.0, 2**30, 2**30))
    entry = m.ProcessEntry(65535, U64_MAX, 2**40, m.AGE_UNKNOWN, "rejoining", 2**40, MOST_EPISODES, 2**40, standing)
    decision = m.EnvArgsUpdate(U64_MAX, '{"a": "' + "x" * (m.ARGUMENTS_MAX_BYTES - 9) + '"}')
    assert encode(
        m.Heartbeat(
            session=U64_MAX, run_id=bytes(8), reported_state=reported_state, processes=64 * (entry,), decision=decision
        )
    )


def test_the_longest_log_digest_can_be_sent() -> None:
    lengths = 64 * (m.ExperienceLogLength(LOG, U64_MAX),)
    assert encode(
        m.ExperienceLogDigest(session=U64_MAX, run_id=bytes(8), rounds=64 * (ROUND,), lengths=lengths, total=U64_MAX)
    )


def test_a_message_that_is_too_long_is_not_sent() -> None:
    with pytest.raises(ValueError, match=str(codec.UP_MAX)):
        encode(
            m.Hello(
                node="x",
                rank=0,
                incarnation=1,
                config_fingerprint={str(i): "ü" * 256 for i in range(64)},
                reported_state=REPORTED_STATE,
            )
        )


def changed(number: int, **changes: Any) -> m.Message:
    return dataclasses.replace(SAMPLES[number], **changes)


def hello_with(**changes: Any) -> m.Message:
    progress = m.ProcessProgress(episodes=MOST_EPISODES._replace(**changes))
    return changed(HELLO, reported_state=m.ReportedState(phase="running", progress=progress))


HELLO, HEARTBEAT, OFFER, REJECT, DONE, STATE = 0, 1, 2, 5, 7, 9
# (field as named in the error, message at the limit, message beyond it)
EDGES: list[tuple[str, m.Message, m.Message]] = [
    ("ExchangeDone.session", changed(DONE, session=U64_MAX), changed(DONE, session=-1)),
    ("ExchangeDone.xid.0", changed(DONE, xid=m.ExchangeId(65535, 0, 0)), changed(DONE, xid=m.ExchangeId(65536, 0, 0))),
    ("Hello.node", changed(HELLO, node="x" * TEXT_MAX_BYTES), changed(HELLO, node="x" * (TEXT_MAX_BYTES + 1))),
    ("Hello.run_id", changed(HELLO, run_id=bytes(8)), changed(HELLO, run_id=bytes(9))),
    (
        "Hello.config_fingerprint",
        changed(HELLO, config_fingerprint={"k" * 32: ""}),
        changed(HELLO, config_fingerprint={"k" * 33: ""}),
    ),
    ("Hello.reported_state.progress.2.0", hello_with(return_mean=-1.7e308), hello_with(return_mean=math.nan)),
    ("Hello.reported_state.progress.2.2", hello_with(), hello_with(metrics=(m.METRICS_MAX + 1) * (m.MetricMean(),))),
    (
        "Hello.reported_state.progress.2.2.0.0",
        hello_with(metrics=(m.MetricMean(-1.7e308, 1),)),
        hello_with(metrics=(m.MetricMean(math.inf, 1),)),
    ),
    ("ExchangeOffer.version", changed(OFFER, version=0), changed(OFFER, version=-1)),
    ("Heartbeat", changed(HEARTBEAT, processes=64 * DIGEST[:1]), changed(HEARTBEAT, processes=65 * DIGEST[:1])),
    ("TrainingStateData.part", changed(STATE, part=15), changed(STATE, part=16)),
    ("Reject.mine", changed(REJECT, mine="d"), changed(REJECT, mine="\x1b[31m")),
]


@pytest.mark.parametrize(("field", "inside", "beyond"), EDGES)
def test_limits_of_fields(field: str, inside: m.Message, beyond: m.Message) -> None:
    assert decode(inside, encode(inside)) == inside
    with pytest.raises(ValueError, match=type(beyond).__name__):
        encode(beyond)
    with pytest.raises(ProtocolError, match=field):
        decode(beyond, with_fields(inside, dataclasses.asdict(beyond)))  # as from a stranger's encoder


# --- garbage --------------------------------------------------------------------------------------------------------


def only_protocol_errors(frame: bytes) -> None:
    """Whatever arrives is refused with ProtocolError, or is a message that can be sent again as it is."""
    for decoder in (decode_up, decode_down):
        try:
            message = decoder(frame)
        except ProtocolError:
            continue
        assert decoder(encode(message)) == message


scalars = (
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_subnormal=False)  # the tests run with denormals flushed, which hypothesis refuses to draw
    | st.text(st.characters(exclude_categories=["Cs"]), max_size=40)
    | st.binary(max_size=40)
    | st.builds(msgpack.ExtType, st.integers(0, 127), st.binary(max_size=16))
    | st.builds(msgpack.Timestamp, st.integers(0, 2**34 - 1), st.integers(0, 999_999_999))
)
keys = st.sampled_from(sorted({key for sample in SAMPLES for key in fields_of(sample)})) | st.binary(max_size=2)
values = st.recursive(
    scalars, lambda inner: st.lists(inner, max_size=5) | st.dictionaries(keys, inner, max_size=5), max_leaves=20
)


@pytest.mark.slow
@FUZZ
@given(st.sampled_from(SAMPLES), st.data())
def test_good_messages_with_some_fields_replaced(message: m.Message, data: st.DataObject) -> None:
    changes = data.draw(st.dictionaries(keys, values, min_size=1, max_size=3))
    only_protocol_errors(with_fields(message, fields_of(message) | changes))


@every_message
def test_every_truncation_and_every_single_changed_byte(message: m.Message) -> None:
    frame = encode(message)
    for length in range(len(frame)):
        refusal(frame[:length], down=not is_up(message))
    for at in range(len(frame)):
        for value in (0x00, 0x80, 0x90, 0xC0, 0xC1, 0xC7, 0xDD, 0xDF, 0xFF, frame[at] ^ 1):
            only_protocol_errors(frame[:at] + bytes([value]) + frame[at + 1 :])


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(b"\x91" * 4000 + b"\xc0", id="nested arrays"),
        pytest.param(b"\x81\xa1s" * 1300 + b"\xc0", id="nested maps"),
        pytest.param(b"\xdd\xff\xff\xff\xff", id="array32 of 4 G"),
        pytest.param(b"\xdf\xff\xff\xff\xff", id="map32 of 4 G"),
        pytest.param(b"\xdb\xff\xff\xff\xff", id="str32 of 4 GB"),
        pytest.param(b"\xc9\xff\xff\xff\xff\x01", id="ext32 of 4 GB"),
        pytest.param(b"\xdc\x0f\xa0" + b"\x80" * 4000, id="4000 empty maps"),
        pytest.param(b"\x81\x01\x05", id="integer key"),
        pytest.param(b"\x82\xa1s\x05\xa1x\xa2\xc3\x28", id="text that is no UTF-8"),
    ],
)
def test_hostile_msgpack(body: bytes) -> None:
    assert refusal(encode(SAMPLES[OFFER])[:HEADER_BYTES] + body) == "msgpack"


# --- texts ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("length", "ending"), [(256, "xxxx"), (257, "x..."), (10_000, "x...")])
def test_clip_cuts_at_the_limit(length: int, ending: str) -> None:
    clipped = clip("x" * length)
    assert len(clipped) == min(length, TEXT_MAX_BYTES)
    assert clipped.endswith(ending)


@FUZZ
@given(st.text(max_size=400))
def test_whatever_is_clipped_can_be_sent(text: str) -> None:
    message = m.Reject(code="bad_message", mine=clip(text))
    assert decode_down(encode(message)) == message


def test_a_long_value_is_shortened_so_that_it_fits_and_still_tells_values_apart() -> None:
    values = ["x" * 256, "x" * 257, "x" * 257 + "y", "x" * 257 + "z", "ä" * 200, "ä" * 201]
    short = [shortened(value) for value in values]
    assert short[0] == values[0]
    assert all(len(value.encode()) <= TEXT_MAX_BYTES for value in short)
    assert len(set(short)) == len(values)
    assert short[1].startswith("xxx")
