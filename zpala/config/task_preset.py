"""Lets the kind of task choose the preset, if the user has left that choice open.

Only the preflight check finds the spaces, so the preset is added to settings that were loaded without it. The choice
depends on nothing that is measured, so all nodes make the same one. An Atari id needs no check; see ``load_config``.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING

from zpala.config.precedence import IMAGE_PRESET, with_preset
from zpala.config.sections import Config
from zpala.config.settings_source import BATCHED_PRESET

if TYPE_CHECKING:
    from zpala.rl.spec import EnvironmentSpec

CONTINUOUS_PRESET = "sac-simulator"
# SAC needs bounded actions, and a replay buffer of a million observations.
CONTINUOUS_PRESET_WITHOUT_REPLAY = "ppo-mujoco"
REPLAYED_BYTES_MAX = 2_000
# A vector environment with fewer environments may well be a slow simulator, whose env_steps are expensive.
BATCHED_ENVS_MIN = 64
_PURPOSES = {IMAGE_PRESET: "images", BATCHED_PRESET: "a batched simulator"}


def preset_for(config: Config, spec: EnvironmentSpec) -> str | None:
    """Returns the preset that suits the task of ``spec``, or None if the plain defaults do."""
    from zpala.environments.adapters.create import takes_instance, takes_num_envs
    from zpala.rl.action_spaces import Box
    from zpala.rl.algorithm_lookup import ALGORITHMS

    if spec.images:
        return IMAGE_PRESET
    if config.algorithm.name not in ALGORITHMS:
        return None
    if spec.is_batched:
        # An id also has a single form, and a simulator with an ``Instance`` may need a licence for each environment.
        env_id = config.environment.id
        leaves_size = not config.has_given_num_envs and takes_num_envs(env_id) and not takes_instance(env_id)
        if leaves_size or config.environment.num_envs >= BATCHED_ENVS_MIN:
            return BATCHED_PRESET
    if not isinstance(spec.actions, Box):
        return None
    observation_bytes = math.prod(spec.observation_shape) * spec.observation_dtype.itemsize
    suits_sac = spec.actions.is_bounded and observation_bytes <= REPLAYED_BYTES_MAX
    return CONTINUOUS_PRESET if suits_sac else CONTINUOUS_PRESET_WITHOUT_REPLAY


def with_task_preset(config: Config, preset: str | None) -> Config:
    """Returns ``config`` with the ``preset`` that ``preset_for`` has chosen, if the user has left that choice open."""
    given = config.given
    if not given.is_preset_open:
        return config
    if given.leaves_preset or given.accepted(preset):
        return with_preset(config, preset)
    return config.with_given(replace(given, is_preset_open=False))


def describe_preset(config: Config, task_preset: str | None) -> str:
    """Returns the end of a plan's line, which names the preset if it is the one that the task chooses."""
    if config.preset is None or config.preset != task_preset:
        return ""
    return f"; preset {config.preset} for {_PURPOSES.get(config.preset, 'continuous actions')}"
