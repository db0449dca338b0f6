"""PettingZoo environments whose results a test can compute by hand."""

from typing import Any

import numpy as np
from gymnasium import spaces
from pettingzoo import ParallelEnv
from pettingzoo.utils import BaseParallelWrapper

# One letter for each agent after the reset and after each step. "+": present, ".": absent, "T": terminated, "t":
# terminated without an observation, "C": truncated, "c": truncated without an observation.
SCRIPT = {"early": "++T.+C", 7: ".++c..", ("late", 1): "..T++.", "never": "......"}


class Scripted(ParallelEnv):  # type: ignore[misc]
    """Agents come and go as ``script`` says.

    An observation is (the agent's number, the step), and a reward 10 x number + step.

    Args:
        masks: "info" or "observation": where the mask is. It allows only the action (number + step) % 3.
    """

    def __init__(self, script: dict[Any, str] = SCRIPT, masks: str = "", render_mode: str | None = None) -> None:
        self.metadata = {"render_fps": 5}
        self.possible_agents = list(script)
        self.render_mode = render_mode
        self.bonus = 0.0
        self.resets = 0
        self._script = script
        self._masks = masks

    def observation_space(self, agent: Any) -> spaces.Space[Any]:
        space = spaces.Box(0, 9, (2,), np.float32)
        return (
            spaces.Dict(observation=space, action_mask=spaces.MultiBinary(3)) if self._masks == "observation" else space
        )

    def action_space(self, agent: Any) -> spaces.Space[Any]:
        return spaces.Discrete(3)

    def state_dict(self) -> dict[str, int]:
        return {"resets": self.resets}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.resets = state["resets"]

    def reset(self, seed: int | None = None, options: Any = None) -> Any:
        self.resets += 1
        self._step = 0
        self.agents = self._with("+")
        return self._observations(), self._infos()

    def step(self, actions: dict[Any, Any]) -> Any:
        assert list(actions) == self.agents
        assert not self._masks or all(self._mask(agent)[action] for agent, action in actions.items())
        self._step += 1
        self.agents = self._with("+")
        rewards = {agent: 10 * self._number(agent) + self._step + self.bonus for agent in self._with("+TtCc")}
        terminations = {agent: agent in self._with("Tt") for agent in rewards}
        truncations = {agent: agent in self._with("Cc") for agent in rewards}
        return self._observations(), rewards, terminations, truncations, {**self._infos(), "steps": self._step}

    def render(self) -> Any:
        return np.full((8, 8, 3), 40 * self._step, np.uint8)

    def _with(self, letters: str) -> list[Any]:
        return [agent for agent, line in self._script.items() if line[self._step] in letters]

    def _number(self, agent: Any) -> int:
        return list(self._script).index(agent)

    def _mask(self, agent: Any) -> Any:
        return np.eye(3, dtype=np.int8)[(self._number(agent) + self._step) % 3]

    def _observations(self) -> dict[Any, Any]:
        seen = {agent: np.array([self._number(agent), self._step], np.float32) for agent in self._with("+TC")}
        if self._masks == "observation":
            return {agent: {"observation": array, "action_mask": self._mask(agent)} for agent, array in seen.items()}
        return seen

    def _infos(self) -> dict[Any, Any]:
        if self._masks == "info":
            return {agent: {} for agent in self._with("TC")} | {
                agent: {"action_mask": self._mask(agent)} for agent in self._with("+")
            }
        if self._masks:
            return {}
        return {agent: {} for agent in self._with("+")} | {
            agent: {"left_at": self._step} for agent in self._with("TtCc")
        }


class Negated(BaseParallelWrapper):  # type: ignore[misc]
    def step(self, actions: Any) -> Any:
        observations, rewards, *others = self.env.step(actions)
        return observations, {agent: -reward for agent, reward in rewards.items()}, *others


def faulty(fault: str) -> Any:
    """``Scripted`` with a mistake."""
    env: Any = Scripted({"a": "++T", "b": ".+T"})
    observations = env._observations
    match fault:
        case "no possible agents":
            del env.possible_agents
        case "unknown agent":
            env.possible_agents = ["a"]
        case "observation spaces":
            env.observation_space = lambda agent: spaces.Box(0, 9, (ord(agent),))
        case "action spaces":
            env.action_space = lambda agent: spaces.Discrete(ord(agent))
        case "no observation":
            env._observations = lambda: {} if env._step else observations()
        case "nan":
            env._observations = lambda: observations() | {"b": np.full(2, np.nan)}
    return env
