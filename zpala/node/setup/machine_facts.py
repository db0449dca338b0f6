"""Gathers the facts from which ``machine_plan.py`` plans: this machine's resources, and the costs of learning."""

import torch

from zpala.config.sections import Config
from zpala.node.setup.build import replay_bytes
from zpala.node.setup.machine_plan import Learning, Machine
from zpala.node.setup.sharing_strategy import choose_strategy
from zpala.rl.algorithms.ppo import PPOSettings
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.off_policy import ReplaySettings
from zpala.rl.spec import EnvironmentSpec
from zpala.system.cgroups import available_cores
from zpala.system.memory import free_bytes
from zpala.system.slurm_allocation import lacks_gpu

OPTIMIZER_STEP_S = 0.001  # the time of PyTorch's calls in one optimiser step of a small network
PARAMETER_S = 3e-10  # the time of one core for one parameter and one sample, forward and backward


def this_machine(config: Config) -> Machine:
    """Returns this machine's cores, its free memory, and the GPUs that ``node.device`` allows."""
    device = config.node.device
    gpus = 0 if device == "cpu" or (device == "auto" and lacks_gpu()) else torch.cuda.device_count()
    return Machine(available_cores(), min(gpus, 1) if ":" in device else gpus, free_bytes())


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
