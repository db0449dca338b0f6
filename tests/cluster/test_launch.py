"""``zpala launch`` with fake nodes: output, shutdown and exit status."""

import io
import json
import os
import re
import shutil
import signal
import sys
from contextlib import redirect_stdout
from pathlib import Path

import pytest

from tests.cluster import fake_node
from tests.node.test_run_choice import launch_command, start_run
from tests.ports import free_ports
from tests.runs.test_manifest import untrained
from tests.waiting import LIMIT_S
from zpala.cluster import action_executor, local_backend, local_planner, reconciler, restart_policy, timeouts
from zpala.cluster import launch as launching
from zpala.cluster.launch import choose_nodes, launch
from zpala.cluster.plan import RemoteOptions
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.errors import ConfigError, ExitCode, NetworkError, RunDirectoryError
from zpala.node.setup.machine_plan import Machine
from zpala.runs import directory
from zpala.runs.directory import ResumeMode, lock


@pytest.fixture(autouse=True)
def _fake_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_backend, "_run_node", fake_node.main)
    # A busy machine delays the echo of Ctrl-C.
    monkeypatch.setattr("zpala.cluster.control_loop.SAME_SIGNAL_S", LIMIT_S)


def configure(tmp_path: Path, settings=None, **plan: int | str) -> Config:
    (tmp_path / "plan.json").write_text(json.dumps(plan))
    if {"interrupt", "hangup", "patient"} & set(plan.values()):
        os.mkfifo(tmp_path / "ready")
    run = {"run.directory": str(tmp_path / "run"), "run.total_env_steps": 2000, "run.target_return": 98}
    return load_config(None, run | (settings or {}))


def start(config: Config, *, resume: bool | None = None, verbose: bool = False) -> tuple[int, str]:
    with redirect_stdout(io.StringIO()) as output:
        _, status = launch(config, nodes=2, resume=resume, verbose=verbose)
    return status, output.getvalue()


def test_nodes_that_finish(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZPALA_RESUME", "never")  # The launcher decides this for its nodes.
    handlers = signal.getsignal(signal.SIGINT), signal.getsignal(signal.SIGTERM)
    status, text = start(configure(tmp_path, n0=0, n1=0))
    assert status == 0
    assert (signal.getsignal(signal.SIGINT), signal.getsignal(signal.SIGTERM)) == handlers
    assert "is here" not in text, "INFO lines are for the log files"
    (line,) = [line for line in text.splitlines() if "SPS 500" in line]
    for part in ("env_steps 1,000 (50 %)", "return 98.5", "averaged with 1/1 peers"):
        assert part in line
    assert "finished: target return 98 reached after" in text
    assert f"zpala eval {tmp_path / 'run'}" in text
    assert (tmp_path / "run/hosts.txt").read_text().startswith("n0 127.0.0.1:")
    assert load_config(tmp_path / "run/config.toml", {}).run.total_env_steps == 2000


@pytest.mark.slow
def test_verbose_shows_the_log_lines_of_the_nodes(tmp_path: Path) -> None:
    _, text = start(configure(tmp_path, n0=0, n1=0), verbose=True)
    assert text.count("] n0 builds\n") == 1
    assert text.count("] n0 is here\n") == 1


@pytest.mark.slow
@pytest.mark.parametrize("plan", ["fail", "full"])
def test_an_error_is_shown_once_even_if_the_log_file_cannot_be_written(tmp_path: Path, plan: str) -> None:
    _, text = start(configure(tmp_path, n0="early", n1=plan))
    for line in ("[n0] no such simulator\n", "[n1] the arm is broken\n", "[n1] ValueError: its joint\n"):
        assert text.count(line) == 1, text
    assert "builds" not in text, "INFO lines are shown on request"


@pytest.mark.slow
def test_the_files_of_an_earlier_process_are_not_taken_for_those_of_a_resumed_node(tmp_path: Path) -> None:
    start(configure(tmp_path, n0=0, n1="fail"))
    _, text = start(configure(tmp_path, n0="exit early", n1="stopped"), resume=True)
    assert "[n0] ended before the run was finished" in text
    assert "the arm is broken" not in text


def test_the_status_is_that_of_the_child_that_failed(tmp_path: Path) -> None:
    status, text = start(configure(tmp_path, n0=0, n1=7))
    assert status == 7
    assert "[n1] what went wrong" in text
    assert f"[n1] ended with exit status 7: {ExitCode.ENVIRONMENT.meaning}" in text
    assert "failed: n1 ended with exit status 7 after" in text


def test_nodes_that_never_met_do_not_report_success(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def tell_the_node(
        node: reconciler.TrackedNode, observed_status: reconciler.ObservedNodeStatus, now: float
    ) -> reconciler.TrackedNode:
        if observed_status.is_alive:
            (tmp_path / f"n{node.rank}.seen").touch()
        return reconciler.after_status(node, observed_status, now)

    monkeypatch.setattr(action_executor, "after_status", tell_the_node)
    status, text = start(configure(tmp_path, n0="alone", n1="alone"))
    assert status == ExitCode.NETWORK
    assert re.fullmatch(r"never reached n0 \(127.0.0.1:\d+\), n1 \(127.0.0.1:\d+\)", text.splitlines()[-1])


@pytest.mark.slow
def test_nodes_that_are_stopped_over_the_network_have_not_failed(tmp_path: Path) -> None:
    status, text = start(configure(tmp_path, n0="stopped", n1="stopped"))
    assert status == ExitCode.STOPPED
    assert "stopped by SIGTERM after" in text
    assert "exit status" not in text


@pytest.mark.slow
def test_a_child_that_ends_early_with_status_0_has_failed(tmp_path: Path) -> None:
    status, text = start(configure(tmp_path, n0=0, n1="exit"))
    assert status == ExitCode.UNEXPECTED
    assert 0 <= text.find("[n1] no licence\n") < text.find("[n1] ended before the run was finished"), text


@pytest.mark.slow
def test_a_child_that_cannot_start_ends_the_others(tmp_path: Path) -> None:
    status, text = start(configure(tmp_path, n0="wait", n1=3))
    assert status == 3
    assert re.search(r"^n0 .* stopped", text, re.MULTILINE), text


@pytest.mark.slow
def test_a_killed_node_is_started_again(tmp_path: Path) -> None:
    status, text = start(configure(tmp_path, n0="patient", n1="killed once"))
    assert (tmp_path / "run/n1.starts").read_text() == "xx"
    assert status == 0
    assert "[n1] starting it again (1 of at most 3 times" in text


@pytest.mark.slow
def test_restarts_have_a_limit_and_a_node_with_an_error_gets_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restart_policy, "PAUSES_S", (0.0, 0.0, 0.1))
    monkeypatch.setattr(restart_policy, "RESTARTS_MAX", 2)
    status, text = start(configure(tmp_path, n0=7, n1="killed"))
    assert len((tmp_path / "run/n1.starts").read_text()) == 3
    assert text.count("[n0] what went wrong") == 1
    assert "[n1] ended with exit status 137" in text
    assert status in (7, 137)


@pytest.mark.slow
def test_a_restarted_node_does_not_train_alone_after_the_run(tmp_path: Path) -> None:
    status, text = start(configure(tmp_path, n0="patient", n1="killed, then late"))
    assert "[n1] the run is over" in text
    assert status == 0


def test_a_launch_in_a_program_that_prints_only_ascii(tmp_path: Path) -> None:
    with (tmp_path / "out").open("w", encoding="ascii") as output, redirect_stdout(output):
        assert launch(configure(tmp_path, n0=0, n1=0), nodes=2).status == 0
    assert "plan: 2 nodes " in (tmp_path / "out").read_text()


def pretend_cores(monkeypatch: pytest.MonkeyPatch, cores: int) -> None:
    monkeypatch.setattr(local_planner, "this_machine", lambda config, gpus: Machine(cores, 0, 10**12))


@pytest.mark.parametrize(
    ("topology", "cores", "nodes"),
    [("full", 3, 3), ("hypercube", 3, 2), ("ring.edges", 2, 4), ("ring.edges", 8, 4), ("pair.edges", 8, 2)],
)
def test_a_new_run_gets_the_planned_nodes_that_its_topology_allows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, topology: str, cores: int, nodes: int
) -> None:
    pretend_cores(monkeypatch, cores)
    monkeypatch.chdir(tmp_path)
    Path("ring.edges").write_text("0 1\n1 2\n2 3\n3 0\n")
    Path("pair.edges").write_text("0 1\n")
    configure(tmp_path, n0=0, n1=0, n2=0, n3=0)
    with redirect_stdout(io.StringIO()) as output:
        settings = {"run.directory": "run", "run.time": "1h", "gossip.topology": topology}
        run, _ = launch(load_config(None, settings), nodes=None)
    assert directory.read_facts(run).nodes == nodes
    assert re.search(rf"^plan: {nodes} nodes .* on {cores} cores$", output.getvalue(), re.MULTILINE)


@pytest.mark.parametrize(
    ("nodes", "machines"),
    [
        (2, RemoteOptions(Path("hosts.txt"))),
        (2, RemoteOptions(detach=True)),
        (None, RemoteOptions(python="x")),
    ],
)
def test_options_for_local_and_remote_nodes_are_not_mixed(nodes: int | None, machines: RemoteOptions) -> None:
    with pytest.raises(ConfigError, match=r"hosts\.txt"):
        choose_nodes(nodes, machines, None)


@pytest.mark.parametrize(
    ("machines", "option"),
    [
        (RemoteOptions(Path("hosts.txt"), ray=True), "--peers"),
        (RemoteOptions(slurm="", ray=True), "--slurm"),
        (RemoteOptions(detach=True, ray=True), "--detach"),
        (RemoteOptions(cpus=0, ray=True), "--cpus"),
        (RemoteOptions(gpus=2, ray=True), "--gpus"),
        (RemoteOptions(gpus=1), "--ray"),
    ],
)
def test_options_that_do_not_fit_ray_are_refused(machines: RemoteOptions, option: str) -> None:
    with pytest.raises(ConfigError, match=option):
        choose_nodes(2, machines, None)


def test_a_launch_on_ray_without_ray_names_the_extra(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "ray", None)
    with pytest.raises(ConfigError, match=r"zpala\[ray\]"):
        launch(configure(tmp_path), nodes=RemoteOptions(ray=True, actors=2))


@pytest.mark.slow
@pytest.mark.parametrize("has_crashed", [False, True])
def test_a_launch_on_ray_without_a_cluster_names_the_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_crashed: bool
) -> None:
    pytest.importorskip("ray", reason="needs the dependency group dev")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    monkeypatch.setenv("RAY_ADDRESS", "" if has_crashed else address)
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))
    if has_crashed:
        (tmp_path / "ray").mkdir()
        (tmp_path / "ray/ray_current_cluster").write_text(address)
    with pytest.raises(NetworkError, match=address):
        launch(configure(tmp_path), nodes=RemoteOptions(ray=True, actors=2))
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize("line", ["-oProxyCommand=id:5670", "n0 -J:5670", "a;id:5670", "-n0 a:5670", "it's a:5670"])
def test_a_line_that_ssh_or_a_shell_could_misread_is_refused(tmp_path: Path, line: str) -> None:
    (tmp_path / "hosts.txt").write_text(line)
    with pytest.raises(ConfigError, match=r"hosts\.txt:1"):
        launch(configure(tmp_path), nodes=RemoteOptions(tmp_path / "hosts.txt"))


def test_ctrl_c_reaches_every_child_and_ends_all(tmp_path: Path) -> None:
    status, text = start(configure(tmp_path, n0="interrupt", n1="obey"))
    assert status == ExitCode.INTERRUPTED
    assert "stopped by Ctrl-C after" in text
    assert len(re.findall(r"^n[01] .* stopped", text, re.MULTILINE)) == 2, "once per node in the table"


def test_a_run_that_another_launch_has_just_taken_is_left_to_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(directory, "LOCK_S", 0.0)
    stopped = start_run(launch_command())
    with (
        launching._taken_run(launch_command(), ResumeMode.UNFINISHED) as one,
        launching._taken_run(launch_command(), ResumeMode.UNFINISHED) as other,
    ):
        assert one == stopped
        assert other != stopped


@pytest.mark.slow
def test_a_child_that_does_not_leave_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "CHECKPOINT_S", 0.25)
    settings = {"environment.timeout_s": 0.25}  # Closing a simulator may take this time.
    status, text = start(configure(tmp_path, settings, n0="interrupt", n1="deaf"))
    assert status == ExitCode.INTERRUPTED
    assert "[n1] still running 0.5 s after the signal: killed" in text
    assert "exit status" not in text, "it blames something else"


@pytest.mark.slow
def test_nohup_is_respected(tmp_path: Path) -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        status, _ = start(configure(tmp_path, n0="hangup", n1=0))
    finally:
        signal.signal(signal.SIGHUP, before)
    assert status == 0


@pytest.mark.slow
def test_without_nohup_a_closed_terminal_ends_all(tmp_path: Path) -> None:
    status, text = start(configure(tmp_path, n0="hangup", n1="obey"))
    assert status == ExitCode.HANGUP
    assert "stopped by SIGHUP after" in text
    assert "exit status 143" in text


@pytest.mark.slow
def test_a_reader_that_has_gone_ends_nothing(tmp_path: Path) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    with os.fdopen(writing, "w") as output, redirect_stdout(output):
        assert launch(configure(tmp_path, n0=0, n1=0), nodes=2).status == 0


@pytest.mark.slow
def test_a_run_directory_in_use_is_rejected_before_anything_starts(tmp_path: Path) -> None:
    config = configure(tmp_path, n0=0, n1=0)
    start(config)
    hosts = (tmp_path / "run/hosts.txt").read_text()
    descriptor = lock(tmp_path / "run/nodes/n1")
    with pytest.raises(RunDirectoryError, match="still running"):
        start(config, resume=True)
    os.close(descriptor)
    assert (tmp_path / "run/hosts.txt").read_text() == hosts, "its nodes read this file"
    shutil.rmtree(tmp_path / "run/nodes/n0")
    with pytest.raises(RunDirectoryError, match="n1"):
        start(config)
    shutil.rmtree(tmp_path / "run/nodes")
    with pytest.raises(RunDirectoryError, match="another run"):
        start(config)


@pytest.mark.parametrize(("name", "value"), [("algorithm.name", "ppo"), ("network.hidden_sizes", [3])])
def test_settings_that_dont_fit_the_checkpoint_are_not_kept_for_the_next_resume(
    tmp_path: Path, name: str, value: object
) -> None:
    run = untrained(tmp_path / "run")
    files = run / "config.toml", run / "hosts.txt"  # the second has the number of nodes
    before = [file.read_text() for file in files]
    other = load_config(run / "config.toml", {name: value, "run.directory": str(run)})
    with pytest.raises(ConfigError, match=name):
        start(other, resume=True)
    assert [file.read_text() for file in files] == before


def test_a_local_launch_refuses_listen_and_warns_of_name_and_key(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(ConfigError, match="--listen"):
        launch(load_config(None, {"node.listen": "127.0.0.1:5670", "run.directory": str(tmp_path / "r")}), nodes=1)
    assert not (tmp_path / "r").exists()
    launching._check_node_settings(load_config(None, {"node.name": "mine", "node.key": "a.key"}), is_local=True)
    assert [message.split()[0] for message in caplog.messages] == ["--name", "--key"]


@pytest.mark.parametrize("name", ["config.toml", "code/simulator.py"])
def test_a_new_run_on_other_machines_replaces_no_file_of_the_user(tmp_path: Path, name: str) -> None:
    file = tmp_path / "project" / name
    file.parent.mkdir(parents=True)
    file.write_text("mine")
    (tmp_path / "hosts.txt").write_text("n0 127.0.0.1:1\n")
    config = load_config(None, {"run.directory": str(tmp_path / "project")})
    with pytest.raises(RunDirectoryError, match=Path(name).parts[0]):
        launch(config, nodes=RemoteOptions(peers=tmp_path / "hosts.txt", no_preflight=True))
    assert file.read_text() == "mine"
