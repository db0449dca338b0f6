"""Imports the user's Python files as modules.

``/home/me/envs/mine.py`` is imported as the submodule ``<hash of its folder>.mine`` of this module. So it never
replaces an installed module, and files with the same name in two folders are different modules.
Spawned processes find the file when they unpickle its objects, because they inherit ``sys.path``,
which contains the file's folder. A folder with an ``__init__.py`` is a package, so relative imports work.
"""

import csv
import errno
import functools
import hashlib
import importlib
import logging
import os
import sys
import sysconfig
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from zpala.errors import ConfigError
from zpala.system.fork_safe_lock import ForkSafeLock
from zpala.system.paths import user_path
from zpala.system.user_code.references import CodeReference

SCRIPT = sys.modules["__main__"]  # the main module of the program that imports zpala
# On a machine of ``zpala launch --peers``, this environment variable names the folder that the
# user's files were copied to. Below that folder, they have their original paths.
SHIPPED_VARIABLE = "SHIPPED_BY_ZPALA"
# In a job of ``zpala launch --slurm``, this environment variable names the folder of the code snapshot, whose
# files are executed in place of the originals; see ``zpala.runs.code_snapshot``.
SNAPSHOT_VARIABLE = "FROZEN_BY_ZPALA"
PACKAGE = Path(__file__).resolve().parents[2]

_NON_USER_FOLDERS = [
    PACKAGE,
    PACKAGE.parent / "topologies",  # in a checkout
    *(Path(sysconfig.get_path(name)).resolve() for name in ("stdlib", "purelib", "platlib")),
]
# Maps each imported module to its file and to the file's content at the time of the import.
_imported_texts: dict[str, tuple[Path, bytes]] = {}
_importing = threading.local()
# ``invalidate_caches`` can raise KeyError if two threads call it at once.
_caches_lock = ForkSafeLock()
_log = logging.getLogger(__name__)

__path__: list[str] = []  # makes this module a package; ``_Finder`` finds its submodules


class ImportStopped(BaseException):
    """Raised to end the import of the user's script at the line where it would start training."""


def file_label(text: str) -> str:
    """Shortens ``path/to/file.py:Maze(3)`` to ``file.py:Maze(3)``; see ``CodeReference.label``."""
    reference = CodeReference.parse(text)
    return reference.label + reference.arguments


def shipped_path(path: str) -> str:
    """Returns the path of the copy of ``path`` that the launcher has uploaded to this machine, or else ``path``."""
    copy = os.environ.get(SHIPPED_VARIABLE, "") + path
    return copy if os.path.isabs(path) and os.path.exists(copy) else path


def original_path(path: str) -> str:
    return path.removeprefix(os.environ.get(SHIPPED_VARIABLE, ""))


def source_bytes(path: str | Path) -> bytes:
    """Returns the content of a Python file of the user, or of its copy in the code snapshot. Raises OSError."""
    copy = _snapshot_copy(path)
    with open(copy or path, "rb") as file:
        if copy and os.fstat(file.fileno()).st_uid != os.geteuid():  # Another user has replaced the snapshot.
            raise PermissionError(errno.EPERM, "it belongs to another user", copy)
        return file.read()


def _snapshot_copy(path: str | Path) -> str | None:
    root = os.environ.get(SNAPSHOT_VARIABLE)
    if root is None or not belongs_to_user(Path(path)):
        return None
    copy = root + os.path.realpath(path)
    return copy if os.path.isfile(copy) else None


def absolute_file(text: str) -> str:
    """Makes the path in ``path/to/file.py:Class(1)`` absolute. Returns other strings unchanged.

    A run may come from another machine. So if /a/b/file.py is missing, b/file.py and file.py are
    tried in the working directory.
    """
    reference = CodeReference.parse(text)
    if not reference.is_file:
        return text
    file = shipped_path(os.fspath(user_path(reference.place)))
    if os.path.isabs(file) and not os.path.exists(file):
        parts = Path(file).parts
        suffixes = (os.path.join(*parts[start:]) for start in range(1, len(parts)))
        if local_file := next(filter(os.path.isfile, suffixes), None):
            _log.warning("%s doesn't exist on this machine: using %s", file, os.path.abspath(local_file))
            file = local_file
    return f"{os.path.realpath(file)}:{reference.attribute}{reference.arguments}"


def belongs_to_user(path: Path) -> bool:
    """Returns whether ``path`` is the user's code: not in Python, an installed package or zpala."""
    if {"site-packages", "dist-packages"} & set(path.parts):
        return False
    resolved = path.resolve()
    return not any(
        folder in _NON_USER_FOLDERS or str(resolved) in _installed_in(folder)
        for folder in (resolved, *resolved.parents)
    )


@functools.cache
def _installed_in(folder: Path) -> frozenset[str]:
    """Returns the paths of the files that an installer has put into ``folder``, as ``pip install --target`` does."""
    paths: set[str] = set()
    for record in folder.glob("*.dist-info/RECORD"):
        with suppress(OSError, ValueError, csv.Error), record.open(encoding="utf-8", newline="") as rows:
            paths.update(os.path.join(folder, row[0]) for row in csv.reader(rows) if row)
    return frozenset(paths)


def script_attribute(name: str) -> Any:
    """Returns the object that ``name`` refers to if the main script defines it, or else None."""
    reference = CodeReference.parse(name)
    is_in_script = reference.is_file and _is_script(user_path(reference.place))
    if reference.arguments or not (is_in_script or reference.place == "__main__"):
        return None
    return getattr(sys.modules["__main__"], reference.attribute, None)


def _is_script(path: Path) -> bool:
    file = getattr(SCRIPT, "__file__", None)  # a notebook has none
    return file is not None and os.path.realpath(file) == os.path.realpath(path)


def stop_import() -> None:
    """Raises ``ImportStopped`` if zpala is importing a user's file in this thread.

    Call it where training begins. zpala may import a training script only to get one of its
    functions, so that import ends here, and the script needs no ``if __name__ == "__main__"``.
    """
    if getattr(_importing, "depth", 0):
        raise ImportStopped


def import_file(path: Path) -> ModuleType:
    """Imports the Python file ``path`` once. For the running script, it returns ``__main__``."""
    path = path.resolve(strict=True)
    if _is_script(path):
        return SCRIPT
    if "." in path.stem:
        raise ConfigError(f"can't import {path.name}: a module name can't contain dots. Rename the file")
    root = import_root(path)
    if str(root) not in sys.path:
        sys.path.append(str(root))
    with _caches_lock:
        importlib.invalidate_caches()  # the file may be newer than the cached listing of its folder
    parts = path.relative_to(root).with_suffix("").parts
    return importlib.import_module(".".join([__name__, _digest(str(root)), *parts]))


def import_root(path: Path) -> Path:
    """Returns the folder to import the file ``path`` from: its own, or the one above its outermost package."""
    root = path.parent
    while (root / "__init__.py").is_file() and root.name and "." not in root.name:
        root = root.parent
    return root


def forget_edited_files() -> None:
    """Removes the modules of edited files from ``sys.modules``, so that a notebook's next call imports them again."""
    for module, (path, text) in list(_imported_texts.items()):
        with suppress(OSError):
            if source_bytes(path) != text:
                sys.modules.pop(module, None)


@contextmanager
def searched_first(*folders: str) -> Iterator[None]:
    """Puts ``folders`` and the working directory first in ``sys.path`` within the block.

    Folders that were not in ``sys.path`` before stay at its end afterwards. So later imports still
    find them, but prefer installed modules.
    """
    wanted = list(dict.fromkeys([*folders, os.getcwd()]))
    sys.path.extend([folder for folder in wanted if folder not in sys.path])
    sys.path[:0] = wanted
    try:
        yield
    finally:
        for folder in wanted:
            if folder in sys.path:  # the imported code may have changed it
                sys.path.remove(folder)


class _SnapshotLoader(SourceFileLoader):
    """Loads a module that the user's code imports from the code snapshot, but keeps the original ``__file__``."""

    def get_code(self, fullname: str) -> CodeType:
        return self.source_to_code(source_bytes(self.path), self.path)


class _Loader(SourceFileLoader):
    """Imports a file of the user, without bytecode cache and with its folder on ``sys.path``."""

    def get_code(self, fullname: str) -> CodeType:
        # The bytecode cache would miss an edit that changes neither the file's size nor its mtime in seconds.
        text = source_bytes(self.path)
        _imported_texts[fullname] = Path(self.path), text
        return self.source_to_code(text, self.path)

    def exec_module(self, module: ModuleType) -> None:
        _importing.depth = getattr(_importing, "depth", 0) + 1
        arguments = sys.argv
        sys.argv = [self.path]  # a script would not understand zpala's arguments
        try:
            with searched_first(os.path.dirname(self.path)), suppress(ImportStopped):
                super().exec_module(module)
        finally:
            sys.argv = arguments
            _importing.depth -= 1


class _Finder(MetaPathFinder):
    """An import hook for the user's files. In a Slurm job, it loads their imports from the run's code snapshot."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not fullname.startswith(f"{__name__}."):
            return self._snapshot_spec(fullname, path) if SNAPSHOT_VARIABLE in os.environ else None
        name = fullname.removeprefix(f"{__name__}.")
        if "." not in name:
            root = next((folder for folder in sys.path if _digest(folder) == name), None)
            if root is None:
                return None
            spec = ModuleSpec(fullname, None, is_package=True)
            spec.submodule_search_locations = [root]
            return spec
        file_spec = PathFinder.find_spec(fullname, path, target)
        if file_spec is not None and isinstance(file_spec.loader, SourceFileLoader):
            file_spec.loader = _Loader(fullname, file_spec.loader.path)
        return file_spec

    def _snapshot_spec(self, fullname: str, path: Sequence[str] | None) -> ModuleSpec | None:
        """Delegates to the remaining finders, and loads the source from the code snapshot if the module is in it."""
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            find = getattr(finder, "find_spec", None)
            spec: ModuleSpec | None = find and find(fullname, path)
            if spec is not None:
                if isinstance(spec.loader, SourceFileLoader) and _snapshot_copy(spec.loader.path):
                    spec.loader = _SnapshotLoader(fullname, spec.loader.path)
                return spec
        root = os.environ[SNAPSHOT_VARIABLE]  # The original may be gone.
        copies = [root + os.path.realpath(folder) for folder in path or sys.path]
        spec = PathFinder.find_spec(fullname, copies)
        return spec if spec is not None and spec.has_location else None


def _digest(folder: str) -> str:
    return f"f{hashlib.blake2b(os.fsencode(folder), digest_size=4).hexdigest()}"


sys.meta_path.insert(0, _Finder())
