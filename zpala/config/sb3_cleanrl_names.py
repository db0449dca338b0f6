"""Translates the names of settings in stable-baselines3, its zoo and CleanRL to zpala's.

Suggesting the most similar name would mislead, because it often means something else here.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple


class Counterpart(NamedTuple):
    """The setting of zpala that corresponds to a name of stable-baselines3 or CleanRL."""

    setting: str = ""  # empty if zpala has none
    difference: str = ""  # a sentence about what differs besides the name
    only_with: str = "algorithm.name"  # The algorithm must have this setting, too.


_NO_COUNTERPART = (
    "action_noise alpha autotune capture_video clip_obs clip_reward exploration_noise noise_clip "
    "optimize_memory_usage policy_noise replay_buffer_class replay_buffer_kwargs sde_sample_freq "
    "stats_window_size target_noise_clip target_policy_noise tensorboard_log "
    "verbose"
)
_EPSILON = Counterpart("algorithm.epsilon", "It is [start, end, fraction of the run].")
_ONE_RATE = Counterpart("algorithm.lr", "Policy and critics have the same learning rate.")
_TARGET_UPDATES = Counterpart("algorithm.target_update_steps", "It counts optimiser steps, not env_steps.")

COUNTERPARTS: Mapping[str, Counterpart] = {
    **dict.fromkeys(_NO_COUNTERPART.split(), Counterpart()),
    "activation_fn": Counterpart("network.activation"),
    "anneal_lr": Counterpart("algorithm.lr", "[start, 0] falls to 0 over the run."),
    "batch_size": Counterpart(
        "algorithm.minibatch_size", "CleanRL's batch is the whole rollout, num_steps x num_envs."
    ),
    "buffer_size": Counterpart("algorithm.capacity"),
    "clip_coef": Counterpart("algorithm.clip_range"),
    "clip_range_vf": Counterpart("algorithm.clip_range_values"),
    "clip_vloss": Counterpart("algorithm.clip_range_values", "It is the range itself, such as 0.2."),
    "cuda": Counterpart("node.device"),
    "end_e": _EPSILON,
    "ent_coef": Counterpart("algorithm.entropy_coefficient"),
    "env_id": Counterpart("environment.id"),
    "env_kwargs": Counterpart("environment.args"),
    "env_wrapper": Counterpart("environment.wrappers"),
    "eval_freq": Counterpart("run.eval_every", "It counts the env_steps of all environments."),
    "exploration_final_eps": _EPSILON,
    "exploration_fraction": _EPSILON,
    "exploration_initial_eps": _EPSILON,
    "frame_stack": Counterpart("environment.wrappers", "Name the wrapper FrameStackObservation(stack_size=4)."),
    "gradient_steps": Counterpart(
        "algorithm.train_frequency", "It is env_steps per optimiser step: train_freq x n_envs / gradient_steps."
    ),
    "learning_rate": Counterpart(
        "algorithm.lr", "A function gets the progress, which rises from 0 to 1, not progress_remaining."
    ),
    "log_interval": Counterpart("run.log_interval_s", "It is in seconds."),
    "n_envs": Counterpart("environment.num_envs"),
    "n_epochs": Counterpart("algorithm.epochs"),
    "n_eval_episodes": Counterpart("run.eval_episodes"),
    "n_steps": Counterpart("algorithm.num_steps", "num_steps is the rollout length.", only_with="algorithm.gae_lambda"),
    "n_timesteps": Counterpart("run.total_env_steps"),
    "net_arch": Counterpart("network.hidden_sizes"),
    "norm_adv": Counterpart("algorithm.normalize_advantage"),
    "norm_obs": Counterpart("network.normalize_observations"),
    "norm_reward": Counterpart("environment.wrappers", "Name the wrapper NormalizeReward."),
    "normalize": Counterpart("network.normalize_observations", "For rewards, name the wrapper NormalizeReward."),
    "num_iterations": Counterpart("run.total_env_steps", "It counts env_steps, not updates."),
    "num_minibatches": Counterpart("algorithm.minibatch_size", "It is num_steps x num_envs / num_minibatches."),
    "policy": Counterpart("network.name", "The default fits the observations."),
    "policy_frequency": Counterpart("algorithm.policy_delay"),
    "policy_kwargs": Counterpart(
        "network.hidden_sizes", "The section [network] has the other settings of the network."
    ),
    "policy_lr": _ONE_RATE,
    "q_lr": _ONE_RATE,
    "rms_prop_eps": Counterpart("algorithm.optimizer_epsilon"),
    "start_e": _EPSILON,
    "target_network_frequency": _TARGET_UPDATES,
    "target_update_interval": _TARGET_UPDATES,
    "tau": Counterpart("algorithm.target_update_weight"),
    "target_entropy": Counterpart("algorithm.entropy_per_action", "Divide it by the number of action components."),
    "torch_deterministic": Counterpart("run.deterministic"),
    "total_timesteps": Counterpart("run.total_env_steps"),
    "track": Counterpart("run.wandb", "It is the name of the project."),
    "train_freq": Counterpart(
        "algorithm.train_frequency", "It is env_steps per optimiser step: train_freq x n_envs / gradient_steps."
    ),
    "update_epochs": Counterpart("algorithm.epochs"),
    "use_sde": Counterpart("network.state_dependent_std", "It isn't gSDE: the noise is drawn again in every step."),
    "use_rms_prop": Counterpart("algorithm.optimizer"),
    "vf_coef": Counterpart(
        "algorithm.value_coefficient", "Halve a value of CleanRL, whose loss is half the squared error."
    ),
    "wandb_project_name": Counterpart("run.wandb"),
}


def translation(name: str, settings: Collection[str]) -> str:
    """Says which of the available ``settings`` to use for ``name``, a key of ``COUNTERPARTS``."""
    counterpart = COUNTERPARTS[name]
    origin = f"{name} is a name of stable-baselines3 or CleanRL"
    if counterpart.setting not in settings or counterpart.only_with not in settings:
        return f"{origin}, and has no counterpart here."
    return f"{origin}: set {counterpart.setting}. {counterpart.difference}".rstrip()
