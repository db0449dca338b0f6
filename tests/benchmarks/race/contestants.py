"""The contestants of the race, and the virtual environments of the other libraries."""

import re
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks.results import ROOT

ENVIRONMENTS = Path.home() / ".cache/zpala-race"
INSTALL_LIMIT_S = 1800.0

# constraints.txt pins every package that has no version here, so all contestants share the emulator.
REQUIREMENTS = {
    "sb3": ("torch", "ale-py", "opencv-python-headless", "stable-baselines3"),
    "rllib": (
        *("torch", "ale-py", "opencv-python-headless", "ray[rllib]"),
        *("gymnasium==1.2.2", "lz4==4.4.5", "ormsgpack==1.13.1"),
    ),
    "sample_factory": (
        "torch==2.13.0",  # Sample Factory needs TorchScript, which PyTorch 2.16 lacks.
        "numpy==2.3.5",  # It also uses arrays of one element as scalars, which NumPy 2.6 refuses.
        *("ale-py", "opencv-python-headless", "colorlog", "psutil", "tensorboardx", "threadpoolctl", "wandb"),
        *("gymnasium==0.29.1", "faster-fifo==1.5.2", "huggingface-hub==0.36.2", "signal-slot-mp==1.0.5"),
    ),
}
# Sample Factory asks for NumPy 1, which has no build for this Python. So its dependencies are listed above.
WITHOUT_DEPENDENCIES = {"sample_factory": ("sample-factory==2.1.1",)}


class Contestant(NamedTuple):
    """A learner, which the program ``with_LIBRARY.py`` runs.

    ``layouts`` are the numbers of processes and threads among which the speed trial chooses. All of a contestant's
    layouts have the same number of games and the same batch. It gets the fraction ``time_share`` of the race's time.
    """

    title: str
    library: str
    layouts: Sequence[Mapping[str, int]]
    seeds: Sequence[int] = (1,)
    time_share: float = 1.0


def sb3_layouts(games: int) -> list[dict[str, int]]:
    """Returns the layouts of stable-baselines3, which has either no workers or one for each game."""
    return [{"workers": 0, "threads": 2}, {"workers": games, "threads": 2}, {"workers": games, "threads": 1}]


CONTESTANTS = {
    # zpala plans its own layout. Its trial only fills the caches of files and bytecode, as those of the others do.
    "zpala": Contestant("zpala", "zpala", [{}], seeds=(6001, 6002, 6003), time_share=0.2),
    "sb3-ppo": Contestant("stable-baselines3 PPO", "sb3", sb3_layouts(8)),
    "sb3-a2c": Contestant("stable-baselines3 A2C", "sb3", sb3_layouts(16)),
    "rllib": Contestant(
        "RLlib APPO",
        "rllib",
        # With 0 learners, the main process learns. The last layout is the published one.
        [
            {"workers": 1, "learners": 0, "threads": 1, "aggregators": 0},
            {"workers": 1, "learners": 0, "threads": 2, "aggregators": 0},
            {"workers": 1, "learners": 1, "threads": 1, "aggregators": 0},
            {"workers": 2, "learners": 1, "threads": 1, "aggregators": 2},
        ],
    ),
    "sample-factory": Contestant(
        "Sample Factory",
        "sample_factory",
        # With workers, Sample Factory always gives its learner one thread.
        [{"workers": 0, "threads": 2}, {"workers": 2, "threads": 1}, {"workers": 8, "threads": 1}],
    ),
}


def package_name(requirement: str) -> str:
    return re.split(r"[=>\[]", requirement)[0]


def install(library: str) -> Path:
    """Returns the Python that has ``library``, after building its virtual environment if necessary."""
    if library == "zpala":
        return Path(sys.executable)
    requirements = REQUIREMENTS[library]
    overridden = {package_name(requirement) for requirement in requirements if "==" in requirement}
    lines = (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()
    constraints = "\n".join(line for line in lines if package_name(line) not in overridden)
    folder = ENVIRONMENTS / library
    python = folder / "bin/python"
    stamp = folder / "installed.txt"
    wanted = "\n".join([*requirements, *WITHOUT_DEPENDENCIES.get(library, ()), constraints])
    if stamp.exists() and stamp.read_text(encoding="utf-8") == wanted:
        return python
    print(f"installing {library} into {folder}", flush=True)
    subprocess.run([sys.executable, "-m", "venv", "--clear", folder], check=True, timeout=INSTALL_LIMIT_S)
    (folder / "constraints.txt").write_text(constraints, encoding="utf-8")
    # The speed trial compiles the few modules that are imported.
    options = ["--quiet", "--no-compile", "--constraint", str(folder / "constraints.txt")]
    subprocess.run([python, "-m", "pip", "install", *options, *requirements], check=True, timeout=INSTALL_LIMIT_S)
    for requirement in WITHOUT_DEPENDENCIES.get(library, ()):
        command = ["-m", "pip", "install", *options, "--no-deps", requirement]
        subprocess.run([python, *command], check=True, timeout=INSTALL_LIMIT_S)
    # Sample Factory's signal-slot-mp installs a package named tests, which would hide this one.
    for package in folder.glob("lib/*/site-packages/tests"):
        shutil.rmtree(package)
    stamp.write_text(wanted, encoding="utf-8")
    return python
