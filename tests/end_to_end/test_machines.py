"""``zpala launch --peers`` on machines with a real sshd, see ``tests.faults.machines``."""

import json
import os
import re
import shutil
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import gymnasium
import pytest

import zpala
from tests.end_to_end import test_controller
from tests.end_to_end.processes import ZPALA, Process, Processes, column
from tests.faults import machines
from tests.faults.machines import PORT, Computer, Site, make_key, site
from tests.faults.namespaces import run
from tests.runs.test_manifest import untrained
from tests.waiting import wait_until
from zpala.config.precedence import load_config
from zpala.errors import ExitCode
from zpala.experience.files import log_files
from zpala.rl.seeding import environment_seeds
from zpala.runs.checkpoints import load_checkpoint
from zpala.transport.keys import new_key, read_key

OBSTACLE = machines.obstacle()
ODD_NAME = 'it\'s `touch executed` "$here"'
SETTINGS = ("--preset", "cartpole", "--num-envs", "2", "--workers", "0")
OFTEN = ("--set", "run.log_interval_s=0.5", "--set", "run.checkpoint_interval_s=2")
ENVIRONMENT = """\
import gymnasium
from pace import Paced

def make():
    with open("data/length.txt") as file:
        return Paced(gymnasium.make("CartPole-v1", max_episode_steps=int(file.read())))
"""
PACE = """\
import os, time
import gymnasium

class Paced(gymnasium.Wrapper):
    '''Hardly uses the budget or the CPU until the home folder has a file "hurry".'''

    def step(self, action):
        os.stat(os.environ.get("IMAGE", "/"))
        if not os.path.exists(os.path.expanduser("~/hurry")):
            time.sleep(0.1)
        return super().step(action)
"""
# Like Apptainer, this script removes the files of its image when the Python that it has started ends.
CONTAINER = f"""\
export IMAGE=$(mktemp -d ~/image-XXXXXX)
trap 'rmdir "$IMAGE"' EXIT
{sys.executable} "$@"
"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(OBSTACLE is not None, reason=str(OBSTACLE)),
]


class Desk:
    """Runs commands at the desk of ``place``, in a folder with an environment of the user."""

    def __init__(self, place: Site, processes: Processes, folder: str = "work") -> None:
        self.folder = place.project / folder
        self.run = self.folder / "runs/latest"
        self._place = place
        self._processes = processes
        (self.folder / "data").mkdir(parents=True)
        (self.folder / "data/length.txt").write_text("20")
        (self.folder / "env.py").write_text(ENVIRONMENT)
        (self.folder / "pace.py").write_text(PACE)

    def python(self, *arguments: object) -> Process:
        command = (*self._place.desk.at_home, sys.executable)
        return self._processes(*arguments, command=command, cwd=self.folder)

    def zpala(self, *arguments: object) -> Process:
        return self.python(*ZPALA[1:], *arguments)

    def result(self, *arguments: object, status: int = 0) -> str:
        """Returns the output of a command that must end with ``status``."""
        process = self.zpala(*arguments)
        assert process.end() == status, process.text
        return process.text

    def rows(self, node: str) -> int:
        file = self.run / "nodes" / node / "metrics.jsonl"
        return file.read_text().count("\n") if file.exists() else 0

    def wait_for_rows(self, *nodes: str) -> None:
        """Waits until new rows of metrics of all ``nodes`` have arrived."""
        before = {node: self.rows(node) for node in nodes}
        wait_until(lambda: all(self.rows(node) > before[node] for node in nodes))


def node_directory(machine: Computer) -> Path:
    (directory,) = machine.home.glob("zpala-runs/*/*/run/nodes/*")
    return directory


def node_process(machine: Computer) -> int:
    (file,) = machine.home.glob("zpala-runs/*/*/pid")
    return int(file.read_text())


def starts(machine: Computer) -> int:
    """Returns how many processes the node of ``machine`` has had."""
    facts = json.loads((node_directory(machine) / "run.json").read_text())
    return 1 + len(facts.get("earlier", []))


@contextmanager
def captured(machine: Computer, processes: Processes, file: Path) -> Iterator[None]:
    """Writes the packets of the nodes' port on ``machine`` into ``file``."""
    options = ("-i", "eth0", "-Z", "root", "--immediate-mode", "-w", file, "port", PORT)
    tcpdump = processes(*options, command=(*machine.command, "tcpdump"))
    tcpdump.wait_for("listening on")
    yield
    tcpdump.send(signal.SIGTERM)
    tcpdump.end()


def parameters_in(capture: Path, model: Path) -> int:
    """Returns how many chunks of 8 weights of the ``model`` are in ``capture``."""
    packets = capture.read_bytes()
    weights = b"".join(array.tobytes() for array in load_checkpoint(model).model.values())
    assert len(packets) > len(weights), "the nodes have sent their parameters"
    chunks = {weights[first : first + 32] for first in range(0, len(weights), 32)}
    return sum(chunk in packets for chunk in chunks if len(set(chunk)) > 16)


def survive_everything(tmp_path: Path, processes: Processes, cut_s: float) -> None:
    """One run with odd names loses its launcher, the desk's link, a node and a machine."""
    with site(tmp_path, 3, home=ODD_NAME) as place:
        first, second, third = place.machines
        (first.home / ".bashrc").write_text("echo Welcome; printf 'no newline'; echo note >&2\n")
        place.boot()
        desk = Desk(place, processes, folder=ODD_NAME)
        old = untrained(desk.folder / "old")
        command = ["launch", "--peers", "../hosts.txt", "--env", "env.py:make", *SETTINGS, *OFTEN]
        command += ["--data", "data", "--init-from", "old", "--total-env-steps", "15000"]
        command += ["--eval-every", "14000", "--set", "run.eval_episodes=1"]
        with captured(first, processes, tmp_path / "capture"):
            launcher = desk.zpala(*command)
            launcher.wait_for("2/2 peers")
        assert parameters_in(tmp_path / "capture", old / "nodes/n0") == 0
        assert "starting with the weights of" in (node_directory(third) / "log.txt").read_text()
        assert_keys_are_private(place, desk)
        assert_stranger_is_rejected(second, desk, processes)
        shutil.copytree(desk.run, desk.folder / "copy")
        assert "this is a copy of" in desk.result("stop", "copy", status=ExitCode.USAGE)

        launcher.send(signal.SIGKILL)
        assert launcher.end() == 128 + signal.SIGKILL
        launcher = desk.zpala(*command)
        desk.wait_for_rows("m0", "m1", "m2")
        assert [starts(machine) for machine in place.machines] == [1, 1, 1]

        with place.desk.unplugged():
            cut_until = time.monotonic() + cut_s
            launcher.wait_for("Trying again")
            time.sleep(max(cut_until - time.monotonic(), 0.0))
        launcher.wait_for("connected again")

        os.kill(node_process(second), signal.SIGKILL)
        third.shut_down(signal.SIGTERM)  # its node ends in order, although nobody has stopped it
        place.boot(third)
        wait_until(lambda: [starts(machine) for machine in place.machines] == [1, 2, 2])
        desk.wait_for_rows("m0", "m1", "m2")

        logs = {node_directory(machine).name: machine.home / "linked-log.txt" for machine in place.machines}
        for machine, link in zip(place.machines, logs.values(), strict=True):
            link.hardlink_to(node_directory(machine) / "log.txt")
            (machine.home / "hurry").touch()
        assert launcher.end() == ExitCode.FINISHED, launcher.text
        for name, log in logs.items():
            assert (desk.run / "nodes" / name / "log.txt").read_bytes() == log.read_bytes()
            assert load_checkpoint(desk.run / "nodes" / name, complete=True).path.name == "final"
        assert not [path for machine in place.machines for path in machine.home.glob("zpala-runs/**/*")], (
            "the machines are tidy"
        )
        assert len(list(desk.folder.glob("runs/*__*"))) == 1
        best_states = [json.loads(file.read_text()) for file in desk.run.glob("nodes/*/checkpoints/best/state.json")]
        assert any(
            f"the best model, at {state['cluster_env_steps']:,} env_steps" in launcher.text for state in best_states
        )
        wait_until(lambda: not place.leftovers())
        wait_until(lambda: not place.desk.processes())  # The killed launcher's ssh ends with its node.
        assert not list(tmp_path.rglob("executed"))
        (desk.folder / "data/length.txt").write_text("30")  # A lower return would cause a warning of its own.
        assert "warning" not in desk.result("eval", "runs/latest/best", "--episodes", 1).lower()


def assert_keys_are_private(place: Site, desk: Desk) -> None:
    files = [file for machine in place.machines for file in machine.home.rglob("node.key")]
    secrets = {read_key(file).secret.hex() for file in files}  # it checks the file's mode
    assert len(secrets) == len(place.machines)
    public = [path.read_bytes() for path in desk.run.resolve().rglob("*") if path.is_file()]
    for computer in (place.desk, *place.machines):
        public += [text.encode() for text in computer.processes().values()]
    assert not any(secret.encode() in text for secret in secrets for text in public)


def assert_stranger_is_rejected(machine: Computer, desk: Desk, processes: Processes) -> None:
    """The stranger knows the public keys, and adds a line with a key of their own."""
    key = new_key(processes.folder / "stranger")
    hosts = key.path.with_name("hosts.txt")
    hosts.write_text(f"{(desk.run / 'hosts.txt').read_text()}x 127.0.0.1:1 {key.public}\n")
    stranger = processes("stop", hosts, "--key", key.path, command=(*machine.command, *ZPALA))
    assert stranger.end() == ExitCode.NETWORK
    assert stranger.text.count("key rejected") == 3, stranger.text


def test_a_run_survives_its_launcher_the_link_a_node_and_a_machine(tmp_path: Path, processes: Processes) -> None:
    survive_everything(tmp_path, processes, cut_s=0.0)


@pytest.mark.exhaustive
def test_a_detached_run_of_a_script_in_containers_is_stopped_and_gets_its_missing_machine(
    tmp_path: Path, processes: Processes
) -> None:
    with site(tmp_path, 2) as place:
        first, second = place.machines
        place.boot(first)
        desk = Desk(place, processes)
        for machine in place.machines:
            (machine.home / "container.sh").write_text(CONTAINER)
        options = "preset='cartpole', num_envs=2, workers=1, wait_for=1, detach=True, python='sh ~/container.sh'"
        script = desk.python(
            "-c",
            "import gymnasium, pace, zpala\n"
            "env = lambda: pace.Paced(gymnasium.make('CartPole-v1'))\n"
            f"zpala.train(env=env, peers='../hosts.txt', {options})",
        )
        assert script.end() == 0, script.text
        assert "[m1] ssh: connect to host" in script.text
        assert f"starting without m1 ({second.address}:{PORT})" in script.text
        assert script.lines[-1] == f"never reached m1 ({second.address}:{PORT})"
        wait_until(lambda: not any(text.startswith("sshd") for text in place.leftovers()))
        wait_until(lambda: list(first.home.rglob("metrics.jsonl")))
        status = desk.result("status", desk.run, status=ExitCode.NETWORK)
        assert re.search(r"m0 +running", status), status
        assert re.search(r"m1 +unreachable", status), status
        assert len(list(first.home.glob("image-*"))) == 1, "only the node's container is left"
        (desk.folder / "more.txt").write_text((place.project / "hosts.txt").read_text() + "m2 nowhere.invalid:1\n")
        assert "still running" in desk.result(
            "launch", desk.run, "--resume", "--peers", "more.txt", status=ExitCode.USAGE
        )
        assert "m0: stopped" in desk.result("stop", desk.run, status=ExitCode.NETWORK)
        stopped_at = load_checkpoint(desk.run / "nodes/m0").state["env_steps"]
        (steps_file,) = log_files(node_directory(first))
        earlier_steps = steps_file.read_bytes()

        shutil.rmtree(first.home / "zpala-runs")  # now only the desk has the checkpoint and the steps
        launcher = desk.zpala("launch", desk.run, "--resume")
        desk.wait_for_rows("m0")
        place.boot(second)
        launcher.wait_for(r"\[m1\] the node is not running: starting it")
        desk.wait_for_rows("m1")
        wait_until(lambda: column(desk.run / "nodes/m1", "updates")[-1] > 0)  # A row may precede the first update.
        launcher.send(signal.SIGINT)
        assert launcher.end() == ExitCode.INTERRUPTED, launcher.text
        steps = column(desk.run / "nodes/m0", "env_steps")
        assert steps == sorted(steps), "it has resumed"
        assert load_checkpoint(desk.run / "nodes/m0").state["env_steps"] > stopped_at
        assert load_checkpoint(desk.run / "nodes/m1").path.name == "final"
        assert steps_file.read_bytes() == earlier_steps
        table = zpala.Run(desk.run).steps()
        assert len(table["step"]) >= steps[-1] + column(desk.run / "nodes/m1", "env_steps")[-1]
        beginnings = table["observation.0"][(table["episode"] == 0) & (table["step"] == 0)].tolist()
        assert len(set(beginnings)) == 3, "the resumed simulator has a new seed"
        for rank in (0, 1):  # Each node has one of the two environments, and its first start has the usual seed.
            (seed,) = environment_seeds(load_config(desk.run / "config.toml", {}).run.seed, rank, 1)
            assert gymnasium.make("CartPole-v1").reset(seed=seed)[0][0] in beginnings
        wait_until(lambda: not place.leftovers())


def test_machines_with_their_own_users_pythons_and_modules(
    tmp_path: Path, processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LICENCE", "27000@licences")
    monkeypatch.setenv("TOKEN", "secret")
    with site(tmp_path, 2) as place:
        first, second = place.machines
        with (first.home / ".passwd").open("a") as users:
            users.write(f"kim:x:0:0::{first.home}:/bin/bash\n")
        (place.desk.home / ".ssh/config").write_text(
            f"ForwardAgent yes\nHost Lab.invalid\n HostName {second.address}\n"
        )
        for machine in place.machines:
            (machine.home / ".profile").write_text('module() { export LOADED="$2"; }\n')
        (first.home / "python").write_text(f'#!/bin/sh\nWHICH={first.address} exec {sys.executable} "$@"\n')
        (first.home / "python").chmod(0o755)
        lines = f"kim@{first.address}:{PORT} python=~/python envs=1\nLab.invalid:{PORT}\n"
        (place.project / "hosts.txt").write_text(lines)
        place.boot()
        desk = Desk(place, processes)
        names = ("USER", "WHICH", "LOADED", "LICENCE", "TOKEN", "SSH_AUTH_SOCK")
        seen = f"repr([os.environ.get(name) for name in {names}])"
        note = f"import os\nopen(os.path.expanduser('~/seen'), 'w').write({seen})\n"
        warn = "import warnings\nwarnings.warn('old ' + 'solver')\n"
        (desk.folder / "env.py").write_text(
            f"{note}{warn}import gymnasium\nmake = lambda: gymnasium.make('CartPole-v1')\n"
        )
        options = (
            "--env",
            "env.py:make",
            *SETTINGS,
            "--total-env-steps",
            1000,
            "--setup",
            "module load sumo",
            "--export",
            "LICENCE",
            "--python",
            f"env 'WHICH={second.address}' {sys.executable}",
        )
        agent = (*place.desk.at_home, "ssh-agent", *ZPALA)
        launcher = processes("launch", "--peers", "../hosts.txt", *options, command=agent, cwd=desk.folder)
        assert launcher.end() == ExitCode.FINISHED, launcher.text
        for machine, user in ((first, "kim"), (second, "root")):
            assert (machine.home / "seen").read_text() == repr(
                [user, machine.address, "sumo", "27000@licences", None, None]
            )
        first_node = min(desk.folder.glob("runs/latest/nodes/*"))
        assert column(first_node, "gossip/exchanges")[-1]
        assert launcher.text.count("old solver") == 1, launcher.text


@pytest.mark.exhaustive
def test_a_controller_and_earlier_steps_reach_the_machines(tmp_path: Path, processes: Processes) -> None:
    with site(tmp_path, 2) as place:
        place.boot()
        desk = Desk(place, processes)
        test_controller.prepare(desk.folder)
        options = ("--steps-from", "old", "--workers", 0, "--eval-every", 500, "--total-env-steps", 600)
        output = desk.result("launch", "--peers", "../hosts.txt", *test_controller.OPTIONS.split(), *options)
        assert re.search(test_controller.VERDICT, output), output
        for name in ("m0", "m1"):
            assert f"from 64 env_steps of {desk.folder}/old" in (desk.run / "nodes" / name / "log.txt").read_text()


@pytest.mark.exhaustive
def test_the_problems_of_all_machines_are_reported_together(tmp_path: Path, processes: Processes) -> None:
    with site(tmp_path, 9) as place:
        password, changed, bare, other, hanging, taken, full, walled, lacking = place.machines
        desk = Desk(place, processes)
        (password.home / ".ssh/authorized_keys").unlink()
        make_key(changed.home / ".ssh/host")
        (hanging.home / ".bashrc").write_text("echo 'Accept the terms?'; read answer\n")
        run("ip", "-n", walled.name, "route", "add", "prohibit", lacking.address)
        (desk.folder / "env.py").write_text(f"import yaml\n{ENVIRONMENT}")
        for machine in place.machines:
            python = machine.home / ODD_NAME
            python.write_text(f'#!/bin/sh\nPYTHONPATH=~/site exec {sys.executable} $FLAG "$@"\n')
            python.chmod(0o755)
            (machine.home / "site").mkdir()
        (bare.home / ".bashrc").write_text("export FLAG=-S\n")
        old_version = "import zpala.version; zpala.version.__version__ = '0.0.1'"
        (other.home / "site/sitecustomize.py").write_text(old_version)
        (lacking.home / "site/yaml.py").write_text("raise ImportError(\"No module named 'yaml'\")")
        (full.home / "zpala-runs").mkdir()
        tiny_disk = 'mount -t tmpfs -o size=1m none ~/zpala-runs; exec "$@"'
        full.boot(place.desk.home, before=("sh", "-ec", tiny_disk, "sh"))
        place.boot(*(machine for machine in place.machines if machine is not full))
        with (place.project / "hosts.txt").open("a") as hosts:
            hosts.write(f"m9 nowhere.invalid:{PORT}\n")

        with taken.server(PORT):
            options = ("--env", "env.py:make", *SETTINGS, "--python", f"~/{ODD_NAME}")
            command = ("launch", "--peers", "../hosts.txt", *options)
            began = time.monotonic()
            text = desk.result(*command, status=ExitCode.NETWORK)
            print(f"after {time.monotonic() - began:.1f} s: {text}")
        problems = text.split("\n* ")
        for name, words in (
            ("m0", "ssh-copy-id"),
            ("m1", "host key has changed"),
            ("m2", "pip install ./zpala"),
            ("m3", "it has zpala 0.0.1"),
            ("m4", "without a question"),
            ("m5", f"port {PORT} is in use"),
            ("m6", "has 1 MB free"),
            ("m7", f"can't connect to {lacking.address}:{PORT}"),
            ("m7", "--data ships files"),
            ("m8", "pip install PyYAML=="),
            ("m9", "Could not resolve hostname"),
        ):
            assert any(f"{name} (" in problem and words in problem for problem in problems), text
        wait_until(lambda: not place.leftovers())
        assert not list(tmp_path.rglob("zpala-runs/*"))
        assert not list(tmp_path.rglob("executed"))
        assert not (desk.folder / "runs").exists()
