"""Converts messages to ZeroMQ header frames and back.

A header frame is ::

    "ZPA1" | u8 version | u8 type | msgpack map: field -> value

The first 6 bytes are checked before msgpack reads anything. ``messages`` declares the bounds
of every field. Any invalid frame raises ProtocolError, and no other exception. Payloads are
separate frames, which this module doesn't read.
"""

import hashlib
from typing import Any, cast, get_args

import msgpack
from pydantic import TypeAdapter, ValidationError

from zpala.gossip import messages as m
from zpala.gossip.messages import TEXT_MAX_BYTES

MAGIC = b"ZPA1"
VERSION = 21  # Increase it when a message or a field is added, removed or changed.
HEADER_BYTES = len(MAGIC) + 2
# The largest "up" frame, in bytes. The ROUTER's maxmsgsize is 33 bytes more, which CURVE adds.
UP_MAX = 28_672
DOWN_HEADER_MAX = 24_576  # The largest "down" header in bytes, without the payload frame.

# These tables map the type number in a frame to the class of the message.
_UP_TYPES: dict[int, type] = dict(enumerate(get_args(m.UpMessage), start=1))
_DOWN_TYPES: dict[int, type] = dict(enumerate(get_args(m.DownMessage), start=64))
_PREFIXES = {cls: MAGIC + bytes([VERSION, number]) for number, cls in (_UP_TYPES | _DOWN_TYPES).items()}
_ADAPTERS: dict[type, TypeAdapter[Any]] = {cls: TypeAdapter(cls) for cls in _PREFIXES}


class ProtocolError(Exception):
    """Received bytes are not a valid message of the gossip protocol.

    ``code`` names the check that failed: "limit", "magic", "version", "type", "msgpack" or "field".
    """

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(f"{code}: {detail}")
        self.code = code
        self.detail = detail


def encode(message: m.Message) -> bytes:
    """Serialises a message; raises ValueError if a field or the frame exceeds its limit."""
    cls = type(message)
    adapter = _ADAPTERS[cls]
    checked = adapter.validate_python(adapter.dump_python(message, warnings=False))
    frame: bytes = _PREFIXES[cls] + msgpack.packb(adapter.dump_python(checked))
    limit = UP_MAX if cls in _UP_TYPES.values() else DOWN_HEADER_MAX
    if len(frame) > limit:
        raise ValueError(f"{cls.__name__} takes {len(frame)} bytes, {limit} are allowed")
    return frame


def decode_up(frame: bytes | memoryview) -> m.UpMessage:
    return cast(m.UpMessage, _decode(frame, UP_MAX, _UP_TYPES))


def decode_down(frame: bytes | memoryview) -> m.DownMessage:
    return cast(m.DownMessage, _decode(frame, DOWN_HEADER_MAX, _DOWN_TYPES))


def _decode(frame: bytes | memoryview, limit: int, types: dict[int, type]) -> Any:
    """Parses and validates a header frame of at most ``limit`` bytes, with one of ``types``."""
    if not HEADER_BYTES < len(frame) <= limit:
        raise ProtocolError("limit", f"a header of {len(frame)} bytes; it has {HEADER_BYTES + 1} to {limit}")
    magic = bytes(frame[: len(MAGIC)])
    version = frame[len(MAGIC)]
    number = frame[len(MAGIC) + 1]
    if magic != MAGIC:
        raise ProtocolError("magic", f"the frame starts with {magic!r}, not with {MAGIC!r}")
    if version != VERSION:
        raise ProtocolError(
            "version",
            f"the sender speaks version {version}, this node version {VERSION}; install the same zpala on both",
        )
    cls = types.get(number)
    if cls is None:
        raise ProtocolError("type", f"type {number} does not travel in this direction")
    try:
        fields = msgpack.unpackb(
            memoryview(frame)[HEADER_BYTES:], max_array_len=m.ENTRIES_SENT_MAX, max_map_len=m.ENTRIES_SENT_MAX
        )
    except Exception as error:  # msgpack raises a dozen types, which all mean the same here.
        raise ProtocolError("msgpack", f"{cls.__name__}: {type(error).__name__}: {error}") from None
    try:
        return _ADAPTERS[cls].validate_python(fields)
    except ValidationError as error:
        first_error = error.errors(include_url=False, include_context=False)[0]
        field = ".".join(map(str, (cls.__name__, *first_error["loc"])))
        raise ProtocolError("field", clip(f"{field}: {first_error['msg']}")) from None


def clip(sentence: str, max_bytes: int = TEXT_MAX_BYTES) -> str:
    """Truncates an error text to ``max_bytes``, and replaces control characters with spaces."""
    letters = (letter if letter.isprintable() else " " for letter in sentence)
    printable = "".join(letters).encode(errors="replace")
    if len(printable) <= max_bytes:
        return printable.decode()
    return printable[: max_bytes - 3].decode(errors="ignore") + "..."


def shortened(value: str) -> str:
    """Returns ``value``, truncated to ``TEXT_MAX_BYTES`` if it is too long for a message's field.

    A truncated value ends with a SHA-256 digest of the full value, so different values stay different.
    """
    encoded = value.encode()
    if len(encoded) <= TEXT_MAX_BYTES:
        return value
    digest = f"... sha256 {hashlib.sha256(encoded).hexdigest()[:32]}"
    return encoded[: TEXT_MAX_BYTES - len(digest)].decode(errors="ignore") + digest
