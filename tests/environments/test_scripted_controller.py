"""The user's controller beside its simulators: its state, its observations, and its mistakes."""

import os
import signal
import threading
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from gymnasium.vector import AutoresetMode, SyncVectorEnv

from tests.environments.pools import started
from tests.environments.tank import STEPS, Tank
from tests.waiting import LIMIT_S
from zpala.config.python_values import as_settings
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.stepping.pool import PoolOptions
from zpala.environments.stepping.preflight import try_environment
from zpala.errors import ConfigError, EnvironmentFailed
from zpala.results.rollouts import controller_turns

TANK = "tests.environments.tank:Tank"
RELEASED = threading.Event()


class Ramp:
    """Opens the valve a little further in every step."""

    def __init__(self, slope: float = 0.01) -> None:
        self._slope = slope
        self._opening = 0.0

    def __call__(self, observation: Any) -> float:
        observation["level"][:] = np.nan  # The simulator and the agent must not notice this.
        self._opening += self._slope
        return self._opening


def tanks(num_envs: int, mode: str) -> SyncVectorEnv:
    return SyncVectorEnv([Tank] * num_envs, autoreset_mode=AutoresetMode[mode])


def actions(env: str, controller: object, steps: int, **settings: Any) -> list[list[Any]]:
    """Returns the valid actions of each slot of two environments, while the controller plays."""
    name = as_settings({"environment.controller": controller})["environment.controller"]
    pool = started(env, 2, controller=name, **settings)
    columns: list[list[Any]] = [[] for _ in pool.row.valid]
    last = np.empty(0)
    for turn in islice(controller_turns(pool), steps + 1):
        for column, action, is_valid in zip(columns, last, pool.row.valid, strict=False):
            if is_valid:
                column.append(action.item())
        last = turn.actions
    return columns


@pytest.mark.parametrize(
    ("env", "controller", "settings"),
    [
        (TANK, f"{__name__}:Ramp(slope=0.02)", {}),
        pytest.param(TANK, f"{__name__}:Ramp(slope=0.02)", {"workers": 1}, marks=pytest.mark.slow),
        (TANK, Ramp(0.02), {"wrappers": ("FlattenObservation",)}),
        (f"{__name__}:tanks", Ramp(0.02), {"args": {"mode": "SAME_STEP"}}),
        (f"{__name__}:tanks", Ramp(0.02), {"args": {"mode": "NEXT_STEP"}}),
    ],
)
def test_each_episode_of_each_simulator_has_a_new_state(env: str, controller: object, settings: Any) -> None:
    for column in actions(env, controller, 2 * STEPS + 5, **settings):
        assert len(column) > 2 * STEPS
        assert column == pytest.approx([0.02 * (1 + step % STEPS) for step in range(len(column))])


def legal(observation: Any) -> Any:
    return observation.sum() % 3


def test_each_agent_gets_the_action_for_its_own_observation() -> None:
    args = {"script": {"early": "++T.", "late": ".++T"}, "masks": "info"}
    assert actions("tests.rl.parallel_environments:Scripted", legal, 3, args=args) == [[0, 1], [2, 0]] * 2
    with pytest.raises(ConfigError, match=r"controller 0: it chose 0, which the action mask \[0 1 0\] forbids"):
        actions("tests.rl.parallel_environments:Scripted", 0, 3, args=args)


class Faulty:
    """Works in its first step, so that only a preflight check that lets it play finds the fault."""

    def __init__(self, fault: Any) -> None:
        self._fault = fault
        self._has_acted = False

    def __call__(self, observation: Any) -> Any:
        if not self._has_acted:
            self._has_acted = True
            return 0
        if self._fault == "hangs":
            RELEASED.wait(LIMIT_S)
        return observation["pressure"] if self._fault == "raises" else self._fault


@pytest.mark.parametrize(
    ("env", "fault", "message"),
    [
        (TANK, "'raises'", r"KeyError: 'pressure' \(.*test_scripted_controller.py:\d+\)"),
        (TANK, "'hangs'", "has not returned"),
        (TANK, "1e999", "not finite"),
        (TANK, "[0, 0]", r"the shape \(1,\)"),
        (TANK, "None", "it returned None"),
        (TANK, "1.01", "outside of Box"),
        ("CartPole-v1", "0.5", r"integers in Discrete\(2\)"),
        ("CartPole-v1", "2", r"integers in Discrete\(2\)"),
    ],
)
def test_the_preflight_check_names_the_controller_and_its_mistake(env: str, fault: str, message: str) -> None:
    RELEASED.clear()
    timeout_s = 2.0 if fault == "'hangs'" else LIMIT_S
    settings = EnvironmentConfig(id=env, controller=f"{__name__}:Faulty({fault})", workers=0, timeout_s=timeout_s)
    try:
        with pytest.raises(ConfigError, match=rf"^controller {__name__}:Faulty\(.*{message}"):
            try_environment(settings)
    finally:
        RELEASED.set()


class Killed:
    """Kills its worker in the call ``number`` of an episode, if it can remove the file ``once`` or gets none."""

    def __init__(self, number: int, once: str = "") -> None:
        self._calls_left = number
        self._once = once

    def __call__(self, observation: Any) -> float:
        self._calls_left -= 1
        if self._calls_left == 0 and (not self._once or os.path.exists(self._once)):
            if self._once:
                os.unlink(self._once)
            os.kill(os.getpid(), signal.SIGKILL)
        return 0.25


@pytest.mark.slow
@pytest.mark.parametrize("call", [1, 3])
def test_a_worker_that_is_killed_in_its_call_is_replaced(tmp_path: Path, call: int) -> None:
    (once := tmp_path / "once").touch()
    controller = f"{__name__}:Killed({call}, {str(once)!r})"
    pool = started(
        TANK, 1, options=PoolOptions(deterministic=True), controller=controller, workers=1, crash_penalty=9.0
    )
    episodes = []
    for _ in range(call - 1 + STEPS):
        episodes += pool.step(np.zeros((1, 1), np.float32))
        assert pool.row.valid.all()
        assert not pool.row.terminated.any(), "the action is not to blame"
        assert pool.format.spec.controller_actions(pool.row.next_observation) == 0.25
        if pool.row.truncated.all():
            assert pool.format.spec.controller_actions(pool.row.final_observation) == 0.25
    assert not once.exists()
    cut_off = [(2, True)] if call == 3 else []
    assert [(episode.length, episode.crashed) for episode in episodes] == [*cut_off, (STEPS, False)]


@pytest.mark.slow
def test_a_controller_that_always_kills_its_worker_ends_the_command() -> None:
    with pytest.raises(EnvironmentFailed, match=r"controller \S+Killed.*SIGKILL"):
        started(TANK, 1, controller=f"{__name__}:Killed(1)", workers=1)


@pytest.mark.slow
def test_a_controller_that_hangs_in_a_worker_ends_the_command() -> None:
    with pytest.raises(ConfigError, match=r"^controller .*environment.timeout_s"):
        actions(TANK, f"{__name__}:Faulty('hangs')", 2, workers=1, timeout_s=3.0)


def test_missing_arguments_get_advice() -> None:
    with pytest.raises(ConfigError, match=r"argument: 'fault'. Give arguments as in"):
        actions(TANK, Faulty, 1)


def test_a_wrapper_must_not_change_its_action_space() -> None:
    with pytest.raises(ConfigError, match="a wrapper changes them"):
        actions(TANK, Ramp, 1, wrappers=("ClipAction",))
