"""Two real nodes train the example of an auxiliary loss on images, with the preset that the task chooses."""

import shutil

import pytest

from examples import reward_prediction
from tests.end_to_end.processes import log_of
from zpala.runs.checkpoints import load_checkpoint
from zpala.runs.metrics_log import read_rows

CAMERA = """
import gymnasium
import numpy as np

class Camera(gymnasium.Env):
    observation_space = gymnasium.spaces.Box(0.0, np.inf, (10, 10))
    action_space = gymnasium.spaces.Discrete(2)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return self.look(), {}

    def look(self):
        self.is_far = self.np_random.random() < 0.5
        return np.full((10, 10), self.is_far, np.float32)

    def step(self, action):
        reward = float(self.is_far)
        return self.look(), reward, False, self.np_random.random() < 0.1, {}
"""


@pytest.mark.slow
def test_nodes_train_and_resume_the_extra_module(processes):
    (processes.folder / "camera.py").write_text(CAMERA)
    shutil.copy(reward_prediction.__file__, processes.folder)
    command = ("node", "--peers", processes.hosts(2), "--run-dir", "run", "--resume", "auto", "--workers", 0)
    task = ("--env", "camera.py:Camera", "--algorithm", "reward_prediction.py:RewardPrediction")
    folders = [processes.folder / "run/nodes" / name for name in ("n0", "n1")]
    for budget in (4000, 5000):
        nodes = [processes(*command, *task, "--name", folder.name, "--total-env-steps", budget) for folder in folders]
        assert [node.end() for node in nodes] == [0, 0], [node.text for node in nodes]
    assert "preset pala for images" in log_of(folders[0])
    assert all("resuming from" in log_of(folder) for folder in folders)
    rows = [row for folder in folders for row in read_rows(folder / "metrics.jsonl") if "losses/extra_loss" in row]
    assert min(row["losses/extra_loss"] for row in rows) < 0.5  # A guess among three classes has the loss 1.1.
    assert max(row["losses/reward_accuracy"] for row in rows) > 0.9
    assert all("extra_module.weight" in load_checkpoint(folder).model for folder in folders)
