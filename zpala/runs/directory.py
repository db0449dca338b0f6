"""The layout of a run directory, and atomic writes.

RUN/
  run.json config.toml hosts.txt    written by the first node, or by zpala launch
  launch.json                       how the run was launched, see ``LaunchInfo``
  manifests/                        only with launch --peers, --slurm or --ray: the launcher's manifest
  unfetched                         the remote nodes that may still run, or whose files are not fetched yet
  rendezvous/                       only if no hosts.txt lists the nodes, see ``rendezvous``
  code/  slurm/                     only with launch --slurm, see ``code_snapshot`` and ``cluster.slurm``
  stop                              written by zpala stop, for a launcher that watches the run
  nodes/<name>/
    run.json                        command, versions, host, start and end, see ``process_status``
    config.toml                     the node's resolved settings
    manifests/                      see ``zpala.runs.manifest``
    metrics.jsonl  tb/  log.txt
    stop                            written by zpala stop if the node doesn't answer on its port
    checkpoints/                    see ``zpala.runs.checkpoints``

Files of another run are never overwritten or deleted: a node directory that exists already is an
error unless the node resumes. Files are written under a temporary name and then renamed, so they
are never partial.
"""

import fcntl
import functools
import json
import logging
import os
import platform
import re
import secrets
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum
from importlib import metadata
from pathlib import Path

from pydantic import BaseModel, Field

from zpala.errors import RunDirectoryError, list_names
from zpala.system.paths import flush_to_disk
from zpala.version import exact_version

FORMAT_VERSION = 8  # run.json, manifests and checkpoints carry this number.
OLDEST_FORMAT = 5  # ``zpala.runs.migrations`` translates this format and all later ones.
_LAST_READERS = {1: "cbb52dc5", 2: "cbb52dc5", 3: "897cc237", 4: "dbca81d0"}  # the last commit for each older format
# run.json records only these environment variables, because others may hold secrets.
RECORDED_VARIABLES = ("CUDA_VISIBLE_DEVICES", "OMP_NUM_THREADS", "SLURM_JOB_ID", "SLURM_PROCID")
RUNS = Path("runs")
LAUNCH_FILE = "launch.json"
# In a run on other machines, this file names the nodes that may still be running, or have files that are not
# fetched yet. It doesn't exist if there are none.
UNFETCHED = "unfetched"
STOP_REQUEST = "stop"
EVALUATION_LOG = "evaluation.txt"  # the output of a node's last evaluation
REPLAY_FILE = "replay.safetensors"  # A checkpoint may hold its replay buffer in this file.
LOCK_S = 1.0  # timeout for acquiring a directory's lock
_log = logging.getLogger(__name__)
_PACKAGES = ("torch", "numpy", "pyzmq", "msgpack", "gymnasium", "ale-py")


class ResumeMode(StrEnum):
    """The values of ``--resume``: whether to continue an earlier run or to start a new one."""

    UNFINISHED = "unfinished"  # continue the last run with these settings, unless it has finished
    NEVER = "never"
    AUTO = "auto"  # resume from the newest checkpoint in the run directory, if there is one


class LaunchMethod(StrEnum):
    """The launch method of a run's nodes, such as by hand, over SSH or with Slurm."""

    MANUAL = "manual"  # zpala node with a hosts.txt
    DIRECTORY = "directory"  # zpala node with --peers dir: or slurm:
    LOCAL = "local"  # zpala launch -n
    SSH = "ssh"  # zpala launch --peers
    SLURM = "slurm"  # zpala launch --slurm
    RAY = "ray"  # zpala launch --ray

    @property
    def fetches(self) -> bool:
        """Whether the nodes write their files on other machines, from which the launcher fetches them."""
        return self in (LaunchMethod.SSH, LaunchMethod.RAY)


class LaunchInfo(BaseModel, frozen=True):
    """A run's launch method, id and node count, as in its launch.json. A run without that file has the defaults."""

    launcher: LaunchMethod = LaunchMethod.MANUAL
    # The id of the launcher's ``LaunchPlan``, once that is saved.
    # With a rendezvous, it is also the protocol's run id.
    id: str = Field("", pattern="^([0-9a-f]{16})?$")
    nodes: int = Field(0, ge=0, le=2**16)  # the number of nodes that zpala launch has started


@dataclass(frozen=True, slots=True)
class NodeDirectory:
    """The file paths of one node. ``path`` is the node's directory inside the run directory."""

    path: Path

    @property
    def log_path(self) -> Path:
        return self.path / "log.txt"

    @property
    def faults_path(self) -> Path:
        """The folder in which a training batch is saved if its loss is NaN or infinite."""
        return self.path / "faults"

    @property
    def instances_path(self) -> Path:
        """The folder in which each of this node's environment instances gets a subfolder for its own files."""
        return self.path / "instances"

    @property
    def checkpoints_path(self) -> Path:
        return self.path / "checkpoints"

    def record(self, **facts: object) -> None:
        """Merges the fields ``facts`` into this node's run.json; see ``ProcessStatus``. Errors are only logged."""
        file = self.path / "run.json"
        try:
            document = json.loads(file.read_text(encoding="utf-8")) | facts
            write_atomically(file, json.dumps(document, indent=2, default=str) + "\n")
        except (OSError, ValueError) as error:
            _log.warning("%s: can't record %s (%s)", file, " and ".join(facts), error)

    def finish(self, exit_code: int) -> None:
        """Records the end time and exit status in this node's run.json. Never raises."""
        self.record(finished=_now(), exit_code=int(exit_code))


def check_format(place: Path, format_version: int, written_by: object) -> None:
    """Raises RunDirectoryError unless this zpala reads the format of the files at ``place``."""
    if OLDEST_FORMAT <= format_version <= FORMAT_VERSION:
        return
    if format_version < OLDEST_FORMAT:
        age = "an older"
        advice = (
            f"The commit {_LAST_READERS[max(format_version, 1)]} of zpala reads it: install that commit for this run."
        )
    else:
        age = "a newer"
        advice = "Update zpala."
    raise RunDirectoryError(
        f"{place}: zpala {written_by} wrote this in {age} format ({format_version}), and the installed zpala "
        f"reads the formats {OLDEST_FORMAT} to {FORMAT_VERSION}. {advice}"
    )


def check_run_format(run: Path) -> None:
    """Raises RunDirectoryError if the run.json of a run or node names a format that can't be read."""
    with suppress(OSError, ValueError, LookupError, TypeError, RecursionError):
        facts = json.loads((run / "run.json").read_bytes())
        check_format(run, facts["format_version"], facts["versions"]["zpala"])


def read_facts(run: Path) -> LaunchInfo:
    """Returns how ``run`` was launched, or the defaults if it has no valid launch.json."""
    try:
        return LaunchInfo.model_validate_json((run / LAUNCH_FILE).read_bytes())
    except OSError, ValueError:
        return LaunchInfo()


def write_facts(run: Path, facts: LaunchInfo) -> None:
    write_atomically(run / LAUNCH_FILE, facts.model_dump_json())


def reserve_run(run: Path, hosts_text: str, facts: LaunchInfo) -> None:
    """Creates the directory ``run``, its launch.json (``facts``) and its hosts.txt, unless that hosts.txt exists.

    If several commands do this at once, even on different machines, only one writes each file.
    """
    with writing(run):
        run.mkdir(parents=True, exist_ok=True)
        if facts.launcher is not LaunchMethod.MANUAL and not (run / "hosts.txt").exists():
            _write_once(run / LAUNCH_FILE, facts.model_dump_json())
        _write_once(run / "hosts.txt", hosts_text)


@contextmanager
def writing(path: Path) -> Iterator[None]:
    """Converts an OSError into RunDirectoryError, in a ``with`` block that writes ``path`` in a run directory."""
    try:
        yield
    except OSError as error:
        raise unwritable(path, error) from None


def unwritable(path: Path, error: OSError) -> RunDirectoryError:
    return RunDirectoryError(
        f"{error.filename or path}: can't write the run directory ({error.strerror}). "
        "Solve this, or start anew with another --run-dir."
    )


def create_node_directory(
    run: Path, node: str, *, config_toml: str, hosts_text: str, resume: bool = False
) -> NodeDirectory:
    """Creates a node's directory, with the run's shared files, and locks it until the process ends.

    ``hosts_text`` is "" if the nodes find each other through the rendezvous in ``run``. Nothing is locked then,
    because the rendezvous assigns each node name to one process. Only with ``resume`` may the directory exist; its
    logs and metrics then continue.
    """
    # Resolve the path now: an environment may change the working directory, and a new run changes
    # runs/latest.
    run = run.resolve()
    path = node_path(run, node)
    facts: dict[str, object] = {"node": node, "directory": str(path), **process_facts()}
    try:
        refuse_links(path)
        path.parent.mkdir(parents=True, exist_ok=True)
        if resume and path.is_dir():
            facts["earlier"] = _earlier_processes(path / "run.json")
        else:
            path.mkdir(exist_ok=not hosts_text)  # fails for the second of two nodes with one name
            if resume and hosts_text:
                _log_checkpoints_of_other_nodes(run, node)
        if hosts_text:
            lock(path)
        (path / STOP_REQUEST).unlink(missing_ok=True)
        write_run_files(run, config_toml=config_toml, hosts_text=hosts_text)
        # zpala status reads the addresses from the run's hosts.txt. Nodes may be appended during a
        # run, even after this node has read the file, so a longer version is kept.
        before = (run / "hosts.txt").read_text(encoding="utf-8")
        is_extension = bool(before) and hosts_text.startswith(before)
        if not before.startswith(hosts_text) and (resume or is_extension):
            write_atomically(run / "hosts.txt", hosts_text)
            if not is_extension:  # The user continues the run by hand, with other nodes.
                (run / LAUNCH_FILE).unlink(missing_ok=True)
        write_atomically(path / "config.toml", config_toml)
        write_atomically(path / "run.json", json.dumps(facts, indent=2) + "\n")
    except FileExistsError:
        raise RunDirectoryError(
            f"{path} exists already, and zpala never overwrites a run. "
            "Resume it with --resume auto, choose another --run-dir, or move it away."
        ) from None
    except OSError as error:
        raise unwritable(path, error) from None
    return NodeDirectory(path)


def _log_checkpoints_of_other_nodes(run: Path, node: str) -> None:
    """Logs that ``node`` starts without a checkpoint, if other nodes of ``run`` have checkpoints."""
    others = sorted({path.parts[-3] for path in (run / "nodes").glob("*/checkpoints/*")})
    if not others:
        return
    _log.info(
        "%s has no checkpoint of %s, only of %s: starting without one. A node finds its own by its name in hosts.txt.",
        run,
        node,
        list_names(others, 4),
    )


def refuse_links(node: Path) -> None:
    """Raises RunDirectoryError if the node's directory has links where a node writes its files.

    In an untrusted run directory, a symlink could make the node overwrite any file.
    """
    paths = [
        node.parent,
        node,
        *node.glob("*"),
        *node.glob("checkpoints/*"),
        *node.glob("checkpoints/*/*"),
        *node.glob("steps/*"),
        node / "wandb/id",
    ]
    for path in paths:
        if path.is_symlink():
            raise RunDirectoryError(
                f"{path} is a link, and zpala doesn't write through links within a run. Replace it by a copy."
            )


def node_path(run: Path, node: str) -> Path:
    return run / "nodes" / directory_name(node)


def lock(path: Path) -> int:
    """Locks the directory of a node or run until the returned file descriptor is closed.

    It raises RunDirectoryError if another process has the lock.
    """
    descriptor = os.open(path, os.O_RDONLY)
    deadline = time.monotonic() + LOCK_S
    # Retry, because ``is_locked`` in another process holds the lock for a moment.
    while not _try_lock(descriptor, fcntl.LOCK_EX):
        if time.monotonic() > deadline:
            os.close(descriptor)
            raise RunDirectoryError(f"{path}: its process is still running. Stop it, or choose another --run-dir.")
        time.sleep(0.01)
    return descriptor


def is_locked(path: Path) -> bool:
    """Returns whether a node is running in the directory ``path``."""
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except OSError:
        return False
    try:
        # The lock is shared, so that two callers don't mistake each other for a node.
        return not _try_lock(descriptor, fcntl.LOCK_SH)
    finally:
        os.close(descriptor)


def _try_lock(descriptor: int, operation: int) -> bool:
    """Tries to lock without blocking. Returns False if another process holds the lock."""
    try:
        fcntl.flock(descriptor, operation | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:  # a file system without locks
        pass
    return True


def _earlier_processes(file: Path) -> list[dict[str, object]]:
    """Returns a summary of each earlier process of a resumed node, from its run.json, oldest first."""
    try:
        last = json.loads(file.read_text(encoding="utf-8"))
        summary = {key: last.get(key) for key in ("started", "finished", "exit_code", "host", "commit", "directory")}
        return [*last.get("earlier", []), summary]
    except OSError, ValueError, AttributeError, TypeError:
        return []


def write_run_files(run: Path, *, config_toml: str, hosts_text: str, resume: bool = False) -> None:
    """Writes the missing files that all nodes of ``run`` share, and points runs/latest at it.

    With ``resume``, config.toml and hosts.txt are replaced.
    """
    run.mkdir(parents=True, exist_ok=True)
    write = write_atomically if resume else _write_once
    write(run / "config.toml", config_toml)
    write(run / "hosts.txt", hosts_text)
    _write_once(run / "run.json", json.dumps({"directory": str(run.resolve()), **process_facts()}, indent=2) + "\n")
    point_latest(run)


def node_directories(run: Path) -> list[Path]:
    """Returns the sorted directories of the nodes of ``run``, or raises if there are none."""
    nodes = sorted(path for path in (run / "nodes").glob("*") if path.is_dir())
    if not nodes:
        raise RunDirectoryError(
            f"{run} is not a run directory: {run / 'nodes'} is missing or empty. "
            "Name the directory that the run printed."
        )
    return nodes


def write_atomically(path: Path, content: str | bytes, mode: int = 0o666) -> None:
    """Writes ``content`` to a temporary file and renames it, so ``path`` is never half-written."""
    partial = path.with_name(f".{path.name}-{secrets.token_hex(4)}.tmp")
    try:
        partial.touch(mode, exist_ok=False)
        partial.write_bytes(content if isinstance(content, bytes) else content.encode())
        flush_to_disk(partial)
        os.replace(partial, path)
    finally:
        partial.unlink(missing_ok=True)


def directory_name(name: str) -> str:
    """Converts ``name`` into a safe folder name, by replacing special characters with "_"."""
    return re.sub(r"[^A-Za-z0-9._-]+", "_", name).strip("._") or "_"


def _write_once(path: Path, text: str) -> None:
    """Creates the file ``path`` with ``text`` unless it exists. Of racing writers, one wins."""
    if path.exists():
        return
    partial = path.with_name(f".{path.name}-{secrets.token_hex(4)}.tmp")
    partial.write_text(text, encoding="utf-8")
    try:
        os.link(partial, path)  # fails where os.replace would overwrite
    except FileExistsError:
        pass
    except OSError:  # a file system without hard links
        with suppress(FileExistsError), path.open("x", encoding="utf-8") as file:
            file.write(text)
    finally:
        partial.unlink()


def point_latest(run: Path) -> None:
    """Points runs/latest at a run or study, if that lies directly in a folder called runs."""
    if run.parent.name != "runs":
        return
    link = run.parent / "latest"
    with suppress(OSError):  # also if another node has just made the link
        if link.is_symlink() and link.readlink() != Path(run.name):
            link.unlink()  # first, so that the link never names an older run
        link.symlink_to(run.name)


def _now() -> str:
    # The launcher tells two processes of a node apart by their start times, which may be in the same second.
    return datetime.now(UTC).isoformat(timespec="milliseconds")  # noqa: TID251


def process_facts() -> dict[str, object]:
    """Returns this process's command, commit, versions, machine and start time, for run.json."""
    return {
        "format_version": FORMAT_VERSION,
        "command": _without_secrets(sys.orig_argv),
        "commit": _commit(),
        "versions": package_versions(),
        "host": platform.node(),
        "platform": platform.platform(),
        "cores": os.cpu_count(),
        "variables": {name: os.environ[name] for name in RECORDED_VARIABLES if name in os.environ},
        "started": _now(),
    }


def _without_secrets(command: list[str]) -> list[str]:
    """Hides the values of ``--export NAME=VALUE`` and ``--setup``, because users share run directories."""
    text = re.sub(r"(\0--export[=\0]\w+=|\0--setup[=\0])[^\0]*", r"\1...", "\0".join(command))
    return text.split("\0") if command else []


def package_versions() -> dict[str, str]:
    """Returns the versions of zpala, Python and the packages that training depends on."""
    return {
        "zpala": exact_version(),
        "python": platform.python_version(),
        **{name: _version(name) for name in _PACKAGES},
    }


@functools.cache
def _version(package: str) -> str:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return "not installed"


@functools.cache
def _commit() -> str | None:
    """Returns the commit of zpala's checkout, if any, with "-dirty" if files have changed."""
    checkout = Path(__file__).resolve().parents[2]
    if not (checkout / ".git").exists():
        return None
    options = ["--always", "--dirty", "--abbrev=40", "--exclude=*"]
    command = ["git", "-C", str(checkout), "describe", *options]
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=5, check=False)
    except OSError, subprocess.TimeoutExpired:
        return None
    return result.stdout.strip() or None
