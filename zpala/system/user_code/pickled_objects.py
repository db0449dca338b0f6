"""Gives names to the functions, classes and objects that a Python program passes as settings.

Settings can hold only names. A function or class of an importable file becomes
``path/to/file.py:attribute`` or ``module:attribute``. Everything else becomes a *stored object*,
which cloudpickle stores by value: lambdas, closures, instances, and everything that the calling script or
notebook defines. A script can't be imported instead, because it may rebind its variables and must not run again.

A name such as ``object:schedule_1f0c2b3a9d2e77c1`` has three parts: a label, eight digits of the
object's fingerprint, which is equal for equal code and values, and eight digits of a digest of the
pickle. So a name identifies exactly one pickle.

The objects of one call of ``names_of`` share one pickle, so that they still share their classes and global
variables when another process loads them. A pickle begins with a line of JSON, the ``PickleHeader``,
which can be read without running any code.

A pickle may hold much data, so a program keeps it only for the call of zpala that needs it; see ``holding_pickles``.
"""

from __future__ import annotations

import dataclasses
import dis
import functools
import hashlib
import inspect
import io
import json
import os
import pickle
import re
import sys
import threading
import traceback
import weakref
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from multiprocessing.reduction import ForkingPickler
from pathlib import Path
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any

import cloudpickle

from zpala.errors import ConfigError
from zpala.system.fork_safe_lock import ForkSafeLock
from zpala.system.user_code import file_importer
from zpala.system.user_code.file_importer import SHIPPED_VARIABLE, belongs_to_user, script_attribute, searched_first
from zpala.system.user_code.fingerprints import fingerprint_value
from zpala.system.user_code.references import CodeReference

if TYPE_CHECKING:
    from gymnasium.envs.registration import EnvSpec

# The implementation and its version determine the bytecode.
_PYTHON = f"{sys.implementation.name} {sys.version_info.major}.{sys.version_info.minor}"
_CLASS_ID = re.compile("[0-9a-f]{32}")  # cloudpickle's random id of a class

_MAIN = ("__main__", "__mp_main__")

# Maps the name of each stored object to its pickle, for as long as anything holds that.
_pickles: weakref.WeakValueDictionary[str, _Pickle] = weakref.WeakValueDictionary()
_held: ContextVar[set[_Pickle]] = ContextVar("held")  # the pickles of the open block of ``holding_pickles``
_held_for_good: set[_Pickle] = set()  # the pickles that were added outside such a block, as in a node
_pickles_lock = ForkSafeLock()
_lock = threading.Lock()  # held while cloudpickle's settings are changed
# Maps the ``id`` of each function and class that was unpickled by value to its pickle.
_origins: weakref.WeakValueDictionary[int, _Pickle] = weakref.WeakValueDictionary()
_registry_lock = ForkSafeLock()
_replaced_registrations: list[dict[str, EnvSpec]] = []  # one entry for each open block of ``registrations_of``


@dataclasses.dataclass(frozen=True)
class PickleHeader:
    """The JSON metadata in front of a pickle of user objects. It can be read without running any code."""

    python: str  # such as "cpython 3.12"
    stems: list[str]  # each object's label and fingerprint
    modules: list[str]  # the modules that the objects import
    folders: list[str]  # the user's folders on ``sys.path``, in which these modules are searched


@dataclasses.dataclass(eq=False)
class _Pickle:
    """A pickle of user objects, and its content once it is loaded."""

    data: bytes
    objects: dict[str, Any] = dataclasses.field(default_factory=dict)  # by name
    registrations: dict[str, EnvSpec] = dataclasses.field(default_factory=dict)  # by id
    embedded: dict[int, Any] = dataclasses.field(
        default_factory=dict
    )  # its functions and classes, by index in the memo


@contextmanager
def holding_pickles() -> Iterator[None]:
    """Keeps the pickles that this thread adds in the block only until its end. It also works as a decorator."""
    with _held.set(set()):
        yield


def held_pickles() -> object:
    """Returns a handle that keeps the pickles of the open block of ``holding_pickles`` beyond its end."""
    return _held.get(None)


def names_of(values: Mapping[str, Any]) -> dict[str, str]:
    """Returns, for each setting in ``values``, the name by which other processes load its value.

    Values that can't be imported go into one pickle, which this process keeps. If pickling fails, a
    ConfigError names the setting.
    """
    names = {setting: name for setting, value in values.items() if (name := _importable_name(value))}
    stored = {setting: value for setting, value in values.items() if setting not in names}
    if stored:
        pickled = _pickle(stored)
        names |= dict(zip(stored, _names_in(pickled), strict=True))
        add_pickles({names[setting]: pickled for setting in stored})
    return names


def pickle_of(name: str) -> bytes:
    """Returns the pickle that contains the user's object ``name``. Raises ConfigError if the name is unknown."""
    if name not in _pickles:
        raise ConfigError(
            f"{name} is an object that a Python program stored in its run directory. "
            "Use that run, or pass the object itself"
        )
    return _pickles[name].data


def known_pickles() -> dict[str, bytes]:
    """Returns this process's pickles by object name, for ``add_pickles`` in a child process."""
    with _pickles_lock:
        return {name: stored.data for name, stored in _pickles.items()}


def add_pickles(pickles: Mapping[str, bytes]) -> None:
    """Registers pickled user objects by name, without unpickling them. A known name keeps its earlier pickle."""
    with _pickles_lock:
        for name, pickled in pickles.items():
            stored = _pickles.get(name)
            if stored is None:  # The objects of one pickle must be loaded together.
                known = (other for other in _pickles.values() if other.data == pickled)
                stored = _pickles[name] = next(known, None) or _Pickle(pickled)
                _held.get(_held_for_good).add(stored)
            _held.get(set()).add(stored)  # Another thread's block may end first.


def header_of(name: str) -> PickleHeader:
    """Returns the JSON metadata of the user's pickled object ``name``. Raises ConfigError if missing or damaged."""
    pickled = pickle_of(name)
    try:
        intact = name in _names_in(pickled)
    except ValueError, TypeError:
        intact = False
    if not intact:
        raise ConfigError(f"the pickle of {name} is damaged. Copy the run directory again, or pass the object itself")
    return _header(pickled)


def other_python_of(pickled: bytes) -> str:
    """Returns the Python that wrote ``pickled`` if this one can't load it, such as "cpython 3.12", or else ""."""
    try:
        python = _header(pickled).python
    except ValueError, TypeError:  # ``header_of`` reports the damage.
        return ""
    return "" if python == _PYTHON else python


def with_other_folders(name: str, folders: Mapping[str, str]) -> str:
    """Returns the name of a copy of the pickled object ``name`` that imports from other folders, old path to new."""
    header = header_of(name)
    if folders.keys().isdisjoint(header.folders):
        return name
    header = dataclasses.replace(header, folders=[folders.get(folder, folder) for folder in header.folders])
    pickled = _with_header(header, pickle_of(name).partition(b"\n")[2])
    names = _names_in(pickled)
    add_pickles(dict.fromkeys(names, pickled))
    return names[_names_in(pickle_of(name)).index(name)]


def stored_object(name: str) -> Any:
    """Returns the user's pickled object ``name``, such as a lambda. It is unpickled on first use."""
    python = header_of(name).python
    if python != _PYTHON:  # the bytecode of another version can crash the interpreter
        raise ConfigError(
            f"{CodeReference.parse(name).label} was stored by {python}, and {_PYTHON} can't load it. "
            f"Use {python}, or pass the object itself"
        )
    return _loaded(_pickles[name]).objects[name]


@contextmanager
def registrations_of(name: str) -> Iterator[None]:
    """Restores the Gymnasium registrations that were pickled with the user's object ``name``, in the ``with`` block.

    The program may have registered other environments under these ids since. If ``name`` is not a
    pickled object, nothing happens.
    """
    import gymnasium

    stored = _loaded(_pickles[name]).registrations if CodeReference.parse(name).is_stored else {}
    with _registry_lock:
        _replaced_registrations.append({key: gymnasium.registry[key] for key in stored if key in gymnasium.registry})
        gymnasium.registry.update(stored)
    try:
        yield
    finally:
        # Threads create environments at the same time, so the last one to leave undoes the first one's change.
        with _registry_lock:
            gymnasium.registry.update(_replaced_registrations.pop())


def mentioned_ids(text: bytes) -> list[str]:
    """Returns the ids in Gymnasium's registry that the source code or pickle ``text`` may use.

    Only the first word of an id has to occur, because code often composes the rest: ``f"MiniGrid-Empty-{size}-v0"``.
    """
    # Child processes import this module before they set the variables that NumPy reads, so
    # Gymnasium is imported late.
    import gymnasium

    return [env_id for env_id in list(gymnasium.registry) if re.split("[-/]", env_id)[0].encode() in text]


# ---- names ---------------------------------------------------------------------------------------


def _importable_name(value: Any) -> str | None:
    """Returns the name by which other processes can import ``value``, or None."""
    module = sys.modules.get(getattr(value, "__module__", None) or "")
    attribute = getattr(value, "__qualname__", "")
    if module is None or module.__name__ in _scripts() or getattr(module, attribute, None) is not value:
        return None
    file = Path(getattr(module, "__file__", None) or "")
    if not file.is_file():
        return None
    if file.suffix == ".py" and belongs_to_user(file):
        return f"{file.resolve()}:{attribute}"
    return f"{module.__name__}:{attribute}"


def _scripts() -> set[str]:
    """Returns the names of the modules that run as scripts, which other processes must not import.

    These are the main program, and modules whose top-level code is calling zpala right now. In a
    worker of ``multiprocessing``, the main program is called ``__mp_main__``.
    """
    running = [
        frame.f_globals.get("__name__", "")
        for frame, _ in traceback.walk_stack(None)
        if frame.f_code.co_name == "<module>"
    ]
    return {*_MAIN, *running}


def _label(value: Any) -> str:
    if isinstance(value, str):
        return re.sub(r"\W", "_", value)
    if isinstance(value, functools.partial):
        return _label(value.func)
    label = getattr(value, "__name__", type(value).__name__)
    return label if label.isidentifier() else "function"  # a lambda


def _names_in(pickled: bytes) -> list[str]:
    digest = hashlib.sha256(pickled).hexdigest()
    names = []
    for index, stem in enumerate(_header(pickled).stems):
        suffix = hashlib.sha256(f"{digest} {index}".encode()).hexdigest()[:8]
        names.append(f"object:{stem}{suffix}")
    return names


def _header(pickled: bytes) -> PickleHeader:
    """Parses the JSON header of ``pickled``. On a remote machine, its import folders point at the uploaded copies."""
    header = PickleHeader(**json.loads(io.BytesIO(pickled).readline()))
    root = os.environ.get(SHIPPED_VARIABLE, "")
    return dataclasses.replace(header, folders=[root + folder for folder in header.folders])


# ---- pickles -------------------------------------------------------------------------------------


def _pickle(values: Mapping[str, Any]) -> bytes:
    """Puts the values of several settings into one pickle, with the Gymnasium registrations that they may use."""
    registrations: dict[str, EnvSpec] = {}
    stems = []
    for setting, value in values.items():
        try:
            mentioned = _registrations(_Pickler().pickle(value))
            fingerprint = hashlib.sha256(_FingerprintPickler().pickle((value, mentioned)))
            stems.append(f"{_label(value)}_{fingerprint.hexdigest()[:8]}")
        except Exception as error:  # any type is possible: an object defines its own pickling
            raise ConfigError(
                f"{setting}: {_label(value)} can't be pickled for the nodes: "
                f"{type(error).__name__}: {error}. It includes its attributes and the global "
                "variables that it uses. Create files, locks and connections when it runs, "
                "or import it from a file."
            ) from error
        registrations.update(mentioned)
    pickler = _Pickler()
    body = pickler.pickle((list(values.values()), registrations))
    for registration in registrations.values():
        if isinstance(registration.entry_point, str):
            pickler.modules.add(CodeReference.parse(registration.entry_point).place)
    searched = dict.fromkeys(os.path.abspath(folder) for folder in [*sys.path, os.curdir])
    folders = [folder for folder in searched if belongs_to_user(Path(folder)) and os.path.isdir(folder)]
    header = PickleHeader(_PYTHON, stems, sorted(pickler.modules), folders)
    return _with_header(header, body)


def _with_header(header: PickleHeader, body: bytes) -> bytes:
    return json.dumps(dataclasses.asdict(header)).encode() + b"\n" + body


def _loaded(stored: _Pickle) -> _Pickle:
    """Unpickles ``stored`` unless that is done, and registers the ids that Gymnasium lacks.

    ``multiprocessing`` sends a function or class by its name, which those of a script lack in other processes.
    From now on it sends their origin instead, so the user's code can use them in processes of its own.
    """
    import gymnasium

    if stored.objects:
        return stored
    unpickler = pickle.Unpickler(io.BytesIO(stored.data.partition(b"\n")[2]))  # noqa: S301
    with searched_first(*_header(stored.data).folders):
        values, registrations = unpickler.load()
    with _pickles_lock:
        if stored.objects:  # Another thread was faster.
            return stored
        stored.registrations = registrations
        for env_id, registration in registrations.items():
            gymnasium.registry.setdefault(env_id, registration)
        stored.embedded = {index: value for index, value in unpickler.memo.copy().items() if _is_embedded(value)}
        _origins.update(dict.fromkeys(map(id, stored.embedded.values()), stored))
        ForkingPickler.reducer_override = _reduce_to_origin  # type: ignore[method-assign, assignment]
        _publish(stored)
        stored.objects = dict(zip(_names_in(stored.data), values, strict=True))
    return stored


def _publish(stored: _Pickle) -> None:
    """Puts a script's functions and classes into the main module, where ``pickle`` looks them up by their names.

    If a name is taken, as in the script's own process, they go into a namespace there, and their names get its prefix.
    """
    main = sys.modules["__main__"]
    of_script = [value for value in stored.embedded.values() if value.__module__ in _MAIN]
    named = {value.__qualname__: value for value in of_script if value.__qualname__.isidentifier()}
    if any(hasattr(main, name) for name in named):
        prefix = f"_zpala_{id(stored):x}"
        for value in of_script:
            if value.__qualname__ in named or isinstance(value, type):
                value.__qualname__ = f"{prefix}.{value.__qualname__}"
        named = {prefix: SimpleNamespace(**named)}
    vars(main).update(named)
    weakref.finalize(stored, _withdraw, vars(main), named)


def _withdraw(variables: dict[str, Any], published: Mapping[str, Any]) -> None:
    for name, value in published.items():
        if variables.get(name) is value:
            del variables[name]


def _is_embedded(value: Any) -> bool:
    """Returns whether ``value`` is a function or class that its module doesn't have under its name."""
    if not isinstance(value, type | FunctionType):
        return False
    named: Any = sys.modules.get(value.__module__)
    for name in value.__qualname__.split("."):
        named = getattr(named, name, None)
    return named is not value


def _reduce_to_origin(_pickler: ForkingPickler, value: Any) -> Any:
    stored = _origins.get(id(value))
    if stored is None:
        return NotImplemented
    return _from_origin, (stored.data, next(index for index, other in stored.embedded.items() if other is value))


def _from_origin(pickled: bytes, index: int) -> Any:
    names = _names_in(pickled)
    add_pickles(dict.fromkeys(names, pickled))
    return _loaded(_pickles[names[0]]).embedded[index]


def _registrations(body: bytes) -> dict[str, EnvSpec]:
    """Returns the entries of Gymnasium's registry that the pickle ``body`` may use.

    The entries are pickled, too, because other processes haven't registered them.
    """
    import gymnasium

    registrations = {}
    for env_id in mentioned_ids(body):
        registration = gymnasium.registry[env_id]
        entry_point = registration.entry_point
        if isinstance(entry_point, str):
            entry_point = script_attribute(entry_point) or entry_point
        registrations[env_id] = dataclasses.replace(registration, entry_point=entry_point)
    return registrations


@contextmanager
def _scripts_by_value() -> Iterator[None]:
    """Makes cloudpickle embed the code of running scripts in the pickles made in the block.

    Otherwise unpickling would import such a script, and so run it again. By default cloudpickle
    embeds only ``__main__``, not the other modules whose top-level code is calling zpala. The files that zpala has
    imported by their path are embedded, too, because their module names differ between machines.
    """
    by_path = {name for name in list(sys.modules) if name.startswith(f"{file_importer.__name__}.")}
    with _lock, ExitStack() as registered:
        for name in (_scripts() | by_path) - {"__main__"} - cloudpickle.list_registry_pickle_by_value():
            module = sys.modules.get(name)
            # In a main process, ``__mp_main__`` is only an alias of ``__main__``.
            if module is not None and module.__name__ == name:
                cloudpickle.register_pickle_by_value(module)
                registered.callback(cloudpickle.unregister_pickle_by_value, module)
        yield


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A cloudpickle pickler that collects the names of the needed modules in ``modules``.

    It also drops the random id by which cloudpickle recognises a class. With the id, unpickling a
    class in the program that defined it would overwrite the original's methods with copies, which
    no longer see the program's variables.
    """

    def __init__(self) -> None:
        self.modules: set[str] = set()
        self._file = io.BytesIO()
        super().__init__(self._file)

    def pickle(self, value: Any) -> bytes:
        with _scripts_by_value():
            self.dump(value)
        return self._file.getvalue()

    def reducer_override(self, value: Any) -> Any:
        reduced = super().reducer_override(value)
        by_reference = reduced is NotImplemented
        if isinstance(value, ModuleType):
            self.modules.add(value.__name__)
        elif isinstance(value, CodeType):
            self.modules.update(_late_imports(value))
        elif by_reference and isinstance(value, type | FunctionType):
            self.modules.add(str(value.__module__))
        elif inspect.isclass(value):
            create, arguments, *state = reduced
            return create, tuple(map(_without_id, arguments)), *state
        return reduced


class _FingerprintPickler(_Pickler):
    """Pickles an object without file names, line numbers and addresses, only for hashing."""

    def persistent_id(self, value: Any) -> Any:
        return fingerprint_value(value)


def _without_id(argument: Any) -> Any:
    return None if isinstance(argument, str) and _CLASS_ID.fullmatch(argument) else argument


def _late_imports(code: CodeType) -> Iterator[str]:
    """Yields the modules that ``code`` imports when it runs. ``from a import b`` adds ``a.b``."""
    module = ""
    for instruction in dis.get_instructions(code):
        if instruction.opname == "IMPORT_NAME":
            module = instruction.argval
            yield module
        elif instruction.opname == "IMPORT_FROM":
            yield f"{module}.{instruction.argval}"
