"""``zpala keys`` creates and shows keys, and ``zpala token`` creates a token."""

import json
import re
import socket
from pathlib import Path

import pytest

from tests.cli.helpers import Run
from zpala.errors import ExitCode
from zpala.gossip.hosts import parse_hosts
from zpala.transport.token import find_token, parse_token


def test_keys_are_made_and_shown(run: Run, tmp_path: Path) -> None:
    status, out, err = run("keys", "new", "--dir", str(tmp_path / "keys"), "--name", "n0")
    path, public = tmp_path / "keys/n0.key", out.strip()
    assert (status, path.stat().st_mode & 0o777) == (0, 0o600)
    assert out == f"{public}\n"
    assert re.fullmatch("[0-9a-f]{64}", public)
    assert parse_hosts(f"127.0.0.1:5670 {public}", "h").keyed
    assert str(path) in err
    assert f"--key {path}" in err
    secret = path.read_text().split()[-1]
    assert secret not in out + err
    for place in (path, path.parent):
        assert run("keys", "show", str(place)) == (0, f"{public}  {path}\n", "")
    assert json.loads(run("keys", "show", str(path), "--json")[1]) == [{"public": public, "path": str(path)}]
    assert run("keys", "new", "--dir", str(tmp_path / "keys"), "--name", "n0")[0] == ExitCode.USAGE
    assert path.read_text().split()[-1] == secret


def test_keys_lie_in_the_configuration_folder_under_the_name_of_the_machine(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(socket, "gethostname", lambda: "gpu1.lan")
    status, _, err = run("keys", "show")
    assert status == ExitCode.USAGE
    assert f"{tmp_path / 'zpala'}: no secret key here" in err
    assert run("keys", "new")[2].count("--key") == 0
    assert run("keys", "show")[1].endswith(f"  {tmp_path / 'zpala/gpu1.lan.key'}\n")


def test_a_key_file_that_others_may_read_is_a_security_error(run: Run, tmp_path: Path) -> None:
    run("keys", "new", "--dir", str(tmp_path), "--name", "n0")
    (tmp_path / "n0.key").chmod(0o640)
    status, out, err = run("keys", "show", str(tmp_path))
    assert (status, out, err.count("\n")) == (ExitCode.NETWORK, "", 1)
    assert f"zpala: {tmp_path / 'n0.key'}: " in err
    assert "chmod 600" in err


def test_a_token_is_printed_or_saved_once(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    status, out, err = run("token")
    assert (status, err, find_token(None)) == (0, "", None)
    parse_token(out, "stdout")
    status, out, err = run("token", "--save")
    saved = find_token(None)
    assert (status, out) == (0, "")
    assert saved is not None
    assert saved.source in err
    assert run("token", "--save")[0] == ExitCode.USAGE
    assert find_token(None) == saved
