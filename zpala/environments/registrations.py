"""Finds the entries of Gymnasium's registry that only the calling program has.

A node is a new process, so it lacks an id that the program has registered, or has the original of an id that the
program has changed. A registration doesn't record who made it, so the registry is compared with that of a new process.
"""

import importlib
import re
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from multiprocessing.connection import Connection

import gymnasium

from zpala.environments.name_resolution import plugins_of, resolve
from zpala.errors import ConfigError
from zpala.system.child_process import START_LIMIT_S, ChildProcess
from zpala.system.user_code.file_importer import source_bytes
from zpala.system.user_code.pickled_objects import mentioned_ids
from zpala.system.user_code.references import CodeReference
from zpala.system.user_code.source_discovery import imported_modules, source_files

# The same function or class has another address and module name in another process.
_PROCESS_SPECIFIC = re.compile(r" at 0x[0-9a-f]+|(?<=<class ')[\w.]+\.")


def ids_only_here(env_id: str, args: Mapping[str, object]) -> list[str]:
    """Returns the Gymnasium ids that the environment ``env_id`` may use, and that a node would lack or get wrong.

    An id stands for itself. A factory may use the ids that its source files or its arguments ``args`` mention.
    """
    reference = CodeReference.parse(env_id)
    if reference.attribute in gymnasium.registry:
        used = [reference.attribute]
    else:
        texts = [repr(args).encode(), *map(source_bytes, source_files([env_id]).values())]
        used = mentioned_ids(b"\n".join(texts))
    if not used:
        return []
    # The first comparison is much faster, because it imports neither PyTorch nor the user's code.
    differing = _differing(used, after_loading=None)
    has_plugin = bool(plugins_of(env_id))
    return _differing(differing, after_loading=env_id) if differing and (reference.place or has_plugin) else differing


def _differing(ids: list[str], *, after_loading: str | None) -> list[str]:
    """Returns the ``ids`` that a new process registers differently or not at all."""
    null = subprocess.DEVNULL
    with ChildProcess(_send_registrations, ids, after_loading, set(sys.modules), stdout=null, stderr=null) as child:
        fresh = {}
        with suppress(EOFError):  # The user's code has crashed, which the preflight check will report.
            if child.connection.poll(START_LIMIT_S):
                fresh = child.connection.recv()
    return [env_id for env_id, description in _describe(ids).items() if fresh.get(env_id) != description]


def _send_registrations(connection: Connection, ids: list[str], env_id: str | None, imported: set[str]) -> None:
    """Describes the ``ids`` as a node with the environment ``env_id`` has them. The caller has ``imported`` modules."""
    if env_id is None:
        connection.send(_describe(ids))
        return
    with suppress(ConfigError):
        resolve(env_id)
    descriptions = _describe(ids)
    # A factory may import the package that registers its id only when it is called.
    if len(descriptions) < len(ids):
        names = imported_modules([env_id])
        for module in sorted(imported & {*names, *(name.rpartition(".")[0] for name in names)}):
            with suppress(ImportError):
                importlib.import_module(module)
    connection.send(_describe(ids) | descriptions)


def _describe(ids: list[str]) -> dict[str, str]:
    registry = gymnasium.registry
    return {env_id: _PROCESS_SPECIFIC.sub("", repr(registry[env_id])) for env_id in ids if env_id in registry}
