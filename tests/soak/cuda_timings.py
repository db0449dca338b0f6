"""The timings of ``tests.soak.cuda``. On the CPU they use small sizes, and only show that the code runs."""

import os
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from ale_py.vector_env import AtariVectorEnv
from gymnasium.vector import AutoresetMode

from tests.benchmarks.nodes import LocalNodes, time_spent
from tests.rl.tape import TapeRecorder
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.node.setup.build import create_algorithm
from zpala.rl.action_spaces import Discrete
from zpala.rl.learning.cuda_graphs import GraphExecutor
from zpala.rl.rollout import Rollout
from zpala.rl.spec import EnvironmentSpec

PONG = EnvironmentSpec("Pong", (4, 84, 84), np.dtype("uint8"), Discrete(6), 4, True, "Pong")
STEPS = 5
ALONE_GOAL = 0.95  # share of the rate of the environments alone
SLOWDOWN_GOAL = 0.02
DELTA_EVERY = 10  # updates


def _config(device: torch.device, num_envs: int, *, graphs: bool = False) -> Config:
    cuda = device.type == "cuda"
    settings: dict[str, object] = {
        "preset": "pala",
        "environment.id": "PongNoFrameskip-v4",
        "environment.num_envs": num_envs,
        "algorithm.num_steps": STEPS,
        "node.device": device.type,
        "node.compile": graphs and cuda,
    }
    return load_config(None, settings)


class Played:
    """A learner that trains on random data instead of environments, so that only the device's work is timed."""

    def __init__(self, device: torch.device, num_envs: int, *, graphs: bool) -> None:
        self.device = device
        self.algorithm = create_algorithm(_config(device, num_envs, graphs=graphs), PONG, 0, device)
        if graphs and device.type == "cpu":
            self.algorithm.executor = GraphExecutor(TapeRecorder())
            self.algorithm._reuse_activations = False  # as on a GPU, because a graph would not fill the cache
        cuda = device.type == "cuda"
        self.rollout = Rollout(PONG, STEPS, num_envs, pinned=cuda, extra=self.algorithm.per_step(), device=device)
        self.rollout.observations.random_(0, 256)
        self.rollout.rewards.normal_()
        self.rollout.terminated.copy_(torch.rand(self.rollout.terminated.shape) < 0.01)
        self.rollout.truncated.fill_(False)
        self.rollout.valid.fill_(True)
        half = num_envs // 2
        self._groups = ((0, half), (half, num_envs))

    def turn(self) -> tuple[float, float]:
        """Runs one rollout and one update. Returns the seconds spent acting and learning."""
        rollout = self.rollout
        began = time.perf_counter()
        self.algorithm.begin(rollout, 0.0)
        for t in range(STEPS):
            for start, stop in self._groups:
                rollout.set_actions(t, start, stop, self.algorithm.act(rollout, t, start, stop))
        acted = time.perf_counter()
        if not self.algorithm.update(rollout, 1e-5, 0.0).finite:
            raise RuntimeError("noise has made the parameters infinite")
        self.wait()
        return acted - began, time.perf_counter() - acted

    def wait(self) -> None:
        if self.device.type == "cuda":
            torch.cuda.synchronize(self.device)


def compute(device: torch.device) -> dict[str, Any]:
    """Returns the median times of acting and of an update. Eager and replayed turns alternate."""
    cuda = device.type == "cuda"
    repeats = 40 if cuda else 1
    result: dict[str, Any] = {}
    for num_envs in (256, 512, 1024) if cuda else (2,):
        eager, replayed = (Played(device, num_envs, graphs=graphs) for graphs in (False, True))
        for _ in range(6):
            eager.turn(), replayed.turn()
        turns = [(eager.turn(), replayed.turn()) for _ in range(repeats)]
        named = {"eager": [one for one, _ in turns], "graphs": [other for _, other in turns]}
        result[f"{num_envs} environments"] = {
            name: {
                "act_ms": round(1000 * statistics.median(act for act, _ in times) / STEPS, 3),
                "update_ms": round(1000 * statistics.median(update for _, update in times), 3),
            }
            for name, times in named.items()
        }
        del eager, replayed
        if cuda:
            torch.cuda.empty_cache()
    faster = [each["graphs"]["update_ms"] < each["eager"]["update_ms"] for each in result.values()]
    return {**result, "goals": {"an update by graphs is faster": all(faster)}}


def overlap(device: torch.device) -> dict[str, Any]:
    """Times blocks of updates without (A) and with (B) gossip's work on the device, in the order A-B-B-A."""
    cuda = device.type == "cuda"
    played = Played(device, 512 if cuda else 2, graphs=cuda)
    parameters = played.algorithm.flat.parameters
    snapshot, delta = (torch.zeros(parameters.numel(), pin_memory=cuda) for _ in range(2))

    def gossip(number: int) -> None:
        if number % DELTA_EVERY == 0:
            parameters.add_(delta.to(device, non_blocking=True))
        snapshot.copy_(parameters)

    def block(sync: Callable[[int], None]) -> float:
        played.wait()
        began = time.perf_counter()
        for number in range(60 if cuda else 2):
            sync(number)
            played.turn()
        return time.perf_counter() - began

    def alone(number: int) -> None:
        return None

    block(gossip)
    ratios = []
    for _ in range(4 if cuda else 1):
        first, second, third, fourth = block(alone), block(gossip), block(gossip), block(alone)
        ratios.append((second + third) / (first + fourth) - 1.0)
    slowdown = statistics.median(ratios)
    goals = {f"slow-down below {SLOWDOWN_GOAL:.0%}": slowdown < SLOWDOWN_GOAL}
    return {"slow_down": round(slowdown, 4), "of_blocks": [round(ratio, 4) for ratio in ratios], "goals": goals}


def pong(device: torch.device) -> dict[str, Any]:
    """Compares a node's speed with that of its environments alone, which is measured before and after the node runs.

    Both of these measurements use the same environments, because ALE needs 0.1 s to create each one.
    """
    cuda = device.type == "cuda"
    seconds, warmup_s = (10.0, 6.0) if cuda else (2.0, 1.0)
    result: dict[str, Any] = {}
    goals: dict[str, bool] = {}
    for num_envs in (256, 512) if cuda else (8,):
        with _alone(num_envs) as stepping_rate:
            before = stepping_rate(seconds / 2)
            speed, spent = _node_speed(_config(device, num_envs, graphs=True), warmup_s, seconds)
            after = stepping_rate(seconds / 2)
        ratio = speed / ((before + after) / 2.0)
        name = f"{num_envs} environments"
        result[name] = {
            "sps": round(speed),
            "stepping_alone": [round(before), round(after)],
            "ratio": round(ratio, 4),
            "spent": spent,
        }
        goals[f"{name}: {ALONE_GOAL:g} of the environments' rate"] = ratio >= ALONE_GOAL
    return {**result, "goals": goals}


def _node_speed(config: Config, warmup_s: float, seconds: float) -> tuple[float, dict[str, float]]:
    """Returns a node's env_steps/s over ``seconds`` after a warm-up, and how it has spent all its time."""
    with LocalNodes() as nodes:
        (nodes.folder / "run.toml").write_text(config.to_toml(), encoding="utf-8")
        nodes.start(0, "run.toml", "--total-env-steps", 10**12, "--set", "run.log_interval_s=0.5")
        while (first := nodes.next_rows()[-1])["time_s"] < warmup_s:
            pass
        while (last := nodes.next_rows()[-1])["time_s"] < first["time_s"] + seconds:
            pass
        speed = (last["env_steps"] - first["env_steps"]) / (last["time_s"] - first["time_s"])
        return speed, time_spent(nodes.rows(0))


@contextmanager
def _alone(num_envs: int) -> Iterator[Callable[[float], float]]:
    """Yields a function that steps the environments randomly on all cores for N seconds, and returns env_steps/s."""
    cores = len(os.sched_getaffinity(0))
    environments = AtariVectorEnv(
        "pong", num_envs, num_threads=cores, autoreset_mode=AutoresetMode.SAME_STEP, reward_clipping=False
    )
    actions = np.random.default_rng(1).integers(0, 6, (64, num_envs))

    def rate(seconds: float) -> float:
        for row in actions[:8]:
            environments.step(row)
        began, steps = time.perf_counter(), 0
        while time.perf_counter() - began < seconds:
            environments.step(actions[steps % len(actions)])
            steps += 1
        return steps * num_envs / (time.perf_counter() - began)

    try:
        environments.reset(seed=1)
        yield rate
    finally:
        environments.close()
