"""Run directories: layout, conflicts, atomic files."""

import errno
import json
import logging
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from zpala.errors import RunDirectoryError
from zpala.runs.directory import (
    NodeDirectory,
    create_node_directory,
    directory_name,
    node_directories,
    process_facts,
    write_atomically,
)


def create(run: Path, node: str = "n0", config: str = "c", hosts: str = "h") -> NodeDirectory:
    return create_node_directory(run, node, config_toml=config, hosts_text=hosts)


def test_the_layout(tmp_path: Path) -> None:
    run = tmp_path / "run"
    directory = create(run, "127.0.0.1:5670", "seed = 1\n", "127.0.0.1:5670\n")
    assert sorted(str(path.relative_to(run)) for path in run.rglob("*") if path.is_file()) == [
        "config.toml",
        "hosts.txt",
        "nodes/127.0.0.1_5670/config.toml",
        "nodes/127.0.0.1_5670/run.json",
        "run.json",
    ]
    facts = json.loads((directory.path / "run.json").read_text())
    assert facts["command"] == sys.orig_argv
    assert facts["versions"]["torch"]
    assert "finished" not in facts


def test_a_node_directory_that_exists_is_an_error_and_stays_as_it_is(tmp_path: Path) -> None:
    create(tmp_path / "run", config="first")
    with pytest.raises(RunDirectoryError, match="never overwrites"):
        create(tmp_path / "run", config="second")
    assert (tmp_path / "run/nodes/n0/config.toml").read_text() == "first"


def test_the_first_node_writes_the_shared_files(tmp_path: Path) -> None:
    create(tmp_path / "run", "n0", config="first")
    create(tmp_path / "run", "n1", config="second")
    assert (tmp_path / "run/config.toml").read_text() == "first"
    assert (tmp_path / "run/nodes/n1/config.toml").read_text() == "second"
    assert [path.name for path in node_directories(tmp_path / "run")] == ["n0", "n1"]


def test_a_node_that_joins_late_is_in_the_shared_list(tmp_path: Path) -> None:
    for node, hosts in (("n0", "n0 h:1\n"), ("n1", "n0 h:1\nn1 h:2\n"), ("n2", "n2 h:1\n")):  # n2 is of another run
        create(tmp_path, node, hosts=hosts)
    assert (tmp_path / "hosts.txt").read_text() == "n0 h:1\nn1 h:2\n"


def test_a_file_system_without_hard_links_will_do(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(source: object, target: object) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", refuse)
    for node in ("a", "b"):
        create_node_directory(tmp_path / "run", node, config_toml=f"# {node}\n", hosts_text="h:1\n")
    assert (tmp_path / "run/config.toml").read_text() == "# a\n"
    assert not list((tmp_path / "run").glob(".*.tmp"))


def test_a_place_that_cannot_be_written_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(RunDirectoryError, match=r"file.*--run-dir"):
        create(tmp_path / "file")


def test_a_node_whose_name_has_changed_is_told_why_it_does_not_resume(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    for number in (1, 2):
        create_node_directory(tmp_path, f"10.0.0.{number}:5670", config_toml="", hosts_text="a:1\n", resume=True)
        (tmp_path / f"nodes/10.0.0.{number}_5670/checkpoints/000001").mkdir(parents=True)
    (text,) = caplog.messages
    assert "no checkpoint of 10.0.0.2:5670, only of 10.0.0.1_5670: starting without one" in text


def test_a_resumed_node_replaces_the_addresses_and_its_settings(tmp_path: Path) -> None:
    hosts, config = tmp_path / "hosts.txt", tmp_path / "nodes/n0/config.toml"
    config.parent.mkdir(parents=True)
    hosts.write_text("n0 10.0.0.1:5670\n")
    config.write_text("a network\n")
    create_node_directory(tmp_path, "n0", config_toml="another\n", hosts_text="n0 10.0.0.9:5670\n", resume=True)
    assert (hosts.read_text(), config.read_text()) == ("n0 10.0.0.9:5670\n", "another\n")
    hosts.write_text("n0 10.0.0.9:5670\nn1 10.0.0.10:5670\n")  # the second was appended while the first one started
    create_node_directory(tmp_path, "n1", config_toml="", hosts_text="n0 10.0.0.9:5670\n", resume=True)
    assert "n1" in hosts.read_text()


def test_an_environment_may_change_the_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    directory = create(Path("run"))
    monkeypatch.chdir("/")
    directory.finish(0)
    assert json.loads((tmp_path / "run/nodes/n0/run.json").read_text())["exit_code"] == 0
    assert directory.checkpoints_path == tmp_path / "run/nodes/n0/checkpoints"


def test_the_environment_is_not_recorded_as_a_whole(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SOME_TOKEN", "hush")
    monkeypatch.setenv("SLURM_JOB_ID", "17")
    directory = create(tmp_path / "run")
    text = (directory.path / "run.json").read_text()
    assert "hush" not in text
    assert json.loads(text)["variables"]["SLURM_JOB_ID"] == "17"


@pytest.mark.slow
def test_a_resumed_node_continues_in_its_directory_and_lists_its_earlier_processes(tmp_path: Path) -> None:
    create(tmp_path / "run", config="first").finish(75)
    with pytest.raises(RunDirectoryError, match="still running"):  # this process holds it
        create_node_directory(tmp_path / "run", "n0", config_toml="second", hosts_text="h", resume=True)
    program = "import sys; from pathlib import Path; from zpala.runs.directory import create_node_directory as c\n"
    program += "node = c(Path(sys.argv[1]), 'n1', config_toml=sys.argv[2], hosts_text='h', resume=True)\n"
    program += "node.finish(int(sys.argv[3]))"
    for config, status in (("first", 75), ("second", 0)):
        subprocess.run([sys.executable, "-c", program, str(tmp_path / "run"), config, str(status)], check=True)
    assert (tmp_path / "run/nodes/n1/config.toml").read_text() == "second"
    facts = json.loads((tmp_path / "run/nodes/n1/run.json").read_text())
    assert (facts["exit_code"], [earlier["exit_code"] for earlier in facts["earlier"]]) == (0, [75])


def test_a_directory_that_is_no_run(tmp_path: Path) -> None:
    with pytest.raises(RunDirectoryError, match="is not a run directory"):
        node_directories(tmp_path / "absent")


@pytest.mark.usefixtures("bucket")
def test_the_newest_run_is_latest(tmp_path: Path) -> None:
    for name in ("first", "second"):
        create(tmp_path / "runs" / name)
    latest = tmp_path / "runs" / "latest"
    assert latest.resolve().name == "second"
    assert create(latest, "n1").path == tmp_path / "runs/second/nodes/n1"  # --run-dir runs/latest
    assert latest.resolve().name == "second"


@pytest.mark.parametrize(
    ("name", "component"),
    [
        ("n0", "n0"),
        ("10.0.0.1:5670", "10.0.0.1_5670"),
        ("[::1]:5670", "1_5670"),
        ("../x", "x"),
        ("..", "_"),
        ("a/b", "a_b"),
    ],
)
def test_names_become_one_path_component(name: str, component: str) -> None:
    assert directory_name(name) == component


def test_an_atomic_write_leaves_no_partial_file(tmp_path: Path) -> None:
    write_atomically(tmp_path / "f", "one")
    write_atomically(tmp_path / "f", "two")
    assert [path.name for path in tmp_path.iterdir()] == ["f"]
    assert (tmp_path / "f").read_text() == "two"


@pytest.mark.parametrize("name", ["checkpoints", "log.txt", "checkpoints/final"])
def test_a_node_does_not_resume_through_a_link(tmp_path: Path, name: str) -> None:
    link = create(tmp_path / "run").path / name
    link.parent.mkdir(exist_ok=True)
    link.symlink_to(tmp_path)
    with pytest.raises(RunDirectoryError, match=f"{name} is a link"):
        create_node_directory(tmp_path / "run", "n0", config_toml="c", hosts_text="h", resume=True)


def test_the_recorded_command_has_no_exported_values(monkeypatch: pytest.MonkeyPatch) -> None:
    command = shlex.split("zpala launch --export 'TOKEN=a b' --export=KEY=c --export NAME --setup 'login d' -v")
    monkeypatch.setattr(sys, "orig_argv", command)
    hidden = "zpala launch --export TOKEN=... --export=KEY=... --export NAME --setup ... -v"
    assert process_facts()["command"] == hidden.split()
