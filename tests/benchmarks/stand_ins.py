"""Measures how busy one node keeps 16 cores and a GPU, on any machine with two idle cores.

    python -m tests.benchmarks.stand_ins                   # the plan for that machine
    python -m tests.benchmarks.stand_ins --no-overlap      # the same games and groups, which stop for each update

The node is real, but its emulators and its device are stand-ins that only wait. So the result shows what the node's
Python and its order of work cost. The stand-ins never compete with the node for a core, as real emulators do.
"""

import argparse
import threading
import time
from functools import partial
from unittest.mock import patch

import numpy as np
import torch
from gymnasium.spaces import Box, Discrete
from gymnasium.vector import AutoresetMode, VectorEnv

from zpala.config.precedence import load_config
from zpala.diagnostics.bench import bench
from zpala.node.loop.overlapping_collector import OverlappingCollector
from zpala.node.setup.machine_plan import plan_node
from zpala.rl.learning.executor import Executor

CORES = 16
GAME_STEP_S = 0.0007  # on one core
ACT_S = 0.0003
UPDATE_SHARE = 1 / 3  # of the emulators' time for a rollout
FRAMES = Box(0, 255, (4, 84, 84), np.uint8)


def sleep_until(moment):
    time.sleep(max(0.0, moment - time.monotonic()))


class Cores:
    def __init__(self):
        self._free_at = [0.0] * CORES
        self._lock = threading.Lock()

    def work(self, games, threads):
        """Waits until ``threads`` of the cores have had the time to step the ``games``."""
        with self._lock:
            now = time.monotonic()
            used = min(threads, CORES)
            self._free_at.sort()
            self._free_at[:used] = ends = [max(now, at) + GAME_STEP_S * games / used for at in self._free_at[:used]]
        sleep_until(max(ends))


class WaitingGames(VectorEnv):
    metadata = {"autoreset_mode": AutoresetMode.SAME_STEP}  # noqa: RUF012
    single_observation_space = FRAMES
    single_action_space = Discrete(4)

    def __init__(self, cores, rom, num_envs, threads, settings):
        self.num_envs = num_envs
        self._work = partial(cores.work, num_envs, threads)
        self._frames = np.ones((num_envs, *FRAMES.shape), np.uint8)
        self._info = {"lives": np.ones(num_envs)}

    def reset(self, *, seed=None, options=None):
        return self._frames, self._info

    def step(self, actions):
        self._work()
        nowhere = np.zeros(self.num_envs, bool)
        return self._frames, np.ones(self.num_envs), nowhere, nowhere, self._info


class WaitingDevice(Executor):
    """Acts at once, also during an update. It is its own result of an update, for which ``tolist`` waits."""

    RECORDS = True

    def __init__(self):
        super().__init__(torch.device("cpu"))
        self._learned_at = 0.0

    def act(self, function, inputs, fixed):
        time.sleep(ACT_S)
        return torch.zeros(len(inputs.noise), dtype=torch.int64), torch.zeros(len(inputs.noise))

    def run(self, function, inputs, fixed, variant=None):
        self._learned_at = time.monotonic() + UPDATE_SHARE * inputs.valid.numel() * GAME_STEP_S / CORES
        return self

    def has_learned(self):
        return time.monotonic() >= self._learned_at

    def tolist(self):
        sleep_until(self._learned_at)
        return [0.0] * 7


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--no-overlap", action="store_true")
    overlaps = not parser.parse_args().no_overlap
    device = WaitingDevice()

    def plan_for_gpu(workload, cores, *arguments, has_gpu):
        config = load_config(None, {"environment.id": "ALE/Breakout-v5"})
        return plan_node(workload._replace(config=config), CORES, *arguments, has_gpu=True)

    stand_ins = {
        "zpala.environments.adapters.create.atari_vector": partial(WaitingGames, Cores()),
        "zpala.node.setup.node_setup.plan_node": plan_for_gpu,
        "zpala.node.setup.build.create_executor": lambda *arguments: device,
        "zpala.node.setup.build.OverlappingCollector": lambda *parts, is_fixed: OverlappingCollector(
            *parts, is_fixed=False
        ),
        "zpala.node.loop.overlapping_collector._completion": lambda _: device.has_learned,
        "zpala.rl.learning.algorithm._update_normalizer": lambda *arguments: None,
        "zpala.rl.learning.optimizers.Soap.catch_up": lambda soap: None,
        "torch.set_num_threads": lambda count: None,
    }
    torch.set_num_threads(1)
    for name, stand_in in stand_ins.items():
        patch(name, stand_in).start()
    print(f"The stand-in emulators alone make {CORES / GAME_STEP_S:,.0f} env_steps/s.")
    settings = {"node.device": "cpu", "node.threads": CORES, "node.overlap": overlaps}
    bench(load_config(None, {"environment.id": "ALE/Breakout-v5", **settings}))


if __name__ == "__main__":
    main()
