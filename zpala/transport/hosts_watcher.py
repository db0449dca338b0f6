"""Reads hosts.txt again when it changes during a run. Invalid changes are logged and ignored."""

import logging
import os
from pathlib import Path
from typing import Final, NamedTuple

from zpala.errors import ConfigError, list_names
from zpala.gossip.hosts import HostList
from zpala.gossip.topology import Topology
from zpala.transport.peers_option import read_hosts
from zpala.transport.topology_files import load_topology

POLL_INTERVAL_S: Final = 1.0  # interval between two checks of the file

_Stamp = tuple[int, int, int]  # mtime in nanoseconds, size, inode

_log = logging.getLogger(__name__)


class UpdatedHosts(NamedTuple):
    """The nodes of an edited hosts.txt, and the topology that says which of them are neighbours."""

    hosts: HostList
    topology: Topology


class HostsWatcher:
    """Watches hosts.txt for nodes that are added to ``hosts``, and for changed addresses."""

    def __init__(self, path: Path, hosts: HostList, topology: Topology) -> None:
        self._path = path
        self._hosts = hosts
        self._topology = topology
        self._last_stamps: list[_Stamp | None] | None = None  # the stamps at the last check
        self._parsed_stamps: list[_Stamp | None] | None = None  # the stamps at the last reading
        self._problem = ""

    def poll(self) -> UpdatedHosts | None:
        """Returns the new nodes and topology if hosts.txt has changed, and None otherwise.

        A change is read only after the file has stayed the same for two calls, because it may be
        half-written. An invalid change is logged and ignored.
        """
        previous_stamps = self._last_stamps
        self._last_stamps = self._stamps()
        if self._last_stamps != previous_stamps or self._last_stamps == self._parsed_stamps:
            return None
        change = None
        problem = ""
        try:
            change = self._parse()
        except ConfigError as error:
            problem = str(error).removesuffix(".")
        if self._stamps() != self._last_stamps:  # the file changed while it was read
            return None
        self._parsed_stamps = self._last_stamps
        if problem and problem != self._problem:
            _log.warning("%s. This node continues with the %d nodes that it knows.", problem, len(self._hosts))
        self._problem = problem
        if change is not None:
            self._log_changes(change.hosts)
            self._hosts, self._topology = change
        return change

    def _stamps(self) -> list[_Stamp | None]:
        return [_stamp(self._path), _stamp(Path(self._topology.source))]

    def _parse(self) -> UpdatedHosts | None:
        """Returns the nodes and topology of hosts.txt, or None if no node has changed.

        Raises ConfigError if the file is invalid, is no extension of the known list of nodes, or has a number
        of nodes that the topology doesn't support.
        """
        _, hosts = read_hosts(self._path)
        problem = self._hosts.discontinued(hosts, str(self._path))
        if problem is not None:
            raise ConfigError(problem)
        new_nodes = [(host.identity, host.host_port) for host in hosts]
        old_nodes = [(host.identity, host.host_port) for host in self._hosts]
        if new_nodes == old_nodes:
            return None
        if len(hosts) == len(self._hosts):
            return UpdatedHosts(hosts, self._topology)
        return UpdatedHosts(hosts, load_topology(self._topology.source, len(hosts)))

    def _log_changes(self, hosts: HostList) -> None:
        before = len(self._hosts)
        if len(hosts) > before:
            names = list_names([host.name for host in hosts.hosts[before:]])
            _log.info("%s: %d nodes instead of %d; new: %s", self._path, len(hosts), before, names)
        for old, new in zip(self._hosts, hosts, strict=False):
            if old.host_port != new.host_port:
                _log.info(
                    "%s:%d: the address of %s changed from %s to %s",
                    self._path,
                    new.source_line,
                    new.name,
                    old.host_port,
                    new.host_port,
                )


def _stamp(path: Path) -> _Stamp | None:
    """Returns the file's modification time, size and inode, or None if it can't be read.

    It opens the file, because NFS updates these attributes only then.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            status = os.fstat(descriptor)
        finally:
            os.close(descriptor)
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size, status.st_ino
