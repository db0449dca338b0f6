"""Algorithms learn with every pair of spaces, networks and wrappers, and their policies act alike everywhere."""

import io
import itertools
import json
import sys
import tomllib
from collections.abc import Callable, Iterable, Mapping
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import gymnasium
import numpy as np
import pytest

import zpala
from examples.custom_algorithm import Reinforce
from tests.end_to_end.cue_task import BEST_RETURN, Cues, Mirrored, Trunk
from zpala.cli.commands import main
from zpala.rl.learning.off_policy import ROUND_STEPS

onnxruntime = pytest.importorskip("onnxruntime")
pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).parents[2] / "examples"
TASK = Path(__file__).with_name("cue_task.py")
BUDGET = 3_072  # env_steps: several times as many as learning takes
BUDGET_OF_A2C = 4 * BUDGET  # It makes one optimiser step per rollout, and two nodes make half as many each.
SHORT_BUDGET = 128  # env_steps after init_from
LEARNED = 0.75 * BEST_RETURN  # halfway from a policy that ignores the cues
CUES = [0, 1]  # of the episodes in which actions are compared
NUM_ENVS = 16
NUM_STEPS = 4
LR = 0.005
TINY_LR = 1e-6  # after init_from, so that a lost model can't be learned anew
REPLAY = {
    "batch_size": 64,
    "train_frequency": 32.0,
    "min_train_frequency": 32.0,
    "learning_starts": 64,
    "capacity": 2_000,
}
ALGORITHMS: dict[str, dict[str, Any]] = {
    "a2c": {"normalize_advantage": True},
    "ppo": {"epochs": 2},
    "nstep_q": {"target_update_steps": 5},
    "dqn": {**REPLAY, "target_update_steps": 20},
    "sac": REPLAY,
    "own": {},
}
# The algorithms of a family share their code for observations, actions and networks.
FAMILIES = {"a2c": "policy gradient", "ppo": "policy gradient", "nstep_q": "Q-learning", "dqn": "Q-learning"}


class Combination(NamedTuple):
    algorithm: str
    observations: str
    actions: str
    network: str
    normalized: bool = False
    wrapped: bool = False
    objects: bool = False  # that no file holds, instead of names
    nodes: int = 1
    init_from: bool = False

    def __str__(self) -> str:
        words = [self.algorithm, self.observations, self.actions, self.network, f"{self.nodes}nodes"]
        return "-".join(
            words + [name for name in ("normalized", "wrapped", "objects", "init_from") if getattr(self, name)]
        )

    def is_supported(self) -> bool:
        """zpala rejects the other combinations before it starts."""
        if self.algorithm in ("nstep_q", "dqn") and self.actions == "continuous":
            return False
        if self.algorithm == "sac" and self.actions == "discrete":
            return False
        if self.network == "lstm":
            return self.algorithm in ("a2c", "ppo")
        return not (self.network == "own" and self.observations == "dict" and self.normalized)

    def pairs(self) -> set[tuple[object, object]]:
        """Returns its pairs of choices. For most of them, the algorithms of one family count as one."""
        choices = self._asdict() | {"algorithm": FAMILIES.get(self.algorithm, self.algorithm)}
        return {*itertools.combinations(choices.items(), 2), (self.algorithm, self.nodes)}


CHOICES: dict[str, tuple[Any, ...]] = {
    "algorithm": tuple(ALGORITHMS),
    "observations": ("box", "dict", "discrete"),
    "actions": ("discrete", "continuous"),
    "network": ("shipped", "lstm", "own"),
    "normalized": (False, True),
    "wrapped": (False, True),
    "objects": (False, True),
    "nodes": (1, 2),
    "init_from": (False, True),
}


def supported(rows: Iterable[Iterable[Any]]) -> list[Combination]:
    return [combination for combination in map(Combination._make, rows) if combination.is_supported()]


COMBINATIONS = [
    Combination("a2c", "box", "continuous", "lstm", nodes=2, init_from=True),
    Combination("a2c", "box", "continuous", "shipped", objects=True),
    Combination("a2c", "discrete", "discrete", "own", normalized=True, init_from=True),
    Combination("dqn", "dict", "discrete", "shipped", normalized=True, wrapped=True, nodes=2, init_from=True),
    Combination("dqn", "discrete", "discrete", "own", wrapped=True),
    Combination("nstep_q", "box", "discrete", "own", wrapped=True, objects=True, nodes=2, init_from=True),
    Combination("nstep_q", "discrete", "discrete", "shipped", normalized=True, objects=True, init_from=True),
    Combination("own", "box", "continuous", "shipped", normalized=True, init_from=True),
    Combination("own", "box", "discrete", "shipped", nodes=2),
    Combination("own", "dict", "continuous", "own", wrapped=True, objects=True, nodes=2, init_from=True),
    Combination("own", "discrete", "continuous", "shipped", objects=True, init_from=True),
    Combination("ppo", "dict", "continuous", "lstm", normalized=True, wrapped=True, objects=True, init_from=True),
    Combination("ppo", "discrete", "discrete", "lstm", wrapped=True, objects=True, nodes=2),
    Combination("sac", "box", "continuous", "own", normalized=True, wrapped=True, objects=True, nodes=2),
    Combination("sac", "dict", "continuous", "own", objects=True),
    Combination("sac", "discrete", "continuous", "shipped", wrapped=True, init_from=True),
]


def task_arguments(combination: Combination) -> dict[str, Any]:
    offset = 100.0 if combination.normalized else 0.0
    return {"observations": combination.observations, "actions": combination.actions, "offset": offset}


def plain_settings(combination: Combination) -> dict[str, Any]:
    """The settings that name no code."""
    algorithm = {"num_steps": NUM_STEPS, "gamma": 0.5, "optimizer": "adam", **ALGORITHMS[combination.algorithm]}
    settings = {
        "environment.num_envs": NUM_ENVS,
        "environment.workers": 0,
        "network.normalize_observations": combination.normalized,
        "node.device": "cpu",
        **{f"environment.args.{name}": value for name, value in task_arguments(combination).items()},
        **{f"algorithm.{name}": value for name, value in algorithm.items()},
    }
    if combination.network == "own":
        settings["network.args.width"] = 24
    else:
        settings["network.hidden_sizes"] = [24]
    if combination.network == "lstm":
        settings["network.lstm_size"] = 12
    return settings


def code_settings(combination: Combination, lr: float, *, objects: bool) -> dict[str, Any]:
    """Environment, schedule, algorithm, network and wrapper: as names, or as objects that no file holds."""

    class LocalAlgorithm(Reinforce):
        pass

    class LocalTrunk(Trunk):
        pass

    settings: dict[str, Any] = {
        "environment.id": (lambda **args: Cues(**args)) if objects else f"{TASK}:Cues",
        "algorithm.lr": (lambda progress: lr) if objects else lr,
        "algorithm.name": combination.algorithm,
    }
    if combination.algorithm == "own":
        settings["algorithm.name"] = LocalAlgorithm if objects else f"{EXAMPLES / 'custom_algorithm.py'}:Reinforce"
    if combination.network == "own":
        settings["network.name"] = LocalTrunk if objects else f"{TASK}:Trunk"
    if combination.wrapped:
        settings["environment.wrappers"] = [(lambda env: Mirrored(env)) if objects else f"{TASK}:Mirrored"]
    return settings


def command(*arguments: object) -> str:
    """Runs ``zpala`` in this process, and returns its output."""
    argv = ["zpala", *map(str, arguments)]
    with (
        mock.patch.object(sys, "argv", argv),
        redirect_stdout(io.StringIO()) as output,
        pytest.raises(SystemExit) as caught,
    ):
        main()
    assert not caught.value.code
    return output.getvalue()


def by_dotted_name(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    settings: dict[str, Any] = {}
    for name, value in table.items():
        settings |= by_dotted_name(value, f"{prefix}{name}.") if isinstance(value, dict) else {prefix + name: value}
    return settings


def env_steps_of(run: zpala.Run) -> int:
    """Returns the run's count. The nodes' own counts lack the steps that only a later process has learned from."""
    return int(max(run.metrics()["cluster_env_steps"]))


def check_settings(run: zpala.Run, combination: Combination, budget: int, lr: float) -> None:
    """Every node has the settings that ``zpala config show`` prints, and its metrics show their effect."""
    names = code_settings(combination, lr, objects=False)
    given = {**plain_settings(combination), **names, "run.total_env_steps": budget}
    options = [f"--set={name}={json.dumps(value)}" for name, value in given.items()]
    shown = by_dotted_name(tomllib.loads(command("config", "show", *options)))
    expected = {name: value for name, value in (given | shown).items() if not (combination.objects and name in names)}
    assert expected.items() >= plain_settings(combination).items()
    nodes = list((run / "nodes").iterdir())
    assert len(nodes) == combination.nodes
    for node in nodes:
        used = by_dotted_name(tomllib.loads((node / "config.toml").read_text(encoding="utf-8")))
        assert {name: used.get(name) for name in expected} == expected

    metrics = {name: np.array(column) for name, column in run.metrics().items()}
    rates = metrics["charts/learning_rate"] / metrics["gossip/step_factor"]
    assert np.nanmin(rates) == pytest.approx(lr, rel=1e-3)
    assert np.nanmax(rates) < 1.001 * LR
    assert np.nanmax(metrics["env/offset"]) == shown["environment.args.offset"]
    # With two nodes, one may bring all steps of a round, or of two if it copies an update instead of making it.
    rows = {"ppo": NUM_STEPS, "dqn": ROUND_STEPS, "sac": ROUND_STEPS}.get(combination.algorithm)
    batch = NUM_ENVS * (2 * rows if rows and combination.nodes == 2 else NUM_STEPS)
    assert np.nanmax(metrics["env_steps"]) <= np.nanmax(metrics["updates"]) * batch
    assert env_steps_of(run) >= budget


def actions_of(policy: Callable[[Any], Any], combination: Combination) -> list[float]:
    """The actions that the task gets from ``policy`` in an episode with ``CUES``."""
    env: gymnasium.Env[Any, Any] = Cues(**task_arguments(combination), cues=CUES)
    if combination.wrapped:
        env = Mirrored(env)
    observation, info = env.reset()
    for _ in CUES:
        observation, _, _, _, info = env.step(policy(observation))
    return [info["first_action"], info["second_action"]]


def check_policy(run: zpala.Run, combination: Combination) -> list[float]:
    """Every agent has learned, and ``load_policy`` chooses the actions of ``evaluate``. Returns these actions."""
    evaluation = zpala.evaluate(run, episodes=2, all_nodes=True, env_args={"cues": CUES})
    assert not evaluation.missing
    assert min(score.mean for score in evaluation.scores) > LEARNED, evaluation
    average = evaluation.scores[-1]
    actions = [average.metrics["env/first_action"], average.metrics["env/second_action"]]
    policy = zpala.load_policy(run)
    for _ in range(2):
        policy.reset()
        assert actions_of(policy, combination) == pytest.approx(actions, abs=1e-4)
    return actions


def exported_policy(run: zpala.Run, file: Path) -> Callable[[Any], Any]:
    """The policy of the ONNX file, for one episode."""
    command("export", run, "--out", file)
    session = onnxruntime.InferenceSession(file)
    inputs = {
        given.name: np.zeros((1, given.shape[1]), np.float32) for given in session.get_inputs() if given.name == "state"
    }

    def policy(observation: Any) -> Any:
        inputs.update({name: np.array([part]) for name, part in by_dotted_name({"observation": observation}).items()})
        action, *state = session.run(["action", "next_state"] if "state" in inputs else ["action"], inputs)
        if state:
            inputs["state"] = state[0]
        return action[0]

    return policy


def test_every_supported_pair_is_covered() -> None:
    possible = {pair for combination in supported(itertools.product(*CHOICES.values())) for pair in combination.pairs()}
    assert {pair for combination in COMBINATIONS for pair in combination.pairs()} == possible


@pytest.mark.exhaustive
@pytest.mark.parametrize("combination", COMBINATIONS, ids=str)
def test_a_run_has_its_settings_learns_and_acts_alike_everywhere(combination: Combination, tmp_path: Path) -> None:
    def train(name: str, budget: int, lr: float, init_from: zpala.Run | None = None) -> zpala.Run:
        settings = plain_settings(combination) | code_settings(combination, lr, objects=combination.objects)
        return zpala.train(
            settings=settings,
            nodes=combination.nodes,
            total_env_steps=budget,
            run_dir=tmp_path / name,
            init_from=init_from,
        )

    budget = BUDGET_OF_A2C if combination.algorithm == "a2c" else BUDGET
    run = train("first", budget, LR)
    check_settings(run, combination, budget, LR)
    actions = check_policy(run, combination)

    if combination.init_from:
        run = train("second", SHORT_BUDGET, TINY_LR, init_from=run)
        check_settings(run, combination, SHORT_BUDGET, TINY_LR)
        actions = check_policy(run, combination)

    assert actions_of(exported_policy(run, tmp_path / "policy.onnx"), combination) == pytest.approx(actions, abs=1e-4)
