"""Measures with random actions whether an environment is slow enough to gain from workers."""

from __future__ import annotations

import resource
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from zpala.errors import EnvironmentFailed
from zpala.rl.environments.action_spaces import ActionSpace, Box
from zpala.rl.environments.observations import unpack
from zpala.rl.environments.stepping import MASK, Environments
from zpala.rl.rollout import Rollout

# This limit is well above MuJoCo's steps, and above the cost of the messages to a worker.
SLOW_STEP_S = 0.002
STEPS = 200
# Only Linux counts the resource usage of a single thread.
_THIS_THREAD = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)


def slow_step_s(environments: Environments) -> float | None:
    """Times random steps. Returns their mean seconds if it exceeds ``SLOW_STEP_S``, else None.

    Resets are included. The longest call doesn't count, because an environment may load or compile
    something once. The measurement ends early once the steps are clearly slow, so it needs only two
    expensive steps. A crash ends it, too.

    Raises:
        EnvironmentFailed: The environment crashed before two steps were measured.
        UnsupportedEnvironment: See ``Environments.step``.
    """
    durations: list[float] = []
    try:
        for duration in _durations(environments):
            durations.append(duration)
            if sum(durations) - max(durations) > STEPS * SLOW_STEP_S:
                break
    except EnvironmentFailed:
        if len(durations) < 2:
            raise
    mean_s = (sum(durations) - max(durations)) / (len(durations) - 1)
    return mean_s if mean_s > SLOW_STEP_S else None


def _random_steps(environments: Environments) -> Iterator[bool]:
    """Resets the environments, and steps them with random legal actions without end.

    Yields whether the step has ended an episode.
    """
    spec = environments.spec
    columns = spec.columns(environments.num_envs)
    rollout = Rollout(spec, 1, columns)
    observations = rollout.observation(0, 0, columns)
    generator = np.random.default_rng(0)
    environments.reset(observations)
    while True:
        actions = spec.actions.sample(generator, columns)
        if spec.masked is not None:
            masks = unpack(spec.masked, observations)[MASK]
            actions = np.stack(
                [
                    legal_action(action, mask, spec.actions)
                    for action, mask in zip(actions, masks, strict=True)
                ]
            )
        episodes = environments.step(actions, rollout.row(0, 0, columns))
        rollout.carry()
        yield bool(episodes)


def legal_action(action: NDArray[Any], mask: NDArray[np.uint8], space: ActionSpace) -> NDArray[Any]:
    """Returns ``action``, i64[...], with each choice that ``mask`` forbids replaced by a legal one.

    It takes the next higher legal choice, and wraps around. Continuous actions stay unchanged.
    """
    if isinstance(space, Box):
        return action
    choices = np.ravel(action).copy()
    for k, legal in enumerate(np.split(mask, np.cumsum(space.sizes)[:-1])):
        allowed = np.flatnonzero(legal)
        if len(allowed):  # An absent agent may have no legal action.
            choices[k] = allowed[np.searchsorted(allowed, choices[k]) % len(allowed)]
    return choices.reshape(np.shape(action))


def _durations(environments: Environments) -> Iterator[float]:
    """Makes ``STEPS`` steps with random actions, and yields the seconds that each takes.

    The first one includes the reset. If no episode has ended by then, it also times a second reset.
    """
    steps = _random_steps(environments)
    ended: list[bool] = []
    for _ in range(STEPS):
        yield _seconds_of(lambda: ended.append(next(steps)))
    if not any(ended):
        yield _seconds_of(partial(next, _random_steps(environments)))


def _seconds_of(call: Callable[[], object]) -> float:
    """Returns the duration of ``call``.

    Unless the call has waited for something, this is its CPU time, which other busy processes don't
    increase.
    """
    waits = resource.getrusage(_THIS_THREAD).ru_nvcsw
    began = time.perf_counter()
    cpu_began = time.thread_time()
    call()
    if resource.getrusage(_THIS_THREAD).ru_nvcsw == waits:
        return time.thread_time() - cpu_began
    return time.perf_counter() - began
