"""The launcher doesn't trust what a machine answers."""

import io

import pytest

from zpala.cluster.remote.messages import MESSAGE_MAX, PING, RemoteNodeListing, encode, receive
from zpala.system.stdio import printable

VIEW = {
    "stage": "idle",
    "exit_code": None,
    "has_reason": False,
    "listens": False,
    "output": b"",
    "output_size": 0,
    "env_steps": None,
}


@pytest.mark.parametrize(
    "name",
    [
        "../../hosts.txt",
        "/etc/log.txt",
        "log.txt\n",
        "tb/events.out.tfevents.1/../../../x",
        "env.py",
        "checkpoints/../state.json",
        "checkpoints/final/../run.json",
    ],
)
def test_a_machine_can_name_only_the_files_of_its_node(name: str) -> None:
    RemoteNodeListing.model_validate({**VIEW, "files": {"checkpoints/final/state.json": [1, ""]}})
    with pytest.raises(ValueError, match="files"):
        RemoteNodeListing.model_validate({**VIEW, "files": {name: [1, ""]}})


def test_a_message_is_complete_and_not_too_large() -> None:
    assert receive(io.BytesIO(PING + encode(["view", {}])).read) == ["view", {}]
    with pytest.raises(EOFError):
        receive(io.BytesIO(encode("text")[:-1]).read)
    with pytest.raises(ValueError, match="bytes"):
        receive(io.BytesIO((MESSAGE_MAX + 1).to_bytes(4)).read)


def test_the_text_of_a_machine_does_not_control_the_terminal() -> None:
    assert printable("a\x1b[2J\r\nb\x07\n") == "a[2J\nb"
