"""Finds the user's source files that settings refer to, and computes their checksums.

The files are found by reading import statements, not by watching imports. So the result includes
imports within functions that haven't run yet, and doesn't depend on what else the process has
imported. Modules whose names are computed at run time are not found.
"""

from __future__ import annotations

import ast
import hashlib
import importlib.util
import os
import re
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from zpala.system.paths import user_path
from zpala.system.user_code.files import belongs_to_user, import_root, source_bytes
from zpala.system.user_code.objects import header_of, is_stored_object

# Matches the string in gymnasium.register(entry_point="package.module:Class").
_ENTRY_POINT = re.compile(r"[\w.]+:[\w./-]+")
_NEVER_TRUE_IN_A_RUN = ("__name__ == '__main__'", "TYPE_CHECKING", "typing.TYPE_CHECKING")


class _Source(NamedTuple):
    """A source file of the user.

    Attributes:
        name: A relative path that is equal on all machines, such as "pkg/sim.py".
        path: The file's path on this machine.
        folders: The folders in which its imports are searched first.
    """

    name: PurePosixPath
    path: Path
    folders: Sequence[str]


def source_files(names: Iterable[str]) -> dict[str, Path]:
    """Returns the user's Python files that the settings ``names`` need, with all their imports.

    The standard library, installed packages and zpala are left out, but a package that is installed
    as editable is the user's. No code of the user runs.

    Args:
        names: Values of settings, such as ``path/to/file.py:Class(1)``, ``module:attribute`` or the
            name of a pickled object. Load them first, because their code may extend ``sys.path``.

    Returns:
        The paths, keyed by names that are equal on all machines, such as "pkg/sim.py". The second
            of two files with one name is called "2/name.py". Files that ``names`` refer to come
            before the files that they import.
    """
    files: dict[str, Path] = {}
    waiting = deque(source for name in names for source in _named(name.partition("(")[0].strip()))
    while waiting:
        source = waiting.popleft()
        path = source.path.resolve()
        if (
            path in files.values()
            or path.suffix != ".py"
            or not path.is_file()
            or not belongs_to_user(source.path)
        ):
            continue
        name = str(source.name)
        number = 1
        while name in files:
            number += 1
            name = f"{number}/{source.name}"
        files[name] = path
        waiting.extend(_imported_by(source))
    return files


def checksum(path: Path) -> str:
    """Returns the SHA-256 of a source file in hex digits. Windows line endings don't change it."""
    return hashlib.sha256(source_bytes(path).replace(b"\r\n", b"\n")).hexdigest()


def _named(name: str) -> Iterator[_Source]:
    """Yields the files that a setting's value, such as ``file.py:Class``, refers to directly.

    ``name`` may also be ``module:attribute``, a Gymnasium id or the name of a pickled object.
    The ``__init__.py`` of the packages around a file are included, but its imports are not.
    """
    import gymnasium

    if is_stored_object(name):
        header = header_of(name)
        for module in header.modules:
            yield from _module_files(module, header.folders)
        return
    place, _, attribute = name.rpartition(":")
    folders = [os.getcwd()]
    if place.endswith(".py"):
        path = user_path(place).resolve()
        root = import_root(path)
        folders = [str(path.parent), *folders, str(root)]
        parts = path.relative_to(root).with_suffix("").parts
        yield from _files_along(parts, [str(root)], PurePosixPath(), folders)
    elif place:
        yield from _module_files(place, folders)
    registration = gymnasium.registry.get(attribute)
    if registration is not None and isinstance(registration.entry_point, str):
        yield from _module_files(registration.entry_point.partition(":")[0], folders)


def _imported_by(source: _Source) -> Iterator[_Source]:
    """Yields the files that the code of ``source`` imports."""
    try:
        tree = ast.parse(source_bytes(source.path))
    except (SyntaxError, ValueError):  # it can't be imported either
        return
    for module in _imports(tree):
        relative = module.lstrip(".")
        level = len(module) - len(relative)
        if level == 0:
            yield from _module_files(module, source.folders)
        elif level <= len(source.name.parents):
            folder = str(source.path.parents[level - 1])
            package = source.name.parents[level - 1]
            yield from _files_along(relative.split("."), [folder], package, source.folders)


def _imports(tree: ast.AST) -> Iterator[str]:
    """Yields the names of the modules that the parsed file ``tree`` may import.

    It also finds ``import_module("name")`` and strings such as "module:Class". It skips code under
    ``if __name__ == "__main__"`` and ``if TYPE_CHECKING``. ``from a import b`` gives ``a.b``, and
    relative names begin with dots.
    """
    waiting = deque([tree])
    while waiting:
        node = waiting.popleft()
        match node:
            case ast.If(test=test, orelse=otherwise) if ast.unparse(test) in _NEVER_TRUE_IN_A_RUN:
                waiting.extend(otherwise)
                continue
            case ast.Import(names=aliases):
                yield from (alias.name for alias in aliases)
            case ast.ImportFrom(module=module, names=aliases, level=level):
                package = f"{module}." if module else ""
                yield from ("." * level + package + alias.name for alias in aliases)
            case ast.Call(
                func=ast.Name(id="import_module") | ast.Attribute(attr="import_module"),
                args=[ast.Constant(str(name)), *_],
            ):
                yield name
            case ast.Constant(str(text)) if _ENTRY_POINT.fullmatch(text):
                yield text.partition(":")[0]
        waiting.extend(ast.iter_child_nodes(node))


def _module_files(module: str, folders: Sequence[str]) -> Iterator[_Source]:
    """Yields the files of ``module`` and of the packages around it, without importing them.

    The module is searched in ``folders`` first.
    """
    top, *parts = module.split(".")
    spec = _top_level_spec(top, folders)
    if spec is None:
        return
    yield from _file_of(spec, PurePosixPath(top), folders)
    locations = list(spec.submodule_search_locations or ())
    yield from _files_along(parts, locations, PurePosixPath(top), folders)


def _top_level_spec(name: str, folders: Sequence[str]) -> ModuleSpec | None:
    """Finds the top-level module ``name`` without importing it, searching ``folders`` first.

    Returns None for ``__main__``, a missing module, or a library that is imported already.
    """
    if not name or name == "__main__":
        return None
    imported = getattr(sys.modules.get(name), "__file__", None)
    # The module comes from Python or a package, so a random.py in ``folders`` would not run.
    if imported is not None and not belongs_to_user(Path(imported)):
        return None
    local = PathFinder.find_spec(name, list(folders))
    # A folder without __init__.py doesn't hide an installed package.
    if local is not None and local.has_location:
        return local
    try:
        return importlib.util.find_spec(name) or local
    except ValueError:  # a module that code has created has no spec
        return None


def _files_along(
    parts: Sequence[str], locations: list[str], package: PurePosixPath, folders: Sequence[str]
) -> Iterator[_Source]:
    """Yields the file of each level of a dotted module name below ``package``, without importing.

    For ``parts = ["a", "b"]``, these are the files of ``package.a`` and ``package.a.b``. It stops
    at the first that doesn't exist.

    Args:
        locations: The folders of ``package`` on the disk.
        package: The package's dotted name as a relative path.
        folders: The folders in which the imports of the yielded files are searched first.
    """
    for part in parts:
        spec = PathFinder.find_spec(part, locations)
        if spec is None:
            return
        package /= part
        locations = list(spec.submodule_search_locations or ())
        yield from _file_of(spec, package, folders)


def _file_of(spec: ModuleSpec, module: PurePosixPath, folders: Sequence[str]) -> Iterator[_Source]:
    """Yields the source file of the module or package ``spec``, or nothing if it has no file.

    Args:
        module: The module's dotted name as a relative path, such as ``pkg/sim``.
        folders: The folders in which the file's own imports are searched first.
    """
    if spec.origin is None or not spec.has_location:
        return
    path = Path(spec.origin)
    folder = module.parent if spec.submodule_search_locations is None else module
    yield _Source(folder / path.name, path, folders)
