"""Finds the user's source files that settings refer to, and computes their checksums.

The files are found by reading import statements, not by watching imports. So the result includes
imports within functions that haven't run yet, and doesn't depend on what else the process has
imported. Modules whose names are computed at run time are not found, and neither are those in a folder
that a constructor adds to ``sys.path``.
"""

from __future__ import annotations

import ast
import functools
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

from zpala.system.added_sys_paths import added_after_import
from zpala.system.paths import user_path
from zpala.system.user_code.file_importer import belongs_to_user, import_root, source_bytes
from zpala.system.user_code.pickled_objects import header_of
from zpala.system.user_code.references import CodeReference

# Matches the string in gymnasium.register(entry_point="package.module:Class").
_ENTRY_POINT = re.compile(r"[\w.]+:[\w./-]+")
_ENV_ID = re.compile(rb"""["':]([\w./-]+-v\d+)["']""")
_NEVER_TRUE_IN_A_RUN = ("__name__ == '__main__'", "TYPE_CHECKING", "typing.TYPE_CHECKING")
# A command asks for the same files several times, in the same order. So a cache that lacks room for one would miss all.
_CACHED_FILES = 16_384


class _Source(NamedTuple):
    name: PurePosixPath  # The machine-independent name, such as "pkg/sim.py".
    path: Path
    folders: Sequence[str]  # The file's imports are searched in these folders first.


def source_files(names: Iterable[str]) -> dict[str, Path]:
    """Returns the user's Python files that ``names`` such as "env.py:Maze" refer to, and the files that they import.

    The keys are machine-independent names, such as "pkg/sim.py". The second of two files with one name
    is called "2/name.py". A package that is installed as editable counts as the user's. No code
    runs here, so load the names first: their code may extend ``sys.path``.
    """
    files: dict[str, Path] = {}
    waiting = deque(source for name in names for source in _named(CodeReference.parse(name)))
    visited: set[Path] = set()  # the paths as the imports have spelled them
    listed: set[Path] = set()  # the same for ``files``, with links resolved
    searched: set[tuple[str, ...]] = set()
    while waiting:
        source = waiting.popleft()
        if source.path in visited:
            continue
        visited.add(source.path)
        path = source.path.resolve()
        if path in listed or path.suffix != ".py" or not path.is_file() or not belongs_to_user(source.path):
            continue
        listed.add(path)
        name = str(source.name)
        number = 1
        while name in files:
            number += 1
            name = f"{number}/{source.name}"
        files[name] = path
        waiting.extend(_imported_by(source, searched))
    return files


def imported_modules(names: Sequence[str]) -> set[str]:
    """Returns the absolute names of the modules that ``names`` refer to, or that their ``source_files`` import.

    A Gymnasium id, in ``names`` or in a file, stands for the module of its entry point. Load the names first.
    """
    import gymnasium

    modules = set()
    env_ids = set()
    for reference in map(CodeReference.parse, names):
        env_ids.add(reference.attribute)
        if reference.is_stored:
            modules.update(header_of(reference.name).modules)
        elif not reference.is_file:
            modules.add(reference.place)
    for code in map(source_bytes, source_files(names).values()):
        modules.update(_imported_modules(code))
        env_ids.update(env_id.decode() for env_id in _ENV_ID.findall(code))
    for env_id in env_ids & gymnasium.registry.keys():
        entry_point = gymnasium.registry[env_id].entry_point
        place = entry_point if isinstance(entry_point, str) else getattr(entry_point, "__module__", "")
        modules.add(place.partition(":")[0])
    return {module for module in modules if module and not module.startswith(".")}


def checksum(path: Path) -> str:
    """Returns the SHA-256 of a source file in hex digits. Windows line endings don't change it."""
    return hashlib.sha256(source_bytes(path).replace(b"\r\n", b"\n")).hexdigest()


def code_checksum(path: Path) -> str:
    """Returns a checksum of a source file's syntax tree, which is equal in all versions of Python.

    Comments, docstrings, formatting and the block ``if __name__ == "__main__"`` don't change it.
    """
    try:
        return tree_checksum(source_bytes(path))
    except SyntaxError, ValueError, RecursionError:
        return checksum(path)


@functools.lru_cache(maxsize=_CACHED_FILES)
def tree_checksum(code: bytes | str) -> str:
    """Returns the ``code_checksum`` of a file's content. Raises what ``ast.parse`` raises."""
    return hashlib.sha256(repr(_code_of(ast.parse(code))).encode()).hexdigest()


def _code_of(tree: object) -> object:
    """Converts a syntax tree to lists. It leaves out empty fields, because later versions of Python add some."""
    match tree:
        case ast.Expr(value=ast.Constant(str())):
            return []
        case ast.If(test=test, orelse=otherwise) if ast.unparse(test) in _NEVER_TRUE_IN_A_RUN:
            return _code_of(otherwise)
        case ast.AST():
            fields = {name: _code_of(value) for name, value in ast.iter_fields(tree) if value is not None}
            return [type(tree).__name__, *((name, code) for name, code in fields.items() if code != [])]
        case list():
            return [code for code in map(_code_of, tree) if code != []]
    return ascii(tree)


def _named(reference: CodeReference) -> Iterator[_Source]:
    """Yields the files that ``reference`` names, with the ``__init__.py`` of their packages."""
    import gymnasium

    if reference.is_stored:
        header = header_of(reference.name)
        for module in header.modules:
            yield from _module_files(module, header.folders)
        return
    folders = [os.getcwd()]
    if reference.is_file:
        path = user_path(reference.place).resolve()
        root = import_root(path)
        folders = [str(path.parent), *folders, str(root)]
        parts = path.relative_to(root).with_suffix("").parts
        yield from _files_along(parts, [str(root)], PurePosixPath(), folders)
    elif reference.place:
        yield from _module_files(reference.place, folders)
    registration = gymnasium.registry.get(reference.attribute)
    if registration is not None and isinstance(registration.entry_point, str):
        yield from _module_files(CodeReference.parse(registration.entry_point).place, folders)


def _imported_by(source: _Source, searched: set[tuple[str, ...]]) -> Iterator[_Source]:
    """Yields the files that ``source`` imports. It skips the absolute imports in ``searched``, and adds the others."""
    for module in _imported_modules(source_bytes(source.path)):
        relative = module.lstrip(".")
        level = len(module) - len(relative)
        if level == 0:
            if (search := (module, *source.folders)) not in searched:
                searched.add(search)
                yield from _module_files(module, source.folders)
        elif level <= len(source.name.parents):
            folder = str(source.path.parents[level - 1])
            package = source.name.parents[level - 1]
            yield from _files_along(relative.split("."), [folder], package, source.folders)


@functools.lru_cache(maxsize=_CACHED_FILES)
def _imported_modules(code: bytes) -> tuple[str, ...]:
    try:
        tree = ast.parse(code)
    except SyntaxError, ValueError:  # it can't be imported either
        return ()
    return tuple(_imports(tree))


def _imports(tree: ast.AST) -> Iterator[str]:
    """Yields the names of the modules that ``tree`` may import. Relative ones begin with dots."""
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
                yield CodeReference.parse(text).place
        waiting.extend(ast.iter_child_nodes(node))


def _module_files(module: str, folders: Sequence[str]) -> Iterator[_Source]:
    """Yields the files of ``module`` and of the packages around it, searching ``folders`` first."""
    top, *parts = module.split(".")
    spec = _top_level_spec(top, folders)
    if spec is None:
        return
    yield from _file_of(spec, PurePosixPath(top), folders)
    locations = list(spec.submodule_search_locations or ())
    yield from _files_along(parts, locations, PurePosixPath(top), folders)


def _top_level_spec(name: str, folders: Sequence[str]) -> ModuleSpec | None:
    """Finds a top-level module without importing it. Returns None for a library that is imported already."""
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
        spec = importlib.util.find_spec(name)
    except ValueError:  # a module that was created dynamically has no spec
        return None
    if spec is None:
        return local
    # Ignore folders that an environment's constructor has added to ``sys.path``. A node with worker processes
    # runs no constructor itself, and must find the same files as a node without workers.
    places = spec.submodule_search_locations or [spec.origin or ""]
    return local if any(added_after_import(os.path.dirname(place)) for place in places) else spec


def _files_along(
    parts: Sequence[str], locations: list[str], package: PurePosixPath, folders: Sequence[str]
) -> Iterator[_Source]:
    """Yields the source file of each level of the dotted module name ``parts`` below ``package``.

    The search begins in ``locations``, the search path of ``package``.
    """
    for part in parts:
        spec = PathFinder.find_spec(part, locations)
        if spec is None:
            return
        package /= part
        locations = list(spec.submodule_search_locations or ())
        yield from _file_of(spec, package, folders)


def _file_of(spec: ModuleSpec, module: PurePosixPath, folders: Sequence[str]) -> Iterator[_Source]:
    """Yields the source file of ``spec``, if it has one. ``module`` is its name as a path."""
    if spec.origin is None or not spec.has_location:
        return
    path = Path(spec.origin)
    folder = module.parent if spec.submodule_search_locations is None else module
    yield _Source(folder / path.name, path, folders)
