"""The framing of ZMTP 3.1: greeting, flags, short and long sizes.

Each side sends a greeting of 64 bytes, followed by frames. A frame consists of a flags byte, the size and the body. The
size takes one byte, or eight bytes (big-endian) if the flag LONG is set.
"""

import struct
from typing import Final

GREETING_BYTES: Final = 64
MORE: Final = 1
LONG: Final = 2
COMMAND: Final = 4
SHORT_MAX: Final = 255


def greeting(
    *, signature: bytes = b"\xff" + bytes(8) + b"\x7f", version: tuple[int, int] = (3, 1), mechanism: bytes = b"NULL"
) -> bytes:
    """Returns a greeting of 64 bytes. The defaults are valid for a client or server with the NULL mechanism."""
    return signature + bytes(version) + mechanism.ljust(20, b"\0") + bytes(1 + 31)


def frame(body: bytes, flags: int = 0) -> bytes:
    """Returns one frame. The size takes eight bytes if the body needs them."""
    if len(body) > SHORT_MAX:
        return struct.pack(">BQ", flags | LONG, len(body)) + body
    return struct.pack(">BB", flags, len(body)) + body


def command(name: bytes, data: bytes = b"") -> bytes:
    """A command frame: READY, PING, PONG, ERROR, ..."""
    return frame(bytes([len(name)]) + name + data, COMMAND)


def ready(socket_type: bytes, **more: bytes) -> bytes:
    """Returns the READY command of a NULL handshake, with Socket-Type and the properties in ``more``."""
    properties = {b"Socket-Type": socket_type, **{name.encode(): value for name, value in more.items()}}
    return command(
        b"READY", b"".join(struct.pack(">B", len(k)) + k + struct.pack(">I", len(v)) + v for k, v in properties.items())
    )
