"""Rollouts of noise, and agents to act in them."""

from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from zpala.environments.stepping.pool import EnvironmentPool
from zpala.node.state.training_state import LoadScope, TrainingState
from zpala.rl.action_spaces import Discrete
from zpala.rl.learning.algorithm import Algorithm, Context, learn_from, reseed
from zpala.rl.learning.hyperparameters import AlgorithmSettings
from zpala.rl.learning.off_policy import OffPolicy
from zpala.rl.learning.optimizers import Optimizer, build_optimizer
from zpala.rl.learning.replay_buffer import Transitions
from zpala.rl.models.distributions import Categorical, LogProbsAndEntropy
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import Heads, Network, build_network
from zpala.rl.models.settings import NetworkConfig
from zpala.rl.rollout import Rollout
from zpala.rl.spec import EnvironmentSpec


def spec(shape: tuple[int, ...] = (3,), dtype: str = "float32", num_actions: int = 2) -> EnvironmentSpec:
    return EnvironmentSpec("test", shape, np.dtype(dtype), Discrete(num_actions), 1, False, "test")


def network_of(
    given: EnvironmentSpec, heads: Heads = "actor_critic", *, seed: int = 1, channels_last: bool = False, **config: Any
) -> Network:
    """Builds a small network. ``config`` has settings of the section ``[network]``."""
    network = NetworkConfig(**{"hidden_sizes": (16,), **config})
    return build_network(given, network, heads, seed=seed, channels_last=channels_last)


def optimizer_of(flat: FlatParameters, name: str = "rmsprop", **settings: Any) -> Optimizer:
    return build_optimizer(AlgorithmSettings(num_steps=1, lr=1.0, optimizer=name, **settings), flat)


def agent_of[Agent: Algorithm](
    kind: type[Agent],
    settings: object,
    given: EnvironmentSpec | None = None,
    optimizer: str = "rmsprop",
    *,
    device: torch.device | str = "cpu",
    reuse_activations: bool = False,
    **config: Any,
) -> Agent:
    """Builds an algorithm with the same parameters every time. ``config`` goes to ``network_of``."""
    network = network_of(given or spec(), kind.CAPABILITIES.heads, **config)
    flat = FlatParameters(network, device)
    context = Context(
        network, flat, optimizer_of(flat, optimizer), settings, seed=5, reuse_activations=reuse_activations
    )
    return kind(context)


def noisy_rollout(
    agent: Algorithm, steps: int, envs: int, given: EnvironmentSpec | None = None, seed: int = 0
) -> Rollout:
    """Returns a rollout of noise, with episode ends and reset steps, in which ``agent`` has acted."""
    rollout = Rollout(given or spec(), steps, envs, extra=agent.per_step())
    fill_with_noise(rollout, seed)
    act_everywhere(agent, rollout)
    return rollout


def fill_with_noise(rollout: Rollout, seed: int) -> None:
    generator = torch.Generator().manual_seed(seed)
    rollout.observations.normal_(generator=generator)
    rollout.final_observations.normal_(generator=generator)
    rollout.rewards.normal_(generator=generator)
    for tensor, probability in ((rollout.terminated, 0.2), (rollout.truncated, 0.2), (rollout.valid, 0.8)):
        tensor.copy_(torch.rand(tensor.shape, generator=generator, dtype=torch.float32) < probability)


def act_everywhere(agent: Algorithm, rollout: Rollout, progress: float = 0.0, groups: int = 1) -> None:
    agent.begin(rollout, progress)
    for t in range(rollout.num_steps):
        _act(agent, rollout, t, groups)


def first_rollout(agent: Algorithm, environments: EnvironmentPool, steps: int) -> Rollout:
    """Returns an empty rollout that begins with the pool's observations."""
    rollout = Rollout(environments.format.spec, steps, environments.num_envs, extra=agent.per_step())
    rollout.observation(0, 0, rollout.num_envs)[...] = environments.row.next_observation
    return rollout


def play(
    agent: Algorithm, environments: EnvironmentPool, rollout: Rollout, progress: float = 0.0, groups: int = 1
) -> list[float]:
    """Fills ``rollout`` with the agent's steps, and returns the returns of the episodes that have ended."""
    returns = []
    agent.begin(rollout, progress)
    for t in range(rollout.num_steps):
        _act(agent, rollout, t, groups)
        ended = environments.step(rollout.action(t, 0, rollout.num_envs), rollout.row(t, 0, rollout.num_envs))
        returns += [episode.return_ for episode in ended]
    return returns


def train(agent: Algorithm, environments: EnvironmentPool, updates: int, lr: float, steps: int = 8) -> list[float]:
    """Plays and learns, and returns the returns of all episodes."""
    rollout = first_rollout(agent, environments, steps)
    returns = []
    for update in range(updates):
        returns += play(agent, environments, rollout, update / updates, groups=2)
        assert learn_from(agent, rollout, lr, update / updates).finite
        rollout.carry()
    assert_views(agent.network, agent.flat)
    return returns


def _act(agent: Algorithm, rollout: Rollout, t: int, groups: int) -> None:
    size = rollout.num_envs // groups
    for start in range(0, rollout.num_envs, size):
        rollout.set_actions(t, start, start + size, agent.act(rollout, t, start, start + size))


def next_batch(agent: OffPolicy) -> Transitions:
    """Samples the batch of the agent's next optimiser step."""
    assert agent.replay is not None
    settings = agent.settings
    return agent.replay.sample(
        settings.batch_size, agent.batch_generator, n_steps=settings.n_steps, gamma=settings.gamma
    )


def resume_from(saved: Algorithm, agent: Algorithm) -> None:
    """Gives ``agent`` the model, the optimiser and the kept attributes of ``saved``, and both the same new seed."""
    TrainingState(agent).load(TrainingState(saved).current(LoadScope.NODE))
    agent.optimizer.steps = saved.optimizer.steps
    reseed(saved, 11)
    reseed(agent, 11)


def assert_views(network: nn.Module, flat: FlatParameters) -> None:
    """Every parameter and every gradient still is its view of the flat vectors."""
    parameters, gradients = flat.named_parameters(), flat.views(flat.gradients)
    for name, parameter in network.named_parameters():
        for found, view in ((parameter, parameters[name]), (parameter.grad, gradients[name])):
            assert found is not None, name
            assert (found.data_ptr(), found.stride()) == (view.data_ptr(), view.stride()), name


def categorical(logits: Tensor, actions: Tensor) -> LogProbsAndEntropy:
    """What a softmax of ``logits`` f32[B, A] says of ``actions`` i64[B]; of those below 0, as of action 0."""
    return Categorical(logits.shape[-1]).evaluate(logits, actions.clamp(min=0))
