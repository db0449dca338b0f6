"""The helper that starts a node for ssh and Ray."""

import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.system.chatty import LAST_LINE, flooding_python
from tests.waiting import wait_until
from zpala.cluster.remote.helper import HelperRpcServer
from zpala.system.output_rate_limit import FILE_MAX_BYTES


@pytest.mark.slow
def test_the_output_of_a_node_stays_small_and_its_end_reaches_the_launcher(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(sys, "executable", flooding_python(tmp_path))
    with closing(HelperRpcServer()) as helper:
        Path(helper.open("run", "n0").folder).mkdir(parents=True)
        helper.start(str(tmp_path), {})
        helper.release("launch")
        wait_until(lambda: helper.view("launch", 0).exit_code is not None)
        view = helper.view("launch", output_size=FILE_MAX_BYTES)  # The launcher had read this far before the trimming.
    assert view.exit_code == 0
    assert view.output_size < FILE_MAX_BYTES
    assert view.output.endswith(f"{LAST_LINE}\n".encode())
