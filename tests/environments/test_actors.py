"""Actor threads: their slots of the rollout, their timing, and their errors."""

import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from gymnasium import spaces

from tests.environments.pools import started
from tests.environments.test_make import new_rollout
from tests.environments.test_observations import Cockpit, apart, by_hand
from tests.waiting import LIMIT_S, wait_until
from zpala.environments.adapters.instance_identity import Instance
from zpala.environments.stepping.pool import PoolOptions
from zpala.errors import ConfigError, EnvironmentFailed


class Piloted(Cockpit):
    """Has two levers. The reward is the first one plus an eighth of the second."""

    action_space = spaces.Box(-1.0, 1.0, (2,), np.float64)  # type: ignore[assignment]

    def __init__(self, zpala_instance: Instance) -> None:
        super().__init__(zpala_instance.index)

    def step(self, action: Any) -> Any:
        observation, _, terminated, truncated, info = super().step(np.int64(0))
        return (
            observation,
            action[0] + action[1] / 8,
            terminated,
            truncated,
            info | {"thread": threading.get_native_id()},
        )


def test_two_actors_fill_their_own_slots_of_one_rollout() -> None:
    pool = started(f"{__name__}:Piloted", 5, options=PoolOptions(actors=2))
    assert [group.columns for group in pool.groups] == [slice(0, 2), slice(2, 5)]
    rollout = new_rollout(pool, 3)
    episodes = []
    for t in range(3):
        rollout.set_actions(t, 0, 5, torch.tensor([[n / 4, 5.0 * (t - 0.5)] for n in range(5)]))
        for group in pool.groups:
            assert not rollout.valid[t, group.columns].any()
            pool.send([group], rollout.action(t, 0, 5), rollout.row(t, 0, 5))
            ready = pool.recv(LIMIT_S)
            assert ready.groups == [group]
            episodes += ready.episodes
    for t, row in enumerate(rollout.arrays()["observations"][:3]):
        assert [apart(packed) for packed in row] == [by_hand(n, 0, t) for n in range(5)]
    assert rollout.rewards.tolist() == [[n / 4 + sign / 8 for n in range(5)] for sign in (-1, 1, 1)]
    assert [(episode.environment, episode.length) for episode in episodes] == [(n, 3) for n in range(5)]
    threads = [episode.metrics["env/thread"] for episode in episodes]
    assert threads == [threads[0]] * 2 + [threads[2]] * 3
    assert len({*threads, threading.get_native_id()}) == 3


class Slow(Cockpit):
    allowed_steps = threading.Semaphore(0)

    def step(self, action: Any) -> Any:
        assert self.allowed_steps.acquire(timeout=LIMIT_S)
        return super().step(action)


def test_the_time_until_the_environments_have_stepped() -> None:
    pool = started(f"{__name__}:Slow", 1)
    actions = np.zeros(1, np.int64)
    began = time.monotonic()
    Slow.allowed_steps.release()
    pool.step(actions)
    pool.send(pool.groups, actions, pool.row)
    assert 0.0 < pool.time_left() < time.monotonic() - began
    Slow.allowed_steps.release()
    wait_until(lambda: pool.time_left() == 0.0)
    assert pool.recv(0.0).groups == pool.groups
    pool.send(pool.groups, actions, pool.row)
    assert pool.time_left() > 0.0
    Slow.allowed_steps.release()


def test_the_state_of_the_wrappers_outlasts_an_error() -> None:
    options = PoolOptions(strict=True, states=[{"Counter": [5]}])
    pool = started(
        "tests.environments.fragile:Buggy",
        1,
        options=options,
        args={"step": 3},
        wrappers=["tests.environments.fragile:Counter"],
    )
    for _ in range(2):
        pool.step(np.zeros(1, np.int64))
    with pytest.raises(EnvironmentFailed, match="env_step 3: KeyError: 'a bug'"):
        pool.step(np.zeros(1, np.int64))
    pool.close()
    assert pool.states() == [{"Counter": [7]}]


def missing() -> None:
    raise ValueError("no such game")


def test_an_environment_that_cannot_be_created_fails_the_start() -> None:
    with pytest.raises(ConfigError, match="no such game"):
        started(f"{__name__}:missing", 2)


class Waiting(Cockpit):
    def step(self, action: Any) -> Any:
        sys.stdin.readline()
        return super().step(action)


PAUSED = f"""
import numpy as np
from tests.environments.pools import started
from zpala.environments.stepping.pool import PoolOptions

pool = None
check = lambda: pool and print("waits", flush=True)
pool = started("{__name__}:Waiting", 1, options=PoolOptions(check=check), timeout_s=5.0)
print("done", pool.step(np.zeros(1, np.int64)), flush=True)
pool.close()
"""


@pytest.mark.slow
def test_a_pause_of_the_process_is_no_timeout_of_an_actor() -> None:
    root = Path(__file__).resolve().parents[2]
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    with subprocess.Popen([sys.executable, "-c", PAUSED], cwd=root, **pipes) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            for _ in range(3):  # it has seen the call
                assert process.stdout.readline() == "waits\n"
            process.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, process.pid, os.WSTOPPED)
            time.sleep(5.5)  # the fault: longer than the actor's limit
            process.send_signal(signal.SIGCONT)
            for _ in range(4):  # it has looked at the clock again, more than once
                assert process.stdout.readline() == "waits\n"
            process.stdin.write("go on\n")
            said = process.stdout.readline()
            while said == "waits\n":
                said = process.stdout.readline()
            assert said == "done []\n"
        finally:
            process.kill()
