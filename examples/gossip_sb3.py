"""stable-baselines3's PPO on several machines, which average their policies. Each has its own environments.

    python examples/gossip_sb3.py --peers hosts.txt

Start it on every machine. Needs stable-baselines3: pip install stable-baselines3
For SAC and TD3, replace model.policy.optimizer by [model.actor.optimizer, model.critic.optimizer].
"""

import argparse
import logging

from stable_baselines3 import PPO
from stable_baselines3.common.callbacks import BaseCallback
from stable_baselines3.common.env_util import make_vec_env

import zpala

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--peers", required=True, help="file with a line host:port for every process")
parser.add_argument("--env-steps", type=int, default=60_000, help="env_steps of each process")
options = parser.parse_args()
logging.basicConfig(level=logging.INFO, format="%(message)s")  # shows which processes have connected


class Average(BaseCallback):
    """Averages the policy with those of other machines before every rollout."""

    def __init__(self, gossip: zpala.Gossip) -> None:
        super().__init__()
        self.gossip = gossip

    def _on_rollout_start(self) -> None:
        self.gossip.step()
        self.logger.record("gossip/peers", self.gossip.peers)
        self.logger.record("gossip/distance", self.gossip.distance)

    def _on_step(self) -> bool:
        return True


model = PPO(
    "MlpPolicy",
    make_vec_env("CartPole-v1", n_envs=8),
    n_steps=32,
    batch_size=256,
    n_epochs=20,
    learning_rate=1e-3,
    verbose=1,
)
with zpala.Gossip(model.policy, model.policy.optimizer, peers=options.peers) as gossip:
    model.set_random_seed(8 * gossip.rank)
    model.learn(options.env_steps, callback=Average(gossip), log_interval=20)
