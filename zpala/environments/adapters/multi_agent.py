"""Steps simulations with many agents (PettingZoo's ``ParallelEnv``).

All agents share the policy, and each possible agent has its own slot in the rollout. The step of an absent agent is
not valid. It repeats the observation of an active agent, so that networks see only observations that the
environment instance made. An episode ends when no agent is left, and its return is the mean of its agents' returns.

An agent may still be in ``env.agents`` after the step that ended it. In some environments, the agent has respawned.
Other environments keep a dead agent listed, and report its end again in every step. Only the next step tells the
two cases apart. So until the environment has shown a respawn, the ended agent's next step is stored as invalid.
"""

from collections.abc import Hashable, Mapping, Sequence
from typing import Any

import gymnasium
import numpy as np
from numpy.typing import NDArray

from zpala.environments.adapters.base import EnvAdapter, StepResult, mask_of
from zpala.environments.adapters.episode_metrics import mean_info, metrics_of
from zpala.environments.step_validation import NonFiniteError, finite_reward, values_of
from zpala.errors import UnsupportedEnvironment
from zpala.rl.step_outputs import EnvStepOutputs

# The SuperSuit wrapper that gives all agents the same space, for error messages.
_PADDING = {"observation_space": "pad_observations_v0", "action_space": "pad_action_space_v0"}
ByAgent = Mapping[Hashable, Any]


class PettingZooAdapter(EnvAdapter):
    """Adapts a ``ParallelEnv``. If that has wrappers, ``inner`` is the innermost one, ``RecordRawAgentRewards``."""

    def __init__(self, env: Any, max_episode_steps: int | None = None, inner: Any = None) -> None:
        self.agents = list(getattr(env, "possible_agents", None) or ())
        if not self.agents:
            raise UnsupportedEnvironment(
                f"{type(env.unwrapped).__name__} has no possible_agents. "
                "Set it in __init__ to a list of all agents that can ever appear"
            )
        observation_space = _shared_space(env, "observation_space")
        super().__init__(env, observation_space, _shared_space(env, "action_space"))
        self._max_episode_steps = max_episode_steps
        self._slots = {agent: slot for slot, agent in enumerate(self.agents)}
        self._inner_rewards = inner
        if inner is not None:
            own_spaces = [inner.action_space(agent) for agent in inner.possible_agents]
            self.own_action_space = next((space for space in own_spaces if space != self.action_space), own_spaces[0])
        self._observations: ByAgent = {}
        self._step_infos: ByAgent = {}
        self._active: list[Hashable] = []
        self._just_ended: set[Hashable] = set()  # the active agents that the last step has ended
        self._has_respawns = False
        # The return of every agent that has been in this episode.
        self._returns: dict[Hashable, float] = {}
        self._return = 0.0
        self._last_infos: dict[Hashable, Any] = {}
        self._steps = 0
        self._latest: NDArray[Any]  # each agent's latest stored observation

    def reset(self, seeds: Sequence[int] = ()) -> Any:
        returned = self.env.reset(seed=seeds[0] if seeds else None)
        observations, infos = _checked_dictionaries("reset", returned)
        self._active = [agent for agent in self._listed_agents() if agent in observations]
        if not self._active:
            raise UnsupportedEnvironment(
                "the reset returned no observation for any agent in env.agents. An episode needs at least one"
            )
        if self._inner_rewards is not None:
            self._inner_rewards.pop_raw_rewards({})  # A wrapper may have made steps in the reset.
        self._just_ended = set()
        self._returns = dict.fromkeys(self._active, 0.0)
        self._return = 0.0
        self._last_infos = {}
        self._steps = 0
        return observations, infos

    def has_mask(self, first: Any, size: int) -> bool:
        observations, infos = first
        masks = [mask_of(observations[agent], infos.get(agent)) for agent in self._active]
        return any(mask is not None for mask in masks)

    def store_first(self, first: Any, rows: NDArray[Any]) -> None:
        if len(rows) != len(self.agents):
            raise UnsupportedEnvironment(
                f"it has {len(self.agents)} possible_agents, but another has {len(rows)}. Use one list for all"
            )
        self._latest = np.zeros_like(rows)
        observations, infos = first
        self._store_agents(self._active, observations, infos, {}, rows)

    def step(self, actions: NDArray[Any], row: EnvStepOutputs) -> StepResult:
        returned = self.env.step({agent: actions[self._slots[agent]] for agent in self._listed_agents()})
        observations, rewards, terminations, truncations, infos = _checked_dictionaries("step", returned)
        self._step_infos = infos
        self._steps += 1
        ended = {agent for agent in self.agents if terminations.get(agent) or truncations.get(agent)}
        self._has_respawns |= bool(self._just_ended.intersection(self.env.agents) - ended)
        dead = set() if self._has_respawns else self._just_ended
        acted = [agent for agent in self._active if agent not in dead]
        listed = [] if self._steps == self._max_episode_steps else self._listed_agents()
        staying = [agent for agent in listed if agent not in ended]
        self._active = [agent for agent in staying if agent in observations]
        self._just_ended = set()
        if self._active:
            self._just_ended = ended.intersection(acted, listed, observations)
            self._active += self._just_ended

        row.reward[...] = 0.0
        row.valid[...] = row.terminated[...] = row.truncated[...] = False
        for agent in acted:
            slot = self._slots[agent]
            row.valid[slot] = True
            row.reward[slot] = _reward_of(agent, rewards)
            if agent not in staying:
                row.terminated[slot] = bool(terminations.get(agent))
                row.truncated[slot] = not terminations.get(agent)
                info = infos.get(agent)  # It is copied, because an environment may reuse it.
                self._last_infos[agent] = dict(info) if isinstance(info, Mapping) else {}
            elif agent not in observations:
                raise UnsupportedEnvironment(
                    f"the step returned no observation for the agent {agent!r}, which is still in env.agents"
                )
        present = list(dict.fromkeys([*acted, *self._active]))
        self._store_agents(present, observations, infos, terminations, row.next_observation)
        row.final_observation[...] = self._latest

        return_change = self._add_to_return(rewards, row.raw_reward)
        if self._active:
            return StepResult(return_change, True, {})
        shared_info = {name: value for name, value in infos.items() if name not in self._slots}
        metrics = metrics_of(mean_info(self._last_infos.values()) | shared_info)
        return StepResult(return_change, True, {0: metrics})

    def own_observations(self) -> Mapping[int, Any]:
        observations = self._observations if self._inner_rewards is None else self._inner_rewards.own_observations
        dead = set() if self._has_respawns else self._just_ended
        living = [agent for agent in self._active if agent in observations and agent not in dead]
        return {self._slots[agent]: observations[agent] for agent in living}

    def step_info(self) -> Any:
        """Returns each numeric info key's mean over the agents, and the info entries that belong to no agent."""
        infos = [info for agent, info in self._step_infos.items() if agent in self._slots and info]
        return mean_info(infos) | {name: value for name, value in self._step_infos.items() if name not in self._slots}

    def _listed_agents(self) -> list[Hashable]:
        agents = list(self.env.agents)
        for agent in agents:
            if agent not in self._slots:
                raise UnsupportedEnvironment(
                    f"the agent {agent!r} is not in possible_agents. List all agents that can ever appear there"
                )
        return agents

    def _add_to_return(self, rewards: ByAgent, raw_rewards: NDArray[np.float32]) -> float:
        """Adds each agent's raw reward to its return, and returns the change in the agents' mean return.

        The raw rewards are also written into the output array ``raw_rewards``.
        """
        if self._inner_rewards is not None:
            rewards = self._inner_rewards.pop_raw_rewards(rewards)
        for agent in self._active:
            self._returns.setdefault(agent, 0.0)
        for agent in self._returns:
            raw_rewards[self._slots[agent]] = reward = _reward_of(agent, rewards)
            self._returns[agent] += reward
        before = self._return
        self._return = sum(self._returns.values()) / len(self._returns)
        return self._return - before

    def _store_agents(
        self,
        agents: Sequence[Hashable],
        observations: ByAgent,
        infos: ByAgent,
        terminations: ByAgent,
        rows: NDArray[Any],
    ) -> None:
        """Encodes the observations of ``agents``, and writes one observation per possible agent into ``rows``.

        An inactive agent's row repeats the observation of an active agent, if there is one.
        """
        self._observations = observations
        acting = self.acting = np.zeros(len(self.agents), np.bool_)
        acting[[self._slots[agent] for agent in self._active]] = True
        for agent in agents:
            if observations.get(agent) is None:  # An agent that has left may have none.
                continue
            slot = self._slots[agent]
            mask = mask_of(observations[agent], infos.get(agent))
            has_left = not acting[slot]
            if has_left and mask is None and self.format.spec.masked is not None:
                mask = np.ones(self.format.spec.masked.mask.shape)
            is_terminal = has_left and bool(terminations.get(agent))
            try:
                self.store(observations[agent], mask, self._latest[slot : slot + 1], is_terminal)
            except (UnsupportedEnvironment, NonFiniteError) as error:
                raise type(error)(f"agent {agent!r}: {error}") from None
        rows[...] = self._latest
        if self._active:
            rows[~acting] = rows[acting.argmax()]


def _shared_space(env: Any, method: str) -> gymnasium.Space[Any]:
    """Returns the agents' common space. ``method`` is "observation_space" or "action_space"."""
    first, *others = env.possible_agents
    space_of = getattr(env, method)
    space = space_of(first) if callable(space_of) else None
    if not isinstance(space, gymnasium.Space):
        raise UnsupportedEnvironment(
            f"{method} must be a method that takes an agent and returns a space of gymnasium.spaces"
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


def _checked_dictionaries(call: str, returned: Any) -> list[ByAgent]:
    """Returns the result of PettingZoo's "reset" or "step" as dictionaries by agent."""
    values = list(values_of(call, returned, "as a ParallelEnv, "))
    values[-1] = values[-1] or {}  # The infos may be None.
    for value in values:
        if not isinstance(value, Mapping):
            raise UnsupportedEnvironment(
                f"the {call} returned {value!r}. A ParallelEnv returns dictionaries with the agents as keys"
            )
    return values


def _reward_of(agent: Hashable, rewards: ByAgent) -> float:
    try:
        return finite_reward(rewards.get(agent, 0.0), f"the step of the agent {agent!r}")
    except NonFiniteError as error:
        raise NonFiniteError(f"agent {agent!r}: {error}") from None
