"""Which files a machine gets, and how the settings find them there."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.faults.machines import make_key
from zpala.cluster.plan import exported, load_plan, new_plan
from zpala.cluster.remote.connection import with_real_address
from zpala.cluster.remote.file_sync import FileChanged, LocalFolder
from zpala.cluster.remote.upload_bundle import UploadBundle, data_files
from zpala.config.precedence import load_config
from zpala.errors import ConfigError, RunDirectoryError
from zpala.gossip.hosts import parse_hosts
from zpala.runs.directory import LaunchInfo, LaunchMethod, write_facts
from zpala.runs.manifest import Manifest, SourceFile, _at_origin
from zpala.system.user_code.file_importer import SHIPPED_VARIABLE
from zpala.transport.keys import new_key
from zpala.transport.token import new_token

needs_ssh = pytest.mark.skipif(shutil.which("ssh") is None, reason="needs the package openssh-client")


@pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
@needs_ssh
def test_a_folder_is_shipped_without_runs_tools_loops_and_secrets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    subprocess.run(["git", "init", "-q"], check=True)
    for name in (
        "maps/crash.key",
        "runs/old/log.txt",
        "maps/.env",
        "venv/pyvenv.cfg",
        "maps/token.txt",
        "weather/rain.csv",
    ):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("12345")
    (tmp_path / ".gitignore").write_text("token.txt\nweather/\n")
    (tmp_path / "maps/up").symlink_to(tmp_path)
    new_key(tmp_path / "maps", "node")
    make_key(tmp_path / "maps/login")
    (tmp_path / "maps/secret").write_text(new_token())
    data, line = data_files([tmp_path])
    assert list(data) == ["maps/crash.key", "maps/login.pub"]
    assert "2 file(s)" in line
    assert "weather, maps/login, maps/node.key and 2 more" in line
    assert list(data_files([tmp_path / "weather", tmp_path / "maps/token.txt"])[0]) == [
        "weather/rain.csv",
        "maps/token.txt",
    ]
    with pytest.raises(ConfigError, match="--data"):
        data_files([tmp_path / "missing"])


def test_the_settings_find_the_shipped_copies_of_the_recorded_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, library, prices = tmp_path / "work/mine.py", tmp_path / "editable/sim/core.py", tmp_path / "prices"
    own.parent.mkdir()
    for file in (own, prices, tmp_path / "line.edges"):
        file.write_text("edited since the start")
    callbacks = [f"{own}:Log('a.py:b')"]
    config = load_config(
        None, {"run.callbacks": callbacks, "node.probe_port": 9000, "gossip.topology": f"{tmp_path}/line.edges"}
    )
    sources = {
        "mine.py": SourceFile(path=str(own), checksum="", text="recorded"),
        "sim/core.py": SourceFile(path=str(library), checksum="", text=""),
    }
    manifest = Manifest(
        task="",
        settings=config.values(),
        spaces={},
        versions={},
        sources=sources,
        objects={},
        data=data_files([prices])[0],
    )
    plan = new_plan(tmp_path, remote=True)
    plan.set_hosts(parse_hosts("a:1\nb:1", "").hosts)
    plan.config = config.to_toml()
    plan.manifest = manifest.to_toml()
    plan.variables = {"PYTHONPATH": "/exported"}

    there = tmp_path / "there"
    shipment = UploadBundle(plan, plan.hosts[1], str(there))
    shipment.send(LocalFolder(there))
    assert Path(f"{there}/files{own}").read_text() == "recorded"
    assert (there / "node.key").read_bytes() == plan.key_file(plan.hosts[1]).read_bytes()
    assert shipment.variables()["PYTHONPATH"] == f"{there}/files{tmp_path}/editable:/exported"
    monkeypatch.setenv(SHIPPED_VARIABLE, shipment.variables()[SHIPPED_VARIABLE])
    settings = load_config(there / "config.toml", {}).values()
    assert settings["run.callbacks"] == [f"{there}/files{own}:Log('a.py:b')"]
    assert settings["gossip.topology"] == f"{there}/files{tmp_path}/line.edges"
    assert settings["node.probe_port"] == 9001
    assert _at_origin(settings["run.callbacks"]) == callbacks

    prices.write_text("edited once again, too")
    shipment.send(LocalFolder(there))  # This machine has the earlier version.
    with pytest.raises(FileChanged, match="prices"):
        shipment.send(LocalFolder(tmp_path / "late"))


def test_a_run_can_be_moved_but_its_copy_does_not_get_its_nodes(tmp_path: Path) -> None:
    original = tmp_path / "a"
    original.mkdir()
    plan = new_plan(original, remote=True)
    plan.set_hosts(parse_hosts("kim@a:1 python=/opt/python", "").hosts)
    plan.save()
    write_facts(original, LaunchInfo(launcher=LaunchMethod.SSH, id=plan.id))
    assert "kim" not in plan.hosts_text
    assert "python" not in plan.hosts_text, "a run directory names no program"
    copy = shutil.copytree(original, tmp_path / "b")
    with pytest.raises(RunDirectoryError, match="this is a copy of"):
        load_plan(copy)
    shutil.rmtree(original)
    assert [(host.login, host.python) for host in load_plan(copy).hosts] == [("kim@a", "/opt/python")]


@needs_ssh
def test_a_name_that_only_ssh_knows_gets_its_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "config").write_text(
        "Host Big.invalid localhost\n HostName 10.0.0.7\nHost tunnel.invalid\n HostName 127.0.0.1\n"
    )
    (tmp_path / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {tmp_path}/config "$@"\n')
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    hosts = [with_real_address(host) for host in parse_hosts("kim@Big.invalid:1\na localhost:2\ntunnel.invalid:3", "")]
    assert [host.line for host in hosts] == ["10.0.0.7:1", "a localhost:2", "tunnel.invalid:3"]
    assert hosts[0].login == "kim@Big.invalid"


def test_only_named_variables_are_exported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LICENCE", "here")
    assert exported(["LICENCE", "FLAGS=a=b", "EMPTY="]) == {"LICENCE": "here", "FLAGS": "a=b", "EMPTY": ""}
    for text in ("NOT_SET_HERE", "A,B", "ZPALA_RESUME=never"):
        with pytest.raises(ConfigError, match="--export"):
            exported([text])
