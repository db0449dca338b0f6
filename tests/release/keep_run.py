"""Trains a small run with this version, and keeps it in tests/release/kept/ with the actions of its policy."""

from __future__ import annotations

import contextlib
import json
import shutil
import socket
import sys
import tempfile
from pathlib import Path

import numpy as np

import zpala

KEPT = Path(__file__).with_name("kept")
SETTINGS = {"network.hidden_sizes": [8], "network.normalize_observations": True, "algorithm.num_steps": 64}


def main() -> None:
    folder = KEPT / zpala.__version__
    with tempfile.TemporaryDirectory() as name, contextlib.chdir(name):
        run = zpala.train(
            env="Pendulum-v1", algorithm="ppo", num_envs=2, total_env_steps=1024, run_dir="run", settings=SETTINGS
        )
        shutil.copytree(run, folder / "run", ignore=shutil.ignore_patterns("tb", "log.txt"))
    neutral = {
        sys.executable: "python",
        name: "/project",
        str(Path.home()): "/home/user",
        socket.gethostname(): "machine",
    }
    for file in [*folder.rglob("run.json"), *folder.rglob("config.toml")]:  # Only these files name the machine.
        for old, new in neutral.items():
            file.write_text(file.read_text().replace(old, new))
    observations = np.random.default_rng(0).normal(size=(4, 3)).astype(np.float32)
    policy = zpala.load_policy(folder / "run")
    actions = [policy(observation).tolist() for observation in observations]
    (folder / "actions.json").write_text(json.dumps({"observations": observations.tolist(), "actions": actions}) + "\n")


if __name__ == "__main__":
    main()
