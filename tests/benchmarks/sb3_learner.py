"""Trains stable-baselines3 or SBX, which has the same interface.

``sb3.py`` translates zpala's settings into the ``Recipe``.

``libraries.py`` runs this file as a process. It imports very little from zpala, so its memory and start time are the
library's own.
"""

import importlib
import json
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.benchmarks.stopwatch import Stopwatch


@dataclass(frozen=True, slots=True)
class Recipe:
    """The settings of a run, in the names of stable-baselines3. All values are JSON.

    Attributes:
        algorithm: The name of the class, such as ``PPO``.
        arguments: The arguments of its constructor.
        atari: Whether the environments are Atari games.
        environments: The arguments of ``make_atari_env`` or ``make_vec_env``.
        images: Whether the observations are images.
        net_arch, activation: The hidden layers, which follow the convolutions if there are any.
        optimizer, optimizer_epsilon: The optimiser's name in zpala, and its epsilon.
    """

    algorithm: str
    arguments: Mapping[str, Any]
    atari: bool
    environments: Mapping[str, Any]
    images: bool
    net_arch: Any
    activation: str
    optimizer: str
    optimizer_epsilon: float
    total_timesteps: int


def make_environments(recipe: Recipe) -> Any:
    """Returns the ``VecEnv`` of the recipe."""
    from stable_baselines3.common.env_util import make_atari_env, make_vec_env
    from stable_baselines3.common.vec_env import VecFrameStack

    if recipe.atari:
        return VecFrameStack(make_atari_env(**recipe.environments), n_stack=4)
    return make_vec_env(**recipe.environments)


def make_sb3(recipe: Recipe, environments: Any) -> Any:
    """Returns the model of stable-baselines3."""
    import torch

    policy_kwargs = {
        "net_arch": recipe.net_arch,
        "activation_fn": {"tanh": torch.nn.Tanh, "relu": torch.nn.ReLU}[recipe.activation],
        "optimizer_class": {"rmsprop": torch.optim.RMSprop, "adam": torch.optim.Adam}[recipe.optimizer],
        "optimizer_kwargs": {"eps": recipe.optimizer_epsilon},
    }
    return _make_model("stable_baselines3", recipe, environments, policy_kwargs=policy_kwargs, **recipe.arguments)


def make_sbx(recipe: Recipe, environments: Any) -> Any:
    """Returns the model of SBX."""
    import jax
    import optax

    policy_kwargs = {
        "net_arch": recipe.net_arch,
        "activation_fn": getattr(jax.nn, recipe.activation),
        "optimizer_class": getattr(optax, recipe.optimizer),
        "optimizer_kwargs": {"eps": recipe.optimizer_epsilon},
    }
    arguments = dict(recipe.arguments)
    if recipe.algorithm == "DQN":
        del arguments["max_grad_norm"]  # SBX's DQN doesn't clip gradients
        if recipe.images:
            policy_kwargs["net_arch"] = [512]  # here it sets the layer that ends the Nature CNN
    return _make_model("sbx", recipe, environments, policy_kwargs=policy_kwargs, **arguments)


def _make_model(package: str, recipe: Recipe, environments: Any, **arguments: Any) -> Any:
    algorithm = getattr(importlib.import_module(package), recipe.algorithm)
    return algorithm("CnnPolicy" if recipe.images else "MlpPolicy", environments, **arguments)


def count_sb3(model: Any) -> dict[str, int]:
    """Returns the number of trained parameters and that of optimiser steps, as the optimisers have counted them."""
    policy = model.policy
    optimizers = [policy.actor.optimizer, policy.critic.optimizer] if hasattr(policy, "critic") else [policy.optimizer]
    states = {parameter: state for optimizer in optimizers for parameter, state in optimizer.state.items()}
    return {
        "parameters": sum(parameter.numel() for parameter in states),
        "optimizer_steps": max(int(state["step"]) for state in states.values()),
    }


def count_sbx(model: Any) -> dict[str, int]:
    """Returns the counts of ``count_sb3`` for a model of SBX."""
    import jax

    states = [
        getattr(model.policy, name) for name in ("actor_state", "vf_state", "qf_state") if hasattr(model.policy, name)
    ]
    return {
        "parameters": sum(array.size for state in states for array in jax.tree.leaves(state.params)),
        "optimizer_steps": max(int(state.step) for state in states),
    }


def measure(library: str, recipe: Recipe, stopwatch: Stopwatch) -> dict[str, int]:
    """Trains ``library``, "sb3" or "sbx", with one thread until the stopwatch has finished.

    Returns the counts of ``count_sb3``.
    """
    import torch
    from stable_baselines3.common.callbacks import BaseCallback

    class Timed(BaseCallback):
        def _on_rollout_start(self) -> None:
            if self.model.num_timesteps > 0:  # so an update has just ended
                stopwatch.updated(self.model.num_timesteps)

        def _on_step(self) -> bool:
            return not stopwatch.finished

    torch.set_num_threads(1)
    make, count = {"sb3": (make_sb3, count_sb3), "sbx": (make_sbx, count_sbx)}[library]
    model = make(recipe, make_environments(recipe))
    model.learn(recipe.total_timesteps, callback=Timed())
    return count(model)


def main(library: str, recipe: str, stopwatch: str, counts: str) -> None:
    """Writes the result of ``measure`` to the file ``counts``. ``recipe`` and ``stopwatch`` are arguments as JSON."""
    counted = measure(library, Recipe(**json.loads(recipe)), Stopwatch(**json.loads(stopwatch)))
    Path(counts).write_text(json.dumps(counted), encoding="utf-8")


if __name__ == "__main__":
    main(*sys.argv[1:])
