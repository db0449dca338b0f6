"""``zpala launch --ray`` on a real Ray cluster, whose machines have their own networks and disks."""

import importlib.util
import itertools
import json
import os
import secrets
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import psutil
import pytest

from tests.end_to_end.processes import SMALL, ZPALA, Process, Processes
from tests.faults import namespaces
from tests.faults.namespaces import run
from tests.waiting import LIMIT_S, wait_until
from zpala.errors import ExitCode
from zpala.runs.checkpoints import newest_state
from zpala.runs.process_status import read_process_facts
from zpala.transport.keys import read_key

OBSTACLE = namespaces.obstacle("unshare")
RAY = (sys.executable, "-m", "ray.scripts.scripts")
HOME = "/mnt"  # Each machine has another disk there.
HEAD = "10.97.33.1"
VARIABLES = {
    "HOME": HOME,
    "XDG_STATE_HOME": f"{HOME}/state",
    "RAY_TMPDIR": HOME,
    "RAY_AUTH_TOKEN": secrets.token_hex(),
    "RAY_USAGE_STATS_ENABLED": "0",
    "REPORTER_UPDATE_INTERVAL_MS": f"{LIMIT_S * 1000:.0f}",  # Statistics of the machine only cost time.
    "RAY_worker_niceness": "0",
    "RAY_memory_monitor_refresh_ms": "0",  # Other tests may fill the memory.
    "RAY_health_check_timeout_ms": f"{LIMIT_S * 1000:.0f}",
    "RAY_agent_register_timeout_ms": f"{LIMIT_S * 1000:.0f}",
    "RAY_raylet_start_wait_time_s": f"{LIMIT_S:.0f}",
    "RAY_worker_register_timeout_seconds": f"{LIMIT_S:.0f}",
    "RAY_DASHBOARD_STARTUP_TIMEOUT_S": f"{LIMIT_S:.0f}",
    "RAY_DASHBOARD_SUBPROCESS_MODULE_WAIT_READY_TIMEOUT": f"{LIMIT_S:.0f}",
}
FILES = {
    "pace.py": "import time\n\n\ndef pause():\n    time.sleep(0.01)\n",
    "env.py": """\
import gymnasium
import pace


class Paced(gymnasium.Wrapper):
    def step(self, action):
        pace.pause()
        return self.env.step(action)


def make():
    return Paced(gymnasium.make("CartPole-v1"))
""",
}
LAUNCH = ("launch", "--ray", *SMALL, "--env", "env.py:make", "--workers", 0, "--total-env-steps", 10**9)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(OBSTACLE is not None, reason=str(OBSTACLE)),
    pytest.mark.skipif(not importlib.util.find_spec("aiohttp_cors"), reason="needs ray[default] of the group dev"),
]


class Machine:
    """A machine of the cluster, which is the head if ``head`` is None. No route leads out of the cluster."""

    _numbers = itertools.count(2)
    _namespaces = itertools.count()

    def __init__(self, disk: Path, head: Machine | None, *options: object) -> None:
        number = 1 if head is None else next(self._numbers)
        self.disk = disk
        self.address = f"10.97.33.{number}"
        self.name = f"zpala{os.getpid()}r{next(self._namespaces)}"
        self._processes = Processes(disk)
        (disk / "work").mkdir(parents=True)
        run("ip", "netns", "add", self.name)
        if head is None:
            run("ip", "-n", self.name, "link", "add", "eth0", "type", "bridge")
            options += ("--head", "--dashboard-host", "127.0.0.1")
        else:
            peer = ("peer", "name", f"port{number}", "netns", head.name)
            run("ip", "link", "add", "eth0", "netns", self.name, "type", "veth", *peer)
            run("ip", "-n", head.name, "link", "set", f"port{number}", "master", "eth0", "up")
            options += ("--address", f"{HEAD}:6379")
        for words in (f"addr add {self.address}/24 dev eth0", "link set lo up", "link set eth0 up"):
            run("ip", "-n", self.name, *words.split())
        options += ("--node-ip-address", self.address, "--object-store-memory", 80 * 2**20, "--disable-usage-stats")
        options += ("--include-log-monitor", "false")
        # All processes of a worker are in a namespace, and end with its first one.
        own_processes = () if head is None else ("unshare", "--pid", "--mount-proc", "--fork", "--kill-child")
        script = 'unset CUDA_VISIBLE_DEVICES; "$@" || exit; echo "ray start has ended"; sleep infinity & wait'
        self._command = (*own_processes, "sh", "-c", script, "sh", *RAY, "start", *options)
        self._ray = self.start(*self._command)

    def wait_for_ray(self) -> None:
        wait_until(self._poll_start)

    def _poll_start(self) -> bool:
        """Returns whether Ray runs. It starts Ray again if the raylet's fixed timeout of 15 s for its agent expired."""
        if any("Timed out waiting" in log.read_text() for log in self.disk.glob("ray/session_2*/logs/raylet.err")):
            self._ray.close()
            shutil.rmtree(self.disk / "ray", ignore_errors=True)
            self._ray = self.start(*self._command)
        self._ray.read_on()
        assert self._ray.running(), self._ray.text
        return "ray start has ended" in self._ray.text

    def start(self, *command: object) -> Process:
        """Starts ``command`` in the folder ``work`` of this machine's disk."""
        script = f'mount --bind "$0" {HOME}; cd {HOME}/work; exec "$@"'
        inside = ("ip", "netns", "exec", self.name, "sh", "-ec", script, str(self.disk))
        return self._processes(*command, cwd=None, command=inside, **VARIABLES)

    def output(self, *command: object) -> str:
        process = self.start(*command)
        assert process.end() == 0, process.text
        return process.text

    def raylet(self) -> psutil.Process:
        descendants = psutil.Process(self._ray.pid).children(recursive=True)
        return next(process for process in descendants if process.name() == "raylet")

    def nodes(self) -> list[Path]:
        """Returns the directories that nodes have on this machine."""
        return sorted(self.disk.glob("zpala-runs/*/*/run/nodes/*"))

    def close(self) -> None:
        self._processes.close()
        namespaces._delete([self.name])


@pytest.fixture(scope="module")
def head(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    """The head has no CPUs for nodes, and only its disk has the user's code."""
    with closing(Machine(tmp_path_factory.mktemp("head"), None, "--num-cpus", 0)) as machine:
        for name, text in FILES.items():
            (machine.disk / "work" / name).write_text(text)
        machine.wait_for_ray()
        yield machine


class Workers(ExitStack):
    """Adds machines to the cluster for the time of one test."""

    def __init__(self, head: Machine, folder: Path) -> None:
        super().__init__()
        self._head = head
        self._disks = (folder / f"disk{number}" for number in itertools.count())

    def add(self, cpus: int, gpus: int = 0) -> Machine:
        machine = Machine(next(self._disks), self._head, "--num-cpus", cpus, "--num-gpus", gpus)
        self.callback(machine.close)
        machine.wait_for_ray()
        return machine


@pytest.fixture
def workers(head: Machine, tmp_path: Path) -> Iterator[Workers]:
    with Workers(head, tmp_path) as added:
        yield added


def saved_steps(node: Path) -> int:
    state = newest_state(node)
    return 0 if state is None else state.env_steps


def exit_code(node: Path) -> int | None:
    facts = read_process_facts(node)
    return None if facts is None or facts.alive else facts.exit_code


def assert_keys_are_secret(head: Machine, machines: list[Machine], launcher: Process) -> None:
    keys = [read_key(file) for file in head.disk.glob("state/zpala/launched/*/*.key")]
    assert len({key.secret for key in keys}) >= 2
    texts = [launcher.text.encode()]
    for machine in (head, *machines):
        for file in machine.disk.rglob("*"):
            with suppress(OSError):  # The file has just been replaced.
                if file.is_file() and file.suffix != ".key":
                    texts.append(file.read_bytes())
    for process in psutil.process_iter(["cmdline", "environ"]):
        texts.append(str(process.info).encode())
    for key in keys:
        assert not any(key.secret in text or key.secret.hex().encode() in text for text in texts)


def test_a_run_survives_a_lost_raylet_and_ctrl_c(head: Machine, workers: Workers) -> None:
    latest = head.disk / "work/runs/latest"
    first = workers.add(cpus=1)
    launcher = head.start(*ZPALA, *LAUNCH, "-n", 2)
    launcher.wait_for(r"waiting for Ray to place n[01], with 1 CPU.* has 1 CPU")
    lost = workers.add(cpus=1)
    launcher.wait_for("averaged with 1/1")

    (abandoned,) = lost.nodes()
    lost.raylet().kill()
    launcher.wait_for(rf"\[{abandoned.name}\] waiting for Ray")
    assert wait_until(lambda: exit_code(abandoned)) == ExitCode.STOPPED  # It must not train beside its successor.
    spare = workers.add(cpus=1)
    launcher.wait_for("starting it again")
    (kept,) = first.nodes()
    wait_until(lambda: f"to {spare.address}:" in (kept / "log.txt").read_text())
    wait_until(lambda: f"{abandoned.name} has restarted" in (kept / "log.txt").read_text())
    launcher.read_on()
    launcher.wait_for("averaged with 1/1", after=len(launcher.lines))
    status = head.output(*ZPALA, "status", "runs/latest", "--json")
    reports = json.loads(status[status.index("{") :])["nodes"]
    places = {report["address"].partition(":")[0]: report["state"] for report in reports}
    assert places == {first.address: "running", spare.address: "running"}
    assert_keys_are_secret(head, [first, lost, spare], launcher)

    launcher.send(signal.SIGINT)
    assert launcher.end() == ExitCode.INTERRUPTED, launcher.text
    stopped = {node.name: saved_steps(node) for node in (kept, *spare.nodes())}
    assert {node.name: saved_steps(node) for node in latest.glob("nodes/*")} == stopped
    assert all(stopped.values())

    directory = latest.resolve()
    launcher = head.start(*ZPALA, *LAUNCH)
    launcher.wait_for("continuing this run")
    launcher.wait_for("averaged with 1/1")
    assert "plan: 2 node(s)" in head.output(*ZPALA, *LAUNCH, "--dry-run"), "a new run would wait for four"
    assert head.output(*ZPALA, "stop", "runs/latest").count(": stopped") == 2
    assert launcher.end() == ExitCode.STOPPED, launcher.text
    assert all(saved_steps(directory / "nodes" / name) > steps for name, steps in stopped.items())


def test_the_default_number_of_nodes_is_planned_for_the_machines(tmp_path: Path) -> None:
    """It has its own cluster, because Ray may still count the machines of earlier tests."""
    with closing(Machine(tmp_path / "head", None, "--num-cpus", 3, "--memory", 64 * 2**30)) as head:
        head.wait_for_ray()
        with Workers(head, tmp_path) as workers:
            workers.add(cpus=5)
            command = (*ZPALA, "launch", "--ray", "--dry-run", "--total-env-steps", "10M")
            assert "plan: 8 node(s) on Ray" in head.output(*command)
            assert "plan: 3 node(s) on Ray" in head.output(*command, "--cpus", 2), "a node can't span machines"
            assert "plan: 4 node(s) on Ray" in head.output(*command, "--algorithm", "ppo"), "the update limits PPO"
        assert not list((head.disk / "work").iterdir())


@pytest.mark.exhaustive
def test_a_stopped_job_continues_on_another_machine(head: Machine, workers: Workers) -> None:
    latest = head.disk / "runs/latest"
    dying = workers.add(cpus=1).raylet()
    dying.suspend()  # Ray will place the node there, as on a machine whose death it hasn't noticed yet.
    # Ray kills the launcher at once, so it can't fetch the checkpoint on a machine of any speed.
    environment = json.dumps({"env_vars": {"RAY_JOB_STOP_WAIT_TIME_S": "0"}, "excludes": ["runs"]})
    submit = (*RAY, "job", "submit", "--working-dir", ".", "--runtime-env-json", environment)
    job = head.start(*submit, "--submission-id", "first", "--", *ZPALA, *LAUNCH, "-n", 1)
    job.wait_for("waiting for Ray to place n0")
    dying.kill()
    small = workers.add(cpus=1)
    job.wait_for(r"env_steps \d{3}|env_steps \d+,")
    head.output(*RAY, "job", "stop", "first")
    (node,) = small.nodes()
    assert wait_until(lambda: exit_code(node)) == ExitCode.STOPPED
    stopped = saved_steps(node)
    assert saved_steps(latest / "nodes/n0") < stopped

    large = workers.add(cpus=2, gpus=1)
    script = (
        "import zpala; "
        f"run = zpala.train('{HOME}/runs/latest', resume=True, cpus=2, gpus=1, total_env_steps={stopped + 200}); "
        "run.plot()"
    )
    head.output(*submit, "--", sys.executable, "-c", script)
    facts = json.loads((latest / "nodes/n0/run.json").read_text())
    assert facts["variables"] == {"CUDA_VISIBLE_DEVICES": "0", "OMP_NUM_THREADS": "2"}
    assert [process["exit_code"] for process in (*facts["earlier"], facts)] == [ExitCode.STOPPED, ExitCode.FINISHED]
    assert (latest / "nodes/n0/log.txt").read_text().count("resuming from ") == 1
    assert (latest / "curves.png").exists()
    assert not list(large.disk.rglob("node.key"))
