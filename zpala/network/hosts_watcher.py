"""Reads hosts.txt again when it changes during a run. Invalid changes are logged and ignored."""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import Final, NamedTuple

from zpala.errors import ConfigError
from zpala.gossip.hosts import HostList, parse_hosts
from zpala.gossip.topology import Topology
from zpala.network.topology_files import load_topology
from zpala.system.paths import decode_text

POLL_INTERVAL_S: Final = 1.0  # interval between two checks of the file
BYTES_MAX: Final = 32 * 2**20  # more than the longest hosts.txt
NAMES_SHOWN: Final = 8

_Stamp = tuple[int, int, int]  # mtime in nanoseconds, size, inode

_log = logging.getLogger(__name__)


class HostsChange(NamedTuple):
    """The nodes of an edited hosts.txt, and the topology that says which of them are neighbours."""

    hosts: HostList
    topology: Topology


class HostsFile:
    """Watches hosts.txt during a run for added nodes and changed addresses.

    Args:
        path: The file to watch.
        hosts: The nodes that the file listed when this node started.
        topology: The graph that says which of these nodes are neighbours.
    """

    def __init__(self, path: Path, hosts: HostList, topology: Topology) -> None:
        self._path = path
        self._hosts = hosts
        self._topology = topology
        self._last_stamps: list[_Stamp | None] | None = None  # the stamps at the last check
        self._parsed_stamps: list[_Stamp | None] | None = None  # the stamps at the last reading
        self._problem = ""

    def poll(self) -> HostsChange | None:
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
        except OSError as error:
            problem = f"{self._path}: can't read hosts.txt ({error.strerror}); restore it"
        except UnicodeDecodeError:
            problem = f"{self._path}: hosts.txt is not UTF-8 text; restore it"
        except ConfigError as error:
            problem = str(error)
        if self._stamps() != self._last_stamps:  # the file changed while it was read
            return None
        self._parsed_stamps = self._last_stamps
        if problem and problem != self._problem:
            _log.warning(
                "%s. This node continues with the %d nodes that it knows.",
                problem,
                len(self._hosts),
            )
        self._problem = problem
        if change is not None:
            self._log_changes(change.hosts)
            self._hosts, self._topology = change
        return change

    def _stamps(self) -> list[_Stamp | None]:
        """Returns the modification time, size and inode of hosts.txt and of the topology file."""
        return [_stamp(self._path), _stamp(Path(self._topology.source))]

    def _parse(self) -> HostsChange | None:
        """Reads hosts.txt, and returns its nodes and topology, or None if no node has changed.

        Raises:
            OSError: The file can't be read.
            UnicodeDecodeError: The file is not text.
            ConfigError: The file is invalid, a known node is missing or has another name or key, or
                the topology doesn't fit the new number of nodes.
        """
        with self._path.open("rb") as file:
            content = file.read(BYTES_MAX + 1)
        if len(content) > BYTES_MAX:
            raise ConfigError(
                f"{self._path}: larger than {BYTES_MAX >> 20} MiB, so not a hosts.txt; "
                "restore the file"
            )
        hosts = parse_hosts(decode_text(content), str(self._path))
        problem = self._hosts.discontinued(hosts, str(self._path))
        if problem is not None:
            raise ConfigError(problem)
        new_nodes = [(host.identity, host.host_port) for host in hosts]
        old_nodes = [(host.identity, host.host_port) for host in self._hosts]
        if new_nodes == old_nodes:
            return None
        if len(hosts) == len(self._hosts):
            return HostsChange(hosts, self._topology)
        return HostsChange(hosts, load_topology(self._topology.source, len(hosts)))

    def _log_changes(self, hosts: HostList) -> None:
        """Logs the nodes that ``hosts`` adds to the current list, and the changed addresses."""
        before = len(self._hosts)
        if len(hosts) > before:
            names = [host.name for host in hosts.hosts[before : before + NAMES_SHOWN]]
            more = " and more" if len(hosts) - before > NAMES_SHOWN else ""
            _log.info(
                "%s: %d nodes instead of %d; new: %s%s",
                self._path,
                len(hosts),
                before,
                ", ".join(names),
                more,
            )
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
