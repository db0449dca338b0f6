"""``zpala.Callback``, the base class for the user's code that runs during training.

``zpala/node/callbacks.py`` creates the callbacks of a node and calls them.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Protocol


class FinishedEpisode(Protocol):
    """An episode that has ended, as ``Callback.on_episode`` receives it."""

    @property
    def return_(self) -> float:
        """The sum of the episode's raw rewards."""

    @property
    def length(self) -> int:
        """The length of the episode in env_steps."""

    @property
    def metrics(self) -> Mapping[str, float]:
        """The environment's metrics for this episode, such as ``env/is_success``."""

    @property
    def env_args(self) -> Mapping[str, Any]:
        """The environment attributes that callbacks had set when the episode began."""

    @property
    def crashed(self) -> bool:
        """Whether a crash of the environment instance ended the episode early."""


class TrainingRun(Protocol):
    """The interface that a node implements for its callbacks. ``Callback`` delegates the same names to it."""

    metrics: Mapping[str, Any]
    progress: float

    @property
    def env_args(self) -> dict[str, Any]: ...

    def set_env_args(self, args: Mapping[str, Any]) -> None: ...

    def log(self, name: str, value: float) -> None: ...

    def stop(self) -> None: ...


class Callback:
    """Base class for your own code that runs during training.

    Override the ``on_...`` methods that you need. Pass the callback to ``zpala.train``, or name it
    on the command line: ``--callback path/to/mine.py:Mine``. Every node has its own callbacks.

    All methods run in the learner's thread between two updates. So they need no locks, and training
    waits for them. An exception ends the node with a checkpoint and exit status 1. An exception in
    ``on_run_start`` gives exit status 2.

    To keep state in the checkpoints, define ``state_dict()`` and ``load_state_dict(state)``. The
    state can hold numbers, strings, arrays, tensors, and lists and dicts of them.

    Example:
        ```python
        class LogLength(zpala.Callback):
            def on_episode(self, episode):
                self.log("length", episode.length)


        zpala.train(env="CartPole-v1", callbacks=[LogLength()])
        ```
    """

    _run: TrainingRun | None = None  # The node sets it before ``on_run_start``.

    def on_run_start(self) -> None:
        """Runs before the first update. In a resumed run, it runs after ``load_state_dict``."""

    def on_episode(self, episode: FinishedEpisode) -> None:
        """Runs for each finished episode of this node, before ``on_update``.

        Episodes arrive in the order in which they began, because short episodes end first and would
        bias a mean. So an episode is held back until all episodes that began no later have
        ended. If training stops before that, the episode is left out.

        Args:
            episode: The episode, with ``return_``, ``length``, ``metrics``, ``env_args`` and
                ``crashed``.
        """

    def on_update(self) -> None:
        """Runs after every update."""

    def on_checkpoint(self, path: Path) -> None:
        """Runs after the node has written a checkpoint into the folder ``path``."""

    def on_run_end(self, reason: str) -> None:
        """Runs once at the end, after the last checkpoint.

        Args:
            reason: Why the run ended: "budget", "target", "patience" (evaluations stopped
                improving), "stop" (a callback called ``stop``), "signal", "memory" or "failure".
        """

    @property
    def metrics(self) -> Mapping[str, Any]:
        """The newest row of metrics.jsonl, with keys such as ``charts/episodic_return``.

        A value that is not known yet is nan.
        """
        return self._require_run().metrics

    @property
    def progress(self) -> float:
        """The fraction of the run's budget that has been used, from 0 to 1."""
        return self._require_run().progress

    @property
    def env_args(self) -> dict[str, Any]:
        """The environment attributes that ``set_env_args`` has set on any node; empty at first."""
        return self._require_run().env_args

    def set_env_args(self, **args: Any) -> None:
        """Sets attributes of the environments of all nodes, each at its next reset.

        An attribute may belong to the environment or to a wrapper. If several have it, the
        outermost one is set. A call sets every attribute that it names, even to the same value as
        before, and leaves the others as they are.

        With several nodes, only the call on the plausible live node with the lowest rank has an effect. The
        other nodes ignore their own calls, and receive that node's ``env_args`` within seconds.

        Args:
            **args: The new values: numbers, strings, lists and dicts. Together they may take about
                1,000 bytes as JSON.

        Raises:
            ValueError: The environment has no such attribute, or a value isn't allowed.

        Example:
            ```python
            self.set_env_args(gravity=5.0)
            ```
        """
        self._require_run().set_env_args(args)

    def log(self, name: str, value: float) -> None:
        """Adds the metric ``custom/NAME`` to every row of metrics from now on.

        Args:
            name: The metric's name, without ``custom/``.
            value: One number, or nan if it is unknown. Each row has the newest value.

        Raises:
            TypeError: ``value`` is an array or a string.
        """
        self._require_run().log(name, value)

    def stop(self) -> None:
        """Ends the run on all nodes after this update, with exit status 0.

        With several nodes, only the call on the plausible live node with the lowest rank has an effect.
        """
        self._require_run().stop()

    def _require_run(self) -> TrainingRun:
        if self._run is None:
            raise RuntimeError("the run has not started: use on_run_start instead of __init__")
        return self._run
