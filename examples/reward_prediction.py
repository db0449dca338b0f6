"""A2C with an auxiliary task: the features must also predict the sign of the reward.

    zpala launch --env ALE/Pong-v5 --algorithm examples/reward_prediction.py:RewardPrediction

On images, a subclass of A2C gets the preset pala. The idea is from Jaderberg et al. 2017 (arXiv 1611.05397),
who draw its examples from a replay buffer instead of the rollout.
"""

from typing import Any

from torch import Tensor, nn
from torch.nn import functional

import zpala


class RewardPrediction(zpala.A2C):
    class Settings(zpala.A2CSettings):
        reward_coefficient: float = 1.0

    settings: Settings

    @classmethod
    def extra_module(cls, settings: Any, features: int, spec: Any) -> nn.Module:
        return nn.Linear(features, 3)  # The classes are a negative reward, none, and a positive one.

    def extra_loss(self, batch: zpala.LossBatch) -> Tensor:
        logits = self.network.extra_module(batch.features)
        classes = batch.rewards.sign().long() + 1
        batch.log(reward_accuracy=batch.mean(logits.argmax(-1) == classes))
        losses = functional.cross_entropy(logits, classes, reduction="none")
        return self.settings.reward_coefficient * batch.mean(losses)
