"""One of two nodes hangs or is paused: the other continues to learn, and afterwards they average again.

The length of its wait depends on the machine's load, so ``tests/gossip/test_staleness.py`` checks that in virtual time.
"""

import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.end_to_end.processes import Process, Processes, column
from tests.waiting import LIMIT_S

pytestmark = pytest.mark.slow

HANGING = Path(__file__).parent / "hanging_learner.py"
MAX_STALENESS = 64
LONG = ("--total-env-steps", "100_000_000", "--set", f"gossip.max_staleness={MAX_STALENESS}")
MORE = 5  # exchanges after the pause
ROWS = 6  # of a node that goes on alone

Row = dict[str, float]


class Two:
    """n0, and n1 which pauses; they average when this is made and after every pause."""

    def __init__(self, processes: Processes) -> None:
        hosts = processes.hosts(2)
        self._kind = processes.folder / "kind.txt"
        self.stays = processes.node(hosts, *LONG, "--name", "n0")
        hanging = (sys.executable, str(HANGING), str(self._kind))
        self.pauses = processes.node(hosts, *LONG, "--name", "n1", command=hanging)
        self.directories = [processes.folder / f"run/nodes/n{line}" for line in range(2)]
        for node in (self.stays, self.pauses):
            node.wait_for("averaged with 1/1 peers")

    def pause(self, kind: str) -> None:
        self._kind.write_text(kind)
        said = len(self.pauses.lines)
        self.pauses.send(signal.SIGUSR2)
        self.pauses.wait_for(f"fault: hangs, {kind}", after=said)

    def go_on(self, kind: str) -> None:
        said = len(self.pauses.lines)
        self.pauses.send(signal.SIGCONT if kind == "stop" else signal.SIGUSR2)
        self.pauses.wait_for("fault: goes on", after=said)

    def rows(self, line: int = 0) -> list[Row]:
        """Of a node so far."""
        keys = ("gossip/live", "gossip/exchanges", "gossip/staleness_timeouts", "gossip/unconfirmed", "updates")
        columns = {key.removeprefix("gossip/"): column(self.directories[line], key) for key in keys}
        count = min(map(len, columns.values()))  # rows are added meanwhile
        return [{key: values[i] for key, values in columns.items()} for i in range(count)]

    def wait_for_rows(self, since: int, condition: Callable[[list[Row]], object], line: int = 0) -> list[Row]:
        """The rows from number ``since`` on, once they have ``condition``; read at every line that the node says."""
        node = (self.stays, self.pauses)[line]
        deadline = time.monotonic() + LIMIT_S
        while not condition(rows := self.rows(line)[since:]):
            assert time.monotonic() < deadline, f"{rows[-ROWS:]}\n{node.text}"
            node.wait_for("env_steps", after=len(node.lines))
        return rows

    def average(self) -> None:
        """Both exchange ``MORE`` times from now on."""
        for line in range(2):
            goal = self.rows(line)[-1]["exchanges"] + MORE
            self.wait_for_rows(-1, lambda rows, goal=goal: rows[0]["exchanges"] >= goal, line)  # type: ignore[misc]

    def unconfirmed(self) -> float:
        return sum(self.rows(line)[-1]["unconfirmed"] for line in range(2))

    def dead_said(self) -> list[int]:
        """So often each of the two has called the other dead."""
        for node in (self.stays, self.pauses):
            node.read_on()
        return [sum(" is dead: nothing heard" in line for line in node.lines) for node in (self.stays, self.pauses)]


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Two]:
    with closing(Processes(tmp_path_factory.mktemp("pauses"))) as processes:
        yield Two(processes)


def learns_alone(rows: list[Row]) -> bool:
    """Whether the node has gone far beyond its staleness limit since its last exchange.

    A wait that times out allows one update, which doesn't count.
    """
    alone = [row for row in rows if row["exchanges"] == rows[-1]["exchanges"]]
    updates = [row["updates"] - row["staleness_timeouts"] for row in alone]
    return len(updates) >= ROWS and updates[-1] - updates[0] > 2 * MAX_STALENESS


def silent_said(node: Process, since: int) -> bool:
    return any(" is silent" in line for line in node.lines[since:])


def test_peers_do_not_wait_for_a_hanging_learner_and_its_proxy_continues(two: Two) -> None:
    """Its proxy sends heartbeats, and averages until its buffers are full. Then the peer continues alone."""
    dead, before = two.dead_said(), two.rows()
    two.pause("free")
    during = two.wait_for_rows(len(before), learns_alone)
    two.go_on("free")
    two.average()
    assert {row["live"] for row in during} == {1.0}
    assert two.dead_said() == dead
    assert during[-1]["exchanges"] > before[-1]["exchanges"], "its proxy exchanges nothing"


def test_a_paused_node_is_dead_to_the_other_and_resets_its_own_timeouts(two: Two) -> None:
    (dead, blamed), unconfirmed, before = two.dead_said(), two.unconfirmed(), two.rows()
    heard, said = len(two.stays.lines), len(two.pauses.lines)
    two.pause("stop")
    two.stays.wait_for("n1 is dead", after=heard)
    during = two.wait_for_rows(len(before), lambda rows: learns_alone([row for row in rows if row["live"] == 0]))
    two.go_on("stop")
    two.stays.wait_for("n1 connected", after=heard)
    two.average()
    left = [row for row in during if row["live"] == 0]
    assert left[-1]["exchanges"] == left[0]["exchanges"]
    assert left[-1]["staleness_timeouts"] == left[0]["staleness_timeouts"], "a dead peer was waited for"
    assert two.dead_said() == [dead + 1, blamed]
    assert not silent_said(two.pauses, said), "its own pause is nobody's fault"
    assert "has restarted" not in two.stays.text
    assert two.unconfirmed() - unconfirmed <= 1
