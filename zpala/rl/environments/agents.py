"""Steps simulations with many agents (PettingZoo's ``ParallelEnv``).

All agents share the policy, and each agent has its own column in the rollout.

``Simulation`` makes a ``ParallelEnv`` look like one Gymnasium environment, so that episodes,
errors, replacements and attributes are handled as for any other environment. ``AgentEnvironments``
spreads its results over the columns.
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

# The SuperSuit wrapper that gives all agents the same space, for error messages.
_PADDING = {"observation_space": "pad_observations_v0", "action_space": "pad_action_space_v0"}
_REWARD_MAX = float(np.finfo(np.float32).max)


class Outcome(NamedTuple):
    """The reward, ``terminated`` and ``truncated`` of every agent in one multi-agent step.

    Each array has one entry for each of the A possible agents. The entries are 0 and False for
    agents that were not active before the step.
    """

    reward: NDArray[np.float32]  # [A]
    terminated: NDArray[np.bool_]  # [A]
    truncated: NDArray[np.bool_]  # [A]


class Scene(NamedTuple):
    """The observations of all agents of a multi-agent environment after a reset or step.

    ``Simulation`` returns it as its observation. Agents are numbered by their position in
    ``possible_agents``, which has A entries.

    Attributes:
        observations: The observation of each agent that is active or has just left. An agent that
            has left may have none.
        masks: The action mask that belongs to each observation, or None.
        active: bool[A], True for the agents that choose an action in the next step.
        outcome: Each agent's reward, ``terminated`` and ``truncated``. It is None after a reset.
    """

    observations: dict[int, Any]
    masks: dict[int, Any]
    active: NDArray[np.bool_]
    outcome: Outcome | None


class Simulation(gymnasium.Env[Any, Any]):
    """Makes a multi-agent PettingZoo ``ParallelEnv`` look like one Gymnasium environment.

    Its spaces are those of one agent, but ``step`` takes the actions [A, ...] of all A possible
    agents. The observation is a ``Scene``, which holds every agent's observation and reward. The
    reward is the change of the agents' mean return. When no agent is left, ``step`` sets
    ``truncated`` and returns the episode's metrics as ``info``.

    Args:
        env: The ``ParallelEnv``, including its wrappers.
        max_episode_steps: All agents are truncated after this many steps.
        inner: The ``InnerAgentRewards`` below the wrappers of ``env``, if it has wrappers. The
            episode's return is computed from its raw rewards.

    Raises:
        UnsupportedEnvironment: ``env`` has no ``possible_agents``, or their spaces differ.
    """

    def __init__(self, env: Any, max_episode_steps: int | None = None, inner: Any = None) -> None:
        self.env = env
        self.possible_agents: list[Hashable] = list(getattr(env, "possible_agents", None) or ())
        if not self.possible_agents:
            raise UnsupportedEnvironment(
                f"{type(env.unwrapped).__name__} has no possible_agents. "
                "Set it in __init__ to a list of all agents that can ever appear"
            )
        self.observation_space = self._shared_space("observation_space")
        self.action_space = self._shared_space("action_space")
        self.metadata = getattr(env, "metadata", {})
        self._max_episode_steps = max_episode_steps
        self._agent_numbers = {agent: number for number, agent in enumerate(self.possible_agents)}
        self._inner_rewards = inner
        self._active: list[Hashable] = []
        # The return of every agent that has been active in this episode.
        self._returns: dict[Hashable, float] = {}
        self._last_infos: dict[Hashable, Any] = {}  # The last info of every agent that has left.
        self._return = 0.0  # The episode's return, which is the mean of ``_returns``.
        self._steps = 0

    @property
    def unwrapped(self) -> Any:
        """The PettingZoo environment without any wrappers."""
        return self.env.unwrapped

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[Scene, dict[str, Any]]:
        """Begins an episode, and returns all agents' first observations and an empty info.

        ``options`` is ignored.
        """
        observations, infos = _checked_dictionaries("reset", self.env.reset(seed=seed))
        self._active = [agent for agent in self._listed_agents() if agent in observations]
        if not self._active:
            raise UnsupportedEnvironment(
                "the reset returned no observation for any agent in env.agents. "
                "An episode needs at least one"
            )
        if self._inner_rewards is not None:
            # Discard the rewards of steps that a wrapper made in the reset.
            self._inner_rewards.pop_raw_rewards({})
        self._returns = dict.fromkeys(self._active, 0.0)
        self._last_infos = {}
        self._return = 0.0
        self._steps = 0
        return self._scene(self._active, observations, infos, None), {}

    def step(self, action: NDArray[Any]) -> tuple[Scene, float, bool, bool, dict[str, Any]]:
        """Steps the multi-agent environment. ``action`` [A, ...] has a row per possible agent.

        Returns:
            Gymnasium's five values. The observation is a ``Scene`` with each agent's results. The
                reward is the change of the agents' mean return. ``terminated`` is always False, and
                ``truncated`` is True when no agent is left. ``info`` is empty until then.
        """
        returned = self.env.step(
            {agent: action[self._agent_numbers[agent]] for agent in self._listed_agents()}
        )
        observations, rewards, terminations, truncations, infos = _checked_dictionaries(
            "step", returned
        )
        self._steps += 1
        acted = self._active
        staying = [
            agent
            for agent in self._listed_agents()
            if not terminations.get(agent) and not truncations.get(agent)
        ]
        if self._steps == self._max_episode_steps:
            staying = []
        self._active = [agent for agent in staying if agent in observations]

        count = len(self.possible_agents)
        outcome = Outcome(
            reward=np.zeros(count, np.float32),
            terminated=np.zeros(count, np.bool_),
            truncated=np.zeros(count, np.bool_),
        )
        for agent in acted:
            number = self._agent_numbers[agent]
            outcome.reward[number] = _reward_of(agent, rewards)
            if agent not in staying:
                outcome.terminated[number] = bool(terminations.get(agent))
                outcome.truncated[number] = not terminations.get(agent)
                self._last_infos[agent] = _copy_of_info(infos.get(agent))
            elif agent not in observations:
                raise UnsupportedEnvironment(
                    f"the step returned no observation for the agent {agent!r}, "
                    "which is still in env.agents"
                )

        raw_rewards = (
            rewards if self._inner_rewards is None else self._inner_rewards.pop_raw_rewards(rewards)
        )
        return_change = self._add_to_return(raw_rewards)
        scene = self._scene([*acted, *self._active], observations, infos, outcome)
        if self._active:
            return scene, return_change, False, False, {}
        shared_info = {
            name: value for name, value in infos.items() if name not in self._agent_numbers
        }
        return scene, return_change, False, True, mean_info(self._last_infos.values()) | shared_info

    def render(self) -> Any:
        """Renders the wrapped PettingZoo environment, and returns its result."""
        return self.env.render()

    def close(self) -> None:
        """Closes the wrapped PettingZoo environment."""
        self.env.close()

    def _shared_space(self, method: str) -> gymnasium.Space[Any]:
        """Returns the observation or action space of one agent, which all agents must share.

        ``method`` is "observation_space" or "action_space".

        Raises:
            UnsupportedEnvironment: The agents have different spaces, or ``method`` returns none.
        """
        first, *others = self.possible_agents
        space_of = getattr(self.env, method)
        space = space_of(first) if callable(space_of) else None
        if not isinstance(space, gymnasium.Space):
            raise UnsupportedEnvironment(
                f"{method} must be a method that takes an agent and returns a space of "
                "gymnasium.spaces"
            )
        for agent in others:
            if space_of(agent) != space:
                raise UnsupportedEnvironment(
                    f"all agents share one policy, but the {method} of {first!r} is {space}, "
                    f"and that of {agent!r} is {space_of(agent)}. "
                    "Pad them with SuperSuit: pip install supersuit, "
                    f"and add --wrapper supersuit:{_PADDING[method]}"
                )
        return space

    def _listed_agents(self) -> list[Hashable]:
        """Returns ``env.agents``, after checking that all of them are possible agents.

        Some environments keep agents in this list after they have ended, and expect actions for
        them.
        """
        agents = list(self.env.agents)
        for agent in agents:
            if agent not in self._agent_numbers:
                raise UnsupportedEnvironment(
                    f"the agent {agent!r} is not in possible_agents. "
                    "List all agents that can ever appear there"
                )
        return agents

    def _add_to_return(self, rewards: Mapping[Hashable, Any]) -> float:
        """Adds ``rewards`` to each agent's episode return; returns the change of their mean."""
        for agent in self._active:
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
        """Collects the observations and action masks of ``agents`` into one ``Scene``.

        ``observations`` and ``infos`` are PettingZoo's dictionaries by agent. ``outcome`` has the
        step's rewards and end flags, and is None after a reset.
        """
        scene = Scene({}, {}, np.zeros(len(self.possible_agents), np.bool_), outcome)
        scene.active[[self._agent_numbers[agent] for agent in self._active]] = True
        for agent in agents:
            if observations.get(agent) is not None:
                number = self._agent_numbers[agent]
                scene.observations[number] = observations[agent]
                scene.masks[number] = agent_mask(observations[agent], infos.get(agent))
        return scene


class AgentEnvironments(PlainEnvironments):
    """Steps n multi-agent environments (``Simulation``) with A possible agents each.

    Each agent counts as one environment of the rollout, so actions, observations and results have n
    x A entries. The agents of one simulation are adjacent.

    The step of an inactive agent is marked as not valid. It repeats the observation of an active
    agent, so that networks and running statistics see only observations that the simulator made.
    """

    def reset(self, observation_out: NDArray[Any]) -> None:
        """Resets all multi-agent environments, and fills ``observation_out``.

        That array has one row for each possible agent of each environment.
        """
        cells = (self.num_envs, self.spec.agents)
        self._active = np.zeros(cells, np.bool_)
        # The latest observation of each agent.
        self._latest_observations = np.zeros(
            (*cells, *self.spec.observation_shape), self.spec.observation_dtype
        )
        super().reset(self._by_simulation(observation_out))

    def step(self, actions: NDArray[Any], row: StepRow) -> list[Episode]:
        """Steps all multi-agent environments, and returns the episodes that ended.

        An episode ends when no agent is left. The results are written into the arrays of ``row``.
        Like ``actions``, they have one entry for each possible agent of each environment.
        """
        agents = StepRow(*map(self._by_simulation, row))
        self._agent_row = agents
        agents.valid[...] = self._active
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
        """Recreates the crashed simulator at index ``environment``, and resets it with ``seed``.

        Its agents' first observations go into their rows of ``observation_out``, which has one row
        for each possible agent of each environment.
        """
        super().renew(environment, seed, self._by_simulation(observation_out))

    def acting(self) -> NDArray[np.bool_]:
        """Returns a flag for every agent of every environment: whether it acts in the next step."""
        return self._active.flatten()

    def offers_masks(self, seed: Any) -> bool:
        """Resets the first environment, and returns whether any agent reports an action mask.

        The result is False for continuous actions, and if the reset fails.
        """
        try:
            scene, _ = self._simulators[0].reset(seed=seed)
        except Exception:  # The next reset reports the error.
            return False
        sizes = getattr(self.spec.actions, "sizes", ())
        return bool(sizes) and any(mask is not None for mask in scene.masks.values())

    def _step_all(self, actions: NDArray[Any], row: StepRow) -> NDArray[np.float64]:
        """Steps each multi-agent environment, and writes the results into ``row``.

        ``actions`` has one entry per agent. The result has one reward per environment, which is the
        change of its agents' mean return.
        """
        return super()._step_all(self._by_simulation(actions), row)

    def _store(
        self, i: int, observation: Scene, info: Any, rows: NDArray[Any], terminated: bool = False
    ) -> None:
        """Writes the observations of all agents of simulation ``i`` into ``rows[i]`` [A, ...].

        It records which agents are active. After a step, it also writes each agent's reward,
        ``terminated``, ``truncated`` and final observation into the rollout. The arguments ``info``
        and ``terminated`` are unused.
        """
        scene = observation
        if len(scene.active) != self.spec.agents:
            raise UnsupportedEnvironment(
                f"it has {len(scene.active)} possible_agents, but another has {self.spec.agents}. "
                "Use one list for all"
            )
        for number in scene.observations:
            try:
                self._store_agent(i, number, scene)
            except UnsupportedEnvironment as error:
                raise UnsupportedEnvironment(f"{self._name(i, number)}: {error}") from None
        rows[i] = self._latest_observations[i]
        if scene.outcome is not None:
            self._agent_row.reward[i] = scene.outcome.reward
            self._agent_row.terminated[i] = scene.outcome.terminated
            self._agent_row.truncated[i] = scene.outcome.truncated
            self._agent_row.final_observation[i] = self._latest_observations[i]
        self._active[i] = scene.active
        if scene.active.any():
            rows[i, ~scene.active] = rows[i, scene.active.argmax()]

    def _store_agent(self, i: int, number: int, scene: Scene) -> None:
        """Saves the observation and action mask in ``scene`` as the latest ones of one agent.

        ``i`` is the index of the environment, and ``number`` is the index of the agent in it.

        Raises:
            ValueError: The observation has NaN or infinity, and the agent has not terminated.
        """
        row = self._latest_observations[i, number : number + 1]
        terminated = scene.outcome is not None and bool(scene.outcome.terminated[number])
        mask = scene.masks[number]
        self.pack(scene.observations[number], row)
        needs_no_mask = terminated or (mask is None and not scene.active[number])
        self.pack_mask(row[0], mask, needs_no_mask)
        if problem := self._packing.not_finite(self._without_masks(row)):
            self._without_masks(row)[...] = 0
            if not terminated:  # ``_check_observations`` explains why a terminal one is allowed.
                raise ValueError(f"{self._name(i, number)}: {problem}, {NOT_FINITE}")

    def _name(self, i: int, number: int) -> str:
        """Returns a label such as "agent 'player_0'" for error messages.

        ``i`` is the index of the environment, and ``number`` is the index of the agent in it.
        """
        return f"agent {self._simulators[i].possible_agents[number]!r}"

    def _by_simulation(self, columns: NDArray[Any]) -> NDArray[Any]:
        """Reshapes an array from [environments x agents, ...] to [environments, agents, ...]."""
        return columns.reshape(self.num_envs, self.spec.agents, *columns.shape[1:])


def agent_mask(observation: Any, info: Any) -> Any:
    """Returns the action mask from one agent's ``info`` or ``observation``, or None."""
    if isinstance(info, Mapping) and info.get(MASK) is not None:
        return info[MASK]
    return observation.get(MASK) if isinstance(observation, Mapping) else None


def _checked_dictionaries(call: str, returned: Any) -> list[Mapping[Any, Any]]:
    """Checks the result of a PettingZoo reset or step, and returns it as dictionaries by agent.

    ``call`` is "reset" or "step", and ``returned`` is that method's result.

    Raises:
        UnsupportedEnvironment: The number of values is wrong, or one is not a dictionary.
    """
    values = list(values_of(call, returned, "as a ParallelEnv, "))
    values[-1] = values[-1] or {}  # The infos may be None.
    for value in values:
        if not isinstance(value, Mapping):
            raise UnsupportedEnvironment(
                f"the {call} returned {value!r}. "
                "A ParallelEnv returns dictionaries with the agents as keys"
            )
    return values


def _reward_of(agent: Hashable, rewards: Mapping[Hashable, Any]) -> float:
    """Returns the reward of ``agent``, or 0 if it has none. Raises unless it is a finite number."""
    reward = single_number(rewards.get(agent, 0.0), f"the step of the agent {agent!r}")
    if not abs(reward) <= _REWARD_MAX:
        raise ValueError(f"the reward of the agent {agent!r} is {reward}, {NOT_FINITE}")
    return reward


def _copy_of_info(info: Any) -> dict[str, Any]:
    """Returns a copy of ``info``, because an environment may reuse the dictionary."""
    return dict(info) if isinstance(info, Mapping) else {}
