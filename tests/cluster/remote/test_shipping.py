"""Which files a machine gets, and how the settings name them there."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from zpala.cluster.remote.plan import claim_plan, new_plan
from zpala.cluster.remote.shipping import Shipment, data_files, with_own_paths
from zpala.config.precedence import load_config
from zpala.config.toml_files import toml_tables
from zpala.errors import ConfigError, RunDirectoryError
from zpala.gossip.hosts import parse_hosts
from zpala.runs.record import Record, SourceFile


def test_a_folder_is_shipped_without_runs_tools_and_loops(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("maps/a.xml", "runs/old/log.txt", ".git/config", "maps/.env", "venv/pyvenv.cfg"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "maps/up").symlink_to(tmp_path)
    assert data_files(tmp_path) == [tmp_path / "maps/a.xml"]
    with pytest.raises(ConfigError, match="--data"):
        data_files(tmp_path / "missing")


def test_the_settings_name_the_shipped_copies_of_the_recorded_code(tmp_path: Path) -> None:
    own, library = tmp_path / "work/mine.py", tmp_path / "editable/sim/core.py"
    own.parent.mkdir()
    own.write_text("edited since the start")
    settings: dict[str, object] = {
        "run.callbacks": [f"{own}:Log('a.py:b')"],
        "node.metrics_port": 9000,
    }
    settings |= {"gossip.topology": f"{tmp_path}/line.edges"}
    config = load_config(None, settings, {})
    sources = {
        "mine.py": SourceFile(path=str(own), checksum="", text="recorded"),
        "sim/core.py": SourceFile(path=str(library), checksum="", text=""),
    }
    values = config.values()
    record = Record(task="", settings=values, spaces={}, versions={}, sources=sources, objects={})
    plan = new_plan(tmp_path)
    plan.set_hosts(parse_hosts("a:1\nb:1", ""))
    plan.config = config.to_toml()
    plan.record = record.to_toml()

    shipment = Shipment(plan, plan.hosts[1], "/there")
    contents = {parcel.name: parcel.content for parcel in shipment.parcels()}
    assert contents[f"files{own}"] == b"recorded"
    assert f"files{tmp_path}/line.edges" in contents
    assert contents["node.key"] == plan.key_file(plan.hosts[1]).read_bytes()
    assert shipment.variables()["PYTHONPATH"] == f"/there/files{tmp_path}/editable"
    document = contents["config.toml"]
    assert isinstance(document, bytes)
    there = toml_tables(document.decode())
    assert there["run"]["callbacks"] == [f"/there/files{own}:Log('a.py:b')"]
    assert there["gossip"]["topology"] == f"/there/files{tmp_path}/line.edges"
    assert there["node"]["metrics_port"] == 9001
    back = toml_tables(with_own_paths(document, "/there").decode())
    assert back["run"]["callbacks"] == settings["run.callbacks"]


def test_a_run_can_be_moved_but_its_copy_does_not_get_its_nodes(tmp_path: Path) -> None:
    original = tmp_path / "a"
    original.mkdir()
    plan = new_plan(original)
    plan.set_hosts(parse_hosts("a:1", ""))
    plan.save()
    (original / "hosts.txt").write_text(plan.hosts_text)
    copy = shutil.copytree(original, tmp_path / "b")
    with pytest.raises(RunDirectoryError, match="this is a copy of"):
        claim_plan(copy)
    shutil.rmtree(original)
    assert claim_plan(copy).id == plan.id
