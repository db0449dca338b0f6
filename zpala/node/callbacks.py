"""Creates the user's callbacks (``zpala.Callback``) and calls them, in the main thread only."""

import difflib
import functools
import json
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, ClassVar

from pydantic import TypeAdapter

from zpala.averaging.connection import GossipConnection
from zpala.callback import Callback, FinishedEpisode
from zpala.environments.wrapping.attribute_overrides import Arguments, AttributeOverride
from zpala.environments.wrapping.wrapper_state import decoded, encoded
from zpala.errors import ConfigError, Error, ExitCode
from zpala.gossip.messages import ARGUMENTS_MAX_BYTES, EnvArgsUpdate
from zpala.system.global_state import preserve_global_state
from zpala.system.user_code.file_importer import file_label
from zpala.system.user_code.imports import load, raised_at
from zpala.system.user_code.references import CodeReference
from zpala.system.user_code.signatures import signature_of

_ADVICE = "Write a subclass of zpala.Callback"
_METHODS = [name for name in vars(Callback) if name.startswith("on_")]

_log = logging.getLogger(__name__)


# Parses the JSON in ``EnvArgsUpdate.args``. Raises ValueError.
_parse_arguments = TypeAdapter(dict[str, AttributeOverride]).validate_json


class _Metrics(dict[str, Any]):
    """A row of metrics that returns nan for a missing name, and warns once about a likely typo."""

    asked: ClassVar[set[str]] = set()

    def __missing__(self, name: str) -> float:
        if not self or name in self.asked:
            return math.nan
        if close := difflib.get_close_matches(name, self, n=1, cutoff=0.85):
            _log.warning(
                "a callback asks for the metric %r, which doesn't exist, or not yet. Do you mean %r?", name, close[0]
            )
            self.asked.add(name)
        return math.nan


def find_callback(text: str) -> Callable[[], Any]:
    """Returns a function that creates the callback ``path/to/mine.py:Class(key=value)``.

    Instead of a class, ``text`` may name a function that returns a callback, or a callback object.
    """
    reference = CodeReference.parse(text)
    args, kwargs = reference.literals()
    try:
        loaded = load(reference.name)
        if isinstance(loaded, Callback):
            return lambda: loaded
        if not callable(loaded) or (isinstance(loaded, type) and not issubclass(loaded, Callback)):
            raise ConfigError(f"it is {loaded!r}. {_ADVICE}")
        signature_of(loaded).bind(*args, **kwargs)
    except (ConfigError, TypeError) as error:
        raise ConfigError(f"run.callbacks: {file_label(text)}: {error}.") from error
    return functools.partial(loaded, *args, **kwargs)


class CallbackRunner:
    """Creates and calls the user's callbacks on one node, and carries out their requests, such as ``stop``.

    This class implements ``TrainingRun`` of ``zpala/callback.py``. A callback's exception becomes an ``Error``.
    """

    def __init__(self, calls: Sequence[str]) -> None:
        self.metrics: Mapping[str, Any] = _Metrics()
        self.progress = 0.0  # the used fraction of the run's budget
        self.started = False
        self.stopped = False
        self.logged: dict[str, float] = {}
        self.state: dict[str, list[Any]] = {}  # by class name: one saved state per callback of that class
        self._args = "{}"  # the environments' arguments, as JSON like ``EnvArgsUpdate.args``
        self._connection: GossipConnection
        self._set_args: Callable[[Arguments], None]
        self._callbacks: list[tuple[Callback, str]] = []  # every callback with its name
        for text in calls:
            create = find_callback(text)
            try:
                with preserve_global_state():
                    callback = create()
                if not isinstance(callback, Callback):
                    raise TypeError(f"it returned {callback!r}. {_ADVICE}")
            except (Exception, SystemExit) as error:  # The user's code may raise anything.
                raise ConfigError(
                    f"run.callbacks: {file_label(text)}: {type(error).__name__}: {error}{raised_at(error)}."
                ) from error
            unknown = [name for name in dir(callback) if name.lstrip("_").startswith("on_") and name not in _METHODS]
            if unknown:
                _log.warning(
                    "%s: zpala never calls %s. It calls %s",
                    type(callback).__name__,
                    ", ".join(unknown),
                    ", ".join(_METHODS),
                )
            # This attribute is zpala's. It is private so that no name in a subclass collides.
            callback._run = self  # noqa: SLF001
            self._callbacks.append((callback, file_label(text)))

    def connect(self, connection: GossipConnection, set_args: Callable[[Arguments], None]) -> None:
        """Stores the gossip ``connection`` and the setter of environment attributes. Call it before ``start``."""
        self._connection = connection
        self._set_args = set_args

    @property
    def arguments(self) -> Arguments:
        """The environment attributes that callbacks have set, which a new environment pool must apply."""
        return _parse_arguments(self._args)

    def resume_decision(self, decision: EnvArgsUpdate) -> EnvArgsUpdate:
        """Restores from a checkpoint the environment arguments that callbacks had set, and returns those in effect."""
        # Only callbacks set these arguments. Without this check, an untrusted checkpoint could inject some.
        if not self._callbacks:
            return EnvArgsUpdate()
        self._args = decision.args
        return decision

    def load_state(self, state: Mapping[str, Sequence[Any]]) -> None:
        self.state = {name: list(states) for name, states in state.items()}
        remaining = {name: list(states) for name, states in state.items()}
        for callback, name in self._callbacks:
            states = remaining.get(type(callback).__name__)
            if _has_state(callback) and states:
                with _callback_errors(name, "load_state_dict"):
                    callback.load_state_dict(decoded(states.pop(0)))  # type: ignore[attr-defined]

    def keep_state(self) -> None:
        """Copies the ``state_dict`` of every callback into ``state``, for the next checkpoint."""
        state: dict[str, list[Any]] = {}
        for callback, name in self._callbacks:
            if _has_state(callback):
                with _callback_errors(name, "state_dict"):
                    saved = encoded(callback.state_dict())  # type: ignore[attr-defined]
                state.setdefault(type(callback).__name__, []).append(saved)
        self.state = state

    def call(self, method: str, *arguments: object) -> None:
        for callback, name in self._callbacks:
            with _callback_errors(name, method):
                getattr(callback, method)(*arguments)

    def start(self, progress: float = 0.0) -> None:
        self.started = True
        self.progress = progress
        self._apply_newest_args()
        self.call("on_run_start")

    def updated(self, episodes: Sequence[FinishedEpisode], progress: float) -> None:
        self.progress = progress
        self._apply_newest_args()
        for episode in episodes if self._callbacks else ():
            self.call("on_episode", episode)
        self.call("on_update")

    def row(self, row: Mapping[str, Any]) -> Mapping[str, Any]:
        """Returns the metrics ``row`` plus the callbacks' logged values (custom/NAME) and attributes (env_args/NAME).

        The callbacks can read the result as ``metrics``.
        """
        # At the end of the run, the connection's arguments are newer than ``env_args``.
        decided = _parse_arguments(self._connection.decision.args)
        args = {f"env_args/{name}": value for name, (value, _) in decided.items() if isinstance(value, int | float)}
        self.metrics = _Metrics({**row, **args, **self.logged})
        return self.metrics

    def _apply_newest_args(self) -> None:
        """Gives the environments the newest attributes that any node's callbacks have set."""
        args = self._connection.decision.args
        # Callbacks are in the configuration fingerprint, so only a malicious peer sends arguments to a node with none.
        if args == self._args or not self._callbacks:
            return
        try:
            self._apply_args(args)
        except ValueError as error:
            raise ConfigError(f"a callback has set {args} for the environments of all nodes: {error}.") from error

    def _apply_args(self, args: str) -> None:
        """Sets the environment attributes in the JSON ``args``. Raises ValueError if one doesn't exist."""
        self._set_args(_parse_arguments(args))
        self._args = args

    # ---- for the callbacks -----------------------------------------------------------------------

    @property
    def env_args(self) -> dict[str, Any]:
        return {name: argument.value for name, argument in _parse_arguments(self._args).items()}

    def set_env_args(self, args: Mapping[str, Any]) -> None:
        """Sets attributes on the environments of all nodes.

        Only the call on the plausible live node with the lowest rank has an effect.
        """
        arguments = _parse_arguments(self._args)
        for name, value in args.items():
            calls = arguments[name].calls if name in arguments else 0
            arguments[name] = AttributeOverride(value, calls + 1)
        try:
            text = json.dumps(arguments, default=_to_python, allow_nan=False, sort_keys=True, separators=(",", ":"))
        except (TypeError, ValueError) as error:
            raise ValueError(f"set_env_args: {error}. Use finite numbers, strings, lists and dicts") from None
        if len(text) > ARGUMENTS_MAX_BYTES:
            raise ValueError(f"set_env_args: {len(text):,} bytes of JSON; at most {ARGUMENTS_MAX_BYTES:,} are allowed")
        if self._connection.view.decides and text != self._args:
            self._apply_args(text)
            self._connection.decide(text)

    def log(self, name: str, value: float) -> None:
        try:
            self.logged[f"custom/{name}"] = float(value)
        except TypeError, ValueError, RuntimeError:
            raise TypeError(f"log({name!r}, ...) needs a number, not {value!r}") from None

    def stop(self) -> None:
        self.stopped |= self._connection.view.decides


def _to_python(value: Any) -> Any:
    """Converts numbers and arrays of NumPy and PyTorch to Python numbers and lists."""
    if hasattr(value, "tolist"):
        return value.tolist()
    raise TypeError(f"{value!r} is not allowed")


def _has_state(callback: Callback) -> bool:
    return hasattr(callback, "state_dict") and hasattr(callback, "load_state_dict")


@contextmanager
def _callback_errors(callback: str, method: str) -> Iterator[None]:
    """Turns an exception of the block into an ``Error`` that names the callback and its method."""
    try:
        yield
    except (Exception, SystemExit) as error:  # The user's code may raise anything.
        text = f"callback {callback}: {method} raised {type(error).__name__}: {error}{raised_at(error)}"
        # ``on_run_start`` would fail on every node in turn, each time after a wait for the nodes
        # that failed before. With the status USAGE, ``zpala launch`` stops all nodes at once.
        exit_code = ExitCode.USAGE if method == "on_run_start" else ExitCode.UNEXPECTED
        raise Error(text, exit_code) from error
