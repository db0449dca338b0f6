"""The token: its format, where it is found, and whom it admits."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from torch import nn

import zpala
from tests.ports import free_ports
from tests.waiting import LIMIT_S
from zpala.errors import ConfigError, ExitCode, SecurityError
from zpala.transport import token as tokens
from zpala.transport.peers_option import read_hosts
from zpala.transport.status_client import NoReplyReason, ask_node
from zpala.transport.token import PREFIX, VARIABLE, Token, find_token, new_token, parse_token


def token_file(path: Path) -> Path:
    path.parent.mkdir(exist_ok=True)
    path.touch(0o600)
    path.write_text(f"{new_token()}\n")
    return path


def hosts_file(folder: Path, count: int) -> Path:
    path = folder / "hosts.txt"
    path.write_text("".join(f"n{rank} 127.0.0.1:{port}\n" for rank, port in enumerate(free_ports(count))))
    return path


def test_the_derivation_is_hkdf(monkeypatch: pytest.MonkeyPatch) -> None:
    """The values are those of test case 3 in RFC 5869."""
    monkeypatch.setattr(tokens, "_SALT", b"")
    derived = Token(b"\x0b" * 22, "").derive("")
    assert derived.hex() == "8da4e775a563c18f715f802a063c5a31b8a11f5c5ee1879ec3454e5f3c738d2d"


def test_every_truncation_and_every_wrong_character_is_named() -> None:
    text = new_token()
    assert text != new_token()
    assert parse_token(f" {text}\r\n", "here").secret.hex() in text
    cases = {"correct horse battery staple": "no token", "ab" * 32: "no token", f"{text}0": "damaged"}
    for position in range(len(PREFIX), len(text)):
        cases[text[:position]] = "truncated"
        for character in set("0x") - {text[position]}:
            cases[text[:position] + character + text[position + 1 :]] = "damaged"
    for wrong, problem in cases.items():
        with pytest.raises(SecurityError, match=f"^here: .*{problem}") as caught:
            parse_token(wrong, "here")
        assert text[len(PREFIX) :][:8] not in str(caught.value)


def test_the_option_precedes_the_variable_and_that_the_default_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def source(place: Path | None, environ: dict[str, str]) -> str | None:
        token = find_token(place, environ)
        return None if token is None else token.source

    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    assert source(None, {}) is None
    default = token_file(tmp_path / "zpala/token")
    named = token_file(tmp_path / "mine/token")
    assert source(None, {}) == str(default)
    assert source(None, {VARIABLE: ""}) is None
    assert source(None, {VARIABLE: new_token()}) == VARIABLE
    assert source(named, {VARIABLE: new_token()}) == source(named.parent, {}) == str(named)
    default.chmod(0o644)
    with pytest.raises(SecurityError, match="chmod 600"):
        find_token(None, {})


def test_a_token_in_the_wrong_place_is_refused_and_not_shown(tmp_path: Path) -> None:
    text = new_token()
    hosts = tmp_path / "hosts.txt"
    hosts.write_text(f"127.0.0.1:5670 {text}\n")
    with pytest.raises(SecurityError, match="--key") as as_option:
        find_token(Path(text), {})
    with pytest.raises(ConfigError, match="contains a token") as in_hosts:
        read_hosts(hosts)
    token = parse_token(text, "here")
    shown = f"{as_option.value} {in_hosts.value} {token!r} {token.server_key!r}"
    assert token.secret.hex()[:8] not in shown
    assert repr(token.secret) not in shown


def test_only_the_same_token_is_admitted(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    hosts = hosts_file(tmp_path, 2)
    right, wrong = (token_file(tmp_path / name) for name in ("right", "wrong"))
    first = read_hosts(hosts)[1][0]
    with zpala.Gossip(nn.Linear(2, 2), peers=hosts, name="n0", key=right, wait_for=1):
        assert ask_node(first, find_token(right), LIMIT_S).status is not None
        for token in (find_token(wrong), None):
            reply = ask_node(first, token, LIMIT_S)
            assert reply.problem is NoReplyReason.KEY_MISMATCH
            assert "token" in reply.advice
    assert f"the peer has another token than the one in {right}" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("has_token", [True, False])
def test_a_refused_process_does_not_start_alone(tmp_path: Path, has_token: bool) -> None:
    hosts = hosts_file(tmp_path, 3)
    right = token_file(tmp_path / "right")
    wrong = token_file(tmp_path / "wrong") if has_token else None

    def start(name: str) -> zpala.Gossip:
        return zpala.Gossip(nn.Linear(2, 2), peers=hosts, name=name, key=right, wait_for=2)

    with ThreadPoolExecutor() as pool:
        first, second = pool.map(start, ["n0", "n1"])
    with first, second, pytest.raises(SecurityError, match=r"n[01] .*token") as caught:
        zpala.Gossip(nn.Linear(2, 2), peers=hosts, name="n2", key=wrong, start_timeout_s=5.0)
    assert caught.value.exit_code == ExitCode.NETWORK
