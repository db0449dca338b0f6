"""Gathers the facts from which ``machine_plan.py`` plans: this machine's resources, and the costs of learning."""

import math
from itertools import pairwise

from zpala.config.sections import Config
from zpala.node.setup.build import replay_bytes
from zpala.node.setup.machine_plan import Learning, Machine
from zpala.node.setup.sharing_strategy import choose_strategy
from zpala.rl.algorithms.ppo import PPOSettings
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.off_policy import ReplaySettings
from zpala.rl.models.settings import NETWORK_NAMES
from zpala.rl.spec import EnvironmentSpec
from zpala.system.cgroups import available_cores
from zpala.system.memory import free_bytes

GPU_WEIGHTS_MIN = 250_000  # With fewer weights, the calls of a GPU take about as long as a core's arithmetic.
OPTIMIZER_STEP_S = 0.001  # the time of PyTorch's calls in one optimiser step of a small network
PARAMETER_S = 3e-10  # the time of one core for one parameter and one sample, forward and backward


def this_machine(config: Config, gpus: int) -> Machine:
    """Returns this machine's cores, its free memory, and as many of its ``gpus`` as ``node.device`` allows."""
    return Machine(available_cores(), min(gpus, 1) if ":" in config.node.device else gpus, free_bytes())


def device_for(config: Config, spec: EnvironmentSpec) -> str:
    """Returns ``node.device``, with "cpu" instead of "auto" for a small network without images."""
    network = config.network
    sizes = [math.prod(spec.bare().observation_shape), *network.hidden_sizes]
    weights = sum(inputs * outputs for inputs, outputs in pairwise(sizes)) + 8 * network.lstm_size**2
    is_small = not spec.images and network.name in NETWORK_NAMES and weights < GPU_WEIGHTS_MIN
    return "cpu" if config.node.device == "auto" and is_small else config.node.device


def learning_of(config: Config, spec: EnvironmentSpec, algorithm: Algorithm, machine: Machine) -> Learning:
    """Returns the run's strategy and the costs of its updates.

    The time follows from the numbers of optimiser steps and parameters. Timing an update would need a rollout or a
    filled replay buffer, and its noise would change the plan.
    """
    settings = config.algorithm
    if isinstance(settings, ReplaySettings):
        batch = settings.batch_size
        steps = 1 / settings.train_frequency
    elif isinstance(settings, PPOSettings):
        batch = settings.minibatch_size
        steps = settings.epochs / batch
    else:
        batch = settings.num_steps * spec.num_slots(config.environment.num_envs)
        steps = 1 / batch
    arithmetic_s = 0.0 if machine.gpus else batch * len(algorithm.flat.parameters) * PARAMETER_S
    strategy = choose_strategy(config, spec, algorithm).strategy
    return Learning(strategy, steps * (OPTIMIZER_STEP_S + arithmetic_s), replay_bytes(config, spec))
