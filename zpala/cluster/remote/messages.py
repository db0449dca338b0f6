"""The messages between the launcher and the helper, and the names of the files that both use.

A message is MessagePack with its length in front. The launcher sends the name of a method of
``Helper`` with its arguments, and the helper answers. The launcher doesn't trust a machine, so it
limits the size of every answer and validates it with the classes below.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Final

import msgpack
from pydantic import BaseModel, Field, NonNegativeInt

from zpala.network.status_client import NoAnswer

GREETING: Final = b"zpala-helper "  # the helper's first line, which goes on with its version
PING: Final = bytes(4)  # a message of length 0, which has no answer
PING_S: Final = 5.0
CHUNK_BYTES: Final = 1 << 20  # amount of file content in one message
MESSAGE_MAX: Final = 16 * CHUNK_BYTES

# Each node has a folder ~/zpala-runs/RUN/NODE on its machine, with these entries.
RUNS: Final = "zpala-runs"
HOSTS: Final = "hosts.txt"
CONFIG: Final = "config.toml"
RECORD: Final = "record.toml"
KEY: Final = "node.key"
FILES: Final = "files"  # the user's code and data, each file below the path that the launcher has
RUN: Final = "run"  # the node's run directory

# These files of a node only grow, so only their new bytes are copied. The others are replaced.
GROWING: Final = r"metrics\.jsonl|log\.txt|tb/events\.out\.tfevents\.[\w.-]{1,200}"
REPLACED: Final = r"run\.json|config\.toml|records/[0-9]{6}\.toml"

_FILES_MAX: Final = 10_000
_GrowingFile = Annotated[str, Field(pattern=f"^({GROWING})$")]
_ReplacedFile = Annotated[str, Field(pattern=f"^({REPLACED})$")]
_CheckpointName = Annotated[str, Field(pattern=r"^(best|final|[0-9]{6,12})$")]
_CheckpointFile = Annotated[str, Field(pattern=r"^[a-z]{1,20}\.(json|toml|safetensors)$")]


class Place(BaseModel, frozen=True):
    """The absolute paths, on a node's machine, of the node's folder and of Python."""

    folder: str = Field(pattern=r"^/.")
    python: str


class ListedFile(BaseModel, frozen=True):
    """The size and version of a remote node's file that is rewritten as a whole, such as run.json.

    ``version`` changes whenever the file is rewritten, which tells that it must be downloaded
    again.
    """

    size: NonNegativeInt
    version: str


class ListedCheckpoint(BaseModel, frozen=True):
    """Describes a checkpoint on a remote node: its checksum, and the size of each of its files."""

    fingerprint: str
    sizes: dict[_CheckpointFile, NonNegativeInt] = Field(max_length=16)


class NodeView(BaseModel, frozen=True):
    """A snapshot of a remote node's process and files, which its machine sends on request.

    Attributes:
        running: Whether the node's process is alive.
        checked: Whether the process has passed its checks, and waits for permission to train.
        started: Whether the node was started since the run was last launched or resumed as a whole.
        exit_code: Its exit status. It is None while the node runs, and if its machine went down.
        output: Its new stderr output since the previous snapshot, or the end of that if it is long.
        output_size: The length of its stderr so far, in bytes.
        growing: The sizes of its append-only files (metrics, logs), by their relative paths.
        replaced: Its files that are rewritten as a whole, such as run.json, by their relative
            paths.
        checkpoints: The checkpoints by the names of their folders; the newest is the last.
        env_steps: The node's env_steps in its newest checkpoint, or None without one.
    """

    running: bool
    checked: bool
    started: bool
    exit_code: Annotated[int, Field(ge=0, le=255)] | None
    output: bytes
    output_size: NonNegativeInt
    growing: dict[_GrowingFile, NonNegativeInt] = Field(max_length=_FILES_MAX)
    replaced: dict[_ReplacedFile, ListedFile] = Field(max_length=_FILES_MAX)
    checkpoints: dict[_CheckpointName, ListedCheckpoint] = Field(max_length=_FILES_MAX)
    env_steps: int | None = None


class NodeAnswer(BaseModel, frozen=True):
    """The result of a status query to a remote node, as its machine relays it over ssh.

    ``status`` is the node's encoded ``Status``. If it is None, ``problem`` and ``advice`` say why.
    """

    status: bytes | None
    round_trip_s: float
    problem: NoAnswer | None
    advice: str


class Reply(BaseModel, frozen=True):
    """The reply to a remote call to a node's machine: the return value, or an error message."""

    result: Any = None
    error: str | None = None


def encode(message: object) -> bytes:
    """Returns ``message`` as MessagePack, with its length in four bytes in front."""
    body: bytes = msgpack.packb(message, unicode_errors="surrogateescape")
    return len(body).to_bytes(len(PING)) + body


def receive(read: Callable[[int], bytes]) -> Any:
    """Reads and decodes the next length-prefixed MessagePack message, and skips keep-alive pings.

    ``read(n)`` must return at most n bytes, and b"" at the end of the stream.

    Raises:
        EOFError: The stream has ended.
        ValueError: The message is too large, or is not MessagePack.
    """
    length = 0
    while not length:
        length = int.from_bytes(_read_exactly(read, len(PING)))
    if length > MESSAGE_MAX:
        raise ValueError(f"a message has {length:,} bytes")
    return msgpack.unpackb(_read_exactly(read, length), unicode_errors="surrogateescape")


def _read_exactly(read: Callable[[int], bytes], length: int) -> bytes:
    """Calls ``read`` until it has ``length`` bytes. Raises EOFError if the stream ends before."""
    data = bytearray()
    while len(data) < length:
        part = read(length - len(data))
        if not part:
            raise EOFError
        data += part
    return bytes(data)
