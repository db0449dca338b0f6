"""Races with stable-baselines3's PPO or A2C.

The settings are the entries ``atari`` of github.com/DLR-RM/rl-baselines3-zoo, in hyperparams/ppo.yml (commit 00128b5)
and hyperparams/a2c.yml (commit 02846e4). PPO's learning rate and clip range fall to 0 with the clock instead of over 10
million steps. A2C has no schedule.
"""

import sys
from collections.abc import Callable
from typing import Any

import torch
from stable_baselines3 import A2C, PPO
from stable_baselines3.common.atari_wrappers import AtariWrapper
from stable_baselines3.common.callbacks import BaseCallback
from stable_baselines3.common.env_util import make_vec_env
from stable_baselines3.common.sb2_compat.rmsprop_tf_like import RMSpropTFLike
from stable_baselines3.common.vec_env import DummyVecEnv, SubprocVecEnv, VecFrameStack

from tests.benchmarks.race.game import Game
from tests.benchmarks.race.job import EVALUATION_SEED, current_job

JOB = current_job()


class Clock(BaseCallback):
    def _on_rollout_start(self) -> None:
        if self.model.num_timesteps:
            JOB.note_update()

    def _on_step(self) -> bool:
        return JOB.time_left() > 0


def make_games(count: int, seed: int, on_end: Callable[[float], None], *, has_workers: bool) -> Any:
    games = make_vec_env(
        lambda: Game(JOB.game, on_end),
        count,
        seed,
        wrapper_class=AtariWrapper,
        vec_env_cls=SubprocVecEnv if has_workers else DummyVecEnv,
        # Otherwise each worker would import PyTorch again.
        vec_env_kwargs={"start_method": "fork"} if has_workers else None,
    )
    return VecFrameStack(games, 4)


def make_model() -> Any:
    has_workers = JOB.layout["workers"] > 0
    if JOB.contestant == "sb3-a2c":
        return A2C(
            "CnnPolicy",
            make_games(16, JOB.seed, JOB.note_game, has_workers=has_workers),
            ent_coef=0.01,
            vf_coef=0.25,
            policy_kwargs={"optimizer_class": RMSpropTFLike, "optimizer_kwargs": {"eps": 1e-5}},
            seed=JOB.seed,
        )
    return PPO(
        "CnnPolicy",
        make_games(8, JOB.seed, JOB.note_game, has_workers=has_workers),
        n_steps=128,
        n_epochs=4,
        batch_size=256,
        learning_rate=lambda _: 2.5e-4 * JOB.time_left(),
        clip_range=lambda _: 0.1 * JOB.time_left(),
        vf_coef=0.5,
        ent_coef=0.01,
        seed=JOB.seed,
    )


def evaluate(model: Any) -> list[float]:
    returns: list[float] = []
    games = make_games(1, EVALUATION_SEED, returns.append, has_workers=False)
    observations = games.reset()
    while len(returns) < JOB.episodes:
        actions, _ = model.predict(observations, deterministic=False)
        observations, *_ = games.step(actions)
    return returns


def main() -> None:
    torch.set_num_threads(JOB.layout["threads"])
    model = make_model()
    model.learn(sys.maxsize, Clock())
    JOB.report("stable-baselines3", model.num_timesteps, evaluate(model))


if __name__ == "__main__":
    main()
