"""Thin subclasses of the algorithms, which write down the steps of ``traced_task.py`` from which they learn."""

import os
from pathlib import Path

import torch

import zpala
from tests.end_to_end.traced_task import append, checksum


class Tracing(zpala.Algorithm):
    """Keeps two counts of optimiser steps, and appends them with each batch to a file in the current directory."""

    class Settings(zpala.AlgorithmSettings):
        observation_bytes: int = 0  # A stored observation may continue with the controller's action.

    def __init__(self, context: zpala.Context) -> None:
        super().__init__(context)
        self.run_count = 0
        self.keep("run_count")
        self.node_count = 0
        self.keep("node_count", per_node=True)
        self.optimizer.hooks.append(self._count)

    def _count(self) -> None:
        self.run_count += 1
        self.node_count += 1

    def _names(self, observations: torch.Tensor) -> list[str]:
        return [checksum(row.tobytes()[: self.settings.observation_bytes]) for row in observations.numpy()]

    def _trace(self, observations: torch.Tensor, successors: torch.Tensor, rewards: torch.Tensor) -> None:
        append(
            Path(f"{os.getpid()}.batches"),
            names=self._names(observations),
            successors=self._names(successors),
            rewards=rewards.tolist(),
            run_count=self.run_count,
            node_count=self.node_count,
            optimizer_steps=self.optimizer.steps,
        )

    def _trace_rollout(self, rollout: zpala.Rollout) -> None:
        successors = rollout.observations[1:].clone()
        successors[rollout.truncated] = rollout.final_observations[rollout.truncated]
        self._trace(rollout.observations[:-1][rollout.valid], successors[rollout.valid], rollout.rewards[rollout.valid])


class TracingA2C(Tracing, zpala.A2C):
    class Settings(zpala.A2CSettings, Tracing.Settings):
        num_steps: int = 8

    def update(self, rollout: zpala.Rollout, learning_rate: float, progress: float) -> zpala.Statistics:
        self._trace_rollout(rollout)
        return super().update(rollout, learning_rate, progress)


class TracingPPO(Tracing, zpala.PPO):
    class Settings(zpala.PPOSettings, Tracing.Settings):
        num_steps: int = 16
        epochs: int = 2
        gae_lambda: float = 0.5

    def update(self, rollout: zpala.Rollout, learning_rate: float, progress: float) -> zpala.Statistics:
        self._trace_rollout(rollout)
        return super().update(rollout, learning_rate, progress)


class TracingSAC(Tracing, zpala.SAC):
    """Also writes down the whole replay buffer, before the first optimiser step of its process."""

    class Settings(zpala.SACSettings, Tracing.Settings):
        capacity: int = 20_000
        batch_size: int = 16
        learning_starts: int = 16
        train_frequency: float = 16.0
        min_train_frequency: float = 16.0

    def learn(self, batch: zpala.Transitions, learning_rate: float, progress: float) -> zpala.Statistics:
        file = Path(f"{os.getpid()}.replay")
        if self.replay is not None and not file.exists():
            samples = (self.replay.sample(len(self.replay), self.batch_generator) for _ in range(30))
            names = {name for sample in samples for name in self._names(sample.observations)}
            append(file, names=list(names), size=len(self.replay))
        self._trace(batch.observations, batch.next_observations, batch.rewards)
        return super().learn(batch, learning_rate, progress)
