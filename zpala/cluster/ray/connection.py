"""The connection to a Ray cluster, and to the helper of one node through an actor.

Ray is an optional dependency, so the functions import it.
"""

import importlib.util
import logging
import os
import shlex
import signal
import socket
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from pydantic import TypeAdapter

from zpala.cluster.ray.actor import HelperActor
from zpala.cluster.remote.connection import ANSWER_S, IMPORT_S, LOGIN_S, Unreachable
from zpala.errors import ConfigError, Error, NetworkError
from zpala.system.stdio import printable
from zpala.version import exact_version

_INSTALL = "Install the same commit of zpala in the Python of Ray on all machines."
# Ray places actors on a dead machine until its health checks fail. Only this text tells such an actor from others.
_NEVER_RAN = "The actor never ran"
_connecting = threading.Lock()


class Placement(NamedTuple):
    """Ray's id of an actor's machine, that machine's address, and a free port there."""

    machine: str
    address: str
    port: int


def connect(address: str = "") -> str:
    """Connects this process to a Ray cluster unless it is connected, and returns the cluster's address.

    Without ``address``, the cluster is that of RAY_ADDRESS, or else the one that runs on this machine.
    """
    if importlib.util.find_spec("ray") is None:
        raise ConfigError("a run on Ray needs the package ray. Install it: pip install 'zpala[ray]'.")
    import ray

    address = address or os.environ.get("RAY_ADDRESS") or "auto"
    with _connecting:
        if not ray.is_initialized():
            _initialise(address)
    return address if address.startswith("ray://") else str(ray.get_runtime_context().gcs_address)


def _initialise(address: str) -> None:
    import ray

    if address.startswith(("http://", "https://")):
        raise ConfigError(
            f"RAY_ADDRESS={address} is the address of Ray's job server. "
            "Put 'ray job submit --working-dir . --' before this command, or unset the variable on the head node."
        )
    handler = signal.getsignal(signal.SIGTERM)
    target = address
    if address == "auto":
        with suppress(OSError):  # Ray finds the cluster through this file, which remains after a crash.
            target = Path(os.environ.get("RAY_TMPDIR", "/tmp"), "ray/ray_current_cluster").read_text().strip()  # noqa: S108
    try:
        url = urlsplit(target if "://" in target else f"//{target}")
        if url.port is not None:  # Ray would retry for minutes.
            socket.create_connection((url.hostname, url.port), LOGIN_S).close()
        ray.init(address, log_to_driver=False, logging_level=logging.ERROR)
    except (OSError, ValueError, RuntimeError, ray.exceptions.RayError) as error:
        raise NetworkError(
            f"can't connect to a Ray cluster at {target!r}: {_last_line(error)}. "
            "Give this command on a machine of a running cluster, or through ray job submit. RAY_ADDRESS names another."
        ) from None
    finally:
        if handler is not None and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, handler)  # Ray has replaced it.


def live_machines() -> dict[str, str]:
    """Returns the address of each live machine of the cluster, by Ray's id of the machine."""
    import ray

    return {node["NodeID"]: node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]}


def free_room(cpus: int, gpus: float) -> tuple[int, int]:
    """Returns how many nodes with ``cpus`` and ``gpus`` each fit into the cluster now, and its free memory in bytes."""
    import ray

    def fitting(resources: Mapping[str, float]) -> int:
        by_cpus = int(resources.get("CPU", 0) / cpus)
        if not gpus:
            return by_cpus
        whole, rest = divmod(resources.get("GPU", 0), 1)
        # A share can't span two GPUs, so three of them hold six nodes with 0.4 each, not seven.
        return min(by_cpus, int(whole * int(1 / gpus) + rest / gpus if gpus < 1 else whole // gpus))

    free = ray.available_resources()
    # Ray gives the free resources only as a sum, but a node can't span machines.
    if_idle = sum(fitting(machine["Resources"]) for machine in ray.nodes() if machine["Alive"])
    return min(if_idle, fitting(free)), int(free.get("memory", 0))


class RayConnection:
    """Requests a ``HelperActor`` with Ray's ``options``, and makes calls to its helper as ``SshConnection`` does.

    ``opened`` is called once the helper runs. The actor ends with this process. Any thread may call ``close``.
    """

    def __init__(
        self,
        setup: str | None,
        variables: Mapping[str, str],
        opened: Callable[[Placement], None] = lambda placement: None,
        **options: object,
    ) -> None:
        import ray

        self._opened = opened
        self._new_actor = partial(ray.remote(HelperActor).options(**options).remote, setup, variables)
        self._request_actor()

    def _request_actor(self) -> None:
        self._actor = self._new_actor()
        self._identity = self._actor.identify.remote()

    def is_pending(self) -> bool:
        """Returns whether Ray has yet to start the actor. It requests another one if Ray has chosen a dead machine."""
        import ray

        if not ray.wait([self._identity], timeout=0)[0]:
            return True
        try:
            ray.get(self._identity, timeout=IMPORT_S)
        except ray.exceptions.RayError as error:
            if _NEVER_RAN in str(error):
                self._request_actor()
                return True
        return False  # ``open`` reports any other error.

    def open(self) -> None:
        import ray

        try:
            version, machine = ray.get(self._identity, timeout=IMPORT_S)
        except ray.exceptions.RayError as error:
            if "No module named 'zpala" in str(error):
                raise ConfigError(f"its machine has no zpala, or an older one. {_INSTALL}") from None
            raise Unreachable(f"Ray can't start its actor: {_last_line(error)}.") from None
        if version != exact_version():
            raise ConfigError(f"it has zpala {version}, and this is {exact_version()}. {_INSTALL}")
        port = _result(self._actor.open.remote(), IMPORT_S)
        if (address := live_machines().get(machine)) is None:
            raise Unreachable("its machine has left the cluster.")
        self._opened(Placement(machine, address, port))

    def call[T](self, result: type[T], method: str, extra_s: float = 0.0, **arguments: object) -> T:
        reply = _result(self._actor.call.remote(method, extra_s, arguments), ANSWER_S + extra_s)
        try:
            return TypeAdapter(result).validate_python(reply)
        except ValueError:
            raise Unreachable(f"it has sent an invalid answer to the request {method!r}.") from None

    def close(self) -> None:
        import ray

        ray.kill(self._actor)

    def install_command(self, python: str, requirement: str) -> str:
        return f"{shlex.join([python, '-m', 'pip', 'install', requirement])} on every machine of the cluster"


def _result(reference: object, limit_s: float) -> Any:
    """Returns the result of an actor's method, or raises its ``Error``. ``limit_s`` is the method's own timeout."""
    import ray

    try:
        return ray.get(reference, timeout=limit_s + ANSWER_S)
    except ray.exceptions.RayError as error:
        if isinstance(cause := getattr(error, "cause", None), Error):
            raise cause from None
        raise Unreachable(f"its actor has failed: {_last_line(error)}.") from None


def _last_line(error: Exception) -> str:
    return printable(str(error).strip().rpartition("\n")[2].rstrip("."))
