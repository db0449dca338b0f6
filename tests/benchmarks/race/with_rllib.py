"""Races with RLlib's APPO.

The settings are those of github.com/ray-project/ray, in rllib/examples/algorithms/appo/pong_appo.py (commit 33df588).
The entropy coefficient falls to 0 with the clock instead of over 3 million steps. The example's two workers have two
games each, so every layout has four games.
"""

from collections import deque
from collections.abc import Callable
from typing import Any

import numpy as np
import ray
import torch
from ray import tune
from ray.rllib.algorithms.appo import APPOConfig
from ray.rllib.algorithms.appo.torch.appo_torch_learner import APPOTorchLearner
from ray.rllib.connectors.env_to_module.frame_stacking import FrameStackingEnvToModule
from ray.rllib.connectors.learner.frame_stacking import FrameStackingLearner
from ray.rllib.core import DEFAULT_MODULE_ID, Columns
from ray.rllib.core.rl_module.default_model_config import DefaultModelConfig
from ray.rllib.env.wrappers.atari_wrappers import wrap_atari_for_new_api_stack
from ray.rllib.utils.metrics import ENV_RUNNER_RESULTS, NUM_ENV_STEPS_SAMPLED_LIFETIME

from tests.benchmarks.race.game import Game
from tests.benchmarks.race.job import EVALUATION_SEED, current_job

JOB = current_job()
GAMES = 4
FRAMES = 4
SCHEDULE_STEPS = 3_000_000


class ClockedLearner(APPOTorchLearner):
    def build(self) -> None:
        torch.set_num_threads(JOB.layout["threads"])
        super().build()

    def before_gradient_based_update(self, *, timesteps: dict[str, Any]) -> None:
        """Gives the schedule the share of its steps that corresponds to the clock."""
        steps = round(SCHEDULE_STEPS * (1 - JOB.time_left()))
        super().before_gradient_based_update(timesteps=timesteps | {NUM_ENV_STEPS_SAMPLED_LIFETIME: steps})

    def after_gradient_based_update(self, *, timesteps: dict[str, Any]) -> None:
        super().after_gradient_based_update(timesteps=timesteps)
        JOB.note_update()


def make_game(on_end: Callable[[float], None]) -> Any:
    return wrap_atari_for_new_api_stack(Game(JOB.game, on_end), dim=64, framestack=None)


def make_config() -> Any:
    network = DefaultModelConfig(
        vf_share_layers=True,
        conv_filters=[(16, 4, 2), (32, 4, 2), (64, 4, 2), (128, 4, 2)],
        conv_activation="relu",
        head_fcnet_hiddens=[256],
    )
    return (
        APPOConfig()
        .environment("game", clip_rewards=True)
        .env_runners(
            env_to_module_connector=lambda *_: FrameStackingEnvToModule(num_frames=FRAMES),
            num_env_runners=JOB.layout["workers"],
            num_envs_per_env_runner=GAMES // JOB.layout["workers"],
        )
        .learners(num_learners=JOB.layout["learners"], num_aggregator_actors_per_learner=JOB.layout["aggregators"])
        .training(
            learner_connector=lambda *_: FrameStackingLearner(num_frames=FRAMES),
            train_batch_size_per_learner=500,
            target_network_update_freq=2,
            lr=0.0005,
            vf_loss_coeff=1.0,
            entropy_coeff=[[0, 0.01], [SCHEDULE_STEPS, 0.0]],
            broadcast_interval=5,
            circular_buffer_num_batches=4,
            circular_buffer_iterations_per_batch=2,
            learner_class=ClockedLearner,
            # By default, RLlib polls its workers without a pause, which would take one of the two cores.
            timeout_s_sampler_manager=0.05,
        )
        .rl_module(model_config=network)
        .debugging(seed=JOB.seed)
    )


@torch.no_grad()
def evaluate(module: Any) -> list[float]:
    """Plays with frames that are stacked as in training: each life begins with frames of zeros."""
    returns: list[float] = []
    game = make_game(returns.append)
    frame, _ = game.reset(seed=EVALUATION_SEED)
    blank = [np.zeros_like(frame)] * FRAMES
    frames = deque([*blank, frame], maxlen=FRAMES)
    while len(returns) < JOB.episodes:
        observations = torch.from_numpy(np.concatenate(frames, axis=2)[None])
        logits = module.forward_exploration({Columns.OBS: observations})[Columns.ACTION_DIST_INPUTS]
        frame, _, terminated, truncated, _ = game.step(int(torch.multinomial(logits[0].softmax(0), 1)))
        if terminated or truncated:
            frame, _ = game.reset()
            frames.extend(blank)
        frames.append(frame)
    return returns


def main() -> None:
    # Ray only counts these CPUs, and would not start more actors than it has CPUs.
    ray.init(address="local", num_cpus=8, include_dashboard=False, _temp_dir=JOB.folder)
    tune.register_env("game", lambda _: make_game(JOB.note_game))
    algorithm = make_config().build_algo()
    while JOB.time_left():
        algorithm.train()
    env_steps = algorithm.metrics.peek((ENV_RUNNER_RESULTS, NUM_ENV_STEPS_SAMPLED_LIFETIME), default=0)
    module = algorithm.get_module()
    module.set_state(algorithm.learner_group.get_weights()[DEFAULT_MODULE_ID])
    algorithm.stop()
    JOB.report("ray", int(env_steps), evaluate(module))


if __name__ == "__main__":
    main()
