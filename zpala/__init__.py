"""Reinforcement learning on several machines: every node learns, and nodes average their models.

``zpala.train`` trains an agent and returns a ``Run``, which you pass to ``evaluate``, ``plot``,
``video`` or ``load_policy``. ``zpala.Gossip`` averages the model of your own training loop.
Subclass ``zpala.Callback`` or ``zpala.Algorithm`` to run your own code during training.
``zpala.Error`` is the base class of the errors that zpala raises.

Import every public name from ``zpala`` itself, because its modules may move.
"""

from __future__ import annotations

import importlib
import sys
import typing

from zpala.version import __version__

if sys.platform != "linux":
    raise ImportError(f"zpala needs Linux, but this system is {sys.platform}. Use a Linux machine, container or WSL.")

if typing.TYPE_CHECKING:
    from zpala.api import Run, TrainingFailed, TrainOptions, evaluate, load_policy, plot, plot_episode, train, video
    from zpala.averaging.training_loop import Gossip, rank
    from zpala.callback import Callback
    from zpala.environments.adapters.instance_identity import Instance
    from zpala.environments.adapters.loop_env import LoopEnv
    from zpala.errors import (
        ConfigError,
        EnvironmentFailed,
        Error,
        NetworkError,
        RunDirectoryError,
        SecurityError,
        UnsupportedEnvironment,
    )
    from zpala.results.controller_comparison import Comparison
    from zpala.results.evaluate import Evaluation, Score
    from zpala.results.policy import Policy
    from zpala.results.report import Report
    from zpala.rl.algorithms.a2c import A2C, A2CSettings
    from zpala.rl.algorithms.dqn import DQN, DQNSettings
    from zpala.rl.algorithms.nstep_q import NStepQ, NStepQSettings
    from zpala.rl.algorithms.ppo import PPO, PPOSettings
    from zpala.rl.algorithms.sac import SAC, SACSettings
    from zpala.rl.learning.algorithm import Algorithm, Capabilities, Context, Statistics
    from zpala.rl.learning.extra_loss import LossBatch
    from zpala.rl.learning.hyperparameters import AlgorithmSettings, Schedule
    from zpala.rl.learning.off_policy import OffPolicy, ReplaySettings
    from zpala.rl.learning.optimizers import Optimizer, clip_gradient_norm
    from zpala.rl.learning.replay_buffer import Transitions
    from zpala.rl.learning.target_network import TargetNetwork
    from zpala.rl.models.flat_parameters import FlatParameters
    from zpala.rl.models.networks import ActionValues, ActorCritic, Network, TwinCritics
    from zpala.rl.rollout import PerStep, Rollout


__all__ = [
    "A2C",
    "DQN",
    "PPO",
    "SAC",
    "A2CSettings",
    "ActionValues",
    "ActorCritic",
    "Algorithm",
    "AlgorithmSettings",
    "Callback",
    "Capabilities",
    "Comparison",
    "ConfigError",
    "Context",
    "DQNSettings",
    "EnvironmentFailed",
    "Error",
    "Evaluation",
    "FlatParameters",
    "Gossip",
    "Instance",
    "LoopEnv",
    "LossBatch",
    "NStepQ",
    "NStepQSettings",
    "Network",
    "NetworkError",
    "OffPolicy",
    "Optimizer",
    "PPOSettings",
    "PerStep",
    "Policy",
    "ReplaySettings",
    "Report",
    "Rollout",
    "Run",
    "RunDirectoryError",
    "SACSettings",
    "Schedule",
    "Score",
    "SecurityError",
    "Statistics",
    "TargetNetwork",
    "TrainOptions",
    "TrainingFailed",
    "Transitions",
    "TwinCritics",
    "UnsupportedEnvironment",
    "__version__",
    "clip_gradient_norm",
    "evaluate",
    "load_policy",
    "plot",
    "plot_episode",
    "rank",
    "train",
    "video",
]

_NAMES_BY_MODULE = {
    "zpala.api": [
        "Run",
        "TrainOptions",
        "TrainingFailed",
        "evaluate",
        "load_policy",
        "plot",
        "plot_episode",
        "train",
        "video",
    ],
    "zpala.averaging.training_loop": ["Gossip", "rank"],
    "zpala.callback": ["Callback"],
    "zpala.errors": [
        "ConfigError",
        "EnvironmentFailed",
        "Error",
        "NetworkError",
        "RunDirectoryError",
        "SecurityError",
        "UnsupportedEnvironment",
    ],
    "zpala.results.controller_comparison": ["Comparison"],
    "zpala.results.evaluate": ["Evaluation", "Score"],
    "zpala.results.policy": ["Policy"],
    "zpala.results.report": ["Report"],
    "zpala.rl.algorithms.a2c": ["A2C", "A2CSettings"],
    "zpala.rl.algorithms.dqn": ["DQN", "DQNSettings"],
    "zpala.rl.algorithms.nstep_q": ["NStepQ", "NStepQSettings"],
    "zpala.rl.algorithms.ppo": ["PPO", "PPOSettings"],
    "zpala.rl.algorithms.sac": ["SAC", "SACSettings"],
    "zpala.environments.adapters.instance_identity": ["Instance"],
    "zpala.environments.adapters.loop_env": ["LoopEnv"],
    "zpala.rl.learning.algorithm": ["Algorithm", "Context", "Capabilities", "Statistics"],
    "zpala.rl.learning.extra_loss": ["LossBatch"],
    "zpala.rl.learning.hyperparameters": ["AlgorithmSettings", "Schedule"],
    "zpala.rl.learning.off_policy": ["OffPolicy", "ReplaySettings"],
    "zpala.rl.learning.optimizers": ["Optimizer", "clip_gradient_norm"],
    "zpala.rl.learning.replay_buffer": ["Transitions"],
    "zpala.rl.learning.target_network": ["TargetNetwork"],
    "zpala.rl.models.flat_parameters": ["FlatParameters"],
    "zpala.rl.models.networks": ["ActionValues", "ActorCritic", "Network", "TwinCritics"],
    "zpala.rl.rollout": ["PerStep", "Rollout"],
}
_MODULE_BY_NAME = {name: module for module, names in _NAMES_BY_MODULE.items() for name in names}


def __getattr__(name: str) -> typing.Any:
    """Imports a name when it is first used, so that ``zpala --help`` doesn't wait for PyTorch."""
    if name not in _MODULE_BY_NAME:
        raise AttributeError(f"module 'zpala' has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULE_BY_NAME[name]), name)


def __dir__() -> list[str]:
    """Lists the public names, including those that are not imported yet."""
    return __all__
