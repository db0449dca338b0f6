"""The messages between the launcher and the helper, and the names of the files that both use.

A message is length-prefixed MessagePack. The launcher sends the name of a method of ``HelperRpcServer`` with its
arguments, and the helper replies. A machine is untrusted, so the launcher limits the size of every reply and validates
it with the classes below.
"""

from collections.abc import Callable
from typing import Annotated, Any, Final

import msgpack
from pydantic import BaseModel, Field, NonNegativeInt

from zpala.cluster.reconciler import ProcessStage
from zpala.cluster.remote.file_sync import CHECKPOINT, CHUNK_BYTES, GROWING, REPLACED, FileInfo

GREETING: Final = b"zpala-helper "  # the prefix of the helper's first line, before its version
FAREWELL: Final = b"zpala-helper waits for its node\n"  # The helper writes this to stderr when it stops serving.
PING: Final = bytes(4)  # a message of length 0, which has no answer
PING_S: Final = 5.0
MESSAGE_MAX: Final = 16 * CHUNK_BYTES

# Each node has a folder ~/zpala-runs/RUN/NODE on its machine, with these entries.
RUNS: Final = "zpala-runs"
HOSTS: Final = "hosts.txt"
OUTPUT: Final = "output.txt"  # the stderr of the node
CONFIG: Final = "config.toml"
MANIFEST: Final = "manifest.toml"
KEY: Final = "node.key"
FILES: Final = "files"  # the user's code and data, each file under its absolute path on the launcher's machine
RUN: Final = "run"  # the node's run directory

_FileName = Annotated[str, Field(pattern=f"^({GROWING}|{REPLACED}|{CHECKPOINT})$")]


class RemotePaths(BaseModel, frozen=True):
    """The absolute paths, on a node's machine, of the node's folder and of Python."""

    folder: str = Field(pattern=r"^/.", max_length=4096)
    python: str


class RemoteNodeListing(BaseModel, frozen=True):
    """The state of a remote node's process and a listing of its files, as the node's machine reports them."""

    stage: ProcessStage
    exit_code: Annotated[int, Field(ge=0, le=255)] | None  # It is also set after a failed preflight check.
    has_reason: bool  # The node's run.json says why its training has ended.
    listens: bool
    output: bytes  # the new bytes of its stderr, truncated to the last ``OUTPUT_BYTES``
    output_size: NonNegativeInt  # the length of its stderr so far
    files: dict[_FileName, FileInfo] = Field(max_length=20_000)
    env_steps: int | None  # the node's env_steps in its newest checkpoint, or None without one


class RelayedStatus(BaseModel, frozen=True):
    """A remote node's lifecycle phase and encoded status reply, relayed over ssh, or why the node didn't reply."""

    phase: str = ""
    status: bytes | None = None
    round_trip_s: float = 0.0
    problem: str = ""


class RpcReply(BaseModel, frozen=True):
    """The reply to a remote call to a node's machine: the return value, or an error message."""

    result: Any = None
    error: str | None = None
    is_network_error: bool = False


def encode(message: object) -> bytes:
    body: bytes = msgpack.packb(message, unicode_errors="surrogateescape")
    return len(body).to_bytes(len(PING)) + body


def receive(read: Callable[[int], bytes]) -> Any:
    """Returns the next message after any pings. ``read(n)`` must return at most n bytes.

    Raises EOFError if the stream ends, and ValueError if the message is too large or invalid.
    """
    length = 0
    while not length:
        length = int.from_bytes(_read_exactly(read, len(PING)))
    if length > MESSAGE_MAX:
        raise ValueError(f"a message has {length:,} bytes")
    return msgpack.unpackb(_read_exactly(read, length), unicode_errors="surrogateescape")


def _read_exactly(read: Callable[[int], bytes], length: int) -> bytes:
    data = bytearray()
    while len(data) < length:
        part = read(length - len(data))
        if not part:
            raise EOFError
        data += part
    return bytes(data)
