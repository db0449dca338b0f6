"""Which run a command of ``zpala node`` or ``zpala launch`` belongs to."""

import json
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from tests.ports import free_ports
from tests.waiting import LIMIT_S
from zpala.cluster.env_preflight import preflight_here
from zpala.cluster.ssh_launch import changed_settings
from zpala.config.precedence import load_config
from zpala.errors import ConfigError, Error, RunDirectoryError
from zpala.node.setup.run_choice import Invocation, choose_run, earlier_launch, resumed_launch, starts_anew
from zpala.runs.checkpoints import CheckpointContent, CheckpointFolder
from zpala.runs.directory import (
    UNFETCHED,
    LaunchInfo,
    LaunchMethod,
    ResumeMode,
    create_node_directory,
    lock,
    node_path,
    read_facts,
    reserve_run,
    write_run_files,
)
from zpala.runs.manifest import DataFile, Manifest, SourceFile, add_revision, make_manifest, parse_manifest

HOSTS = "n0 10.0.0.1:5670\nn1 10.0.0.2:5670\n"
MORE_HOSTS = HOSTS + "n2 10.0.0.3:5670\n"


@pytest.fixture(autouse=True)
def in_own_folder(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)


def command(node: str | None = "n0", hosts: str = HOSTS, code: str = "first", **settings: object) -> Invocation:
    config = load_config(
        None, {"preset": "cartpole", **{name.replace("__", "."): value for name, value in settings.items()}}
    )
    sources = {"mine.py": SourceFile(path="/mine.py", checksum=code, text=code)}
    manifest = Manifest(task="", settings=config.values(), spaces={}, versions={}, sources=sources, objects={})
    return Invocation(config, manifest, hosts, node)


def launch_command(nodes: int = 2, **settings: object) -> Invocation:
    addresses = "".join(f"n{rank} 127.0.0.1:{port}\n" for rank, port in enumerate(free_ports(nodes)))
    return replace(
        command(None, addresses, "first", **settings), facts=LaunchInfo(launcher=LaunchMethod.LOCAL, nodes=nodes)
    )


def start_run(
    started: Invocation,
    reason: str = "signal",
    resume: ResumeMode = ResumeMode.UNFINISHED,
    steps: int = 100,
    state: dict[str, object] | None = None,
    **process: object,
) -> Path:
    """Leaves the files of a node that has trained until ``reason``. ``process`` replaces entries of its run.json."""
    run = choose_run(started, resume)
    reserve_run(run, started.hosts_text, started.facts)
    write_run_files(run, config_toml=started.config.to_toml(), hosts_text=started.hosts_text)
    node = node_path(run, started.node or "n0")
    node.mkdir(parents=True, exist_ok=True)
    (node / "run.json").write_text(json.dumps({"exit_code": 0, **process}))
    (node / "metrics.jsonl").write_text("{}\n")
    add_revision(node, started.manifest)
    content = CheckpointContent(
        {"x": np.zeros(1, np.float32)}, {}, {"finish_reason": reason, "cluster_env_steps": steps, **(state or {})}
    )
    CheckpointFolder(node / "checkpoints", node.name).write(content)
    return run


def chosen(started: Invocation) -> Path:
    return choose_run(started, ResumeMode.UNFINISHED)


@pytest.mark.parametrize("reason", ["running", "signal", "failure"])
def test_an_unfinished_run_continues_with_the_same_settings_and_nodes(reason: str) -> None:
    run = start_run(command(), reason)
    assert chosen(command()) == run
    assert chosen(command(hosts=MORE_HOSTS)) == run, "nodes may be added"
    assert chosen(command("n2", MORE_HOSTS)) == run
    assert chosen(command(hosts=HOSTS.replace("10.0.0", "10.0.1"))) == run, "nodes with names may move"
    assert chosen(command(node__device="cuda")) == run, "it doesn't affect learning"
    assert chosen(command(algorithm__lr=0.5)) != run
    assert chosen(command(hosts=HOSTS.replace("n1", "other"))) != run
    assert choose_run(command(), ResumeMode.NEVER) != run


def test_launch_has_the_same_rule(caplog: pytest.LogCaptureFixture) -> None:
    run = start_run(launch_command())
    assert chosen(launch_command()) == run
    assert chosen(launch_command(3)) != run
    assert f"{run} is not continued, because the list of nodes has changed" in caplog.text
    assert chosen(launch_command(algorithm__lr=0.5)) != run
    start_run(launch_command(), "budget", steps=200)
    assert chosen(launch_command()) != run


def test_after_a_finished_run_a_new_one_begins_even_if_an_older_one_did_not_finish() -> None:
    older = start_run(command())
    finished = start_run(command(), "budget", ResumeMode.NEVER)
    assert chosen(command()) not in (older, finished)
    shutil.rmtree(finished)
    assert chosen(command()) == older


def test_a_node_that_was_killed_before_the_end_starts_the_next_run_with_the_others() -> None:
    run = start_run(command("n1"), "running", steps=50)
    assert start_run(command("n0"), "budget") == run
    assert chosen(command("n1")) == chosen(command("n0")) != run


def test_changed_code_starts_a_new_run_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    run = start_run(command())
    assert chosen(command(code="second")) != run
    assert "mine.py" in caplog.text


def test_changed_data_starts_a_new_run_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    def with_data(checksum: str) -> Invocation:
        data = {"price.txt": DataFile(path="/price.txt", size=1, checksum=checksum)}
        return replace(command(), manifest=command().manifest.model_copy(update={"data": data}))

    run = start_run(with_data("first"))
    assert chosen(with_data("first")) == run != chosen(with_data("second"))
    assert "price.txt" in caplog.text
    start_run(with_data("second"))
    caplog.clear()
    chosen(command())
    assert "price.txt" in caplog.text, "it is missing now"


def test_a_run_that_may_be_running_is_not_taken_over() -> None:
    run = start_run(command(), "running", exit_code=None, host=os.uname().nodename)
    assert chosen(command()) == run, "it was killed"
    descriptor = lock(run / "nodes/n0")
    assert chosen(command()) != run
    os.close(descriptor)
    start_run(command(), "running", exit_code=None, host="a machine whose locks can't be seen")
    assert chosen(command()) != run


@pytest.mark.parametrize("resume", [ResumeMode.UNFINISHED, ResumeMode.NEVER])
def test_nodes_that_share_a_folder_and_start_one_after_the_other_get_one_directory(resume: ResumeMode) -> None:
    old = start_run(command("n0"), "budget")
    run = start_run(command("n0"), "running", resume, exit_code=None, host="first machine")
    assert choose_run(command("n1", environment__num_envs=3), resume) == run != old


def test_nodes_that_start_at_the_same_instant_get_one_directory_per_cluster() -> None:
    clusters = [HOSTS.replace("5670", str(port)) for port in range(5670, 5674)]
    commands = [command(node, hosts) for hosts in clusters for node in ("n0", "n1")] + [
        launch_command() for _ in range(4)
    ]
    barrier = threading.Barrier(len(commands))

    def choose(started: Invocation) -> Path:
        barrier.wait(LIMIT_S)
        return chosen(started)

    with ThreadPoolExecutor(len(commands)) as pool:
        runs = list(pool.map(choose, commands))
    assert runs[0:8:2] == runs[1:8:2]
    assert len(set(runs)) == 4 + 4


def test_a_named_directory_continues_only_by_the_rule() -> None:
    unfinished = start_run(command(run__directory="a"))
    start_run(command(run__directory="b"), "target")
    assert chosen(command(run__directory="a")) == unfinished == Path("a")
    with pytest.raises(RunDirectoryError, match=r"^a: .*algorithm\.lr"):
        chosen(command(run__directory="a", algorithm__lr=0.5))
    with pytest.raises(RunDirectoryError, match=r"^b: .*--total-env-steps"):
        chosen(command(run__directory="b"))
    assert choose_run(command(run__directory="b"), ResumeMode.AUTO) == Path("b")


def test_a_node_starts_anew_if_it_is_told_to_or_leaves_an_earlier_run() -> None:
    first = chosen(command())
    assert starts_anew(first, "n0", ResumeMode.NEVER)
    assert not starts_anew(first, "n0", ResumeMode.UNFINISHED), "its machine may have been replaced"
    assert start_run(command()) == first
    second = chosen(command(algorithm__lr=0.5))
    assert starts_anew(second, "n0", ResumeMode.UNFINISHED)
    assert start_run(command(algorithm__lr=0.5)) == second
    assert not starts_anew(second, "n0", ResumeMode.UNFINISHED), "it continues"


def test_launch_resumes_with_as_many_nodes_as_the_run_had_last() -> None:
    run = start_run(launch_command(3))
    config, nodes = resumed_launch(Path("runs/latest"), {}, trust=True)
    assert (config.run.directory, nodes) == (run, 3)


@pytest.mark.parametrize(
    ("setting", "option", "same", "other"),
    [("run.directory", "--run-dir", "runs/latest", "copy"), ("preset", "--preset", "cartpole", "a2c-acrobot")],
)
def test_a_resume_refuses_an_option_that_it_cannot_honour(setting: str, option: str, same: str, other: str) -> None:
    run = start_run(launch_command())
    assert resumed_launch(run, {setting: same}, trust=True)[0].run.directory == run
    with pytest.raises(ConfigError, match=f"{option} {other}"):
        resumed_launch(run, {setting: other}, trust=True)


@pytest.mark.parametrize("setting", ["run.init_from", "run.steps_from"])
def test_a_repeated_launch_does_not_need_the_run_that_it_started_from(setting: str) -> None:
    config = load_config(None, {"preset": "dqn-cartpole", "environment.workers": 0, setting: "deleted"})
    with pytest.raises(Error, match="deleted"):
        preflight_here(config, ResumeMode.UNFINISHED)
    started = replace(launch_command(), config=config, manifest=make_manifest(config, None))
    run = start_run(started)
    _, report = preflight_here(config, ResumeMode.UNFINISHED)
    assert chosen(replace(started, manifest=report.manifest)) == run


@pytest.mark.parametrize(
    ("setting", "value", "is_change"),
    [
        ("run.eval_patience", 5, True),
        ("run.eval_args", {"level": 2}, True),
        ("node.device", "cpu", True),
        ("run.directory", "runs/mine", False),
        ("gossip.wait_for", 1, False),
    ],
)
def test_a_launch_attaches_only_if_that_ignores_none_of_its_settings(
    setting: str, value: object, is_change: bool
) -> None:
    """Without a change, a launch neither restarts a finished run on Slurm nor gives running nodes its settings."""
    settings = {"run.eval_every": 100, "run.eval_patience": 3}
    before = parse_manifest(make_manifest(load_config(None, settings), None).to_toml(), Path())
    now = make_manifest(load_config(None, {**settings, setting: value}), None)
    assert changed_settings(before, now).partition(" ")[0] == (setting if is_change else "")


def test_launch_does_not_resume_a_run_of_several_machines() -> None:
    with pytest.raises(ConfigError, match="zpala node of n0"):
        resumed_launch(start_run(command()), {}, trust=True)


def test_the_launcher_is_a_fact_of_the_run_and_not_of_its_hosts_file() -> None:
    launched = start_run(launch_command())
    hosts = (launched / "hosts.txt").read_text()
    by_hand = start_run(command(hosts=hosts))
    reserve_run(by_hand, hosts, LaunchInfo(launcher=LaunchMethod.SSH))
    assert read_facts(by_hand).launcher is LaunchMethod.MANUAL
    create_node_directory(launched, "n2", config_toml="", hosts_text=f"{hosts}n2 a:1\n", resume=True)
    assert read_facts(launched).launcher is LaunchMethod.LOCAL
    create_node_directory(launched, "n0", config_toml="", hosts_text=HOSTS, resume=True)
    assert read_facts(launched).launcher is LaunchMethod.MANUAL


def test_a_launch_on_other_machines_returns_to_a_finished_run_until_it_has_all_files() -> None:
    remote = replace(command(None), facts=LaunchInfo(launcher=LaunchMethod.SSH))
    run = start_run(remote, "budget")
    add_revision(run, remote.manifest)
    (run / UNFETCHED).touch()
    assert chosen(remote) == run
    assert chosen(replace(remote, hosts_text=HOSTS.replace("10.0.0", "10.0.1"))) != run, (
        "the old machines may still train"
    )
    (run / UNFETCHED).unlink()
    assert chosen(remote) != run


def test_only_a_run_that_continues_keeps_its_number_of_nodes() -> None:
    def count(again: Invocation, is_seed: bool = False) -> int | None:
        run = earlier_launch(replace(again, is_seed=is_seed))
        return run and read_facts(run).nodes

    start_run(launch_command(3))
    assert count(launch_command()) == 3
    assert count(launch_command(algorithm__gamma=0.5)) is None
    start_run(launch_command(5, run__seed=2), "budget")
    assert count(launch_command(run__seed=2)) is None
    assert count(launch_command(run__seed=2), is_seed=True) == 5, "--seeds doesn't repeat a finished seed"
    start_run(launch_command(6, run__directory="named"))
    assert count(launch_command(run__directory="named")) == 6


@pytest.mark.parametrize(
    ("file", "text", "reason"),
    [
        ("manifests/000001.toml", "", "damaged"),
        ("manifests/000001.toml", None, "missing"),
        ("run.json", '{"format_version": 4, "versions": {"zpala": "0.4.0"}}', "commit dbca81d0"),
        ("run.json", '{"format_version": 99, "versions": {"zpala": "9.0.0"}}', "Update zpala"),
    ],
)
def test_a_run_that_cannot_be_read_is_named(
    caplog: pytest.LogCaptureFixture, file: str, text: str | None, reason: str
) -> None:
    run = start_run(launch_command())
    (run / "nodes/n0" / file).unlink()
    if text is not None:
        (run / "nodes/n0" / file).write_text(text)
    assert choose_run(launch_command(), ResumeMode.UNFINISHED) != run
    assert f"{run} is not continued" in caplog.text
    assert reason in caplog.text
    with pytest.raises(RunDirectoryError, match=reason):
        choose_run(launch_command(run__directory=str(run)), ResumeMode.UNFINISHED)


def test_a_run_of_another_python_is_named_if_its_settings_differ(caplog: pytest.LogCaptureFixture) -> None:
    first = launch_command(algorithm__gamma=0.5)
    first.manifest.versions["python"] = "3.11.2"
    run = start_run(first)
    assert choose_run(launch_command(), ResumeMode.UNFINISHED) != run
    assert f"{run} is not continued, because algorithm.gamma" in caplog.text
