"""The user's files: encodings, imports of neighbouring modules, and spawned workers."""

import multiprocessing
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.waiting import LIMIT_S
from zpala.errors import ConfigError
from zpala.system.user_code.file_importer import forget_edited_files, import_file
from zpala.transport.hosts_watcher import HostsWatcher
from zpala.transport.keys import new_key, read_key
from zpala.transport.peers_option import read_hosts
from zpala.transport.topology_files import load_topology


@pytest.fixture(autouse=True)
def _imports(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    """Forgets the modules and folders of each test. Other modules stay, because some can't be imported twice."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    before = set(sys.modules)
    yield
    for name in set(sys.modules) - before:
        if str(getattr(sys.modules[name], "__file__", None) or "").startswith(str(tmp_path)):
            del sys.modules[name]


def write(path: Path, text: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def test_a_file_finds_its_neighbours_and_hides_no_installed_module(tmp_path: Path) -> None:
    """Both are called as modules of Python."""
    write(tmp_path / "mailbox.py", "LENGTH = 7")
    write(
        tmp_path / "wave.py",
        "from mailbox import LENGTH\ndef late():\n    import late_rules\n    return late_rules.LENGTH",
    )
    write(tmp_path / "late_rules.py", "LENGTH = 8")
    module = import_file(tmp_path / "wave.py")
    assert (module.LENGTH, module.late()) == (7, 8)
    assert import_file(tmp_path / "wave.py") is module
    import wave

    assert hasattr(wave, "open")


def test_the_threads_of_many_actors_can_import_a_file_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class SlowCache(dict[str, object]):
        def __delitem__(self, folder: str) -> None:
            time.sleep(0.05)
            super().__delitem__(folder)

    path = write(tmp_path / "simulator.py", "LENGTH = 7")
    import_file(path)
    monkeypatch.setattr(sys, "path_importer_cache", SlowCache(missing=None))
    with ThreadPoolExecutor(4) as threads:
        assert [module.LENGTH for module in threads.map(import_file, [path] * 4)] == [7] * 4


def test_files_of_one_name_stay_two_modules(tmp_path: Path) -> None:
    paths = [write(tmp_path / folder / "env.py", f"FOLDER = '{folder}'") for folder in ("a", "b")]
    assert [import_file(path).FOLDER for path in paths] == ["a", "b"]


def test_a_file_of_a_package_has_relative_imports(tmp_path: Path) -> None:
    write(tmp_path / "pack/__init__.py", "")
    write(tmp_path / "pack/rules.py", "LENGTH = 7")
    write(tmp_path / "pack/envs/__init__.py", "")
    path = write(tmp_path / "pack/envs/grid.py", "from ..rules import LENGTH\nfrom pack.rules import LENGTH as SAME")
    module = import_file(path)
    assert module.LENGTH == module.SAME == 7


def test_a_spawned_worker_finds_the_file_again(tmp_path: Path) -> None:
    write(tmp_path / "rules.py", "LENGTH = 7")
    path = write(tmp_path / "my-env.py", "from rules import LENGTH\ndef make():\n    return LENGTH")
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as workers:
        assert workers.submit(import_file(path).make).result(timeout=LIMIT_S) == 7


def test_a_name_that_no_module_has(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"can't import my\.env\.py: .* Rename"):
        import_file(write(tmp_path / "my.env.py", ""))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_text_of_a_windows_editor(tmp_path: Path, encoding: str) -> None:
    def save(name: str, text: str) -> Path:
        path = tmp_path / name
        path.write_bytes(text.replace("\n", "\r\n").encode(encoding))
        return path

    edges = save("ring.edges", "0 1\n1 2\n")
    assert load_topology(str(edges), 3).adjacency == (frozenset({1}), frozenset({0, 2}), frozenset({1}))
    hosts_txt = save("hosts.txt", "a 127.0.0.1:5670\n")
    _, hosts = read_hosts(hosts_txt)
    assert [host.name for host in hosts] == ["a"]
    watched = HostsWatcher(hosts_txt, hosts, load_topology("full", 1))
    save("hosts.txt", "a 127.0.0.1:5670\nb 127.0.0.1:5671\n")
    assert watched.poll() is None
    growth = watched.poll()
    assert growth is not None
    assert [host.name for host in growth.hosts] == ["a", "b"]
    key = new_key(tmp_path, "n0")
    key.path.write_bytes(key.path.read_text().replace("\n", "\r\n").encode(encoding))
    assert read_key(key.path) == key


def test_the_import_of_a_script_ends_where_it_trains(tmp_path: Path) -> None:
    """A node imports the script for its function, and must not train itself. The arguments are those of the node."""
    lines = [
        "import sys, zpala",
        "def make():",
        "    return sys.argv[1:]",
        "SEEN = sys.argv",
        "zpala.train(env=make)",
        "raise OSError",
    ]
    module = import_file(write(tmp_path / "script.py", "\n".join(lines)))
    assert module.SEEN[0] == str(tmp_path / "script.py")
    assert callable(module.make)
    assert sys.argv != module.SEEN


def test_an_edited_file_is_imported_again_only_on_request(tmp_path: Path) -> None:
    path = write(tmp_path / "mine.py", "GOAL = 1")
    first = import_file(path)
    forget_edited_files()
    assert import_file(path) is first
    write(path, "GOAL = 2")
    assert import_file(path).GOAL == 1
    forget_edited_files()
    assert import_file(path).GOAL == 2
