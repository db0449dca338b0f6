"""Copies files to and from a node's machine, and skips those whose digests already match.

A file with a digest is written under a temporary name, and renamed once it is complete and verified. An append-only log
has no digest, and only its new bytes are copied.
"""

import functools
import os
import re
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, NamedTuple, Protocol

from pydantic import Field, NonNegativeInt

from zpala.errors import RunDirectoryError
from zpala.runs.checkpoints import ARCHIVED, BEST, archived_paths, checkpoint_paths, portable_files
from zpala.system.paths import file_digest

CHUNK_BYTES = 1 << 20  # amount of file content in one message
FILES_PER_MESSAGE = 1_000
RESERVE_BYTES = 100_000_000  # disk space to keep free for checkpoints and logs
PARTIAL = ".partial-"  # An incomplete file's name begins like this.
OVERLAP_BYTES = 256  # The copy of an experience log is resumed only if this many final bytes match the source.
# These files of a node's directory are fetched. Replay buffers of images are too large.
STEPS = r"steps/[0-9]{20}-[0-9]{15}\.steps"
GROWING = rf"metrics\.jsonl|log\.txt|tb/events\.out\.tfevents\.[\w.-]{{1,200}}|{STEPS}"
REPLACED = r"(run|controller|verdict|evaluations|evaluators)\.json|config\.toml|manifests/[0-9]{6}\.toml"
CHECKPOINT = rf"checkpoints/(best|final|{ARCHIVED}|[0-9]{{6,12}})/[a-z]{{1,20}}\.(json|toml|safetensors)"


class FileInfo(NamedTuple):
    """A file's size in bytes, its digest ("" for an append-only log file), and whether it is executable."""

    size: NonNegativeInt
    digest: Annotated[str, Field(pattern=r"^([0-9a-f]{32})?$")]
    executable: bool = False


Listing = Mapping[str, FileInfo]  # The keys are relative paths.
Range = tuple[str, int, int]  # a file's name, an offset and a number of bytes
FileChunk = tuple[str, FileInfo, int, bytes]  # a file's name and info, an offset and the bytes there


class FileChanged(RunDirectoryError):
    """A file has changed between being listed and being copied."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.name = name


class CopyEndpoint(Protocol):
    """The interface of a local or remote folder that ``copy`` reads from or writes to; see ``LocalFolder``."""

    def missing(self, files: Listing) -> dict[str, int]: ...

    def free_bytes(self) -> int: ...

    def read(self, ranges: Sequence[Range]) -> list[bytes]: ...

    def write(self, chunks: Sequence[FileChunk]) -> str | None: ...


def copy(source: CopyEndpoint, target: CopyEndpoint, files: Listing) -> None:
    """Copies the ``files`` that ``target`` lacks from ``source``, in order.

    Raises:
        FileChanged: A file of ``source`` differs from its ``FileInfo``. The target keeps its earlier version.
        RunDirectoryError: The target's disk has no room.
    """
    offsets = target.missing(files)
    offsets |= dict.fromkeys(_rewritten(source, target, offsets), 0)
    needed = sum(files[name].size - offset for name, offset in offsets.items())
    if offsets and needed + RESERVE_BYTES > (free := target.free_bytes()):
        raise RunDirectoryError(
            f"the disk that the files go to has {free / 1e6:,.0f} MB free, and needs "
            f"{(needed + RESERVE_BYTES) / 1e6:,.0f} MB. Free some space, or use another disk."
        )
    for ranges in _batches(files, offsets):
        chunks = []
        for (name, offset, size), data in zip(ranges, source.read(ranges), strict=True):
            if len(data) != size:
                raise FileChanged(name)
            chunks.append((name, files[name], offset, data))
        if (changed := target.write(chunks)) is not None:
            raise FileChanged(changed)


def _rewritten(source: CopyEndpoint, target: CopyEndpoint, offsets: Mapping[str, int]) -> list[str]:
    """Returns the experience log files to copy anew, because their partial copy doesn't match ``source`` any more."""
    ends = [
        (name, max(0, offset - OVERLAP_BYTES), min(offset, OVERLAP_BYTES))
        for name, offset in offsets.items()
        if offset and re.fullmatch(STEPS, name)
    ]
    pairs = zip(ends, source.read(ends), target.read(ends), strict=True) if ends else ()
    return [name for (name, _, _), original, copied in pairs if original != copied]


def _batches(files: Listing, offsets: Mapping[str, int]) -> Iterator[list[Range]]:
    """Yields the byte ranges from ``offsets`` on, in one batch per message, so that small files share a round trip."""
    ranges: list[Range] = []
    batch_bytes = 0
    for name, first in offsets.items():
        size = files[name].size
        for offset in range(first, max(size, 1), CHUNK_BYTES):
            ranges.append((name, offset, min(size - offset, CHUNK_BYTES)))
            batch_bytes += ranges[-1][2]
            if batch_bytes >= CHUNK_BYTES or len(ranges) >= FILES_PER_MESSAGE:
                yield ranges
                ranges = []
                batch_bytes = 0
    if ranges:
        yield ranges


class LocalFolder:
    """The files below ``root`` on this machine. The methods raise OSError.

    With ``private``, written files are readable only by this user, as a secret key requires. ``contents`` maps file
    names to other paths or to bytes, which are read instead of the files below ``root``.
    """

    def __init__(
        self, root: Path, *, private: bool = False, contents: Mapping[str, Path | bytes] | None = None
    ) -> None:
        self._root = root
        self._private = private
        self._contents = contents or {}

    def missing(self, files: Listing) -> dict[str, int]:
        """Returns, for each of the ``files`` that is missing, outdated or incomplete here, the offset to copy from."""
        offsets = {}
        for name, (size, digest, _) in files.items():
            path = self._root / name
            own_size = path.stat().st_size if path.is_file() else None
            if own_size is None or (digest and (own_size != size or digest_of(path) != digest)):
                offsets[name] = 0
            elif own_size < size:
                offsets[name] = own_size
        return offsets

    def free_bytes(self) -> int:
        nearest = next(path for path in (self._root, *self._root.parents) if path.exists())
        return shutil.disk_usage(nearest).free

    def read(self, ranges: Sequence[Range]) -> list[bytes]:
        """Returns the bytes of each range. They are fewer if the file has shrunk or is gone."""
        return [self._read(*chunk) for chunk in ranges]

    def write(self, chunks: Sequence[FileChunk]) -> str | None:
        """Writes the ``chunks``, and returns the name of the first completed file with a wrong digest, or None."""
        for name, (size, digest, executable), offset, data in chunks:
            path = self._root / name
            path.parent.mkdir(parents=True, exist_ok=True)
            written = self._root / f"{PARTIAL}{os.getpid()}" if digest else path
            if digest and offset == 0:
                written.unlink(missing_ok=True)
            private_mode = 0o700 if executable else 0o600
            mode = private_mode if self._private else 0o666
            with open(os.open(written, os.O_WRONLY | os.O_CREAT, mode), "wb") as file:
                file.seek(offset)
                file.write(data)
                file.truncate()
            if digest and offset + len(data) == size:
                if file_digest(written) != digest:
                    written.unlink()
                    return name
                os.replace(written, path)
        return None

    def _read(self, name: str, offset: int, size: int) -> bytes:
        content = self._contents.get(name, self._root / name)
        if isinstance(content, bytes):
            return content[offset : offset + size]
        with suppress(FileNotFoundError), content.open("rb") as file:
            file.seek(offset)
            return file.read(size)
        return b""


def node_files(directory: Path) -> dict[str, FileInfo]:
    """Lists the files of a node's ``directory`` that the launcher downloads, the newest checkpoint last."""
    folder = directory / "checkpoints"
    paths = [path for pattern in ("*", "tb/*", "manifests/*", "steps/*") for path in sorted(directory.glob(pattern))]
    for checkpoint in (*archived_paths(folder), folder / BEST, *checkpoint_paths(folder)):
        paths += portable_files(checkpoint)
    files = {}
    for path in paths:
        name = str(path.relative_to(directory))
        with suppress(FileNotFoundError):  # The node is just removing it.
            if re.fullmatch(GROWING, name):
                files[name] = FileInfo(path.stat().st_size, "")
            elif re.fullmatch(f"{REPLACED}|{CHECKPOINT}", name):
                files[name] = FileInfo(path.stat().st_size, digest_of(path))
    return files


def digest_of(path: Path) -> str:
    """Returns ``file_digest(path)``, without reading a large file again while it is unchanged."""
    stat = path.stat()
    if stat.st_size < 10_000:  # It may have been replaced within one tick of the file's clock.
        return file_digest(path)
    return _digest_of_version(path, stat.st_ino, stat.st_size, stat.st_ctime_ns)


@functools.lru_cache(maxsize=100_000)
def _digest_of_version(path: Path, *version: int) -> str:
    return file_digest(path)
