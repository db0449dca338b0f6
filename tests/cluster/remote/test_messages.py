"""The launcher doesn't trust what a machine answers."""

from __future__ import annotations

import io

import pytest

from zpala.cluster.remote.connection import printable
from zpala.cluster.remote.messages import MESSAGE_MAX, PING, NodeView, encode, receive

PROCESS = {"running": True, "checked": False, "started": True, "exit_code": None}
FILES = {"growing": {"log.txt": 1}, "replaced": {}, "checkpoints": {}}
VIEW = {**PROCESS, **FILES, "output": b"", "output_size": 0}
CHECKPOINT = {"fingerprint": "", "sizes": {"state.json": 1}}


@pytest.mark.parametrize(
    "files",
    [
        {"growing": {"../../hosts.txt": 1}},
        {"growing": {"/etc/log.txt": 1}},
        {"growing": {"log.txt\n": 1}},
        {"growing": {"tb/events.out.tfevents.1/../../../x": 1}},
        {"growing": {"log.txt": -1}},
        {"replaced": {"env.py": {"size": 1, "version": ""}}},
        {"checkpoints": {"..": CHECKPOINT}},
        {"checkpoints": {"final": {**CHECKPOINT, "sizes": {"../run.json": 1}}}},
    ],
)
def test_a_machine_can_name_only_the_files_of_its_node(files: dict[str, object]) -> None:
    NodeView.model_validate({**VIEW, "checkpoints": {"final": CHECKPOINT}})
    with pytest.raises(ValueError, match=next(iter(files))):
        NodeView.model_validate({**VIEW, **files})


def test_a_message_is_complete_and_not_too_large() -> None:
    assert receive(io.BytesIO(PING + encode(["view", {}])).read) == ["view", {}]
    with pytest.raises(EOFError):
        receive(io.BytesIO(encode("text")[:-1]).read)
    with pytest.raises(ValueError, match="bytes"):
        receive(io.BytesIO((MESSAGE_MAX + 1).to_bytes(4)).read)


def test_the_text_of_a_machine_does_not_control_the_terminal() -> None:
    assert printable("a\x1b[2J\r\nb\x07\n") == "a[2J\nb"
