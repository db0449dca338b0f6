"""The decision of ``workers = "auto"``, and the identities of instances."""

import os
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any, ClassVar

import gymnasium
import numpy as np
import pytest

from tests.end_to_end.processes import alive
from tests.environments.pools import started
from tests.waiting import wait_until
from zpala.environments.adapters.instance_identity import Instance, numbered_instances
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.stepping import preflight
from zpala.environments.stepping.pool import PoolOptions
from zpala.environments.stepping.preflight import find_format, try_environment
from zpala.errors import ConfigError


class Sleeps(gymnasium.Env[Any, Any]):
    """Every ``every``-th step sleeps, and episodes have ``length`` steps. Only action 1 is legal."""

    observation_space = gymnasium.spaces.Discrete(2)
    action_space = gymnasium.spaces.Discrete(3)

    def __init__(self, step_s: float = 0.0, every: int = 1, reset_s: float = 0.0, length: int = 5) -> None:
        self.step_s, self.every, self.reset_s, self.length = step_s, every, reset_s, length
        self.steps = 0

    def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
        if self.reset_s:
            time.sleep(self.reset_s)
        return 0, {"action_mask": np.array([0, 1, 0])}

    def step(self, action: Any) -> Any:
        assert action == 1
        self.steps += 1
        if self.step_s and self.steps % self.every == 0:
            time.sleep(self.step_s)
        return 0, 0.0, self.steps % self.length == 0, False, {"action_mask": np.array([0, 1, 0])}


class Crashes(Sleeps):
    def step(self, action: Any) -> Any:
        os._exit(3)


class Raises(Sleeps):
    def step(self, action: Any) -> Any:
        if self.steps == 4:
            raise RuntimeError("the solver has diverged")
        return super().step(action)


class Alone(Sleeps):
    exists = False

    def __init__(self) -> None:
        super().__init__()
        assert not Alone.exists, "only one for each process"
        Alone.exists = True


def needs_main_thread() -> Sleeps:
    assert threading.current_thread() is threading.main_thread(), "not the main thread"
    return Sleeps()


def leaves_program(pid_file: str) -> Sleeps:
    Path(pid_file).write_text(str(subprocess.Popen(["sleep", "1000"]).pid))
    return Sleeps()


class Numbered(Sleeps):
    def __init__(self, zpala_instance: Instance, instance: str = "ft06") -> None:
        super().__init__()
        (zpala_instance.directory / "identity").write_text(f"{zpala_instance.index} {instance}")


class Counts(gymnasium.Env[Any, Any]):
    """Observes its step count and some noise. With ``shared``, a process has only one count, as in a C library."""

    observation_space = gymnasium.spaces.Box(0, 100, (2,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)
    of_process: ClassVar[dict[str, int]] = {}

    def __init__(self, shared: bool, noise: str = "none", length: int = 20) -> None:
        self.length = length
        self.simulation = self.of_process if shared else {}
        sources: dict[str, Any] = {
            "none": float,
            "unseeded": np.random.default_rng().random,
            "global": np.random.random,
        }
        self.noise = sources[noise]

    def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
        self.simulation["time"] = 0
        return np.array([0, self.noise()], np.float32), {}

    def step(self, action: Any) -> Any:
        self.simulation["time"] += 1
        return (
            np.array([self.simulation["time"], self.noise()], np.float32),
            1.0,
            self.simulation["time"] >= self.length,
            False,
            {},
        )


class Computes(Counts):
    def step(self, action: Any) -> Any:
        end = time.thread_time() + 0.05
        while time.thread_time() < end:
            pass
        return super().step(action)


def large() -> Sleeps:
    env = Sleeps()
    vars(env)["mesh"] = np.ones(300_000_000, np.uint8)
    return env


def with_large_solver() -> Sleeps:
    env = Sleeps()
    code = "mesh = b'x' * 300_000_000; print(flush=True); input()"
    solver = vars(env)["solver"] = subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert solver.stdout is not None
    solver.stdout.readline()
    return env


def vector(num_envs: int, extra: int = 0) -> gymnasium.vector.SyncVectorEnv:
    return gymnasium.vector.SyncVectorEnv([lambda: Counts(False, "none")] * (num_envs + extra))


def configure(name: str, **settings: Any) -> EnvironmentConfig:
    return EnvironmentConfig(**{"id": f"{__name__}:{name}", "num_envs": 2, **settings})


@pytest.fixture
def _in_this_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preflight, "is_shipped", lambda settings: True)


@pytest.mark.usefixtures("_in_this_process")
@pytest.mark.parametrize(
    ("args", "slow"),
    [
        ({}, False),
        ({"step_s": 0.01}, True),
        ({"step_s": 0.15, "every": 20}, True),
        ({"step_s": 0.15, "every": 40}, False),  # only once
        ({"reset_s": 0.04}, True),
        ({"reset_s": 0.15, "length": 1000}, True),
    ],
)
def test_steps_are_slow_if_their_mean_with_resets_is(
    monkeypatch: pytest.MonkeyPatch, args: dict[str, float], slow: bool
) -> None:
    monkeypatch.setattr(preflight, "STEPS", 50)
    assert try_environment(configure("Sleeps", args=args)).workers == (2 if slow else 0)


@pytest.mark.usefixtures("_in_this_process")
def test_a_simulator_that_crashes_gets_workers() -> None:
    tried = try_environment(configure("Raises"), keep=True)
    assert (tried.workers, tried.kept) == (2, None)
    assert "env_step 5: RuntimeError: the solver has diverged" in tried.failure


@pytest.mark.parametrize("name", ["CartPole-v1", "Acrobot-v1", "pong"])
def test_fast_environments_of_gymnasium_get_no_workers_and_start_no_process(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.delattr("zpala.environments.stepping.worker.ChildProcess")
    assert try_environment(EnvironmentConfig(id=name)).workers == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "settings", "workers", "reason"),
    [
        ("Sleeps", {}, 0, "less than 2 ms"),
        ("Sleeps", {"args": {"step_s": 0.2}}, 2, "a step takes about"),
        ("Sleeps", {"args": {"step_s": 0.2}}, 0, "deterministic"),
        ("Crashes", {}, 2, "exit status 3"),
        ("Alone", {}, 2, "only one for each process"),
        ("needs_main_thread", {}, 2, "not the main thread"),
        ("Numbered", {}, 2, "zpala_instance"),
    ],
)
def test_auto_decides_in_another_process(name: str, settings: dict[str, object], workers: int, reason: str) -> None:
    tried = try_environment(configure(name, **settings), deterministic=reason == "deterministic")
    assert tried.workers == workers
    assert reason in tried.reason
    assert tried.spec.masked is not None
    assert not Alone.exists


@pytest.mark.slow
@pytest.mark.parametrize("noise", ["unseeded", "global"])
@pytest.mark.parametrize("shared", [False, True])
def test_only_instances_that_influence_each_other_get_workers(shared: bool, noise: str) -> None:
    tried = try_environment(configure("Counts", args={"shared": shared, "noise": noise}))
    assert tried.workers == (2 if shared else 0)
    assert ("influence each other" in tried.reason) == shared


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "args", "computes", "can_share"),
    [
        ("Computes", {"shared": False, "length": 4}, True, True),
        ("Computes", {"shared": True, "length": 4}, True, False),
        ("Computes", {"shared": False, "length": 4, "noise": "unseeded"}, True, False),
        ("Computes", {"shared": False, "length": 50}, True, False),  # The check ends before the first episode.
        ("Sleeps", {"step_s": 0.05}, False, False),
    ],
)
def test_slow_instances_may_share_a_worker_only_if_they_compute_independently(
    name: str, args: dict[str, object], computes: bool, can_share: bool
) -> None:
    tried = try_environment(configure(name, args=args))
    assert (tried.workers, tried.simulator.computes, tried.simulator.can_share) == (2, computes, can_share)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["large", "with_large_solver"])
def test_the_memory_of_an_instance_is_measured(name: str) -> None:
    assert 250_000_000 <= try_environment(configure(name)).simulator.memory_bytes < 500_000_000


@pytest.mark.slow
def test_a_slow_simulator_makes_two_steps_and_is_kept() -> None:
    settings = configure("Sleeps", args={"step_s": 0.5})
    tried = try_environment(settings, keep=True)
    pool = started(settings.id, 1, options=PoolOptions(format=tried.format, kept=tried.take_kept()), workers=1)
    assert pool.inspect(steps_so_far) == 2


@pytest.mark.slow
def test_a_pool_with_a_kept_simulator_waits_for_the_slow_starts_of_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zpala.environments.stepping.pool.FIRST_NOTICE_S", 0.0)
    args = {"step_s": 0.5, "reset_s": 3.0}
    settings = configure("Sleeps", args=args)
    tried = try_environment(settings, keep=True)
    pool = started(
        settings.id, 2, options=PoolOptions(format=tried.format, kept=tried.take_kept()), workers=2, args=args
    )
    assert pool.down() == []


def steps_so_far(simulator: Any) -> int:
    return int(simulator.env.steps)


def test_the_preflight_check_calls_a_vector_factory_with_the_size_of_the_run() -> None:
    with pytest.raises(ConfigError, match="for num_envs=2, the factory returned 3"):
        find_format(configure("vector", workers=0, args={"extra": 1}))


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["auto", 2])
def test_the_programs_of_a_simulator_end_with_the_preflight_check(tmp_path: Path, workers: object) -> None:
    config = configure("leaves_program", args={"pid_file": str(tmp_path / "pid")}, workers=workers)
    assert try_environment(config).workers == 2
    wait_until(lambda: not alive(int((tmp_path / "pid").read_text())))  # A killed process takes a moment to end.


@pytest.mark.parametrize(("num_envs", "free_gb", "workers"), [(8, 0, 8), (64, 3, 30), (1000, 100, 500)])
@pytest.mark.usefixtures("_in_this_process")
def test_memory_and_a_maximum_limit_the_workers(
    monkeypatch: pytest.MonkeyPatch, num_envs: int, free_gb: int, workers: int
) -> None:
    monkeypatch.setattr(preflight, "free_bytes", lambda: free_gb * 10**9)
    monkeypatch.setattr(preflight, "SLOW_START_S", -1.0)
    assert try_environment(configure("Sleeps", num_envs=num_envs)).workers == workers


@pytest.mark.parametrize("name", [f"{__name__}:Numbered", "Numbered-v0"])
def test_a_class_gets_its_instance_beside_its_own_arguments(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, name: str
) -> None:
    monkeypatch.setitem(
        gymnasium.registry, "Numbered-v0", gymnasium.envs.registration.EnvSpec("Numbered-v0", f"{__name__}:Numbered")
    )
    started(name, 2, instances=numbered_instances(256, 2, tmp_path), args={"instance": "la01"})
    written = {file.parent.name: file.read_text() for file in tmp_path.glob("*/identity")}
    assert written == {"256": "256 la01", "257": "257 la01"}


def test_more_instances_than_a_node_has_indices_are_refused() -> None:
    with pytest.raises(ConfigError, match="Use at most 224"):
        try_environment(configure("Numbered", num_envs=225))
