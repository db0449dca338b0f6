"""A trained policy as a function from observations to actions."""

from __future__ import annotations

import re
import warnings
from collections.abc import Hashable, Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from zpala.errors import UnsupportedEnvironment
from zpala.node.probe import creation_errors
from zpala.results.agent import compare_with_training, load_agent
from zpala.rl.environments.instances import temporary_instances
from zpala.rl.environments.make import probed_environment
from zpala.rl.environments.stepping import MASK
from zpala.rl.environments.wrapper_state import load_learned
from zpala.runs.trained_models import Trained


class Policy:
    """A trained policy: call it with an observation of the environment, and it returns the action for ``step``.

    Call ``reset`` at the start of an episode if the network has an LSTM. For Atari, an observation has the last four frames,
    grey, of 84 x 84 pixels, uint8[4, 84, 84], as Gymnasium's ``AtariPreprocessing`` and ``FrameStackObservation`` return them.
    If the run had ``environment.wrappers``, observations and actions are those of the wrapped environment.
    An environment with action masks needs the mask, too, unless it is a part of the observation:
    ``policy(observation, info["action_mask"])``.

    For a PettingZoo environment, observations, masks and actions are dictionaries by agent:
    ``env.step(policy({agent: observations[agent] for agent in env.agents}))``. Every agent has an LSTM state of its own, which starts
    anew if the previous call had no observation of that agent.

    Attributes:
        module: the network with the trained parameters.
        spec: The description of the environment's observations and actions.
        statistics: names of running statistics that the environment's wrappers have learned and that may change observations: see
            ``restore``.
    """

    def __init__(self, agent: Trained, *, stochastic: bool = False, seed: int = 0) -> None:
        config, parameters, learned, record = agent
        self._learned = learned
        self.statistics = [
            name
            for name in (learned[0] if learned else ())
            if not re.search("reward|return", name, re.IGNORECASE)
        ]
        self._restored = not self.statistics
        settings = config.environment
        self._columns: dict[Hashable, int] = {}  # by agent; empty for a Gymnasium environment
        with (
            temporary_instances(1, evaluation=True) as (instance,),
            creation_errors(settings),
            probed_environment(
                settings.id, instance=instance, **settings.options()
            ) as environments,
        ):
            if environments.spec.parallel:
                self._columns = {
                    name: column
                    for column, name in enumerate(environments.first_simulator.possible_agents)
                }
        # it converts observations and actions also when it is closed
        self._environments = environments
        spec = self.spec = environments.spec
        compare_with_training(config, spec, record)
        self._agent = load_agent(config, spec, parameters, torch.device("cpu"))
        self.module: torch.nn.Module = self._agent.network
        self._stored = np.zeros((spec.agents, *spec.observation_shape), spec.observation_dtype)
        self._sampler = torch.Generator().manual_seed(seed) if stochastic else None
        self.reset()

    def reset(self) -> None:
        """The next observation begins an episode."""
        self._begins = torch.ones(len(self._stored), dtype=torch.bool)

    def restore(self, env: Any) -> None:
        """Gives the wrappers of ``env``, such as ``NormalizeObservation``, the running statistics that they had after training, and fixes
        them. Call it before ``env.reset``, with an environment as in training, wrappers included."""
        if self._learned:
            load_learned(env, self._learned[0], fixed=True)
        self._restored = True

    @torch.no_grad()
    def __call__(self, observation: Any, action_mask: Any = None) -> Any:
        """The action for one ``observation``. Raises UnsupportedEnvironment if it or the mask doesn't match the environment's spaces."""
        if not self._restored:
            text = f"in training, the environment had learned {', '.join(self.statistics)}. Call policy.restore(env) before env.reset()"
            warnings.warn(text, stacklevel=3)  # no_grad adds a call
            self._restored = True
        if self._columns:
            return self._act_for_agents(observation, action_mask)
        self._store(0, observation, action_mask)
        return self._choose([0])[0]

    def _act_for_agents(self, observations: Any, masks: Any) -> dict[Hashable, Any]:
        masks = {} if masks is None else masks
        for given in (observations, masks):
            if not isinstance(given, Mapping) or not given.keys() <= self._columns.keys():
                raise UnsupportedEnvironment(
                    f"the policy takes dictionaries whose keys are among {list(self._columns)}, not {given!r}"
                )
        for name, observation in observations.items():
            self._store(self._columns[name], observation, masks.get(name))
        actions = self._choose([self._columns[name] for name in observations])
        return {name: actions[self._columns[name]] for name in observations}

    def _store(self, column: int, observation: Any, mask: Any) -> None:
        self._environments.pack(observation, self._stored[column : column + 1])
        if mask is None and isinstance(observation, Mapping):
            mask = observation.get(MASK)
        self._environments.pack_mask(self._stored[column], mask)

    def _choose(self, present: list[int]) -> NDArray[Any]:
        """The actions of all columns. Those that are not ``present`` begin an episode in the next call."""
        actions = self._agent.choose(torch.from_numpy(self._stored), self._begins, self._sampler)
        self._begins = torch.ones(len(self._stored), dtype=torch.bool)
        self._begins[present] = False
        return self._environments.for_simulator(actions.numpy())
