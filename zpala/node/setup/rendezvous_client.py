"""A node's part in the meeting in the run directory: it announces itself, and finds its peers.

A thread lists the folder every ``POLL_S`` seconds, and gives the connection the addresses and keys
of new processes. While the node has no peer, the thread also watches the others' signs of life, by
its own clock. ``zpala.runs.rendezvous`` describes the files.
"""

from __future__ import annotations

import itertools
import logging
import os
import platform
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from zpala.config.sections import Config
from zpala.errors import ConfigError, ExitCode, SecurityError
from zpala.gossip import codec
from zpala.gossip.hosts import HostList
from zpala.gossip.topology import Topology
from zpala.runs.directory import RunFacts, writing
from zpala.runs.manifest import digest
from zpala.runs.rendezvous import (
    BEAT_S,
    RANKS_MAX,
    FolderListing,
    Rendezvous,
    RendezvousEntry,
    hosts_of,
    node_name,
    open_rendezvous,
    rank_of,
)
from zpala.system.stdio import print_error
from zpala.transport.binding import RankClaim, listen_anywhere
from zpala.transport.keys import key_in_memory
from zpala.transport.proxy import Proxy
from zpala.transport.topology_files import load_topology

POLL_S = 2.0

_log = logging.getLogger(__name__)


class RunIsFinished(Exception):
    """The run has reached its budget or target before this node came."""


@dataclass(slots=True)
class _Peer:
    """The newest entry of another node, with times of this node's clock."""

    entry: RendezvousEntry
    changed_at: float  # when the entry was first read, or last found changed
    has_changed: bool = False  # If it has, its process is known to have lived.
    is_silent: bool = False  # whether it was last found unchanged for longer than the patience
    missed_since: float | None = None  # since when this node should have been connected to it


class PeerTable:
    """Judges the other nodes by their entries. It has no I/O, and gets the time as an argument.

    ``size`` is the number of nodes that a launcher has submitted. A node counts as dead after
    ``patience_s`` without a sign of life, and as unreachable after that time with signs of life.
    """

    def __init__(self, size: int, patience_s: float) -> None:
        self.peers: dict[int, _Peer] = {}
        self._size = size
        self._patience_s = patience_s

    def record(self, entry: RendezvousEntry, own: RendezvousEntry, now: float) -> None:
        """Records that ``entry`` was read at the time ``now``, by the process ``own``."""
        peer = self.peers.get(entry.rank)
        if peer is None or peer.entry.start != entry.start:
            peer = self.peers[entry.rank] = _Peer(entry, now)
        elif entry.beat != peer.entry.beat:
            peer.changed_at = now
            peer.has_changed = True
        peer.entry = entry
        peer.is_silent = now - peer.changed_at > self._patience_s
        if own.has_met or not (own.answers and entry.answers and _goes_first(entry, own)):
            peer.missed_since = None
        elif peer.missed_since is None:
            peer.missed_since = now

    def hosts(self, own: RendezvousEntry) -> HostList:
        """Returns all nodes, as the protocol of the process ``own`` needs them."""
        self._size = max(self._size, 1 + max([own.rank, *self.peers]))
        present = [peer for peer in self.peers.values() if _is_present(peer)]
        return HostList(
            hosts_of([own, *(peer.entry for peer in self.peers.values())], self._size),
            present=frozenset([own.rank, *(peer.entry.rank for peer in present)]),
            awaits_peer=any(peer.has_changed and peer.missed_since is not None for peer in present),
        )

    def present(self) -> list[RendezvousEntry]:
        return [peer.entry for peer in self.peers.values() if _is_present(peer)]

    def unreachable(self) -> list[RendezvousEntry]:
        """Returns the nodes that keep giving signs of life, and that this node should have met."""
        return [
            peer.entry
            for peer in self.peers.values()
            if peer.missed_since is not None and peer.changed_at > peer.missed_since + self._patience_s
        ]


def _is_present(peer: _Peer) -> bool:
    return peer.entry.exit_code is None and not peer.is_silent


def _goes_first(one: RendezvousEntry, other: RendezvousEntry) -> bool:
    """Returns whether ``one`` is the node that goes on if the two can't connect."""
    return (not one.has_met, one.arrival, one.rank) < (not other.has_met, other.arrival, other.rank)


class RendezvousClient:
    """Makes one process's decisions in the rendezvous: its rank, its peers, and when it has to end.

    It has no thread or socket, gets the time from ``clock``, and reaches the folder only through
    ``rendezvous``, so ``tests/sim/rendezvous.py`` can simulate it. Call ``register`` first, and then
    ``poll`` every ``POLL_S`` seconds. It raises ``RunIsFinished`` if there is nothing left to do.
    """

    def __init__(self, rendezvous: Rendezvous, facts: RunFacts, config: Config, clock: Callable[[], float]) -> None:
        self.run_id = bytes.fromhex(facts.id)
        self.env_steps = self.cluster_env_steps = 0  # The node sets them while it trains; see ``RendezvousEntry``.
        self.end: Callable[[int, str], None] = self.exit_now  # The node replaces it while it trains.
        self.patience_s = max(2 * config.gossip.start_timeout_s, 3 * BEAT_S)
        self._rendezvous = rendezvous
        self._clock = clock
        settings = config.run
        goal = [settings.total_env_steps, list(map(str, settings.targets)), settings.eval_patience]
        self._goal = digest(goal)[:12]
        self._topology = load_topology(config.gossip.topology, max(1, facts.nodes), or_more=True)
        self._table = PeerTable(facts.nodes, self.patience_s)
        self._lock = threading.Lock()
        self._proxy: Proxy | None = None
        self._hosts: HostList | None = None  # the list that the proxy has
        self._is_ending = False
        self._closed = threading.Event()
        if rendezvous.listing().is_finished(self._goal):
            raise RunIsFinished

    def register(self, entry: RendezvousEntry, name: str | None, first_rank: int) -> RendezvousEntry:
        """Announces this process as the node ``name``, or else as a free node, and returns its numbered ``entry``."""
        listing = self._rendezvous.listing()
        for rank, start in self._candidates(entry, name, first_rank, listing):
            self._grow_topology(rank + 1)  # A node that has no place in the graph must leave no entry.
            numbers = {"rank": rank, "start": start, "arrival": sum(listing.starts.values())}
            self._entry = entry.model_copy(update=numbers)
            if self._rendezvous.create(self._entry):
                return self._entry
        raise ConfigError(f"{self._rendezvous.path}: all {RANKS_MAX} nodes of this run are in use.")

    def hosts(self) -> HostList:
        """Reads all entries, and returns the nodes."""
        with self._lock:
            with suppress(OSError):  # The thread reports it.
                self._read_entries(self._rendezvous.listing(), everything=True)
            self._hosts = self._table.hosts(self._entry)
            return self._hosts

    def topology(self, hosts: HostList) -> Topology:
        """Returns the graph for ``hosts``. If the file no longer loads, new nodes still connect by themselves."""
        try:
            self._grow_topology(len(hosts))
        except ConfigError as error:
            _log.warning("%s; keeping the topology of %d nodes", error, self._topology.size)
        return self._topology

    def _grow_topology(self, size: int) -> None:
        if size > self._topology.size:
            self._topology = load_topology(self._topology.name, size, or_more=True)

    def local_ranks(self) -> list[int]:
        """Returns the ranks of the nodes that share this one's machine and job, with its own."""
        own = self._entry
        with self._lock:
            entries = self._table.present()
        near = [entry for entry in entries if (entry.machine, entry.job) == (own.machine, own.job)]
        return sorted(entry.rank for entry in (own, *near))

    def peers_have_stepped(self) -> bool:
        """Returns whether another node has made an update, or logged a step."""
        self.hosts()
        with self._lock:
            return any(peer.entry.cluster_env_steps for peer in self._table.peers.values())

    def is_checkpoint_due(self) -> bool:
        """Reads all entries, and returns whether nodes with steps are just ending, while none trains on."""
        self.hosts()
        with self._lock:
            stepped = [entry for entry in self._table.present() if entry.cluster_env_steps]
        return bool(stepped) and not any(entry.answers for entry in stepped)

    def connect(self, proxy: Proxy | None) -> None:
        """Keeps ``proxy`` up to date from now on. None says that the node no longer answers."""
        with self._lock, suppress(OSError):  # The thread tries again.
            self._proxy = proxy
            self._update(answers=proxy is not None)

    def ignore_finish(self) -> None:
        """Lets the node end by itself, because it knows that the run is over."""
        self._is_ending = True

    def finish(self) -> None:
        """Tells later nodes that the run has finished. A failure is only logged."""
        try:
            self._rendezvous.finish(self._goal)
        except OSError as error:
            _log.warning("%s: can't record the end of the run (%s)", error.filename, error.strerror)

    def close(self, exit_code: int) -> None:
        """Records the end of this process. Only the first call has an effect."""
        if not self._closed.is_set():
            self._closed.set()
            with self._lock, suppress(OSError):  # The others notice the silence.
                self._update(answers=False, exit_code=int(exit_code))

    def exit_now(self, exit_code: int, reason: str) -> NoReturn:
        """Ends the process without a checkpoint."""
        print_error(reason)
        os._exit(exit_code)

    def _candidates(
        self, entry: RendezvousEntry, name: str | None, first_rank: int, listing: FolderListing
    ) -> Iterator[tuple[int, int]]:
        """Yields the ranks and starts to try. A named process replaces the node's earlier one."""
        if name is not None:
            if (rank := rank_of(name)) is None:
                raise ConfigError(f"--name {name}: the nodes of this run are n0, n1 and so on.")
            yield from ((rank, start) for start in itertools.count(listing.starts.get(rank, 0) + 1))
            return
        for rank in range(first_rank, RANKS_MAX):
            start = listing.starts.get(rank, 0)
            if not start or _has_ended(self._rendezvous.read(rank, start), entry):
                yield rank, start + 1

    def poll(self, *, beats: bool) -> None:
        """Acts on the folder's news. With ``beats``, it also gives a sign of life."""
        own = self._entry
        listing = self._rendezvous.listing()
        if listing.starts.get(own.rank, 0) > own.start:
            # A last checkpoint would be written into the directory of the new process.
            self.exit_now(ExitCode.DUPLICATE, f"a newer process is the node {node_name(own.rank)} now")
        cached = None if self._proxy is None else self._proxy.cached_status()
        has_peer = cached is not None and cached.has_peer
        if has_peer:
            self._entry = own.model_copy(update={"has_met": True})
        self._read_entries(listing, everything=beats and own.answers and not has_peer)
        if self._proxy is not None and (hosts := self._table.hosts(self._entry)) != self._hosts:
            self._hosts = hosts
            self._proxy.change_hosts(hosts, self.topology(hosts))
        knows_of_finish = cached is not None and bool(cached.status.reported_state.finish_reason)
        if listing.must_stop(own):  # After 75, a batch script would requeue its job.
            self._is_ending = False
            self._end_once(ExitCode.INTERRUPTED, "zpala stop ends this node")
        elif listing.is_finished(self._goal) and not knows_of_finish:
            self._end_once(ExitCode.FINISHED, "other nodes have finished the run")
        elif not self._entry.has_met and (unreachable := self._table.unreachable()):
            self._end_once(ExitCode.NETWORK, self._describe(unreachable))
        if beats:
            self._update(status="" if cached is None else codec.encode(cached.status).hex())

    def _read_entries(self, listing: FolderListing, *, everything: bool) -> None:
        """Reads the entries of new processes, or with ``everything`` of all that haven't ended."""
        for rank, start in listing.starts.items():
            peer = self._table.peers.get(rank)
            is_new = peer is None or peer.entry.start < start
            may_change = everything and peer is not None and peer.entry.exit_code is None
            is_due = rank != self._entry.rank and (is_new or may_change)
            if is_due and (entry := self._rendezvous.read(rank, start)) is not None:
                self._table.record(entry, self._entry, self._clock())

    def _update(self, **fields: object) -> None:
        fields |= {"env_steps": self.env_steps, "cluster_env_steps": self.cluster_env_steps}
        self._entry = self._entry.model_copy(update={**fields, "beat": self._entry.beat + 1})
        self._rendezvous.write(self._entry)

    def _end_once(self, exit_code: int, reason: str) -> None:
        if not self._is_ending:
            self._is_ending = True
            self.end(exit_code, reason)

    def _describe(self, unreachable: list[RendezvousEntry]) -> str:
        tried = [
            f"{node_name(entry.rank)} on {entry.machine} ({', '.join(map(str, entry.addresses))}, port {entry.port})"
            for entry in unreachable[:4]
        ]
        return (
            f"this node has reached none of the live nodes within {self.patience_s:g} s, and "
            f"would spend the budget again. It has tried {'; '.join(tried)}. The machines must be "
            "able to connect to each other; --listen chooses an address and a port"
        )


class ThreadedRendezvousClient(RendezvousClient):
    """Takes a rank, a free port and a new key in the run directory ``run``, until ``close``.

    It raises ``RunIsFinished`` if there is nothing left to do, and ``SecurityError`` if another
    user could write the folder.
    """

    def __init__(self, run: Path, config: Config, environ: Mapping[str, str]) -> None:
        facts = open_rendezvous(run)
        with writing(run):
            super().__init__(Rendezvous(run, checks=True), facts, config, time.monotonic)
            listener, addresses = listen_anywhere(config.node.listen)
            key = key_in_memory()
            entry = RendezvousEntry(
                rank=0,
                start=0,
                arrival=0,
                key=key.public,
                addresses=addresses,
                port=listener.getsockname()[1],
                machine=platform.node(),
                job=environ.get("SLURM_JOB_ID", ""),
                restarts=int(environ.get("SLURM_RESTART_COUNT", "0")),
            )
            first_rank = facts.nodes + int(environ.get("SLURM_PROCID", "0"))
            with ExitStack() as on_error:
                on_error.enter_context(listener)
                self.register(entry, config.node.name, first_rank)
                on_error.pop_all()
        self.claim = RankClaim(self._entry.rank, listener, key)
        threading.Thread(target=self._heartbeat_loop, name="rendezvous", daemon=True).start()

    def await_checkpoints(self, check: Callable[[], None]) -> None:
        """Waits for nodes that are just ending, if none trains on. ``check`` may end the wait."""
        deadline = time.monotonic() + self.patience_s
        while time.monotonic() < deadline and self.is_checkpoint_due():
            check()
            time.sleep(POLL_S)

    def _heartbeat_loop(self) -> None:
        has_warned = False
        for poll in itertools.count(1):
            if self._closed.wait(POLL_S):
                return
            try:
                with self._lock:
                    if not self._closed.is_set():
                        self.poll(beats=poll % round(BEAT_S / POLL_S) == 0)
            except SecurityError as error:
                self._end_once(error.exit_code, str(error))
            except OSError as error:
                if not has_warned:
                    _log.warning("new nodes may not find this one: %s", error)
                has_warned = True


def _has_ended(earlier: RendezvousEntry | None, own: RendezvousEntry) -> bool:
    """Returns whether a process has ended, or belongs to an earlier start of this one's job."""
    if earlier is None:
        return False
    return earlier.exit_code is not None or (earlier.job == own.job and earlier.restarts < own.restarts)
