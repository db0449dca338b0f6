"""A run stores whether its agent samples its actions, and all that plays the agent follows it."""

import json
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import pytest
from typer.testing import CliRunner

import zpala
from tests.results.test_evaluate import change_manifest, parameters_of, save, spec_of
from zpala.cli.commands import app
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.errors import RunDirectoryError
from zpala.results.evaluate import EvaluationOptions
from zpala.results.report import evaluate_paths
from zpala.results.stored_evaluations import Request
from zpala.runs.manifest import Manifest, add_revision, continuing_run, digest, make_manifest

IMAGE = np.zeros((1, 10, 10), np.uint8)
STEPS = 20


class PaysTheAction(gymnasium.Env[Any, Any]):
    def __init__(self, images: bool = True, discrete: bool = True, render_mode: str | None = None) -> None:
        self._observation = IMAGE if images else IMAGE.ravel()
        self.observation_space = gymnasium.spaces.Box(0, 255, self._observation.shape, np.uint8)
        self.action_space = gymnasium.spaces.Discrete(2) if discrete else gymnasium.spaces.Box(-1, 1, (1,))

    def reset(self, **arguments: Any) -> Any:
        return self._observation, {}

    def step(self, action: Any) -> Any:
        return self._observation, float(action), False, False, {}

    def render(self) -> Any:
        return IMAGE[0]


def configure(settings: dict[str, object]) -> Config:
    environment = {"environment.id": f"{__name__}:PaysTheAction", "environment.max_episode_steps": STEPS}
    return load_config(None, environment | settings)


def undecided(run: Path, settings: dict[str, object]) -> Path:
    """Writes a run whose best action is 1, with a probability of 52 %."""
    config = configure(settings)
    parameters = parameters_of(config, 0)
    parameters["policy.weight"][...] = 0
    parameters["policy.bias"][...] = (0.0, 0.1)
    save(run, "n0", config, parameters)
    return run


@pytest.mark.parametrize(
    ("settings", "samples"),
    [
        ({}, True),
        ({"algorithm.name": "ppo"}, True),
        ({"algorithm.name": "dqn"}, False),
        ({"environment.args.images": False}, False),
        ({"environment.args.discrete": False}, False),
        ({"environment.controller": 0}, False),
        ({"environment.controller": 0, "environment.compare_only": True}, True),
        ({"run.eval_stochastic": False}, False),
        ({"run.eval_stochastic": True, "environment.args.images": False}, True),
    ],
    ids=str,
)
def test_policy_gradients_sample_discrete_actions_from_images(settings: dict[str, object], samples: bool) -> None:
    config = configure(settings)
    assert make_manifest(config, spec_of(config)).samples_actions is samples


def return_of(command: str, run: Path, *options: str) -> float:
    arguments = {
        "eval": ["--episodes", "1", "--json"],
        "video": ["--out", str(run / "video.gif")],
        "plot": ["--episode"],
    }
    text = CliRunner().invoke(app, [command, str(run), *arguments[command], *options], catch_exceptions=False).stdout
    if command == "eval":
        return float(json.loads(text)["scores"][0]["mean"])
    return float(text.partition("return ")[2].split()[0])


@pytest.mark.parametrize("command", ["eval", "video", pytest.param("plot", marks=pytest.mark.slow)])
def test_a_command_plays_as_the_run_has_stored_unless_an_option_says_otherwise(command: str, tmp_path: Path) -> None:
    sampling = undecided(tmp_path / "sampling", {})
    greedy = undecided(tmp_path / "greedy", {"run.eval_stochastic": False})
    assert 0 < return_of(command, sampling) == return_of(command, greedy, "--stochastic") < STEPS
    assert return_of(command, greedy) == return_of(command, sampling, "--greedy") == STEPS


def test_a_loaded_policy_samples_repeatably_for_a_seed(tmp_path: Path) -> None:
    def actions(**options: Any) -> list[int]:
        policy = zpala.load_policy(tmp_path, **options)
        return [int(policy(IMAGE)) for _ in range(STEPS)]

    undecided(tmp_path, {})
    assert actions() == actions(seed=0) != actions(seed=1)
    assert actions(stochastic=False) == [1] * STEPS


def test_a_run_that_began_with_the_best_action_keeps_it_and_its_best_model(tmp_path: Path) -> None:
    """Its manifest has the setting as false, and the repeated command leaves it at auto."""
    config = configure({})
    repeated = make_manifest(config, spec_of(config))
    stored = Manifest.model_validate(repeated.with_sampling(False).model_dump(exclude={"samples_by_default"}))
    (tmp_path / "nodes/n1").mkdir(parents=True)
    add_revision(tmp_path / "nodes/n1", stored)
    resumed = continuing_run(tmp_path, repeated)
    assert (repeated.samples_actions, resumed.samples_actions) == (True, False)
    stored_task = digest([stored.task, "", {"run.eval_args": {}, "run.eval_stochastic": False}])
    assert resumed.evaluation_task == stored.evaluation_task == stored_task
    assert not stored.local_differences(repeated)
    assert continuing_run(tmp_path, repeated.with_sampling(True)).samples_actions


def test_seeds_that_play_differently_are_pooled_only_with_an_option(tmp_path: Path) -> None:
    runs = [undecided(tmp_path / str(seed), {"run.seed": seed}) for seed in (1, 2)]
    change_manifest(runs[0], samples_by_default=False)
    with pytest.raises(RunDirectoryError, match="--stochastic or --greedy"):
        evaluate_paths(runs, Request(EvaluationOptions(1)))
    assert evaluate_paths(runs, Request(EvaluationOptions(1, stochastic=False))).scores[-1].mean == STEPS
