"""Simulates a run directory on NFS: exclusive creation is atomic, and all other changes become visible late."""

import math
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from tests.sim.clock import Clock
from zpala.gossip.protocol_arguments import PriorTraining
from zpala.runs.rendezvous import Rendezvous, RendezvousEntry, RendezvousListing


@dataclass(frozen=True)
class Machine:
    """A client of the file server. It sees its own writes at once, and renews its cache every ``cache_s`` seconds."""

    address: str
    cache_s: float
    phase_s: float  # the offset of its renewals
    is_firewalled: bool  # It reaches the file server, but no other machine.

    def cached_at(self, now: float) -> float:
        return now - math.fmod(now + self.phase_s, self.cache_s) if self.cache_s else now


class Checkpoint(NamedTuple):
    cluster_env_steps: int
    history: PriorTraining


class Version(NamedTuple):
    written_at: float
    writer: Machine
    content: RendezvousEntry | Checkpoint | None


class FileServer:
    """Keeps every version of every file, oldest first."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.files: dict[str, list[Version]] = {}
        self.collisions = 0  # the number of exclusive creations that have failed

    def write(self, machine: Machine, name: str, content: RendezvousEntry | Checkpoint | None) -> None:
        self.files.setdefault(name, []).append(Version(self.clock.now, machine, content))

    def read(self, machine: Machine, name: str) -> Version | None:
        """Returns the newest version that ``machine`` sees."""
        cached_at = machine.cached_at(self.clock.now)
        versions = reversed(self.files.get(name, []))
        return next((one for one in versions if one.writer is machine or one.written_at <= cached_at), None)


class SharedFolder(Rendezvous):
    """The folder of the rendezvous and the checkpoints, as one machine sees them."""

    def __init__(self, server: FileServer, machine: Machine) -> None:
        super().__init__(Path("simulated"))
        self._server = server
        self._machine = machine

    def listing(self) -> RendezvousListing:
        return RendezvousListing.of([name for name in self._server.files if self._server.read(self._machine, name)])

    def read(self, rank: int, start: int) -> RendezvousEntry | None:
        version = self._server.read(self._machine, f"n{rank}.{start}")
        return version.content if version and isinstance(version.content, RendezvousEntry) else None

    def create(self, entry: RendezvousEntry) -> bool:
        if entry.file_name in self._server.files:
            self._server.collisions += 1
            return False
        self.write(entry)
        return True

    def write(self, entry: RendezvousEntry) -> None:
        self._server.write(self._machine, entry.file_name, entry)

    def finish(self, goal: str) -> None:
        self._server.write(self._machine, f"finished-{goal}", None)

    def save(self, rank: int, checkpoint: Checkpoint) -> None:
        self._server.write(self._machine, f"checkpoint of n{rank}", checkpoint)

    def furthest_checkpoint(self) -> Checkpoint | None:
        versions = [self._server.read(self._machine, name) for name in self._server.files]
        checkpoints = [one.content for one in versions if one and isinstance(one.content, Checkpoint)]
        return max(checkpoints, key=lambda checkpoint: checkpoint.cluster_env_steps, default=None)
