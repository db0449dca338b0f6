"""The user's own algorithms: finding them, filling their settings, and errors."""

import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.environments.pools import started
from tests.rl.lone_node import LoneNode
from tests.rl.rollouts import agent_of, noisy_rollout, spec
from zpala.config.precedence import load_config
from zpala.errors import ConfigError
from zpala.node.setup.build import create_algorithm
from zpala.rl.action_spaces import Box
from zpala.rl.algorithm_lookup import ALGORITHMS, find_algorithm
from zpala.rl.algorithms.ppo import PPO, PPOSettings
from zpala.rl.learning.algorithm import Algorithm, learn_from, reseed

GOOD = """
from pydantic import Field
from zpala.rl.algorithms.ppo import PPO

class Mine(PPO):
    class Settings(PPO.Settings):
        lr: float = 0.25
        rate: float = Field(0.5, description="Mine.")
        sizes: tuple[int, ...] = ()
        kind: str = "plain"

class Other(PPO):
    pass

number = 3
class NoAlgorithm:
    pass
"""
ABSTRACT = """
from zpala.rl.learning.algorithm import Algorithm
class Mine(Algorithm):
    def act(self, rollout, t, start, stop):
        ...
"""
NO_SETTINGS = ABSTRACT + "    def update(self, *a): ...\n    def choose(self, *a): ...\n    class Settings: ...\n"
NO_HEADS = "from zpala import DQN, Capabilities\nclass Mine(DQN):\n    CAPABILITIES = Capabilities(uneven_steps=True)\n"
CAPABILITIES = """
from pydantic import model_validator
from zpala import Algorithm, AlgorithmSettings

class Mine(Algorithm):
    class Settings(AlgorithmSettings):
        num_steps: int = 7
        lr: float = 0.1
        depth: int

        @model_validator(mode="after")
        def check(self):
            if self.depth < 1:
                raise ValueError("depth must be at least 1")
            return self

    act = update = choose = None
"""


@pytest.fixture(autouse=True)
def forget(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """What a test imports is gone after it."""
    before = set(sys.modules)
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield
    for name in set(sys.modules) - before:
        del sys.modules[name]


def write(folder: Path, text: str, name: str = "mine.py") -> Path:
    path = folder / name
    path.write_text(text)
    return path


def error_of(name: str) -> str:
    with pytest.raises(ConfigError) as caught:
        find_algorithm(name)
    text = str(caught.value)
    assert "\n" not in text
    return text


def test_a_class_of_a_file_and_of_a_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = write(tmp_path, GOOD)
    found = find_algorithm(f"{path}:Mine")
    assert issubclass(found, PPO)
    assert found.__name__ == "Mine"
    assert find_algorithm(f"{path}:Mine") is found, "imported once"
    monkeypatch.chdir(tmp_path)
    assert find_algorithm("mine.py:Mine") is found
    of_module = find_algorithm("mine:Mine")
    assert of_module.__module__ == "mine"
    assert of_module is not found


def test_an_unknown_name_is_answered_with_the_list_and_the_closest() -> None:
    text = error_of("nstep_")
    assert "Did you mean 'nstep_q'?" in text
    for name in ALGORITHMS:
        assert name in text
    assert "Did you mean" not in error_of("quixotic")


@pytest.mark.parametrize(
    ("text", "name", "words"),
    [
        (None, "absent.py:Mine", ("absent.py", "not found")),
        (
            None,
            "absent_module:Mine",
            ("module 'absent_module' not found", "PYTHONPATH", "path/to/absent_module.py:Mine"),
        ),
        (GOOD, "mine.py:Mien", ("has no class 'Mien'", "its algorithms are Mine, Other")),
        (GOOD, "mine.py:Mine(3)", ("takes no arguments", "--set algorithm.")),
        ("x = 1\n", "mine.py:Mine", ("has no class 'Mine'", "it has no subclass")),
        (GOOD, "mine.py:NoAlgorithm", ("not a subclass of Algorithm", "class NoAlgorithm(Algorithm)")),
        (GOOD, "mine.py:number", ("a int, not a class",)),
        (ABSTRACT, "mine.py:Mine", ("does not define choose, update", "zpala/rl/learning/algorithm.py")),
        (NO_HEADS, "mine.py:Mine", ("heads='action_values'", "CAPABILITIES = DQN.CAPABILITIES")),
        (NO_SETTINGS, "mine.py:Mine", ("Mine.Settings", "subclass of zpala.AlgorithmSettings")),
        ("import os\n\nraise OSError('the arm is gone')\n", "mine.py:Mine", ("OSError: the arm is gone", "mine.py:3)")),
        ("import no_such_package\n", "mine.py:Mine", ("No module named 'no_such_package'", "mine.py:1)")),
        ("import no_such_package\n", "mine:Mine", ("No module named 'no_such_package'", "mine.py:1)")),
        ("def f(:\n", "mine.py:Mine", ("SyntaxError", "mine.py:1)")),
        ("from zpala import PerStep, Rollout\n\nRollout(None, 0, 0)\n", "mine.py:Mine", ("ValueError", "mine.py:3)")),
        ("import zpala\n\nraise zpala.ConfigError('no opponent')\n", "mine.py:Mine", ("no opponent", "mine.py:3)")),
        ("raise SystemExit(3)\n", "mine.py:Mine", ("SystemExit: 3", "mine.py:1)")),
        ("import json\njson.loads('{')\n", "mine.py:Mine", ("JSONDecodeError", "mine.py:2)")),
    ],
)
def test_each_mistake_is_named(
    text: str | None, name: str, words: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    if text is not None:
        write(tmp_path, text)
    said = error_of(name)
    assert name in said
    for word in words:
        assert word in said


def test_a_corrected_file_is_imported_again(tmp_path: Path) -> None:
    path = write(tmp_path, "raise OSError\n")
    assert "OSError" in error_of(f"{path}:Mine")
    write(tmp_path, GOOD)
    assert find_algorithm(f"{path}:Mine").__name__ == "Mine"


# ---- settings


def fill(folder: Path, text: str, **values: object) -> Any:
    """The settings in a run of the algorithm ``Mine`` of ``text``."""
    name = f"{write(folder, text)}:Mine"
    return load_config(
        None, {"algorithm.name": name, **{f"algorithm.{field}": value for field, value in values.items()}}
    ).algorithm


def test_a_subclass_inherits_settings_and_may_change_and_add_some(tmp_path: Path) -> None:
    settings = fill(tmp_path, GOOD, rate=1, sizes=[3, 4], epochs=2)
    assert (settings.rate, settings.sizes, settings.kind, settings.lr) == (1.0, (3, 4), "plain", 0.25)
    inherited = PPOSettings(epochs=2).model_dump(exclude={"name", "lr"})
    assert settings.model_dump(include=set(inherited)) == inherited
    assert fill(tmp_path, GOOD, lr=[0.1, 0]).lr == (0.1, 0.0), "only the default has changed, not the type"
    with pytest.raises(
        ConfigError, match=r"algorithm\.lr = -1 is not allowed: the start must exceed 0.*\(Learning rate"
    ):
        fill(tmp_path, GOOD, lr=-1)


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({}, "algorithm.depth has no default: set it, or give it a default in Settings"),
        (
            {"depht": 3},
            "--set algorithm.depht: unknown field 'depht' in [algorithm] of mine.py:Mine. Did you mean depth?",
        ),
        ({"epochs": 3, "depth": 2}, "unknown field 'epochs' in [algorithm] of mine.py:Mine. It is a setting of ppo."),
        (
            {"depth": "deep"},
            "--set algorithm.depth: algorithm.depth = 'deep' is not allowed: it should be a valid integer",
        ),
        ({"depth": 1.5}, "algorithm.depth = 1.5 is not allowed: it should be a valid integer"),
        ({"depth": True}, "algorithm.depth = True is not allowed: it should be a valid integer"),
        ({"depth": 0}, "--set algorithm.depth: [algorithm] depth must be at least 1"),
    ],
)
def test_settings_that_are_unknown_missing_or_wrong_are_rejected(
    values: dict[str, object], words: str, tmp_path: Path
) -> None:
    assert fill(tmp_path, CAPABILITIES, depth=2).num_steps == 7
    with pytest.raises(ConfigError) as caught:
        fill(tmp_path, CAPABILITIES, **values)
    assert words in str(caught.value)


@pytest.mark.parametrize(
    ("hint", "given", "value"),
    [
        ("Path", "weights/a.pt", Path("weights/a.pt")),
        ("tuple[int, ...] | None", [3, 4], (3, 4)),
        ("Color", "red", "red"),
        ("float", 1, 1.0),
    ],
)
def test_settings_may_be_of_any_type_and_survive_the_run_file(
    hint: str, given: object, value: object, tmp_path: Path
) -> None:
    text = f"""
from enum import Enum
from pathlib import Path
from zpala import A2C

class Color(Enum):
    RED = "red"

class Mine(A2C):
    class Settings(A2C.Settings):
        setting: {hint}
"""
    settings = fill(tmp_path, text, setting=given)
    assert getattr(settings.setting, "value", settings.setting) == value
    run_file = tmp_path / "config.toml"
    run_file.write_text(load_config(None, {"algorithm.name": settings.name, "algorithm.setting": given}).to_toml())
    assert load_config(run_file, {}).algorithm == settings


def test_a_type_that_cannot_be_written_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"algorithm\.name: .* for <class 'torch\.device'>"):
        fill(
            tmp_path,
            CAPABILITIES.replace("depth: int", "depth: torch.device").replace(
                "from pydantic", "import torch\nfrom pydantic"
            ),
        )


def test_the_random_numbers_of_the_example_follow_a_new_seed() -> None:
    kind = find_algorithm(f"{Path(__file__).parents[3]}/examples/custom_algorithm.py:Reinforce")
    agent = agent_of(kind, kind.Settings.model_validate({"gamma": 0.9}))
    actions = []
    for seed in (1, 1, 2):
        reseed(agent, seed)
        actions.append(noisy_rollout(agent, 5, 20).actions)
    assert torch.equal(actions[0], actions[1])
    assert not torch.equal(actions[0], actions[2])


# ---- settings that all algorithms share

CONTINUOUS = replace(spec(), actions=Box((-1.0,), (1.0,)))


def example_with(settings: dict[str, object]) -> Algorithm:
    """The example's algorithm, which has no code for ``settings``."""
    name = f"{Path(__file__).parents[3]}/examples/custom_algorithm.py:Reinforce"
    config = load_config(None, {"algorithm.name": name, **settings})
    return create_algorithm(config, CONTINUOUS, 0, torch.device("cpu"))


def test_observations_are_normalised() -> None:
    agent = example_with({"network.normalize_observations": True})
    rollout = noisy_rollout(agent, 20, 8, CONTINUOUS)
    rollout.observations.mul_(0.01)
    learn_from(agent, rollout, 0.0, 0.0)
    seen = agent.network.inputs(rollout.observations[:-1][rollout.valid])
    torch.testing.assert_close(seen.std(0, correction=0), torch.ones(3), rtol=1e-3, atol=0.0)


def test_gradients_are_clipped() -> None:
    agent = example_with({"algorithm.max_grad_norm": 0.01})
    assert learn_from(agent, noisy_rollout(agent, 5, 4, CONTINUOUS), 0.0, 0.0).named["grad_norm"] > 0.1
    first_moment = agent.optimizer.state["first_moment"]  # a tenth of the gradient
    assert first_moment.norm().item() == pytest.approx(0.001, rel=1e-3)


@pytest.mark.parametrize(("name", "value"), [("network.lstm_size", 64), ("network.squash_actions", True)])
def test_a_network_that_needs_code_in_the_algorithm_is_refused(name: str, value: object) -> None:
    with pytest.raises(ConfigError, match=name):
        example_with({name: value})


# ---- an algorithm with a replay buffer


@pytest.mark.slow
def test_td3_needs_only_public_names_and_learns() -> None:
    environments = started("tests.rl.marks:Aim", 4, seeds=[0, 1, 2, 3])
    td3 = {
        "name": "examples.td3:TD3",
        "num_steps": 8,
        "gamma": 0.5,
        "tau": 0.05,
        "noise": 0.3,
        "batch_size": 32,
        "train_frequency": 4.0,
    }
    settings = {f"algorithm.{name}": value for name, value in td3.items()} | {"network.activation": "relu"}
    node = LoneNode(load_config(None, {**settings, "environment.num_envs": 4}), environments)
    node.learn(100, lr=3e-3)
    agent = node.algorithm
    chosen = agent.choose(torch.eye(3), torch.ones(3, dtype=torch.bool), None)
    torch.testing.assert_close(chosen, torch.tensor([[-1.0, -1.0], [0.0, 0.0], [1.0, 1.0]]), rtol=0, atol=0.35)
    assert agent.node_state.state().keys() == {"_target.vector", "_target.steps"}
