"""Creates the user's callbacks (``zpala.Callback``) and calls them. Used by the main thread only."""

from __future__ import annotations

import difflib
import functools
import inspect
import json
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, ClassVar, NamedTuple

from pydantic import TypeAdapter

from zpala.averaging.connection import Connection
from zpala.callback import Callback, FinishedEpisode
from zpala.errors import ConfigError, EnvironmentFailed, Error, ExitCode, Interrupted
from zpala.gossip.messages import ARGUMENTS_MAX_BYTES
from zpala.node.actor import Actor, set_args_of
from zpala.rl.environments.wrapper_state import decoded, encoded
from zpala.system.global_state import own_settings_kept
from zpala.system.user_code.files import file_label
from zpala.system.user_code.imports import load, parse_call, raised_at

_ADVICE = "Write a subclass of zpala.Callback"
_METHODS = [name for name in vars(Callback) if name.startswith("on_")]

_log = logging.getLogger(__name__)


class _Argument(NamedTuple):
    """An attribute of the environments. The number of calls that have set it tells other nodes of a call with the same value."""

    value: Any
    calls: int


# of a ``Decision``; raises ValueError
_parse_arguments = TypeAdapter(dict[str, _Argument]).validate_json


class _Metrics(dict[str, Any]):
    """A row of metrics, in which missing numbers are nan. A name that is nearly that of another metric is logged once."""

    asked: ClassVar[set[str]] = set()

    def __missing__(self, name: str) -> float:
        if (
            self
            and name not in self.asked
            and (close := difflib.get_close_matches(name, self, n=1, cutoff=0.85))
        ):
            _log.warning(
                "a callback asks for the metric %r, which doesn't exist, or not yet. Do you mean %r?",
                name,
                close[0],
            )
            self.asked.add(name)
        return math.nan


def find_callback(text: str) -> Callable[[], Any]:
    """Creates the callback ``path/to/mine.py:Class(key=value)``. The name may also be that of a function or of a callback itself.

    Raises:
        ConfigError: there is none, or it has other arguments.
    """
    name, args, kwargs = parse_call(text)
    try:
        kind = load(name)
        if isinstance(kind, Callback):
            return lambda: kind
        if not callable(kind) or (isinstance(kind, type) and not issubclass(kind, Callback)):
            raise ConfigError(f"it is {kind!r}. {_ADVICE}")
        inspect.signature(kind).bind(*args, **kwargs)
    except (ConfigError, TypeError) as error:
        raise ConfigError(f"run.callbacks: {file_label(text)}: {error}.") from error
    return functools.partial(kind, *args, **kwargs)


class Callbacks:
    """The callbacks of one node.

    Attributes:
        progress: the used fraction of the budget.
        started: the run has started; ``stopped``: a callback has ended it.
        logged: metrics of the callbacks by name.
        state: JSON for a checkpoint: the states of the callbacks by the names of their classes, as of the last ``keep_state``.

    Raises:
        ConfigError: a callback is missing, or can't be created.
    """

    def __init__(self, calls: Sequence[str]) -> None:
        self.metrics: Mapping[str, Any] = _Metrics()
        self.progress = 0.0
        self.started = self.stopped = False
        self.logged: dict[str, float] = {}
        self.state: dict[str, list[Any]] = {}
        self._args = "{}"  # of the environments, as in a ``Decision``
        self._connection: Connection
        self._actors: Sequence[Actor] = ()
        self._callbacks: list[tuple[Callback, str]] = []  # with their names
        for text in calls:
            create = find_callback(text)
            try:
                with own_settings_kept():
                    callback = create()
                if not isinstance(callback, Callback):
                    raise TypeError(f"it returned {callback!r}. {_ADVICE}")
            except (Exception, SystemExit) as error:  # of any type: it is the user's
                raise ConfigError(
                    f"run.callbacks: {file_label(text)}: {type(error).__name__}: {error}{raised_at(error)}."
                ) from error
            if unknown := [
                name
                for name in dir(callback)
                if name.lstrip("_").startswith("on_") and name not in _METHODS
            ]:
                _log.warning(
                    "%s: zpala never calls %s. It calls %s",
                    type(callback).__name__,
                    ", ".join(unknown),
                    ", ".join(_METHODS),
                )
            callback._run = self  # noqa: SLF001  # zpala's own attribute, private so that it collides with no name of a subclass
            self._callbacks.append((callback, file_label(text)))

    def connect(self, connection: Connection, actors: Sequence[Actor]) -> None:
        """Call before ``start``. The node changes the list ``actors`` when it restarts its environments."""
        self._connection, self._actors = connection, actors

    def load_state(self, state: Mapping[str, Sequence[Any]], args: str = "{}") -> None:
        """Loads the ``state`` of a checkpoint into callbacks of the same classes. ``args``: of the environments, as JSON."""
        self._args = args
        self.state = {name: list(states) for name, states in state.items()}
        left = {name: list(states) for name, states in state.items()}
        for callback, name in self._callbacks:
            if _has_state(callback) and left.get(type(callback).__name__):
                with _named(name, "load_state_dict"):
                    callback.load_state_dict(decoded(left[type(callback).__name__].pop(0)))  # type: ignore[attr-defined]

    def keep_state(self) -> None:
        """Copies the states of all callbacks. Raises Error."""
        state: dict[str, list[Any]] = {}
        for callback, name in self._callbacks:
            if _has_state(callback):
                with _named(name, "state_dict"):
                    saved = encoded(callback.state_dict())  # type: ignore[attr-defined]
                state.setdefault(type(callback).__name__, []).append(saved)
        self.state = state

    def call(self, method: str, *arguments: object) -> None:
        """Calls ``method`` of every callback. Raises Error."""
        for callback, name in self._callbacks:
            with _named(name, method):
                getattr(callback, method)(*arguments)

    def start(self, progress: float = 0.0) -> None:
        """The run starts, or continues with the used fraction ``progress`` of its budget. Raises Error."""
        self.started, self.progress = True, progress
        self._follow()
        self.call("on_run_start")

    def updated(self, episodes: Sequence[FinishedEpisode], progress: float) -> None:
        """An update is done, in which ``episodes`` ended. Raises Error."""
        self.progress = progress
        self._follow()
        for episode in episodes:
            self.call("on_episode", episode)
        self.call("on_update")

    def row(self, row: Mapping[str, Any]) -> Mapping[str, Any]:
        """Takes a new ``row`` of metrics; returns it with those of the callbacks."""
        # newer than ``env_args`` at the end of the run
        decided = _parse_arguments(self._connection.decision.args)
        args = {
            f"env_args/{name}": value
            for name, (value, _) in decided.items()
            if isinstance(value, int | float)
        }
        self.metrics = _Metrics({**row, **args, **self.logged})
        return self.metrics

    def _follow(self) -> None:
        """Sets the arguments of the run's newest decision. Raises Error."""
        if (args := self._connection.decision.args) != self._args:
            try:
                self._set(args)
            except ValueError as error:
                raise ConfigError(
                    f"a callback has set {args} for the environments of all nodes: {error}."
                ) from error

    def _set(self, args: str) -> None:
        """Raises ValueError: an environment has no such attribute."""
        before, after = _parse_arguments(self._args), _parse_arguments(args)
        values = {name: argument.value for name, argument in after.items()}
        kept = [name for name, argument in after.items() if argument == before.get(name)]
        set_args_of(self._actors, values, kept)
        self._args = args

    # ---- for the callbacks ------------------------------------------------------------------------------------------------------------

    @property
    def env_args(self) -> dict[str, Any]:
        """Attributes of the environments that callbacks have set: a copy."""
        return {name: argument.value for name, argument in _parse_arguments(self._args).items()}

    def set_env_args(self, args: Mapping[str, Any]) -> None:
        """Sets attributes of the environments of all nodes, if this node decides. Raises ValueError."""
        arguments = _parse_arguments(self._args)
        for name, value in args.items():
            calls = arguments[name].calls if name in arguments else 0
            arguments[name] = _Argument(value, calls + 1)
        try:
            text = json.dumps(
                arguments, default=_plain, allow_nan=False, sort_keys=True, separators=(",", ":")
            )
        except (TypeError, ValueError) as error:
            raise ValueError(
                f"set_env_args: {error}. Use finite numbers, strings, lists and dicts"
            ) from None
        if len(text) > ARGUMENTS_MAX_BYTES:
            raise ValueError(
                f"set_env_args: {len(text):,} bytes of JSON; at most {ARGUMENTS_MAX_BYTES:,} are allowed"
            )
        if self._connection.view.decides and text != self._args:
            self._set(text)
            self._connection.decide(text)

    def log(self, name: str, value: float) -> None:
        """Adds a metric; ``value`` may be a number of NumPy or PyTorch. Raises TypeError for other values."""
        try:
            self.logged[f"custom/{name}"] = float(value)
        except (TypeError, ValueError, RuntimeError):
            raise TypeError(f"log({name!r}, ...) needs a number, not {value!r}") from None

    def stop(self) -> None:
        """Ends the run after the current update, if this node decides."""
        self.stopped |= self._connection.view.decides


def _plain(value: Any) -> Any:
    """Numbers and arrays of NumPy and PyTorch as those of Python."""
    if hasattr(value, "tolist"):
        return value.tolist()
    raise TypeError(f"{value!r} is not allowed")


def _has_state(callback: Callback) -> bool:
    return hasattr(callback, "state_dict") and hasattr(callback, "load_state_dict")


@contextmanager
def _named(callback: str, method: str) -> Iterator[None]:
    """Names the callback and its method in exceptions of the block."""
    try:
        yield
    except (Interrupted, EnvironmentFailed):
        # while the callback waited for the node, as in ``set_env_args``
        raise
    except (Exception, SystemExit) as error:  # of any type: it is the user's
        text = f"callback {callback}: {method} raised {type(error).__name__}: {error}{raised_at(error)}"
        # It would fail on every node, one after another, each after a wait for those before. With USAGE, launch stops all of them.
        raise Error(
            text, ExitCode.USAGE if method == "on_run_start" else ExitCode.UNEXPECTED
        ) from error
