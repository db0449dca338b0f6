"""Turns a simulator that runs its own loop, and calls back for actions, into an environment.

Each episode runs in a thread. Two queues let that thread and the caller of ``step`` take turns
until the episode's last step.
"""

import copy
import os
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

import gymnasium
from threadpoolctl import threadpool_limits

Step = tuple[Any, float, bool, bool, dict[str, Any]]
Result = Step | BaseException
_STOP = object()  # A sentinel in the action queue that ends the episode.


class AgentHandle:
    """The ``agent`` that the user's ``simulate`` function calls for actions in one episode; see ``LoopEnv``."""

    class Stopped(BaseException):
        """The episode is over, so the user's ``simulate`` function must stop. ``except Exception`` doesn't catch it."""

    def __init__(self, actions: SimpleQueue[Any], results: SimpleQueue[Result]) -> None:
        self._actions = actions
        self._results = results
        self._last: Step | None = None
        self._is_over = False

    def act(self, observation: Any, reward: float = 0.0) -> Any:
        """Reports the observation and reward that followed the previous action, and waits for the next action."""
        self._report((observation, reward, False, False, {}))
        action = self._actions.get()
        if action is _STOP:
            self._is_over = True
            raise self.Stopped
        return action

    def end(
        self, observation: Any, reward: float, *, terminated: bool = False, info: dict[str, Any] | None = None
    ) -> None:
        """Ends the episode with its final observation and reward."""
        if self._last is None:
            raise RuntimeError("the function of the LoopEnv ended without calling agent.act")
        self._report((observation, reward, terminated, not terminated, info or {}))
        self._is_over = True

    def play(self, simulate: Callable[[AgentHandle, int], object], seed: int) -> None:
        """Runs ``simulate``, and forwards its exception. Ends the episode if ``simulate`` returns without ``end``."""
        try:
            # OpenMP has a limit for each thread, and was loaded before a worker set this variable.
            if (threads := os.environ.get("OMP_NUM_THREADS", "")).isdecimal():
                threadpool_limits(int(threads), "openmp")
            simulate(self, seed)
            self.end(self._last and self._last[0], 0.0)
        except self.Stopped:
            pass
        except BaseException as error:  # The environment's thread raises it again.
            self._results.put(error)

    def _report(self, step: Step) -> None:
        if self._is_over:
            raise self.Stopped
        self._last = copy.deepcopy(step)  # The solver may reuse its arrays.
        self._results.put(self._last)


class LoopEnv(gymnasium.Env[Any, Any]):
    """An environment for a simulator that has no ``step``, but calls back for each action.

    ``simulate(agent, seed)`` runs one episode, in a thread of its own. It uses these members of
    ``agent``:

    * ``act(observation, reward)`` returns the next action. ``reward`` is that of the previous
      action, so the first one is ignored.
    * ``end(observation, reward, terminated=False, info=None)`` reports the last step. The episode
      counts as truncated unless ``terminated`` is true. If the function returns without this call,
      the episode is truncated with the previous observation and the reward 0.
    * ``Stopped`` is the exception that ``act`` raises if the episode ends early, as in a reset or at a time limit.
      Let it propagate, or catch it and tell the solver to stop.

    ``reset``, ``step`` and ``close`` raise the exceptions of ``simulate``. By default, zpala gives
    each such environment a worker process, so that it can replace one that hangs.

    Args:
        simulate: The function. ``seed`` is below 2**31, and differs in every episode.
        observation_space: The space of its observations.
        action_space: The space of the actions that it gets.

    Example:
        ```python
        def simulate(agent, seed):
            solver = Solver(seed)
            solver.run(on_step=lambda state: agent.act(state.sensors, -state.cost))
            agent.end(solver.state.sensors, -solver.state.cost)

        def make():
            return zpala.LoopEnv(simulate, Box(-1, 1, (8,)), Box(-1, 1, (2,)))
        ```
    """

    def __init__(
        self,
        simulate: Callable[[Any, int], object],
        observation_space: gymnasium.Space[Any],
        action_space: gymnasium.Space[Any],
    ) -> None:
        self.observation_space = observation_space
        self.action_space = action_space
        self._simulate = simulate
        self._actions: SimpleQueue[Any] = SimpleQueue()
        self._results: SimpleQueue[Result] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._is_computing = False
        self._wants_action = False

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        """Stops the running episode, and runs a new one until its first call of ``act``."""
        super().reset(seed=seed)
        self.close()
        self._actions, self._results = SimpleQueue(), SimpleQueue()
        self._thread = threading.Thread(
            target=AgentHandle(self._actions, self._results).play,
            args=(self._simulate, int(self.np_random.integers(2**31))),
            name="simulate",
            daemon=True,  # A solver that hangs must not keep its process alive.
        )
        self._thread.start()
        return self._next_step()[0], {}

    def step(self, action: Any) -> Step:
        """Passes ``action`` to the simulator, and waits until it calls back or returns."""
        if not self._wants_action:
            raise gymnasium.error.ResetNeeded("no episode is running. Call reset first")
        self._actions.put(action)
        return self._next_step()

    def close(self) -> None:
        """Stops the running episode, and waits until the user's ``simulate`` function has returned."""
        thread, self._thread = self._thread, None
        self._wants_action = False
        self._actions.put(_STOP)
        # If the wait for a step was interrupted, the solver may hang.
        if thread is not None and not self._is_computing:
            thread.join()
            if not self._results.empty():
                self._next_step()  # The function has failed after the episode's last step.

    def _next_step(self) -> Step:
        """Waits for the next step that the user's ``simulate`` function reports, or re-raises its exception."""
        self._wants_action, self._is_computing = False, True
        result = self._results.get()
        self._is_computing = False
        if isinstance(result, BaseException):
            raise result
        _, _, terminated, truncated, _ = result
        self._wants_action = not (terminated or truncated)
        return result
