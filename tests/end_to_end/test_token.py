"""Real nodes with a token and a plain hosts.txt."""

from pathlib import Path

import pytest

from tests.end_to_end.processes import PACED, SMALL, ZPALA, Process, Processes, log_of, start
from tests.ports import free_ports
from tests.waiting import LIMIT_S
from zpala.errors import ExitCode
from zpala.transport.token import new_token, parse_token

pytestmark = pytest.mark.slow

# Each instance records the variables of its process in the node's working directory.
SPY = """
import os, pathlib, gymnasium

def make():
    pathlib.Path(f"variables-{os.getpid()}").write_text(repr(os.environ))
    return gymnasium.make("CartPole-v1")
"""


def assert_is_secret(text: str, folder: Path, processes: list[Process]) -> None:
    """Asserts that neither the token nor a key of it is in a file below ``folder``, or in the processes' output."""
    token = parse_token(text, "the test")
    secrets = [token.secret, token.server_key.secret, token.client_key.secret]
    contents = {str(path): path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    assert any(name.endswith("log.txt") for name in contents)
    contents |= {f"the output of {process.pid}": process.text.encode() for process in processes}
    for name, content in contents.items():
        assert not any(secret in content or secret.hex().encode() in content for secret in secrets), name


def test_nodes_with_one_token_grow_refuse_another_and_stop(processes: Processes, tmp_path: Path) -> None:
    folder = tmp_path / "project"
    folder.mkdir()
    (folder / "spy.py").write_text(SPY)
    file = tmp_path / "my.token"
    with file.open("w") as stdout, start((*ZPALA, "token"), stdout.fileno(), stdout.fileno(), tmp_path, {}) as command:
        assert command.wait(LIMIT_S) == 0
    token = file.read_text()
    lines = [f"127.0.0.1:{port}\n" for port in free_ports(2)]
    (folder / "hosts.txt").write_text(lines[0])
    node = ("node", "--peers", "hosts.txt", *SMALL, "--env", "spy.py:make", "--total-env-steps", 10**9)
    first = processes(*node, "--workers", 1, cwd=folder, ZPALA_TOKEN=token)
    first.wait_for("starting run")
    (directory,) = folder.glob("runs/latest/nodes/*")
    assert "authenticated with the token in ZPALA_TOKEN" in log_of(directory)
    (folder / "hosts.txt").write_text("".join(lines))

    stranger = processes(*node, "--start-timeout", 5, "--run-dir", "stranger", cwd=folder, ZPALA_TOKEN=new_token())
    assert stranger.end() == ExitCode.NETWORK, stranger.text
    assert "same token" in stranger.text
    assert not list(folder.glob("stranger/nodes/*/checkpoints/*"))
    first.wait_for("the peer has another token")
    processes("status", "hosts.txt", cwd=folder, ZPALA_TOKEN=token).wait_for("no contact with .* same token")

    second = processes(*node, "--key", file, cwd=folder)
    second.wait_for("averaged with 1/1 peers")
    for name in ("status", "stop"):
        for variables in ({"ZPALA_TOKEN": new_token()}, {}):
            refused = processes(name, "hosts.txt", cwd=folder, command=ZPALA, **variables)
            assert refused.end() == ExitCode.NETWORK, refused.text
            assert "token" in refused.text
    stop = processes("stop", "hosts.txt", cwd=folder, ZPALA_TOKEN=token)
    assert [process.end() for process in (stop, first, second)] == [0, ExitCode.STOPPED, ExitCode.STOPPED]
    assert list(folder.glob("variables-*"))
    assert_is_secret(token, folder, [first, second, stop])


def test_a_launch_ignores_the_token(processes: Processes, tmp_path: Path) -> None:
    (tmp_path / "config/zpala").mkdir(parents=True)
    (tmp_path / "config/zpala/token").write_text("invalid")
    variables = {"ZPALA_TOKEN": "invalid", "XDG_CONFIG_HOME": str(tmp_path / "config")}
    launch = processes(
        "launch",
        "-n",
        1,
        *SMALL,
        *PACED,
        "--total-env-steps",
        200,
        "--run-dir",
        "run",
        cwd=None,
        command=ZPALA,
        **variables,
    )
    assert launch.end() == 0, launch.text
    assert "authenticated with the secret key" in (tmp_path / "run/nodes/n0/log.txt").read_text()
