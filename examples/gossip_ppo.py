"""PPO in one file that learns CartPole on several machines. Each has its own environments.

    python examples/gossip_ppo.py --peers hosts.txt

Start it on every machine.
"""

import argparse
import logging
from collections import deque

import gymnasium as gym
import numpy as np
import torch
from torch import Tensor, nn
from torch.distributions import Categorical

import zpala

NUM_ENVS, NUM_STEPS = 8, 32
EPOCHS, LR, CLIP_RANGE, MAX_GRAD_NORM = 20, 1e-3, 0.2, 0.5
GAMMA, GAE_LAMBDA = 0.98, 0.8

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--peers", required=True, help="file with a line host:port for every process")
parser.add_argument("--env-steps", type=int, default=60_000, help="env_steps of each process")
options = parser.parse_args()
logging.basicConfig(level=logging.INFO, format="%(message)s")  # shows which processes have connected


class Agent(nn.Module):
    def __init__(self, inputs: int, actions: int) -> None:
        super().__init__()
        self.actor = nn.Sequential(
            nn.Linear(inputs, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, actions)
        )
        self.critic = nn.Sequential(nn.Linear(inputs, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 1))

    def forward(self, observations: Tensor) -> tuple[Categorical, Tensor]:
        return Categorical(logits=self.actor(observations)), self.critic(observations).squeeze(-1)


same_step = {"autoreset_mode": gym.vector.AutoresetMode.SAME_STEP}
envs = gym.make_vec("CartPole-v1", num_envs=NUM_ENVS, vectorization_mode="sync", vector_kwargs=same_step)
agent = Agent(inputs=4, actions=2)
optimizer = torch.optim.Adam(agent.parameters(), lr=LR, eps=1e-5)

observations = torch.zeros(NUM_STEPS, NUM_ENVS, 4)
actions = torch.zeros(NUM_STEPS, NUM_ENVS, dtype=torch.int64)
log_probs, rewards, dones = torch.zeros(3, NUM_STEPS, NUM_ENVS)
values, advantages = torch.zeros(2, NUM_STEPS + 1, NUM_ENVS)
episode_returns = np.zeros(NUM_ENVS)
last_returns: deque[float] = deque(maxlen=50)

with zpala.Gossip(agent, optimizer, peers=options.peers) as gossip:
    torch.manual_seed(gossip.rank)
    observation, _ = envs.reset(seed=NUM_ENVS * gossip.rank)
    updates = options.env_steps // (NUM_STEPS * NUM_ENVS)
    for update in range(1, updates + 1):
        with torch.no_grad():
            for t in range(NUM_STEPS):
                observations[t] = torch.as_tensor(observation)
                policy, values[t] = agent(observations[t])
                actions[t] = policy.sample()
                log_probs[t] = policy.log_prob(actions[t])
                observation, reward, terminated, truncated, info = envs.step(actions[t].numpy())
                done = terminated | truncated
                rewards[t], dones[t] = torch.as_tensor(reward), torch.as_tensor(done)
                # a time limit ended the episode: add the value of what would follow
                for n in np.flatnonzero(truncated & ~terminated):
                    rewards[t, n] += GAMMA * agent(torch.as_tensor(info["final_obs"][n]))[1]
                episode_returns += reward
                last_returns.extend(episode_returns[done])
                episode_returns[done] = 0.0
            values[NUM_STEPS] = agent(torch.as_tensor(observation))[1]
            for t in reversed(range(NUM_STEPS)):
                discount = GAMMA * (1.0 - dones[t])
                advantages[t] = rewards[t] + discount * (values[t + 1] + GAE_LAMBDA * advantages[t + 1]) - values[t]
        targets = (advantages + values)[:-1]
        normalized = (advantages[:-1] - advantages[:-1].mean()) / (advantages[:-1].std() + 1e-8)

        optimizer.param_groups[0]["lr"] = LR * (1.0 - (update - 1) / updates)
        for _epoch in range(EPOCHS):
            policy, value = agent(observations)
            ratio = (policy.log_prob(actions) - log_probs).exp()
            gain = torch.minimum(ratio * normalized, ratio.clamp(1 - CLIP_RANGE, 1 + CLIP_RANGE) * normalized)
            optimizer.zero_grad()
            (0.5 * (value - targets).square().mean() - gain.mean()).backward()
            nn.utils.clip_grad_norm_(agent.parameters(), MAX_GRAD_NORM)
            optimizer.step()
        gossip.step()
        if update % 8 == 0:
            env_steps, mean = update * NUM_STEPS * NUM_ENVS, np.mean(last_returns)
            print(f"env_steps {env_steps}  return {mean:.1f}  peers {gossip.peers}  distance {gossip.distance:.2g}")
