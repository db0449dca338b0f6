"""Two hosts with different addresses, made of network namespaces, average over real interfaces."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.processes import PACED, ZPALA, Processes, spread
from tests.faults import namespaces
from tests.faults.namespaces import ADDRESSES
from zpala.runs.checkpoints import load_checkpoint

pytestmark = pytest.mark.slow

PORT = 5670
BUDGET = 15_000
OBSTACLE = namespaces.obstacle()


@pytest.fixture
def hosts() -> Iterator[list[tuple[str, ...]]]:
    """The commands that run ``zpala`` on either of two hosts joined by a cable."""
    with namespaces.two_hosts() as cable:
        yield [(*host.command, *ZPALA) for host in cable.hosts]


@pytest.mark.skipif(OBSTACLE is not None, reason=str(OBSTACLE))
def test_the_same_command_on_two_hosts(hosts: list[tuple[str, ...]], processes: Processes, tmp_path: Path) -> None:
    peers = tmp_path / "hosts.txt"
    peers.write_text("".join(f"{address}:{PORT}\n" for address in ADDRESSES))
    options = (*PACED, "--total-env-steps", BUDGET, "--set", "gossip.max_staleness=64")

    pair = [processes.node(peers, *options, "--insecure", command=command) for command in hosts]
    for index, process in enumerate(pair):
        process.wait_for(f"{ADDRESSES[index]}:{PORT}: line {index + 1} of ")
        process.wait_for("averaged with 1/1 peers")
    assert [process.end() for process in pair] == [0, 0], pair[0].text + pair[1].text

    directories = sorted((tmp_path / "run/nodes").iterdir())
    assert len(directories) == 2
    assert spread(directories) <= 0.01
    assert min(load_checkpoint(directory).state["env_steps"] for directory in directories) > 0
