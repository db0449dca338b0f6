"""The Ray actor that relays calls to the helper of one node.

Ray kills an actor without notice when its driver or its raylet ends, and with it the actor's direct children. The
helper is a grandchild in its own session, so it survives. It sees its connection close, and stops the node.
"""

import os
from collections.abc import Mapping
from contextlib import ExitStack

from zpala.cluster.remote.connection import SshConnection
from zpala.gossip.hosts import parse_hosts
from zpala.transport.rank_claim import reserved_ports
from zpala.version import exact_version


class HelperActor:
    """Runs a helper with the environment ``variables``, after the shell command ``setup``."""

    def __init__(self, setup: str | None, variables: Mapping[str, str]) -> None:
        self._variables = variables
        self._helper = SshConnection(parse_hosts("127.0.0.1:1", "")[0], None, setup)
        self._reservations = ExitStack()

    def identify(self) -> tuple[str, str]:
        """Returns the version of zpala on this machine, and Ray's id of the machine."""
        import ray

        return exact_version(), ray.get_runtime_context().get_node_id()

    def open(self) -> int:
        """Starts the helper, and returns a free port that no other actor on this machine will return."""
        os.environ.update(self._variables)
        self._helper.open()
        return self._reservations.enter_context(reserved_ports(1))[0]

    def call(self, method: str, extra_s: float, arguments: Mapping[str, object]) -> object:
        return self._helper.call(object, method, extra_s, **arguments)
