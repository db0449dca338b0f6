"""Jobs that start late get the topology of their launch."""

from pathlib import Path

import pytest

from tests.environments.pools import environment_spec
from zpala.config.precedence import load_config
from zpala.runs.code_snapshot import FOLDER, take_snapshot
from zpala.runs.manifest import make_manifest
from zpala.system.user_code.file_importer import SNAPSHOT_VARIABLE
from zpala.transport.topology_files import load_topology


@pytest.mark.parametrize(
    ("name", "text"), [("pair.edges", "0 1"), ("pair.py", "def neighbours(index, size): return {1 - index}")]
)
def test_a_topology_outlives_changes_of_its_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, text: str
) -> None:
    file = tmp_path / name
    file.write_text(text)
    config = load_config(None, {"gossip.topology": str(file)})
    take_snapshot(tmp_path, make_manifest(config, environment_spec("CartPole-v1")))
    monkeypatch.setenv(SNAPSHOT_VARIABLE, str(tmp_path / FOLDER))
    file.write_text("half an edit")
    assert load_topology(str(file), 2).neighbours(0) == {1}
    file.unlink()
    assert load_topology(str(file), 2).neighbours(0) == {1}
