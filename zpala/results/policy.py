"""A trained policy as a function from observations to actions."""

import re
import warnings
from collections.abc import Hashable, Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from zpala.environments.adapters.base import mask_of
from zpala.environments.adapters.standalone import standalone_environment
from zpala.environments.scripted_controller import ControllerRunner
from zpala.environments.stepping.preflight import find_format
from zpala.environments.wrapping.wrapper_state import load_wrapper_state
from zpala.environments.wrapping.wrappers import inner_rewards
from zpala.errors import ConfigError, UnsupportedEnvironment
from zpala.results.rollouts import action_sampler, compare_with_training, isolated, load_agent
from zpala.runs.trained_models import TrainedModel
from zpala.system.user_code.pickled_objects import held_pickles


class Policy:
    """A trained policy. Call it with an observation to get the action for ``env.step``.

    ``zpala.load_policy`` creates it, and ``make_env`` creates the environment that it expects.
    If the run had a hand-written controller, an LSTM or
    ``environment.action_memory``, call ``reset`` at the start of every episode. If the run had
    ``environment.wrappers``, observations and actions are those of the wrapped environment.

    A policy that corrects a controller runs that controller, too. If the run had wrappers, the controller needs the
    unwrapped observation, which the policy reads from the environment of ``make_env``. With an environment of your own,
    or with several, pass the controller's action with every observation.

    For Atari, an observation holds the last four grey frames of 84 x 84 pixels, as
    ``uint8[4, 84, 84]``.

    If the environment has action masks that are not a part of the observation, pass the mask, too:
    ``policy(observation, info["action_mask"])``.

    For a PettingZoo environment, observations, masks and actions are dictionaries by agent:
    ``env.step(policy({agent: observations[agent] for agent in env.agents}))``. Every agent has its
    own memory, which is reset if the previous call had no observation of that agent. So an agent whose episode ends but
    that stays in ``env.agents`` keeps its memory here, unlike in training.

    Attributes:
        module: The PyTorch network with the trained parameters.
        spec: The description of the environment's observations and actions.
        format: The environment's Gymnasium spaces, and their conversion for the network.
        statistics: Names of the running statistics that the environment's wrappers collected in
            training, and that may change observations. If you create the environment yourself, call ``restore``.

    Example:
        ```python
        policy = zpala.load_policy("runs/latest")
        env = policy.make_env()
        observation, info = env.reset()
        observation, reward, terminated, truncated, info = env.step(policy(observation))
        ```
    """

    def __init__(self, agent: TrainedModel, *, stochastic: bool | None = None, seed: int = 0) -> None:
        config, parameters, wrapper_states, manifest = agent
        self._pickles = held_pickles()  # ``make_env`` may need the user's pickled objects.
        self._wrapper_states = wrapper_states
        self._settings = config.environment
        self._recorders: list[Any] = []  # They keep the raw observations, one for each environment from ``make_env``.
        self.statistics = [
            name
            for name in (wrapper_states[0] if wrapper_states else ())
            if not re.search("reward|return", name, re.IGNORECASE)
        ]
        self._restored = not self.statistics
        self.format = find_format(isolated(config.environment), evaluation=True)
        # Each PettingZoo agent has a slot (an index in the batch). Gymnasium leaves this empty.
        self._slots = {name: slot for slot, name in enumerate(self.format.agents)}
        spec = self.spec = self.format.spec
        compare_with_training(config, spec, manifest)
        self._agent = load_agent(config, spec, parameters, torch.device("cpu"))
        self.module: torch.nn.Module = self._agent.network
        self._observations = np.zeros((spec.agents, *spec.observation_shape), spec.observation_dtype)
        controller = config.environment.controller
        self._controller = None if controller is None else ControllerRunner(controller, self.format)
        self._needs_action = bool(config.environment.wrappers) and isinstance(controller, str)
        self._sampler = action_sampler(manifest, stochastic, seed)
        self.reset()

    def make_env(self, **env_args: Any) -> Any:
        """Creates the environment of training, with its arguments, time limit, wrappers and their statistics.

        An Atari game has the frames and sticky actions of training, raw rewards, and whole episodes with all lives.
        The environment runs in this process. Close it when you are done.

        Args:
            **env_args: Arguments that differ from the run's, such as ``render_mode="human"``.

        Returns:
            A ``gymnasium.Env``, also if training used a vector environment. For PettingZoo, a ``ParallelEnv``.

        Raises:
            ConfigError: zpala can't use the environment with these arguments.
        """
        env = standalone_environment(self._settings.with_args(env_args))
        self.restore(env)
        if self._needs_action:
            self._recorders.append(env if self._slots else inner_rewards(env))  # PettingZoo forwards attributes.
        return env

    def _raw_observations(self) -> Mapping[int, Any]:
        """Returns the latest observations of the environment from ``make_env``, before its wrappers, by slot."""
        if len(self._recorders) != 1:
            raise ConfigError(
                "the controller needs the observation from before the wrappers. Play in one environment from "
                "policy.make_env(), or call the controller yourself: policy(observation, controller_action=...)"
            )
        (recorder,) = self._recorders
        return self._by_slot(recorder.own_observations) if self._slots else {0: recorder.own_observation}

    def reset(self) -> None:
        """Starts a new episode: resets the LSTM state, the past actions and any hand-written controller."""
        self._episode_starts = torch.ones(len(self._observations), dtype=torch.bool)

    def restore(self, env: Any) -> None:
        """Loads the running statistics from training into the wrappers of ``env``.

        Wrappers such as ``NormalizeObservation`` need this, or the policy sees other values than in
        training. The statistics stay frozen afterwards. Call it before ``env.reset``.

        Args:
            env: An environment like that of training, with the same wrappers.
        """
        if self._wrapper_states:
            load_wrapper_state(env, self._wrapper_states[0], fixed=True)
        self._restored = True

    @torch.no_grad()
    def __call__(self, observation: Any, action_mask: Any = None, *, controller_action: Any = None) -> Any:
        """Returns the action for one observation.

        Args:
            observation: An observation as the environment returns it, without a batch dimension.
                For PettingZoo, a dictionary of observations by agent.
            action_mask: The mask of legal actions, if the environment has one outside the
                observation. For PettingZoo, a dictionary of masks by agent.
            controller_action: The action that a residual policy corrects, if you run your hand-written controller
                yourself. For PettingZoo, a dictionary of actions by agent.

        Returns:
            The action for ``env.step``. For PettingZoo, a dictionary of actions by agent.

        Raises:
            UnsupportedEnvironment: The observation or the mask doesn't match the environment's
                spaces.
            ConfigError: The controller's action doesn't fit, or is missing although the run had wrappers.
        """
        if not self._restored:
            warnings.warn(
                f"in training, the environment had learned {', '.join(self.statistics)}. "
                "Use policy.make_env(), or call policy.restore(env) before env.reset()",
                stacklevel=3,  # torch.no_grad adds one level
            )
            self._restored = True
        if self._slots:
            return self._act_for_agents(observation, action_mask, controller_action)
        self._store(0, observation, action_mask)
        self._control({0: observation}, {} if controller_action is None else {0: controller_action})
        return self._choose([0])[0]

    def _act_for_agents(self, observations: Any, masks: Any, controller_actions: Any) -> dict[Hashable, Any]:
        masks = {} if masks is None else masks
        for argument in (observations, masks):
            if not isinstance(argument, Mapping) or not argument.keys() <= self._slots.keys():
                raise UnsupportedEnvironment(
                    f"the policy takes dictionaries whose keys are among {list(self._slots)}, not {argument!r}"
                )
        for name, observation in observations.items():
            self._store(self._slots[name], observation, masks.get(name))
        self._control(self._by_slot(observations), self._by_slot(controller_actions or {}))
        actions = self._choose([self._slots[name] for name in observations])
        return {name: actions[self._slots[name]] for name in observations}

    def _by_slot(self, values: Mapping[Hashable, Any]) -> dict[int, Any]:
        return {self._slots[name]: value for name, value in values.items()}

    def _control(self, observations: Mapping[int, Any], given: Mapping[int, Any]) -> None:
        if self._controller is None:
            return
        if self._needs_action and not given:
            raw = self._raw_observations()
            observations = {slot: raw[slot] for slot in observations if slot in raw}
        self._controller.propose(observations, self._observations, self._episode_starts.numpy(), given)

    def _store(self, slot: int, observation: Any, mask: Any) -> None:
        self.format.pack(observation, self._observations[slot : slot + 1])
        if mask is None:
            mask = mask_of(observation, None)
        self.format.pack_mask(self._observations[slot], mask)

    def _choose(self, active_slots: list[int]) -> NDArray[Any]:
        """Returns an action for each agent's slot, which is its row in the batch.

        Agents that are not in ``active_slots`` begin a new episode in the next call, with an empty LSTM state and no
        past actions.
        """
        memory = self.format.memory
        if memory is not None:
            self.format.past_actions(self._observations)[self._episode_starts.numpy()] = 0.0
        actions = self._agent.choose(torch.from_numpy(self._observations), self._episode_starts, self._sampler)
        self._episode_starts = torch.ones(len(self._observations), dtype=torch.bool)
        self._episode_starts[active_slots] = False
        chosen = self.format.for_simulator(actions.numpy())
        if memory is not None:
            averages = self.format.past_actions(self._observations)
            averages[...] = memory.after(averages, chosen.reshape(len(chosen), -1).astype(np.float32))
        return chosen
