"""Lets the kind of task choose the preset, if the user has left that choice open.

Only the preflight check finds the spaces, so the preset is added to settings that were loaded without it. The choice
depends on nothing that is measured, so all nodes make the same one. An Atari id needs no check; see ``load_config``.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from zpala.config.precedence import IMAGE_PRESET, with_preset
from zpala.config.sections import Config

if TYPE_CHECKING:
    from zpala.rl.spec import EnvironmentSpec

CONTINUOUS_PRESET = "sac-simulator"
# SAC needs bounded actions, and a replay buffer of a million observations.
CONTINUOUS_PRESET_WITHOUT_REPLAY = "ppo-mujoco"
REPLAYED_BYTES_MAX = 2_000


def preset_for(config: Config, spec: EnvironmentSpec) -> str | None:
    """Returns the preset that suits the spaces in ``spec``, or None if the plain defaults do."""
    from zpala.rl.action_spaces import Box
    from zpala.rl.algorithm_lookup import ALGORITHMS

    if spec.images:
        return IMAGE_PRESET
    if not isinstance(spec.actions, Box) or config.algorithm.name not in ALGORITHMS:
        return None
    observation_bytes = math.prod(spec.observation_shape) * spec.observation_dtype.itemsize
    suits_sac = spec.actions.is_bounded and observation_bytes <= REPLAYED_BYTES_MAX
    return CONTINUOUS_PRESET if suits_sac else CONTINUOUS_PRESET_WITHOUT_REPLAY


def with_task_preset(config: Config, preset: str | None) -> Config:
    """Returns ``config`` with the ``preset`` that ``preset_for`` has chosen, if the user has left that choice open."""
    return with_preset(config, preset) if config.given.is_preset_open else config


def describe_preset(config: Config, task_preset: str | None) -> str:
    """Returns the end of a plan's line, which names the preset if it is the one that the task chooses."""
    if config.preset is None or config.preset != task_preset:
        return ""
    return f"; preset {config.preset} for {'images' if config.preset == IMAGE_PRESET else 'continuous actions'}"
