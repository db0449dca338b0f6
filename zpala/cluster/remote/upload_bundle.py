"""Decides which files a machine gets for its node, and sends them.

A file /home/me/env.py becomes FOLDER/files/home/me/env.py there, and the node works in the copy of
the launcher's working directory. So imports and relative paths resolve as on the launcher's machine.
"""

import os
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import xxhash
from rich import filesize

from zpala.cluster.plan import LaunchPlan
from zpala.cluster.remote import messages
from zpala.cluster.remote.file_sync import CopyEndpoint, FileInfo, LocalFolder, copy, digest_of
from zpala.config.toml_files import toml_document, toml_tables
from zpala.errors import ConfigError, list_names
from zpala.gossip.hosts import Host
from zpala.runs.directory import RUNS
from zpala.runs.log_file import FOLLOWED_VARIABLE
from zpala.runs.manifest import DataFile, Manifest, parse_manifest
from zpala.system.user_code.file_importer import SHIPPED_VARIABLE, import_root
from zpala.system.user_code.references import CodeReference
from zpala.transport import token

# A file is a secret key if its first bytes contain one of these markers. File names are unreliable: the input files of
# some simulator programs end in .key.
_KEY_MARKS = (b"PRIVATE KEY", b"zpala-secret-key", b"PuTTY-User-Key-File")


class UploadBundle:
    """The files to upload for the node ``host``, and its environment variables. ``folder`` is its remote folder."""

    def __init__(self, plan: LaunchPlan, host: Host, folder: str) -> None:
        self._plan = plan
        self._host = host
        self._folder = folder
        self._root = f"{folder}/{messages.FILES}"
        self._manifest = parse_manifest(plan.manifest, plan.run)
        # These files may be gone when a node joins late. It gets the weights and transitions from its peers then.
        self._init_files = plan.init_files if all(map(os.path.exists, plan.init_files)) else []
        self._step_files = plan.step_files if all(map(os.path.exists, plan.step_files)) else []
        self.cwd = f"{self._root}{plan.cwd}"
        self._contents, self._listing = self._collect()
        self.digests = {name: entry.digest for name, entry in self._listing.items()}

    def send(self, target: CopyEndpoint) -> None:
        """Copies data, code, settings, hosts.txt and key to ``target``.

        Raises the errors of ``copy``. Data must still have the digests in the run's manifest.
        """
        copy(LocalFolder(Path(), contents=self._contents), target, self._listing)

    def _collect(self) -> tuple[dict[str, Path | bytes], dict[str, FileInfo]]:
        """Returns two dicts by remote file name: each file's local path or bytes, and its ``FileInfo``."""
        plan = self._plan
        manifest = self._manifest
        topology = Path(manifest.settings["gossip.topology"])
        files = [*self._init_files, *self._step_files, *([topology] if topology.is_absolute() else [])]
        contents: dict[str, Path | bytes] = {f"{messages.FILES}{file}": file for file in files}
        for source in manifest.sources.values():
            contents[f"{messages.FILES}{source.path}"] = source.content()
        contents[messages.MANIFEST] = plan.manifest.encode()
        contents[messages.CONFIG] = self._config().encode()
        contents[messages.HOSTS] = plan.hosts_text.encode()
        contents[messages.KEY] = plan.key_file(self._host)
        listing = {name: _entry(content) for name, content in contents.items()}
        for file in manifest.data.values():
            name = f"{messages.FILES}{file.path}"
            contents.setdefault(name, Path(file.path))
            listing.setdefault(name, FileInfo(file.size, file.checksum, os.access(file.path, os.X_OK)))
        return contents, listing

    def variables(self) -> dict[str, str]:
        """Returns the node's environment variables: those of ``--export``, and those that locate the uploaded files."""
        variables = {**self._plan.variables, SHIPPED_VARIABLE: self._root, FOLLOWED_VARIABLE: "1"}
        folders = [f"{self._root}{path}" for path in _search_folders(self._manifest, self._plan.cwd)]
        if folders:
            exported = variables.get("PYTHONPATH")
            variables["PYTHONPATH"] = os.pathsep.join([*folders, exported] if exported else folders)
        return variables

    def _config(self) -> str:
        """Returns the text of the node's config.toml, with its own run directory, key file and ``node.probe_port``."""
        tables = toml_tables(self._plan.config)
        init_from = tables["run"].pop("init_from", None)
        if self._init_files:
            tables["run"]["init_from"] = f"{self._root}{init_from}"
        steps_from = tables["run"].pop("steps_from", ())
        if self._step_files:
            tables["run"]["steps_from"] = [f"{self._root}{run}" for run in steps_from]
        tables["run"]["directory"] = f"{self._folder}/{messages.RUN}"
        tables["node"]["key"] = f"{self._folder}/{messages.KEY}"
        if tables["node"].get("probe_port") is not None:
            tables["node"]["probe_port"] += self._host.rank
        return toml_document(tables)


def data_files(paths: Sequence[Path]) -> tuple[dict[str, DataFile], str]:
    """Returns the files that ``--data`` uploads for ``paths``, and a summary line for the user.

    A folder is shipped without hidden entries, virtual environments, runs, secret keys and the
    files that git ignores. Raises ConfigError if a path doesn't exist or a file can't be read.
    """
    files: list[Path] = []
    left_out: list[Path] = []
    try:
        for path in paths:
            if path.is_dir():
                _walk(path, files, left_out)
            else:
                files.append(path)
        data = {
            os.path.relpath(file): DataFile(path=str(file), size=file.stat().st_size, checksum=digest_of(file))
            for file in files
        }
    except OSError as error:
        advice = "Name files and folders that you can read."
        raise ConfigError(f"--data: {error.filename}: {error.strerror}. {advice}") from None
    size = filesize.decimal(sum(file.size for file in data.values()))
    text = f"--data ships {size} in {len(data):,} file(s)"
    if names := [name for name in map(os.path.relpath, left_out) if name not in data]:
        text += f"; secret keys and files that git ignores are left out unless you name them: {list_names(names, 3)}"
    return data, text


def _walk(top: Path, files: list[Path], left_out: list[Path]) -> None:
    """Adds the files below ``top`` to ``files``, but secret keys and git-ignored paths to ``left_out``."""
    ignored = _ignored_by_git(top)
    for folder, children, names in os.walk(top, followlinks=True):
        entries = [Path(folder, name) for name in sorted(children + names) if name[0] != "."]
        children.clear()
        for path in entries:
            if path.is_dir() and not _is_data_folder(path):
                continue
            if path in ignored or (path.is_file() and _is_secret_key(path)):
                left_out.append(path)
            elif path.is_dir():
                children.append(path.name)
            elif path.is_file():
                files.append(path)


def _ignored_by_git(top: Path) -> set[Path]:
    """Returns the files and folders below ``top`` that git ignores.

    If ``top`` itself is ignored, its contents are not listed, so ``--data`` still uploads them.
    """
    command = ["git", "-c", "core.fsmonitor=false", "-C", str(top), "ls-files", "-z"]
    command += ["--others", "--ignored", "--exclude-standard", "--directory"]
    with suppress(OSError, subprocess.SubprocessError):  # There is no git or no repository.
        listed = subprocess.run(command, capture_output=True, timeout=60, check=True).stdout
        return {top / os.fsdecode(name) for name in listed.split(b"\0")}
    return set()


def _is_secret_key(file: Path) -> bool:
    with file.open("rb") as stream:
        beginning = stream.read(4096)
    is_token = token.PATTERN.search(beginning.decode("latin-1")) is not None
    return is_token or any(mark in beginning for mark in _KEY_MARKS)


def _is_data_folder(folder: Path) -> bool:
    """Returns False for folders that ``--data`` skips: __pycache__, virtualenvs, run directories and symlink loops."""
    target = folder.resolve()
    is_loop = any(parent.resolve() == target for parent in folder.parents)
    is_tool = folder.name == "__pycache__" or os.path.exists(folder / "pyvenv.cfg")
    is_run = all(os.path.exists(folder / name) for name in ("hosts.txt", "run.json"))
    return not (is_loop or is_tool or is_run or target == RUNS.resolve())


def _entry(content: Path | bytes) -> FileInfo:
    if isinstance(content, bytes):
        return FileInfo(len(content), xxhash.xxh3_128_hexdigest(content))
    return FileInfo(content.stat().st_size, digest_of(content), os.access(content, os.X_OK))


def _search_folders(manifest: Manifest, cwd: Path) -> list[Path]:
    """Returns the folders to add to a remote node's PYTHONPATH, so it can import the user's code.

    These are the import roots of the source files in ``manifest``, such as editable installs. Left
    out are ``cwd`` and the folders of files that the settings name, which zpala searches anyway.
    """
    searched = {cwd}
    for value in manifest.settings.values():
        for entry in value if isinstance(value, list) else [value]:
            reference = CodeReference.parse(str(entry))
            if reference.is_file:
                path = Path(reference.place)
                searched |= {path.parent, import_root(path)}
    return [folder for folder in manifest.import_roots() if folder not in searched]
