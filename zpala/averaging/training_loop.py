"""Defines ``zpala.Gossip``, which averages the model of any training loop across machines."""

import gc
import logging
import os
import threading
import weakref
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from pydantic import ValidationError
from torch import Tensor, nn
from torch.optim import Optimizer

from zpala.averaging.connection import GossipConnection
from zpala.averaging.flat_model import FlatModel
from zpala.averaging.optimizer_state_transfer import OptimizerStateCopier
from zpala.averaging.same_seed_check import SameSeedCheck
from zpala.averaging.slurm_hosts import step_hosts
from zpala.averaging.torchrun_hosts import TorchrunVariables, find_peers
from zpala.averaging.transport_threads import ProcessHooks
from zpala.errors import ConfigError, Error, NetworkError
from zpala.gossip.budget import Budget
from zpala.gossip.codec import shortened
from zpala.gossip.hosts import Host, HostList
from zpala.gossip.magnitudes import bounded
from zpala.gossip.messages import Magnitudes, ProcessProgress
from zpala.gossip.parameter_layout import ParameterLayout
from zpala.gossip.protocol_arguments import ClusterSpec, PriorTraining, StopConditions
from zpala.gossip.settings import GossipSettings
from zpala.system.paths import user_path
from zpala.system.process_count import process_count
from zpala.system.threads import ThreadErrorCollector
from zpala.transport.keys import secret_keys
from zpala.transport.peers_option import SLURM, read_hosts
from zpala.transport.rank_claim import PortInUse, RankClaim, claim_rank
from zpala.transport.token import find_token
from zpala.transport.topology_files import load_topology

NO_END = 2**62  # a number of steps that is never reached
FROZEN = "frozen"  # name of the state vector that holds the checksum of the frozen parameters

# Errors name options of ``zpala node``. These are the matching arguments of ``Gossip``.
_ARGUMENTS = {
    "--insecure": "insecure=True",
    "--peers": "peers",
    "--name": "name",
    "--key": "key",
    "--start-timeout": "start_timeout_s",
}
_listeners: set[int] = set()  # file descriptors of the ports of all open ``Gossip`` objects
# The claims that ``rank`` has made and no ``Gossip`` has taken over yet, by ``_peers_key``.
_pending_claims: dict[str, RankClaim] = {}
_claimed_hosts: dict[str, Host] = {}  # the host that this process claimed last, by ``_peers_key``
_torchrun_hosts: dict[TorchrunVariables, HostList] = {}  # A later ``Gossip`` reuses the addresses of the first.
_log = logging.getLogger(__name__)


def _close_listeners() -> None:
    """Closes the ports that a forked child, such as a worker of a DataLoader, has inherited.

    Otherwise the child would keep them in use after this process has ended.
    """
    while _listeners:
        os.close(_listeners.pop())
    while _pending_claims:
        _, claim = _pending_claims.popitem()
        claim.close()


os.register_at_fork(after_in_child=_close_listeners)


class Gossip:
    """Averages ``model`` with the models of the other processes in ``peers`` while they all train.

    Run the same program on every machine. Each process finds its own address in the file ``peers``.
    To run several processes on one machine, list that machine several times. Under torchrun,
    leave out ``peers``.

    The constructor waits for the other processes. All of them start with the same parameters, and a
    process that joins later starts with the parameters of a peer. Random pairs of processes then
    average all trainable parameters and all floating-point buffers, such as the statistics of batch
    norm. No process waits for a slow or dead one.

    ``with zpala.Gossip(...) as gossip:`` calls ``close()``, and so does the end of the program. The
    manual lists the supported models and optimisers.

    Example:
        ```python
        gossip = zpala.Gossip(model, optimizer, peers="hosts.txt")
        for batch in data:
            optimizer.zero_grad()
            loss(model(batch)).backward()
            optimizer.step()
            gossip.step()
        gossip.close()
        ```

    Args:
        model: The model to average. Its parameters become views of one vector, so move it to its
            device first. To average only a part of a model, pass that part. Frozen parameters stay
            local, and must be equal in all processes.
        optimizer: One optimiser or several. A process that joins late copies their state together
            with the model.
        peers: A file with a line ``host:port`` for every process, or ``slurm:``. By default,
            torchrun's variables RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT describe the processes.
        name: The name of this process in ``peers``. Use it to choose between several entries that
            have this machine's address.
        key: The file with the token, or with the secret key if ``peers`` lists public keys. By default,
            the token is in the variable ``ZPALA_TOKEN``, or else in ``~/.config/zpala/token``.
        insecure: Whether to connect to other machines without a token.
        **settings: Any settings of the section ``[gossip]``, such as ``topology="ring"`` or
            ``wait_for=2``. By default, ``max_staleness`` is off.

    Attributes:
        rank: The position of this process in ``peers``, from 0. ``zpala.rank`` returns it before
            there is a model.
        size: The number of processes that ``peers`` listed at the start.
        steps: The number of optimiser steps so far. A process that joins late continues the count
            of the peer whose model it copies.
        peers: The number of other processes that are training now.
        distance: The relative distance between this model and the peer's before the last averaging:
            ``||own - peer|| / max(||own||, ||peer||)``.

    Raises:
        ValueError: A parameter is not finite.
        TypeError: A trainable parameter is not float32, no parameter is trainable, or the trainable
            parameters are on several devices.
        ConfigError: A setting, the file ``peers`` or the topology is invalid.
        NetworkError: The port is in use, no peer was found, or the peers left before their model was copied.
        SecurityError: The token or key is missing, invalid, unsafe or refused.
        Error: The peers have rejected this process, for example because they train another model.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | Iterable[Optimizer] | None = None,
        *,
        peers: str | Path | None = None,
        name: str | None = None,
        key: str | Path | None = None,
        insecure: bool = False,
        **settings: Any,
    ) -> None:
        try:
            gossip_settings = GossipSettings(**{"max_staleness": NO_END, **settings})
        except ValidationError as error:
            first = error.errors()[0]
            setting = ".".join(map(str, first["loc"]))
            known = ", ".join(GossipSettings.model_fields)
            raise ConfigError(f"Gossip(): {setting}: {first['msg']}. The settings are: {known}.") from None
        if not isinstance(model, nn.Module):
            raise TypeError("model must be a torch.nn.Module. Combine several: nn.ModuleList([actor, critic])")
        optimizers = [optimizer] if isinstance(optimizer, Optimizer) else list(optimizer or ())
        if not all(isinstance(candidate, Optimizer) for candidate in optimizers):
            raise TypeError("optimizer must be a torch.optim.Optimizer, or a list of them")
        self._model = FlatModel(model)
        self._optimizers = optimizers
        self._updates = 0
        self._stepping = threading.Lock()
        with _named_as_arguments():
            if peers is None:
                hosts, claim = _claim_under_torchrun(name, key, insecure, gossip_settings.start_timeout_s)
            else:
                hosts, claim = _claim_line(peers, name, key, insecure)
        try:
            topology = load_topology(gossip_settings.topology, len(hosts))
            optimizer_states = OptimizerStateCopier(optimizers, self._model)
            config_fingerprint = {
                "model": shortened(self._model.describe()),
                "hosts": hosts.agreed(len(hosts)),
                "topology graph": topology.digest(),
                "optimizer state": shortened(optimizer_states.names),
                **gossip_settings.config_fingerprint(),
            }
            self._connection = GossipConnection(
                claim,
                ClusterSpec(hosts, topology, gossip_settings, config_fingerprint, shares_schedule=False),
                StopConditions(Budget()),
                PriorTraining(version=optimizer_states.steps),
                TrainingLoopModel(self._model, optimizer_states),
                ProcessHooks(ThreadErrorCollector()),
                hosts_file=None if peers is None or str(peers).startswith(SLURM) else user_path(peers).absolute(),
            )
        except BaseException:
            claim.close()
            raise
        self.rank = claim.rank
        self.size = len(hosts)
        process_count(os.environ).warn_if_more_than(self.size)
        listener = claim.listener.fileno()
        # The finalizer also runs at the end of the program, and when this object is collected.
        self._leave = weakref.finalize(self, _leave, self._connection, claim, listener, os.getpid())
        wait_for = self.size if gossip_settings.wait_for == "all" else gossip_settings.wait_for
        _log.info("waiting for %d processes, at most %g s", wait_for, gossip_settings.start_timeout_s)
        try:
            self._connection.__enter__()
            if not self._connection.join():
                raise NetworkError("the other processes finished training before this one had copied their model")
            _listeners.add(listener)
            trainable = self._model.parameters[self._model.trainable_from :]
            self._seed_check: SameSeedCheck | None = SameSeedCheck(trainable, hosts)
        except BaseException:
            self.close()
            raise
        self.steps = self._connection.version
        self.peers = self._connection.view.live
        self.distance = 0.0

    def step(self) -> None:
        """Averages with the peers. Call it after every optimiser step, from any thread.

        It applies the results of finished exchanges to the model, and offers the new parameters to
        the peers. It doesn't wait for them, unless you set ``max_staleness``: after that many steps
        without new parameters from a peer, it waits at most 1.2 x ``dead_s`` seconds. It waits
        only for peers whose heartbeats have reported ten steps.

        Raises:
            Error: The peers have rejected this process, or have outvoted it three times in a row.
            RuntimeError: ``close()`` was called before, or a parameter was added, removed or
                unfrozen, or has changed its shape, dtype or device.
        """
        if not self._leave.alive:
            raise RuntimeError("Gossip.step() was called after close(). Create a new Gossip object.")
        with self._stepping:
            connection = self._connection
            check = self._seed_check
            self._model.follow()
            self._updates += 1
            connection.updated()
            connection.measured(Magnitudes(learning_rate=_largest_learning_rate(self._optimizers)))
            progress = ProcessProgress(updates=self._updates, env_steps=self._updates)
            hold_back = check is not None and check.count_step(connection.version)
            connection.sync(progress, hold_back=hold_back)
            if check is not None and check.conclude(connection.applied):
                self._seed_check = None
            self.steps = connection.version
            self.peers = connection.view.live
            # Two processes may average twice between two steps. The second distance is then 0, so
            # the largest one is reported.
            distances = [delta.distance for delta in connection.applied]
            self.distance = max(distances, default=self.distance)

    def close(self) -> None:
        """Disconnects from the peers, and frees the port and the memory.

        A second call does nothing.
        """
        if self._leave.alive:
            self._leave()
            del self._connection
            self._seed_check = None
            gc.collect()  # frees the connection's copies of the model, which are in reference cycles

    def __enter__(self) -> Gossip:
        if not self._leave.alive:
            raise RuntimeError("this Gossip object is closed. Create a new one.")
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


def rank(
    peers: str | Path | None = None, *, name: str | None = None, key: str | Path | None = None, insecure: bool = False
) -> int:
    """Returns the position of this process in ``peers``, from 0, before there is a model.

    Use it to give every process its own seed and data. The process reserves its rank, so no other
    process gets the same one, and ``zpala.Gossip`` with the same ``peers`` uses it.

    Example:
        ```python
        torch.manual_seed(zpala.rank("hosts.txt"))
        ```

    Args:
        peers: A file with a line ``host:port`` for every process, or ``slurm:``. By default,
            torchrun's variables RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT describe the processes.
        name: The name of this process in ``peers``. Use it to choose between several entries that
            have this machine's address.
        key: The file with the token, or with the secret key if ``peers`` lists public keys. By default,
            the token is in the variable ``ZPALA_TOKEN``, or else in ``~/.config/zpala/token``.
        insecure: Whether to connect to other machines without a token.

    Returns:
        The rank. Further calls with the same ``peers`` return the same number.

    Raises:
        ConfigError: ``peers`` is invalid.
        NetworkError: The port is in use.
        SecurityError: The token or key is missing, invalid, unsafe or refused.
    """
    if peers is None:
        with _named_as_arguments():
            return TorchrunVariables.read(os.environ).rank
    peers_key = _peers_key(peers)
    if peers_key not in _claimed_hosts:
        with _named_as_arguments():
            _, claim = _claim_line(peers, name, key, insecure)
        _pending_claims[peers_key] = claim
    return _claimed_hosts[peers_key].rank


def _largest_learning_rate(optimizers: Iterable[Optimizer]) -> float:
    """Returns the largest rate that is a number, or 0. Reading a tensor would make the process wait for its GPU."""
    rates = [group.get("lr") for optimizer in optimizers for group in optimizer.param_groups]
    return bounded(max([0.0, *(float(rate) for rate in rates if isinstance(rate, int | float))]))


def _peers_key(peers: str | Path) -> str:
    return str(peers) if str(peers).startswith(SLURM) else str(user_path(peers).absolute())


@contextmanager
def _named_as_arguments() -> Iterator[None]:
    """Replaces the options of the command line in an error's message with the arguments of ``Gossip``."""
    try:
        yield
    except Error as error:
        text = str(error)
        for option, argument in _ARGUMENTS.items():
            text = text.replace(option, argument)
        if _listeners and isinstance(error, PortInUse):
            text += " This process has an open Gossip object: call its close()."
        raise type(error)(text) from None


def _claim_line(
    peers: str | Path, name: str | None, key: str | Path | None, insecure: bool
) -> tuple[HostList, RankClaim]:
    """Reads ``peers``, and claims a rank by listening on its port, unless ``zpala.rank`` has already claimed one."""
    path = user_path(peers)
    peers_key = _peers_key(peers)
    task = None
    if str(path).startswith(SLURM):
        hosts, task = step_hosts(str(path), os.environ)
    else:
        _, hosts = read_hosts(path)
    claim = _pending_claims.pop(peers_key, None)
    if claim is None:
        key_path = None if key is None else user_path(key)
        token = None if hosts.keyed else find_token(key_path)
        keys = secret_keys(key_path) if hosts.keyed else ()
        claimed_before = [_claimed_hosts[peers_key].name] if peers_key in _claimed_hosts else []
        claim = claim_rank(hosts, name=name or task, insecure=insecure, keys=keys, token=token, resumed=claimed_before)
    elif name not in (None, hosts[claim.rank].name, hosts[claim.rank].host_port):
        claim.close()
        raise ConfigError(
            f"name is {name!r}, but zpala.rank() has chosen {hosts[claim.rank].name}. Give rank() the same name."
        )
    _claimed_hosts[peers_key] = hosts[claim.rank]
    return hosts, claim


def _claim_under_torchrun(
    name: str | None, key: str | Path | None, insecure: bool, limit_s: float
) -> tuple[HostList, RankClaim]:
    """Finds the peers through torchrun's store, or listens on the port that this process has published there before."""
    job = TorchrunVariables.read(os.environ)
    if name is not None:
        raise ConfigError(f"name is {name!r}, but without peers, the variable RANK names the process. Leave it out.")
    token = find_token(None if key is None else user_path(key))
    if (hosts := _torchrun_hosts.get(job)) is not None:
        return hosts, claim_rank(hosts, name=hosts[job.rank].name, insecure=insecure, token=token)
    _, hosts, claim = find_peers(job, token, limit_s=limit_s, insecure=insecure)
    _torchrun_hosts[job] = hosts
    return hosts, claim


def _leave(connection: GossipConnection, claim: RankClaim, listener: int, owner_pid: int) -> None:
    """Disconnects from the peers, and closes the port, whose file descriptor is ``listener``."""
    if os.getpid() != owner_pid:  # A forked child has the objects, but not their threads.
        return
    _listeners.discard(listener)
    connection.__exit__()
    claim.close()


class TrainingLoopModel:
    """Adapts the model and optimisers of a user's training loop to ``AveragedModel``, so that gossip can average it.

    The model's buffers and the optimisers' state live outside the flat vector, and are copied when needed.
    """

    def __init__(self, flat: FlatModel, optimizers: OptimizerStateCopier) -> None:
        self.schema = ParameterLayout(flat.entries, flat.numel, flat.trainable_from)
        self.device = flat.parameters.device
        self.extra_bytes_max = 0
        self.state_sizes = {"parameters": flat.numel, **optimizers.sizes}
        if flat.frozen:
            self.state_sizes[FROZEN] = len(flat.frozen_checksum())
        self._flat = flat
        self._optimizers = optimizers
        views = flat.views(flat.parameters)
        self._variances = [view for name, view in views.items() if name.endswith("running_var")]

    def copy_parameters(self, out: Tensor) -> None:
        self._flat.read_buffers()
        out.copy_(self._flat.parameters)

    def add(self, delta: Tensor) -> None:
        self._flat.read_buffers()
        # Batch norm's running variances may fall by at most half, because ``delta`` was computed
        # from older variances, which may have been much larger.
        limits = [0.5 * variance for variance in self._variances]
        self._flat.parameters.add_(delta)
        for variance, limit in zip(self._variances, limits, strict=True):
            torch.maximum(variance, limit, out=variance)
        self._flat.write_buffers()

    def capture(self, state: Mapping[str, Tensor]) -> bytes:
        for vector in state.values():
            vector.zero_()
        self.copy_parameters(state["parameters"])
        self._optimizers.capture(state)
        if FROZEN in state:
            state[FROZEN].copy_(self._flat.frozen_checksum())
        return b""

    def load_peer_state(self, state: Mapping[str, Tensor], extra_state: bytes) -> None:
        self._flat.parameters.copy_(state["parameters"])
        self._flat.write_buffers()
        self._optimizers.load(state)
        if FROZEN in state and not torch.equal(state[FROZEN], self._flat.frozen_checksum()):
            _log.warning(
                "the frozen parameters differ from those of the other processes. They aren't "
                "copied: load the same ones everywhere. To copy and average them, too, as for a "
                "target network, call requires_grad_(True) before Gossip(model)."
            )
