"""Loads a topology from a file, and checks it.

A topology comes from a shipped file (``ring``), a Python file with a function ``neighbours(index, size) -> set[int]``, or an edge list
``*.edges`` with two ranks per line. Python files are executed: they are the user's own code, never a peer's.
"""

from __future__ import annotations

import difflib
import operator
from collections.abc import Callable, Iterable
from pathlib import Path

from zpala.errors import ConfigError
from zpala.gossip.topology import Topology
from zpala.system.paths import decode_text, user_path
from zpala.system.user_code.files import import_file

NAMED_MAX = 8  # nodes that an error lists


def load_topology(name_or_path: str, size: int) -> Topology:
    """A graph that a run can use: symmetric and connected.

    Args:
        name_or_path: a shipped name, ``path/to/mine.py`` or ``path/to/graph.edges``.
        size: number of nodes, >= 1.

    Raises:
        ConfigError: no such file, its code fails, it does not know this size, or the graph is unusable.
    """
    if size < 1:
        raise ConfigError(f"a topology needs at least one node, not {size}")
    path = _find(name_or_path)
    if path.suffix == ".edges":
        rows = _read_edges(path, size)
    else:
        function = _load_function(path)
        rows = tuple(_row(path, function, index, size) for index in range(size))
    for i, row in enumerate(rows):
        for j in sorted(row):
            if i not in rows[j]:
                raise ConfigError(
                    f"{path}: not symmetric for {size} nodes: {j} is a neighbour of {i}, but {i} is not one of {j}; "
                    f"neighbours({j}, {size}) has to contain {i} as well"
                )
    if separated := _separated(rows):
        more = f" and {len(separated) - NAMED_MAX} more" if len(separated) > NAMED_MAX else ""
        named = ", ".join(map(str, separated[:NAMED_MAX])) + more
        raise ConfigError(
            f"{path}: not connected for {size} nodes: no path leads from node 0 to {named}; add an edge between the parts"
        )
    return Topology(name_or_path, str(path), size, rows)


def shipped_topologies() -> dict[str, Path]:
    """Name -> file of every shipped topology: beside this package when installed, at the top of the repository in a checkout."""
    package = Path(__file__).resolve().parent.parent
    folders = (package / "topologies", package.parent / "topologies")
    folder = next((folder for folder in folders if (folder / "full.py").is_file()), folders[0])
    return {
        path.stem: path for path in sorted(folder.glob("*.py")) if not path.stem.startswith("_")
    }


def _find(name_or_path: str) -> Path:
    shipped = shipped_topologies()
    if name_or_path in shipped:
        return shipped[name_or_path]
    path = user_path(name_or_path).absolute()  # an environment may change the working directory
    if path.suffix in (".py", ".edges"):
        if not path.is_file():
            raise ConfigError(
                f"{name_or_path}: no such topology file; the shipped ones have no file ending: {', '.join(shipped)}"
            )
        return path
    close = difflib.get_close_matches(name_or_path, shipped, n=3)
    hint = (
        f"did you mean {' or '.join(repr(name) for name in close)}? Choose" if close else "choose"
    )
    raise ConfigError(
        f"unknown topology {name_or_path!r}; {hint} {', '.join(shipped)}, or name your own file by its path; it ends in .py or .edges"
    )


def _load_function(path: Path) -> Callable[[int, int], Iterable[int]]:
    try:
        module = import_file(path)
    except (Exception, SystemExit) as error:  # whatever it raises is the file's error
        where = f":{error.lineno}" if isinstance(error, SyntaxError) and error.lineno else ""
        raise ConfigError(
            f"{path}{where}: cannot be loaded: {type(error).__name__}: {error}"
        ) from error
    function = getattr(module, "neighbours", None)
    if not callable(function):
        raise ConfigError(
            f"{path}: no function 'neighbours'; define neighbours(index: int, size: int) -> set[int]"
        )
    loaded: Callable[[int, int], Iterable[int]] = function
    return loaded


def _row(
    path: Path, function: Callable[[int, int], Iterable[int]], index: int, size: int
) -> frozenset[int]:
    call = f"neighbours({index}, {size})"
    try:
        row = frozenset(map(operator.index, function(index, size)))
    except ValueError as error:  # the way in which a file says which sizes it knows
        raise ConfigError(f"{path}: {call}: {error}") from error
    except Exception as error:
        raise ConfigError(f"{path}: {call} failed: {type(error).__name__}: {error}") from error
    for neighbour in sorted(row):
        if neighbour == index:
            raise ConfigError(f"{path}: {call} contains {index} itself; leave it out")
        if not 0 <= neighbour < size:
            raise ConfigError(
                f"{path}: {call} contains {neighbour}; nodes are numbered 0 to {size - 1}"
            )
    return row


def _read_edges(path: Path, size: int) -> tuple[frozenset[int], ...]:
    try:
        text = decode_text(path.read_bytes())
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path}: cannot be read as UTF-8 text: {error}") from error
    rows: list[set[int]] = [set() for _ in range(size)]
    for number, raw in enumerate(text.split("\n"), start=1):
        words = raw.partition("#")[0].split()
        if not words:
            continue
        if len(words) != 2 or not all(
            word.isascii() and word.isdigit() and len(word) < 10 for word in words
        ):
            raise ConfigError(
                f"{path}:{number}: {raw.strip()!r} is not an edge; write two ranks, for example '0 1'"
            )
        first, second = map(int, words)
        if max(first, second) >= size:
            raise ConfigError(
                f"{path}:{number}: node {max(first, second)}; hosts.txt has {size} nodes, numbered 0 to {size - 1}"
            )
        if first == second:
            raise ConfigError(f"{path}:{number}: an edge from {first} to itself; leave it out")
        rows[first].add(second)
        rows[second].add(first)
    return tuple(frozenset(row) for row in rows)


def _separated(rows: tuple[frozenset[int], ...]) -> list[int]:
    """The nodes of a symmetric graph that can't be reached from node 0, in order."""
    reached = {0}
    border = reached
    while border:
        border = {j for i in border for j in rows[i]} - reached
        reached = reached | border
    return sorted(set(range(len(rows))) - reached)
