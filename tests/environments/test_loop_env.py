"""``zpala.LoopEnv``, mostly with REBOUND, a solver in C that owns its loop."""

import os
import signal
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import gymnasium
import numpy as np
import psutil
import pytest

from examples import orbit
from tests.end_to_end.processes import AFTER_AN_UPDATE, Processes
from tests.environments.pools import started
from tests.system.test_child_process import must_end
from zpala import LoopEnv
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.stepping.pool import PoolOptions
from zpala.environments.stepping.preflight import try_environment
from zpala.errors import ExitCode, Interrupted
from zpala.runs.checkpoints import load_checkpoint

ACTION = np.array([0.5, -1.0], np.float32)


def solver_threads() -> int:
    return sum(thread.name == "simulate" for thread in threading.enumerate())


def around(simulate: Any) -> LoopEnv:
    spaces = orbit.make()
    return LoopEnv(simulate, spaces.observation_space, spaces.action_space)


def hanging(ledger: str) -> LoopEnv:
    """Hangs inside the solver's third callback, in the first episode of all."""

    def simulate(agent: Any, seed: int) -> None:
        calls = iter(range(orbit.STEPS))

        def act(*result: Any) -> Any:
            if next(calls) == 2 and not Path(ledger).exists():
                Path(ledger).write_text(str(os.getpid()))
                time.sleep(600)
            return agent.act(*result)

        orbit.simulate(SimpleNamespace(act=act, end=agent.end), seed)

    return around(simulate)


def test_an_episode_equals_the_solvers_own_run_also_after_an_early_reset() -> None:
    env = orbit.make()
    env.reset(seed=1)
    env.step(ACTION)
    first, _ = env.reset(seed=2)
    assert solver_threads() == 1
    steps = [env.step(ACTION) for _ in range(orbit.STEPS)]
    with pytest.raises(gymnasium.error.ResetNeeded):
        env.step(ACTION)
    env.close()
    assert solver_threads() == 0

    calls: list[tuple[Any, float]] = []

    def act(observation: Any, reward: float) -> Any:
        calls.append((observation, reward))
        return ACTION

    orbit.simulate(SimpleNamespace(act=act, end=act), int(np.random.default_rng(2).integers(2**31)))
    np.testing.assert_array_equal([first, *(step[0] for step in steps)], [observation for observation, _ in calls])
    assert [step[1] for step in steps] == [reward for _, reward in calls[1:]]
    assert [step[2:4] for step in steps] == [(False, False)] * (orbit.STEPS - 1) + [(False, True)]


def test_an_exception_inside_the_solver_reaches_the_caller() -> None:
    env = orbit.make()
    env.reset(seed=1)
    with pytest.raises(ValueError, match="too many values"):
        env.step(np.zeros(3))
    env.reset()
    env.step(ACTION)
    env.close()
    assert solver_threads() == 0


def test_the_ways_in_which_a_function_ends() -> None:
    def fails_late(agent: Any, seed: int) -> None:
        agent.act(1)
        agent.end(2, 3.0, terminated=True, info={"cost": 4})
        raise OSError("the disk is full")

    env = around(fails_late)
    env.reset()
    assert env.step(0) == (2, 3.0, True, False, {"cost": 4})
    with pytest.raises(OSError, match="the disk is full"):
        env.reset()

    env = around(lambda agent, seed: agent.act(1, 5.0))
    env.reset()
    assert env.step(0) == (1, 0.0, False, True, {})
    env.close()
    with pytest.raises(RuntimeError, match=r"without calling agent\.act"):
        around(lambda agent, seed: None).reset()


def test_a_ctrl_c_that_the_solver_has_caught_reaches_the_handler_of_the_command() -> None:
    received: list[int] = []

    def check() -> None:
        if received:
            raise Interrupted

    before = signal.signal(signal.SIGINT, lambda number, _: received.append(number))
    try:
        pool = started("examples.orbit:make", 2, options=PoolOptions(check=check))
        signal.raise_signal(signal.SIGINT)
        assert not received, "REBOUND has replaced the handler"
        pool.step(np.stack([ACTION, ACTION]))  # The solvers look at their flag only after a step.
        with pytest.raises(Interrupted):
            pool.step(np.stack([ACTION, ACTION]))
        assert pool.close()
    finally:
        signal.signal(signal.SIGINT, before)
    assert received == [signal.SIGINT]
    assert solver_threads() == 0


@pytest.mark.slow
def test_a_solver_gets_a_worker_and_is_replaced_when_it_hangs(tmp_path: Path) -> None:
    assert try_environment(EnvironmentConfig(id="examples.orbit:make", num_envs=2), deterministic=True).workers == 2
    ledger = tmp_path / "pid"
    pool = started(f"{__name__}:hanging", 1, workers=1, timeout_s=6, args={"ledger": str(ledger)})
    episodes: list[Any] = []
    while len(episodes) < 2:
        episodes += pool.step(ACTION[None])
    assert [(episode.length, episode.crashed) for episode in episodes] == [(1, True), (orbit.STEPS, False)]
    assert not psutil.pid_exists(int(ledger.read_text()))


@pytest.mark.slow
def test_ctrl_c_leaves_a_checkpoint_and_no_thread_or_process(processes: Processes) -> None:
    """The solvers' threads belong to the workers, so they have ended if all processes have."""
    environment = ("--env", f"{orbit.__file__}:make", "--num-envs", 2)
    options = ("--algorithm", "ppo", "--total-env-steps", 10**9, "--set", "run.log_interval_s=0.25")
    launch = processes("launch", "-n", 1, "--run-dir", "run", *environment, *options)
    launch.wait_for(AFTER_AN_UPDATE)
    descendants = psutil.Process(launch.pid).children(recursive=True)
    assert sum(any("rebound" in part.path for part in child.memory_maps()) for child in descendants) >= 2
    with must_end([child.pid for child in descendants]):
        launch.send(signal.SIGINT)
        assert launch.end() == ExitCode.INTERRUPTED, launch.text
    assert "Traceback" not in launch.text
    assert "killed" not in launch.text
    assert load_checkpoint(processes.folder / "run/nodes/n0").state["env_steps"] > 0
