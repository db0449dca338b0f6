"""Simulators whose observations identify each step, and algorithms that save their batches. Nodes import them."""

import json
import os
import time
import uuid
from contextlib import suppress
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import torch
from pettingzoo import ParallelEnv

import zpala
from zpala.experience.replay import LogReplayBuffer
from zpala.rl.learning.executor import Fixed
from zpala.rl.learning.returns import ReturnInputs

EPISODE_STEPS = 7
SHUFFLING_SEED = 3
STEP_S = 0.03
OBSERVATIONS = gymnasium.spaces.Box(0.0, np.inf, (3,), np.float32)


class Signed(gymnasium.Env[Any, Any]):
    """Shows the index of its instance, its steps so far, and 0 for its only agent. The reward is the action."""

    observation_space = OBSERVATIONS
    action_space = gymnasium.spaces.Discrete(3)

    def __init__(self, zpala_instance: zpala.Instance) -> None:
        self._index = zpala_instance.index
        self._steps = 0

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        return np.array([self._index, self._steps, 0], np.float32), {}

    def step(self, action: Any) -> Any:
        time.sleep(STEP_S)
        self._steps += 1
        return self.reset()[0], float(action), False, self._steps % EPISODE_STEPS == 0, {}


class OneIsSlow(Signed):
    """A ``Signed`` whose steps take three times as long, and those of the first instance 21 times."""

    def step(self, action: Any) -> Any:
        time.sleep((20 if self._index == 0 else 2) * STEP_S)
        return super().step(action)


class SignedPair(ParallelEnv):  # type: ignore[misc]
    """Two agents on one ``Signed``, who show their numbers."""

    def __init__(self, zpala_instance: zpala.Instance) -> None:
        self.possible_agents = [0, 1]
        self._env = Signed(zpala_instance)

    def observation_space(self, agent: int) -> Any:
        return OBSERVATIONS

    def action_space(self, agent: int) -> Any:
        return Signed.action_space

    def reset(self, seed: int | None = None, options: Any = None) -> Any:
        self.agents = list(self.possible_agents)
        return self._observations(), {}

    def step(self, actions: dict[int, Any]) -> Any:
        truncated = self._env.step(0)[3]
        self.agents = [] if truncated else self.agents
        rewards = {agent: float(action) for agent, action in actions.items()}
        return self._observations(), rewards, dict.fromkeys(actions, False), dict.fromkeys(actions, truncated), {}

    def _observations(self) -> dict[int, Any]:
        return {agent: self._env.reset()[0] + np.array([0, 0, agent], np.float32) for agent in self.possible_agents}


class Saving(zpala.PPO):
    """Shuffles alike on all nodes. It saves the batch of its first update, and the parameters before and after it."""

    class Settings(zpala.PPOSettings):
        folder: str = ""

    def update(self, rollout: zpala.Rollout, learning_rate: float, progress: float) -> zpala.Statistics:
        if self.optimizer.steps:
            return super().update(rollout, learning_rate, progress)
        saved: dict[str, Any] = {**rollout.copies(), "before": self.flat.parameters.numpy().copy()}
        self.generator.manual_seed(SHUFFLING_SEED)
        statistics = super().update(rollout, learning_rate, progress)
        after = torch.clone(self.flat.parameters).numpy()
        np.savez(f"{self.settings.folder}/{os.getpid()}.npz", **saved, after=after)  # type: ignore[attr-defined]
        return statistics


class Sampling(zpala.DQN):
    """Saves a sample that has every transition of its replay buffer, after each update."""

    class Settings(zpala.DQNSettings):
        folder: str = ""

    def _further_statistics(self) -> dict[str, float]:
        # With an ``update`` of its own, this class would not sample from the log.
        assert isinstance(self.replay, LogReplayBuffer)
        sample = self.replay.sample(30 * len(self.replay), torch.Generator().manual_seed(0))
        saved: dict[str, Any] = {**sample._asdict(), "stored": len(self.replay), "steps": self.optimizer.steps}
        saved["learned"] = self.env_steps
        np.savez(f"{self.settings.folder}/{os.getpid()}.npz", **saved)  # type: ignore[attr-defined]
        return super()._further_statistics()


class Witnessed(Signed):
    """A ``Signed`` that shows its first seed instead of its index, and appends each finished step to ``ledger``."""

    def __init__(self, ledger: str, step_s: float = STEP_S) -> None:
        self._ledger = ledger
        self._step_s = step_s
        self._index = self._steps = 0

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        if seed is not None:
            self._index = seed % 2**24  # A float32 holds no more.
            self._steps = 0
        return super().reset()

    def step(self, action: Any) -> Any:
        time.sleep(self._step_s)
        with open(self._ledger, "a") as file:
            file.write(f"{self._index} {self._steps} {time.monotonic()}\n")
        self._steps += 1
        return self.reset()[0], float(action), False, self._steps % EPISODE_STEPS == 0, {}


class WitnessedValve(Witnessed):
    """A ``Witnessed`` with a continuous action."""

    action_space: Any = gymnasium.spaces.Box(0.0, 1.0, (1,))

    def step(self, action: Any) -> Any:
        return super().step(action[0])


class SlowOnRequest(zpala.DQN):
    """Needs LEARNING_S further seconds for an optimiser step, and then appends the time to the file "slow_steps"."""

    def learn(self, batch: zpala.Transitions, learning_rate: float, progress: float) -> zpala.Statistics:
        if seconds := float(os.environ.get("LEARNING_S", "0")):
            time.sleep(seconds)
            with open("slow_steps", "a") as file:
                file.write(f"{time.monotonic()}\n")
        return super().learn(batch, learning_rate, progress)


class Recorded(gymnasium.Env[Any, Any]):
    """Has random observations and rewards, and appends each step to a file of its own in ``folder``.

    Episodes terminate at random. The simulator that finds the file "crash" deletes it, and crashes.
    """

    observation_space = gymnasium.spaces.Box(-np.inf, np.inf, (3,), np.float32)
    action_space = gymnasium.spaces.Discrete(3)

    def __init__(self, folder: str) -> None:
        self._folder = Path(folder)
        self._file = self._folder / f"{uuid.uuid4()}.jsonl"

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        self._observation = self.np_random.normal(size=3).astype(np.float32)
        return self._observation, {}

    def step(self, action: Any) -> Any:
        time.sleep(self.np_random.uniform(0.5, 1.5) * STEP_S)
        with suppress(FileNotFoundError):
            (self._folder / "crash").unlink()
            raise RuntimeError("the solver has diverged")
        step = {"observation": self._observation.tolist(), "reward": self.np_random.normal()}
        step |= {"next": self.reset()[0].tolist(), "terminated": self.np_random.random() < 0.03}
        with self._file.open("a") as file:
            print(json.dumps(step), file=file)
        return self._observation, step["reward"], step["terminated"], False, {}


class SavingAdvantages(zpala.PPO):
    """Saves the steps of every update with their advantages, and the parameters before it."""

    class Settings(zpala.PPOSettings):
        folder: str = ""

    def update(self, rollout: zpala.Rollout, learning_rate: float, progress: float) -> zpala.Statistics:
        parameters = self.flat.parameters.numpy().copy()
        statistics = super().update(rollout, learning_rate, progress)
        steps = {"observations": rollout.observations[:-1], "reused": rollout.reused, "advantages": self._advantages}
        saved: dict[str, Any] = {name: tensor[rollout.valid].numpy() for name, tensor in steps.items()}
        path = Path(f"{self.settings.folder}/{os.getpid()}-{time.time_ns()}.part")  # type: ignore[attr-defined]
        with path.open("wb") as file:
            np.savez(file, **saved, parameters=parameters, minibatches=statistics.named["minibatches"])
        path.rename(path.with_suffix(".npz"))  # A kill must leave no half of a file.
        return statistics

    def _gae_returns(self, batch: ReturnInputs, fixed: Fixed) -> tuple[torch.Tensor, torch.Tensor]:
        returns, explained = super()._gae_returns(batch, fixed)
        self._advantages = returns - fixed["values"]
        return returns, explained
