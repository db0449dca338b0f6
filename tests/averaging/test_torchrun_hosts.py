"""Processes find each other through PyTorch's store, and trust only current entries with the token's signature."""

import secrets
import socket
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address

import pytest
from torch.distributed import HashStore, Store  # type: ignore[attr-defined, unused-ignore]

from tests.end_to_end.processes import Processes
from tests.ports import free_ports
from tests.waiting import LIMIT_S
from zpala.averaging import torchrun_hosts
from zpala.averaging.torchrun_hosts import AddressExchange, StoreEntry, TorchrunVariables, find_peers, hosts_text_of
from zpala.errors import ConfigError, NetworkError, SecurityError
from zpala.transport.token import new_token, parse_token

VARIABLES = {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "10.0.0.1", "MASTER_PORT": "29500"}
Rank = tuple[AddressExchange, StoreEntry]


def entry(rank: int, port: int, address: str = "127.0.0.1", master: str = "127.0.0.1") -> StoreEntry:
    nonce = secrets.token_hex(16)
    return StoreEntry(rank=rank, nonce=nonce, address=ip_address(address), port=port, master=ip_address(master))


def ports_after_polling(store: Store, ranks: Sequence[Rank]) -> list[list[int] | None]:
    """Lets each of ``ranks`` poll until it has a result, five times at most. Returns the ports that each has found."""
    results: list[list[int] | None] = [None] * len(ranks)
    for _ in range(5):
        for index, (exchange, own) in enumerate(ranks):
            if results[index] is None and (entries := exchange.poll(store, own)) is not None:
                results[index] = [other.port for other in entries]
    return results


def test_the_entries_of_an_earlier_attempt_are_not_taken() -> None:
    store = HashStore()
    earlier = [(AddressExchange(2, b"key"), entry(rank, 1000 + rank)) for rank in range(2)]
    assert ports_after_polling(store, earlier) == [[1000, 1001]] * 2
    later = [(AddressExchange(2, b"key"), entry(rank, 2000 + rank)) for rank in range(2)]
    assert ports_after_polling(store, later[:1]) == [None]
    assert later[0][0].missing == [1]
    assert ports_after_polling(store, later) == [[2000, 2001]] * 2


def test_forged_entries_are_not_taken_and_can_be_replaced() -> None:
    store = HashStore()
    first, second = ((AddressExchange(2, b"key"), entry(rank, 1000 + rank)) for rank in range(2))
    stranger = (AddressExchange(2, b"another key"), entry(1, 6666))
    assert ports_after_polling(store, [first, stranger]) == [None, None]
    assert (first[0].forged, stranger[0].forged) == ([1], [0])
    for value in ("no hex digits", "", store.get("zpala/address/0").decode()):
        store.set("zpala/address/1", value)
        assert ports_after_polling(store, [first]) == [None]
        assert first[0].forged == [1]
    assert ports_after_polling(store, [first, second]) == [[1000, 1001]] * 2


@pytest.mark.parametrize("field", ["address", "master"])
def test_without_a_token_no_entry_leads_to_another_machine(field: str) -> None:
    honest = (AddressExchange(2, b"", only_loopback=True), entry(0, 1000))
    stranger = (AddressExchange(2, b""), entry(1, 6666, **{field: "10.6.6.6"}))
    assert ports_after_polling(HashStore(), [honest, stranger]) == [None, None]
    assert honest[0].forged == [1]


def test_the_machine_of_the_store_gets_the_address_that_others_have_used() -> None:
    entries = [entry(0, 1000, master="127.0.1.1"), entry(1, 1001, "fd00::2", master="fd00::1")]
    assert hosts_text_of(entries) == "n0 [fd00::1]:1000\nn1 [fd00::2]:1001\n"


@pytest.mark.parametrize(
    ("name", "value"), [("RANK", "2"), ("WORLD_SIZE", "two"), ("MASTER_ADDR", ""), ("MASTER_PORT", "70000")]
)
def test_an_invalid_variable_is_named(name: str, value: str) -> None:
    with pytest.raises(ConfigError, match=name):
        TorchrunVariables.read(VARIABLES | {name: value})


@pytest.mark.parametrize("more", [{}, {"LOCAL_WORLD_SIZE": "1", "MASTER_ADDR": "localhost"}])
def test_several_machines_need_a_token(more: dict[str, str]) -> None:
    with pytest.raises(SecurityError, match="zpala token"):
        find_peers(TorchrunVariables.read(VARIABLES | more), None, limit_s=LIMIT_S)


@pytest.mark.slow
def test_another_token_is_refused_on_both_sides() -> None:
    (port,) = free_ports(1)
    with ThreadPoolExecutor() as pool:
        jobs = [TorchrunVariables(rank, 2, "127.0.0.1", port) for rank in range(2)]
        attempts = [pool.submit(find_peers, job, parse_token(new_token(), "here"), limit_s=0.0) for job in jobs]
    for other, attempt in zip((1, 0), attempts, strict=True):
        with pytest.raises(SecurityError, match=f"rank {other} .*token"):
            attempt.result()


@pytest.mark.slow
@pytest.mark.parametrize(("rank", "named"), [(0, "MASTER_PORT=.*can't serve"), (1, "MASTER_ADDR.*did not answer")])
def test_a_silent_program_on_the_port_ends_the_wait(rank: int, named: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torchrun_hosts, "LIMIT_MIN_S", 3.0)
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(NetworkError, match=named):
        find_peers(TorchrunVariables(rank, 2, "127.0.0.1", silent.getsockname()[1]), None, limit_s=0.0)


# The store of init_process_group is opened after zpala's, and closed before zpala uses its addresses again.
LOOP = """
import torch, torch.distributed as dist, zpala

torch.manual_seed(zpala.rank())
model = torch.nn.Linear(2, 1)
with zpala.Gossip(model, start_timeout_s=600.0) as gossip:
    dist.init_process_group("gloo")
    weights = [torch.zeros(1, 2) for _ in range(2)]
    dist.all_gather(weights, model.weight.detach())
    assert torch.equal(*weights)
    dist.barrier()
with zpala.Gossip(torch.nn.Linear(2, 1), start_timeout_s=600.0) as gossip:
    dist.barrier()
dist.destroy_process_group()
print(f"rank {gossip.rank} of {gossip.size}")
"""


@pytest.mark.slow
def test_a_training_loop_with_plain_variables_shares_the_store(processes: Processes) -> None:
    variables = VARIABLES | {
        "MASTER_ADDR": "localhost",
        "MASTER_PORT": str(free_ports(1)[0]),
        "GLOO_SOCKET_IFNAME": "lo",
    }
    ranks = [processes("-c", LOOP, command=[sys.executable], cwd=None, **variables | {"RANK": rank}) for rank in "01"]
    for rank, process in enumerate(ranks):
        assert process.end() == 0, process.text
        assert f"rank {rank} of 2" in process.lines
