"""``zpala export``: the file gives the results of PyTorch, for every kind of observation, action and network."""

from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import pytest
from gymnasium import spaces

from tests.results.test_evaluate import save
from tests.results.weights import varying_parameters
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.environments.spaces.actions import sizes
from zpala.errors import ConfigError
from zpala.results.onnx_export import export
from zpala.results.rollouts import load_agent
from zpala.rl.learning.algorithm import Algorithm
from zpala.runs.checkpoints import CheckpointFolder, load_checkpoint

onnxruntime = pytest.importorskip("onnxruntime")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(find_spec("onnxscript") is None, reason="needs the extra onnx"),  # to import it takes seconds
]

OBSERVATIONS: dict[str, spaces.Space[Any]] = {
    "vector": spaces.Box(-np.inf, np.inf, (3,), np.float64),
    "image": spaces.Box(0, 9, (12, 10, 3), np.int32),
    "multi_discrete": spaces.MultiDiscrete([3, 2], start=[1, 0]),
    "dict": spaces.Dict(
        {"camera": spaces.Box(0, 255, (12, 12, 1), np.uint8), "speed": spaces.Box(-3e38, 3e38, (2,), np.float32)}
    ),
}
ACTIONS: dict[str, spaces.Space[Any]] = {
    "discrete": spaces.Discrete(4, start=3),
    "multi_discrete": spaces.MultiDiscrete([3, 2]),
    "box": spaces.Box(np.array([[-0.01, 0.0]], np.float32), np.array([[0.01, 100.0]], np.float32)),
}
MEMORY = {"environment__action_memory": True}


class Random(gymnasium.Env[Any, Any]):
    """Random observations. Works once in a process, as some emulators."""

    open = False

    def __init__(self, observation: str, action: str, masked: bool = False) -> None:
        assert not Random.open
        Random.open = True
        self.observation_space, self.action_space = OBSERVATIONS[observation], ACTIONS[action]
        self._masked, self._steps = masked, 0

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        if seed is not None:
            self.observation_space.seed(seed)
            self.action_space.seed(seed)
        self._steps = 0
        return self.observation_space.sample(), self._info()

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        raise AssertionError("an export makes no step")

    def close(self) -> None:
        Random.open = False

    def _info(self) -> dict[str, Any]:
        # At some steps the mask of a choice forbids all its actions.
        masks = tuple(np.arange(n) == self._steps % (n + 1) for n in sizes(self.action_space)) if self._masked else ()
        return {"action_mask": masks} if masks else {}


def untrained(
    folder: Path, observation: str = "vector", action: str = "discrete", masked: bool = False, **settings: object
) -> Path:
    """A run directory with the first weights of a network, which vary with the observation."""
    overrides: dict[str, object] = {"environment.id": "tests.results.test_onnx_export:Random"}
    overrides["environment.args"] = {"observation": observation, "action": action, "masked": masked}
    config = load_config(None, {**overrides, **{name.replace("__", "."): value for name, value in settings.items()}})
    save(folder / "run", "n0", config, varying_parameters(config))
    return folder / "run"


@pytest.mark.parametrize(
    "settings",
    [
        {"observation": "dict", "action": "multi_discrete", "masked": True, "network__lstm_size": 128},
        {"observation": "vector", "masked": True, "network__lstm_size": 8, **MEMORY},
        {"observation": "image", "action": "box", "network__normalize_observations": True},
        {"observation": "multi_discrete", "action": "box", "algorithm__name": "sac", **MEMORY},
        {"action": "box", "algorithm__name": "sac", "environment__controller": 0, "environment__max_correction": 0.3},
        {"observation": "dict", "action": "multi_discrete", "masked": True, "environment__controller": 0, **MEMORY},
        {"observation": "image", "environment__controller": 4},
    ],
    ids=lambda settings: "-".join(map(str, settings.values())),
)
def test_the_file_gives_the_results_of_pytorch(settings: dict[str, Any], tmp_path: Path) -> None:
    text = export(untrained(tmp_path, **settings), tmp_path / "policy.onnx")  # it raises if not
    assert float(text.splitlines()[3].rpartition(" ")[2]) <= 1e-4
    assert ("pass its action as controller_action" in text) == ("environment__controller" in settings)
    session = onnxruntime.InferenceSession(tmp_path / "policy.onnx")
    assert {each.shape[0] for each in (*session.get_inputs(), *session.get_outputs())} == {"batch"}
    assert b".py" not in (tmp_path / "policy.onnx").read_bytes(), "a stack trace reveals the user's paths"


def test_a_run_that_samples_exports_its_best_action_and_the_probabilities(tmp_path: Path) -> None:
    text = export(untrained(tmp_path, "image", "multi_discrete", masked=True), tmp_path / "policy.onnx")
    assert "sample from the output probabilities" in text
    images = np.random.default_rng(0).integers(10, size=(20, 12, 10, 3), dtype=np.int32)
    inputs = {"observation": images, "action_mask": np.tile(np.int8([1, 0, 1, 1, 1]), (20, 1))}
    session = onnxruntime.InferenceSession(tmp_path / "policy.onnx")
    actions, logits, probabilities = session.run(["action", "policy", "probabilities"], inputs)
    assert not probabilities[:, 1].any(), "the mask forbids this action"
    for choice, columns in enumerate((slice(3), slice(3, 5))):
        weights = np.exp(logits[:, columns])
        assert probabilities[:, columns] == pytest.approx(weights / weights.sum(axis=1, keepdims=True), abs=1e-5)
        assert np.array_equal(actions[:, choice], weights.argmax(axis=1))


def test_a_script_uses_the_file_and_a_wrong_one_is_not_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings: dict[str, Any] = {
        "algorithm__name": "dqn",
        "network__dueling": True,
        "network__normalize_observations": True,
        "run__eval_every": 100,
        "run__eval_stochastic": True,
    }
    run = untrained(tmp_path, environment__wrappers=["NormalizeReward"], **settings)
    file = tmp_path / "new" / "policy.onnx"

    newer = {name: -values for name, values in load_checkpoint(run / "nodes/n0").model.items()}

    def load_while_training(config: Config, *others: Any) -> Algorithm:
        CheckpointFolder(run / "nodes/n0/checkpoints", "n0").write(
            replace(load_checkpoint(run / "nodes/n0"), model=newer), final=True
        )
        return load_agent(config, *others)

    monkeypatch.setattr("zpala.results.onnx_export.load_agent", load_while_training)
    text = export(run / "nodes/n0/checkpoints/final", file)
    assert "policy for tests.results.test_onnx_export:Random in NormalizeReward\n" in text
    assert "not in the file: the sampling of this run's actions" in text
    monkeypatch.undo()
    session = onnxruntime.InferenceSession(file)
    actions = session.run(["action"], {"observation": np.random.default_rng(1).normal(size=(50, 3))})[0]
    assert actions.shape == (50,)
    assert set(actions) <= {3, 4, 5, 6}
    assert len(set(actions)) > 1

    older = file.read_bytes()
    monkeypatch.setattr("zpala.results.onnx_export._write", lambda graph, example, path: path.write_bytes(older))
    with pytest.raises(ConfigError, match="not written, because its results differ"):
        export(untrained(tmp_path / "other", network__activation="relu", **settings), file)
    assert [path.name for path in file.parent.iterdir()] == [file.name]
