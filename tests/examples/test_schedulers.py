"""A real Ray starts and moves nodes, and the image of the examples has all files of the package."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from tests.benchmarks.slow_environments import CARTPOLE
from tests.end_to_end.processes import ZPALA, Processes, children, column
from tests.ports import free_ports
from tests.waiting import LIMIT_S
from zpala.errors import ExitCode
from zpala.transport.peers_option import read_hosts

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "examples"

pytestmark = pytest.mark.slow


def tree(pid: int) -> list[int]:
    """``pid`` and all processes below it."""
    return [pid, *(found for child in children(pid) for found in tree(child))]


# Ray leaves sockets open
@pytest.mark.filterwarnings("ignore:Exception ignored:pytest.PytestUnraisableExceptionWarning")
def test_ray_starts_a_node_elsewhere_when_its_machine_fails(
    processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"USAGE_STATS_ENABLED": "0", "DEDUP_LOGS": "0", "worker_niceness": "0"}.items():
        monkeypatch.setenv(f"RAY_{name}", value)
    cluster_utils = pytest.importorskip("ray.cluster_utils", reason="needs the dependency group dev")
    memory = {"object_store_memory": 80 * 2**20}
    # The default address would be that of the machine.
    head = {
        "num_cpus": 0,
        "include_dashboard": False,
        "node_ip_address": "127.0.0.5",
        **memory,
    }
    cluster = cluster_utils.Cluster(initialize_head=True, head_node_args=head)
    try:
        machines = [cluster.add_node(num_cpus=2, node_ip_address=f"127.0.0.{number}", **memory) for number in (2, 3, 4)]
        slow = ("--env", CARTPOLE, "--env-arg", "step_s=0.03")  # the run must outlast the move
        arguments = (
            "--nodes",
            3,
            "--run-dir",
            tmp_path / "run",
            "--port",
            free_ports(1)[0],
            "--target-return",
            475,
            *slow,
        )
        driver = processes(
            EXAMPLES / "ray_cluster.py",
            EXAMPLES / "cartpole.toml",
            *arguments,
            command=ZPALA[:1],
            RAY_ADDRESS=cluster.address,
        )
        driver.wait_for("averaged with 2/2 peers")

        lost = tree(machines[1].all_processes["raylet"][0].process.pid)
        (name,) = (host.name for host in read_hosts(tmp_path / "run/hosts.txt")[1] if host.address == "127.0.0.3")
        for pid in lost:
            os.kill(pid, signal.SIGKILL)
        driver.wait_for(f"{name} is dead")
        driver.wait_for(f"{name} has restarted")
        assert driver.end() == ExitCode.FINISHED, driver.text
    finally:
        cluster.shutdown()
    assert driver.text.count("ended (target)") == 3
    assert "connections are encrypted" in driver.text
    assert column(tmp_path / "run/nodes" / name, "gossip/exchanges")[-1] > 0


def test_the_image_gets_all_files_that_the_package_needs(tmp_path: Path) -> None:
    """Installs what examples/Containerfile copies, in a folder without the rest of the repository."""
    for files, target in re.findall(r"^COPY (.+) /src/(\S*)$", (EXAMPLES / "Containerfile").read_text(), re.MULTILINE):
        subprocess.run(["mkdir", "-p", tmp_path / "src"], check=True)
        subprocess.run(["cp", "-r", *files.split(), tmp_path / "src" / target], cwd=ROOT, check=True)
    install = ("-m", "pip", "install", "--no-deps", "--target", "site", "./src")
    subprocess.run([ZPALA[0], *install], cwd=tmp_path, timeout=LIMIT_S, check=True)
    command = (
        "-P",
        "-c",
        "from zpala.transport.topology_files import load_topology; print(load_topology('ring', 4).name)",
    )
    done = subprocess.run(
        [ZPALA[0], *command], cwd=tmp_path, env={**os.environ, "PYTHONPATH": "site"}, capture_output=True, text=True
    )
    assert "ring" in done.stdout, done.stderr
