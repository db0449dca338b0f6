"""hosts.txt: every form of a line, the digest, and an error with line and fix for each mistake."""

import hashlib
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zpala.errors import ConfigError
from zpala.gossip.hosts import NODES_MAX, Host, HostList, agreed_node_count, parse_hosts

KEY = "0123456789abcdef" * 4
FILE = f"""# four nodes
gpu1 192.168.0.7:5670 {KEY}   # the fast one

192.168.0.8:5670 {"e" * 64}
  left-wing_2.x\t[2001:DB8:0::7]:1\t{"d" * 64}\t
Node-4.Example.org.:65535 {"f" * 64}
"""


def outcome_of(text: str) -> HostList | ConfigError:
    try:
        return parse_hosts(text, "h")
    except ConfigError as error:
        return error


def test_every_form_of_a_line() -> None:
    assert parse_hosts(FILE, "hosts.txt").hosts == (
        Host(0, "gpu1", "192.168.0.7", 5670, KEY, 2),
        Host(1, "192.168.0.8:5670", "192.168.0.8", 5670, "e" * 64, 4),
        Host(2, "left-wing_2.x", "2001:db8::7", 1, "d" * 64, 5),
        Host(3, "node-4.example.org:65535", "node-4.example.org", 65535, "f" * 64, 6),
    )


def test_a_line_may_have_its_number_of_environments() -> None:
    first, second = parse_hosts(f"big 10.0.0.1:1 envs=32 {KEY}\n10.0.0.2:1 {'e' * 64} envs=1", "h")
    assert (first.num_envs, first.key, first.line) == (32, KEY, "big 10.0.0.1:1 envs=32")
    assert (second.num_envs, second.name) == (1, "10.0.0.2:1")
    for word in ("envs=0", "envs=many", "envs=501"):
        assert str(outcome_of(f"10.0.0.1:1 {word}")).startswith(f"h:1: {word!r} is no number of environments")


def test_a_line_may_say_how_a_launcher_reaches_its_machine() -> None:
    (host,), (plain,) = parse_hosts("kim@lab@Node1:1 python=~/venv/bin/python", "h"), parse_hosts("node1:1", "h")
    assert (host.login, host.python) == ("kim@lab@Node1", "~/venv/bin/python")
    assert (host.identity, host.line) == (plain.identity, plain.line), "the nodes don't need it"
    for line in ("-oProxyCommand=id@a:1", "@a:1", "a:1 python=", "a:1 pyton=x", "a:1 envs=1 envs=2"):
        assert str(outcome_of(line)).startswith("h:1: ")


def test_a_range_of_ports_counts_as_one_line_for_each() -> None:
    ranges = parse_hosts("my-oak:5670-5671\nbig kim@[::1]:7-8 envs=3\nlast elm:9-9", "h")
    lines = parse_hosts("my-oak:5670\nmy-oak:5671\nbig-7 [::1]:7 envs=3\nbig-8 [::1]:8 envs=3\nlast-9 elm:9", "h")
    assert [(host.rank, host.line) for host in ranges] == [(host.rank, host.line) for host in lines]
    assert [host.source_line for host in ranges] == [1, 1, 2, 2, 3]
    assert ranges[3].login == "kim@::1"
    assert parse_hosts("big oak:1-1", "h").discontinued(parse_hosts("big oak:1-4", "h"), "h") is None


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("oak:9-7", "9-7"),
        ("oak:5670-6570", "901 ports"),
        ("oak:7-", "7-"),
        ("oak:7-65536", "65536"),
        ("elm:1-3", "elm:2"),
        (f"oak:7-9 {KEY}", "token"),
        (f"{'n' * 64} oak:7-9", "n-7"),
    ],
)
def test_a_wrong_range_of_ports_names_its_line(line: str, named: str) -> None:
    with pytest.raises(ConfigError, match=f"^h:2: .*{named}"):
        parse_hosts(f"elm:2\n{line}", "h")


def test_a_list_of_hosts_is_a_sequence() -> None:
    hosts = parse_hosts(FILE, "hosts.txt")
    assert len(hosts) == 4
    assert [host.rank for host in hosts] == [0, 1, 2, 3]
    assert hosts[2].host_port == "[2001:db8::7]:1"


def agreed(text: str) -> str:
    hosts = parse_hosts(text, "x")
    return hosts.agreed(len(hosts))


def test_digest_is_blake2b_of_the_canonical_lines() -> None:
    canonical = f"gpu1 {KEY}\n- {'e' * 64}\nleft-wing_2.x {'d' * 64}\n- {'f' * 64}\n"
    assert agreed(FILE) == f"4 lines {hashlib.blake2b(canonical.encode(), digest_size=16).hexdigest()}"
    without_key = hashlib.blake2b(b"a -\n10.0.0.2:1 -\n", digest_size=16).hexdigest()
    assert agreed("a 10.0.0.1:1\n10.0.0.2:1") == f"2 lines {without_key}"


def test_line_endings_comments_blanks_and_spelling_do_not_matter() -> None:
    same = "\ufeff" + FILE.replace("# four nodes\n", "\n\n").replace("\n", "\r\n").replace(KEY, KEY.upper()).replace(
        "Node", "NODE"
    )
    assert agreed(same) == agreed(FILE)


@pytest.mark.parametrize(
    "other",
    [
        "b 10.0.0.2:1\na 10.0.0.1:1",
        "a 10.0.0.1:1",
        "c 10.0.0.1:1\nb 10.0.0.2:1",
        f"a 10.0.0.1:1 {KEY}\nb 10.0.0.2:1 {'e' * 64}",
    ],
)
def test_order_number_name_and_key_matter(other: str) -> None:
    assert agreed(other) != agreed("a 10.0.0.1:1\nb 10.0.0.2:1")


@pytest.mark.parametrize(
    ("rank", "matters"),
    [("a {}", False), ("{}", True), (f"{{}} {KEY}", False), (f"a {{}} {KEY}", False)],
    ids=["name", "neither", "key", "both"],
)
def test_the_address_matters_only_without_name_and_key(rank: str, matters: bool) -> None:
    here, there = (parse_hosts(rank.format(address), "x") for address in ("10.0.0.1:1", "10.0.0.9:2"))
    assert (here.agreed(1) != there.agreed(1)) is matters
    assert (here.discontinued(there, "x") is not None) is matters


# ---- while a run lives -----------------------------------------------------------------------------------------------

THREE = "a 10.0.0.1:1\nb 10.0.0.2:1\nc 10.0.0.3:1\n"


@pytest.mark.parametrize(
    "later", [THREE, THREE + "d 10.0.0.4:1\n10.0.0.5:1", "# x\n" + THREE.replace("0.2:1", "0.9:7")]
)
def test_a_list_that_begins_with_the_same_nodes_follows(later: str) -> None:
    assert parse_hosts(THREE, "x").discontinued(parse_hosts(later, "x"), "x") is None


@pytest.mark.parametrize(
    ("later", "said"),
    [
        ("a 10.0.0.1:1\n\nx 10.0.0.2:1\nc 10.0.0.3:1", "h.txt:3: rank 1 was b and is now x; "),
        ("a 10.0.0.1:1\nc 10.0.0.3:1\nb 10.0.0.2:1", "h.txt:2: rank 1 was b and is now c; "),
        (f"a 10.0.0.1:1 {KEY}\n", "h.txt:1: rank 0 (a) has another key; "),
        (
            "a 10.0.0.1:1\nb 10.0.0.2:1\n",
            "h.txt:2: the file has only 2 of 3 nodes: c, previously on line 3, is missing; ",
        ),
    ],
    ids=["renamed", "swapped", "key", "shorter"],
)
def test_another_list_is_rejected_with_file_line_and_both_values(later: str, said: str) -> None:
    text = parse_hosts(THREE, "x").discontinued(parse_hosts(later, "x"), "h.txt")
    assert text is not None
    assert text.startswith(said)
    assert text.endswith("restore the old lines")


def test_what_is_agreed_on_tells_how_many_lines_it_is_about() -> None:
    three, four = parse_hosts(THREE, "x"), parse_hosts(THREE + "d 10.0.0.4:1", "x")
    assert three.agreed(3) == four.agreed(3) != four.agreed(4)
    assert agreed_node_count(four.agreed(3)) == 3
    assert [
        agreed_node_count(text)
        for text in (
            "",
            "3 lines",
            three.agreed(3).removeprefix("3 lines "),
            "0 lines " + "a" * 32,
            "-1 lines " + "a" * 32,
        )
    ] == [0] * 5


def test_a_hash_inside_a_word_is_no_comment() -> None:
    with pytest.raises(ConfigError, match=r"h\.txt:1: .*'gpu#1'"):
        parse_hosts("gpu#1 10.0.0.1:5670", "h.txt")


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("10.0.0.1", "'10.0.0.1'"),
        ("gpu1 10.0.0.1", "'10.0.0.1'"),
        (":5670", "':5670'"),
        ("[::1]", "'[::1]'"),
        ("10.0.0.1:", "port ''"),
        ("10.0.0.1:0", "port '0'"),
        ("10.0.0.1:65536", "port '65536'"),
        ("10.0.0.1:+567", "port '+567'"),
        ("10.0.0.1:٣٣", "port '٣٣'"),
        ("10.0.0.1:port", "port 'port'"),
        ("10.0.0.256:1", "'10.0.0.256'"),
        ("10.0.0:1", "'10.0.0'"),
        ("::1:5670", "::1"),
        ("[fe80::1]:5670", "link-local address fe80::1"),
        ("[::g]:5670", "'[::g]'"),
        ("[10.0.0.1]:5670", "'[10.0.0.1]'"),
        ("tcp://10.0.0.1:5670", "'tcp://10.0.0.1'"),
        ("0.0.0.0:5670", "0.0.0.0"),
        ("[::]:5670", "::"),
        ("224.0.0.1:5670", "224.0.0.1"),
        ("*:5670", "'*'"),
        ("a..b:5670", "'a..b'"),
        ("-a:5670", "'-a'"),
        ("knödel:5670", "'knödel'"),
        ("x" * 64 + ":5670", "'xxx"),
        ("../etc 10.0.0.1:5670", "'../etc'"),
        ("x" * 65 + " 10.0.0.1:5670", "'xxx"),
        ("10.0.0.1:5670 gpu1", "'gpu1'"),
        (f"10.0.0.1:5670 {KEY[1:]}", f"'{KEY[1:9]}"),
        (f"10.0.0.1:5670 {KEY}0", f"'{KEY[:8]}"),
        (f"a 10.0.0.1:5670 {KEY} b", "4 words"),
        (f"a 10.0.0.1:5670 {KEY}# b", "4 words"),
        ("10.0.0.9:5670", "address 10.0.0.9:5670"),
        ("first 10.0.0.1:5670", "name first"),
    ],
)
def test_each_mistake_names_file_line_and_value(line: str, named: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_hosts(f"# nodes\nfirst 10.0.0.9:5670\n\n{line}\n10.0.0.2:5670\n", "lab/hosts.txt")
    place, _, message = str(caught.value).partition(": ")
    problem, _, fix = message.partition("; ")
    assert place == "lab/hosts.txt:4"
    assert named in problem
    assert fix
    assert "\n" not in message


def test_two_nodes_cannot_share_a_key() -> None:
    with pytest.raises(ConfigError, match=f"^h:2: .*{KEY}.* line 1"):
        parse_hosts(f"a 10.0.0.1:1 {KEY}\nb 10.0.0.2:1 {KEY}", "h")


def test_two_spellings_of_one_address_are_one_address() -> None:
    with pytest.raises(ConfigError, match=r"h:2: .*\[::1\]:1.* line 1"):
        parse_hosts("[::1]:1\n[0:0::1]:01\n", "h")


@pytest.mark.parametrize("numeric", ["127.0.0.1", "[::1]"])
def test_localhost_is_its_numeric_address(numeric: str) -> None:
    with pytest.raises(ConfigError, match=rf"^h:2: .*localhost:1.* line 1 .*{re.escape(numeric)}:1"):
        parse_hosts(f"a {numeric}:1\nb localhost:1", "h")
    with pytest.raises(ConfigError, match=rf"^h:2: .*{re.escape(numeric)}:1.* line 1 .*localhost:1"):
        parse_hosts(f"a localhost:1\nb {numeric}:1", "h")
    assert len(parse_hosts(f"localhost:1\n{numeric}:2\n127.0.0.2:1", "h")) == 3


def test_a_name_may_look_like_the_key_of_another() -> None:
    assert [host.name for host in parse_hosts(f"a 10.0.0.1:1 {KEY}\n{KEY} 10.0.0.2:1 {'e' * 64}", "h")] == ["a", KEY]


def test_a_file_has_keys_on_every_line_or_on_none() -> None:
    assert parse_hosts(FILE, "h").keyed
    assert not parse_hosts("a 10.0.0.1:1\nb 10.0.0.2:1", "h").keyed
    with pytest.raises(ConfigError, match=r"^h:2: b .*key.* line 1"):
        parse_hosts(f"a 10.0.0.1:1\nb 10.0.0.2:1 {KEY}", "h")
    with pytest.raises(ConfigError, match=r"^h:2: b .*key.* line 1"):
        parse_hosts(f"a 10.0.0.1:1 {KEY}\nb 10.0.0.2:1", "h")


@pytest.mark.parametrize("text", ["", "\n \n", "# nothing\n   # at all"])
def test_a_file_without_a_node_is_rejected_with_an_example(text: str) -> None:
    with pytest.raises(ConfigError, match=r"^h\.txt:1: .*host:port"):
        parse_hosts(text, "h.txt")


@pytest.mark.slow
def test_number_of_nodes() -> None:
    lines = [f"10.{index >> 16}.{index >> 8 & 255}.{index & 255}:5670" for index in range(NODES_MAX + 1)]
    assert len(parse_hosts("\n".join(lines[:NODES_MAX]), "h")) == NODES_MAX
    with pytest.raises(ConfigError, match=f"h:{NODES_MAX + 1}: .*{NODES_MAX}"):
        parse_hosts("\n".join(lines), "h")


@settings(max_examples=300, deadline=None, derandomize=True, database=None)
@given(st.text(st.sampled_from("ab1.:[]# \t\r\n-0f\x00é") | st.characters(), max_size=60))
def test_any_text_is_parsed_or_rejected_with_its_line(text: str) -> None:
    outcome = outcome_of(text)
    if isinstance(outcome, ConfigError):
        assert str(outcome).startswith("h:")
        assert "; " in str(outcome)
    else:
        assert [host.rank for host in outcome] == list(range(len(outcome)))


@settings(max_examples=100, deadline=None, derandomize=True, database=None)
@given(st.lists(st.tuples(st.ip_addresses(), st.integers(1, 65535)), min_size=1, max_size=8, unique=True))
def test_addresses_come_back_as_they_were_written(addresses: list[tuple[object, int]]) -> None:
    lines = [f"[{address}]:{port}" if ":" in str(address) else f"{address}:{port}" for address, port in addresses]
    outcome = outcome_of("\n".join(lines))
    if isinstance(outcome, ConfigError):
        assert "is not an address that peers can connect to" in str(outcome) or "%INTERFACE" in str(outcome)
    else:
        assert [(host.address, host.port) for host in outcome] == [(str(address), port) for address, port in addresses]
