"""The threads of a ``GossipConnection``: the proxy with its protocol, and the watcher of hosts.txt."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from zpala.errors import Error, SecurityError
from zpala.gossip.hosts import Host
from zpala.gossip.protocol import Protocol
from zpala.gossip.protocol_arguments import ClusterSpec
from zpala.system.threads import BackgroundThread, ThreadErrorCollector
from zpala.transport.hosts_watcher import POLL_INTERVAL_S, HostsWatcher
from zpala.transport.proxy_thread import Proxy
from zpala.transport.rank_claim import RankClaim
from zpala.transport.sockets import DEAD_LINK_S
from zpala.transport.status_client import NoReplyReason, ask


@dataclass(frozen=True, slots=True)
class ProcessHooks:
    """The hooks by which a ``GossipConnection`` notices failures and signals, and can end its process."""

    supervisor: ThreadErrorCollector
    interrupted: Callable[[], bool] = lambda: False  # True ends any wait with ``Interrupted``.
    terminate: Callable[[], None] | None = None  # Without it, ``zpala stop`` is rejected.


class TransportThreads:
    """Runs the gossip ``protocol`` in the proxy thread, and watches ``hosts_file`` for new nodes in another thread."""

    def __init__(
        self, protocol: Protocol, claim: RankClaim, cluster: ClusterSpec, control: ProcessHooks, hosts_file: Path | None
    ) -> None:
        dead_link_s = max(DEAD_LINK_S, 2.0 * cluster.settings.exchange_timeout_s)
        terminate = control.terminate or (lambda: None)
        self.proxy = Proxy(control.supervisor, protocol, cluster.hosts, claim, dead_link_s, terminate)
        self._key = claim.key
        self._refusals: dict[Host, str] = {}  # the advice for each peer that has refused this node's token
        self._hosts_file: HostsWatcher | None = None
        if hosts_file is not None:
            self._hosts_file = HostsWatcher(hosts_file, cluster.hosts, cluster.topology)
        # The watcher has its own thread, because a file system may hang.
        self._watcher = BackgroundThread("hosts file", self._watch_hosts, control.supervisor)

    def start(self) -> None:
        self.proxy.start()
        if self._hosts_file is not None:
            self._watcher.start()

    def stop(self) -> None:
        self._watcher.stopping.set()
        self.proxy.stop()
        # While the watcher runs, it keeps the protocol's buffers in memory.
        with suppress(Error):
            self._watcher.join(1.0)

    def find_refusals(self) -> None:
        """Asks the peers whose handshakes have failed whether they refuse this node's token. It may take seconds.

        The proxy can't tell that: a node with another token hangs up like a port forwarder without a node behind it.
        """
        rejections = self.proxy.rejections
        failing = [rejections.failing_peers.pop(rank) for rank in list(rejections.failing_peers)]
        # A wrong key in hosts.txt can be corrected while the nodes run.
        suspects = [host for host in failing if host.key is None and host not in self._refusals]
        if suspects and not rejections.is_admitted:
            for host, reply in zip(suspects, ask(suspects, self._key), strict=True):
                if reply.problem is NoReplyReason.KEY_MISMATCH:
                    self._refusals[host] = reply.advice

    def raise_if_refused(self) -> None:
        """Raises SecurityError if a peer has refused this node's token, and no peer has accepted it."""
        self.find_refusals()
        if self._refusals and not self.proxy.rejections.is_admitted:
            host, advice = next(iter(self._refusals.items()))
            raise SecurityError(f"no peer has accepted this node, so it would train alone. {host.label}: {advice}.")

    def _watch_hosts(self, worker: BackgroundThread) -> None:
        worker.ready()
        while not worker.stopping.wait(POLL_INTERVAL_S):
            if self._hosts_file is not None and (grown := self._hosts_file.poll()) is not None:
                self.proxy.change_hosts(*grown)
