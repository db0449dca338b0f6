"""Shipping and fetching the files of a node, through a real helper on this machine."""

import json
import os
import shutil
import signal
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

import pytest

from tests.experience.test_files import HEADER, positions, write
from tests.runs.test_checkpoints import content, folder
from zpala.cluster.plan import new_plan
from zpala.cluster.reconciler import FetchFiles, ProcessStage, SignalNode
from zpala.cluster.remote import mirror
from zpala.cluster.remote.backend import SshBackend, _RemoteFolder
from zpala.cluster.remote.file_sync import FileChanged, FileInfo, LocalFolder, Range, copy, node_files
from zpala.errors import Error, RunDirectoryError
from zpala.experience.files import LogFileWriter, log_files
from zpala.gossip.hosts import parse_hosts
from zpala.runs.checkpoints import checkpoint_paths, load_checkpoint
from zpala.runs.directory import lock
from zpala.system.paths import file_digest

pytestmark = pytest.mark.slow


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SshBackend]:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    host = parse_hosts("n0 127.0.0.1:1", "")[0]
    with closing(SshBackend(new_plan(tmp_path, remote=True), host, tmp_path / "run")) as node:
        yield node


def there(node: SshBackend) -> Path:
    return Path(node._open()[1].folder)


def original(node: SshBackend) -> Path:
    return there(node) / "run/nodes/n0"


def fetch(node: SshBackend) -> None:
    node.perform(FetchFiles(0))
    assert node.observe().fetched


def test_the_copy_follows_a_node_that_ends_and_resumes(node: SshBackend, tmp_path: Path) -> None:
    copied = tmp_path / "run/nodes/n0"
    for number, final in enumerate((False, True, False, False, False, False)):
        folder(original(node)).write(content(number), final=final)
        with (original(node) / "log.txt").open("a") as log:
            log.write(str(number))
        assert not node.observe().fetched
        fetch(node)
        assert load_checkpoint(copied, complete=True).state["updates"] == number
    assert node_files(copied) == node_files(original(node))
    assert (copied / "log.txt").read_text() == "012345"


def steps_in(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in log_files(directory)}


def test_the_copy_follows_the_steps_of_a_machine(
    node: SshBackend, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes: list[int] = []
    read = _RemoteFolder.read

    def counted(self: _RemoteFolder, ranges: Sequence[Range]) -> list[bytes]:
        sizes.extend(size for _, _, size in ranges)
        return read(self, ranges)

    monkeypatch.setattr(_RemoteFolder, "read", counted)
    copied = tmp_path / "run/nodes/n0"
    original(node).mkdir(parents=True)
    with closing(LogFileWriter(original(node), HEADER, 200_000)) as writer:
        for first in range(0, 40_000, 1000):
            write(writer, first, first + 1000)
            fetch(node)
            assert steps_in(copied) == steps_in(original(node))
    assert positions(copied)[0] > 0, "the machine has deleted steps"
    assert sum(sizes) < 1.1 * 8 * 40_000, "each byte came once"

    *_, newest = log_files(original(node))
    newest.write_bytes(os.urandom(2 * newest.stat().st_size))
    fetch(node)
    fetched = steps_in(copied)
    assert fetched == steps_in(original(node))

    os.truncate(newest, 100)
    fetch(node)
    for path in reversed(log_files(original(node))):  # A new machine gets the oldest file first.
        path.unlink()
        fetch(node)
    assert steps_in(copied) == fetched


def test_steps_delay_no_checkpoint_while_a_node_trains(
    node: SshBackend, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fetch_while_training() -> int:
        view = node._view().model_copy(update={"stage": ProcessStage.TRAINING})
        node._mirror.fetch(lambda name: LocalFolder(original(node) / name), view)
        return sum(map(len, steps_in(tmp_path / "run/nodes/n0").values()))

    folder(original(node)).write(content(1), final=True)
    with closing(LogFileWriter(original(node), HEADER, 200_000)) as writer:
        write(writer, 0, 5000)
    with monkeypatch.context() as patch:
        patch.setattr(mirror, "STEPS_RESERVE_BYTES", shutil.disk_usage(tmp_path).total)
        assert fetch_while_training() == 0
    assert load_checkpoint(tmp_path / "run/nodes/n0").state["updates"] == 1
    monkeypatch.setattr(mirror, "STEPS_RESERVE_BYTES", 0)
    monkeypatch.setattr(mirror, "STEPS_BYTES", 1000)
    assert [fetch_while_training(), fetch_while_training()] == [1000, 2000]
    fetch(node)
    assert positions(tmp_path / "run/nodes/n0") == list(range(5000))


def test_a_machine_with_an_older_state_does_not_replace_the_copy(node: SshBackend, tmp_path: Path) -> None:
    folder(original(node)).write(content(1, env_steps=10), final=True)
    snapshot = shutil.copytree(original(node), tmp_path / "snapshot")
    folder(original(node)).write(content(6, env_steps=60), final=True)
    fetch(node)
    shutil.rmtree(original(node))
    snapshot.rename(original(node))
    fetch(node)
    assert load_checkpoint(tmp_path / "run/nodes/n0").state["updates"] == 6
    node.call(type(None), "set_aside")
    assert not node._view().files, "so the next start ships the copy"
    assert len(list(there(node).glob("outdated-*/run/nodes/n0/checkpoints/final"))) == 1


def test_an_edit_is_shipped_although_size_and_time_are_the_same(node: SshBackend, tmp_path: Path) -> None:
    file = tmp_path / "map"
    source = LocalFolder(tmp_path, contents={"files/a": file, "files/b": file})
    for text, names in (("1", ["files/a", "files/b"]), ("2", ["files/a"])):
        file.write_text(text)
        os.utime(file, ns=(1, 1))
        copy(source, _RemoteFolder(node, Path()), dict.fromkeys(names, FileInfo(1, file_digest(file))))
        (there(node) / "files/output").write_text("of the simulator")
        node.call(type(None), "keep_shipped", digests=dict.fromkeys(names, file_digest(file)))
    with pytest.raises(FileChanged):
        copy(source, _RemoteFolder(node, Path()), {"files/a": FileInfo(1, 32 * "0")})
    assert {path.name: path.read_text() for path in (there(node) / "files").iterdir()} == {
        "a": "2",
        "output": "of the simulator",
    }

    folder(original(node)).write(content(1), final=True)
    fetch(node)
    (there(node) / "files/a").write_text("changed by the simulator")
    assert node.tidy() == str(there(node))
    assert sorted(path.name for path in there(node).rglob("*")) == ["a", "files", "output", "shipped.json"]
    aside = Path(node.call(str, "set_aside_changed", digests={"files/output": file_digest(file)}))
    assert (aside / "files/a").read_text() == "changed by the simulator"
    assert (aside / "files/output").read_text() == "of the simulator"
    assert not list((there(node) / "files").iterdir()), "so the next upload overwrites nothing"
    shutil.rmtree(aside)
    shutil.rmtree(there(node) / "files")
    assert node.tidy() == ""
    assert not list((tmp_path / "home").iterdir())


@pytest.mark.parametrize("fault", ["cut short", "another path", "a word for a number"])
def test_a_bad_checkpoint_does_not_replace_a_good_one(node: SshBackend, tmp_path: Path, fault: str) -> None:
    folder(original(node)).write(content(1), final=True)
    fetch(node)
    bad = folder(original(node)).write(content(2, cluster_env_steps="many" if "word" in fault else 1), final=True)
    if fault == "another path":
        manifest = json.loads((bad / "checksums.json").read_text())
        manifest["files"]["/dev/zero"] = ""
        (bad / "checksums.json").write_text(json.dumps(manifest))
    elif fault == "cut short":
        os.truncate(bad / "model.safetensors", 10)
    fetch(node)
    assert "its checkpoint final is not fetched" in node.output.pop()
    assert sorted(path.name for path in (tmp_path / "run/nodes/n0/checkpoints").iterdir()) == ["000001", "final"]
    assert load_checkpoint(tmp_path / "run/nodes/n0").state["updates"] == 1
    assert node.tidy()
    assert bad.exists(), "it is the only copy"


@pytest.mark.parametrize(
    ("name", "entry"),
    [
        ("checkpoints/final/model.safetensors", FileInfo(1 << 60, 32 * "0")),
        ("run.json", FileInfo(10**9, 32 * "0")),
        ("run.json", FileInfo(1, "")),
    ],
)
def test_a_machine_cannot_fill_the_disk_or_the_memory(
    node: SshBackend, tmp_path: Path, name: str, entry: FileInfo
) -> None:
    view = node._view().model_copy(update={"files": {name: entry}})
    with pytest.raises(RunDirectoryError):
        node._mirror.fetch(lambda path: _RemoteFolder(node, Path(path)), view)
    assert not checkpoint_paths(tmp_path / "run/nodes/n0/checkpoints")


def test_a_node_that_has_got_a_signal_is_not_asked_for_its_status(node: SshBackend) -> None:
    """``zpala stop`` would wait for the answer long after the node's end."""
    node._answer_s = 15.0
    there(node).mkdir(parents=True)
    (there(node) / "launch").write_text(node._plan.launch)
    (there(node) / "pid").write_text(str(os.getpid()))
    descriptor = lock(there(node))
    with pytest.raises(Error, match=r"hosts\.txt"):  # The question needs this file.
        node.observe()
    node.perform(SignalNode(0, signal.SIGCONT))
    assert node.observe().stage is ProcessStage.TRAINING
    os.close(descriptor)


def test_the_model_of_a_finished_run_is_fetched_after_an_extension(node: SshBackend, tmp_path: Path) -> None:
    folder(original(node)).write(content(1, finish_reason="budget", budget=100), final=True)
    folder(original(node)).write(content(2))
    fetch(node)
    assert load_checkpoint(tmp_path / "run/nodes/n0/checkpoints/final-100").state["updates"] == 1


def test_tidying_deletes_no_file_that_was_not_fetched(node: SshBackend) -> None:
    folder(original(node)).write(content(1), final=True)
    log = original(node) / "log.txt"
    log.write_text("fetched")
    fetch(node)
    unfetched = [log, *(place / "mine.csv" for place in (there(node), there(node) / "run", original(node)))]
    for file in unfetched:
        file.write_text("fetched? no")
    assert node.tidy() == str(there(node))
    assert {path for path in there(node).rglob("*") if path.is_file()} == set(unfetched)
