"""The rendezvous: a shared folder through which nodes find each other if no hosts.txt lists their addresses.

    rendezvous/n3.2         the ``RendezvousEntry`` of the second process of the node n3
    rendezvous/n3.2.stop    written by zpala stop, to end that process
    rendezvous/finished-GOAL   written when the run has reached its budget or target

The folder may be on NFS. So nothing here uses a lock, a modification time or a host name, and a file may become
visible late. Only the exclusive creation of a file must be atomic. The file names show which processes exist, so a
node that has peers only lists the folder, and reads each entry once.

Write access to the folder is enough to join the run, so nodes reject a folder that other users can write.
"""

import os
import re
import secrets
import shlex
import stat
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from pydantic import BaseModel, Field, IPvAnyAddress, ValidationError

from zpala.errors import RunDirectoryError, SecurityError
from zpala.gossip.hosts import Host
from zpala.runs.directory import LaunchInfo, LaunchMethod, read_facts, reserve_run, write_atomically, writing

FOLDER = "rendezvous"
RANKS_MAX = 4096
VISIBLE_S = 120.0  # NFS may hide a new file for a minute.
BEAT_S = 6.0  # interval between two heartbeats of a node
_NAME = r"n(0|[1-9][0-9]{0,3})"
_ENTRY = re.compile(rf"{_NAME}\.([1-9][0-9]{{0,8}})")
_FINISHED = "finished-"
_ENTRY_BYTES_MAX = 100_000


class RendezvousEntry(BaseModel, frozen=True):
    """The address, public key and status that one process of a node publishes in the rendezvous folder.

    It contains no secrets.
    """

    rank: int = Field(ge=0, lt=RANKS_MAX)
    start: int  # the incarnation number of this process within its node, from 1
    arrival: int  # the number of processes, of all nodes, that were registered when this one arrived
    key: str = Field(pattern="^[0-9a-f]{64}$")  # public key; the secret key is only in the process's memory
    addresses: tuple[IPvAnyAddress, ...] = Field(min_length=1)
    port: int = Field(ge=1, le=65_535)
    machine: str  # the machine's name, which is never used for connecting
    job: str = ""  # the id of its Slurm job
    restarts: int = 0  # the number of times that Slurm had requeued that job
    beat: int = 0  # heartbeat counter, incremented every ``BEAT_S`` seconds
    answers: bool = False  # whether it has started its environment instances, and answers on its port
    has_met: bool = False  # whether it has ever been connected to a peer
    env_steps: int = 0  # the steps that this process has made itself
    cluster_env_steps: int = 0  # including the steps in its experience log that await an update
    status: str = Field("", pattern="^([0-9a-f]{2})*$")  # its newest ``Status`` message
    exit_code: int | None = None

    @property
    def file_name(self) -> str:
        return f"{node_name(self.rank)}.{self.start}"

    @property
    def host(self) -> Host:
        """The rank, name, addresses and public key of this process, as a ``Host`` like those of hosts.txt."""
        addresses = tuple(map(str, self.addresses))
        name = node_name(self.rank)
        return Host(self.rank, name, addresses[0], self.port, self.key, 0, addresses=addresses)


class RendezvousListing(NamedTuple):
    """The file names in the rendezvous folder, and the newest incarnation number of each node, by rank."""

    names: frozenset[str]
    starts: dict[int, int]

    @classmethod
    def of(cls, names: Collection[str]) -> RendezvousListing:
        starts: dict[int, int] = {}
        for match in filter(None, map(_ENTRY.fullmatch, names)):
            if (rank := int(match[1])) < RANKS_MAX:
                starts[rank] = max(int(match[2]), starts.get(rank, 0))
        return cls(frozenset(names), starts)

    def is_finished(self, goal: str = "") -> bool:
        """Returns whether the run has finished. ``goal`` is a digest of its stop conditions, or "" for any."""
        return any(name.startswith(_FINISHED + goal) for name in self.names)

    def must_stop(self, entry: RendezvousEntry) -> bool:
        return f"{entry.file_name}.stop" in self.names


class Rendezvous:
    """Reads and writes the rendezvous folder in the run directory ``run``. The methods may raise OSError.

    Nodes publish their addresses in that shared folder, to find each other. With ``checks``, reading raises
    SecurityError if another user could have written the folder.
    """

    def __init__(self, run: Path, *, checks: bool = False) -> None:
        self.path = run.resolve() / FOLDER
        self._checks = checks

    def listing(self) -> RendezvousListing:
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            if self._checks:
                refuse_foreign(self.path, os.fstat(descriptor))
            return RendezvousListing.of(os.listdir(descriptor))
        finally:
            os.close(descriptor)

    def read(self, rank: int, start: int) -> RendezvousEntry | None:
        """Returns the entry of incarnation ``start`` of node ``rank``, or None if it isn't written or visible yet."""
        path = self.path / f"{node_name(rank)}.{start}"
        with (
            suppress(OSError, ValidationError),
            open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW), "rb") as file,
        ):
            if self._checks:
                refuse_foreign(path, os.fstat(file.fileno()))
            entry = RendezvousEntry.model_validate_json(file.read(_ENTRY_BYTES_MAX) or b"")
            if entry.file_name == path.name:
                return entry
        return None

    def newest(self, rank: int) -> RendezvousEntry | None:
        """Returns the entry of the newest process of the node ``rank``, or None."""
        return self.read(rank, self.listing().starts.get(rank, 0))

    def create(self, entry: RendezvousEntry) -> bool:
        """Creates the file of ``entry``. Returns False if another process has claimed that rank and incarnation."""
        try:
            (self.path / entry.file_name).touch(0o644, exist_ok=False)
        except FileExistsError:
            return False
        self.write(entry)
        return True

    def write(self, entry: RendezvousEntry) -> None:
        write_atomically(self.path / entry.file_name, entry.model_dump_json(), 0o644)

    def request_stop(self, entry: RendezvousEntry) -> None:
        (self.path / f"{entry.file_name}.stop").touch(0o644)

    def finish(self, goal: str) -> None:
        """Marks the run as finished. ``goal`` is a digest of its stop conditions, such as the step budget."""
        (self.path / f"{_FINISHED}{goal}").touch(0o644)

    def reopen(self) -> None:
        """Removes the files that mark the run as finished, so that nodes continue to train."""
        for path in self.path.glob(f"{_FINISHED}*"):
            path.unlink()


def new_facts(launcher: LaunchMethod, nodes: int = 0) -> LaunchInfo:
    return LaunchInfo(launcher=launcher, id=secrets.token_hex(8), nodes=nodes)


def facts_of(run: Path) -> LaunchInfo | None:
    """Returns the launch.json of ``run`` if its nodes use a rendezvous folder, and otherwise None."""
    facts = read_facts(run)
    return facts if facts.launcher in (LaunchMethod.DIRECTORY, LaunchMethod.SLURM) else None


def open_rendezvous(run: Path) -> LaunchInfo:
    """Creates the directory ``run`` and its rendezvous folder unless they exist, and returns its launch.json.

    The run's hosts.txt is empty. Raises SecurityError if another user could write the rendezvous folder.
    """
    deadline = time.monotonic() + VISIBLE_S
    reserve_run(run, "", new_facts(LaunchMethod.DIRECTORY))
    while (facts := facts_of(run)) is None:  # The files of another machine may become visible late.
        lists_nodes = (run / "hosts.txt").exists() and (run / "hosts.txt").stat().st_size > 0
        if lists_nodes or time.monotonic() > deadline:
            raise RunDirectoryError(
                f"{run}: this run has no rendezvous in its directory. Name another directory; "
                "--init-from starts a new run with its weights."
            )
        time.sleep(1.0)
    with writing(run):
        (run / FOLDER).mkdir(0o755, exist_ok=True)
        Rendezvous(run, checks=True).listing()
    return facts


@contextmanager
def written_by_owner() -> Iterator[None]:
    """Sets the umask in the block, so that only the owner can write files that this process or its jobs create."""
    umask = os.umask(0o077)
    os.umask(umask | 0o022)
    try:
        yield
    finally:
        os.umask(umask)


def refuse_foreign(path: Path, status: os.stat_result) -> None:
    """Raises SecurityError unless only this user can write ``path``, which has ``status``."""
    if status.st_uid != os.geteuid():
        raise SecurityError(
            f"{path} belongs to another user (user id {status.st_uid}), and only the owner of a "
            "run can take part in it. Start your own run in another directory."
        )
    if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise SecurityError(
            f"{path}: other users can write this, and so could take over the run. If nobody has "
            f"changed it, run: chmod -R go-w {shlex.quote(str(path))}"
        )


def node_name(rank: int) -> str:
    return f"n{rank}"


def rank_of(name: str) -> int | None:
    """Returns the rank in a node's name, such as 3 for "n3", or None if ``name`` has another form."""
    match = re.fullmatch(_NAME, name)
    return int(match[1]) if match and int(match[1]) < RANKS_MAX else None


def hosts_of(entries: Collection[RendezvousEntry], size: int) -> tuple[Host, ...]:
    """Returns a host for each rank below ``size``. A rank without an entry has no address or key."""
    known = {entry.rank: entry.host for entry in entries}
    return tuple(known.get(rank) or Host(rank, node_name(rank), "", 0, "", 0) for rank in range(size))


def started_runs(runs: Sequence[Path], pattern: str) -> tuple[list[Path], list[str]]:
    """Returns ``runs`` without duplicates and without runs that haven't started, and a message for each of those.

    A run has started if a node's folder has results that match the glob ``pattern``. Only runs with a rendezvous
    folder are left out, because their jobs may still be queued. If no run has started, all are returned.
    """
    runs = list({run.resolve(): run for run in runs}.values())
    waiting = [run for run in runs if facts_of(run) and not any(map(_has_content, run.glob(f"nodes/*/{pattern}")))]
    if len(waiting) == len(runs):
        return runs, []
    messages = [f"{run.resolve().name} is left out: it has no results yet." for run in waiting]
    return [run for run in runs if run not in waiting], messages


def _has_content(path: Path) -> bool:
    with suppress(OSError):  # A node may just be replacing it.
        return path.is_dir() or path.stat().st_size > 0
    return True
