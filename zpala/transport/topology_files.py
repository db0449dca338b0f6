"""Loads a topology from a file, and checks it.

A topology comes from a file that ships with zpala (``ring``), a Python file with a function
``neighbours(index, size) -> set[int]``, or an edge list ``*.edges`` with two ranks per line. Python
files are executed: they are the user's own code, never a peer's.
"""

import operator
import os
import re
import runpy
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from zpala.errors import ConfigError, list_names, suggest_names
from zpala.gossip.topology import FILE_SUFFIXES, Topology
from zpala.system.paths import decode_text, user_path
from zpala.system.user_code.file_importer import SNAPSHOT_VARIABLE, belongs_to_user, import_file
from zpala.system.user_code.signatures import signature_of

SIGNATURE = "def neighbours(index: int, size: int) -> set[int]"
# ``or_more`` tries the sizes up to this one, or up to twice the number of nodes.
SIZES_TRIED = 256
# Two ranks, and the attributes or the weight that NetworkX writes after them.
_EDGE = re.compile(r"([0-9]{1,9})\s+([0-9]{1,9})(\s+\{.*|(\s+[-+.e0-9]+)?)")

_Adjacency = tuple[frozenset[int], ...]
_Neighbours = Callable[[int, int], Iterable[int]]


def load_topology(name_or_path: str, size: int, *, or_more: bool = False) -> Topology:
    """Loads the graph of ``size`` nodes, and checks that it is symmetric and connected.

    ``or_more`` is for nodes that come and go: it gives the smallest usable graph of at least
    ``size`` nodes, such as a hypercube of 8 for 6.

    Raises ConfigError if the file is missing, its code fails, or the graph is unusable.
    """
    if size < 1:
        raise ConfigError(f"a topology needs at least one node, not {size}")
    path = _find(name_or_path)
    function = _load_function(path) if path.suffix == ".py" else None
    size_max = max(2 * size, SIZES_TRIED) if or_more else size
    problems = []
    for nodes in range(size, size_max + 1):
        try:
            return Topology(name_or_path, str(path), nodes, _checked_graph(path, function, nodes))
        except ConfigError as error:
            problems.append(str(error))
    raise ConfigError(problems[0])


def _checked_graph(path: Path, function: _Neighbours | None, size: int) -> _Adjacency:
    """Builds the graph from ``function``, or else from the edge list ``path``; it must be symmetric and connected."""
    if function is None:
        adjacency = _read_edges(path, size)
    else:
        adjacency = tuple(_neighbours_of(path, function, index, size) for index in range(size))
    for i, neighbours in enumerate(adjacency):
        for j in sorted(neighbours):
            if i not in adjacency[j]:
                raise ConfigError(
                    f"{path}: not symmetric for {size} nodes: {j} is a neighbour of {i}, but {i} "
                    f"is not one of {j}; neighbours({j}, {size}) has to contain {i} as well"
                )
    if unreachable := _unreachable(adjacency):
        raise ConfigError(
            f"{path}: not connected for {size} nodes: no path leads from node 0 to "
            f"{list_names(unreachable)}; add an edge between the parts"
        )
    return adjacency


def shipped_topologies() -> dict[str, Path]:
    """Returns the files of the built-in topologies by name.

    They lie inside the package when it is installed, and at the top of the repository in a
    checkout.
    """
    package = Path(__file__).resolve().parent.parent
    folders = (package / "topologies", package.parent / "topologies")
    folder = next((folder for folder in folders if (folder / "full.py").is_file()), folders[0])
    return {path.stem: path for path in sorted(folder.glob("*.py")) if not path.stem.startswith("_")}


def _find(name_or_path: str) -> Path:
    shipped = shipped_topologies()
    if name_or_path in shipped:
        return shipped[name_or_path]
    path = user_path(name_or_path).absolute()  # an environment may change the working directory
    if path.suffix in FILE_SUFFIXES:
        frozen = Path(f"{os.environ.get(SNAPSHOT_VARIABLE, '')}{path}")
        # ``import_file`` itself reads a Python file from the code snapshot, if the original still exists.
        if frozen.is_file() and not (path.suffix == ".py" and path.is_file()):
            return frozen
        if not path.is_file():
            raise ConfigError(
                f"{name_or_path}: no such topology file; the shipped ones have no file ending: {', '.join(shipped)}"
            )
        return path
    raise ConfigError(
        f"unknown topology {name_or_path!r}. {suggest_names(name_or_path, shipped)} "
        "Or name your own file by its path; it ends in .py, .edges or .edgelist."
    )


def _load_function(path: Path) -> _Neighbours:
    """Executes a topology's Python file, and returns its ``neighbours`` function."""
    try:
        # Importing adds the working directory to ``sys.path``. Loading a shipped topology must not do that, because an
        # untrusted run may name it.
        names = vars(import_file(path)) if belongs_to_user(path) else runpy.run_path(str(path))
    except (Exception, SystemExit) as error:  # any exception is an error in the file
        where = f":{error.lineno}" if isinstance(error, SyntaxError) and error.lineno else ""
        raise ConfigError(f"{path}{where}: cannot be loaded: {type(error).__name__}: {error}") from error
    function = names.get("neighbours")
    if not callable(function):
        raise ConfigError(f"{path}: no function 'neighbours'; write: {SIGNATURE}")
    signature = signature_of(function)
    try:
        signature.bind(0, 1)
    except TypeError:
        raise ConfigError(f"{path}: neighbours{signature} has the wrong arguments; write: {SIGNATURE}") from None
    loaded: _Neighbours = function
    return loaded


def _neighbours_of(path: Path, function: _Neighbours, index: int, size: int) -> frozenset[int]:
    """Calls the ``neighbours`` function of the file ``path``, and checks its result."""
    call = f"neighbours({index}, {size})"
    try:
        returned = function(index, size)
        returned = list(returned) if isinstance(returned, Iterator) else returned
    except ValueError as error:  # a file raises this for a size that it doesn't support
        raise ConfigError(f"{path}: {call}: {error}") from error
    except Exception as error:
        raise ConfigError(f"{path}: {call} failed: {type(error).__name__}: {error}") from error
    try:
        neighbours = frozenset(map(operator.index, returned))
    except TypeError:
        raise ConfigError(f"{path}: {call} returned {returned!r:.60}, not ranks; write: {SIGNATURE}") from None
    for neighbour in sorted(neighbours):
        if neighbour == index:
            raise ConfigError(f"{path}: {call} contains {index} itself; leave it out")
        if not 0 <= neighbour < size:
            raise ConfigError(f"{path}: {call} contains {neighbour}; nodes are numbered 0 to {size - 1}")
    return neighbours


def _read_edges(path: Path, size: int) -> _Adjacency:
    """Reads a file with two ranks per line; returns the neighbours of each of ``size`` nodes."""
    try:
        text = decode_text(path.read_bytes())
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path}: cannot be read as UTF-8 text: {error}") from error
    adjacency: list[set[int]] = [set() for _ in range(size)]
    for number, line in enumerate(text.split("\n"), start=1):
        content = line.partition("#")[0].strip()
        if not content:
            continue
        if (edge := _EDGE.fullmatch(content)) is None:
            raise ConfigError(f"{path}:{number}: {line.strip()!r} is not an edge; write two ranks, for example '0 1'")
        first, second = int(edge[1]), int(edge[2])
        if max(first, second) >= size:
            raise ConfigError(
                f"{path}:{number}: node {max(first, second)}; hosts.txt has {size} nodes, numbered 0 to {size - 1}"
            )
        if first == second:
            raise ConfigError(f"{path}:{number}: an edge from {first} to itself; leave it out")
        adjacency[first].add(second)
        adjacency[second].add(first)
    return tuple(frozenset(neighbours) for neighbours in adjacency)


def _unreachable(adjacency: _Adjacency) -> list[int]:
    """Returns the nodes of a symmetric graph that can't be reached from node 0, in order."""
    reached = {0}
    frontier = reached
    while frontier:
        frontier = {j for i in frontier for j in adjacency[i]} - reached
        reached = reached | frontier
    return sorted(set(range(len(adjacency))) - reached)
