"""Translates the settings of a run into those of stable-baselines3 and SBX, for the benchmarks that compare speeds."""

from typing import Any

from tests.benchmarks.sb3_learner import Recipe
from zpala.config.sections import Config
from zpala.environments.adapters.atari_arguments import AtariArguments, atari_arguments
from zpala.environments.name_resolution import AtariGame, resolve
from zpala.errors import ConfigError
from zpala.rl.algorithms.dqn import DQNSettings
from zpala.rl.algorithms.ppo import PPOSettings
from zpala.rl.algorithms.sac import SACSettings
from zpala.rl.learning.hyperparameters import value_at
from zpala.rl.learning.off_policy import ReplaySettings
from zpala.rl.learning.policy_gradient_base import PolicyGradientSettings


def translate(config: Config) -> Recipe:
    """Returns the recipe for the same work as ``config``. Schedules keep their first value.

    Raises:
        ConfigError: stable-baselines3 can't do the same.
    """
    game = resolve(config.environment.id)
    atari = isinstance(game, AtariGame)
    images = atari or config.network.name == "nature_cnn"
    _check(config, images)
    return Recipe(
        algorithm=config.algorithm.name.upper(),
        arguments=_algorithm_arguments(config),
        atari=atari,
        environments=_atari_arguments(config, game) if isinstance(game, AtariGame) else _gymnasium_arguments(config),
        images=images,
        net_arch=_net_arch(config, images),
        activation="relu" if images else config.network.activation,
        optimizer=config.algorithm.optimizer,
        optimizer_epsilon=config.algorithm.optimizer_epsilon,
        total_timesteps=config.run.total_env_steps,
    )


def _check(config: Config, images: bool) -> None:
    algorithm, network, environment = config.algorithm, config.network, config.environment
    requirements = {
        "algorithm.name must be a2c, ppo, dqn or sac": algorithm.name in ("a2c", "ppo", "dqn", "sac"),
        "algorithm.optimizer must be adam or rmsprop": algorithm.optimizer in ("adam", "rmsprop"),
        "algorithm.clip_rewards must be false for vectors": images or not algorithm.clip_rewards,
        "network.name must be auto, mlp or nature_cnn": network.name in ("auto", "mlp", "nature_cnn"),
        "network.lstm_size must be 0": network.lstm_size == 0,
        "network.separate_critic must be false for images, and true for vectors": network.separate_critic
        in ("auto", not images),
        "network.normalize_observations must be false": not network.normalize_observations,
        "network.squash_actions must be false": not network.squash_actions,
        "environment.life_loss must be false": not environment.life_loss,
        "environment.wrappers and max_episode_steps must be unset": not environment.wrappers
        and environment.max_episode_steps is None,
    }
    if isinstance(algorithm, DQNSettings):
        requirements["algorithm.double must be false"] = not algorithm.double
        requirements["network.dueling must be false"] = not network.dueling
    if unmet := [text for text, is_met in requirements.items() if not is_met]:
        raise ConfigError("stable-baselines3 can't do the same: " + "; ".join(unmet))


def _net_arch(config: Config, images: bool) -> Any:
    hidden_sizes = list(config.network.hidden_sizes)
    if not images:
        return hidden_sizes
    if isinstance(config.algorithm, SACSettings):
        return {"pi": [], "qf": hidden_sizes}
    return []


def _algorithm_arguments(config: Config) -> dict[str, Any]:
    settings = config.algorithm
    arguments: dict[str, Any] = {
        "learning_rate": value_at(settings.lr, 0.0),
        "gamma": settings.gamma,
        "seed": config.run.seed,
        "device": config.node.device,
    }
    if isinstance(settings, PolicyGradientSettings):
        arguments |= {
            "n_steps": settings.num_steps,
            "ent_coef": value_at(settings.entropy_coefficient, 0.0),
            "vf_coef": settings.value_coefficient,
            "max_grad_norm": settings.max_grad_norm,
            "gae_lambda": settings.gae_lambda,
            "normalize_advantage": settings.normalize_advantage,
        }
    if isinstance(settings, PPOSettings):
        arguments |= {
            "n_epochs": settings.epochs,
            "batch_size": settings.minibatch_size,
            "clip_range": value_at(settings.clip_range, 0.0),
            "clip_range_vf": settings.clip_range_values,
            "target_kl": settings.target_kl,
        }
    if isinstance(settings, ReplaySettings):
        arguments |= {
            "buffer_size": settings.capacity,
            "batch_size": settings.batch_size,
            "learning_starts": settings.learning_starts,
            "train_freq": settings.num_steps,
            "gradient_steps": round(settings.num_steps * config.environment.num_envs / settings.train_frequency),
        }
    if isinstance(settings, DQNSettings | SACSettings):
        arguments["n_steps"] = settings.n_steps
    if isinstance(settings, SACSettings):
        arguments["tau"] = settings.target_update_weight
    if isinstance(settings, DQNSettings):
        epsilon = settings.epsilon if isinstance(settings.epsilon, float) else settings.epsilon[0]
        arguments |= {
            "max_grad_norm": settings.max_grad_norm,
            "target_update_interval": round(settings.target_update_steps * settings.train_frequency),
            "exploration_initial_eps": epsilon,
            "exploration_final_eps": epsilon,
        }
    return arguments


def _gymnasium_arguments(config: Config) -> dict[str, Any]:
    environment = config.environment
    return {
        "env_id": environment.id,
        "n_envs": environment.num_envs,
        "seed": config.run.seed,
        "env_kwargs": dict(environment.args),
    }


def _atari_arguments(config: Config, game: AtariGame) -> dict[str, Any]:
    name = "".join(word.capitalize() for word in game.rom.split("_"))
    return {
        "env_id": f"ale_py:ALE/{name}-v5",
        "n_envs": config.environment.num_envs,
        "seed": config.run.seed,
        "env_kwargs": {
            "frameskip": 1,
            "repeat_action_probability": atari_arguments(config.environment).repeat_action_probability,
            "full_action_space": False,
            "max_num_frames_per_episode": AtariArguments().max_num_frames_per_episode,
        },
        "wrapper_kwargs": {
            "noop_max": AtariArguments().noop_max,
            "frame_skip": AtariArguments().frameskip,
            "terminal_on_life_loss": False,
            "clip_reward": config.algorithm.clip_rewards,
        },
    }
