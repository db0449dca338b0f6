"""The decision of ``workers = "auto"``, and the identities of instances."""

from __future__ import annotations

import os
import subprocess
import threading
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import pytest
from zpala.node.probe import Probe, probe_environment, specification
from zpala.node.step_timing import slow_step_s
from zpala.simulators.make import make_environments, probed_environment

from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.errors import ConfigError
from zpala.node import step_timing
from zpala.node.build import check_environment, choose_workers
from zpala.runs.record import add_revision, make_record
from zpala.simulators.instances import Instance, numbered_instances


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
    Path(pid_file).write_text(str(subprocess.Popen(["sleep", "60"]).pid))
    return Sleeps()


class Numbered(Sleeps):
    def __init__(self, zpala_instance: Instance, instance: str = "ft06") -> None:
        super().__init__()
        (zpala_instance.directory / "identity").write_text(f"{zpala_instance.index} {instance}")


def configure(name: str, **settings: object) -> Config:
    overrides = {"environment.id": f"{__name__}:{name}", "environment.num_envs": 2}
    return load_config(None, overrides | {key.replace("__", "."): value for key, value in settings.items()}, {})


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
def test_steps_are_slow_if_their_mean_with_resets_is(monkeypatch: pytest.MonkeyPatch, args: dict[str, float], slow: bool) -> None:
    monkeypatch.setattr(step_timing, "STEPS", 50)
    with probed_environment(f"{__name__}:Sleeps", instance=None, args=args) as environments:
        assert (slow_step_s(environments) is not None) == slow


@pytest.mark.parametrize(("step_s", "slow"), [(0.0, False), (0.01, True)])
def test_the_steps_before_a_crash_decide(step_s: float, slow: bool) -> None:
    with probed_environment(f"{__name__}:Raises", instance=None, args={"step_s": step_s}) as environments:
        assert (slow_step_s(environments) is not None) == slow


@pytest.mark.parametrize("name", ["CartPole-v1", "Acrobot-v1", "pong"])
def test_fast_environments_of_gymnasium_get_no_workers_and_start_no_process(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.delattr("zpala.node.probe.ChildProcess")
    assert not probe_environment(load_config(None, {"environment.id": name}, {}), 0).needs_workers


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "settings", "workers", "reason"),
    [
        ("Sleeps", {}, 0, "less than 2 ms"),
        ("Sleeps", {"environment__args": {"step_s": 0.2}}, 2, "a step takes about"),
        ("Sleeps", {"environment__args": {"step_s": 0.2}, "run__deterministic": True}, 0, "deterministic"),
        ("Crashes", {}, 2, "exit status 3"),
        ("Alone", {}, 2, "only one for each process"),
        ("needs_main_thread", {}, 2, "not the main thread"),
        ("Numbered", {}, 2, "zpala_instance"),
    ],
)
def test_auto_decides_in_another_process(name: str, settings: dict[str, object], workers: int, reason: str) -> None:
    probe = probe_environment(configure(name, **settings), 0)
    assert probe.workers(2, 10**10) == workers
    assert reason in probe.reason
    assert probe.spec.masked is not None
    assert not Alone.exists


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["auto", 2])
def test_the_programs_of_a_probed_simulator_end_with_the_probe(tmp_path: Path, workers: object) -> None:
    config = configure("leaves_program", environment__args={"pid_file": str(tmp_path / "pid")}, environment__workers=workers)
    assert probe_environment(config, 0).needs_workers
    state = subprocess.run(["ps", "-o", "stat=", "-p", (tmp_path / "pid").read_text()], capture_output=True, text=True, check=False)
    assert state.stdout.strip()[:1] in ("", "Z")


@pytest.mark.parametrize(("num_envs", "free_gb", "workers"), [(8, 0, 8), (64, 3, 30), (1000, 100, 128)])
def test_memory_and_a_maximum_limit_the_workers(num_envs: int, free_gb: int, workers: int) -> None:
    probe = Probe(specification(configure("Sleeps").environment), True, "")
    assert probe.workers(num_envs, free_gb * 10**9) == workers


def test_a_resumed_run_keeps_the_decision_unless_its_environments_have_changed() -> None:
    config = configure("Sleeps")
    probe = Probe(specification(config.environment), False, "")
    earlier = make_record(config, probe.spec).model_copy(update={"workers": 2})
    other = configure("Sleeps", environment__args={"length": 7})
    assert choose_workers(config, probe, make_record(config, probe.spec), earlier, 0)[0] == 2
    assert choose_workers(other, probe, make_record(other, probe.spec), earlier, 0)[0] == 0


def test_a_run_that_has_decided_is_not_measured_again(tmp_path: Path) -> None:
    config = load_config(None, {"run.directory": tmp_path}, {})
    assert not check_environment(config, 0).needs_workers, "CartPole is fast"
    node = tmp_path / "nodes/n0"
    node.mkdir(parents=True)
    add_revision(node, make_record(config, specification(config.environment)).model_copy(update={"workers": 2}))
    assert check_environment(config, 0).needs_workers


@pytest.mark.parametrize("name", [f"{__name__}:Numbered", "Numbered-v0"])
def test_a_class_gets_its_instance_beside_its_own_arguments(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, name: str) -> None:
    monkeypatch.setitem(gymnasium.registry, "Numbered-v0", gymnasium.envs.registration.EnvSpec("Numbered-v0", f"{__name__}:Numbered"))
    with closing(make_environments(name, 2, seeds=[0, 1], instances=numbered_instances(256, 2, tmp_path), args={"instance": "la01"})):
        written = {file.parent.name: file.read_text() for file in tmp_path.glob("*/identity")}
    assert written == {"256": "256 la01", "257": "257 la01"}


def test_more_instances_than_a_node_has_indices_are_refused() -> None:
    with pytest.raises(ConfigError, match="Use at most 224"):
        probe_environment(configure("Numbered", environment__num_envs=225), 0)
