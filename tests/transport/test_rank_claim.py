"""Finding and claiming this machine's line of hosts.txt, with several processes and with errors."""

import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.ports import free_ports
from tests.waiting import LIMIT_S
from zpala.errors import ConfigError, NetworkError, SecurityError
from zpala.gossip.hosts import HostList, parse_hosts
from zpala.transport import sockets
from zpala.transport.keys import SecretKey, new_key
from zpala.transport.rank_claim import LocalMachine, RankClaim, claim_rank, is_own_address, reserved_ports

OTHER = "203.0.113.77"  # TEST-NET-3: nobody's address
Claimer = Callable[..., RankClaim]


def hosts_of(*lines: str) -> HostList:
    return parse_hosts("\n".join(lines), "hosts.txt")


def machine(hostname: str = "here", own: tuple[str, ...] = ("127.0.0.1", "::1"), **names: str) -> LocalMachine:
    """A machine with these addresses and these entries in its name server."""

    def look_up(hosts: tuple[str, ...]) -> dict[str, tuple[str, ...]]:
        return {host: (names[host.split(".")[0]],) if host.split(".")[0] in names else (host,) for host in hosts}

    return LocalMachine(hostname, own.__contains__, look_up)


def address(claim: RankClaim) -> str:
    """What it listens on: "*" for all addresses."""
    host = str(claim.listener.getsockname()[0])
    return "*" if host in ("::", "0.0.0.0") else host


def port(claim: RankClaim) -> int:
    return int(claim.listener.getsockname()[1])


@pytest.fixture
def claim() -> Iterator[Claimer]:
    made: list[RankClaim] = []

    def claimer(*arguments: object, **options: object) -> RankClaim:
        made.append(claim_rank(*arguments, **options))  # type: ignore[arg-type]
        return made[-1]

    yield claimer
    for one in made:
        one.close()


@pytest.fixture
def ports() -> list[int]:
    return free_ports(4)


@pytest.fixture
def local(ports: list[int]) -> HostList:
    return hosts_of(*(f"127.0.0.1:{port}" for port in ports))


def test_the_same_command_four_times_takes_four_lines(claim: Claimer, local: HostList, ports: list[int]) -> None:
    claims = [claim(local) for _ in range(4)]
    assert [one.rank for one in claims] == [0, 1, 2, 3]
    assert [port(one) for one in claims] == ports
    assert {address(one) for one in claims} == {"127.0.0.1"}
    for one in claims:
        socket.create_connection(("127.0.0.1", port(one)), timeout=LIMIT_S).close()
    with pytest.raises(NetworkError) as caught:
        claim(local)
    assert caught.value.exit_code == 3
    for number, used in enumerate(ports, start=1):
        assert f"line {number} (127.0.0.1:{used}, port {used})" in str(caught.value)


def test_a_line_that_was_given_back_is_free(claim: Claimer, local: HostList) -> None:
    claim(local).close()
    assert claim(local).rank == 0


def test_a_node_that_resumes_takes_its_own_line_if_that_is_free(claim: Claimer, local: HostList) -> None:
    assert [claim(local, resumed=[local[2].name]).rank for _ in range(2)] == [2, 0]


def test_a_port_that_another_program_uses_is_passed_over(claim: Claimer, local: HostList, ports: list[int]) -> None:
    with sockets.listening_socket("127.0.0.1", ports[0]):
        assert claim(local).rank == 1
        with pytest.raises(NetworkError, match=f"in use: line 1 .* port {ports[0]}"):
            claim(local, name=f"127.0.0.1:{ports[0]}")


@pytest.mark.slow
def test_processes_that_start_at_the_same_instant_take_different_lines(local: HostList) -> None:
    program = (
        "import sys\n"
        "from zpala.gossip.hosts import parse_hosts\n"
        "from zpala.transport.rank_claim import claim_rank\n"
        "hosts = parse_hosts(sys.argv[1], 'hosts.txt')\n"
        "print('ready', flush=True)\n"
        "for _ in sys.stdin:\n"
        "    claim = claim_rank(hosts)\n"
        "    print(claim.rank, flush=True)\n"
        "    sys.stdin.readline()\n"
        "    claim.close()\n"
        "    print('closed', flush=True)\n"
    )
    text = "\n".join(host.host_port for host in local)
    nodes = [
        subprocess.Popen(
            [sys.executable, "-c", program, text], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        for _ in range(4)
    ]

    def ask() -> list[str]:
        for node in nodes:
            assert node.stdin is not None
            node.stdin.write("go\n")
            node.stdin.flush()
        return answers()

    def answers() -> list[str]:
        return [node.stdout.readline().strip() for node in nodes if node.stdout is not None]

    try:
        assert answers() == ["ready"] * 4
        for _ in range(15):
            assert sorted(ask()) == ["0", "1", "2", "3"]
            assert ask() == ["closed"] * 4
    finally:
        for node in nodes:
            node.communicate(timeout=LIMIT_S)
    assert [node.returncode for node in nodes] == [0] * 4


def test_one_line_of_several_machines_binds_the_wildcard(claim: Claimer, ports: list[int]) -> None:
    hosts = hosts_of(f"10.9.8.7:{ports[0]}", f"10.9.8.6:{ports[1]}", f"{OTHER}:{ports[2]}")
    one = claim(hosts, insecure=True, machine=machine(own=("127.0.0.1", "10.9.8.6")))
    assert (one.rank, address(one), port(one)) == (1, "*", ports[1])
    assert one.listener.getsockname()[:2] in (("::", ports[1]), ("0.0.0.0", ports[1]))


def test_a_port_open_to_other_machines_needs_keys_or_insecure(claim: Claimer, ports: list[int]) -> None:
    hosts = hosts_of(f"10.9.8.6:{ports[0]}")
    with pytest.raises(SecurityError, match="--insecure") as caught:
        claim(hosts, machine=machine(own=("10.9.8.6",)))
    assert caught.value.exit_code == 3
    assert f"10.9.8.6:{ports[0]}" in str(caught.value)
    assert "zpala token" in str(caught.value)
    for listen in ("*", "0.0.0.0", "[::]", "10.9.8.6", f"*:{ports[1]}"):
        with pytest.raises(SecurityError):
            claim(hosts_of(f"127.0.0.1:{ports[0]}"), listen=listen)
    sockets.listening_socket("127.0.0.1", ports[0]).close()  # nothing was bound


@pytest.fixture
def keys(tmp_path: Path) -> list[SecretKey]:
    return [new_key(tmp_path, f"k{number}") for number in range(3)]


def test_with_keys_what_others_can_reach_may_be_served(claim: Claimer, ports: list[int], keys: list[SecretKey]) -> None:
    hosts = hosts_of(f"{OTHER}:{ports[0]} {keys[0].public}", f"10.9.8.6:{ports[1]} {keys[1].public}")
    one = claim(hosts, machine=machine(own=("10.9.8.6",)), keys=keys)
    assert (one.rank, address(one), one.key) == (1, "*", keys[1])


def test_a_key_decides_which_line_is_taken(claim: Claimer, ports: list[int], keys: list[SecretKey]) -> None:
    hosts = hosts_of(
        *(f"n{rank} 127.0.0.1:{port} {key.public}" for rank, (port, key) in enumerate(zip(ports, keys, strict=False)))
    )
    last = claim(hosts, keys=keys[2:])
    assert (last.rank, last.key) == (2, keys[2])
    others = [claim(hosts, keys=keys) for _ in range(2)]  # as with a folder of keys
    assert [(one.rank, one.key) for one in others] == [(0, keys[0]), (1, keys[1])]


def test_a_key_that_is_not_that_of_the_line_is_rejected_and_both_are_named(
    claim: Claimer, ports: list[int], keys: list[SecretKey]
) -> None:
    hosts = hosts_of("# nodes", f"a 127.0.0.1:{ports[0]} {keys[0].public}", f"b 127.0.0.1:{ports[1]} {keys[1].public}")
    with pytest.raises(SecurityError) as caught:
        claim(hosts, name="a", keys=keys[1:2])
    assert caught.value.exit_code == 3
    for part in (
        "line 2 of the hosts file (a)",
        keys[0].public,
        keys[1].public,
        str(keys[1].path),
        "every copy of the file",
        "--key",
    ):
        assert part in str(caught.value)
    with pytest.raises(SecurityError, match=r"line 2 .*; line 3 .*, but the secret key in .*k2\.key belongs to"):
        claim(hosts, keys=keys[2:])
    with pytest.raises(SecurityError, match=r"zpala keys new"):
        claim(hosts, name="b", insecure=True)
    for port in ports[:2]:
        sockets.listening_socket("127.0.0.1", port).close()  # nothing was bound


def test_a_secret_key_in_the_hosts_file_is_found_out(claim: Claimer, ports: list[int], keys: list[SecretKey]) -> None:
    with pytest.raises(SecurityError, match="secret key instead") as caught:
        claim(hosts_of(f"a 127.0.0.1:{ports[0]} {keys[0].secret.hex()}"), keys=keys[:1])
    assert keys[0].secret.hex() not in str(caught.value)


def test_without_keys_in_the_file_a_key_does_not_count(claim: Claimer, local: HostList, keys: list[SecretKey]) -> None:
    assert claim(local, keys=keys).key is None


def test_lines_of_one_address_are_taken_in_turn(claim: Claimer, ports: list[int]) -> None:
    hosts = hosts_of(f"a 10.9.8.6:{ports[0]}", f"b 10.9.8.6:{ports[1]}", f"c {OTHER}:{ports[2]}")
    here = machine(own=("10.9.8.6",))
    assert [claim(hosts, insecure=True, machine=here).rank for _ in range(2)] == [0, 1]


def test_loopback_beside_an_address_needs_a_name(claim: Claimer, ports: list[int]) -> None:
    hosts = hosts_of(f"127.0.0.1:{ports[0]}", f"10.9.8.6:{ports[1]}")
    here = machine(own=("127.0.0.1", "10.9.8.6"))
    with pytest.raises(NetworkError, match="--name"):
        claim(hosts, insecure=True, machine=here)
    assert claim(hosts, name=f"10.9.8.6:{ports[1]}", insecure=True, machine=here).rank == 1


@pytest.mark.parametrize("name", ["node1", "node1.example.org"])
def test_the_host_name_decides_when_no_address_does(claim: Claimer, ports: list[int], name: str) -> None:
    """A machine behind a container's network may know none of its addresses, but its name."""
    hosts = hosts_of(f"node0:{ports[0]}", f"{name}:{ports[1]}")
    one = claim(hosts, insecure=True, machine=machine("node1", node0="10.0.0.1", node1="10.0.0.2"))
    assert (one.rank, address(one)) == (1, "*")


def test_a_host_name_that_stands_for_loopback_here_is_served_for_others(claim: Claimer, ports: list[int]) -> None:
    """Debian writes ``127.0.1.1 node1`` into /etc/hosts of node1: peers dial another address."""
    hosts = hosts_of(f"node0:{ports[0]}", f"node1:{ports[1]}")
    here = machine("node1", own=("127.0.0.1", "127.0.1.1"), node0="10.0.0.1", node1="127.0.1.1")
    assert address(claim(hosts, insecure=True, machine=here)) == "*"
    with pytest.raises(SecurityError):
        claim(hosts, machine=here)


def test_localhost_is_loopback_whatever_the_host_name(claim: Claimer, ports: list[int]) -> None:
    hosts = hosts_of(f"localhost:{ports[0]}", f"localhost:{ports[1]}")
    claims = [claim(hosts, machine=machine("localhost", localhost="127.0.0.1")) for _ in range(2)]
    assert [(one.rank, address(one)) for one in claims] == [(0, "127.0.0.1"), (1, "127.0.0.1")]
    claims[0].close()
    assert address(claim(hosts)) == "127.0.0.1"  # the real name service agrees


def test_no_line_of_ours(claim: Claimer) -> None:
    hosts = hosts_of(f"{OTHER}:5670", "203.0.113.78:5670")
    with pytest.raises(NetworkError) as caught:
        claim(hosts, insecure=True)
    assert caught.value.exit_code == 3
    assert f"{OTHER}:5670, 203.0.113.78:5670" in str(caught.value)
    assert socket.gethostname() in str(caught.value)


def test_a_name_picks_its_line(claim: Claimer, ports: list[int]) -> None:
    hosts = hosts_of(f"left 127.0.0.1:{ports[0]}", f"right 127.0.0.1:{ports[1]}")
    assert claim(hosts, name="right").rank == 1
    with pytest.raises(NetworkError, match=r"in use: line 2 \(right"):
        claim(hosts, name="right")
    with pytest.raises(ConfigError, match=r"'middle'.*left \(127\.0\.0\.1.*right") as caught:
        claim(hosts, name="middle")
    assert caught.value.exit_code == 2


def test_listen_says_what_to_bind(claim: Claimer, ports: list[int]) -> None:
    hosts = hosts_of(f"{OTHER}:{ports[0]}", f"203.0.113.78:{ports[1]}")
    one = claim(hosts, name=f"203.0.113.78:{ports[1]}", listen=f"127.0.0.1:{ports[2]}")
    assert (one.rank, address(one), port(one)) == (1, "127.0.0.1", ports[2])
    two = claim(hosts, name=f"{OTHER}:{ports[0]}", listen="127.0.0.1")
    assert (two.rank, port(two)) == (0, ports[0])


def test_listen_needs_to_be_meant_for_one_line(claim: Claimer, local: HostList, ports: list[int]) -> None:
    assert claim(local, listen=f"127.0.0.1:{ports[2]}").rank == 2
    with pytest.raises(NetworkError, match="--name"):
        claim(local, listen="127.0.0.1")


@pytest.mark.parametrize("listen", ["127.0.0.1:0", "127.0.0.1:99999", "127.0.0.1:http", "node1:5670", OTHER])
def test_a_listen_that_cannot_be(claim: Claimer, ports: list[int], listen: str) -> None:
    with pytest.raises(ConfigError) as caught:
        claim(hosts_of(f"127.0.0.1:{ports[0]}"), listen=listen, insecure=True)
    assert caught.value.exit_code == 2
    assert listen.partition(":")[0] in str(caught.value)


@pytest.mark.parametrize(("listen", "named"), [("[fe80::1]", "%INTERFACE"), ("[fe80::1%missing0]", "missing0")])
def test_listening_on_a_link_local_address_needs_an_interface_that_exists(
    claim: Claimer, ports: list[int], listen: str, named: str
) -> None:
    with pytest.raises(ConfigError, match=named):
        claim(hosts_of(f"127.0.0.1:{ports[0]}"), listen=listen, insecure=True)


@pytest.mark.parametrize("line", ["[fe80::1%missing0]:5670", "cable:5670"])
def test_a_link_local_address_that_matches_no_interface_gets_advice(claim: Claimer, line: str) -> None:
    with pytest.raises(NetworkError, match="%INTERFACE"):
        claim(hosts_of(line), machine=machine(cable="fe80::1"))


@pytest.mark.parametrize(
    ("address", "own"), [("127.0.0.1", True), ("127.0.0.2", True), (OTHER, False), ("2001:db8::1", False)]
)
def test_own_addresses(address: str, own: bool) -> None:
    assert is_own_address(address) is own


def test_the_address_of_the_way_out_is_own() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((OTHER, 9))
        except OSError:
            pytest.skip("this machine has no way out")
        address = probe.getsockname()[0]
    assert is_own_address(address)


def test_a_reserved_port_is_not_chosen_again_although_nobody_listens_on_it(monkeypatch: pytest.MonkeyPatch) -> None:
    with reserved_ports(1) as (port,):
        monkeypatch.setattr("zpala.transport.rank_claim.PORTS", range(port, port + 1))
        with pytest.raises(ConfigError, match="no 1 free ports"), reserved_ports(1):
            pass
        sockets.listening_socket("127.0.0.1", port).close()
