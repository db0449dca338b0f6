"""Measures whether SAC and DQN need fewer env_steps with more machines.

The nodes run in lock step in one process, without a network.

    python -m tests.benchmarks.lockstep 4 --env HalfCheetah-v5 --seed 1 --steps 20000
    python -m tests.benchmarks.lockstep 4 --shared            # as in zpala, each node has the transitions of all
    python -m tests.benchmarks.lockstep 1                     # one machine

Discrete actions are learned with DQN, and continuous ones with SAC.
Every node has one environment, makes ``--ratio`` optimiser steps per env_step of all nodes, and averages with a random
partner. Without ``--shared``, each of N nodes draws 1/N of the batch from its own steps, and the learning rate grows
with N; ``--factor 2`` fixes that growth.

All nodes compute in one batch of matrices, so that eight of them cost less than eight processes. The benchmark ignores
wall time: with a slow simulator, the env_steps of one machine determine it.
Every evaluation prints one JSON row with the env_steps per node and the mean return of the nodes' mean policy.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import time
from abc import ABC, abstractmethod
from typing import Any

import gymnasium
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional

from zpala.gossip.step_factor import StepFactor
from zpala.system.tuning import prepare_process

EPISODES = 5
GAMMA = 0.99
EPSILON = 0.1
FIRST_RANDOM = 1_000  # env_steps of all nodes with random actions

Layers = list[tuple[Tensor, Tensor]]


def layers(generator: torch.Generator, nodes: int, sizes: tuple[int, ...]) -> Layers:
    """Weights [nodes, in, out] and biases [nodes, 1, out] with PyTorch's default distribution, equal on all nodes."""
    made = []
    for width, following in itertools.pairwise(sizes):
        uniform = torch.rand((1, width + 1, following), generator=generator) * 2 - 1
        both = (uniform / width**0.5).repeat(nodes, 1, 1)
        made.append((both[:, :-1].clone().requires_grad_(), both[:, -1:].clone().requires_grad_()))
    return made


def run(network: Layers, inputs: Tensor) -> Tensor:
    """Applies the network: [nodes, B, in] -> [nodes, B, out]."""
    for number, (weight, bias) in enumerate(network):
        inputs = torch.baddbmm(bias, inputs if number == 0 else inputs.relu(), weight)
    return inputs


def mean_square(vectors: Tensor) -> float:
    """Returns the mean squared length of ``vectors`` [nodes, numel]."""
    return float(vectors.square().sum(1).mean())


def draw(outputs: Tensor) -> tuple[Tensor, Tensor]:
    """Samples actions in [-1, 1] from the policy's means and log standard deviations.

    Returns them with their log-probabilities.
    """
    mean, log_deviation = outputs.chunk(2, -1)
    log_deviation = log_deviation.clamp(-20, 2)
    noise = torch.randn_like(mean)
    latent = mean + log_deviation.exp() * noise
    log_slope = 2 * (0.6931472 - latent - functional.softplus(-2 * latent))
    return latent.tanh(), (-0.5 * noise.square() - log_deviation - 0.9189385 - log_slope).sum(-1)


class Nodes(ABC):
    """An algorithm on ``count`` nodes; every tensor has the nodes in its first dimension."""

    count: int
    action: int  # the numbers in an action
    policy: Layers
    parameters: list[Tensor]
    optimizer: torch.optim.Optimizer

    @abstractmethod
    def learn(self, batch: Tensor, observation: int, tau: float) -> None:
        """One optimiser step on every node, each from its own ``batch`` [nodes, B, row]."""

    @abstractmethod
    def choose(self, outputs: Tensor, *, explores: bool) -> Tensor:
        """Returns the actions for the outputs of ``policy``."""

    @abstractmethod
    def random_actions(self, rng: np.random.Generator) -> NDArray[Any]:
        """Returns one action for each node."""

    @torch.no_grad()
    def vector(self) -> Tensor:
        """A copy of the parameters [nodes, numel]."""
        return torch.cat([tensor.reshape(self.count, -1) for tensor in self.parameters], 1)

    @torch.no_grad()
    def average(self, rng: np.random.Generator) -> Tensor:
        """Random pairs of nodes average; with an odd number, one node doesn't.

        Returns each node's partner, itself if it has none.
        """
        order = rng.permutation(self.count)
        partner = np.arange(self.count)
        for one, other in zip(order[::2], order[1::2], strict=False):
            partner[one], partner[other] = other, one
        for tensor in self.parameters:
            tensor.copy_((tensor + tensor[partner]) / 2)
        return torch.from_numpy(partner)

    @torch.no_grad()
    def act(self, observations: NDArray[Any]) -> NDArray[Any]:
        outputs = run(self.policy, torch.as_tensor(observations, dtype=torch.float32).unsqueeze(1))
        return self.choose(outputs, explores=True).squeeze(1).numpy()

    @torch.no_grad()
    def evaluate(self, environment: gymnasium.Env[Any, Any]) -> float:
        """Returns the mean return of the nodes' mean policy, with deterministic actions."""
        policy = [(weight.mean(0, keepdim=True), bias.mean(0, keepdim=True)) for weight, bias in self.policy]
        returns = []
        for episode in range(EPISODES):
            observation, _ = environment.reset(seed=10_000 + episode)
            total, ended = 0.0, False
            while not ended:
                outputs = run(policy, torch.as_tensor(observation, dtype=torch.float32).reshape(1, 1, -1))
                action = self.choose(outputs, explores=False)[0, 0].numpy()
                observation, reward, terminated, truncated, _ = environment.step(action)
                total, ended = total + float(reward), terminated or truncated
            returns.append(total)
        return float(np.mean(returns))


class SAC(Nodes):
    """SAC with twin critics and a learned temperature."""

    def __init__(self, count: int, observation: int, action: int, hidden: int, learning_rate: float, seed: int) -> None:
        generator = torch.Generator().manual_seed(seed)
        self.count, self.action = count, action
        self.policy = layers(generator, count, (observation, hidden, hidden, 2 * action))
        self.critics = [layers(generator, count, (observation + action, hidden, hidden, 1)) for _ in range(2)]
        self.log_temperature = torch.zeros((count, 1), requires_grad=True)
        self.parameters = [
            self.log_temperature,
            *(tensor for network in (self.policy, *self.critics) for pair in network for tensor in pair),
        ]
        self.targets = [
            [(weight.detach().clone(), bias.detach().clone()) for weight, bias in critic] for critic in self.critics
        ]
        self.optimizer = torch.optim.Adam(self.parameters, lr=learning_rate, fused=True)

    def learn(self, batch: Tensor, observation: int, tau: float) -> None:
        now, action, reward, ended, following = torch.split(batch, [observation, self.action, 1, 1, observation], -1)
        temperature = self.log_temperature.detach().exp()
        with torch.no_grad():
            next_action, log_probability = draw(run(self.policy, following))
            seen = torch.cat([following, next_action], -1)
            value = (
                torch.minimum(*(run(target, seen).squeeze(-1) for target in self.targets))
                - temperature * log_probability
            )
            wanted = reward.squeeze(-1) + GAMMA * (1 - ended.squeeze(-1)) * value
        taken = torch.cat([now, action], -1)
        loss = sum(0.5 * (run(critic, taken).squeeze(-1) - wanted).square().mean(-1).sum() for critic in self.critics)
        chosen, log_probability = draw(run(self.policy, now))
        fixed = [[(weight.detach(), bias.detach()) for weight, bias in critic] for critic in self.critics]
        seen = torch.cat([now, chosen], -1)
        value = torch.minimum(*(run(critic, seen).squeeze(-1) for critic in fixed))
        loss = loss + (temperature * log_probability - value).mean(-1).sum()
        loss = loss - (self.log_temperature * (log_probability.detach().mean(-1, keepdim=True) - self.action)).sum()
        self.optimizer.zero_grad()
        torch.autograd.backward(loss)
        self.optimizer.step()
        with torch.no_grad():
            for critic, target in zip(self.critics, self.targets, strict=True):
                for pair, target_pair in zip(critic, target, strict=True):
                    torch._foreach_lerp_(list(target_pair), list(pair), tau)

    def choose(self, outputs: Tensor, *, explores: bool) -> Tensor:
        return draw(outputs)[0] if explores else outputs[..., : self.action].tanh()

    def random_actions(self, rng: np.random.Generator) -> NDArray[Any]:
        return rng.uniform(-1, 1, (self.count, self.action)).astype(np.float32)


class DQN(Nodes):
    """Double DQN with soft updates of the target network. ``policy`` computes the action values."""

    def __init__(
        self, count: int, observation: int, choices: int, hidden: int, learning_rate: float, seed: int
    ) -> None:
        self.count, self.action, self.choices = count, 1, choices
        self.policy = layers(torch.Generator().manual_seed(seed), count, (observation, hidden, hidden, choices))
        self.parameters = [tensor for pair in self.policy for tensor in pair]
        self.target = [(weight.detach().clone(), bias.detach().clone()) for weight, bias in self.policy]
        self.optimizer = torch.optim.Adam(self.parameters, lr=learning_rate, fused=True)

    def learn(self, batch: Tensor, observation: int, tau: float) -> None:
        now, action, reward, ended, following = torch.split(batch, [observation, 1, 1, 1, observation], -1)
        with torch.no_grad():
            best = self.choose(run(self.policy, following), explores=False)
            wanted = reward + GAMMA * (1 - ended) * run(self.target, following).gather(-1, best)
        values = run(self.policy, now).gather(-1, action.long())
        self.optimizer.zero_grad()
        torch.autograd.backward(functional.huber_loss(values, wanted, reduction="none").mean(1).sum())
        self.optimizer.step()
        with torch.no_grad():
            torch._foreach_lerp_([tensor for pair in self.target for tensor in pair], self.parameters, tau)

    def choose(self, outputs: Tensor, *, explores: bool) -> Tensor:
        best = outputs.argmax(-1, keepdim=True)
        return torch.where(torch.rand(best.shape) < EPSILON * explores, torch.randint_like(best, self.choices), best)

    def random_actions(self, rng: np.random.Generator) -> NDArray[Any]:
        return rng.integers(self.choices, size=(self.count, 1))


def make(env: str) -> gymnasium.Env[Any, Any]:
    """An environment with vectors as observations, and as actions either numbers in [-1, 1] or one index."""
    environment: gymnasium.Env[Any, Any] = gymnasium.wrappers.FlattenObservation(gymnasium.make(env))
    space: Any = environment.action_space
    if isinstance(space, gymnasium.spaces.Discrete):
        return gymnasium.wrappers.TransformAction(environment, lambda action: int(action[0]), None)
    return gymnasium.wrappers.TransformAction(environment, lambda action: action * float(space.high[0]), None)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("nodes", type=int, help="number of nodes")
    parser.add_argument("--shared", action="store_true", help="draw whole batches from all nodes' transitions")
    parser.add_argument("--ratio", type=int, default=1, help="optimiser steps per env_step of all nodes")
    parser.add_argument("--average-every", type=int, default=16, help="optimiser steps between two averagings")
    parser.add_argument("--env", default="HalfCheetah-v5")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--steps", type=int, default=20_000, help="env_steps per node")
    parser.add_argument("--every", type=int, default=1_000, help="env_steps per node between evaluations")
    parser.add_argument("--target", type=float, help="stop at this return")
    parser.add_argument("--hidden", type=int, default=128)
    parser.add_argument("--lr", type=float, default=3e-4, help="learning rate of a single node")
    parser.add_argument("--tau", type=float, default=0.005, help="soft-update factor of the target critics")
    parser.add_argument("--batch", type=int, default=128, help="total batch size of all nodes")
    parser.add_argument("--factor", type=float, help="learning rate factor; default: that of zpala's A2C")
    options = parser.parse_args()
    prepare_process(threads=1)
    torch.manual_seed(options.seed)
    rng = np.random.default_rng(options.seed)
    count = options.nodes
    environments = [make(options.env) for _ in range(count)]
    space: Any = environments[0].action_space
    width = gymnasium.spaces.flatdim(environments[0].observation_space)
    algorithm = DQN if isinstance(space, gymnasium.spaces.Discrete) else SAC
    nodes = algorithm(count, width, gymnasium.spaces.flatdim(space), options.hidden, options.lr, options.seed)
    factor, square_moved = StepFactor(momentum=0.9), 0.0
    batch = options.batch if options.shared else math.ceil(options.batch / count)
    fixed_factor = options.factor or (1.0 if options.shared else None)
    optimiser_steps = 0
    # observation, action, reward, terminated, next observation
    memory = np.zeros((count, options.steps, 2 * width + nodes.action + 2), np.float32)
    stored = torch.from_numpy(memory)
    observations = np.stack(
        [each.reset(seed=1_000 * options.seed + number)[0] for number, each in enumerate(environments)]
    )
    began, test = time.monotonic(), make(options.env)
    for step in range(options.steps):
        learns = step * count >= FIRST_RANDOM
        actions = nodes.act(observations) if learns else nodes.random_actions(rng)
        for number, each in enumerate(environments):
            following, reward, terminated, truncated, _ = each.step(actions[number])
            memory[number, step] = np.concatenate(
                [observations[number], actions[number], [reward, terminated], following]
            )
            observations[number] = each.reset()[0] if terminated or truncated else following
        for _ in range(options.ratio * count if learns else 0):
            drawn = torch.from_numpy(rng.integers(0, step + 1, (count, batch)))
            every = rng.integers(0, count, (count, batch))
            source = torch.from_numpy(every) if options.shared else torch.arange(count).unsqueeze(1)
            before = nodes.vector()
            nodes.optimizer.param_groups[0]["lr"] = options.lr * (fixed_factor or factor.value)
            nodes.learn(stored[source, drawn], width, options.tau)
            optimiser_steps += 1
            if count == 1:
                continue
            now = nodes.vector()
            square_moved += mean_square(now - before)
            factor.updated(count)
            if optimiser_steps % options.average_every == 0:
                partner, length = nodes.average(rng), mean_square(now)
                paired = partner != torch.arange(count)
                factor.exchanged(count, mean_square((now - now[partner])[paired]) / length, square_moved / length)
                square_moved = 0.0
        if (step + 1) % options.every == 0:
            found = nodes.evaluate(test)
            row = {
                "env": options.env,
                "nodes": count,
                "shared": options.shared,
                "lr": options.lr,
                "factor": round(fixed_factor or factor.value, 2),
                "tau": options.tau,
                "ratio": options.ratio,
                "seed": options.seed,
            }
            print(
                json.dumps(
                    {**row, "env_steps": step + 1, "return": round(found, 1), "s": round(time.monotonic() - began)}
                ),
                flush=True,
            )
            if options.target is not None and found >= options.target:
                break


if __name__ == "__main__":
    main()
