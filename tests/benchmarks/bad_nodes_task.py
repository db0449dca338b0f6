"""The code that runs inside the nodes of ``bad_nodes``: a small task, its learning rate, and the disturbances."""

import sys
import time
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import gymnasium
import numpy as np
from numpy.typing import NDArray

import zpala
from zpala.gossip.events import Action, SendReply, SendRequest
from zpala.gossip.messages import ExchangeDone
from zpala.gossip.protocol import Protocol
from zpala.rl.learning.optimizers import Optimizer

READINGS = 4
EPISODE_STEPS = 20
INJECTED = "the fault has begun"
# These are fractions of the run's budget.
WARM_UP = 0.1
FAULT_AT = 0.4
PARTITION = (0.25, 0.55)  # It must last until the nodes have noticed it.
RARE_REWARDS_AT = 0.6  # The first node finds them from the start.
CURRICULUM_AT = 0.7


@dataclass
class Disturbances:
    """The current disturbances of this process. Callbacks set them, and the environments and ``rate`` read them."""

    rate_factor: float = 1.0
    reward_factor: float = 1.0
    huge_observations_left: int = 0
    rare_reward_chance: float = 0.0
    rare_rewards: int = 0
    slowness: float = 1.0


_now = Disturbances()


def rate(progress: float) -> float:
    """Returns a learning rate that warms up from nearly 0, and then falls to 0."""
    return _now.rate_factor * 0.008 * min(0.001 + progress / WARM_UP, 1.0 - progress)


class Largest(gymnasium.Env[Any, Any]):
    """Pays 1 for naming the largest of four readings, so a policy that ignores them gets 5 per episode.

    A continuous action names a reading by its largest element. A step takes ``step_s`` seconds.
    """

    def __init__(self, step_s: float = 0.0, is_continuous: bool = False) -> None:
        self.observation_space = gymnasium.spaces.Box(-np.inf, np.inf, (READINGS,), np.float32)
        self.action_space = gymnasium.spaces.Discrete(READINGS)
        if is_continuous:
            self.action_space = gymnasium.spaces.Box(-1.0, 1.0, (READINGS,), np.float32)
        self.scale = 1.0  # A curriculum sets this factor of observations and rewards.
        self._step_s = step_s
        self._is_continuous = is_continuous
        self._steps = 0
        self._largest = 0

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        self._steps = 0
        return self._read(), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        time.sleep(self._step_s * _now.slowness)
        choice = action.argmax() if self._is_continuous else action
        reward = 1.0 if choice == self._largest else 0.0
        if self.np_random.random() < _now.rare_reward_chance:
            _now.rare_rewards += 1
            reward = 1000.0
        self._steps += 1
        return self._read(), reward * self.scale * _now.reward_factor, self._steps == EPISODE_STEPS, False, {}

    def _read(self) -> NDArray[np.float32]:
        readings = self.np_random.normal(0.0, 0.3, READINGS)
        readings[self.np_random.integers(READINGS)] += 1.0
        self._largest = int(readings.argmax())
        if _now.huge_observations_left > 0:
            _now.huge_observations_left -= 1
            readings *= 1e6
        return (self.scale * readings).astype(np.float32)


class Fault(zpala.Callback):
    """Begins the ``fault`` once the run has used ``FAULT_AT`` of its budget. Healthy nodes have the fault "none"."""

    def __init__(self, fault: str, slowness: float = 1.0) -> None:
        self._fault = fault
        self._slowness = slowness

    def on_run_start(self) -> None:
        _now.slowness = self._slowness

    def on_update(self) -> None:
        if self._fault == "none" or self.progress < FAULT_AT:
            return
        if self._fault == "rate":
            _now.rate_factor = 100.0
        elif self._fault == "observations":
            _now.huge_observations_left = 20
        elif self._fault == "sensor":
            _now.huge_observations_left = sys.maxsize
        elif self._fault == "rewards":
            _now.reward_factor = 1e6
        else:
            _enlarge_next_step()
        self._fault = "none"
        print(INJECTED, file=sys.stderr, flush=True)


def _enlarge_next_step() -> None:
    """Multiplies the next optimiser step by 1,000. The learning rate that the node reports doesn't show that."""
    usual_step = Optimizer.step

    def large_step(optimizer: Optimizer, parameters: Any, gradients: Any, lr: float, **options: bool) -> None:
        replacement.stop()
        usual_step(optimizer, parameters, gradients, 1000.0 * lr, **options)

    replacement = patch.object(Optimizer, "step", large_step)
    replacement.start()


class Events(zpala.Callback):
    """Causes the events of a healthy run: a slow node, rare large rewards, a partition and a curriculum.

    In the partition, the nodes of each half lose the requests and heartbeats that they send to the other half.
    """

    def __init__(self, rank: int, nodes: int) -> None:
        self._rank = rank
        half = nodes // 2
        self._other_half = range(half, nodes) if rank < half else range(half)
        self._is_cut_off = False

    def on_run_start(self) -> None:
        _now.slowness = 4.0 if self._rank == 1 else 1.0
        all_actions = vars(Protocol)["_advance"]

        def remaining_actions(protocol: Protocol, now: float) -> list[Action]:
            return [action for action in all_actions(protocol, now) if not self._is_lost(action, protocol)]

        patch.object(Protocol, "_advance", remaining_actions).start()

    def _is_lost(self, action: Action, protocol: Protocol) -> bool:
        if not self._is_cut_off:
            return False
        # Only this reply needs no request. Other replies let the partition end as soon as one half has passed it.
        if isinstance(action, SendReply) and isinstance(action.message, ExchangeDone):
            member = vars(protocol)["_node"].members.by_link(action.link)
            return member is not None and member.rank in self._other_half
        return isinstance(action, SendRequest) and action.rank in self._other_half

    def on_update(self) -> None:
        self._is_cut_off = PARTITION[0] <= self.progress < PARTITION[1]
        if self._rank == 0 or self.progress >= RARE_REWARDS_AT:
            _now.rare_reward_chance = 0.004
        if self.progress >= CURRICULUM_AT and not self.env_args:
            self.set_env_args(scale=200.0)
        self.log("rare_rewards", _now.rare_rewards)
