"""The settings that must be equal on all nodes describe the network that was built."""

from fnmatch import fnmatch
from pathlib import Path

import gymnasium
import msgpack
import pytest
import torch

from tests.environments.pools import specification
from tests.rl.rollouts import act_everywhere, fill_with_noise
from tests.system.stored_names import name_of
from zpala.config.precedence import load_config
from zpala.errors import ConfigError
from zpala.gossip.codec import UP_MAX
from zpala.gossip.hosts import parse_hosts
from zpala.gossip.messages import ENTRIES_SENT_MAX, WORD_MAX
from zpala.node.setup.build import check_parts, config_fingerprint, create_algorithm
from zpala.node.setup.experience_log import open_log
from zpala.node.setup.preflight import check_environment
from zpala.node.state.averaged_model import TrainingStateAdapter
from zpala.node.state.training_state import TrainingState
from zpala.rl.algorithm_lookup import ALGORITHMS
from zpala.rl.algorithms.a2c import A2C, A2CSettings
from zpala.rl.learning.algorithm import learn_from
from zpala.rl.learning.cuda_graphs import GraphExecutor
from zpala.rl.learning.off_policy import OffPolicy
from zpala.rl.rollout import Rollout
from zpala.runs.directory import ResumeMode
from zpala.transport.topology_files import load_topology

HOSTS = "127.0.0.1:5670\n127.0.0.1:5671\n"


LINE = """
import gymnasium, numpy as np
class Line(gymnasium.Env):
    def __init__(self, size, goal):
        self.observation_space = gymnasium.spaces.Box(-1.0, 1.0, (size,), np.float32)
        self.action_space = gymnasium.spaces.Discrete(2)
    def reset(self, *, seed=None, options=None):
        return self.observation_space.sample(), {}
def make(size=2, goal=1):
    return Line(size, goal)
"""
MINE = "from zpala import A2C\nclass Mine(A2C): ...\nclass Other(A2C): ...\n"


def agreed(name: str = "a2c", **settings: dict[str, object]) -> dict[str, str]:
    """With ``section={field: value}``."""
    given = {f"{section}.{field}": value for section, fields in settings.items() for field, value in fields.items()}
    config = load_config(None, {"algorithm.name": name, **given})
    spec = specification(config.environment)
    algorithm = create_algorithm(config, spec, 0, torch.device("cpu"))
    schema = TrainingStateAdapter(TrainingState(algorithm)).schema
    strategy = open_log(config, spec, algorithm, slots=config.environment.num_envs).strategy
    hosts = parse_hosts(HOSTS, "hosts.txt")
    return dict(config_fingerprint(config, spec, algorithm.network, schema, hosts, load_topology("full", 2), strategy))


@pytest.mark.parametrize("name", sorted(ALGORITHMS))
def test_another_algorithm_has_another_config_fingerprint(name: str) -> None:
    environment: dict[str, object] = {"id": "Pendulum-v1" if name == "sac" else "CartPole-v1"}
    found = agreed(name, environment=environment)
    assert found["algorithm"] == name
    others = (
        {"algorithm"}
        if ALGORITHMS[name].CAPABILITIES.heads == ALGORITHMS["a2c"].CAPABILITIES.heads
        else {"algorithm", "network", "layout"}
    )
    if name in ("ppo", "dqn", "sac"):  # They share their steps.
        others.add("batch")
    if name == "sac":  # It has its own default.
        others.add("budget")
    changed = {field for field, value in agreed("a2c", environment=environment).items() if found.get(field) != value}
    defaults = ALGORITHMS["a2c"].Settings.model_fields.keys()  # each algorithm has its own
    assert changed - defaults == (others if name != "a2c" else set())


def test_a_node_checks_the_functions_of_its_schedules(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("def f(progress):\n    return -1")
    with pytest.raises(ConfigError, match=r"^algorithm\.lr: mine\.py:f .*-1"):
        agreed(algorithm={"lr": f"{tmp_path}/mine.py:f"})


def test_nodes_with_an_algorithm_of_ones_own_agree_on_file_name_and_class(tmp_path: Path) -> None:
    found = []
    for folder, name in (("here", "Mine"), ("there", "Mine"), ("there", "Other")):
        path = tmp_path / folder / "mine.py"
        path.parent.mkdir(exist_ok=True)
        path.write_text(MINE)
        found.append(agreed(f"{path}:{name}"))
    assert found[0] == found[1]
    assert found[0]["algorithm"] == "mine.py:Mine"
    assert {field for field, value in found[2].items() if found[0][field] != value} == {"algorithm"}


@pytest.mark.parametrize(
    ("section", "field", "value", "differs"),
    [
        ("algorithm", "gamma", 0.9, {"gamma"}),
        ("algorithm", "clip_rewards", True, {"clip_rewards"}),
        ("algorithm", "scale_rewards", True, {"scale_rewards"}),
        ("network", "freeze", "trunk", {"frozen parameters"}),
        ("environment", "max_episode_steps", 9, {"environment"}),
        ("environment", "args", {"sutton_barto_reward": True}, {"environment"}),
        ("network", "normalize_observations", True, {"network", "layout"}),
        ("algorithm", "num_steps", 7, set()),
        ("algorithm", "lr", 0.1, {"lr"}),
        ("algorithm", "lr", [0.1, 0.0], {"lr"}),
        ("algorithm", "entropy_coefficient", 0.5, {"entropy_coefficient"}),
        ("algorithm", "max_grad_norm", 100.0, {"max_grad_norm"}),
        ("gossip", "dead_s", 60.0, {"gossip.dead_s"}),
        ("gossip", "exchange_timeout_s", 60.0, {"gossip.exchange_timeout_s"}),
        ("algorithm", "scale_with_nodes", False, {"scale_with_nodes"}),
        ("algorithm", "scale_with_nodes", "growing_batch", {"scale_with_nodes"}),
        ("environment", "num_envs", 2, set()),
        ("run", "seed", 7, {"seed"}),
        ("run", "callbacks", ["zpala:Callback"], {"callbacks"}),
    ],
)
def test_settings_of_the_run_must_be_equal_and_those_of_a_machine_need_not(
    section: str, field: str, value: object, differs: set[str]
) -> None:
    usual, found = agreed(), agreed("a2c", **{section: {field: value}})
    assert {name for name in usual if usual[name] != found[name]} == differs


def test_schedule_functions_are_compared_by_their_values(tmp_path: Path) -> None:
    rates = []
    for folder, body in (("here", "1 - progress"), ("there", "1 - progress"), ("typo", "1 - progress**2")):
        path = tmp_path / folder / "mine.py"
        path.parent.mkdir()
        path.write_text(f"def rate(progress):\n    return {body}")
        rates.append(agreed(algorithm={"lr": f"{path}:rate"})["lr"])
    assert rates[0] == rates[1]
    assert "from 1 over 0.5 to 0" in rates[0]
    assert "from 1 over 0.75 to 0" in rates[2]


def test_settings_of_an_algorithm_of_ones_own_must_be_equal(tmp_path: Path) -> None:
    path = tmp_path / "mine.py"
    path.write_text(
        "from zpala import A2C\n\nclass Mine(A2C):\n"
        "    class Settings(A2C.Settings):\n        gamma: float = 0.9\n"
        "        rate: float = 1.0\n        epochs: int = 2\n"
    )
    assert (
        agreed(f"{path}:Mine", algorithm={"rate": 0.5})["algorithm"] == "mine.py:Mine epochs=2 rate=0.5"
    )  # PPO has epochs, too


BROKEN = """from zpala import A2C
def make():
    raise OSError('the arm is not connected')
class Mine(A2C):
    def __init__(self, *args, **kwargs):
        raise RuntimeError('no memory left')
"""


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"environment.id": "CartPol-v1"}, r"^environment\.id: .*'CartPol-v1'"),
        ({"environment.id": "broken.py:make", "environment.args.falt": 3}, r"^environment\.id: .*falt=3.*--env-arg"),
        ({"environment.id": "broken.py:make"}, r"^environment\.id: .*the arm is not connected .*broken\.py:3\)"),
        ({"network.name": "nature_cnn"}, r"^network: nature_cnn .*CartPole-v1"),
        ({"algorithm.name": "broken.py:Mine"}, r"^algorithm: .*broken\.py:Mine: .*no memory left .*broken\.py:6\)"),
    ],
)
def test_a_part_that_cannot_be_created_names_its_setting(
    settings: dict[str, object], named: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "broken.py").write_text(BROKEN)
    config = load_config(None, settings)
    with pytest.raises(ConfigError, match=named):
        check_parts(config, specification(config.environment))


@pytest.mark.cuda
@pytest.mark.parametrize(
    ("settings", "replays"),
    [
        ({}, True),
        ({"node.compile": False}, False),
        ({"algorithm.name": "examples/custom_algorithm.py:Reinforce"}, False),
    ],
)
def test_graphs_are_for_algorithms_that_are_known_to_be_fit(settings: dict[str, object], replays: bool) -> None:
    config = load_config(None, settings)
    algorithm = create_algorithm(config, specification(config.environment), 0, torch.device("cuda"))
    assert isinstance(algorithm.executor, GraphExecutor) is replays


def test_a_frozen_layer_stays_when_its_optimiser_still_has_momentum() -> None:
    """As after a resume with another network file."""
    config = load_config(None, {"algorithm.name": "ppo"})
    algorithm = create_algorithm(config, specification(config.environment), 0, torch.device("cpu"))
    for vector in algorithm.optimizer.state.values():
        vector.fill_(1.0)
    algorithm.network.trunk.requires_grad_(False)
    before = {name: tensor.clone() for name, tensor in algorithm.flat.named_parameters().items()}
    algorithm.optimizer.step(algorithm.flat.parameters, algorithm.flat.gradients, 0.1)
    stayed = {name for name, tensor in algorithm.flat.named_parameters().items() if torch.equal(tensor, before[name])}
    assert stayed == {name for name in before if name.startswith("trunk.")}


@pytest.mark.parametrize(
    ("name", "settings", "freeze"),
    [
        *((name, {}, ["trunk", "*.bias"]) for name in sorted(ALGORITHMS)),
        pytest.param("a2c", {"network.lstm_size": 8}, ["trunk", "core"], marks=pytest.mark.slow),
        pytest.param(
            "a2c",
            {"environment.id": "ALE/Breakout-v5", "environment.num_envs": 2},
            ["trunk.convolution?", "value"],
            marks=pytest.mark.slow,
        ),
        pytest.param("sac", {}, ["critics", "log_temperature"], marks=pytest.mark.slow),
        ("ppo", {"network.normalize_observations": True}, ["inputs.normalizer", "policy"]),
    ],
)
def test_exactly_the_frozen_parameters_stay(name: str, settings: dict[str, object], freeze: list[str]) -> None:
    environment = "Pendulum-v1" if name == "sac" else "CartPole-v1"
    small = (
        {"algorithm.batch_size": 8, "algorithm.learning_starts": 0, "algorithm.capacity": 999}
        if name in ("dqn", "sac")
        else {}
    )
    if name == "ppo":
        small = {"algorithm.num_steps": 16, "algorithm.epochs": 2}
    config = load_config(
        None, {"algorithm.name": name, "environment.id": environment, "network.freeze": freeze, **small, **settings}
    )
    spec = specification(config.environment)
    algorithm = create_algorithm(config, spec, 0, torch.device("cpu"))
    before = {name: tensor.clone() for name, tensor in algorithm.flat.named_parameters().items()}
    if isinstance(algorithm, OffPolicy):
        algorithm.replay = None  # There is no log here, so it fills a buffer of its own.
    rollout = Rollout(spec, config.algorithm.num_steps, config.environment.num_envs, extra=algorithm.per_step())
    for seed in range(3):
        rollout.carry()
        first = rollout.observations[0].clone()
        if spec.images:
            rollout.observations.random_(generator=torch.Generator().manual_seed(seed))
            rollout.rewards.normal_()
            rollout.valid.fill_(True)
        else:
            fill_with_noise(rollout, seed)
        rollout.observations[0] = first
        act_everywhere(algorithm, rollout)
        assert learn_from(algorithm, rollout, 0.01, 0.0).finite
    stayed = {name for name, tensor in algorithm.flat.named_parameters().items() if torch.equal(tensor, before[name])}
    frozen = {name for name in before if any(fnmatch(name, f"{each}{rest}") for each in freeze for rest in ("", ".*"))}
    assert stayed == frozen


@pytest.mark.parametrize(
    ("freeze", "words"),
    [("trnk", r"network.freeze: 'trnk' .*trunk.hidden.0.weight, .*value.bias"), ("*", r"network.freeze: \* ")],
)
def test_a_pattern_that_freezes_nothing_or_everything_is_an_error(freeze: str, words: str) -> None:
    config = load_config(None, {"network.freeze": freeze})
    with pytest.raises(ConfigError, match=words):
        create_algorithm(config, specification(config.environment), 0, torch.device("cpu"))


def test_arguments_of_evaluations_keep_the_spaces(tmp_path: Path) -> None:
    (tmp_path / "line.py").write_text(LINE)

    def check(**args: object) -> None:
        run = {"run.eval_every": 1, "run.eval_args": args}
        config = load_config(
            None, {"environment.id": f"{tmp_path}/line.py:make", "environment.args": {"size": 3}, **run}
        )
        check_environment(config.with_workers(0), 0, ResumeMode.NEVER)

    check(goal=2)
    with pytest.raises(ConfigError, match=r"run.eval_args: .*float32\[4\].*float32\[3\]"):
        check(size=4)
    with pytest.raises(ConfigError, match=r"run.eval_args: .*wind.*--eval-arg"):
        check(wind=1)


def test_nodes_compare_the_files_that_an_environment_imports_but_not_those_of_callbacks(tmp_path: Path) -> None:
    agreements = []
    for folder, goal in (("here", 1), ("there", 2)):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "line.py").write_text(f"{LINE}\ndef late():\n    import goal")
        (tmp_path / folder / "goal.py").write_text(f"GOAL = {goal}")
        (tmp_path / folder / "watch.py").write_text(f"from zpala import Callback  # {folder}")
        callbacks = [f"{tmp_path / folder}/watch.py:Callback"]
        agreements.append(agreed(environment={"id": f"{tmp_path / folder}/line.py:make"}, run={"callbacks": callbacks}))
    here, there = agreements
    assert {field for field in here if here[field] != there[field]} == {"goal.py"}


def test_the_config_fingerprint_of_many_files_fits_into_a_message_and_covers_the_last_one(tmp_path: Path) -> None:
    modules = [f"a_module_with_a_very_long_name_{number}" for number in range(200)]
    for module in modules:
        (tmp_path / f"{module}.py").touch()
    (tmp_path / "line.py").write_text(f"{LINE}\ndef late():\n    import {', '.join(modules)}")
    before = agreed(environment={"id": f"{tmp_path}/line.py:make"})
    (tmp_path / f"{modules[-1]}.py").write_text("GOAL = 2")
    assert agreed(environment={"id": f"{tmp_path}/line.py:make"}) != before
    most_settings = max(len(algorithm.Settings.model_fields) for algorithm in ALGORITHMS.values())
    assert len(before) - len(ALGORITHMS["a2c"].Settings.model_fields) + most_settings <= ENTRIES_SENT_MAX
    assert max(map(len, before)) <= WORD_MAX
    assert len(msgpack.packb(before)) < UP_MAX / 2


def test_nodes_agree_on_the_labels_of_stored_objects() -> None:
    def stored(note: str) -> dict[str, object]:
        return {
            "id": name_of(lambda: note and gymnasium.make("CartPole-v1")),
            "wrappers": [name_of(lambda env: note and env)],
        }

    assert stored("here") != stored("there")
    assert agreed(environment=stored("here")) == agreed(environment=stored("there"))


class OwnSettings(A2C):
    class Settings(A2CSettings):
        gae_lambda: float = 0.9


class OwnActions(A2C):
    def act(self, rollout, t, start, stop):
        return torch.zeros(stop - start, dtype=torch.int64)


@pytest.mark.parametrize(("name", "steps"), [("OwnSettings", 3), ("OwnActions", 1)])
def test_a_subclass_makes_several_steps_only_if_a2c_stores_its_probabilities(name, steps):
    settings = {"algorithm.name": f"{__name__}:{name}", "algorithm.envs_per_step": 4, "environment.num_envs": 15}
    config = load_config(None, settings)
    assert create_algorithm(config, specification(config.environment), 0, torch.device("cpu")).steps_per_update == steps
