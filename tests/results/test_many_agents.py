"""Evaluation, policy, video and export for many agents."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import zpala
from tests.environments.test_multi_agent import RETURN, SCRIPTED
from tests.results.test_evaluate import save
from tests.results.weights import varying_parameters
from zpala.config.precedence import load_config
from zpala.errors import UnsupportedEnvironment
from zpala.results.onnx_export import export
from zpala.results.video import record_video


def untrained(folder: Path, env_id: str, settings: dict[str, Any] | None = None) -> Path:
    config = load_config(None, {"environment.id": env_id, "environment.num_envs": 2, **(settings or {})})
    save(folder / "run", "n0", config, varying_parameters(config))
    return folder / "run"


def test_an_evaluation_counts_episodes_of_simulations(tmp_path: Path) -> None:
    run = untrained(tmp_path, SCRIPTED, {"environment.args": {"masks": "info"}, "network.lstm_size": 8})
    (score,) = zpala.evaluate(run, episodes=3).scores
    assert (score.episodes, score.length) == (3, 5)
    assert score.mean == pytest.approx(RETURN)


@pytest.mark.slow
def test_every_agent_has_its_own_memory(tmp_path: Path) -> None:
    settings = {"environment.args": {"continuous_actions": True}, "network.lstm_size": 8}
    policy = zpala.load_policy(untrained(tmp_path, "mpe2.simple_spread_v4:parallel_env", settings))
    first, second = np.random.default_rng(0).normal(size=(2, 18)).astype(np.float32)
    fresh = policy({"agent_0": second})["agent_0"]
    policy.reset()
    policy({"agent_0": first, "agent_1": first})
    policy({"agent_0": first})
    actions = policy({"agent_0": second, "agent_1": second, "agent_2": second})
    assert not np.allclose(actions["agent_0"], fresh, atol=1e-5)
    assert np.allclose(actions["agent_1"], fresh, atol=1e-5)  # it has returned
    assert np.allclose(actions["agent_2"], fresh, atol=1e-5)
    with pytest.raises(UnsupportedEnvironment, match="dictionaries whose keys are among"):
        policy(first)


def test_a_video_shows_one_environment(tmp_path: Path) -> None:
    assert record_video(untrained(tmp_path, SCRIPTED), tmp_path / "video.gif").endswith(f"return {RETURN:g}")


@pytest.mark.slow
def test_the_exported_file_takes_one_agent_in_each_row(tmp_path: Path) -> None:
    run = untrained(tmp_path, SCRIPTED, {"environment.args": {"masks": "info"}})
    assert "observation float32[batch, 2], action_mask int8[batch, 3]" in export(
        run, tmp_path / "policy.onnx"
    )  # it compares the results
