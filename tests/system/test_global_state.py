"""Environments that change settings of the process don't affect zpala."""

import os
import signal
import threading
import warnings
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium import spaces

from tests.cases import slow_except
from tests.environments.pools import started
from tests.rl.rollouts import act_everywhere, fill_with_noise, network_of, optimizer_of, spec
from zpala.environments.adapters.create import create_simulator
from zpala.environments.adapters.instance_identity import Instance
from zpala.environments.settings import EnvironmentConfig
from zpala.rl.action_spaces import Box
from zpala.rl.algorithm_lookup import ALGORITHMS, build_algorithm
from zpala.rl.learning.algorithm import Context, learn_from
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.rollout import Rollout
from zpala.rl.spec import EnvironmentSpec
from zpala.system import global_state


@pytest.fixture
def doubles() -> Iterator[None]:
    torch.set_default_dtype(torch.float64)
    yield
    torch.set_default_dtype(torch.float32)


def learnt(name: str, given: EnvironmentSpec, network: dict[str, Any]) -> torch.Tensor:
    """The parameters after three updates on noise."""
    values = {"learning_starts": 1, "capacity": 200, "batch_size": 8} if name in ("dqn", "sac") else {}
    built = network_of(given, ALGORITHMS[name].CAPABILITIES.heads, **network)
    flat = FlatParameters(built)
    agent = build_algorithm(Context(built, flat, optimizer_of(flat), ALGORITHMS[name].Settings(**values), seed=5))
    rollout = Rollout(given, 8, 4, extra=agent.per_step())
    for update in range(3):
        first = rollout.observations[-1].clone()
        fill_with_noise(rollout, update)
        if update:
            rollout.observations[0] = first
        act_everywhere(agent, rollout)
        assert learn_from(agent, rollout, 1e-3, 0.5).finite
    return flat.parameters.clone()


@pytest.mark.parametrize("name", slow_except(sorted(ALGORITHMS), "ppo"))
@pytest.mark.parametrize("network", [{"normalize_observations": True}, {"lstm_size": 8}], ids=["normalized", "lstm"])
def test_the_default_dtype_changes_no_bit(name: str, network: dict[str, Any], request: pytest.FixtureRequest) -> None:
    if "lstm_size" in network and ALGORITHMS[name].CAPABILITIES.heads == "action_values":
        network = {"dueling": True}
    elif "lstm_size" in network and not ALGORITHMS[name].CAPABILITIES.lstm:
        network = {}
    given = replace(spec(), actions=Box((-1.0,), (1.0,))) if name == "sac" else spec()
    expected = learnt(name, given, network)
    request.getfixturevalue("doubles")
    assert torch.equal(learnt(name, given, network), expected)


class Strict(gymnasium.Env[Any, Any]):
    """Sets what careful authors set, and changes the folder."""

    observation_space = spaces.Box(-1.0, 1.0, (1,), np.float32)
    action_space = spaces.Discrete(2)

    def __init__(self, folder: str) -> None:
        np.seterr(all="raise")
        warnings.simplefilter("error")
        torch.set_grad_enabled(False)
        torch.set_num_threads(torch.get_num_threads() + 1)
        torch.set_default_device("meta")
        signal.signal(signal.SIGTERM, lambda *_: None)  # a node would no longer save its checkpoint
        os.chdir(folder)


def settings() -> list[object]:
    of_torch = torch.is_grad_enabled(), torch.get_num_threads(), torch.zeros(1).device
    return [np.geterr(), list(warnings.filters), of_torch, signal.getsignal(signal.SIGTERM), Path.cwd()]


def test_a_constructor_changes_nothing_for_zpala(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(global_state, "_directory_of_environments", None)
    before = settings()
    # In this thread, as in a worker: only a main thread can set signal handlers, and some settings are per thread.
    environment = EnvironmentConfig(id=f"{__name__}:Strict", args={"folder": str(tmp_path)})
    for index in range(2):
        create_simulator(environment, Instance(index, tmp_path)).env.close()
    assert settings() == before


def test_a_module_finds_its_files_from_the_folder_that_it_changed_to(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "level.txt").write_text("CartPole-v1")
    module = tmp_path / "level.py"
    module.write_text(
        "import os, gymnasium, pathlib\nos.chdir(os.path.dirname(__file__))\n"
        "def make(): return gymnasium.make(pathlib.Path('level.txt').read_text())\n"
    )
    monkeypatch.setattr(global_state, "_directory_of_environments", None)
    before = Path.cwd()
    for _ in range(2):
        started(f"{module}:make", 2, seeds=[1, 2]).close()
        assert Path.cwd() == before


def test_the_seed_of_a_network_that_another_thread_builds_is_not_restored() -> None:
    before = torch.get_rng_state()
    has_entered, is_built = threading.Event(), threading.Event()

    def evaluate() -> None:
        with global_state.preserved_random_states:
            has_entered.set()
            is_built.wait()

    with ThreadPoolExecutor() as pool:
        with global_state.network_lock, torch.random.fork_rng(devices=[]):
            torch.manual_seed(12345)
            pool.submit(evaluate)
            has_entered.wait(0.1)
        is_built.set()
    assert torch.equal(torch.get_rng_state(), before)
