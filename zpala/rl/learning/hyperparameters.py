"""The settings that every algorithm has, and schedules that change a setting during a run.

An algorithm declares its settings with their defaults in its own file, as a subclass of
``AlgorithmSettings``.
"""

import functools
import logging
import math
from typing import Annotated, Any, Literal, get_args

from pydantic import AfterValidator, Field

from zpala.errors import ConfigError
from zpala.settings_base import Section
from zpala.system.user_code.file_importer import absolute_file, file_label

_log = logging.getLogger(__name__)


def _check_schedule(
    schedule: float | tuple[float, ...] | str, may_start_at_zero: bool = False
) -> float | tuple[float, ...] | str:
    """Returns a valid ``Schedule``, with an absolute path if it names a file."""
    forms = "a number, [start, end], [start, end, fraction of the run] or path/to/mine.py:function"
    if isinstance(schedule, str):
        if ":" not in schedule:
            raise ValueError(f"expected {forms}")
        # The function is not loaded here but in ``check_functions``, because evaluating a run
        # doesn't need it.
        return absolute_file(schedule)
    if isinstance(schedule, tuple) and len(schedule) not in (2, 3):
        raise ValueError(f"expected {forms}")
    start, end, fraction = schedule_points(schedule)
    start_too_small = start < 0 if may_start_at_zero else start <= 0
    if start_too_small or end < 0 or not 0 < fraction <= 1:
        start_rule = "be 0 or more" if may_start_at_zero else "exceed 0"
        raise ValueError(
            f"the start must {start_rule}, the end be 0 or more, and the fraction of the run be between 0 and 1"
        )
    return schedule


def _check_weight(schedule: float | tuple[float, ...] | str) -> float | tuple[float, ...] | str:
    return _check_schedule(schedule, may_start_at_zero=True)


Schedule = Annotated[float | tuple[float, ...] | str, AfterValidator(_check_schedule)]
"""The type of a setting that may change during a run, such as the learning rate.

* A number is constant.
* ``(start, end)`` changes linearly over the whole run.
* ``(start, end, fraction)`` changes linearly over that fraction of the run, and then stays constant.
* ``"path/to/mine.py:function"`` names a function of the run's progress, which goes from 0 to 1.
"""

# A ``Schedule`` that may also start at 0.
Weight = Annotated[float | tuple[float, ...] | str, AfterValidator(_check_weight)]


def value_at(schedule: Schedule, progress: float) -> float:
    """Returns the value of ``schedule`` after the fraction ``progress`` of the run.

    It raises ValueError if the user's function fails, or returns no finite number of 0 or more.
    """
    if isinstance(schedule, str):
        function = _load_function(schedule)
        try:
            result = function(min(max(progress, 0.0), 1.0))
            value = float(result)
        except (Exception, SystemExit) as error:  # the user's code may raise anything
            raise ValueError(
                f"{file_label(schedule)} raised {type(error).__name__} for the progress {progress:g}: {error}"
            ) from error
        if not 0 <= value < math.inf:
            raise ValueError(
                f"{file_label(schedule)} returned {result!r} for the progress {progress:g}, "
                "not a finite number of 0 or more"
            )
        return value
    start, end, fraction = schedule_points(schedule)
    completed = min(max(progress, 0.0) / fraction, 1.0)
    return end + (start - end) * (1.0 - completed)


@functools.cache
def _load_function(name: str) -> Any:
    from zpala.system.user_code.imports import load

    return load(name)


def schedules(settings: AlgorithmSettings) -> dict[str, Schedule]:
    """Returns the settings that may change during a run, such as ``lr``, by name."""
    fields = type(settings).model_fields
    return {
        name: getattr(settings, name) for name, field in fields.items() if field.annotation == get_args(Schedule)[0]
    }


def check_functions(settings: AlgorithmSettings) -> None:
    """Raises ConfigError if a schedule function of the user fails at one of 101 points of a run."""
    _load_function.cache_clear()  # in a notebook, the user may have corrected the file
    for name, schedule in schedules(settings).items():
        if isinstance(schedule, str):
            for percent in range(101):
                try:
                    value_at(schedule, percent / 100)
                except ValueError as error:
                    raise ConfigError(f"algorithm.{name}: {error}.") from error


def warn_of_rising_functions(settings: AlgorithmSettings) -> None:
    """Logs a warning if the user's function for ``lr``, ``clip_range`` or ``epsilon`` keeps rising.

    Such a function was probably written for stable-baselines3, which passes the remaining progress (1 to 0). zpala
    passes the completed progress (0 to 1).
    """
    for name in ("lr", "clip_range", "epsilon"):
        schedule = getattr(settings, name, None)
        if not isinstance(schedule, str):
            continue
        first, middle, last = (value_at(schedule, progress) for progress in (0.0, 0.5, 1.0))
        if first <= middle < last:  # a warm-up stops rising earlier
            _log.warning(
                "algorithm.%s rises from %g to %g during the run. Its function gets the progress, "
                "from 0 to 1. If it was written for stable-baselines3, whose progress_remaining "
                "falls from 1 to 0, call it with 1 - progress.",
                name,
                first,
                last,
            )


def schedule_points(schedule: float | tuple[float, ...]) -> tuple[float, float, float]:
    """Returns a schedule's start, its end, and the fraction of the run over which it changes."""
    if not isinstance(schedule, tuple):
        return schedule, schedule, 1.0
    start, end, *fraction = schedule
    return start, end, fraction[0] if fraction else 1.0


OptimizerName = Literal["adam", "rmsprop", "rmsprop_tf", "soap"]
# The setting ``scale_with_nodes`` of the algorithms that make one optimiser step per rollout.
ScalingRule = Annotated[
    bool | Literal["growing_batch"],
    Field(
        description="How N nodes share the run. true: lr grows by the cube root of N. growing_batch: "
        "they divide sqrt(N) times num_envs, and lr grows by up to N. false: each keeps num_envs and lr."
    ),
]


class AlgorithmSettings(Section):
    """The settings that every algorithm has, including your own.

    A subclass adds settings and changes defaults. ``num_steps`` and ``lr`` have no default here.

    Example:
        ```python
        class MySettings(zpala.AlgorithmSettings):
            num_steps: int = 100
            lr: zpala.Schedule = 1e-3
            bonus: float = pydantic.Field(0.1, ge=0, description="Weight of the bonus.")
        ```
    """

    name: str = Field(
        "",
        description="A shipped algorithm, such as a2c, ppo, nstep_q, dqn or sac, or your own: "
        "path/to/mine.py:Class or module:Class. By default a2c, or the preset's.",
    )
    num_steps: int = Field(ge=1, le=65_536, description="Rollout length: env_steps per environment and update.")
    gamma: float = Field(0.99, gt=0, le=1, description="Discount per env_step.")
    clip_rewards: bool = Field(False, description="Clip rewards to [-1, 1] for learning. Reported returns stay raw.")
    optimizer: OptimizerName = Field(
        "adam",
        description="Optimiser; each node has its own state. "
        "rmsprop_tf: as in TensorFlow 1, with epsilon inside the root. soap: Adam on decorrelated inputs.",
    )
    lr: Schedule = Field(
        description="Learning rate of a single node: a constant number, "
        "or [start, end] to change it linearly over the run, or path/to/mine.py:function, "
        "which gets the progress of the run, 0 to 1."
    )
    optimizer_epsilon: float = Field(1e-5, gt=0, description="Term that the optimiser adds to the denominator.")
    initial_square_average: float = Field(1.0, ge=0, description="rmsprop_tf: initial mean square of the gradients.")
    max_grad_norm: float = Field(
        0.5,
        gt=0,
        description="Clip gradients to this global L2 norm. With scale_with_nodes, a2c and nstep_q multiply it by the "
        "number of live nodes.",
    )

    @property
    def label(self) -> str:
        """The algorithm's name without any folder, which is the same on all machines."""
        return file_label(self.name)
