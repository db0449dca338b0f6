"""Real nodes whose task can't be learned."""

import pytest

from tests.end_to_end.processes import Processes

pytestmark = pytest.mark.slow

ENVIRONMENT = """
import os
import gymnasium
import numpy as np

class Constant(gymnasium.Env):
    observation_space = gymnasium.spaces.Box(-1, 1, (1,))
    action_space = gymnasium.spaces.Discrete(3)
    reward = float(os.environ["REWARD"])

    def reset(self, *, seed=None, options=None):
        return np.zeros(1, np.float32), {}

    def step(self, action):
        return np.zeros(1, np.float32), self.reward, True, False, {}
"""


@pytest.mark.parametrize(
    ("peer_reward", "expected"), [("0", "every episode has had the return 0."), ("0.01", "acts almost at random")]
)
def test_only_the_first_node_says_so_and_a_reward_of_its_peer_counts(
    processes: Processes, peer_reward: str, expected: str
) -> None:
    (processes.folder / "task.py").write_text(ENVIRONMENT)
    run = ("node", "--peers", processes.hosts(2), "--run-dir", "run", "--env", "task.py:Constant", "--num-envs", 32)
    options = (*run, "--total-env-steps", 100_000, "--set", "algorithm.entropy_coefficient=1")
    first = processes(*options, "--name", "n0", REWARD="0")
    second = processes(*options, "--name", "n1", REWARD=peer_reward)
    assert (first.end(), second.end()) == (0, 0)
    warnings = [line for line in (first.text + second.text).splitlines() if "env_steps, " in line and "after" in line]
    assert len(warnings) == 1
    assert expected in warnings[0]
    assert warnings[0] in first.text
