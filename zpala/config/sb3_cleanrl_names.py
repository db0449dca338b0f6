"""Translates the names of settings in stable-baselines3, its zoo and CleanRL to zpala's.

Suggesting the most similar name would mislead, because it often means something else here.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple


class EquivalentSetting(NamedTuple):
    """The setting of zpala that corresponds to a name of stable-baselines3 or CleanRL."""

    setting: str = ""  # empty if zpala has none
    difference: str = ""  # a sentence about what differs besides the name
    only_with: str = "algorithm.name"  # The equivalence holds only if the algorithm also has this setting.


_NO_COUNTERPART = (
    "action_noise alpha autotune capture_video clip_obs clip_reward exploration_noise noise_clip "
    "optimize_memory_usage policy_noise replay_buffer_class replay_buffer_kwargs sde_sample_freq "
    "stats_window_size target_noise_clip target_policy_noise tensorboard_log "
    "verbose"
)
_EPSILON = EquivalentSetting("algorithm.epsilon", "It is [start, end, fraction of the run].")
_ONE_RATE = EquivalentSetting("algorithm.lr", "Policy and critics have the same learning rate.")
_TARGET_UPDATES = EquivalentSetting("algorithm.target_update_steps", "It counts optimiser steps, not env_steps.")

COUNTERPARTS: Mapping[str, EquivalentSetting] = {
    **dict.fromkeys(_NO_COUNTERPART.split(), EquivalentSetting()),
    "activation_fn": EquivalentSetting("network.activation"),
    "anneal_lr": EquivalentSetting("algorithm.lr", "[start, 0] falls to 0 over the run."),
    "batch_size": EquivalentSetting(
        "algorithm.minibatch_size", "CleanRL's batch is the whole rollout, num_steps x num_envs."
    ),
    "buffer_size": EquivalentSetting("algorithm.capacity"),
    "clip_coef": EquivalentSetting("algorithm.clip_range"),
    "clip_range_vf": EquivalentSetting("algorithm.clip_range_values"),
    "clip_vloss": EquivalentSetting("algorithm.clip_range_values", "It is the range itself, such as 0.2."),
    "cuda": EquivalentSetting("node.device"),
    "end_e": _EPSILON,
    "ent_coef": EquivalentSetting("algorithm.entropy_coefficient"),
    "env_id": EquivalentSetting("environment.id"),
    "env_kwargs": EquivalentSetting("environment.args"),
    "env_wrapper": EquivalentSetting("environment.wrappers"),
    "eval_freq": EquivalentSetting("run.eval_every", "It counts the env_steps of all environments."),
    "exploration_final_eps": _EPSILON,
    "exploration_fraction": _EPSILON,
    "exploration_initial_eps": _EPSILON,
    "frame_stack": EquivalentSetting("environment.wrappers", "Name the wrapper FrameStackObservation(stack_size=4)."),
    "gradient_steps": EquivalentSetting(
        "algorithm.train_frequency", "It is env_steps per optimiser step: train_freq x n_envs / gradient_steps."
    ),
    "learning_rate": EquivalentSetting(
        "algorithm.lr", "A function gets the progress, which rises from 0 to 1, not progress_remaining."
    ),
    "log_interval": EquivalentSetting("run.log_interval_s", "It is in seconds."),
    "n_envs": EquivalentSetting("environment.num_envs"),
    "n_epochs": EquivalentSetting("algorithm.epochs"),
    "n_eval_episodes": EquivalentSetting("run.eval_episodes"),
    "n_steps": EquivalentSetting(
        "algorithm.num_steps", "num_steps is the rollout length.", only_with="algorithm.gae_lambda"
    ),
    "n_timesteps": EquivalentSetting("run.total_env_steps"),
    "net_arch": EquivalentSetting("network.hidden_sizes"),
    "norm_adv": EquivalentSetting("algorithm.normalize_advantage"),
    "norm_obs": EquivalentSetting("network.normalize_observations"),
    "norm_reward": EquivalentSetting("environment.wrappers", "Name the wrapper NormalizeReward."),
    "normalize": EquivalentSetting("network.normalize_observations", "For rewards, name the wrapper NormalizeReward."),
    "num_iterations": EquivalentSetting("run.total_env_steps", "It counts env_steps, not updates."),
    "num_minibatches": EquivalentSetting("algorithm.minibatch_size", "It is num_steps x num_envs / num_minibatches."),
    "policy": EquivalentSetting("network.name", "The default fits the observations."),
    "policy_frequency": EquivalentSetting("algorithm.policy_delay"),
    "policy_kwargs": EquivalentSetting(
        "network.hidden_sizes", "The section [network] has the other settings of the network."
    ),
    "policy_lr": _ONE_RATE,
    "q_lr": _ONE_RATE,
    "rms_prop_eps": EquivalentSetting("algorithm.optimizer_epsilon"),
    "start_e": _EPSILON,
    "target_network_frequency": _TARGET_UPDATES,
    "target_update_interval": _TARGET_UPDATES,
    "tau": EquivalentSetting("algorithm.target_update_weight"),
    "target_entropy": EquivalentSetting(
        "algorithm.entropy_per_action", "Divide it by the number of action components."
    ),
    "torch_deterministic": EquivalentSetting("run.deterministic"),
    "total_timesteps": EquivalentSetting("run.total_env_steps"),
    "track": EquivalentSetting("run.wandb", "It is the name of the project."),
    "train_freq": EquivalentSetting(
        "algorithm.train_frequency", "It is env_steps per optimiser step: train_freq x n_envs / gradient_steps."
    ),
    "update_epochs": EquivalentSetting("algorithm.epochs"),
    "use_sde": EquivalentSetting(
        "network.state_dependent_std", "It isn't gSDE: the noise is drawn again in every step."
    ),
    "use_rms_prop": EquivalentSetting("algorithm.optimizer"),
    "vf_coef": EquivalentSetting(
        "algorithm.value_coefficient", "Halve a value of CleanRL, whose loss is half the squared error."
    ),
    "wandb_project_name": EquivalentSetting("run.wandb"),
}


def translation(name: str, settings: Collection[str]) -> str:
    """Returns advice on which of the available ``settings`` to use for ``name``, a key of ``COUNTERPARTS``."""
    counterpart = COUNTERPARTS[name]
    origin = f"{name} is a name of stable-baselines3 or CleanRL"
    if counterpart.setting not in settings or counterpart.only_with not in settings:
        return f"{origin}, and has no counterpart here."
    return f"{origin}: set {counterpart.setting}. {counterpart.difference}".rstrip()
