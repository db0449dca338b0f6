"""Invalid input gives one paragraph with place, problem and fix, and an exit status; nothing is started or written."""

from __future__ import annotations

import hashlib
import re
import signal
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.end_to_end.processes import Process, Processes
from zpala.errors import ExitCode
from zpala.network.binding import free_ports

HOSTS = "n0 127.0.0.1:PORT0\nn1 127.0.0.1:PORT1\nn2 127.0.0.1:PORT2\n"
NODE = "node --peers hosts.txt --run-dir run"


@dataclass(frozen=True)
class Case:
    """Options after ``NODE``, the files beside hosts.txt, and what the answer has to say.

    PORT0, PORT1 and PORT2 are free ports; a stranger listens on STRANGER.
    """

    options: str
    status: ExitCode
    says: tuple[str, ...]
    files: tuple[tuple[str, str], ...] = ()
    hosts: str = HOSTS


USAGE, NETWORK = ExitCode.USAGE, ExitCode.NETWORK
CASES = {  # one for each stage of a node's start; the tests of each check have its other mistakes
    "malformed line of hosts.txt": Case("", USAGE, ("hosts.txt:3:",), hosts="# two\n127.0.0.1:PORT0\n127.0.0.1\n"),
    "port of a stranger": Case(
        "", NETWORK, ("hosts.txt", "line 2", "STRANGER"), hosts="# one\nn0 127.0.0.1:STRANGER\n"
    ),
    "address that others reach": Case(
        "--listen 0.0.0.0:PORT0 --name n0", ExitCode.SECURITY, ("hosts.txt", "--insecure")
    ),
    "replay beyond the memory": Case(
        "--algorithm dqn --set algorithm.capacity=100_000_000 --set node.max_memory_mb=1500",
        USAGE,
        ("algorithm.capacity", "1.0 GB"),
    ),
    "directory of another node": Case(
        "--name n1",
        USAGE,
        ("run/nodes/n1", "--run-dir"),
        (("run/nodes/n1/metrics.jsonl", "{}\n"), ("run/config.toml", "# of another run\n")),
    ),
}


@dataclass(frozen=True)
class Answer:
    """What one wrong command said and did."""

    case: Case
    status: int
    text: str
    before: dict[str, str]
    after: dict[str, str]


def contents(folder: Path) -> dict[str, str]:
    """Every file below ``folder`` and every folder -> a digest, without what Python compiles."""
    return {
        str(path.relative_to(folder)): hashlib.sha256(path.read_bytes()).hexdigest() if path.is_file() else "folder"
        for path in folder.rglob("*")
        if "__pycache__" not in path.parts
    }


@pytest.fixture(scope="module")
def answers(shared: Processes) -> dict[str, Answer]:
    """All wrong commands at the same time, each in a folder of its own, to their end."""
    with a_stranger() as stranger:
        running: dict[str, tuple[Case, Process, dict[str, str], Path]] = {}
        for name, case in CASES.items():
            folder = shared.folder / name.replace(" ", "-")
            ports = free_ports(3)
            names = {f"PORT{i}": str(port) for i, port in enumerate(ports)} | {"STRANGER": str(stranger)}
            filled = Case(
                fill(case.options, names),
                case.status,
                tuple(fill(part, names) for part in case.says),
                case.files,
                fill(case.hosts, names),
            )
            for file, content in (("hosts.txt", filled.hosts), *filled.files):
                (folder / file).parent.mkdir(parents=True, exist_ok=True)
                (folder / file).write_text(content)
            before = contents(folder)
            running[name] = filled, shared(*f"{NODE} {filled.options}".split(), cwd=folder), before, folder
        return {
            name: Answer(case, process.end(100.0), process.text, before, contents(folder))
            for name, (case, process, before, folder) in running.items()
        }


def fill(text: str, names: dict[str, str]) -> str:
    for name, value in names.items():
        text = text.replace(name, value)
    return text


@contextmanager
def a_stranger() -> Iterator[int]:
    """A program that is no zpala node listens on a port; the port."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        yield listener.getsockname()[1]


@pytest.mark.parametrize("name", CASES)
def test_one_paragraph_an_exit_status_and_nothing_else(answers: dict[str, Answer], name: str) -> None:
    answer = answers[name]
    assert answer.status == answer.case.status, answer.text
    lines = [
        line for line in answer.text.splitlines() if not line.endswith(" s)")
    ]  # A busy machine adds notices of waits.
    assert len(lines) == 1, answer.text
    for part in answer.case.says:
        assert part in answer.text
    assert answer.after == answer.before, "nothing made, nothing changed"


# ---- nodes that meet


def meets(process: Process, status: int, field: str, mine: str, theirs: str) -> None:
    """Ended because a peer has another value; both are told, in words for this node."""
    assert process.end() == status, process.text
    said = process.wait_for("do not agree")
    assert f'"{field}"' in said.string
    assert re.search(f"here it is .*{mine}.*, there .*{theirs}", said.string)
    assert "Traceback" not in process.text


def test_two_networks_meet_at_the_start(processes: Processes) -> None:
    hosts = processes.hosts(2)
    narrow = processes.node(hosts, "--name", "n0")
    wide = processes.node(hosts, "--name", "n1", "--set", "network.hidden_sizes=[32]")
    for process, mine, theirs in ((narrow, "4-16", "4-32"), (wide, "4-32", "4-16")):
        meets(process, USAGE, "network", mine, theirs)
    for name in ("n0", "n1"):
        assert not (processes.folder / "run/nodes" / name / "checkpoints").exists()


@pytest.mark.slow
def test_two_algorithms_meet_at_the_start(processes: Processes) -> None:
    hosts = processes.hosts(2)
    pair = [
        processes.node(hosts, "--name", f"n{index}", "--algorithm", name) for index, name in enumerate(("a2c", "ppo"))
    ]
    for process, mine, theirs in zip(pair, ("a2c", "ppo"), ("ppo", "a2c"), strict=True):
        meets(process, USAGE, "algorithm", mine, theirs)


@pytest.mark.slow
def test_a_node_with_another_seed_is_rejected_and_the_run_continues(processes: Processes) -> None:
    hosts = processes.hosts(2)
    running = processes.node(hosts, "--total-env-steps", "2_000_000", "--name", "n0", "--start-timeout", "0.5")
    running.wait_for("starting run")
    newcomer = processes.node(hosts, "--total-env-steps", "2_000_000", "--name", "n1", "--seed", "7")
    meets(newcomer, USAGE, "seed", "7", "1")
    running.wait_for('n1 .*"seed": here it is 1, there 7')
    running.wait_for("env_steps [1-9]", after=len(running.lines))  # it goes on learning
    running.send(signal.SIGTERM)
    assert running.end() == ExitCode.STOPPED


@pytest.mark.slow
def test_the_line_of_a_running_node_is_not_taken_twice(processes: Processes) -> None:
    hosts = processes.hosts(1)
    running = processes.node(hosts, "--total-env-steps", "2_000_000")
    running.wait_for("starting run")
    again, by_name = (
        processes.node(hosts, "--run-dir", "again"),
        processes.node(hosts, "--run-dir", "again", "--name", "n0"),
    )
    assert (again.end(), by_name.end()) == (NETWORK, NETWORK)
    port = hosts.read_text().rpartition(":")[2].strip()
    for process in (again, by_name):
        process.wait_for(f"all lines .* in use: line 1 .*port {port}")
    assert not (processes.folder / "again").exists()
    assert running.running()
