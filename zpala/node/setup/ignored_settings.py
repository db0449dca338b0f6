"""Warns of settings that the user has changed but that have no effect, and advises on the algorithm.

A value counts as the user's if it is neither the default nor that of the preset. This also holds in
a run's config.toml, which has all settings. Combinations that can't work are errors; see
``refuse_unusable_network`` and ``rl/compatibility.py``.
"""

import logging
from collections.abc import Iterator
from operator import attrgetter

from zpala.config.sections import Config, fields
from zpala.config.settings_source import SettingsSource
from zpala.config.task_preset import CONTINUOUS_PRESET, preset_for
from zpala.config.toml_files import preset_source
from zpala.environments.adapters.create import takes_num_envs
from zpala.environments.stepping.preflight import is_shipped
from zpala.errors import ConfigError
from zpala.gossip.hosts import HostList
from zpala.rl.algorithm_lookup import find_algorithm
from zpala.rl.algorithms.nstep_q import NStepQSettings
from zpala.rl.learning.off_policy import ReplaySettings
from zpala.rl.models.networks import ActorCritic, Network
from zpala.rl.models.sac_critics import TwinMLP
from zpala.rl.models.settings import NETWORK_NAMES
from zpala.rl.models.trunks import IMAGE_TRUNKS, MLP
from zpala.rl.observation_layout import IMAGE_MIN, is_image
from zpala.rl.spec import EnvironmentSpec

_log = logging.getLogger(__name__)


def warn_of_ignored_settings(config: Config, network: Network, hosts: HostList) -> None:
    """Logs a warning for each setting that the user has changed but that this run ignores.

    Pass ``config`` as the user gave it, before the node has resolved values such as "auto".
    """
    for name, reason in _without_effect(config, network, hosts):
        value = attrgetter(name)(config)
        if value not in _default_values(config, name):
            _log.warning("%s has no effect %s", name, reason)


def refuse_unusable_network(config: Config, spec: EnvironmentSpec, network: Network) -> None:
    """Raises ConfigError if the user's own settings ask for layers that these observations can't have.

    A preset is written for other observations, so its values are ignored instead.
    """
    name = config.network.name
    if name in IMAGE_TRUNKS and not spec.images and name not in _default_values(config, "network.name"):
        reasons = "; ".join(describe_flattened_images(config, spec)) or f"{spec.id} has none. Use mlp for vectors"
        raise ConfigError(f"network: {name} needs images, but {reasons}.")
    is_ignored = config.network.normalize_observations and network.inputs.normalizer is None
    if is_ignored and True not in _default_values(config, "network.normalize_observations"):
        supported = "vectors or one image, not for a Dict or Tuple of only images"
        if name not in NETWORK_NAMES:
            supported = "one vector or image if the network is your own, not for a table, a Dict or --action-memory"
        raise ConfigError(f"network: normalize_observations works only for {supported}. Set it to false.")


def describe_flattened_images(config: Config, spec: EnvironmentSpec) -> list[str]:
    """Returns a line with the reason for each array that looks like an image, but gets no convolutions."""
    if config.network.name not in NETWORK_NAMES:
        return []
    shapes = {f"the observation {part.name!r}": part.shape for part in spec.parts}
    lines = []
    for label, shape in (shapes or {"the observation": spec.bare().observation_shape}).items():
        if is_image(shape):
            if config.network.name != MLP.name:
                continue
            reason = "network.name is mlp. For convolutions, add --network auto"
        elif len(shape) > 2:
            reason = f"an image needs at least {IMAGE_MIN} x {IMAGE_MIN} pixels"
        elif len(shape) == 2 and min(shape) >= IMAGE_MIN and spec.depth_images:
            reason = "its numbers don't all have the same finite bounds. If it is an image, "
            if spec.parts or spec.bare_part or spec.parallel or takes_num_envs(config.environment.id):
                reason += f"give it the shape {[1, *shape]}"
            else:
                reason += f'add --wrapper "ReshapeObservation({(1, *shape)})"'
        else:
            continue
        lines.append(f"{label} {list(shape)} gets no convolutions, because {reason}")
    return lines


def better_option(config: Config, spec: EnvironmentSpec) -> str:
    """Returns the CLI option with which this task would need fewer env_steps than with the defaults, or ""."""
    is_plain_network = config.network.name in NETWORK_NAMES and not config.network.lstm_size
    preset = preset_for(config, spec)
    if spec.images:
        return f"--preset {preset}"
    if is_shipped(config.environment):
        return f"--preset {preset}" if preset and is_plain_network else ""
    return f"--preset {preset}" if preset == CONTINUOUS_PRESET and is_plain_network else "--algorithm ppo"


def advice_on_algorithm(config: Config, option: str) -> list[str]:
    """Returns a line that recommends the sample-efficient CLI ``option``, unless the user has chosen an algorithm."""
    if "name" in config.algorithm.model_fields_set or not option:
        return []
    return [f"the default, a2c, needs many env_steps. If they are expensive, add {option}"]


def _without_effect(config: Config, network: Network, hosts: HostList) -> Iterator[tuple[str, str]]:
    """Yields every setting that this run ignores, with the words that follow "has no effect"."""
    run = config.run
    environment = config.environment
    algorithm = config.algorithm
    if environment.controller is None:
        yield "environment.compare_only", "without environment.controller"
        if run.eval_every is None:
            yield "run.eval_episodes", "without run.eval_every"
    if network.inputs.controller is None or network.inputs.controller.gaussian is None:
        yield "environment.max_correction", "unless the agent corrects a controller with continuous actions"
    if run.init_from is None:
        yield "run.init_parts", "without run.init_from"
        yield "run.init_state", "without run.init_from"

    if environment.workers == 0:
        yield "environment.cores", "on threads with environment.workers = 0"

    if not any(isinstance(module, MLP | TwinMLP) for module in network.modules()):
        for name in ("network.hidden_sizes", "network.activation"):
            yield name, f"with the network {network.trunk.name}: it is for the mlp"
    if not isinstance(network, ActorCritic) or network.log_std is None:
        for name in ("network.log_std_init", "network.state_dependent_std"):
            yield name, f"with {algorithm.name} and these actions: it is for a2c and ppo with a Box"

    if algorithm.optimizer != "rmsprop_tf":
        yield ("algorithm.initial_square_average", f"with the optimiser {algorithm.optimizer}: it is for rmsprop_tf")
    if isinstance(algorithm, ReplaySettings) and run.deterministic:
        yield ("algorithm.min_train_frequency", "with run.deterministic: the node makes no additional optimiser steps")
    if isinstance(algorithm, NStepQSettings) and algorithm.final_epsilons:
        if not isinstance(algorithm.epsilon, tuple):
            yield (
                "algorithm.final_epsilons",
                "while algorithm.epsilon is a number or a function, which all environments use",
            )
        elif algorithm.epsilon[1] not in algorithm.final_epsilons:
            yield ("algorithm.epsilon", "on the final epsilon, unless you set algorithm.final_epsilons to []")

    if not config.gossip.enabled:
        for name in ("gossip.max_staleness", "gossip.max_share"):
            yield name, "while gossip.enabled is false"
    if hosts.keyed:
        yield "node.insecure", "because the hosts file has keys"


def _default_values(config: Config, name: str) -> list[object]:
    """Returns the values that the setting ``name`` has in the defaults and in the preset."""
    algorithm = find_algorithm(config.algorithm.name)
    sources = [algorithm.DEFAULTS]
    if config.preset is not None:
        sources.append(preset_source(config.preset, SettingsSource("", {}, {})).values)
    values = [dict(fields(algorithm.Settings))[name].default, *(source[name] for source in sources if name in source)]
    return [tuple(value) if isinstance(value, list) else value for value in values]
