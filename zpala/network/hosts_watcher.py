"""Reads hosts.txt again when it changes during a run. Invalid changes are reported and ignored."""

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

LOOK_S: Final = 1.0  # between two looks
BYTES_MAX: Final = 32 * 2**20  # more than the longest hosts.txt
NAMES_SHOWN: Final = 8

_Stamp = tuple[int, int, int]  # mtime in nanoseconds, size, inode

_log = logging.getLogger(__name__)


class Growth(NamedTuple):
    """The new list of nodes, and the graph over it."""

    hosts: HostList
    topology: Topology


class HostsFile:
    """The file ``path``, which held ``hosts`` when the node started; ``topology`` is the graph over them."""

    def __init__(self, path: Path, hosts: HostList, topology: Topology) -> None:
        self._path = path
        self._hosts = hosts
        self._topology = topology
        self._seen: list[_Stamp | None] | None = None  # at the last look
        self._read: list[_Stamp | None] | None = None
        self._problem = ""

    def look(self) -> Growth | None:
        """The new list, if the file has changed. It must be unchanged between two calls, so half-written files are not read."""
        seen, self._seen = self._seen, self._stamps()
        if self._seen != seen or self._seen == self._read:
            return None
        growth, problem = None, ""
        try:
            growth = self._parse()
        except OSError as error:
            problem = f"{self._path}: can't read hosts.txt ({error.strerror}); restore it"
        except UnicodeDecodeError:
            problem = f"{self._path}: hosts.txt is not UTF-8 text; restore it"
        except ConfigError as error:
            problem = str(error)
        if self._stamps() != self._seen:  # changed while it was read
            return None
        self._read = self._seen
        if problem and problem != self._problem:
            _log.warning(
                "%s. This node continues with the %d nodes that it knows.",
                problem,
                len(self._hosts),
            )
        self._problem = problem
        if growth is not None:
            self._log_changes(growth.hosts)
            self._hosts, self._topology = growth
        return growth

    def _stamps(self) -> list[_Stamp | None]:
        """Of hosts.txt and of the topology's file, which may change together."""
        return [_stamp(self._path), _stamp(Path(self._topology.source))]

    def _parse(self) -> Growth | None:
        """None if the nodes are the same. Raises OSError, UnicodeDecodeError, ConfigError."""
        with self._path.open("rb") as file:
            content = file.read(BYTES_MAX + 1)
        if len(content) > BYTES_MAX:
            raise ConfigError(
                f"{self._path}: larger than {BYTES_MAX >> 20} MiB, so not a hosts.txt; restore the file"
            )
        hosts = parse_hosts(decode_text(content), str(self._path))
        problem = self._hosts.discontinued(hosts, str(self._path))
        if problem is not None:
            raise ConfigError(problem)
        if [(host.identity, host.host_port) for host in hosts] == [
            (host.identity, host.host_port) for host in self._hosts
        ]:
            return None
        same_size = len(hosts) == len(self._hosts)
        return Growth(
            hosts, self._topology if same_size else load_topology(self._topology.source, len(hosts))
        )

    def _log_changes(self, hosts: HostList) -> None:
        before = len(self._hosts)
        if len(hosts) > before:
            names = [host.name for host in hosts.hosts[before : before + NAMES_SHOWN]]
            more = " and more" * (len(hosts) - before > NAMES_SHOWN)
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
    """None if the file can't be read. Opens the file, because NFS updates its attributes only then."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            status = os.fstat(descriptor)
        finally:
            os.close(descriptor)
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size, status.st_ino
