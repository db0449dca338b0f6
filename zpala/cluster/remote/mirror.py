"""Keeps a copy of a node's directory in the launcher's run directory.

A checkpoint is fetched into a hidden folder, and is renamed only after it has been verified.
"""

import re
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from zpala.cluster.reconciler import ProcessStage
from zpala.cluster.remote.file_sync import (
    GROWING,
    RESERVE_BYTES,
    STEPS,
    CopyEndpoint,
    FileChanged,
    FileInfo,
    Listing,
    LocalFolder,
    copy,
)
from zpala.cluster.remote.messages import RemoteNodeListing
from zpala.errors import RunDirectoryError
from zpala.runs.checkpoints import ARCHIVED, BEST, CheckpointFolder, checkpoint_paths, newest_state
from zpala.runs.directory import refuse_links

DOCUMENT_MAX = 256_000_000  # maximum bytes of a file read into memory; manifests may contain pickles
# While a node trains, one fetch downloads at most this many bytes of its experience log, and only if the disk has the
# reserve for checkpoints.
STEPS_BYTES = 16_000_000
STEPS_RESERVE_BYTES = 10 * RESERVE_BYTES


class NodeDirectoryMirror:
    """The local copy of a remote node's directory. Only the process that has locked the run directory may use it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._checkpoints = directory / "checkpoints"
        self._folder = CheckpointFolder(self._checkpoints, directory.name)
        self.damaged: list[Listing] = []  # checkpoints that are not fetched again

    def is_ahead_of(self, view: RemoteNodeListing) -> bool:
        """Returns whether the mirror has a newer checkpoint than the remote machine, while the node isn't training.

        This happens after a node has moved to another machine and back.
        """
        if view.stage is ProcessStage.TRAINING or view.env_steps is None:
            return False
        state = newest_state(self.directory)
        return state is not None and state.env_steps > view.env_steps

    def is_complete(self, view: RemoteNodeListing) -> bool:
        """Returns whether the mirror is up to date with the remote files that ``view`` lists. It may raise OSError."""
        if self.is_ahead_of(view):
            return True
        files, checkpoints = _split(view.files)
        lacks_files = LocalFolder(self.directory).missing(files) or self._missing(checkpoints)
        return not lacks_files and not self._superseded(checkpoints)

    def fetch(self, source: Callable[[str], CopyEndpoint], view: RemoteNodeListing) -> list[str]:
        """Downloads the new files that ``view`` lists, and deletes local checkpoints that the remote node has deleted.

        While the node trains, it downloads only one checkpoint and a part of the experience log, so that a pending
        signal needn't wait long. ``source`` returns a folder on the machine, by its path within the node's directory.
        The result has a message for each damaged checkpoint.
        """
        refuse_links(self.directory)
        if self.is_ahead_of(view):
            return []
        for name, entry in view.files.items():
            is_log = bool(re.fullmatch(GROWING, name))
            is_document = not is_log and not name.endswith(".safetensors")
            if is_log == bool(entry.digest) or (is_document and entry.size > DOCUMENT_MAX):
                raise RunDirectoryError(f"its {name} is too large or has no proper digest.")
        files, checkpoints = _split(view.files)
        steps = {name: files.pop(name) for name in sorted(files) if re.fullmatch(STEPS, name)}
        messages = []
        with suppress(FileChanged):  # The node has replaced a file, and the next listing has the new one.
            copy(source(""), LocalFolder(self.directory), files)
            missing = self._missing(checkpoints)
            for name in missing[:1] if view.stage is ProcessStage.TRAINING else missing:
                messages += self._fetch_checkpoint(source, name, checkpoints[name])
            if not self._missing(checkpoints) and self._superseded(checkpoints):
                self._folder.keep_only(checkpoints)
            if steps:
                self._fetch_steps(source(""), steps, view.stage)
        return messages

    def _fetch_steps(self, source: CopyEndpoint, files: Listing, stage: ProcessStage) -> None:
        """Downloads the new bytes of the experience log's remote ``files``, and deletes older local files of that log.

        A local file that is newer is kept, because the node may have moved to a machine that hasn't received it yet.
        """
        oldest = self.directory / min(files)
        for path in oldest.parent.glob("*.steps"):
            if path < oldest:
                path.unlink()
        target = LocalFolder(self.directory)
        if stage is not ProcessStage.TRAINING:
            copy(source, target, files)
        elif target.free_bytes() > STEPS_RESERVE_BYTES:
            for name, offset in list(target.missing(files).items())[:1]:
                copy(source, target, {name: FileInfo(min(files[name].size, offset + STEPS_BYTES), "")})

    def _missing(self, checkpoints: dict[str, dict[str, FileInfo]]) -> list[str]:
        """Returns the names of the remote ``checkpoints`` that the mirror lacks, newest first, except damaged ones."""
        return [
            name
            for name, files in reversed(checkpoints.items())
            if files not in self.damaged and LocalFolder(self._checkpoints / name).missing(files)
        ]

    def _superseded(self, checkpoints: dict[str, dict[str, FileInfo]]) -> bool:
        """Returns whether local checkpoints can be deleted, since intact remote ``checkpoints`` replace them."""
        can_resume = any(not re.fullmatch(f"{BEST}|{ARCHIVED}", name) for name in checkpoints)
        if not can_resume or any(map(self.damaged.count, checkpoints.values())):
            return False
        return any(path.name not in checkpoints for path in checkpoint_paths(self._checkpoints))

    def _fetch_checkpoint(self, source: Callable[[str], CopyEndpoint], name: str, files: Listing) -> list[str]:
        self._folder.prepare()
        hidden = self._checkpoints / ".fetched.tmp"
        try:
            copy(source(f"checkpoints/{name}"), LocalFolder(hidden), files)
            try:
                self._folder.install(hidden, name)
            except RunDirectoryError as error:
                self.damaged.append(files)
                return [f"its checkpoint {name} is not fetched: {error}"]
        finally:
            shutil.rmtree(hidden, ignore_errors=True)
        return []


def _split(listing: Listing) -> tuple[dict[str, FileInfo], dict[str, dict[str, FileInfo]]]:
    """Splits a node's file listing into the files outside of checkpoints, and the files of each checkpoint by name."""
    files = {}
    checkpoints: dict[str, dict[str, FileInfo]] = {}
    for name, entry in listing.items():
        if name.startswith("checkpoints/"):
            _, checkpoint, file = name.split("/")
            checkpoints.setdefault(checkpoint, {})[file] = entry
        else:
            files[name] = entry
    return files, checkpoints
