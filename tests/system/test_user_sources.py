"""The user's source files behind a name, and their checksums."""

import hashlib
import sys
from pathlib import Path

import gymnasium
import pytest

from tests.system.stored_names import name_of
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.stepping.preflight import try_environment
from zpala.system.user_code.imports import load
from zpala.system.user_code.source_discovery import checksum, source_files

ENTRY = """
import json, numpy, zpala.errors
from sim.envs import grid
def make():
    import spaced.inner.late
    gymnasium.register("Maze-v0", entry_point="maze:Maze")
    importlib.import_module("plugin")
if __name__ == "__main__":
    import unused
"""
PROJECT = {
    "entry.py": ENTRY,
    "sim/__init__.py": "",
    "sim/rules.py": "import entry",
    "sim/envs/__init__.py": "",
    "sim/envs/grid.py": "from ..rules import GOAL\nfrom . import walls",
    "sim/envs/walls.py": "",
    "spaced/inner/late.py": "",
    "maze.py": "",
    "plugin.py": "raise SystemExit",
}


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name, text in {**PROJECT, "unused.py": "", "sim/unused.py": "", "numpy/notes.py": ""}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(sys, "path", list(sys.path))
    return tmp_path


@pytest.mark.parametrize(
    "name", ["{project}/entry.py:make", "{project}/sim/envs/grid.py:Grid('a:b')", "entry:make", "sim.rules:Rule"]
)
def test_a_name_leads_to_all_files_that_it_imports(project: Path, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if "{project}" not in name:
        monkeypatch.chdir(project)
    assert source_files([name.format(project=project), "CartPole-v1", "a2c"]) == {
        file: project / file for file in PROJECT
    }


def test_a_package_on_the_path_is_the_users_unless_it_is_installed(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    installed = project / "site-packages"
    installed.mkdir()
    (installed / "library.py").touch()
    sys.path += [str(project), str(installed)]
    monkeypatch.setitem(gymnasium.registry, "Maze-v0", gymnasium.envs.registration.EnvSpec("Maze-v0", "maze:Maze"))
    assert source_files(["library:Maze-v0"]) == {"maze.py": project / "maze.py"}


def test_a_library_that_pip_has_put_into_a_folder_is_not_the_users(project: Path) -> None:
    (project / "sim-1.0.dist-info").mkdir()
    (project / "sim-1.0.dist-info/RECORD").write_text("".join(f"{name},,\n" for name in PROJECT if "sim/" in name))
    assert sorted(source_files([f"{project}/entry.py:make"])) == sorted(name for name in PROJECT if "sim/" not in name)


def test_the_files_are_the_same_whether_or_not_the_environment_is_created_here(project: Path) -> None:
    """A node with workers doesn't create it, and was refused by a node without workers."""
    for module in ("imported_early", "imported_late"):
        (project / module).mkdir()
        (project / module / f"{module}_solver.py").touch()
    (project / "adapter.py").write_text(
        f"import sys, gymnasium\nsys.path.append('{project}/imported_early')\nimport imported_early_solver\n"
        f"def make():\n    sys.path.append('{project}/imported_late')\n    import imported_late_solver\n"
        "    return gymnasium.make('CartPole-v1')"
    )
    name = f"{project}/adapter.py:make"
    load(name)
    before = source_files([name])
    try_environment(EnvironmentConfig(id=name, num_envs=1, workers=0), deterministic=True)
    assert "imported_late_solver" in sys.modules
    assert list(source_files([name])) == list(before) == ["adapter.py", "imported_early_solver.py"]


def test_a_stored_object_leads_to_the_files_that_it_imports(project: Path) -> None:
    def make() -> None:
        from spaced.inner import late  # type: ignore[import-not-found]  # noqa: F401

    sys.path.append(str(project))
    assert list(source_files([name_of(make)])) == ["spaced/inner/late.py"]


def test_a_folder_may_have_brackets_in_its_name(project: Path) -> None:
    file = project / "old (2)" / "env.py"
    file.parent.mkdir()
    file.touch()
    assert source_files([f"{file}:make"]) == source_files([f"{file}:Mine(1)"]) == {"env.py": file}


def test_two_files_of_one_name_are_both_listed(project: Path) -> None:
    other = project / "spaced" / "maze.py"
    other.touch()
    assert source_files([f"{project}/maze.py:Maze", f"{other}:Maze"]) == {
        "maze.py": project / "maze.py",
        "2/maze.py": other,
    }


def test_line_endings_do_not_change_a_checksum(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_bytes(b"a = 1\r\n")
    assert checksum(tmp_path / "mine.py") == hashlib.sha256(b"a = 1\n").hexdigest()
