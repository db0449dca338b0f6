"""Trains tiny runs with the installed zpala, and packs them into format-N.tar.xz for ``test_older_formats.py``.

Before you raise ``FORMAT_VERSION``, install the last release, and run a copy of this file in an empty folder. The
folder's path stays in the runs, so choose one that says nothing about your machine. Then move the archive here.

The file uses only the public API, and the syntax of Python 3.11, so that every release since 0.5.0 can run it.
"""

import json
import shutil
import signal
import subprocess
import sys
import tarfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np

import zpala

# The smallest image for which small_cnn has all its layers, because SOAP's state for an Atari frame has 8 MB.
GAME = '''import gymnasium
import numpy as np

import prices


class Dot(gymnasium.Env):
    """Pays for naming the third of the image that has a dot."""

    observation_space = gymnasium.spaces.Box(0, 255, (1, 36, 36), np.uint8)
    action_space = gymnasium.spaces.Discrete(3)
    metadata = {"render_modes": ["rgb_array"], "render_fps": 10}

    def __init__(self, render_mode=None):
        self.render_mode = render_mode

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.steps = 0
        return self.draw(), {}

    def step(self, action):
        reward = prices.HIT * float(action == self.third)
        self.steps += 1
        return self.draw(), reward, self.steps == 8, False, {}

    def draw(self):
        self.third = self.np_random.integers(3)
        self.image = np.zeros((1, 36, 36), np.uint8)
        self.image[0, 16:20, 12 * self.third + 4 : 12 * self.third + 8] = 255
        return self.image

    def render(self):
        return self.image[0, :, :, None].repeat(3, axis=2)
'''
_SHORT = {"run.eval_episodes": 2, "node.compile": False}
# The arguments of ``zpala.train``. Each run is interrupted after its first evaluation.
RUNS: dict[str, dict[str, Any]] = {
    "pala": {
        "env": "game.py:Dot",
        "preset": "pala",
        "freeze": "trunk.convolution3",  # SOAP's state of a frozen layer compresses well, which saves 0.6 MB.
        "nodes": 1,
        "eval_every": 400,
        "settings": _SHORT,
    },
    "ppo": {
        "env": "CartPole-v1",
        "preset": "ppo-cartpole",
        "wrappers": ["NormalizeReward"],
        "nodes": 2,
        "total_env_steps": 10**6,
        "eval_every": 1000,
        "settings": {
            **_SHORT,
            "network.hidden_sizes": [16],
            "network.normalize_observations": True,
            "run.experience_mb": 0.05,
        },
    },
    "sac": {
        "env": "Pendulum-v1",
        "algorithm": "sac",
        "nodes": 1,
        "eval_every": 300,
        "settings": {**_SHORT, "network.hidden_sizes": [16, 16], "algorithm.learning_starts": 100},
    },
    "lambda": {
        "env": lambda: gymnasium.make("CartPole-v1", max_episode_steps=30),
        "lr": lambda progress: 1e-3 * (1 - progress),
        "nodes": 1,
        "total_env_steps": 10**7,
        "eval_every": 1000,
        "settings": {**_SHORT, "network.hidden_sizes": [16]},
    },
}

# Since format 7. The first command left the preset of its task before format 8.
TUNED: dict[str, Any] = {"env": "Pendulum-v1", "lr": 1e-3, "nodes": 1, "settings": {"network.hidden_sizes": [8]}}
STUDY: dict[str, Any] = {
    "envs": ["CartPole-v1"],
    "seeds": [1, 2],
    "variants": {"baseline": {}, "low": {"lr": 1e-4}},
    "nodes": 1,
    "parallel": 1,
    "total_env_steps": 40_000,
    "settings": {"node.compile": False, "network.hidden_sizes": [8], "run.log_interval_s": 0.25},
}


def observations(policy: zpala.Policy) -> Any:
    """Returns observations that are equal in all versions of NumPy."""
    numbers = np.random.RandomState(0).uniform(-1, 1, (40, *policy.spec.observation_shape))
    return np.where(numbers > 0.9, 255, 0).astype(np.uint8) if policy.spec.images else numbers.astype(np.float32)


def actions(policy: zpala.Policy) -> list[Any]:
    return [np.asarray(policy(observation)).tolist() for observation in observations(policy)]


def interrupt(name: str, pattern: str) -> None:
    """Trains ``name`` until its directory has a file that matches ``pattern`` and isn't empty."""
    with subprocess.Popen([sys.executable, __file__, name]) as process:
        while process.poll() is None and not any(file.stat().st_size for file in Path("runs", name).glob(pattern)):
            time.sleep(0.05)
        process.send_signal(signal.SIGTERM)


def train(name: str) -> dict[str, Any]:
    """Trains the run ``name`` until it has a best model, and returns what this version reads from it."""
    run = zpala.Run(Path("runs", name))
    interrupt(name, "nodes/*/checkpoints/best/checksums.json")
    results: dict[str, Any] = {
        "actions": actions(zpala.load_policy(run)),
        "best_actions": actions(zpala.load_policy(run, checkpoint="best")),
    }
    if name == "sac":
        results["rewards"] = run.steps()["reward"].tolist()
    return results


def remove_machine(run: Path) -> None:
    """Removes the machine's name and paths. They are only in logs and in run.json."""
    for node in run.glob("**/nodes/*"):
        shutil.rmtree(node / "tb", ignore_errors=True)
        for file in node.glob("*.txt"):
            file.unlink()
    for file in run.rglob("run.json"):
        facts = json.loads(file.read_text())
        facts |= {"command": ["python", "write.py", run.name], "host": "host", "platform": "Linux"}
        file.write_text(json.dumps(facts, indent=2) + "\n")


def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return None if member.issym() else member


def main() -> None:
    Path("game.py").write_text(GAME)
    Path("prices.py").write_text("HIT = 1.0\n")
    Path("results.json").write_text(json.dumps({name: train(name) for name in RUNS}))
    number = json.loads(Path("runs/sac/run.json").read_text())["format_version"]
    if number >= 7:
        interrupt("tuned", "nodes/n0/metrics.jsonl")
        interrupt("study", "low/*/seed-1/nodes/n0/metrics.jsonl")
    for run in Path("runs").iterdir():
        if not run.is_symlink():
            remove_machine(run)
    with tarfile.open(f"format-{number}.tar.xz", "w:xz", preset=9) as archive:
        for name in ("game.py", "prices.py", "results.json", "runs"):
            archive.add(name, filter=without_owner)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        with suppress(zpala.TrainingFailed):  # ``train`` stops the run.
            zpala.train(run_dir=Path("runs", sys.argv[1]), **{**RUNS, "tuned": TUNED, "study": STUDY}[sys.argv[1]])
    else:
        main()
