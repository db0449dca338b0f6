"""Invalid input gives one paragraph with place, problem and fix, and an exit status; nothing is started or written."""

import hashlib
import re
import socket
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.end_to_end.processes import Processes
from tests.ports import free_ports
from zpala.errors import ExitCode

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
        "--listen 0.0.0.0:PORT0 --name n0", ExitCode.NETWORK, ("hosts.txt", "--insecure")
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


def contents(folder: Path) -> dict[str, str]:
    """Every file below ``folder`` and every folder -> a digest, without what Python compiles."""
    return {
        str(path.relative_to(folder)): hashlib.sha256(path.read_bytes()).hexdigest() if path.is_file() else "folder"
        for path in folder.rglob("*")
        if "__pycache__" not in path.parts
    }


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES.values(), ids=CASES.keys())
def test_one_paragraph_an_exit_status_and_nothing_else(processes: Processes, case: Case) -> None:
    folder = processes.folder
    with socket.create_server(("127.0.0.1", 0)) as stranger:
        ports = {f"PORT{index}": port for index, port in enumerate(free_ports(3))}
        ports["STRANGER"] = stranger.getsockname()[1]

        def filled(text: str) -> str:
            return re.sub(r"PORT\d|STRANGER", lambda match: str(ports[match.group()]), text)

        for file, content in (("hosts.txt", filled(case.hosts)), *case.files):
            (folder / file).parent.mkdir(parents=True, exist_ok=True)
            (folder / file).write_text(content)
        before = contents(folder)
        node = processes(*NODE.split(), *filled(case.options).split())
        assert node.end() == case.status, node.text
    assert len(node.results) == 1, node.text
    for part in case.says:
        assert filled(part) in node.text
    assert contents(folder) == before, "nothing made, nothing changed"


@pytest.mark.slow
def test_two_networks_meet_at_the_start(processes: Processes) -> None:
    hosts = processes.hosts(2)
    narrow = processes.node(hosts, "--name", "n0")
    wide = processes.node(hosts, "--name", "n1", "--set", "network.hidden_sizes=[32]")
    for process, mine, theirs in ((narrow, "4-16", "4-32"), (wide, "4-32", "4-16")):
        assert process.end() == USAGE, process.text
        process.wait_for(f'do not agree.*"network".*here it is .*{mine}.*, there .*{theirs}')
        assert "Traceback" not in process.text
    for name in ("n0", "n1"):
        assert not (processes.folder / "run/nodes" / name / "checkpoints").exists()
