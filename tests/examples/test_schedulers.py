"""The schedulers of the manual start, move and stop real nodes. Ray is real; network namespaces replace pods."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path

import pytest
import yaml

from tests.benchmarks.slow_environments import CARTPOLE
from tests.end_to_end.processes import SMALL, ZPALA, Process, Processes, children, column
from tests.faults import namespaces
from tests.faults.namespaces import Host, run
from tests.ports import free_ports
from tests.waiting import LIMIT_S
from zpala.errors import ExitCode
from zpala.transport.keys import secret_keys
from zpala.transport.peers_option import read_hosts

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "examples"
OBSTACLE = namespaces.obstacle()
PATH = f"{Path(ZPALA[0]).parent}:{os.environ['PATH']}"
# These nodes hardly need the CPU. Their steps vary: with equal steps, updates keep their order forever, and a node has
# taken two differences from other peers before a certain peer offers its model. That pair would never average directly.
SLOW = ("--env", CARTPOLE, "--env-arg", "step_s=0.05", "--env-arg", "pareto=3")

pytestmark = pytest.mark.slow


class Pods:
    """The pods of examples/kubernetes.yaml: each has a network, a host name and a volume.

    A pod that starts again has another address. One /etc/hosts for all stands in for the cluster's name server.
    """

    def __init__(self, processes: Processes) -> None:
        self.running: list[Process] = []
        self.started: list[Process] = []
        self._processes = processes
        self._folder = processes.folder
        documents = list(yaml.safe_load_all((EXAMPLES / "kubernetes.yaml").read_text()))
        (self._set,) = (document["spec"] for document in documents if document["kind"] == "StatefulSet")
        (self._container,) = self._set["template"]["spec"]["containers"]
        self._ports = {port["name"]: port["containerPort"] for port in self._container["ports"]}
        self._names = self._folder / "names"
        self._addresses: dict[str, str] = {}
        self._switch = Host(f"zpala{os.getpid()}s", "10.97.32.1")
        self._namespaces = [self._switch.name]
        run("ip", "netns", "add", self._switch.name)
        run("ip", "-n", self._switch.name, "link", "add", "pods", "type", "bridge")
        run("ip", "-n", self._switch.name, "addr", "add", f"{self._switch.address}/24", "dev", "pods")
        run("ip", "-n", self._switch.name, "link", "set", "pods", "up")

    def start(self, ordinal: int) -> Process:
        """Starts the container's command, with a small network and environment."""
        number = len(self._namespaces)
        name, address, host = f"{self._switch.name}{number}", f"10.97.32.{number + 1}", f"zpala-{ordinal}"
        self._namespaces.append(name)
        run("ip", "netns", "add", name)
        peer = ("peer", "name", f"pod{number}", "netns", self._switch.name)
        run("ip", "link", "add", "eth0", "netns", name, "type", "veth", *peer)
        run("ip", "-n", self._switch.name, "link", "set", f"pod{number}", "master", "pods", "up")
        for words in (f"addr add {address}/24 dev eth0", "link set lo up", "link set eth0 up"):
            run("ip", "-n", name, *words.split())
        self._resolve(host, address)
        inside = 'hostname "$0"; mount --bind "$1" /etc/hosts; shift; exec "$@"'
        command = ("ip", "netns", "exec", name, "unshare", "--uts", "sh", "-ec", inside, host, str(self._names), *ZPALA)
        variables: dict[str, str] = {
            entry["name"]: self._path(entry.get("value", "1"), host) for entry in self._container["env"]
        }
        arguments = [
            self._path(argument, host).replace("$(CPUS)", variables["CPUS"]) for argument in self._container["args"]
        ]
        process = self._processes(
            *arguments, *SMALL, *SLOW, "--total-env-steps", 10**9, cwd=None, command=command, **variables
        )
        self.running.insert(ordinal, process)
        self.started.append(process)
        return process

    def scale(self, replicas: int) -> list[int]:
        """Starts or stops pods as "kubectl scale" does; returns the exit statuses of those that it stopped."""
        while len(self.running) < replicas:
            self.start(len(self.running))
        ended, self.running = self.running[replicas:], self.running[:replicas]
        for process in ended:
            process.send(signal.SIGTERM)
        for ordinal in range(replicas, replicas + len(ended)):
            self._resolve(f"zpala-{ordinal}", None)
        return [process.end(self._set["template"]["spec"]["terminationGracePeriodSeconds"]) for process in ended]

    def averaged(self) -> None:
        """Waits until every pod is healthy and averages with all others."""
        others = len(self.running) - 1
        read = [len(process.lines) for process in self.running]
        for process, lines in zip(self.running, read, strict=True):
            process.wait_for(f"averaged with {others}/{others} peers", after=lines)
        for address in self._addresses.values():
            assert self._probe(address, **self._container["livenessProbe"]["httpGet"]) == HTTPStatus.OK

    def close(self) -> None:
        namespaces._delete(self._namespaces)

    def _resolve(self, host: str, address: str | None) -> None:
        self._addresses.pop(host, None)
        if address is not None:
            self._addresses[host] = address
        text = "".join(f"{address} {host}.{self._set['serviceName']}\n" for host, address in self._addresses.items())
        self._names.write_text(f"127.0.0.1 localhost\n{text}")

    def _probe(self, address: str, port: str, path: str) -> int:
        """The HTTP status that Kubernetes would get."""
        connection = HTTPConnection(address, self._ports[port], timeout=LIMIT_S)
        self._switch.inside(connection.connect)
        with closing(connection):
            connection.request("GET", path)
            return connection.getresponse().status

    def _path(self, text: str, host: str) -> str:
        """``text`` with the folders that the manifest mounts."""
        return text.replace("/etc/zpala", str(self._folder / "keys")).replace(
            "/runs", str(self._folder / "volumes" / host)
        )


@pytest.mark.skipif(OBSTACLE is not None, reason=str(OBSTACLE))
def test_a_kubernetes_set_grows_and_shrinks_while_it_trains(processes: Processes, tmp_path: Path) -> None:
    section = (EXAMPLES / "docs" / "guides" / "start-nodes.md").read_text().partition("## Kubernetes")[2]
    commands = section.split("```")[1].partition("kubectl")[0]
    subprocess.run(["sh", "-ec", commands], cwd=tmp_path, env={**os.environ, "PATH": PATH}, timeout=LIMIT_S, check=True)
    pods = Pods(processes)
    try:
        pods.scale(3)
        pods.averaged()
        pods.scale(5)
        pods.averaged()

        failed = pods.running.pop(1)  # its machine fails
        failed.send(signal.SIGKILL)
        failed.end()
        again = pods.start(1)
        again.wait_for("joining run [0-9a-f]{16}")
        again.wait_for("averaged with 4/4 peers")

        environments = [
            Path(f"/proc/{process.pid}/{file}").read_bytes()
            for process in pods.running
            for file in ("environ", "cmdline")
        ]
        assert pods.scale(2) == [ExitCode.STOPPED] * 3
        pods.averaged()

        assert pods.scale(0) == [ExitCode.STOPPED] * 2  # such as an upgrade of the cluster
        pods.scale(3)
        for process in pods.running:
            process.wait_for("resuming from ")
        pods.averaged()
        assert pods.scale(0) == [ExitCode.STOPPED] * 3
    finally:
        pods.close()
    written = [path.read_bytes() for path in (tmp_path / "volumes").rglob("*") if path.is_file()]
    said = [process.text.encode() for process in pods.started]
    for key in secret_keys(tmp_path / "keys"):
        assert not any(
            key.secret in text or key.secret.hex().encode() in text for text in (*environments, *written, *said)
        )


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
