"""Loading and validating graphs."""

from pathlib import Path

import networkx
import pytest

from zpala.errors import ConfigError
from zpala.transport import topology_files as topology_module
from zpala.transport.topology_files import load_topology, shipped_topologies

SHIPPED = {"exponential", "full", "hypercube", "ring", "small_world", "star", "torus"}


def write(folder: Path, name: str, text: str) -> str:
    (folder / name).write_text(text, encoding="utf-8")
    return str(folder / name)


# --- loading --------------------------------------------------------------------------------------------------------


def test_shipped_topologies_are_found_in_a_checkout() -> None:
    assert set(shipped_topologies()) == SHIPPED


def test_shipped_topologies_are_found_beside_the_installed_package(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    installed = tmp_path / "site-packages" / "zpala" / "topologies"
    installed.mkdir(parents=True)
    for name in ("full.py", "_private.py"):
        write(installed, name, "def neighbours(index, size): return set(range(size)) - {index}")
    monkeypatch.setattr(topology_module, "__file__", str(installed.parent / "transport" / "topology_files.py"))
    assert shipped_topologies() == {"full": installed / "full.py"}
    assert load_topology("full", 3).neighbours(1) == {0, 2}


def test_a_python_file_plugs_in(tmp_path: Path) -> None:
    path = write(
        tmp_path, "mine.py", "def neighbours(index, size):\n    return [(index + 1) % size, (index - 1) % size]\n"
    )
    loaded = load_topology(path, 5)
    assert [loaded.neighbours(index) for index in range(5)] == [{1, 4}, {0, 2}, {1, 3}, {2, 4}, {0, 3}]
    assert (loaded.name, loaded.source, loaded.size) == (path, path, 5)
    assert not (tmp_path / "__pycache__").exists()


def test_an_edge_list_plugs_in(tmp_path: Path) -> None:
    path = write(tmp_path, "graph.edges", "\ufeff# a path\r\n0 1\r\n\r\n2 1   # once more\r\n1 2\r\n")
    assert [load_topology(path, 3).neighbours(index) for index in range(3)] == [{1}, {0, 2}, {1}]


@pytest.mark.parametrize("data", [True, False, ["weight"]])
def test_an_edge_list_of_networkx_plugs_in(tmp_path: Path, data: object) -> None:
    graph = networkx.petersen_graph()
    graph.add_edge(0, 1, weight=1e-5, colour="#ff0000")
    networkx.write_edgelist(graph, tmp_path / "graph.edgelist", data=data)
    assert load_topology(str(tmp_path / "graph.edgelist"), 10).adjacency == tuple(map(frozenset, graph.adj.values()))


def test_equal_graphs_have_equal_digests_whatever_the_file(tmp_path: Path) -> None:
    edges = write(tmp_path, "ring.edges", "\n".join(f"{index} {(index + 1) % 6}" for index in range(6)))
    assert load_topology(edges, 6).digest() == load_topology("ring", 6).digest()
    digests = {load_topology(name, 6).digest() for name in SHIPPED - {"hypercube"}}
    assert len(digests) == len(SHIPPED) - 1
    assert load_topology("ring", 5).digest() != load_topology("ring", 6).digest()


def test_a_node_alone_has_no_neighbours(tmp_path: Path) -> None:
    assert load_topology("full", 1).neighbours(0) == frozenset()
    assert load_topology(write(tmp_path, "none.edges", "# nobody\n"), 1).neighbours(0) == frozenset()


# --- refusing -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("wrong", "meant"), [("rng", "ring"), ("fulll", "full"), ("smallworld", "small_world"), ("tours", "torus")]
)
def test_unknown_name_offers_the_closest(wrong: str, meant: str) -> None:
    with pytest.raises(ConfigError, match=f"'{wrong}'.*Did you mean {meant}"):
        load_topology(wrong, 4)


def test_unknown_name_without_a_close_one_lists_all() -> None:
    with pytest.raises(ConfigError, match=r"'xyzzy'.*exponential, full, hypercube, ring, small_world, star, torus"):
        load_topology("xyzzy", 4)


@pytest.mark.parametrize("name", ["nowhere/mine.py", "nowhere/graph.edges"])
def test_missing_file_is_named(name: str) -> None:
    with pytest.raises(ConfigError, match=f"^{name}: "):
        load_topology(name, 4)


@pytest.mark.parametrize("size", [0, -3])
def test_a_topology_needs_a_node(size: int) -> None:
    with pytest.raises(ConfigError, match=f"topology .* {size}$"):
        load_topology("full", size)


def test_shipped_topology_says_which_sizes_work() -> None:
    with pytest.raises(ConfigError, match=r"hypercube\.py: .*4 or 8"):
        load_topology("hypercube", 6)


@pytest.mark.parametrize(
    ("code", "text"),
    [
        ("def neighbours(index, size)\n    return set()", r"mine\.py:1: .*SyntaxError"),
        ("import no_such_module_zpala", r"mine\.py: .*ModuleNotFoundError: No module named 'no_such_module_zpala'"),
        ("raise SystemExit(3)", r"mine\.py: .*SystemExit"),
        ("def neighbors(index, size): return set()", r"mine\.py: .*'neighbours'"),
        ("neighbours = 3", r"mine\.py: .*'neighbours'"),
        ("def neighbours(index): return set()", r"mine\.py: neighbours\(index\) .*\(index: int, size: int\)"),
        ("def neighbours(index, size): yield len(size)", r"mine\.py: neighbours\(0, 4\) failed: TypeError"),
        ("def neighbours(index, size): return None", r"mine\.py: neighbours\(0, 4\) returned None.*set\[int\]"),
        ("def neighbours(index, size): return {'a'}", r"mine\.py: neighbours\(0, 4\) returned \{'a'\}"),
        ("def neighbours(index, size): return {0.5}", r"mine\.py: neighbours\(0, 4\) returned \{0\.5\}"),
        (
            "def neighbours(index, size): raise ValueError('odd sizes only')",
            r"mine\.py: neighbours\(0, 4\): odd sizes only",
        ),
        ("def neighbours(index, size): return set(range(size))", r"neighbours\(0, 4\) contains 0 itself"),
        ("def neighbours(index, size): return {index + 1}", r"neighbours\(3, 4\) contains 4"),
        ("def neighbours(index, size): return {index - 1}", r"neighbours\(0, 4\) contains -1"),
        (
            "def neighbours(index, size): return {(index + 1) % size}",
            r"mine\.py: not symmetric .*neighbours\(1, 4\) .* 0\b",
        ),
        (
            "def neighbours(index, size): return {index ^ 1}",
            r"mine\.py: not connected .* to 2, 3;",
        ),
        ("def neighbours(index, size): return set()", r"mine\.py: not connected .* to 1, 2, 3;"),
    ],
)
def test_unusable_python_files(tmp_path: Path, code: str, text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        load_topology(write(tmp_path, "mine.py", code), 4)


@pytest.mark.parametrize(
    ("rank", "text"),
    [
        ("1", "'1'"),
        ("1 2 3 0", "'1 2 3 0'"),
        ("1, 2", "'1, 2'"),
        ("a b", "'a b'"),
        ("0 -1", "'0 -1'"),
        ("0 4", "node 4"),
        ("2 2", ".* 2 "),
    ],
)
def test_unusable_edge_lists_name_the_line(tmp_path: Path, rank: str, text: str) -> None:
    with pytest.raises(ConfigError, match=rf"graph\.edges:3: {text}"):
        load_topology(write(tmp_path, "graph.edges", f"# mine\n0 1\n{rank}\n"), 4)


def test_an_edge_list_that_is_no_text(tmp_path: Path) -> None:
    (tmp_path / "graph.edges").write_bytes(b"0 1\n\xff\xfe")
    with pytest.raises(ConfigError, match=r"graph\.edges: .*UTF-8"):
        load_topology(str(tmp_path / "graph.edges"), 2)


def test_of_a_large_separated_part_some_nodes_are_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=" 2, 3, 4, 5, 6, 7, 8, 9 and 10 more;"):
        load_topology(write(tmp_path, "pair.edges", "0 1\n" + "".join(f"{node} 19\n" for node in range(2, 19))), 20)
