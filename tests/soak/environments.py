"""Tests environments of other packages.

Each must pass ``zpala env check``, a short training run with two nodes, and an evaluation.

    xvfb-run -a python tests/soak/environments.py [WORD...]

The script prints the table of examples/docs/reference/environments.md, or only the rows that contain one of the words.
It reports and skips missing packages. ``python -m`` fails here, because jssenv installs its own package ``tests``.
"""

import importlib.util
import os
import shlex
import sys
import tempfile
import warnings
from pathlib import Path

import zpala
from zpala.config.cli_options import parse_argument, parse_assignment
from zpala.config.precedence import load_config
from zpala.diagnostics.environment_check import examine

# Each row has the arguments of pip install, the module to import, the value of --env, and other required options.
ENVIRONMENTS = (
    ("gymnasium", "gymnasium", "Blackjack-v1", ""),
    (
        "gymnasium",
        "ale_py",
        "gymnasium:make",
        "--env-arg id=ALE/Pong-v5 --env-arg obs_type=ram --set network.normalize_observations=true",
    ),
    ('"gymnasium[mujoco]" "mujoco<3.4"', "mujoco", "HalfCheetah-v5", ""),
    ("box2d-py pygame-ce", "Box2D", "LunarLander-v3", ""),
    ("box2d-py pygame-ce", "Box2D", "CarRacing-v3", ""),
    ("flappy-bird-gymnasium", "flappy_bird_gymnasium", "flappy_bird_gymnasium:FlappyBird-v0", ""),
    ("gym-anytrading", "gym_anytrading", "gym_anytrading:stocks-v0", "--set network.normalize_observations=true"),
    (
        "gym-electric-motor",
        "gym_electric_motor",
        "gym_electric_motor:Finite-CC-PMSM-v0",
        "--set environment.max_episode_steps=1000",
    ),
    ("gym-invmgmt", "gym_invmgmt", "gym_invmgmt:GymInvMgmt/Serial-v0", "--set network.normalize_observations=true"),
    ("gym-pusht", "gym_pusht", "gym_pusht:gym_pusht/PushT-v0", "--set network.normalize_observations=true"),
    ("gym-sailing", "gym_sailing", "gym_sailing:SailboatDiscrete-v0", ""),
    ("gym-simplegrid", "gym_simplegrid", "gym_simplegrid:SimpleGrid-8x8-v0", ""),
    (
        'gym gym-sokoban "setuptools<81"',
        "gym_sokoban",
        "examples/old_gym.py:make",
        "--env-arg id=gym_sokoban:Sokoban-small-v0",
    ),
    ("--no-deps gymnasium-2048", "gymnasium_2048", "gymnasium_2048:gymnasium_2048/TwentyFortyEight-v0", ""),
    ('gymnasium-robotics "mujoco<3.4"', "gymnasium_robotics", "gymnasium_robotics:FetchReach-v4", ""),
    ("gymnasium-robotics", "gymnasium_robotics", "gymnasium_robotics:PointMaze_UMaze-v3", ""),
    (
        "--no-deps gymnasium-search-race pandas pygame-ce stable-baselines3",
        "gymnasium_search_race",
        "gymnasium_search_race:gymnasium_search_race/SearchRaceDiscrete-v3",
        "",
    ),
    ("gymnasium-snake-game", "gymnasium_snake_game", "gymnasium_snake_game:Snake-v1", ""),
    ("highway-env", "highway_env", "highway_env:highway-fast-v0", ""),
    ("highway-env", "highway_env", "highway_env:parking-v0", ""),
    ("jssenv", "JSSEnv", "examples/old_gym.py:make", "--env-arg id=JSSEnv:jss-v1"),
    ("--no-deps memory-gym", "memory_gym", "memory_gym:MortarMayhem-v0", ""),
    ("metaworld", "metaworld", "metaworld:Meta-World/MT1", "--env-arg env_name=reach-v3"),
    ("--no-deps minatar", "minatar", "MinAtar/Breakout-v1", ""),
    ("minigrid", "minigrid", "minigrid:MiniGrid-DoorKey-5x5-v0", "--wrapper minigrid.wrappers:ImgObsWrapper"),
    ("miniworld", "miniworld", "miniworld:MiniWorld-Hallway-v0", ""),
    (
        "mo-gymnasium",
        "mo_gymnasium",
        "mo_gymnasium:deep-sea-treasure-v0",
        "--wrapper mo_gymnasium.wrappers:LinearReward",
    ),
    (
        "--no-deps neurogym loguru natsort pydantic-settings python-dotenv scipy tomlkit",
        "neurogym",
        "neurogym:PerceptualDecisionMaking-v0",
        "--set environment.max_episode_steps=1000",
    ),
    ("--no-deps nle", "nle", "nle:NetHackScore-v0", """--wrapper "FilterObservation(['glyphs', 'blstats'])\""""),
    ("numberlink", "numberlink", "numberlink:NumberLinkRGB-v0", "--set network.normalize_observations=true"),
    ("or-gymnasium", "or_gymnasium", "or_gymnasium:Knapsack-v0", ""),
    ("panda-gym", "panda_gym", "panda_gym:PandaReach-v3", ""),
    ("pettingzoo pygame-ce", "pettingzoo", "examples/board_game.py:make", "--env-arg game=connect_four_v3"),
    ("pgtg", "pgtg", "pgtg:pgtg-v5", ""),
    ("pickomino-env", "pickomino_env", "pickomino_env:Pickomino-v0", ""),
    ("popgym", "popgym", "popgym:popgym-RepeatPreviousEasy-v0", "--set network.lstm_size=128"),
    ("pybullet-envs-gymnasium", "pybullet_envs_gymnasium", "pybullet_envs_gymnasium:HopperBulletEnv-v0", ""),
    ('"shimmy[dm-control]"', "shimmy", "shimmy:dm_control/cartpole-swingup-v0", ""),
    (
        "stable-retro",
        "retro",
        "retro:make",
        "--env-arg game=Airstriker-Genesis-v0 --env-arg render_mode=rgb_array --workers 2 --num-envs 2",
    ),
    ("tetris-gymnasium", "tetris_gymnasium", "tetris_gymnasium.envs:tetris_gymnasium/Tetris", ""),
    ("vizdoom", "vizdoom", "vizdoom.gymnasium_wrapper:VizdoomBasic-v1", ""),
)
SHORT = {
    "environment.num_envs": 2,
    "environment.max_episode_steps": 100,
    "algorithm.num_steps": 16,
    "run.total_env_steps": 500,
}


def learn(name: str, options: str) -> None:
    """Checks, trains and evaluates one environment. Raises an exception if any of these fails."""
    settings: dict[str, object] = {**SHORT, "environment.id": name}
    words = shlex.split(options)
    for option, value in zip(words[::2], words[1::2], strict=True):
        if option == "--wrapper":
            settings["environment.wrappers"] = [value]
        elif option in ("--workers", "--num-envs"):
            settings[f"environment.{option[2:].replace('-', '_')}"] = int(value)
        else:
            settings.update(
                [parse_assignment(value) if option == "--set" else parse_argument("environment.args", value)]
            )
    found = examine(load_config(None, settings).environment, steps=200)
    if not found.usable:
        raise ValueError("\n".join(found.errors))
    with tempfile.TemporaryDirectory() as folder:
        zpala.evaluate(zpala.train(nodes=2, run_dir=f"{folder}/run", settings=settings), episodes=2)


def main() -> None:
    root, rows, failed = Path.cwd(), ["| package | `--env` | also needed |", "|---|---|---|"], False
    warnings.simplefilter("ignore")
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)  # some environments write files
        for package, module, name, options in ENVIRONMENTS:
            if sys.argv[1:] and not any(word in f"{package} {name}" for word in sys.argv[1:]):
                continue
            if importlib.util.find_spec(module) is None:
                print(f"{name}: skipped: pip install {package}", file=sys.stderr)
                continue
            try:
                learn(str(root / name) if name.startswith("examples/") else name, options)
                rows.append(f"| `{package}` | `{name}` | {f'`{options}`' if options else ''} |")
            except Exception as error:
                failed = True
                print(f"{name}: {error}", file=sys.stderr)
        os.chdir(root)
    print("\n".join(rows))
    sys.exit(failed)


if __name__ == "__main__":
    main()
