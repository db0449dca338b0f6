"""Writes a node's experience log into its directory, and reads the logs of a run.

``nodes/NAME/steps/LOG-FIRST.steps`` has the transitions of one log, starting at position FIRST. The file is
append-only and has a single writer. It is a sequence of frames:

    u32 size | u32 size | u64 xxh3_64 digest of the content | content

The first frame is a ``LogFileHeader`` in JSON, which describes the records. The other frames have whole records.
A reader stops at the first frame that is incomplete or damaged. The size is stored twice, so that a
damaged size isn't mistaken for an incomplete frame. Numbers are little-endian.
"""

import logging
import math
import os
import shutil
import stat
import struct
import threading
from collections.abc import Iterable, Iterator
from itertools import groupby
from pathlib import Path
from typing import Annotated, Any, BinaryIO, Literal, NamedTuple

import numpy as np
from pydantic import BaseModel, Field, NonNegativeInt, PositiveInt

from zpala.errors import RunDirectoryError
from zpala.gossip.events import TransitionChunk
from zpala.gossip.messages import STEPS_MAX, ExperienceLogId
from zpala.gossip.snapshots import checksum
from zpala.system.stdio import printable

FOLDER = "steps"
WRITE_INTERVAL_S = 1.0
WRITE_LIMIT_S = 12.0  # the timeout for the final flush
FILES = 8  # The log's size limit is divided among this many files. Rotation deletes the oldest file.
RESERVE_BYTES = 100_000_000  # The log leaves this much of the disk to checkpoints.
CHUNK_BYTES = 2**18  # Transitions are read in chunks of about this size, so that reading needs little memory.
_FRAME = struct.Struct("<IIQ")
_CONTENT_MAX = 2**30
_NumberType = Annotated[str, Field(pattern=r"^[<|][biuf][1248]$")]  # as NumPy names it

_log = logging.getLogger(__name__)


class ArrayLayout(BaseModel):
    """Describes how one array of an observation or action is encoded in a logged transition.

    The original values are ``stored * scale + start``, clipped to ``bounds``, and rounded if ``dtype`` is an integer
    type. The lists in ``scale``, ``start`` and ``bounds`` have one number per element, or one for all elements.
    """

    name: str = ""  # the array's path of keys and indices in a Dict or Tuple space
    offset: NonNegativeInt = 0  # the array's byte offset within the field
    shape: tuple[PositiveInt, ...]
    dtype: _NumberType
    stored_dtype: _NumberType = "<f4"  # the element type, if the field consists of raw bytes
    axes: tuple[NonNegativeInt, ...] = ()  # An image's axes are stored in this order.
    one_hot: list[PositiveInt] = []  # If the values are stored as one-hot vectors, these are their lengths.
    scale: list[float] = [1.0]
    start: list[float] = [0.0]
    bounds: tuple[list[float], list[float]] | None = None

    @property
    def width(self) -> int:
        """The number of stored elements, after any one-hot encoding."""
        return sum(self.one_hot) or math.prod(self.shape)


class SpaceLayout(BaseModel, frozen=True):
    """Describes how the environment's observations and actions are encoded in logged transitions."""

    observations: list[ArrayLayout] = []
    actions: list[ArrayLayout] = []
    agents: list[str] = Field([""], min_length=1)  # Each environment has a slot for each of these names.
    has_action_memory: bool = False
    has_action_masks: bool = False


class LogFileHeader(BaseModel, frozen=True):
    """The header of an experience log file, which describes the binary format of its transitions."""

    format: Literal["zpala steps 1"] = "zpala steps 1"
    log: ExperienceLogId
    first: int = Field(0, ge=0, le=STEPS_MAX)  # the position of the file's first transition in its log
    task: str  # the checksum of the environment's settings and code; see ``runs/manifest.py``
    # The name, NumPy type and shape of each field of a record, in their order and without padding.
    fields: list[tuple[str, _NumberType, tuple[NonNegativeInt, ...]]]
    units: SpaceLayout = SpaceLayout()

    @property
    def dtype(self) -> np.dtype[np.void]:
        return np.dtype(self.fields)


class LogFileChunk(NamedTuple):
    """Consecutive intact transitions from an experience log file, which were read from the byte ``offset`` on."""

    path: Path
    header: LogFileHeader
    chunk: TransitionChunk
    offset: int


def fields_of(dtype: np.dtype[Any]) -> list[tuple[str, str, tuple[int, ...]]]:
    """Returns the name, type and shape of each field of a structured ``dtype``, for ``LogFileHeader.fields``."""
    return [(name, dtype[name].base.str, dtype[name].shape) for name in dtype.names or ()]


def log_files(node: Path) -> list[Path]:
    """Returns all experience log files in a node's directory, oldest first."""
    return sorted((node / FOLDER).glob("*.steps"))


def read_files(nodes: Iterable[Path], part_bytes: float = math.inf) -> Iterator[LogFileChunk]:
    """Yields the logged transitions in the node directories ``nodes``, oldest file first, as ``read_file`` does.

    An unreadable file causes only a warning.
    """
    for path in sorted((path for node in nodes for path in log_files(node)), key=lambda path: path.name):
        try:
            yield from read_file(path, part_bytes)
        except RunDirectoryError as error:
            _log.warning("%s They are left out.", error)


def read_file(
    path: Path, part_bytes: float = math.inf, *, is_strict: bool = False, start: LogFileChunk | None = None
) -> Iterator[LogFileChunk]:
    """Yields an experience log file's transitions in chunks of about ``part_bytes``.

    The file may still grow, or have been deleted. ``start`` is a chunk that an earlier call has yielded. Reading then
    resumes at the beginning of that chunk.

    Raises:
        RunDirectoryError: The file can't be read, or is not an experience log in the current format. With
            ``is_strict``, damaged data is an error, too.
    """
    try:
        # In an untrusted run, a symbolic link could name any file, and a FIFO or a device might never end.
        if not stat.S_ISREG(path.lstat().st_mode):
            raise ValueError("it is not a regular file")
        with path.open("rb") as file:
            frames = _contents(file, is_strict)
            if (text := next(frames, None)) is None:
                return
            header = LogFileHeader.model_validate_json(text)
            # NumPy's ``itemsize`` can overflow for an untrusted header, and arrays would then read out of bounds.
            step_bytes = sum(np.dtype(number).itemsize * math.prod(shape) for _, number, shape in header.fields)
            first = header.first if start is None else start.chunk.first
            offset = file.tell() if start is None else file.seek(start.offset)
            while data := _joined(frames, part_bytes):
                if not 0 < step_bytes == header.dtype.itemsize or len(data) % step_bytes:
                    raise ValueError("its records don't match its header")
                yield LogFileChunk(path, header, TransitionChunk(header.log, first, data), offset)
                first += len(data) // step_bytes
                offset = file.tell()
    except FileNotFoundError:
        return
    except (OSError, ValueError, TypeError) as error:
        reason = printable(str(error).partition("\n")[0])
        raise RunDirectoryError(f"{path}: can't read these steps ({reason}).") from None


def _joined(contents: Iterator[bytes], size: float) -> bytes:
    """Concatenates items from ``contents`` until the result has at least ``size`` bytes, or none are left."""
    taken = []
    while size > 0 and (content := next(contents, None)) is not None:
        taken.append(content)
        size -= len(content)
    return b"".join(taken)


def _contents(file: BinaryIO, is_strict: bool) -> Iterator[bytes]:
    end = os.fstat(file.fileno()).st_size
    while (left := end - file.tell()) >= _FRAME.size and len(prefix := file.read(_FRAME.size)) == _FRAME.size:
        size, same_size, digest = _FRAME.unpack(prefix)
        if size == same_size and _FRAME.size + size > left:  # The frame is being written, or its writer was killed.
            return
        if size != same_size or size > _CONTENT_MAX or checksum(content := file.read(size)) != digest:
            if is_strict:
                raise ValueError(f"its last {left:,} bytes are damaged")
            _log.warning("%s is damaged: its last %s bytes are ignored", file.name, f"{left:,}")
            return
        yield content


def _frame(content: bytes) -> bytes:
    return _FRAME.pack(len(content), len(content), checksum(content)) + content


class LogFileWriter:
    """Appends chunks of transitions to the experience log files in the directory ``node``, in a background thread.

    A write error loses the queued chunks, and only the first error is logged. The oldest files are deleted so that all
    files together stay below ``bytes_max``. ``header`` describes the transitions' binary format.
    """

    def __init__(self, node: Path, header: LogFileHeader, bytes_max: int) -> None:
        self._node = node
        self._header = header
        self._step_bytes = header.dtype.itemsize
        self._bytes_max = bytes_max
        self._queued: list[TransitionChunk] = []
        self._path: Path | None = None  # the current file, which is continued if the next chunk leaves no gap
        self._end = (header.log, 0)
        self._room = 0  # the bytes that still fit into the current file
        self._has_failed = self._warned_of_limit = False
        self._lock = threading.Lock()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="steps", daemon=True)
        self._thread.start()

    def append(self, chunk: TransitionChunk) -> None:
        self._queued.append(chunk)

    def flush(self) -> None:
        """Writes all queued chunks, and syncs them to disk."""
        with self._lock:
            chunks = self._queued[:]
            del self._queued[: len(chunks)]
            try:
                for log, group in groupby(chunks, key=lambda chunk: chunk.log):
                    consecutive = list(group)
                    self._write(log, consecutive[0].first, memoryview(b"".join(chunk.data for chunk in consecutive)))
            except OSError as error:
                self._path = None  # The file may have a torn end.
                if not self._has_failed:
                    text = "can't write the log of experience (%s). Training continues, but a restart will lack steps"
                    _log.warning(text, error)
                self._has_failed = True

    def close(self) -> None:
        self._closing.set()
        self._thread.join(WRITE_LIMIT_S)

    def _run(self) -> None:
        while not self._closing.wait(WRITE_INTERVAL_S):
            self.flush()
        self.flush()

    @property
    def _is_full(self) -> bool:
        return self._room < _FRAME.size + self._step_bytes

    def _write(self, log: ExperienceLogId, first: int, data: memoryview) -> None:
        if (free := shutil.disk_usage(self._node).free) < RESERVE_BYTES + len(data):
            raise OSError(f"the disk has only {free / 1e6:,.0f} MB free")
        while data:
            header = b""
            if self._path is None or self._end != (log, first) or self._is_full:
                header = _frame(self._header.model_copy(update={"log": log, "first": first}).model_dump_json().encode())
                smallest = len(header) + _FRAME.size + self._step_bytes
                self._room = max(smallest, min(self._bytes_max // FILES, _CONTENT_MAX))
                self._path = self._begin_file(log, first, self._bytes_max - self._room)
            count = (self._room - len(header) - _FRAME.size) // self._step_bytes
            size = min(count, max(1, CHUNK_BYTES // self._step_bytes)) * self._step_bytes
            content, data = bytes(data[:size]), data[size:]
            frames = header + _frame(content)
            self._room -= len(frames)
            # On a network file system, other machines see the data only after the file is closed.
            with self._path.open("ab") as file:
                file.write(frames)
                if not data or self._is_full:
                    file.flush()
                    os.fsync(file.fileno())
            first += len(content) // self._step_bytes
            self._end = (log, first)

    def _begin_file(self, log: ExperienceLogId, first: int, kept_bytes: int) -> Path:
        """Deletes the oldest experience log files until the rest fit into ``kept_bytes``; returns a new file's path."""
        new = self._node / FOLDER / f"{log.number:020d}-{first:015d}.steps"
        new.parent.mkdir(exist_ok=True)
        new.unlink(missing_ok=True)  # A node that was killed imports the steps of earlier runs again.
        for path in reversed(log_files(self._node)):
            size = path.lstat().st_size
            kept_bytes -= size
            if kept_bytes < 0 or not size:  # An exhausted quota leaves an empty file at every attempt.
                path.unlink()
        if kept_bytes < 0 and not self._warned_of_limit:
            self._warned_of_limit = True
            text = "the log of experience has reached %s MB, so its oldest steps are deleted. To keep them, increase %s"
            _log.warning(text, f"{self._bytes_max / 1e6:,.4g}", "run.experience_mb")
        return new
