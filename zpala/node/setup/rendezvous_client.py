"""Registers a node in the rendezvous in the run directory, and discovers its peers there.

A thread lists the folder every ``POLL_S`` seconds, and gives the connection the addresses and keys of new processes.
While the node has no peer, the thread also monitors the heartbeats of the other nodes, by its local clock.
``zpala.runs.rendezvous`` describes the files.
"""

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
from zpala.errors import ConfigError, Error, ExitCode, NetworkError
from zpala.gossip import codec
from zpala.gossip.hosts import HostList
from zpala.gossip.topology import Topology
from zpala.runs.directory import LaunchInfo, LaunchMethod, writing
from zpala.runs.manifest import digest
from zpala.runs.rendezvous import (
    BEAT_S,
    RANKS_MAX,
    Rendezvous,
    RendezvousEntry,
    RendezvousListing,
    hosts_of,
    node_name,
    open_rendezvous,
    rank_of,
)
from zpala.system.process_count import ProcessCount
from zpala.system.stdio import print_error
from zpala.system.wait_notices import waiting_for
from zpala.transport.keys import key_in_memory
from zpala.transport.proxy_thread import Proxy
from zpala.transport.rank_claim import RankClaim, listen_anywhere
from zpala.transport.topology_files import load_topology

POLL_S = 2.0

_log = logging.getLogger(__name__)


class RunIsFinished(Exception):
    """The run had reached its budget or target before this node started."""


@dataclass(slots=True)
class _Peer:
    """The newest rendezvous entry of another node. All times are from this node's clock."""

    entry: RendezvousEntry
    changed_at: float  # when the entry was first read, or last found changed
    has_changed: bool = False  # A changed entry proves that its process was alive.
    is_silent: bool = False  # whether the entry was unchanged for longer than ``patience_s`` at the last read
    missed_since: float | None = None  # the time since which this node should have been connected to the peer


class RendezvousFailureDetector:
    """A failure detector that works on the heartbeats in the other nodes' rendezvous entries.

    It has no I/O, and gets the time as an argument. ``size`` is the number of nodes that a launcher has submitted. A
    node counts as dead after ``patience_s`` without a heartbeat. It counts as unreachable if its heartbeats continue
    for that long without a connection to it.
    """

    def __init__(self, size: int, patience_s: float) -> None:
        self.peers: dict[int, _Peer] = {}
        self._size = size
        self._patience_s = patience_s

    def record(self, entry: RendezvousEntry, own: RendezvousEntry, now: float) -> None:
        """Updates a peer's liveness from its rendezvous ``entry``, read at ``now``. ``own`` is this process's entry."""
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
        """Returns the host list for gossip: all known nodes, and which are alive. ``own`` is this process's entry."""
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
        """Returns the nodes that keep sending heartbeats, but that this node has failed to connect to."""
        return [
            peer.entry
            for peer in self.peers.values()
            if peer.missed_since is not None and peer.changed_at > peer.missed_since + self._patience_s
        ]


def _is_present(peer: _Peer) -> bool:
    return peer.entry.exit_code is None and not peer.is_silent


def _goes_first(one: RendezvousEntry, other: RendezvousEntry) -> bool:
    """Returns whether ``one`` has priority over ``other``: if the two can't connect, ``one`` stays in the run."""
    return (not one.has_met, one.arrival, one.rank) < (not other.has_met, other.arrival, other.rank)


class RendezvousClient:
    """Makes one process's decisions in the rendezvous: its rank, its peers, and when it has to end.

    It has no thread or socket, gets the time from ``clock``, and reaches the folder only through ``rendezvous``, so
    ``tests/sim/rendezvous.py`` can simulate it. Call ``register`` first, and then ``poll`` every ``POLL_S`` seconds.
    The constructor raises ``RunIsFinished`` if the run has already finished.
    """

    def __init__(self, rendezvous: Rendezvous, facts: LaunchInfo, config: Config, clock: Callable[[], float]) -> None:
        self.run_id = bytes.fromhex(facts.id)
        self.env_steps = self.cluster_env_steps = 0  # The node sets them while it trains; see ``RendezvousEntry``.
        self.end: Callable[[int, str], None] = self.exit_now  # The node replaces it while it trains.
        self.patience_s = max(2 * config.gossip.start_timeout_s, 3 * BEAT_S)
        self._rendezvous = rendezvous
        self._clock = clock
        settings = config.run
        goal: list[object] = [settings.total_env_steps, list(map(str, settings.targets)), settings.eval_patience]
        if settings.time is not None:  # Without it, the digest is that of earlier versions.
            goal.append(settings.time)
        self._goal = digest(goal)[:12]
        self._topology = load_topology(config.gossip.topology, max(1, facts.nodes), or_more=True)
        self._failure_detector = RendezvousFailureDetector(facts.nodes, self.patience_s)
        self._lock = threading.Lock()
        self._proxy: Proxy | None = None
        self._hosts: HostList | None = None  # the list that the proxy has
        self._is_ending = False
        self._closed = threading.Event()
        if rendezvous.listing().is_finished(self._goal):
            raise RunIsFinished

    def register(self, entry: RendezvousEntry, name: str | None, first_rank: int) -> RendezvousEntry:
        """Registers this process as the node ``name``, or else under a free rank. Returns ``entry`` with the rank."""
        listing = self._rendezvous.listing()
        for rank, start in self._candidates(entry, name, first_rank, listing):
            self._grow_topology(rank + 1)  # A node that doesn't fit in the topology must leave no entry.
            numbers = {"rank": rank, "start": start, "arrival": sum(listing.starts.values())}
            self._entry = entry.model_copy(update=numbers)
            if self._rendezvous.create(self._entry):
                return self._entry
        raise ConfigError(f"{self._rendezvous.path}: all {RANKS_MAX} nodes of this run are in use.")

    def hosts(self) -> HostList:
        """Reads the peers' rendezvous entries, and returns the current host list."""
        with self._lock:
            with suppress(OSError):  # The polling thread reports the error.
                self._read_entries(self._rendezvous.listing(), everything=True)
            self._hosts = self._failure_detector.hosts(self._entry)
            return self._hosts

    def topology(self, hosts: HostList) -> Topology:
        """Returns the gossip topology, grown to cover ``hosts``, or the previous one if its file no longer loads.

        In that case, the nodes that have joined since then can still connect to this node.
        """
        try:
            self._grow_topology(len(hosts))
        except ConfigError as error:
            _log.warning("%s; keeping the topology of %d nodes", error, self._topology.size)
        return self._topology

    def _grow_topology(self, size: int) -> None:
        if size > self._topology.size:
            self._topology = load_topology(self._topology.name, size, or_more=True)

    def local_ranks(self) -> list[int]:
        """Returns the ranks of the nodes on this machine and in this Slurm job, including this node's."""
        own = self._entry
        with self._lock:
            entries = self._failure_detector.present()
        near = [entry for entry in entries if (entry.machine, entry.job) == (own.machine, own.job)]
        return sorted(entry.rank for entry in (own, *near))

    def peers_have_stepped(self) -> bool:
        """Returns whether another node has made an update, or has a transition in its experience log."""
        self.hosts()
        with self._lock:
            return any(peer.entry.cluster_env_steps for peer in self._failure_detector.peers.values())

    def recent_entries(self) -> list[RendezvousEntry]:
        """Returns the entries of this process and of those that have lived since its start, not of earlier attempts."""
        self.hosts()
        with self._lock:
            peers = self._failure_detector.peers.values()
            recent = [peer.entry for peer in peers if peer.has_changed or peer.entry.arrival >= self._entry.arrival]
            return [self._entry, *recent]

    def is_checkpoint_due(self) -> bool:
        """Returns whether there are live peers that have made env_steps, and all of them are shutting down.

        Such peers are about to write their final checkpoints. The method first rereads their rendezvous entries.
        """
        self.hosts()
        with self._lock:
            stepped = [entry for entry in self._failure_detector.present() if entry.cluster_env_steps]
        return bool(stepped) and not any(entry.answers for entry in stepped)

    def connect(self, proxy: Proxy | None) -> None:
        """Sends changes of the host list to the gossip thread ``proxy`` from now on.

        With None, the node's rendezvous entry announces that it no longer answers on its port.
        """
        with self._lock, suppress(OSError):  # The polling thread retries.
            self._proxy = proxy
            self._update(answers=proxy is not None)

    def ignore_finish(self) -> None:
        """Stops ``poll`` from ending the node when the run finishes, because the node is already shutting down."""
        self._is_ending = True

    def finish(self) -> None:
        """Marks the run as finished in the rendezvous folder, for nodes that start later. An OSError is only logged."""
        try:
            self._rendezvous.finish(self._goal)
        except OSError as error:
            _log.warning("%s: can't record the end of the run (%s)", error.filename, error.strerror)

    def close(self, exit_code: int) -> None:
        """Records this process's exit status in its rendezvous entry. Only the first call has an effect."""
        if not self._closed.is_set():
            self._closed.set()
            with self._lock, suppress(OSError):  # The other nodes notice the missing heartbeats.
                self._update(answers=False, exit_code=int(exit_code))

    def exit_now(self, exit_code: int, reason: str) -> NoReturn:
        """Ends the process without a checkpoint."""
        print_error(reason)
        os._exit(exit_code)

    def _candidates(
        self, entry: RendezvousEntry, name: str | None, first_rank: int, listing: RendezvousListing
    ) -> Iterator[tuple[int, int]]:
        """Yields the pairs of rank and incarnation number under which this process may try to register.

        With ``name``, the process takes the rank of that node, and replaces the node's earlier process.
        """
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
        """Reads the rendezvous folder, passes new peers to the gossip thread, and ends this node if it has to stop.

        With ``beats``, it also writes a heartbeat.
        """
        own = self._entry
        listing = self._rendezvous.listing()
        if listing.starts.get(own.rank, 0) > own.start:
            # A last checkpoint would be written into the directory of the new process.
            self.exit_now(ExitCode.DUPLICATE, f"a newer process has replaced this one as node {node_name(own.rank)}")
        cached = None if self._proxy is None else self._proxy.cached_status()
        has_peer = cached is not None and cached.has_peer
        if has_peer:
            self._entry = own.model_copy(update={"has_met": True})
        self._read_entries(listing, everything=beats and own.answers and not has_peer)
        if self._proxy is not None and (hosts := self._failure_detector.hosts(self._entry)) != self._hosts:
            self._hosts = hosts
            self._proxy.change_hosts(hosts, self.topology(hosts))
        knows_of_finish = cached is not None and bool(cached.status.reported_state.finish_reason)
        if listing.must_stop(own):  # Exit status 75 would make a batch script requeue its job.
            self._is_ending = False
            self._end_once(ExitCode.INTERRUPTED, "zpala stop ends this node")
        elif listing.is_finished(self._goal) and not knows_of_finish:
            self._end_once(ExitCode.FINISHED, "other nodes have finished the run")
        elif not self._entry.has_met and (unreachable := self._failure_detector.unreachable()):
            self._end_once(ExitCode.NETWORK, self._describe(unreachable))
        if beats:
            self._update(status="" if cached is None else codec.encode(cached.status).hex())

    def _read_entries(self, listing: RendezvousListing, *, everything: bool) -> None:
        """Reads the rendezvous entries of new processes, and with ``everything`` also of all that haven't exited."""
        for rank, start in listing.starts.items():
            peer = self._failure_detector.peers.get(rank)
            is_new = peer is None or peer.entry.start < start
            may_change = everything and peer is not None and peer.entry.exit_code is None
            is_due = rank != self._entry.rank and (is_new or may_change)
            if is_due and (entry := self._rendezvous.read(rank, start)) is not None:
                self._failure_detector.record(entry, self._entry, self._clock())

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
    """Takes a rank, a free port and a new key in the rendezvous of ``run``, and polls in a thread until ``close``.

    The constructor raises ``RunIsFinished`` if the run has already finished, and ``SecurityError`` if another user
    could write to the folder.
    """

    def __init__(self, run: Path, config: Config, environ: Mapping[str, str]) -> None:
        facts = open_rendezvous(run)
        self._is_launched = facts.launcher is not LaunchMethod.DIRECTORY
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

    def await_processes(self, started: ProcessCount) -> None:
        """Waits until as many nodes have registered as processes were ``started``, or raises NetworkError.

        If a node of another machine has registered, the folder is shared, so the run may begin without the others.
        """
        if self._is_launched:  # The variable is the launcher's own.
            return
        deadline = time.monotonic() + self.patience_s
        with waiting_for(f"all {started.number} processes to register in {self._rendezvous.path}"):
            while len(entries := self.recent_entries()) < started.number and time.monotonic() < deadline:
                time.sleep(POLL_S / 4)
        if len(entries) < started.number and len({entry.machine for entry in entries}) == 1:
            raise NetworkError(
                f"{started}, but only {len(entries)} of them registered in {self._rendezvous.path} within "
                f"{self.patience_s:g} s, and none from another machine. Name a folder that all machines share, or "
                "under torchrun leave out --peers. If you want separate runs, add --wait-for 1."
            )

    def await_checkpoints(self, check: Callable[[], None]) -> None:
        """Waits for the checkpoints of nodes that are shutting down, unless a node still trains.

        ``check`` may raise to end the wait.
        """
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
            except Error as error:
                self._end_once(error.exit_code, str(error))
            except OSError as error:
                if not has_warned:
                    _log.warning("new nodes may not find this one: %s", error)
                has_warned = True
            except Exception as error:  # Without this thread, the node would seem dead, and miss ``zpala stop``.
                self._end_once(ExitCode.UNEXPECTED, f"rendezvous: {type(error).__name__}: {error}")


def _has_ended(earlier: RendezvousEntry | None, own: RendezvousEntry) -> bool:
    """Returns whether the process ``earlier`` has exited, or ran in the Slurm job of ``own`` before a requeue."""
    if earlier is None:
        return False
    return earlier.exit_code is not None or (earlier.job == own.job and earlier.restarts < own.restarts)
