"""``zpala.Callback``: the user's own code that runs during training.

``zpala/node/callbacks.py`` creates the callbacks of a node and calls them.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Protocol


class FinishedEpisode(Protocol):
    """An episode that has ended.

    ``return_``: the sum of its raw rewards. ``length``: in env_steps. ``metrics``: of the environment, such as ``env/is_success``.
    ``env_args``: what ``Callback.env_args`` was when it began. ``crashed``: a crash of the simulator has ended it early.
    """

    @property
    def return_(self) -> float: ...
    @property
    def length(self) -> int: ...
    @property
    def metrics(self) -> Mapping[str, float]: ...
    @property
    def env_args(self) -> Mapping[str, Any]: ...
    @property
    def crashed(self) -> bool: ...


class TrainingRun(Protocol):
    """What a callback knows of its run, and can change."""

    metrics: Mapping[str, Any]
    progress: float

    @property
    def env_args(self) -> dict[str, Any]: ...
    def set_env_args(self, args: Mapping[str, Any]) -> None: ...
    def log(self, name: str, value: float) -> None: ...
    def stop(self) -> None: ...


class Callback:
    """Base class for your own code in a run: ``--callback path/to/mine.py:Mine``.

    Override the methods that you need. All run in the learner's thread between two updates, so the learner waits for them, and they need no
    locks. With several nodes, every node has its own callbacks. An exception ends the node with a checkpoint and exit status 1, or with 2
    in ``on_run_start``.

    Define ``state_dict()`` and ``load_state_dict(state)`` to keep a state in the checkpoints: numbers, strings, arrays, tensors, and lists
    and dicts of them.
    """

    _run: TrainingRun | None = None  # set before ``on_run_start``

    def on_run_start(self) -> None:
        """Called before the first update, also of a resumed run, then after ``load_state_dict``."""

    def on_episode(self, episode: FinishedEpisode) -> None:
        """Called for the episodes of this node in the order in which they began, before ``on_update``.

        Short episodes end first, and would distort a mean. So an episode waits until all that began no later have ended; if training
        stops before that, it is left out.
        """

    def on_update(self) -> None:
        """Called after every update."""

    def on_checkpoint(self, path: Path) -> None:
        """Called after a checkpoint has been written to the folder ``path``."""

    def on_run_end(self, reason: str) -> None:
        """Called once at the end, after the last checkpoint.

        ``reason``: "budget", "target", "patience" (of evaluations), "stop" (by a callback), "signal", "memory" or "failure".
        """

    @property
    def metrics(self) -> Mapping[str, Any]:
        """The newest row of metrics.jsonl, such as ``charts/episodic_return``. A number that is not known yet is nan."""
        return self._started().metrics

    @property
    def progress(self) -> float:
        """The used fraction of the run's budget, in [0, 1]."""
        return self._started().progress

    @property
    def env_args(self) -> dict[str, Any]:
        """What ``set_env_args`` has set in this run, on any node. Empty at first."""
        return self._started().env_args

    def set_env_args(self, **args: Any) -> None:
        """Sets attributes of the environments of all nodes, each at its next reset: ``self.set_env_args(gravity=5.0)``.

        An attribute may be that of the environment or of a wrapper; the outermost one counts. A call sets the attributes that it names,
        also to the same value as before, and leaves the others as they are. With several nodes, only the live one with the lowest rank
        decides; on the others, this call does nothing, and ``env_args`` changes within seconds.

        Args:
            args: numbers, strings, lists and dicts; together about 1,000 bytes as JSON at most.
        Raises:
            ValueError: the environment has no such attribute, or a value isn't allowed.
        """
        self._started().set_env_args(args)

    def log(self, name: str, value: float) -> None:
        """Adds the metric ``custom/NAME`` to every row from now on. Each row has the newest value.

        ``value``: one number; nan means that it is unknown. Raises TypeError for arrays and texts.
        """
        self._started().log(name, value)

    def stop(self) -> None:
        """Ends the run of all nodes after this update, with exit status 0. As ``set_env_args``, only one node decides."""
        self._started().stop()

    def _started(self) -> TrainingRun:
        if self._run is None:
            raise RuntimeError("the run has not started: use on_run_start instead of __init__")
        return self._run
