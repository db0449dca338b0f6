"""Steps simulations with many agents, PettingZoo's ``ParallelEnv``. All agents share the policy, and each is a column of the rollout.

``Simulation`` presents one of them as a Gymnasium environment, so that episodes, errors, replacements and attributes are handled as for
any other. ``AgentEnvironments`` spreads its results over the columns. The section "Many agents" of ``zpala/rl/README.md`` has the rules.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import Any, NamedTuple

import gymnasium
import numpy as np
from numpy.typing import NDArray

from zpala.errors import UnsupportedEnvironment
from zpala.rl.environments.episode_metrics import mean_info
from zpala.rl.environments.plain import PlainEnvironments
from zpala.rl.environments.returned_values import single_number, values_of
from zpala.rl.environments.stepping import MASK, NOT_FINITE, Episode, StepRow

# SuperSuit's wrappers
_PADDING = {"observation_space": "pad_observations_v0", "action_space": "pad_action_space_v0"}
_REWARD_MAX = float(np.finfo(np.float32).max)


class Outcome(NamedTuple):
    """The results of one step for the A possible agents. They are 0 and False for agents that were absent before the step."""

    reward: NDArray[np.float32]  # [A]
    terminated: NDArray[np.bool_]  # [A]
    truncated: NDArray[np.bool_]  # [A]


class Scene(NamedTuple):
    """The observation of a ``Simulation``. Agents are numbered by their position in ``possible_agents``."""

    # of the agents that are present or have just left; the latter may be missing
    observations: dict[int, Any]
    masks: dict[int, Any]  # the action mask of each observation, or None
    present: NDArray[np.bool_]  # [A] the agents that decide in the next step
    outcome: Outcome | None  # None after a reset


class Simulation(gymnasium.Env[Any, Any]):
    """A ``ParallelEnv`` as one Gymnasium environment. The spaces are those of one agent.

    ``step`` takes the actions [A, ...] of all possible agents. It returns a ``Scene``, the change of the episode's return, and, once no
    agent is left, ``truncated`` with the episode's metrics as ``info``.

    Args:
        max_episode_steps: All agents are truncated after this many steps.
        inner: The ``InnerAgentRewards`` below the wrappers of ``env``, if it has any. Returns consist of its rewards.
    Raises:
        UnsupportedEnvironment: ``env`` has no ``possible_agents``, or their spaces differ.
    """

    def __init__(self, env: Any, max_episode_steps: int | None = None, inner: Any = None) -> None:
        self.env = env
        self.possible_agents: list[Hashable] = list(getattr(env, "possible_agents", None) or ())
        if not self.possible_agents:
            raise UnsupportedEnvironment(
                f"{type(env.unwrapped).__name__} has no possible_agents. Set it in __init__ to a list of all agents that can ever appear"
            )
        self.observation_space = self._shared_space("observation_space")
        self.action_space = self._shared_space("action_space")
        self.metadata = getattr(env, "metadata", {})
        self._max_episode_steps = max_episode_steps
        self._numbers = {agent: number for number, agent in enumerate(self.possible_agents)}
        self._inner = inner
        self._present: list[Hashable] = []
        # of the agents that have been present in this episode
        self._returns: dict[Hashable, float] = {}
        self._last_infos: dict[Hashable, Any] = {}  # of the agents that have left
        self._return = 0.0
        self._steps = 0

    @property
    def unwrapped(self) -> Any:
        return self.env.unwrapped

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[Scene, dict[str, Any]]:
        observations, infos = _dictionaries("reset", self.env.reset(seed=seed))
        self._present = [agent for agent in self._listed() if agent in observations]
        if not self._present:
            raise UnsupportedEnvironment(
                "the reset returned no observation for any agent in env.agents. An episode needs at least one"
            )
        if self._inner is not None:
            self._inner.taken({})  # rewards of steps that a wrapper has made in the reset
        self._returns = dict.fromkeys(self._present, 0.0)
        self._last_infos = {}
        self._return = 0.0
        self._steps = 0
        return self._scene(self._present, observations, infos, None), {}

    def step(self, action: NDArray[Any]) -> tuple[Scene, float, bool, bool, dict[str, Any]]:
        returned = self.env.step({agent: action[self._numbers[agent]] for agent in self._listed()})
        observations, rewards, terminations, truncations, infos = _dictionaries("step", returned)
        self._steps += 1
        acted = self._present
        staying = [
            agent
            for agent in self._listed()
            if not terminations.get(agent) and not truncations.get(agent)
        ]
        if self._steps == self._max_episode_steps:
            staying = []
        self._present = [agent for agent in staying if agent in observations]

        count = len(self.possible_agents)
        outcome = Outcome(
            np.zeros(count, np.float32), np.zeros(count, np.bool_), np.zeros(count, np.bool_)
        )
        for agent in acted:
            number = self._numbers[agent]
            outcome.reward[number] = _reward_of(agent, rewards)
            if agent not in staying:
                outcome.terminated[number] = bool(terminations.get(agent))
                outcome.truncated[number] = not terminations.get(agent)
                self._last_infos[agent] = _copied(infos.get(agent))
            elif agent not in observations:
                raise UnsupportedEnvironment(
                    f"the step returned no observation for the agent {agent!r}, which is still in env.agents"
                )

        gain = self._add_to_return(rewards if self._inner is None else self._inner.taken(rewards))
        scene = self._scene([*acted, *self._present], observations, infos, outcome)
        if self._present:
            return scene, gain, False, False, {}
        shared = {name: value for name, value in infos.items() if name not in self._numbers}
        return scene, gain, False, True, mean_info(self._last_infos.values()) | shared

    def render(self) -> Any:
        return self.env.render()

    def close(self) -> None:
        self.env.close()

    def _shared_space(self, method: str) -> gymnasium.Space[Any]:
        """The space that ``method`` returns for every agent."""
        first, *others = self.possible_agents
        space_of = getattr(self.env, method)
        space = space_of(first) if callable(space_of) else None
        if not isinstance(space, gymnasium.Space):
            raise UnsupportedEnvironment(
                f"{method} must be a method that takes an agent and returns a space of gymnasium.spaces"
            )
        for agent in others:
            if space_of(agent) != space:
                raise UnsupportedEnvironment(
                    f"all agents share one policy, but the {method} of {first!r} is {space}, and that of {agent!r} is {space_of(agent)}. "
                    f"Pad them with SuperSuit: pip install supersuit, and add --wrapper supersuit:{_PADDING[method]}"
                )
        return space

    def _listed(self) -> list[Hashable]:
        """The environment's ``agents``. Some environments leave agents there that have ended, and expect actions for them."""
        agents = list(self.env.agents)
        for agent in agents:
            if agent not in self._numbers:
                raise UnsupportedEnvironment(
                    f"the agent {agent!r} is not in possible_agents. List all agents that can ever appear there"
                )
        return agents

    def _add_to_return(self, rewards: Mapping[Hashable, Any]) -> float:
        """Adds ``rewards`` to the agents' returns, and returns the change of their mean."""
        for agent in self._present:
            self._returns.setdefault(agent, 0.0)
        for agent in self._returns:
            self._returns[agent] += _reward_of(agent, rewards)
        before = self._return
        self._return = sum(self._returns.values()) / len(self._returns)
        return self._return - before

    def _scene(
        self,
        agents: list[Hashable],
        observations: Mapping[Any, Any],
        infos: Mapping[Any, Any],
        outcome: Outcome | None,
    ) -> Scene:
        scene = Scene({}, {}, np.zeros(len(self.possible_agents), np.bool_), outcome)
        scene.present[[self._numbers[agent] for agent in self._present]] = True
        for agent in agents:
            if observations.get(agent) is not None:
                scene.observations[self._numbers[agent]] = observations[agent]
                scene.masks[self._numbers[agent]] = agent_mask(
                    observations[agent], infos.get(agent)
                )
        return scene


class AgentEnvironments(PlainEnvironments):
    """n ``Simulation`` objects. Actions, observations and rows have n x A columns, those of a simulation next to each other.

    The column of an absent agent is not valid. It repeats the observation of an agent that is present, so that networks and running
    statistics see only observations that the simulator has made.
    """

    def reset(self, observation_out: NDArray[Any]) -> None:
        cells = (self.num_envs, self.spec.agents)
        self._present = np.zeros(cells, np.bool_)
        # observation of each agent
        self._newest = np.zeros((*cells, *self.spec.observation_shape), self.spec.observation_dtype)
        super().reset(self._by_simulation(observation_out))

    def step(self, actions: NDArray[Any], row: StepRow) -> list[Episode]:
        self._agents = agents = StepRow(*map(self._by_simulation, row))
        agents.valid[...] = self._present
        simulations = StepRow(
            next_observation=agents.next_observation,
            reward=np.zeros(self.num_envs, np.float32),
            terminated=np.zeros(self.num_envs, np.bool_),
            truncated=np.zeros(self.num_envs, np.bool_),
            valid=np.zeros(self.num_envs, np.bool_),
            final_observation=agents.final_observation,
        )
        return super().step(actions, simulations)

    def renew(self, environment: int, seed: int, observation_out: NDArray[Any]) -> None:
        super().renew(environment, seed, self._by_simulation(observation_out))

    def acting(self) -> NDArray[np.bool_]:
        return self._present.flatten()

    def offers_masks(self, seed: Any) -> bool:
        try:
            scene, _ = self._simulators[0].reset(seed=seed)
        except Exception:  # of any type: the next reset reports it
            return False
        sizes = getattr(self.spec.actions, "sizes", ())
        return bool(sizes) and any(mask is not None for mask in scene.masks.values())

    def _step_all(self, actions: NDArray[Any], row: StepRow) -> NDArray[np.float64]:
        return super()._step_all(self._by_simulation(actions), row)

    def _store(
        self, i: int, observation: Scene, info: Any, rows: NDArray[Any], terminated: bool = False
    ) -> None:
        scene = observation
        if len(scene.present) != self.spec.agents:
            raise UnsupportedEnvironment(
                f"it has {len(scene.present)} possible_agents, but another has {self.spec.agents}. Use one list for all"
            )
        for number in scene.observations:
            try:
                self._store_agent(i, number, scene)
            except UnsupportedEnvironment as error:
                raise UnsupportedEnvironment(f"{self._name(i, number)}: {error}") from None
        rows[i] = self._newest[i]
        if scene.outcome is not None:
            self._agents.reward[i], self._agents.terminated[i], self._agents.truncated[i] = (
                scene.outcome
            )
            self._agents.final_observation[i] = self._newest[i]
        self._present[i] = scene.present
        if scene.present.any():
            rows[i, ~scene.present] = rows[i, scene.present.argmax()]

    def _store_agent(self, i: int, number: int, scene: Scene) -> None:
        """Keeps the observation and the action mask of one agent of simulation ``i``."""
        row = self._newest[i, number : number + 1]
        terminated = scene.outcome is not None and bool(scene.outcome.terminated[number])
        mask = scene.masks[number]
        self.pack(scene.observations[number], row)
        self.pack_mask(row[0], mask, terminated or (mask is None and not scene.present[number]))
        if problem := self._packing.not_finite(self._seen(row)):
            self._seen(row)[...] = 0
            if not terminated:  # see ``_check_observations``
                raise ValueError(f"{self._name(i, number)}: {problem}, {NOT_FINITE}")

    def _name(self, i: int, number: int) -> str:
        return f"agent {self._simulators[i].possible_agents[number]!r}"

    def _by_simulation(self, columns: NDArray[Any]) -> NDArray[Any]:
        """A view [n, A, ...] of ``columns`` [n x A, ...]."""
        return columns.reshape(self.num_envs, self.spec.agents, *columns.shape[1:])


def agent_mask(observation: Any, info: Any) -> Any:
    """The action mask in the ``info`` or the ``observation`` of one agent; None without one."""
    if isinstance(info, Mapping) and info.get(MASK) is not None:
        return info[MASK]
    return observation.get(MASK) if isinstance(observation, Mapping) else None


def _dictionaries(call: str, returned: Any) -> list[Mapping[Any, Any]]:
    """The values that ``call``, "reset" or "step", returned. Raises UnsupportedEnvironment unless each is a dictionary."""
    values = list(values_of(call, returned, "as a ParallelEnv, "))
    values[-1] = values[-1] or {}  # infos may be None
    for value in values:
        if not isinstance(value, Mapping):
            raise UnsupportedEnvironment(
                f"the {call} returned {value!r}. A ParallelEnv returns dictionaries with the agents as keys"
            )
    return values


def _reward_of(agent: Hashable, rewards: Mapping[Hashable, Any]) -> float:
    reward = single_number(rewards.get(agent, 0.0), f"the step of the agent {agent!r}")
    if not abs(reward) <= _REWARD_MAX:
        raise ValueError(f"the reward of the agent {agent!r} is {reward}, {NOT_FINITE}")
    return reward


def _copied(info: Any) -> dict[str, Any]:
    """A copy, because an environment may use the dictionary again."""
    return dict(info) if isinstance(info, Mapping) else {}
