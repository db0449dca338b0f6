"""Fetching the files of a node through a real helper on this machine."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from tests.faults.machines import wait_until
from tests.runs.test_checkpoints import content, folder
from zpala.cluster.remote.connection import Unreachable
from zpala.cluster.remote.node import RemoteNode
from zpala.cluster.remote.plan import new_plan
from zpala.cluster.remote.shipping import Parcel, send
from zpala.errors import RunDirectoryError
from zpala.gossip.hosts import parse_hosts
from zpala.runs.checkpoints import checkpoint_paths, load_checkpoint

pytestmark = pytest.mark.slow


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RemoteNode]:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    host = parse_hosts("n0 127.0.0.1:1", "")[0]
    with closing(RemoteNode(new_plan(tmp_path), host, tmp_path / "run")) as node:
        yield node


def original(node: RemoteNode) -> Path:
    return Path(node.folder, "run/nodes/n0")


def test_the_copy_follows_a_node_that_ends_and_resumes(node: RemoteNode, tmp_path: Path) -> None:
    copy = tmp_path / "run/nodes/n0"
    for number, final in enumerate((False, True, False, False, False, False)):
        folder(original(node)).write(content(number), final=final)
        with (original(node) / "log.txt").open("a") as log:
            log.write(str(number))
        node.fetch_all()
        assert load_checkpoint(copy, complete=True).state["updates"] == number
    names = [path.name for path in checkpoint_paths(copy / "checkpoints")]
    assert names == [path.name for path in checkpoint_paths(original(node) / "checkpoints")]
    assert (copy / "log.txt").read_text() == "012345"


def test_a_machine_with_an_older_state_does_not_replace_the_copy(
    node: RemoteNode,
    tmp_path: Path,
) -> None:
    folder(original(node)).write(content(1, env_steps=10), final=True)
    snapshot = shutil.copytree(original(node), tmp_path / "snapshot")
    folder(original(node)).write(content(6, env_steps=60), final=True)
    node.fetch_all()
    shutil.rmtree(original(node))
    snapshot.rename(original(node))
    node.fetch_all()
    assert load_checkpoint(tmp_path / "run/nodes/n0").state["updates"] == 6
    node.call(type(None), "set_aside")
    assert not node.view().checkpoints, "so the next start ships the copy"
    assert len(list(Path(node.folder).glob("outdated-*/run/nodes/n0/checkpoints/final"))) == 1


def test_edited_and_removed_data_leaves_the_machine(node: RemoteNode, tmp_path: Path) -> None:
    file = tmp_path / "map"
    for modified_ns, names in ((1, ["a", "b"]), (2, ["a"])):
        file.write_text(str(modified_ns))
        os.utime(file, ns=(modified_ns, modified_ns))
        send(node._open()[0], [Parcel(f"files/{name}", file) for name in names])
        Path(node.folder, "files/output").write_text("of the simulator")
        node.call(type(None), "keep_shipped", names=[f"files/{name}" for name in names])
    files = {path.name: path.read_text() for path in Path(node.folder, "files").iterdir()}
    assert files == {"a": "2", "output": "of the simulator"}


@pytest.mark.parametrize("fault", ["cut short", "another path", "too large"])
def test_a_bad_checkpoint_does_not_replace_a_good_one(
    node: RemoteNode,
    tmp_path: Path,
    fault: str,
) -> None:
    folder(original(node)).write(content(1), final=True)
    node.fetch_all()
    bad = folder(original(node)).write(content(2), final=True)
    if fault == "another path":
        manifest = json.loads((bad / "manifest.json").read_text())
        manifest["files"]["/dev/zero"] = ""
        (bad / "manifest.json").write_text(json.dumps(manifest))
    else:
        os.truncate(bad / "model.safetensors", 10 if fault == "cut short" else 1 << 43)
    with pytest.raises(RunDirectoryError):
        node.fetch_all()
    assert [path.name for path in (tmp_path / "run/nodes/n0/checkpoints").iterdir()] == ["final"]
    assert load_checkpoint(tmp_path / "run/nodes/n0").state["updates"] == 1


def test_a_connection_that_ends_during_a_copy_leaves_no_checkpoint(
    node: RemoteNode,
    tmp_path: Path,
) -> None:
    written = folder(original(node)).write(content(1))
    view = node.view()
    (written / "model.safetensors").unlink()
    os.mkfifo(written / "model.safetensors")  # the helper hangs here, after the first files
    copy = tmp_path / "run/nodes/n0/checkpoints"

    def cut() -> None:
        wait_until(lambda: list(copy.glob(".*/state.json")))
        assert not checkpoint_paths(copy)
        node.close()

    with ThreadPoolExecutor() as pool:
        cutting = pool.submit(cut)
        with pytest.raises(Unreachable):
            node.fetch(view)
        cutting.result()
    assert not list(copy.iterdir())
