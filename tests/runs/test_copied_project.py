"""A run that is copied with its project uses the files of the copy."""

import importlib
import shutil
import sys
from pathlib import Path

import pytest

from zpala.config.precedence import load_config
from zpala.config.python_values import as_settings
from zpala.errors import RunDirectoryError
from zpala.runs.code_trust import note_as_trusted, settings_for_playing, settings_for_resuming
from zpala.runs.directory import create_node_directory
from zpala.runs.manifest import Manifest, add_revision, make_manifest
from zpala.system.user_code.source_discovery import source_files

PLANT = "import gymnasium\nimport tariffs\n\ndef make():\n    return gymnasium.make('CartPole-v1')\n"


@pytest.fixture
def original(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    project = tmp_path / "original"
    project.mkdir()
    (project / "plant.py").write_text(PLANT)
    (project / "tariffs.py").write_text("STEP = 1.0\n")
    (project / "graph.py").write_text("def edges(n):\n    return []\n")
    monkeypatch.chdir(project)
    monkeypatch.setattr(sys, "path", [str(project), *sys.path])
    return project


def train(run: Path, env: object) -> Manifest:
    config = load_config(None, as_settings({"environment.id": env, "gossip.topology": "graph.py"}))
    node = create_node_directory(run, "n0", config_toml=config.to_toml(), hosts_text="", resume=True)
    manifest = add_revision(node.path, make_manifest(config, None))
    note_as_trusted(manifest)
    return manifest


def folders_of(env: str) -> set[Path]:
    return {path.parent for path in source_files([env]).values()}


def test_resuming_and_playing_use_the_copy_also_from_another_folder(original: Path) -> None:
    manifest = train(Path("runs/a"), "plant.py:make")
    copy = Path(shutil.copytree(original, original.with_name("copy")))
    run = (copy / "runs/a").rename(copy / "runs/b")
    config = settings_for_resuming(run, {}, trust=True)
    assert folders_of(config.environment.id) == {copy}
    assert config.gossip.topology == str(copy / "graph.py")
    # After a resume in the copy, an older checkpoint still names the original files.
    create_node_directory(run, "n0", config_toml="", hosts_text="", resume=True)
    (run / "run.json").unlink()
    for place in (run, run / "best", run / "nodes/n0/checkpoints/000001"):
        assert folders_of(settings_for_playing(manifest, place, {}, trust=True).environment.id) == {copy}


def test_a_changed_copy_needs_trust(original: Path) -> None:
    train(Path("runs/a"), "plant.py:make")
    copy = Path(shutil.copytree(original, original.with_name("copy")))
    (copy / "tariffs.py").write_text("STEP = 100.0\n")
    with pytest.raises(RunDirectoryError, match="--trust"):
        settings_for_resuming(copy / "runs/a", {}, trust=False)


def test_a_pickled_function_imports_from_the_copy(original: Path) -> None:
    tariffs = importlib.import_module("tariffs")
    train(Path("runs/a"), lambda: tariffs.STEP)
    del sys.modules["tariffs"]
    copy = Path(shutil.copytree(original, original.with_name("copy")))
    assert folders_of(settings_for_resuming(copy / "runs/a", {}, trust=True).environment.id) == {copy}


def test_a_run_that_has_moved_alone_keeps_the_original_files(original: Path) -> None:
    train(Path("runs/a"), "plant.py:make")
    moved = Path(shutil.move("runs/a", original.with_name("backup")))
    assert folders_of(settings_for_resuming(moved, {}, trust=False).environment.id) == {original}


def test_a_run_outside_of_the_copy_names_the_original_file_that_runs(
    original: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    run = original.with_name("scratch")
    train(run, "plant.py:make")
    monkeypatch.chdir(shutil.copytree(original, original.with_name("copy")))
    settings_for_resuming(run, {}, trust=True)
    assert not caplog.text
    Path("tariffs.py").write_text("STEP = 100.0\n")
    settings_for_resuming(run, {}, trust=True)
    assert f"runs {original / 'tariffs.py'}" in caplog.text
