"""Finds the peers by torchrun's convention: the variables RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT.

Every process listens on a free port, and publishes its address in PyTorch's ``TCPStore``. The store is used only at
the start. Anyone can write to it, so each entry has an HMAC with a key from the token.

The store may also outlive an attempt, and torchrun's restart count can differ between machines. So every entry has a
random nonce, and confirms a digest of all entries. An entry that confirms this process's nonce can't be stale.
"""

from __future__ import annotations

import hashlib
import hmac
import logging
import secrets
import socket
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import timedelta
from ipaddress import ip_address
from typing import TYPE_CHECKING

from pydantic import BaseModel, Field, IPvAnyAddress

from zpala.errors import ConfigError, Error, NetworkError, SecurityError, list_names
from zpala.gossip.hosts import LOOPBACK, NODES_MAX, HostList, parse_hosts
from zpala.system.wait_notices import waiting_for
from zpala.transport.rank_claim import RankClaim, listen_anywhere
from zpala.transport.token import ADVICE, Token

if TYPE_CHECKING:
    from torch.distributed import Store  # type: ignore[attr-defined, unused-ignore]

SOURCE = "torchrun's store"
POLL_S = 0.2
LIMIT_MIN_S = 10.0  # A run may start without waiting for its nodes, but not without their addresses.
_CONNECT_S = 3.0
_VARIABLES = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
_SIGNATURE_BYTES = 32

# A store that this process serves lives as long as the process, because other ranks may still read it.
_served_stores: dict[int, Store] = {}
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class TorchrunVariables:
    """This process's place in the job, and the address of the job's store."""

    rank: int
    size: int
    master_address: str
    master_port: int
    local_rank: int | None = None
    local_size: int | None = None
    has_agent_store: bool = False  # whether torchrun serves the store; otherwise rank 0 does

    @classmethod
    def read(cls, environ: Mapping[str, str]) -> TorchrunVariables:
        """Raises ConfigError if a variable is missing or invalid."""
        if missing := [name for name in _VARIABLES if not environ.get(name)]:
            raise ConfigError(
                "name a hosts.txt with --peers, or start this process with torchrun. "
                f"Of torchrun's variables, it lacks {', '.join(missing)}."
            )

        def number(name: str, least: int, most: int) -> int:
            if not (environ[name].isdecimal() and least <= int(environ[name]) <= most):
                raise ConfigError(f"{name}={environ[name]}: set this variable to an integer from {least} to {most}.")
            return int(environ[name])

        size = number("WORLD_SIZE", 1, NODES_MAX)
        return cls(
            rank=number("RANK", 0, size - 1),
            size=size,
            master_address=environ["MASTER_ADDR"].strip("[]"),
            master_port=number("MASTER_PORT", 1, 65_535),
            local_rank=number("LOCAL_RANK", 0, NODES_MAX) if environ.get("LOCAL_RANK") else None,
            local_size=number("LOCAL_WORLD_SIZE", 1, NODES_MAX) if environ.get("LOCAL_WORLD_SIZE") else None,
            has_agent_store=environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True",
        )

    def is_on_one_machine(self, *, may_guess: bool) -> bool:
        """Returns whether all ranks are local. A loopback master only suggests it: rank 0 may be told "localhost"."""
        if self.local_size is not None or self.size == 1:
            return self.size in (1, self.local_size)
        return may_guess and self.master_address in ("localhost", *LOOPBACK)


class StoreEntry(BaseModel, frozen=True):
    """The address that one process publishes in the store."""

    rank: int
    nonce: str
    address: IPvAnyAddress
    port: int = Field(ge=1, le=65_535)
    master: IPvAnyAddress  # the address at which this process has reached the store
    confirmed: str = ""  # the digest of all entries, as this process has last read them


class AddressExchange:
    """Publishes one process's entry in a store, and reads the others, until all have confirmed the same list.

    Entries are signed with ``key``. With ``only_loopback``, those with other addresses count as forged.
    """

    def __init__(self, size: int, key: bytes, *, only_loopback: bool = False) -> None:
        self.has_reached_store = False
        self.missing = list(range(size))  # the ranks without a current entry
        self.forged: list[int] = []  # the ranks whose entry has a wrong signature
        self._size = size
        self._key = key
        self._only_loopback = only_loopback
        self._digest = ""

    def poll(self, store: Store, own: StoreEntry) -> list[StoreEntry] | None:
        """Writes ``own`` and reads the store once. Returns the entries of all ranks if they are final."""
        content = own.model_copy(update={"confirmed": self._digest}).model_dump_json().encode()
        store.set(_key_of(own.rank), (self._sign(content) + content).hex())
        written = list(range(self._size))
        if not store.check([_key_of(rank) for rank in written]):  # Reading a missing key would block.
            written = [rank for rank in written if store.check([_key_of(rank)])]
        values = store.multi_get([_key_of(rank) for rank in written])
        self.has_reached_store = True
        entries = [entry for rank, value in zip(written, values, strict=True) if (entry := self._verify(rank, value))]
        valid = {entry.rank for entry in entries}
        forged = [rank for rank in written if rank not in valid]
        if forged and not self.forged:
            _log.warning("%s; waiting, because that entry may be from an earlier attempt", _describe_forged(forged))
        self.forged = forged
        self.missing = [rank for rank in range(self._size) if rank not in valid]
        if self.missing or entries[own.rank].nonce != own.nonce:
            return None
        self._digest = hashlib.sha256(" ".join(entry.nonce for entry in entries).encode()).hexdigest()
        self.missing = [entry.rank for entry in entries if entry.confirmed != self._digest]
        return None if self.missing else entries

    def _sign(self, content: bytes) -> bytes:
        return hmac.digest(self._key, content, "sha256")

    def _verify(self, rank: int, value: bytes) -> StoreEntry | None:
        with suppress(ValueError):
            signed = bytes.fromhex(value.decode())
            content = signed[_SIGNATURE_BYTES:]
            if hmac.compare_digest(signed[:_SIGNATURE_BYTES], self._sign(content)):
                entry = StoreEntry.model_validate_json(content)
                is_loopback = entry.address.is_loopback and entry.master.is_loopback
                if entry.rank == rank and (is_loopback or not self._only_loopback):
                    return entry
        return None


def hosts_text_of(entries: Sequence[StoreEntry]) -> str:
    """Returns a hosts.txt with a line for each entry.

    A process on the store's machine may know only a loopback address of itself, because /etc/hosts often maps the
    machine's name to one. Its line gets the address at which other machines have reached the store.
    """
    outside = next((entry.master for entry in entries if not entry.master.is_loopback), None)
    lines = []
    for entry in entries:
        address = outside if entry.address.is_loopback and outside is not None else entry.address
        host = f"[{address}]" if address.version == 6 else address
        lines.append(f"n{entry.rank} {host}:{entry.port}\n")
    return "".join(lines)


def find_peers(
    job: TorchrunVariables, token: Token | None, *, limit_s: float, listen: str | None = None, insecure: bool = False
) -> tuple[str, HostList, RankClaim]:
    """Listens on a free port, and waits for the addresses of all ranks. Returns them as a hosts.txt, and the claim.

    ``listen`` and ``insecure`` are the options of ``zpala node``. Raises SecurityError if other machines could connect
    without a token, or if a rank has another one. Raises NetworkError if a rank is missing after ``limit_s`` seconds.
    """
    only_loopback = token is None and not insecure
    if listen is None and job.is_on_one_machine(may_guess=only_loopback):
        listen = LOOPBACK[0]
    with ExitStack() as on_error:
        listener, _ = listen_anywhere(listen)
        on_error.enter_context(listener)
        address, port = listener.getsockname()[:2]
        if only_loopback and not ip_address(address).is_loopback:
            raise SecurityError(
                "this node accepts connections from other machines, but there is no token, so anyone could join the "
                f"run. {ADVICE}. Or, in a network that you trust, use --insecure."
            )
        key = b"" if token is None else token.derive("torchrun store")
        exchange = AddressExchange(job.size, key, only_loopback=only_loopback)
        with waiting_for(f"the addresses of all {job.size} ranks"):
            entries = _exchange_within(max(limit_s, LIMIT_MIN_S), job, exchange, address, port)
        text = hosts_text_of(entries)
        hosts = parse_hosts(text, SOURCE)
        on_error.pop_all()
    return text, hosts, RankClaim(job.rank, listener, token)


def _exchange_within(
    limit_s: float, job: TorchrunVariables, exchange: AddressExchange, address: str, port: int
) -> list[StoreEntry]:
    """Runs the exchange in a thread, because PyTorch's client ignores signals, and may exceed its own timeout."""
    outcome: Future[list[StoreEntry]] = Future()
    ended = threading.Event()

    def run() -> None:
        try:
            outcome.set_result(_exchange_until(ended, job, exchange, address, port))
        except Exception as error:
            outcome.set_exception(error)

    thread = threading.Thread(target=run, name="torchrun store", daemon=True)
    thread.start()
    try:
        return outcome.result(limit_s)
    except TimeoutError:
        raise _timeout_error(job, exchange, limit_s) from None
    finally:
        ended.set()
        thread.join(_CONNECT_S)


def _exchange_until(
    ended: threading.Event, job: TorchrunVariables, exchange: AddressExchange, address: str, port: int
) -> list[StoreEntry]:
    """Polls the store, and reconnects after errors. Raises TimeoutError once ``ended`` is set."""
    if job.rank == 0 and not job.has_agent_store:
        _serve_store(job.master_port)
    nonce = secrets.token_hex(16)
    while not ended.is_set():
        with suppress(OSError, RuntimeError):  # The store may not have started yet, or be replaced.
            # This connection shows the route to the store, and fails without PyTorch's pages of warnings.
            with socket.create_connection((job.master_address, job.master_port), _CONNECT_S) as connection:
                routed = connection.getsockname()[0]
                master = connection.getpeername()[0]
            store = _open_store(master, job.master_port, serves=False)
            listening = ip_address(address)
            own = StoreEntry(
                rank=job.rank,
                nonce=nonce,
                address=ip_address(routed) if listening.is_unspecified else listening,
                port=port,
                master=listening if listening.is_loopback else ip_address(master),
            )
            while not ended.is_set():
                if (entries := exchange.poll(store, own)) is not None:
                    return entries
                time.sleep(POLL_S)
        ended.wait(POLL_S)
    raise TimeoutError


def _serve_store(port: int) -> None:
    try:
        _served_stores[port] = _open_store(LOOPBACK[0], port, serves=True)
    except RuntimeError as error:
        reason = str(error).partition("\n")[0]
        raise NetworkError(f"MASTER_PORT={port}: rank 0 can't serve the store ({reason}). Choose another.") from None


def _open_store(address: str, port: int, *, serves: bool) -> Store:
    # Some builds of PyTorch lack this class.
    from torch.distributed import TCPStore  # type: ignore[attr-defined, unused-ignore]

    # With ``multi_tenant``, init_process_group can share the server. Without a world size, this store doesn't count as
    # one of the processes for which that function waits.
    timeout = timedelta(seconds=LIMIT_MIN_S)
    return TCPStore(address, port, is_master=serves, timeout=timeout, wait_for_workers=False, multi_tenant=True)


def _timeout_error(job: TorchrunVariables, exchange: AddressExchange, limit_s: float) -> Error:
    if exchange.forged:
        return SecurityError(f"{_describe_forged(exchange.forged)}. Give every machine the same token.")
    store = f"the store at {job.master_address}:{job.master_port} (MASTER_ADDR, MASTER_PORT)"
    if not exchange.has_reached_store:
        return NetworkError(
            f"{store} did not answer within {limit_s:g} s. Check that rank 0 runs, and that this machine can connect "
            "to it. If the ranks start slowly, increase --start-timeout."
        )
    return NetworkError(
        f"rank {list_names(exchange.missing)} of {job.size} did not publish an address in {store} within {limit_s:g} "
        "s. Start and restart all ranks together, and read their output. If they start slowly, increase "
        "--start-timeout."
    )


def _describe_forged(ranks: Sequence[int]) -> str:
    return f"rank {list_names(ranks)} has published its address with another token than this node's, or with none"


def _key_of(rank: int) -> str:
    return f"zpala/address/{rank}"
