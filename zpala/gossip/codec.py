"""Converts messages to header frames and back, without state.

A header frame is ::

    "ZPA1" | u8 version | u8 type | msgpack map: field -> value

The first 6 bytes are checked before msgpack reads anything. ``messages`` declares the bounds of every field. Any invalid frame raises
ProtocolError, and no other exception. Payloads are separate frames, which this module doesn't read.
"""

from __future__ import annotations

import hashlib
from typing import Any, cast, get_args

import msgpack
from pydantic import TypeAdapter, ValidationError

from zpala.gossip import messages as m
from zpala.gossip.messages import TEXT_MAX_BYTES

MAGIC = b"ZPA1"
VERSION = 9  # changes with every message that an older node would not understand
HEADER_BYTES = len(MAGIC) + 2
UP_MAX = 16_384  # bytes of an up frame; the ROUTER's maxmsgsize is this + 33, what CURVE adds
DOWN_HEADER_MAX = 16_384  # bytes of a down header, without the payload frame

_UP: dict[int, type] = dict(enumerate(get_args(m.UpMessage), start=1))  # type on the wire -> class
_DOWN: dict[int, type] = dict(enumerate(get_args(m.DownMessage), start=64))
_STARTS = {cls: MAGIC + bytes([VERSION, number]) for number, cls in (_UP | _DOWN).items()}
_ADAPTERS: dict[type, TypeAdapter[Any]] = {cls: TypeAdapter(cls) for cls in _STARTS}


class ProtocolError(Exception):
    """A frame is not a valid message. The receiver counts it and answers REJECT.

    Attributes:
        code: limit | magic | version | type | msgpack | field.
        detail: a sentence with the offending value.
    """

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(f"{code}: {detail}")
        self.code = code
        self.detail = detail


def encode(message: m.Message) -> bytes:
    """The header frame of a message, at most 16 KiB. Raises ValueError if a field is out of bounds, or the frame is too long."""
    cls = type(message)
    adapter = _ADAPTERS[cls]
    checked = adapter.validate_python(adapter.dump_python(message, warnings=False))
    frame: bytes = _STARTS[cls] + msgpack.packb(adapter.dump_python(checked))
    limit = UP_MAX if cls in _UP.values() else DOWN_HEADER_MAX
    if len(frame) > limit:
        raise ValueError(f"{cls.__name__} takes {len(frame)} bytes, {limit} are allowed")
    return frame


def decode_up(frame: bytes | memoryview) -> m.UpMessage:
    """The complete message of one up frame (DEALER to ROUTER). Raises ProtocolError for anything else."""
    return cast(m.UpMessage, _decode(frame, UP_MAX, _UP))


def decode_down(frame: bytes | memoryview) -> m.DownMessage:
    """The complete message of one down header (ROUTER to DEALER). Raises ProtocolError for anything else."""
    return cast(m.DownMessage, _decode(frame, DOWN_HEADER_MAX, _DOWN))


def _decode(frame: bytes | memoryview, limit: int, types: dict[int, type]) -> Any:
    if not HEADER_BYTES < len(frame) <= limit:
        raise ProtocolError(
            "limit", f"a header of {len(frame)} bytes; it has {HEADER_BYTES + 1} to {limit}"
        )
    magic, version, number = bytes(frame[: len(MAGIC)]), frame[len(MAGIC)], frame[len(MAGIC) + 1]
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
            memoryview(frame)[HEADER_BYTES:],
            max_array_len=m.ENTRIES_SENT_MAX,
            max_map_len=m.ENTRIES_SENT_MAX,
        )
    except Exception as error:  # msgpack raises a dozen types, which all mean the same here
        raise ProtocolError("msgpack", f"{cls.__name__}: {type(error).__name__}: {error}") from None
    try:
        return _ADAPTERS[cls].validate_python(fields)
    except ValidationError as error:
        first = error.errors(include_url=False, include_context=False)[0]
        field = ".".join(map(str, (cls.__name__, *first["loc"])))
        raise ProtocolError("field", clip(f"{field}: {first['msg']}")) from None


def clip(sentence: str, max_bytes: int = TEXT_MAX_BYTES) -> str:
    """``sentence`` shortened to a text field's limit, with blanks for control characters. For error texts only."""
    printable = "".join(letter if letter.isprintable() else " " for letter in sentence).encode(
        errors="replace"
    )
    if len(printable) <= max_bytes:
        return printable.decode()
    return printable[: max_bytes - 3].decode(errors="ignore") + "..."


def shortened(value: str) -> str:
    """``value`` shortened to a text field's limit: its beginning and a SHA-256, so that different values stay different."""
    encoded = value.encode()
    if len(encoded) <= TEXT_MAX_BYTES:
        return value
    digest = f"... sha256 {hashlib.sha256(encoded).hexdigest()[:32]}"
    return encoded[: TEXT_MAX_BYTES - len(digest)].decode(errors="ignore") + digest
