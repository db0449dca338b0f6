"""Actors: access to rows, ended episodes, and environments that fail or hang."""

from __future__ import annotations

import functools
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, SyncVectorEnv

from tests.rl.environments.test_observations import Cockpit, apart, by_hand
from zpala.errors import EnvironmentFailed
from zpala.node.actor import Actor, shards
from zpala.rl.environments.action_spaces import Discrete
from zpala.rl.environments.make import environment_spec
from zpala.rl.environments.stepping import Environments, EnvironmentSpec, Episode, StepRow
from zpala.rl.environments.vector import VectorEnvironments
from zpala.rl.rollout import Rollout
from zpala.system.threads import Supervisor

SPEC = EnvironmentSpec("counting", (1,), np.dtype(np.float32), Discrete(2), 1, False, "counting")


class Counting(Environments):
    """Observation = steps made so far; reward = action; a game ends every third step. May fail or hang at a step."""

    def __init__(self, num_envs: int, *, fail_at: int = -1, hang: threading.Event | None = None) -> None:
        self.spec, self.num_envs = SPEC, num_envs
        self._steps, self._fail_at, self._hang = 0, fail_at, hang
        self.closed = False
        self.stepped_in: set[str] = set()

    def reset(self, observation_out: np.ndarray) -> None:
        observation_out[...] = 0

    def step(self, actions: np.ndarray, row: StepRow) -> list[Episode]:
        self.stepped_in.add(threading.current_thread().name)
        self._steps += 1
        if self._hang is not None:
            self._hang.wait(30)
        if self._steps == self._fail_at:
            raise RuntimeError("the simulator broke")
        row.next_observation[...] = self._steps
        row.reward[...] = actions
        row.terminated[...] = row.truncated[...] = False
        row.valid[...] = True
        return [Episode(i, float(actions[i]), self._steps) for i in range(self.num_envs)] if self._steps % 3 == 0 else []

    def close(self) -> None:
        self.closed = True


def _given(environments: Environments, alive: Callable[[], None]) -> Environments:
    return environments


@pytest.fixture
def hang() -> Iterator[threading.Event]:
    event = threading.Event()
    yield event
    event.set()


def stop(*actors: Actor) -> None:
    for actor in actors:
        actor.request_stop()
    for actor in actors:
        actor.join(10)


@pytest.mark.parametrize(("num_envs", "actors", "expected"), [(3, 1, [range(3)]), (7, 2, [range(3), range(3, 7)])])
def test_shards_cover_every_environment_once(num_envs: int, actors: int, expected: list[range]) -> None:
    assert shards(num_envs, actors) == expected


def test_two_actors_fill_their_own_columns_of_one_slab(supervisor: Supervisor) -> None:
    rollout = Rollout(SPEC, 4, 5)
    made = [Counting(2), Counting(3)]
    actors = [
        Actor(supervisor, f"actor {i}", functools.partial(_given, env), rollout, shard)
        for i, (env, shard) in enumerate(zip(made, [range(2), range(2, 5)], strict=True))
    ]
    for actor in actors:
        actor.start()
    games: list[Episode] = []
    try:
        for t in range(4):
            for actor in actors:
                if t > 0:
                    games += actor.wait()
                rollout.action(t, actor.columns.start, actor.columns.stop)[...] = t + 10 * actor.columns.start
                actor.send_actions(t)
        for actor in actors:
            games += actor.wait()
    finally:
        stop(*actors)
    arrays = rollout.arrays()
    assert arrays["observations"][:, :, 0].tolist() == [[t] * 5 for t in range(5)]
    assert arrays["rewards"].tolist() == [[t, t, t + 20, t + 20, t + 20] for t in range(4)]
    assert [(game.return_, game.length) for game in games] == [(2.0, 3)] * 2 + [(22.0, 3)] * 3
    assert [env.stepped_in for env in made] == [{"actor 0"}, {"actor 1"}]
    assert all(env.closed for env in made)


class Slow(Counting):
    def step(self, actions: np.ndarray, row: StepRow) -> list[Episode]:
        time.sleep(0.2)
        return super().step(actions, row)


def test_the_time_until_the_environments_have_stepped(supervisor: Supervisor) -> None:
    rollout = Rollout(SPEC, 3, 1)
    actor = Actor(supervisor, "actor-0", lambda alive: Slow(1), rollout, range(1))
    actor.start()
    actor.send_actions(0)
    actor.wait()
    actor.send_actions(1)
    assert 0.0 < actor.time_left() < 1.0
    deadline = time.monotonic() + 10.0
    while actor.time_left() > 0.0:
        assert time.monotonic() < deadline
    actor.wait()
    actor.send_actions(2)
    assert actor.time_left() > 0.0
    actor.wait()
    stop(actor)


class Piloted(Cockpit):
    """A cockpit with two levers; the reward is what they were set to, an eighth of it for the second."""

    action_space = spaces.Box(-1.0, 1.0, (2,), np.float64)  # type: ignore[assignment]

    def step(self, action: Any) -> Any:
        observation, _, terminated, truncated, info = super().step(np.int64(0))
        return observation, action[0] + action[1] / 8, terminated, truncated, info


def test_actions_and_observations_of_other_spaces_go_through_the_same_slab(supervisor: Supervisor) -> None:
    def make(shard: range, alive: Callable[[], None]) -> VectorEnvironments:
        envs = [functools.partial(Piloted, number) for number in range(shard.start, shard.stop)]
        return VectorEnvironments(SyncVectorEnv(envs, autoreset_mode=AutoresetMode.SAME_STEP), spec, None)

    spec = environment_spec(f"{__name__}:Piloted")
    rollout = Rollout(spec, 2, 5)
    cut = [range(2), range(2, 5)]
    actors = [Actor(supervisor, f"actor {i}", functools.partial(make, shard), rollout, shard) for i, shard in enumerate(cut)]
    for actor in actors:
        actor.start()
    try:
        for t in range(2):
            rollout.set_actions(t, 0, 5, torch.tensor([[n / 4, 5.0 * (t - 0.5)] for n in range(5)]))
            for actor in actors:
                actor.send_actions(t)
                actor.wait()
    finally:
        stop(*actors)
    for t, row in enumerate(rollout.arrays()["observations"]):
        assert [apart(packed) for packed in row] == [by_hand(n, 0, t) for n in range(5)]
    assert rollout.rewards.tolist() == [[n / 4 + sign / 8 for n in range(5)] for sign in (-1, 1)]


def test_an_environment_that_raises_reaches_the_learner(supervisor: Supervisor) -> None:
    rollout = Rollout(SPEC, 4, 1)
    environments = Counting(1, fail_at=2)
    actor = Actor(supervisor, "actor 0", functools.partial(_given, environments), rollout, range(1))
    actor.start()
    try:
        actor.send_actions(0)
        assert actor.wait() == []
        actor.send_actions(1)
        with pytest.raises(EnvironmentFailed, match="the simulator broke") as caught:
            actor.wait()
        assert isinstance(caught.value.__cause__, RuntimeError)
    finally:
        stop(actor)
    assert environments.closed


class Learning(Slow):
    """Learns the number of its steps."""

    def wrapper_states(self) -> list[Any]:
        return [{"steps": [self._steps]}]

    def load_wrapper_states(self, states: Any, *, fixed: bool = False) -> None:
        self._steps = states[0]["steps"][0]


def test_what_wrappers_have_learned_outlasts_an_error(supervisor: Supervisor) -> None:
    environments = Learning(1, fail_at=8)
    rollout, before = Rollout(SPEC, 4, 1), [{"steps": [5]}]
    actor = Actor(supervisor, "actor 0", functools.partial(_given, environments), rollout, range(1), wrapper_states=before)
    actor.start()
    try:
        assert actor.wrapper_states(0.0) == before  # the answer comes later
        actor.send_actions(0)
        actor.wait()
        assert environments.wrapper_states() == [{"steps": [6]}]
        actor.send_actions(0)
        assert actor.wrapper_states(10.0) == [{"steps": [7]}]  # the answer to the step comes first
        actor.wait()
        actor.send_actions(1)
        assert actor.wrapper_states(10.0) == [{"steps": [8]}]
        with pytest.raises(EnvironmentFailed, match="the simulator broke"):
            actor.wait()
    finally:
        stop(actor)


def test_the_error_for_a_hanging_environment_names_it(supervisor: Supervisor, hang: threading.Event) -> None:
    actor = Actor(supervisor, "actor 3", functools.partial(_given, Counting(1, hang=hang)), Rollout(SPEC, 4, 1), range(1), 0.3)
    actor.start()
    try:
        actor.send_actions(0)
        with pytest.raises(EnvironmentFailed, match=r"actor 3: .* for 0.3 s.*environment.timeout_s"):
            actor.wait()
    finally:
        hang.set()
        stop(actor)


PAUSED = """
import sys
from tests.node.test_actor import SPEC, Counting
from zpala.node.actor import Actor
from zpala.system.threads import Supervisor
from zpala.rl.rollout import Rollout


class Waiting(Counting):
    def step(self, actions, row):
        sys.stdin.readline()
        return super().step(actions, row)


started = []
interrupted = lambda: print("waits", flush=True) if started else False
actor = Actor(Supervisor(), "actor 0", lambda alive: Waiting(1), Rollout(SPEC, 4, 1), range(1), 2.0, interrupted)
actor.start()
started.append(True)
actor.send_actions(0)
print("done", actor.wait(), flush=True)
actor.request_stop()
actor.join(10.0)
"""


@pytest.mark.slow
def test_a_pause_of_the_process_is_no_timeout_of_an_actor() -> None:
    root = Path(__file__).resolve().parents[2]
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    with subprocess.Popen([sys.executable, "-c", PAUSED], cwd=root, **pipes) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            assert process.stdout.readline() == "waits\n"
            process.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, process.pid, os.WSTOPPED)
            time.sleep(2.5)  # the fault: longer than the actor's limit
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


def test_an_environment_that_cannot_be_made_fails_the_start(supervisor: Supervisor) -> None:
    def make(alive: Callable[[], None]) -> Environments:
        raise ValueError("no such game")

    actor = Actor(supervisor, "actor 0", make, Rollout(SPEC, 4, 1), range(1))
    try:
        with pytest.raises(EnvironmentFailed, match="no such game"):
            actor.start()
    finally:
        stop(actor)
