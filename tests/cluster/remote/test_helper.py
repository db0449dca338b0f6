"""The helper that starts a node for ssh and Ray."""

import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.system.chatty import LAST_LINE, flooding_python
from tests.waiting import wait_until
from zpala.cluster.remote import messages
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


DETACHED_NODE = """
import sys
from tests.system.chatty import flood
from zpala.cluster.remote import bootstrap
bootstrap.check = lambda folder, name: None
bootstrap.run_in_this_process = lambda arguments: flood()
bootstrap.main(["node", "--peers", sys.argv[1], "--name", "n0"])
"""


@pytest.mark.slow
def test_a_node_limits_its_output_without_a_helper(tmp_path):
    output = tmp_path / messages.OUTPUT
    with output.open("ab") as file:
        command = [sys.executable, "-c", DETACHED_NODE, tmp_path / messages.HOSTS]
        root = Path(__file__).parents[3]
        subprocess.run(command, input=b"\n", stderr=file, cwd=root, start_new_session=True, check=True)
    assert output.read_text().endswith(f"{LAST_LINE}\n")
