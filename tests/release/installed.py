"""Uses every dependency and every data file of an installed zpala once. ``wheel.py`` runs this in an empty folder."""

import importlib.metadata
import json
import re
import socket
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import gymnasium
import numpy as np
import onnxruntime
import torch

import zpala

ZPALA = Path(sys.executable).with_name("zpala")
LIMIT_S = 600


def command(*arguments: str, status: int = 0) -> str:
    """Runs ``zpala``, and returns what it has printed."""
    result = subprocess.run([ZPALA, *arguments], capture_output=True, text=True, timeout=LIMIT_S, check=False)
    output = result.stdout + result.stderr
    assert result.returncode == status, output
    assert "Traceback" not in output, output
    return output


def check_package() -> None:
    package = Path(zpala.__file__).parent
    assert package.is_relative_to(sys.prefix), package
    assert (package / "py.typed").exists()
    assert all(getattr(zpala, name) is not None for name in zpala.__all__)
    assert importlib.metadata.version("zpala") in command("--version")
    assert "--peers" in command("launch", "--help")
    assert "--num-envs" in command("launch", "--num-env", "4", status=2)
    assert "--peers" in command("node", status=2)
    readme = importlib.metadata.metadata("zpala").json["description"]
    assert not re.findall(r"\]\((?!https://)[^)]*\)|<img", str(readme)), "a package index can't follow these links"


def check_commands() -> None:
    """Two nodes learn CartPole, and the other commands use their run."""
    training = ["--preset", "cartpole", "-n", "2", "--set", "gossip.topology=ring", "--target-return", "100"]
    output = command("launch", *training, "--run-dir", "run")
    assert "target return 100 reached" in output
    assert "UserWarning" not in output, output
    assert list(Path("run/nodes/n0/tb").iterdir())
    command("plot", "run", "--out", "curves.png")
    assert Path("curves.png").read_bytes().startswith(b"\x89PNG")
    command("video", "run", "--out", "agent.gif")
    assert Path("agent.gif").read_bytes().startswith(b"GIF")

    command("export", "run", "--out", "policy.onnx")
    session = onnxruntime.InferenceSession("policy.onnx")
    observations = np.random.default_rng(0).normal(size=(20, 4)).astype(np.float32)
    actions = session.run(None, {session.get_inputs()[0].name: observations})[0]
    policy = zpala.load_policy("run")
    assert actions.tolist() == [policy(observation) for observation in observations]


def check_dashboard() -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with subprocess.Popen([ZPALA, "dashboard", "run", "--port", str(port)], stdout=subprocess.DEVNULL) as server:
        try:
            files = re.findall(r'(?:src|href)="([\w./-]+\.(?:js|css))"', fetch(port, ""))
            assert files
            assert all(fetch(port, file) for file in files)
        finally:
            server.terminate()


def fetch(port: int, path: str) -> str:
    deadline = time.monotonic() + LIMIT_S
    while True:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}", timeout=LIMIT_S) as response:
                return str(response.read().decode())
        except urllib.error.URLError as error:
            if not isinstance(error.reason, ConnectionRefusedError) or time.monotonic() > deadline:
                raise
            time.sleep(0.2)


def check_python() -> None:
    """PPO's nodes exchange their steps of a function's environment in workers, and SAC and Atari make updates."""
    runs = [
        zpala.train(
            env=lambda: gymnasium.make("Pendulum-v1"), algorithm="ppo", nodes=2, workers=2, total_env_steps=8192
        ),
        zpala.train(preset="sac-pendulum", total_env_steps=400, settings={"algorithm.learning_starts": 200}),
        zpala.train(preset="a2c-atari", env="ALE/Pong-v5", total_env_steps=400),
    ]
    for run in runs:
        assert max(run.metrics()["updates"]) > 0, run
    assert np.isfinite(runs[0].evaluate(episodes=2).scores[0].mean)


if __name__ == "__main__":
    for check in (check_package, check_commands, check_dashboard, check_python):
        check()
    versions = {"python": sys.version.split()[0], "torch": torch.__version__, "numpy": np.__version__}
    print(f"The wheel of zpala {zpala.__version__} works with {json.dumps(versions)}.")
