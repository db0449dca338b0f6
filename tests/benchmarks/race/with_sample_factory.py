"""Races with Sample Factory's PPO.

The settings and wrappers are imported from the package's own example, ``sf_examples.atari``. The learning rate falls to
0 with the clock instead of over 10 million steps. Every layout has the example's eight games.
"""

import os
from collections.abc import Callable
from typing import Any

import gymnasium
import torch
from sample_factory.algo.learning import learner
from sample_factory.algo.runners.runner import AlgoObserver
from sample_factory.algo.utils.make_env import BatchedVecEnv
from sample_factory.algo.utils.misc import ExperimentStatus
from sample_factory.algo.utils.rl_utils import prepare_and_normalize_obs
from sample_factory.envs.env_utils import register_env
from sample_factory.model.actor_critic import create_actor_critic
from sample_factory.model.model_utils import get_rnn_size
from sample_factory.train import make_runner
from sf_examples.atari.atari_utils import ATARI_ENVS, AtariSpec, make_atari_env
from sf_examples.atari.train_atari import parse_atari_args

from tests.benchmarks.race.game import Game
from tests.benchmarks.race.job import EVALUATION_SEED, current_job

JOB = current_job()
GAMES = 8


class ClockedDecay(learner.LinearDecayScheduler):
    def __init__(self, config: Any) -> None:
        self._first_rate: float = config.learning_rate

    def update(self, current_lr: float, recent_kls: object) -> float:
        return self._first_rate * JOB.time_left()


class Clock(AlgoObserver):
    def on_training_step(self, runner: Any, training_iteration_since_resume: int) -> None:
        JOB.note_update()
        if not JOB.time_left():
            runner.cfg.train_for_seconds = -1


# These lines also run in Sample Factory's processes, which import this module.
learner.LinearDecayScheduler = ClockedDecay
ATARI_ENVS.append(AtariSpec("game", "Game-v0"))


def make_game(config: Any, on_end: Callable[[float], None]) -> Any:
    gymnasium.registry.pop("Game-v0", None)
    gymnasium.register("Game-v0", lambda **_: Game(JOB.game, on_end))
    return make_atari_env("game", config, None)


def make_training_game(name: str, config: Any, *_: object, **__: object) -> Any:
    return make_game(config, JOB.note_game)


@torch.no_grad()
def evaluate(config: Any) -> list[float]:
    """Plays with the last checkpoint, as ``sample_factory.enjoy`` does, but counts whole games."""
    returns: list[float] = []
    game = BatchedVecEnv(make_game(config, returns.append))
    network = create_actor_critic(config, game.observation_space, game.action_space)
    network.eval()
    checkpoints = learner.Learner.get_checkpoints(learner.Learner.checkpoint_dir(config, 0))
    os.environ["TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD"] = "1"  # Its checkpoints predate PyTorch's restriction.
    network.load_state_dict(learner.Learner.load_checkpoint(checkpoints, "cpu")["model"])
    no_memory = torch.zeros(1, get_rnn_size(config))
    observations, _ = game.reset(seed=EVALUATION_SEED)
    while len(returns) < JOB.episodes:
        actions = network(prepare_and_normalize_obs(network, observations), no_memory)["actions"]
        observations, *_ = game.step(actions.reshape(1).numpy())
    return returns


def main() -> None:
    workers = max(1, JOB.layout["workers"])
    options = {
        "env": "game",
        "train_dir": JOB.folder,
        "device": "cpu",
        "seed": JOB.seed,
        "serial_mode": JOB.layout["workers"] == 0,
        "num_workers": workers,
        "num_envs_per_worker": GAMES // workers,
    }
    torch.set_num_threads(JOB.layout["threads"])
    register_env("game", make_training_game)
    config, runner = make_runner(parse_atari_args([f"--{name}={value}" for name, value in options.items()]))
    runner.register_observer(Clock())
    if runner.init() != ExperimentStatus.SUCCESS or runner.run() != ExperimentStatus.SUCCESS:
        raise SystemExit("Sample Factory has failed")
    JOB.report("sample-factory", runner.env_steps[0] // config.env_frameskip, evaluate(config))


if __name__ == "__main__":
    main()
