"""Real nodes on a machine that pretends to have many cores."""

import json
import re
from pathlib import Path

import pytest

from tests.end_to_end.processes import SMALL, ZPALA, Process, Processes
from tests.environments import test_preflight
from tests.ports import free_ports
from zpala.errors import ExitCode

pytestmark = pytest.mark.slow
LONG = ("--total-env-steps", "100M")  # This budget doesn't limit the nodes.


def on_cores(processes: Processes, folder: Path, cores: int, *arguments: object) -> Process:
    (folder / "site").mkdir(exist_ok=True)
    (folder / "site/sitecustomize.py").write_text(
        "import os\nos.sched_getaffinity = lambda pid: set(range(int(os.environ['PRETENDED_CORES'])))\n"
    )
    return processes(*arguments, command=ZPALA, PYTHONPATH=str(folder / "site"), PRETENDED_CORES=str(cores))


def test_a_lone_node_names_the_range_of_ports_for_its_machine(processes: Processes, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    (tmp_path / "hosts.txt").write_text(f"127.0.0.1:{port}-{port}\n")
    node = on_cores(processes, tmp_path, 3, "node", "--peers", "hosts.txt", *SMALL, *LONG, "--target-return", 1)
    assert node.end() == ExitCode.FINISHED, node.text
    assert node.text.count(f"write 127.0.0.1:{port}-{port + 2} ") == 1, node.text


def test_a_run_keeps_its_nodes_on_a_larger_machine_and_adapts_its_workers(processes: Processes, tmp_path: Path) -> None:
    simulator = ["--env", f"{test_preflight.__file__}:Computes", "--env-arg", "shared=false", "--env-arg", "length=4"]
    launch = ["launch", *SMALL, *simulator, "--set", "algorithm.num_steps=2", "--total-env-steps", 10**6]

    def train(cores: int, workers: int) -> str:
        launcher = on_cores(processes, tmp_path, cores, *launch)
        launcher.wait_for(r"SPS [1-9]")
        assert processes("stop", "runs/latest").end() == 0
        assert launcher.end() == ExitCode.STOPPED, launcher.text
        assert re.search(rf"plan: 1 node .* with {workers} workers per node, on {cores} cores", launcher.text)
        assert f"workers = {workers}," in (tmp_path / "runs/latest/nodes/n0/log.txt").read_text()
        return launcher.text

    train(cores=2, workers=2)
    output = train(cores=16, workers=4)
    assert "continuing this run" in output
    assert output.count("will be idle") == 1
    assert "-n 4" in output
    assert json.loads((tmp_path / "runs/latest/launch.json").read_text())["nodes"] == 1


def test_the_advice_keeps_a_run_of_several_machines_within_sixteen_nodes(processes: Processes, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    others = "".join(f"machine{number}.invalid:5670\n" for number in range(3))
    (tmp_path / "hosts.txt").write_text(f"localhost:{port}\n{others}")
    options = ("--name", f"localhost:{port}", "--insecure", "--wait-for", 1, "--target-return", 1)
    node = on_cores(processes, tmp_path, 32, "node", "--peers", "hosts.txt", *SMALL, *LONG, *options)
    assert node.end() == ExitCode.FINISHED, node.text
    assert f"write localhost:{port}-{port + 3} " in node.text
