"""``zpala.Gossip``: averages the model of any PyTorch training loop with the same loop on other machines."""

from __future__ import annotations

import gc
import logging
import os
import threading
import time
import weakref
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import Any, Literal

import torch
from pydantic import ValidationError
from torch import Tensor, nn
from torch.optim import Optimizer

from zpala.averaging.connection import (
    JOIN_MARGIN_S,
    Connection,
    LiveModel,
    ProcessControl,
    Progress,
)
from zpala.averaging.flat_model import FlatModel
from zpala.averaging.optimizer_state import OptimizerStates
from zpala.errors import ConfigError, Error
from zpala.gossip.arguments import Cluster, Goal, History
from zpala.gossip.codec import shortened
from zpala.gossip.hosts import Host, HostList
from zpala.gossip.schema import Schema
from zpala.gossip.settings import GossipSettings
from zpala.network.binding import Claim, claim_line
from zpala.network.discovery import hosts_at_start, is_file, own_name
from zpala.network.keys import secret_keys
from zpala.network.topology_files import load_topology
from zpala.system.paths import user_path
from zpala.system.threads import Supervisor

NO_END = 2**62  # steps; the training loop decides when it ends
FROZEN = "frozen"  # vector of a process's state

COMPARED_STEPS = 3  # after so many, two processes find out whether they compute the same
COMPARE_S = 10.0  # longest time for that
# distance of equal models, relative to that of their steps: a GPU may round differently
SAME = 1e-3

_listeners: set[int] = set()  # file descriptors of the open ``Gossip`` objects
_ARGUMENTS = {  # of ``Gossip``, by the option of ``zpala node`` that errors name
    "--insecure": "insecure=True",
    "--wait-for N": "wait_for=N",
    "--wait-for": "wait_for",
    "--peers": "peers",
    "--name": "name",
    "--key": "key",
}
_held: dict[str, Claim] = {}  # by ``rank``, until ``Gossip`` takes the line over
_lines: dict[str, Host] = {}  # the last one of this process, by ``peers``
_log = logging.getLogger(__name__)


def _close_listeners() -> None:
    """In a new child, such as a worker of a DataLoader: it would keep the port in use when this process has ended."""
    while _listeners:
        os.close(_listeners.pop())
    while _held:
        _held.popitem()[1].close()


os.register_at_fork(after_in_child=_close_listeners)


class Gossip:
    """Averages ``model`` with the models of the other processes in ``peers`` while all of them train.

    ::

        gossip = zpala.Gossip(model, optimizer, peers="hosts.txt")
        for batch in data:
            optimizer.zero_grad()
            loss(model(batch)).backward()
            optimizer.step()
            gossip.step()
        gossip.close()

    Run the same program on every machine. Each process finds its own line in the file; several lines of one machine are several processes.
    The constructor waits for the others. All start with the same parameters, and a process that joins later starts with those of a peer.
    Random pairs of processes average all parameters that train, and all floating-point buffers, such as the statistics of batch norm. No
    process waits for a slow or dead one. ``with zpala.Gossip(...) as gossip:`` calls ``close()``, and so does the end of the program.
    examples/README.md lists which models and optimisers are supported.

    Args:
        model: its parameters become views of one vector, so move the model to its device before. To average only a part of a model,
            pass this part. Frozen parameters stay local, and must be equal in all processes.
        optimizer: one or several; a new process copies their state with the model.
        peers: file with a line ``host:port`` for every process, ``slurm:``, or ``dns:NAME:PORT``, which needs the number of processes as
            ``wait_for``.
        name: the line of this process, if several lines have this machine's address.
        key: secret key file or folder, when the lines have public keys.
        insecure: connect to other machines without keys.
        settings: fields of ``[gossip]`` in examples/settings.md, such as ``topology="ring"`` and ``wait_for=2``. By default,
            ``max_staleness`` is off.

    Attributes:
        rank: number of this process's line in ``peers``, from 0. ``zpala.rank`` gives it before there is a model.
        size: number of lines at the start.
        steps: that the model has made. A process that joins late continues the count of the one whose model it copies.
        peers: number of other processes that are training now.
        distance: ||own - peer|| / max(||own||, ||peer||) before the last averaging.

    Raises:
        ValueError: a parameter is not finite.
        TypeError: a parameter that trains is not float32, none trains, or they lie on several devices.
        ConfigError: a setting, the file ``peers`` or the topology is invalid.
        NetworkError: the port is in use, or no peer was found.
        SecurityError: a key is missing or unsafe, or other machines could connect without keys and ``insecure``.
        Error: the peers have rejected this process, for example because they train another model.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | Iterable[Optimizer] | None = None,
        *,
        peers: str | Path,
        name: str | None = None,
        key: str | Path | None = None,
        insecure: bool = False,
        **settings: Any,
    ) -> None:
        try:
            chosen = GossipSettings(**{"max_staleness": NO_END, **settings})
        except ValidationError as error:
            first = error.errors()[0]
            raise ConfigError(
                f"Gossip(): {'.'.join(map(str, first['loc']))}: {first['msg']}. examples/settings.md lists the settings."
            ) from None
        if not isinstance(model, nn.Module):
            raise TypeError(
                "model must be a torch.nn.Module. Combine several: nn.ModuleList([actor, critic])"
            )
        optimizers = [optimizer] if isinstance(optimizer, Optimizer) else list(optimizer or ())
        if not all(isinstance(each, Optimizer) for each in optimizers):
            raise TypeError("optimizer must be a torch.optim.Optimizer, or a list of them")
        self._model = FlatModel(model)
        self._updates = 0
        self._stepping = threading.Lock()
        hosts, claim = _claim(peers, name, key, insecure, chosen)
        try:
            topology = load_topology(chosen.topology, len(hosts))
            agreement = {
                "model": shortened(self._model.describe()),
                "hosts": hosts.agreed(len(hosts)),
                "topology graph": topology.digest(),
            }
            hosts_file = user_path(peers).absolute() if is_file(Path(peers)) else None
            cluster = Cluster(hosts, topology, chosen, agreement)
            self._connection = TrainingLoopConnection(
                claim, cluster, self._model, optimizers, hosts_file
            )
        except BaseException:
            claim.close()
            raise
        self.rank, self.size = claim.rank, len(hosts)
        # Also at the end of the program, and when nothing refers to this object any more.
        listener = claim.listener.fileno()
        self._leave = weakref.finalize(self, _leave, self._connection, claim, listener, os.getpid())
        wait_for = self.size if chosen.wait_for == "all" else chosen.wait_for
        _log.info("waiting for %d processes, at most %g s", wait_for, chosen.start_timeout_s)
        try:
            self._connection.open(chosen.start_timeout_s + JOIN_MARGIN_S)
            _listeners.add(listener)
        except BaseException:
            self.close()
            raise
        self.steps = self._connection.version
        self.peers = self._connection.view.live
        self.distance = 0.0

    def step(self) -> None:
        """Call after every step of the optimiser: adds the differences from peers and offers the new parameters. Any thread may call it.

        It doesn't wait for peers, unless you set ``max_staleness``: after so many steps without new parameters, it waits for a peer,
        at most 1.2 x ``dead_s`` seconds.

        Raises:
            Error: the peers have rejected this process.
            RuntimeError: called after ``close()``, or a parameter was added, removed, unfrozen, or changed its shape, dtype or device.
        """
        if not self._leave.alive:
            raise RuntimeError(
                "Gossip.step() was called after close(). Create a new Gossip object."
            )
        with self._stepping:
            self._model.follow()
            self._updates += 1
            self._connection.updated()
            self._connection.boundary(Progress(updates=self._updates, env_steps=self._updates))
            self.steps = self._connection.version
            self.peers = self._connection.view.live
            # Two processes may average twice between two steps: the second time they are equal.
            self.distance = max(
                (delta.distance for delta in self._connection.applied), default=self.distance
            )

    def close(self) -> None:
        """Leaves the other processes and frees the port and the memory. Calling it again has no effect."""
        if self._leave.alive:
            self._leave()
            del self._connection
            gc.collect()  # frees its copies of the model, which are in reference cycles

    def __enter__(self) -> Gossip:
        if not self._leave.alive:
            raise RuntimeError("this Gossip object is closed. Create a new one.")
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()


def rank(
    peers: str | Path,
    *,
    name: str | None = None,
    key: str | Path | None = None,
    insecure: bool = False,
    wait_for: int | Literal["all"] = "all",
) -> int:
    """The number of this process's line in ``peers``, from 0, before there is a model: use it for seeds and data.

    ::

        torch.manual_seed(zpala.rank("hosts.txt"))

    The process keeps the line, so no other one gets the same number, and ``zpala.Gossip`` with the same ``peers`` uses it. Arguments and
    errors: as for ``Gossip``.
    """
    place = _place(peers)
    if place not in _lines:
        _, _held[place] = _claim(peers, name, key, insecure, GossipSettings(wait_for=wait_for))
    return _lines[place].rank


def _place(peers: str | Path) -> str:
    return str(user_path(peers).absolute()) if is_file(Path(peers)) else str(peers)


def _claim(
    peers: str | Path,
    name: str | None,
    key: str | Path | None,
    insecure: bool,
    settings: GossipSettings,
) -> tuple[HostList, Claim]:
    """All processes, and this one's claim. If ``rank`` has made a claim, it is reused."""
    path, place = user_path(peers), _place(peers)
    try:
        _, hosts = hosts_at_start(path, settings.wait_for, settings.start_timeout_s)
        claim = _held.pop(place, None)
        if claim is None:
            keys = secret_keys(None if key is None else user_path(key)) if hosts.keyed else ()
            before = [_lines[place].name] if place in _lines else []
            claim = claim_line(
                hosts, name=name or own_name(path), insecure=insecure, keys=keys, resumed=before
            )
        elif name not in (None, hosts[claim.rank].name, hosts[claim.rank].host_port):
            claim.close()
            raise ConfigError(
                f"name is {name!r}, but zpala.rank() has chosen {hosts[claim.rank].name}. Give rank() the same name."
            )
    except Error as error:  # it names options of the command line
        text = str(error)
        for option, argument in _ARGUMENTS.items():
            text = text.replace(option, argument)
        if _listeners and "in use" in text:
            text += " This process has an open Gossip object: call its close()."
        raise type(error)(text) from None
    _lines[place] = hosts[claim.rank]
    return hosts, claim


def _leave(connection: Connection, claim: Claim, listener: int, process: int) -> None:
    if os.getpid() != process:  # a child, which has the objects but not the threads
        return
    _listeners.discard(listener)
    connection.__exit__(None, None, None)
    claim.close()


class TrainingLoopConnection(Connection):
    """Copies the state of ``optimizers`` only when a new process needs it, and compares the first steps with those of a peer."""

    def __init__(
        self,
        claim: Claim,
        cluster: Cluster,
        model: FlatModel,
        optimizers: Sequence[Optimizer],
        hosts_file: Path | None,
    ) -> None:
        self._model = model
        self._optimizers = OptimizerStates(optimizers, model)
        self._variances = [
            view
            for name, view in model.views(model.parameters).items()
            if name.endswith("running_var")
        ]
        self._hosts = cluster.hosts
        self._start: Tensor | None = None  # until the first steps are compared with a peer's
        self._changes = 0
        self._compared = 0  # version that is compared
        self._compared_at = 0.0
        self._moved = 0.0  # relative distance from the start to that version
        sizes = self._optimizers.sizes | (
            {FROZEN: len(model.frozen_checksum())} if model.frozen else {}
        )
        vectors = {name: torch.empty(size, device="meta") for name, size in sizes.items()}
        super().__init__(
            claim,
            replace(
                cluster,
                agreement={
                    **cluster.agreement,
                    "optimizer state": shortened(self._optimizers.names),
                },
            ),
            Goal(budget=NO_END),
            History(version=self._optimizers.steps),
            LiveModel(
                Schema(model.entries, model.numel, model.learnt_from),
                {"parameters": model.parameters, **vectors},
            ),
            ProcessControl(Supervisor()),
            hosts_file=hosts_file,
        )

    def add(self, delta: Tensor) -> None:
        """Variances keep half of their value at least: ``delta`` belongs to an older one, which may have been much larger."""
        self._model.read_buffers()
        limits = [0.5 * variance for variance in self._variances]
        super().add(delta)
        for variance, limit in zip(self._variances, limits, strict=True):
            torch.maximum(variance, limit, out=variance)
        self._model.write_buffers()

    def copy_parameters(self, out: Tensor) -> None:
        self._model.read_buffers()
        super().copy_parameters(out)

    def capture(self, state: Mapping[str, Tensor]) -> None:
        for vector in state.values():
            vector.zero_()
        self.copy_parameters(state["parameters"])
        self._optimizers.capture(state)
        if FROZEN in state:
            state[FROZEN].copy_(self._model.frozen_checksum())

    def adopt(self, state: Mapping[str, Tensor]) -> None:
        self._model.parameters.copy_(state["parameters"])
        self._model.write_buffers()
        self._optimizers.adopt(state)
        if FROZEN in state and not torch.equal(state[FROZEN], self._model.frozen_checksum()):
            _log.warning(
                "the frozen parameters differ from those of the other processes. They aren't copied: load the same ones everywhere. To "
                "copy and average them, too, as for a target network, call requires_grad_(True) before Gossip(model)."
            )

    def open(self, limit_s: float) -> None:
        """Connects to the peers, and waits for the start as ``join`` does."""
        self.__enter__()
        self.join(limit_s)
        self._start = self._learnt().clone()

    def _learnt(self) -> Tensor:
        return self._parameters[self._model.learnt_from :]

    def _publish(self, progress: Progress, *, urgent: bool) -> None:
        if self._start is None or not self._compares(self._start, urgent):
            super()._publish(progress, urgent=urgent)

    def _compares(self, start: Tensor, urgent: bool) -> bool:
        """Warns if a peer computes the same, as with equal seeds. True: offer no newer model yet.

        Both processes offer the model of their third step until they have averaged. If they are equal, so are seeds and data. The first
        step doesn't tell: with Adam its length is the same for all gradients.
        """
        for delta in self.applied[:1]:  # after the first averaging, the models are always equal
            if delta.peer_version == self._compared and delta.distance < SAME * self._moved:
                _log.warning(
                    "%s computes exactly the same as this process, so averaging has no effect. Give each process its own seed and data: "
                    "see zpala.rank().",
                    self._hosts[delta.rank].name,
                )
        waited = self._compared and time.monotonic() > self._compared_at + COMPARE_S
        if urgent or self.applied or waited:
            self._start = None
            return False
        if self._compared:
            return True
        own = self._learnt()
        self._changes += self._changes > 0 or not torch.equal(own, start)
        if self._changes == COMPARED_STEPS:
            self._compared, self._compared_at = self.version, time.monotonic()
            self._moved = float((own - start).norm() / own.norm())
        return 0 < self._changes < COMPARED_STEPS
