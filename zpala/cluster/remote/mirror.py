"""Keeps a copy of a node's directory in the launcher's run directory.

The copy has metrics, logs, records and checkpoints, but no replay buffer. A checkpoint is fetched
into a hidden folder, and gets its name only after its checksums have been verified.
"""

from __future__ import annotations

import math
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from zpala.cluster.remote import messages
from zpala.cluster.remote.connection import Connection, Unreachable
from zpala.cluster.remote.messages import ListedCheckpoint, ListedFile, NodeView
from zpala.cluster.remote.shipping import RESERVE_BYTES, Parcel, with_own_paths
from zpala.errors import RunDirectoryError
from zpala.runs.checkpoints import (
    BEST,
    CheckpointFolder,
    checkpoint_paths,
    fingerprint,
    newest_env_steps,
    portable_files,
)
from zpala.runs.directory import refuse_links, write_atomically

DOCUMENT_MAX = 256_000_000  # maximum bytes of a file read into memory; records may hold pickles


class Mirror:
    """Keeps a local copy, in ``directory``, of a remote node's logs, metrics and checkpoints.

    Only the process that has locked the run directory may use it.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._checkpoints = directory / "checkpoints"
        self._folder = CheckpointFolder(self._checkpoints, directory.name, keep_every_s=math.inf)
        self._versions: dict[str, str] = {}  # downloaded version of each rewritten file
        self._damaged: set[str] = set()  # fingerprints of checkpoints that are not fetched again

    def fetch(self, connection: Connection, folder: str, view: NodeView) -> bool:
        """Downloads a remote node's new files, and returns whether the local copy is up to date.

        A call downloads at most one checkpoint. It also deletes local checkpoints that the node has
        deleted.

        Args:
            folder: The node's folder on its machine.
            view: The listing of the node's files.

        Raises:
            Unreachable: The connection has ended.
            RunDirectoryError: A file is damaged or too large. A later call skips a damaged one.
            OSError: A file can't be written.
        """
        refuse_links(self._directory)
        if self.is_ahead_of(view):
            return True
        for name, size in view.growing.items():
            self._append(connection, name, self._directory / name, size)
        for name, file in view.replaced.items():
            if self._versions.get(name) != file.version:
                self._replace(connection, folder, name, file)
        for name, listed in reversed(view.checkpoints.items()):
            if listed.fingerprint not in (fingerprint(self._checkpoints / name), *self._damaged):
                self._fetch_checkpoint(connection, folder, name, listed)
                return False
        self._remove_superseded(view)
        return True

    def is_ahead_of(self, view: NodeView) -> bool:
        """Returns whether the local copy has a newer checkpoint than the node's machine has.

        ``view`` lists that machine's files. This happens after a node has moved to another machine
        and back. The result is False while the node runs, and if the machine has no checkpoint.
        """
        if view.running or view.env_steps is None:
            return False
        return (newest_env_steps(self._checkpoints) or 0) > view.env_steps

    def lost_files(self, view: NodeView) -> list[Parcel]:
        """Returns the uploads that restore the logs, settings and checkpoints that a machine lacks.

        ``view`` lists the machine's files. It lacks some after a power cut or when the node has
        moved. Without them, the node would begin its logs anew, and might lose the run's model.
        """
        parcels = []
        for path in (*self._directory.glob("*"), *self._directory.glob("*/*")):
            name = str(path.relative_to(self._directory))
            size = view.growing.get(name, 0)
            if re.fullmatch(messages.GROWING, name) and path.stat().st_size > size:
                parcels.append(self._parcel(path, size))
            if re.fullmatch(messages.REPLACED, name) and name not in view.replaced:
                parcels.append(self._parcel(path))
        if view.checkpoints.keys() <= {BEST}:
            checkpoints = [*reversed(checkpoint_paths(self._checkpoints)), self._checkpoints / BEST]
            lost = [path for path in checkpoints if path.name not in view.checkpoints]
            parcels += [self._parcel(file) for path in lost for file in portable_files(path)]
        return parcels

    def _parcel(self, path: Path, offset: int = 0) -> Parcel:
        """Describes an upload of the local file ``path``, from byte ``offset`` on, to the node."""
        run = self._directory.parents[1]
        return Parcel(f"{messages.RUN}/{path.relative_to(run)}", path, offset)

    def _append(self, connection: Connection, name: str, path: Path, size: int) -> None:
        """Downloads the missing end of the remote file ``name``, until ``path`` has ``size`` bytes.

        Raises RunDirectoryError if the local disk has no room.
        """
        offset = path.stat().st_size if path.exists() else 0
        if path.exists() and size <= offset:
            return
        path.parent.mkdir(parents=True, exist_ok=True)
        if size - offset > shutil.disk_usage(path.parent).free - RESERVE_BYTES:
            problem = f"the disk has no room for {name} with {size:,} bytes"
            raise RunDirectoryError(f"{self._directory}: {problem}. Free some space.")
        with path.open("ab") as file:
            for data in _chunks(connection, name, offset, size):
                file.write(data)

    def _replace(self, connection: Connection, folder: str, name: str, file: ListedFile) -> None:
        """Downloads the whole file ``name``, and replaces its local copy atomically.

        In a TOML file, paths of uploads in the remote ``folder`` are changed back to local paths.
        """
        _refuse_large_document(name, file.size)
        content = b"".join(_chunks(connection, name, 0, file.size))
        path = self._directory / name
        if path.suffix == ".toml":
            try:
                content = with_own_paths(content, folder)
            except (ValueError, RecursionError) as error:
                self._versions[name] = file.version
                raise RunDirectoryError(f"its {name} is damaged ({error}).") from None
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, content)
        self._versions[name] = file.version

    def _fetch_checkpoint(
        self,
        connection: Connection,
        folder: str,
        name: str,
        listed: ListedCheckpoint,
    ) -> None:
        """Downloads the checkpoint ``name``, and stores it if it has the checksum in ``listed``.

        In its settings, paths of uploads in the remote ``folder`` are changed back to local paths.
        A damaged checkpoint raises RunDirectoryError, and is not downloaded again.
        """
        self._folder.prepare()
        copy = self._checkpoints / ".fetched.tmp"
        try:
            for file, size in listed.sizes.items():
                if not file.endswith(".safetensors"):
                    _refuse_large_document(file, size)
                self._append(connection, f"checkpoints/{name}/{file}", copy / file, size)
            try:
                if fingerprint(copy) != listed.fingerprint:
                    raise ValueError("it is not the listed one")
                self._folder.adopt(copy, name, lambda record: with_own_paths(record, folder))
            except (ValueError, RecursionError) as error:
                now = connection.call(dict[str, ListedCheckpoint], "checkpoints").get(name)
                if now == listed:  # otherwise the node has replaced or removed it meanwhile
                    self._damaged.add(listed.fingerprint)
                    raise RunDirectoryError(f"its checkpoint {name} is damaged: {error}.") from None
        finally:
            shutil.rmtree(copy, ignore_errors=True)

    def _remove_superseded(self, view: NodeView) -> None:
        """Deletes the local checkpoints that the remote listing ``view`` no longer has.

        It keeps them if a listed checkpoint is damaged, or if only the best one is listed.
        """
        intact = self._damaged.isdisjoint(new.fingerprint for new in view.checkpoints.values())
        if intact and view.checkpoints.keys() - {BEST}:
            self._folder.keep_only(view.checkpoints)


def _chunks(connection: Connection, name: str, offset: int, size: int) -> Iterator[bytes]:
    """Downloads the remote file ``name`` in chunks, from byte ``offset`` up to byte ``size``.

    It stops early if the file is shorter.
    """
    while offset < size:
        wanted = min(size - offset, messages.CHUNK_BYTES)
        data = connection.call(bytes, "read", name=name, offset=offset, size=wanted)
        if len(data) > wanted:
            raise Unreachable(f"it has sent more of {name} than it was asked for.")
        yield data
        if len(data) < wanted:
            return
        offset += wanted


def _refuse_large_document(name: str, size: int) -> None:
    """Raises RunDirectoryError if a remote file of ``size`` bytes is too large for memory."""
    if size > DOCUMENT_MAX:
        raise RunDirectoryError(f"its {name} has {size:,} bytes, which is too large to be fetched.")
