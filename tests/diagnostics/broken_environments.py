"""Environments with one mistake each, and one without, for the tests of ``zpala env check``."""

import ctypes
import importlib
import os
import random
import signal
import sys
import time
import warnings
from pathlib import Path
from typing import Any, ClassVar

import gymnasium
import numpy as np
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, SyncVectorEnv

Observation = Any  # what is wrong is often the type


class Walk(gymnasium.Env[Observation, np.int64]):
    """A noisy walk from 0 that ends beyond 1 and -1, and is truncated after 40 steps. Nothing is wrong with it."""

    observation_space: spaces.Space[Any] = spaces.Box(-2.0, 2.0, (2,), np.float32)
    action_space: spaces.Space[Any] = spaces.Discrete(2)

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> Any:
        super().reset(seed=seed)
        self.place, self.steps = float(self.np_random.uniform(-0.1, 0.1)), 0
        return self.look(), {}

    def step(self, action: np.int64) -> Any:
        self.place += 0.2 * (int(action) - 0.5) + float(self.np_random.uniform(-0.1, 0.1))
        self.steps += 1
        return self.look(), float(self.place > 1), abs(self.place) > 1, self.steps >= 40, {}

    def look(self) -> Observation:
        return np.array([self.place, self.steps / 40], dtype=np.float32)


class Doubles(Walk):
    def look(self) -> Observation:
        return super().look().astype(np.float64)


class Lists(Walk):
    def look(self) -> Observation:
        return super().look().tolist()


class Objects(Walk):
    def look(self) -> Observation:
        return super().look().astype(object)


class Longer(Walk):
    def look(self) -> Observation:
        return np.append(super().look(), np.float32(0))


class Outside(Walk):
    observation_space = spaces.Box(-2.0, 0.5, (2,), np.float32)


class Rounds(Walk):
    """Ends its games beyond a bound by a rounding error."""

    observation_space = spaces.Box(-2.0, 1.0, (2,), np.float32)

    def look(self) -> Observation:
        seen = super().look()
        return np.where(seen > 1, np.nextafter(np.float32(1), np.float32(2)), seen)


class Doubled(gymnasium.RewardWrapper[Observation, np.int64]):
    """A wrapper as most people write theirs."""

    def __init__(self) -> None:
        super().__init__(gymnasium.make("CartPole-v1"))

    def reward(self, reward: Any) -> float:
        return 2.0 * float(reward)


class ForMainThread(Walk):
    """Catches a signal, as some simulators do."""

    def __init__(self) -> None:
        signal.signal(signal.SIGUSR2, signal.getsignal(signal.SIGUSR2))


class Blind(Walk):
    def look(self) -> Observation:
        return super().look() / np.float32(self.steps != 3)  # No episode can end that early.


class NanReward(Walk):
    def step(self, action: np.int64) -> Any:
        observation, reward, terminated, truncated, info = super().step(action)
        return observation, reward if self.steps != 9 else float("nan"), terminated, truncated, info


class ArrayReward(Walk):
    def step(self, action: np.int64) -> Any:
        observation, reward, terminated, truncated, info = super().step(action)
        return observation, np.array([reward]), terminated, truncated, info


class NumberForBool(Walk):
    def step(self, action: np.int64) -> Any:
        observation, reward, terminated, truncated, info = super().step(action)
        return observation, reward, int(terminated), truncated, info


class FourValues(Walk):
    def step(self, action: np.int64) -> Any:
        observation, reward, terminated, truncated, info = super().step(action)
        return observation, reward, terminated or truncated, info


class OldReset(Walk):
    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> Any:
        return super().reset(seed=seed)[0]


class Raises(Walk):
    def step(self, action: np.int64) -> Any:
        if self.steps == 7:
            raise ZeroDivisionError("a leg broke")
        return super().step(action)


class Quits(Walk):
    """Leaves Python, as games do when their window is closed."""

    def step(self, action: np.int64) -> Any:
        if self.steps == 7:
            raise SystemExit("the window was closed")
        return super().step(action)


class NoSpace(Walk):
    """Made for another library."""

    action_space: Any = slice(2)


class LongMask(Walk):
    """Has a mask for three actions, of which there are two."""

    observation_space = spaces.Dict(observation=Walk.observation_space, action_mask=spaces.MultiBinary(3))

    def look(self) -> Observation:
        return {"observation": super().look(), "action_mask": np.ones(3, np.int8)}


class MaskedSteering(Walk):
    action_space = spaces.Box(-1.0, 1.0, (), np.float32)

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> Any:
        return super().reset(seed=seed)[0], {"action_mask": np.ones(1, np.int8)}


class Hangs(Walk):
    def step(self, action: np.int64) -> Any:
        ctypes.PyDLL(None).sleep(1000)  # It holds the GIL, so no timeout in this process works.


class Ends(Walk):
    def step(self, action: np.int64) -> Any:
        os._exit(3)


def killed() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


class EndsInTheChecker(Walk):
    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> Any:
        if seed is not None and seed < 1000:
            os._exit(3)
        return super().reset(seed=seed)


class Warns(Walk):
    def __init__(self) -> None:
        warnings.warn("the licence ends soon", stacklevel=1)


class StartsSlowly(Walk):
    """Writes a line for each start and each step into the file ``ledger``."""

    def __init__(self, ledger: str) -> None:
        self.ledger = Path(ledger)
        self.record("start")

    def step(self, action: np.int64) -> Any:
        self.record("step")
        return super().step(action)

    def record(self, call: str) -> None:
        time.sleep(0.2)
        with self.ledger.open("a") as file:
            print(call, file=file)


class ReusesItsBuffer(Walk):
    def __init__(self) -> None:
        self.buffer = np.zeros(2, dtype=np.float32)

    def look(self) -> Observation:
        self.buffer[:] = super().look()
        return self.buffer


class SharesItsPlace(Walk):
    """Every instance walks the same walker. Alone that does not show."""

    shared: ClassVar[dict[str, float]] = {}

    @property
    def place(self) -> float:
        return self.shared["place"]

    @place.setter
    def place(self, value: float) -> None:
        self.shared["place"] = value


class SharesItsPlaceAndDice(SharesItsPlace):
    """A simulator with global variables that also draws global random numbers."""

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> Any:
        super().reset(seed=seed)
        self.place = random.uniform(-0.1, 0.1)
        return self.look(), {}


class OwnDice(Walk):
    """Draws from a generator that no seed reaches."""

    dice = random.Random()

    def step(self, action: np.int64) -> Any:
        self.place += self.dice.uniform(-0.01, 0.01)
        return super().step(action)


class GlobalDice(Walk):
    """Draws from the random numbers that all environments share."""

    def look(self) -> Observation:
        return super().look() + np.random.uniform(-0.01, 0.01, 2).astype(np.float32)


class OnlyOne(Walk):
    """An emulator with global variables. Closing it raises, too."""

    open = 0

    def __init__(self) -> None:
        if OnlyOne.open:
            raise RuntimeError("only one emulator per process")
        OnlyOne.open += 1

    def close(self) -> None:
        OnlyOne.open = 0
        raise RuntimeError("already closed")


class Endless(Walk):
    observation_space = spaces.Box(-np.inf, np.inf, (2,), np.float32)

    def step(self, action: np.int64) -> Any:
        return self.look(), 0.0, False, False, {}


class BothEnds(Walk):
    def step(self, action: np.int64) -> Any:
        self.steps += 1
        return self.look(), 0.0, self.steps >= 40, self.steps >= 40, {}


class Loud(Walk):
    observation_space = spaces.Box(-1e6, 1e6, (2,), np.float32)

    def look(self) -> Observation:
        return super().look() * np.float32(5000)


class Dashboard(Walk):
    """The walk seen by a camera and by instruments, and steered by a lever and a switch. Nothing is wrong with it."""

    observation_space = spaces.Dict(
        {
            "camera": spaces.Box(0, 255, (1, 8, 8), np.uint8),
            "dials": spaces.Dict(
                {"place": spaces.Box(-2.0, 2.0, (1,), np.float32), "side": spaces.Discrete(3, start=-1)}
            ),
        }
    )
    action_space = spaces.MultiDiscrete([3, 2], start=[-1, 0])

    def step(self, action: Any) -> Any:
        lever, switch = action
        return super().step(np.int64(lever + switch > 0))

    def look(self) -> Observation:
        camera = np.full((1, 8, 8), self.steps, dtype=np.uint8)
        side = np.int64(np.sign(round(self.place, 1)))
        return {"camera": camera, "dials": {"place": np.array([self.place], dtype=np.float32), "side": side}}


class Cinema(Walk):
    """Sees large images."""

    observation_space: spaces.Space[Any] = spaces.Box(0, 255, (200, 200, 3), np.uint8)

    def look(self) -> Observation:
        return np.full((200, 200, 3), self.steps, np.uint8)


class CinemaAndCaption(Cinema):
    observation_space = spaces.Dict({"film": Cinema.observation_space, "caption": spaces.Discrete(2)})

    def look(self) -> Observation:
        return {"film": super().look(), "caption": 1}


class Captioned(Walk):
    """Sees a text, too."""

    observation_space = spaces.Dict(walk=Walk.observation_space, caption=spaces.Text(4))

    def look(self) -> Observation:
        return {"walk": super().look(), "caption": "left" if self.place < 0 else "on"}


class BlindDashboard(Dashboard):
    def look(self) -> Observation:
        return {"dials": super().look()["dials"]}


class OtherDashboard(Dashboard):
    def look(self) -> Observation:
        seen = super().look()
        seen["dials"]["place"] = seen["dials"]["place"].astype(np.float64)
        return seen


class FarSide(Dashboard):
    def look(self) -> Observation:
        seen = super().look()
        seen["dials"]["side"] = np.int64(2)
        return seen


class SmallCamera(Dashboard):
    def look(self) -> Observation:
        return {**super().look(), "camera": np.zeros((1, 4, 4), dtype=np.uint8)}


class LoudDashboard(Dashboard):
    observation_space = spaces.Dict(
        {"camera": spaces.Box(0, 255, (8, 8, 3), np.uint8), "place": spaces.Box(-1e6, 1e6, (1,), np.float32)}
    )

    def look(self) -> Observation:
        return {
            "camera": np.full((8, 8, 3), self.steps, dtype=np.uint8),
            "place": np.array([5000 * self.place], dtype=np.float32),
        }


class Steered(Walk):
    """Takes the noise of a wheel and a pedal: what is beyond their bounds is no action."""

    action_space = spaces.Box(np.array([-1.0, 0.0]), np.array([1.0, 5.0]), dtype=np.float64)

    def step(self, action: Any) -> Any:
        if not self.action_space.contains(action):
            raise ValueError(f"{action!r} is no action")
        return super().step(np.int64(action[0] > action[1]))


class NoConstruction(Walk):
    def __init__(self) -> None:
        raise FileNotFoundError("track.png")


def for_older_gymnasium() -> Walk:
    return importlib.import_module("gymnasium.wrappers.compatibility").Walk()  # type: ignore[no-any-return]


def unlicensed() -> Walk:
    sys.exit("no licence")


def for_older_numpy() -> Walk:
    from numpy import bool8  # type: ignore[attr-defined]

    return bool8  # type: ignore[no-any-return]


def for_newer_cpp_library() -> Walk:
    raise ImportError("/lib/libstdc++.so.6: version `CXXABI_1.3.15' not found (required by dolfin/cpp.so)", name="cpp")


def for_older_setuptools() -> Walk:
    raise ModuleNotFoundError("No module named 'pkg_resources'", name="pkg_resources")


def not_installed() -> Walk:
    raise gymnasium.error.DependencyNotInstalled("pip install box")


class RewardsItsResets(SyncVectorEnv):
    """Says NEXT_STEP, and pays for the step that only begins the next game."""

    def step(self, actions: Any) -> Any:
        resetting = self._autoreset_envs.copy()
        observation, reward, terminated, truncated, info = super().step(actions)
        reward[resetting] = 1.0
        return observation, reward, terminated, truncated, info


class NanRewards(SyncVectorEnv):
    def step(self, actions: Any) -> Any:
        observation, reward, terminated, truncated, info = super().step(actions)
        return observation, reward * np.nan, terminated, truncated, info


def vector(num_envs: int) -> SyncVectorEnv:
    return SyncVectorEnv([Walk for _ in range(num_envs)])


def dashboards(num_envs: int, mode: str = "NextStep") -> SyncVectorEnv:
    return SyncVectorEnv([Dashboard for _ in range(num_envs)], autoreset_mode=AutoresetMode(mode))


def far_sides(num_envs: int) -> SyncVectorEnv:
    return SyncVectorEnv([FarSide for _ in range(num_envs)])


def rewards_its_resets(num_envs: int) -> SyncVectorEnv:
    return RewardsItsResets([Walk for _ in range(num_envs)])


def forgets_the_mode(num_envs: int) -> SyncVectorEnv:
    env = vector(num_envs)
    env.metadata = {}
    return env


def nan_rewards(num_envs: int) -> SyncVectorEnv:
    return NanRewards([Walk for _ in range(num_envs)])


def doubles_in_a_vector(num_envs: int) -> SyncVectorEnv:
    env = SyncVectorEnv([Walk for _ in range(num_envs)])
    env.single_observation_space = spaces.Box(-2.0, 2.0, (2,), np.float64)
    return env


def disabled(num_envs: int) -> SyncVectorEnv:
    return SyncVectorEnv([Walk for _ in range(num_envs)], autoreset_mode=AutoresetMode.DISABLED)
