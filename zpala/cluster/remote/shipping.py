"""Decides which files a machine gets for its node, and sends them.

A file /home/me/env.py becomes FOLDER/files/home/me/env.py there, and the node works in the copy of
the launcher's working directory. So imports and relative paths mean the same as at home.
"""

from __future__ import annotations

import io
import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any, BinaryIO

from zpala.cluster.remote import messages
from zpala.cluster.remote.connection import Connection
from zpala.cluster.remote.plan import Plan
from zpala.config.toml_files import toml_document, toml_tables
from zpala.errors import ConfigError
from zpala.gossip.hosts import Host
from zpala.node.resume import RUNS
from zpala.runs.record import Record, SourceFile, parse_record
from zpala.system.user_code.files import import_root
from zpala.system.user_code.objects import SHIPPED_VARIABLE
from zpala.system.user_code.sources import checksum

RESERVE_BYTES = 100_000_000  # disk space to keep free for the first checkpoints and logs
_FILES_PER_MESSAGE = 1_000


@dataclass(frozen=True, slots=True)
class Parcel:
    """A file to upload to a node's machine, from the byte ``offset`` on.

    ``name`` is its path in the node's folder there. ``content`` is its bytes, or a local file.
    """

    name: str
    content: bytes | Path
    offset: int = 0

    @property
    def size(self) -> int:
        """The size of the whole file in bytes, regardless of ``offset``."""
        if isinstance(self.content, bytes):
            return len(self.content)
        return self.content.stat().st_size

    @property
    def modified_ns(self) -> int | None:
        """The local file's modification time in nanoseconds, or None if the content is bytes."""
        return None if isinstance(self.content, bytes) else self.content.stat().st_mtime_ns

    @property
    def mode(self) -> int:
        """The permissions of the uploaded file: 0o700 if it is executable, else 0o600.

        Other users get no access, because one of the uploads is the node's secret key.
        """
        is_program = isinstance(self.content, Path) and os.access(self.content, os.X_OK)
        return 0o700 if is_program else 0o600

    def open(self) -> BinaryIO:
        """Opens the content to upload for binary reading, at its beginning."""
        if isinstance(self.content, bytes):
            return io.BytesIO(self.content)
        return self.content.open("rb")


class Shipment:
    """The files, arguments and environment variables that start one node on another machine.

    ``plan`` describes the run, ``host`` is the node, and ``folder`` is its folder on that machine.
    """

    def __init__(self, plan: Plan, host: Host, folder: str) -> None:
        self._plan = plan
        self._host = host
        self._folder = folder
        self._root = f"{folder}/{messages.FILES}"
        self._record = parse_record(plan.record, Path(plan.folder))
        self._tables = toml_tables(plan.config)
        self.cwd = f"{self._root}{plan.cwd}"

    def parcels(self) -> list[Parcel]:
        """Returns the files to upload: data, code, settings, hosts.txt and key.

        Raises ConfigError if a path of --data doesn't exist.
        """
        files = [file for path in self._plan.data for file in data_files(path)]
        if self._has_init_files():
            files += self._plan.init_files
        if (topology := _topology_file(self._tables["gossip"]["topology"])) is not None:
            files.append(topology)
        contents: dict[str, bytes | Path] = {f"{messages.FILES}{file}": file for file in files}
        for source in self._record.sources.values():
            contents[f"{messages.FILES}{source.path}"] = _recorded_content(source)
        contents[messages.RECORD] = self._plan.record.encode()
        contents[messages.CONFIG] = self._config().encode()
        contents[messages.HOSTS] = self._plan.hosts_text.encode()
        contents[messages.KEY] = self._plan.key_file(self._host).read_bytes()
        return [Parcel(name, content) for name, content in contents.items()]

    def arguments(self) -> list[str]:
        """Returns the command line ``["node", "--peers", ...]`` that starts the remote node."""
        arguments = ["node", "--peers", f"{self._folder}/{messages.HOSTS}"]
        arguments += [f"{self._folder}/{messages.CONFIG}", "--name", self._host.name]
        return [*arguments, "--resume", "auto"]

    def variables(self) -> dict[str, str]:
        """Returns the environment variables by which the node finds the user's modules."""
        variables = {SHIPPED_VARIABLE: self._root}
        if folders := _search_folders(self._record, self._plan.cwd):
            variables["PYTHONPATH"] = os.pathsep.join(f"{self._root}{folder}" for folder in folders)
        return variables

    def _has_init_files(self) -> bool:
        """Returns whether the files with the run's initial weights still exist.

        They may be gone when a node joins late. The node gets the weights from its peers then.
        """
        return bool(self._plan.init_files) and all(map(os.path.exists, self._plan.init_files))

    def _config(self) -> str:
        """Returns the node's config.toml as text, with remote paths and its own metrics port."""
        tables = toml_tables(self._plan.config)
        for name, value in relocated(self._record, self._root).items():
            section, _, field = name.partition(".")
            if value != self._record.settings[name]:
                tables[section][field] = value
        init_from = tables["run"].pop("init_from", None)
        if self._has_init_files():
            tables["run"]["init_from"] = f"{self._root}{init_from}"
        tables["run"]["directory"] = f"{self._folder}/{messages.RUN}"
        tables["node"]["key"] = f"{self._folder}/{messages.KEY}"
        if tables["node"].get("metrics_port") is not None:
            tables["node"]["metrics_port"] += self._host.rank
        return toml_document(tables)


def relocated(record: Record, root: str) -> dict[str, Any]:
    """Returns the settings in ``record`` with their file paths as another machine needs them.

    ``root`` is the folder of uploads there. It is put before the path of each uploaded .py file,
    with symbolic links resolved, and before the path of a topology file.
    """
    shipped = {source.path for source in record.sources.values()}

    def moved(value: object) -> object:
        """Returns a setting's ``value``, with ``root`` before each uploaded .py file in it."""
        if isinstance(value, list):
            return [moved(entry) for entry in value]
        if (file := _named_file(value)) and os.path.realpath(file) in shipped:
            return root + os.path.realpath(file) + str(value).removeprefix(file)
        return value

    settings = {name: moved(value) for name, value in record.settings.items()}
    if (topology := _topology_file(record.settings["gossip.topology"])) is not None:
        settings["gossip.topology"] = f"{root}{topology}"
    return settings


def with_own_paths(document: bytes, folder: str) -> bytes:
    """Rewrites a downloaded TOML ``document``, so that paths of uploads become the local paths.

    ``folder`` is the node's folder on its machine. A downloaded checkpoint then names the user's
    own files, as that of a local node does. Raises ValueError if ``document`` is not TOML.
    """
    root = f"{folder}/{messages.FILES}"

    def restored(value: Any) -> Any:
        """Returns ``value`` with the prefix ``root`` removed from all its strings, recursively."""
        if isinstance(value, dict):
            return {key: restored(entry) for key, entry in value.items()}
        if isinstance(value, list):
            return [restored(entry) for entry in value]
        return value.removeprefix(root) if isinstance(value, str) else value

    return toml_document(restored(toml_tables(document.decode())), multiline_strings=True).encode()


def data_files(path: Path) -> list[Path]:
    """Lists the files that ``--data path`` uploads: the file itself, or a folder's, recursively.

    Hidden entries, virtual environments, __pycache__ and the folder of runs are left out. Raises
    ConfigError if ``path`` doesn't exist.
    """
    if path.is_file():
        return [path]
    if not path.is_dir():
        raise ConfigError(f"--data {path}: there is no such file or folder. Name one that exists.")
    files = []
    for folder, children, names in os.walk(path, followlinks=True):
        children[:] = [name for name in children if _should_upload(Path(folder, name))]
        visible = [Path(folder, name) for name in names if not name.startswith(".")]
        files += [file for file in visible if file.is_file()]
    return files


def send(connection: Connection, parcels: Sequence[Parcel]) -> None:
    """Uploads the files ``parcels`` to a machine, in order, except those that it has already.

    Raises:
        ConfigError: The machine's disk has no room, or a file can't be read or written.
        Unreachable: The connection has ended.
    """
    try:
        missing = _missing(connection, parcels)
        needed = RESERVE_BYTES + sum(parcel.size - parcel.offset for parcel in missing)
        free = connection.call(int, "free_bytes")
        if free < needed:
            raise ConfigError(
                f"its disk has {free / 1e6:,.0f} MB free, and the node needs {needed / 1e6:,.0f} "
                f"MB. Free some space, or make ~/{messages.RUNS} there a link to another disk."
            )
        for pieces in _batches(missing):
            connection.call(type(None), "write", pieces=pieces)
    except OSError as error:
        raise ConfigError(f"can't read {error.filename} to ship it ({error.strerror}).") from None


def _missing(connection: Connection, parcels: Sequence[Parcel]) -> list[Parcel]:
    """Returns the files that the machine doesn't have with the same size and modification time."""
    files = [(parcel.name, parcel.size, parcel.modified_ns) for parcel in parcels]
    names: set[str] = set()
    for first in range(0, len(files), _FILES_PER_MESSAGE):
        some = files[first : first + _FILES_PER_MESSAGE]
        names.update(connection.call(list[str], "missing", files=some))
    return [parcel for parcel in parcels if parcel.name in names]


def _batches(parcels: Iterable[Parcel]) -> Iterator[list[object]]:
    """Splits the files to upload into batches of about ``CHUNK_BYTES``, one for each remote call.

    A batch is a list of (name, offset, data, permissions, modification time), so that many small
    files share one round trip.
    """
    pieces: list[object] = []
    size = 0
    for parcel in parcels:
        for offset, data in _chunks(parcel):
            pieces.append((parcel.name, offset, data, parcel.mode, parcel.modified_ns))
            size += len(data)
            if size >= messages.CHUNK_BYTES or len(pieces) >= _FILES_PER_MESSAGE:
                yield pieces
                pieces = []
                size = 0
    yield pieces


def _chunks(parcel: Parcel) -> Iterator[tuple[int, bytes]]:
    """Yields (offset, data) chunks of a file to upload. An empty file yields one empty chunk."""
    with parcel.open() as file:
        file.seek(parcel.offset)
        for offset in range(parcel.offset, max(parcel.size, 1), messages.CHUNK_BYTES):
            yield offset, file.read(messages.CHUNK_BYTES)


def _should_upload(folder: Path) -> bool:
    """Returns whether to upload ``folder``, a subfolder of a folder given with --data.

    Hidden folders, __pycache__, virtual environments, the folder of runs and symlink loops are not
    uploaded.
    """
    if folder.name.startswith(".") or folder.name == "__pycache__":
        return False
    target = folder.resolve()
    is_loop = any(parent.resolve() == target for parent in folder.parents)
    return not (is_loop or target == RUNS.resolve() or os.path.exists(folder / "pyvenv.cfg"))


def _recorded_content(source: SourceFile) -> bytes:
    """Returns the content that a user's source file had when the run was started.

    This way, a node that joins after an edit gets the same code as its peers. An unchanged file is
    read from disk, to keep its encoding.
    """
    path = Path(source.path)
    if path.is_file() and checksum(path) == source.checksum:
        return path.read_bytes()
    return source.text.encode()


def _topology_file(topology: str) -> Path | None:
    """Returns the file that the setting ``gossip.topology`` names by absolute path, or None."""
    return Path(topology) if os.path.isabs(topology) else None


def _named_file(value: object) -> str:
    """Returns the file in a setting such as ``/path/to/file.py:Class(1)``, or else ""."""
    file, separator, _ = str(value).partition(".py:")
    return f"{file}.py" if isinstance(value, str) and separator else ""


def _search_folders(record: Record, cwd: Path) -> list[Path]:
    """Returns the folders to add to a remote node's PYTHONPATH, so it can import the user's code.

    These are the import roots of the source files in ``record``, such as editable installs. Left
    out are ``cwd`` and the folders of files that the settings name, which zpala searches anyway.
    """
    searched = {cwd}
    for value in record.settings.values():
        for entry in value if isinstance(value, list) else [value]:
            if file := _named_file(entry):
                path = Path(file).resolve()
                searched |= {path.parent, import_root(path)}
    folders = []
    for name, source in record.sources.items():
        depth = len([part for part in PurePosixPath(name).parts if not part.isdecimal()])
        folders.append(Path(*Path(source.path).parts[:-depth]))
    return [folder for folder in dict.fromkeys(folders) if folder not in searched]
