"""Your own learning algorithm, named by file and class: REINFORCE (Williams 1992, doi 10.1007/BF00992696).

    zpala launch -n 2 --algorithm examples/custom_algorithm.py:Reinforce --total-env-steps 200000

``ReinforceSettings`` has the defaults, and the settings that this algorithm adds to those of all algorithms:
``--set algorithm.baseline=false``. ``help(zpala.Algorithm)`` describes the methods. Between two updates, nodes average
the parameters of the network.
"""

import torch
from pydantic import Field
from torch import Tensor

from zpala import ActorCritic, Algorithm, AlgorithmSettings, Capabilities, Rollout, Schedule, Statistics


class ReinforceSettings(AlgorithmSettings):
    num_steps: int = 100
    lr: Schedule = (0.01, 0.0)  # falls to 0 over the run
    baseline: bool = Field(True, description="Subtract the mean return of all environments at the same step.")


class Reinforce(Algorithm):
    """Increases the log-probability of every action in proportion to its return.

    It works with any action space, because the network's ``distribution`` interprets its outputs. The network's value
    is not used.
    """

    # ``act`` keeps nothing for ``update``, so no environment has to wait for another.
    CAPABILITIES = Capabilities(uneven_steps=True)
    Settings = ReinforceSettings
    network: ActorCritic

    @torch.no_grad()
    def act(self, rollout: Rollout, t: int, start: int, stop: int) -> Tensor:
        outputs = self.network.policies(rollout.observations[t, start:stop].to(self.device))
        return self.network.distribution.choose(outputs, self.generator)

    @torch.no_grad()
    def choose(self, observations: Tensor, begins: Tensor, sampler: torch.Generator | None) -> Tensor:
        outputs = self.network.policies(observations.to(self.device))
        return self.network.distribution.choose(outputs.cpu(), sampler)

    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        if not rollout.valid.any():  # The optimiser's momentum would move the parameters.
            return Statistics(True, {})
        weight = rollout.valid / rollout.valid.sum()  # resets, crashes and absent agents count 0
        returns = torch.zeros_like(rollout.rewards)
        next_return = torch.zeros(rollout.num_envs)
        for t in reversed(range(rollout.num_steps)):
            continues = ~(rollout.terminated[t] | rollout.truncated[t])
            next_return = returns[t] = rollout.rewards[t] + self.settings.gamma * continues * next_return
        if self.settings.baseline and rollout.num_envs > 1:
            returns -= (returns * weight).sum(1, keepdim=True) / weight.sum(1, keepdim=True).clamp(min=1e-9)

        outputs = self.network.policies(rollout.observations[:-1].flatten(0, 1).to(self.device))
        evaluated = self.network.distribution.evaluate(outputs, rollout.actions.flatten(0, 1).to(self.device))
        loss = -torch.dot(evaluated.log_probabilities, (returns * weight).flatten().to(self.device))
        return self.minimize(loss, learning_rate, policy_loss=loss)
