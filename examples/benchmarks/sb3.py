"""Compares the speed of one node with stable-baselines3's A2C or PPO, with the same settings. Needs the extra ``bench``.

    python -m examples.benchmarks.sb3 preset=gala environment.id=pong environment.num_envs=16 --pairs 5
    python -m examples.benchmarks.sb3 preset=ppo-cartpole

stable-baselines3 runs with the settings that are fastest for it here: environments in separate processes or in a loop, and one torch
thread or one per core.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from examples.benchmarks.pairs import orders, ratio
from examples.benchmarks.speeds import Program, append_row, measure, measure_nodes
from zpala.config.options_and_variables import parse_assignment
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.diagnostics.bench import ENDLESS, ROW_INTERVAL_S, endless, machine, machine_text
from zpala.errors import ConfigError
from zpala.rl.algorithms.a2c import PolicyGradientSettings
from zpala.rl.algorithms.ppo import PPOSettings
from zpala.rl.environments.names import AtariGame, resolve
from zpala.rl.environments.simulators import plain_environment
from zpala.rl.learning.hyperparameters import value_at

WARMUP_S = 2.0
VECTORS = ("subproc", "dummy")
Callback = Callable[[dict[str, Any], dict[str, Any]], bool]  # after every step of all environments; False ends the training


def check(config: Config) -> None:
    """Raises ConfigError for settings that stable-baselines3 does not have, or has otherwise."""
    n, e, atari = config.network, config.environment, isinstance(resolve(config.environment.id), AtariGame)
    wrong = {
        "algorithm.name must be a2c or ppo": config.algorithm.name not in ("a2c", "ppo"),
        "algorithm.optimizer must be adam or rmsprop": config.algorithm.optimizer == "rmsprop_tf",
        "network.lstm_size must be 0": n.lstm_size > 0,
        "network.name must be nature_cnn for images": atari and n.name not in ("auto", "nature_cnn"),
        "network.separate_critic must be false for images": atari and n.separate_critic is True,
        "network.separate_critic must be true for vectors": not atari and n.separate_critic is False,
        "network.normalize_observations and squash_actions must be false": n.normalize_observations or n.squash_actions,
        "environment.life_loss must be false": e.life_loss,
        "environment.max_episode_steps isn't supported for images": atari and e.max_episode_steps is not None,
    }
    if found := [text for text, is_wrong in wrong.items() if is_wrong]:
        raise ConfigError("stable-baselines3 can't do the same: " + "; ".join(found))


def train(config: Config, threads: int, vector: str, callback: Callback) -> None:
    """Trains stable-baselines3 until ``callback`` returns False. ``threads``: of torch; ``vector``: one of ``VECTORS``."""
    import torch
    from stable_baselines3 import A2C, PPO
    from stable_baselines3.common.vec_env import DummyVecEnv, SubprocVecEnv

    a, n = config.algorithm, config.network
    assert isinstance(a, PolicyGradientSettings)
    atari = isinstance(resolve(config.environment.id), AtariGame)
    kind: dict[str, Any] = {"vec_env_cls": DummyVecEnv}
    if vector == "subproc":  # forked before torch has threads
        kind = {"vec_env_cls": SubprocVecEnv, "vec_env_kwargs": {"start_method": "fork"}}
    environments = (_atari if atari else _plain)(config, kind)
    torch.set_num_threads(threads)
    optimizer = {"rmsprop": torch.optim.RMSprop, "adam": torch.optim.Adam}[a.optimizer]
    policy: dict[str, Any] = {"optimizer_class": optimizer, "optimizer_kwargs": {"eps": a.optimizer_epsilon}}
    if not atari:
        policy |= {"net_arch": list(n.hidden_sizes), "activation_fn": {"tanh": torch.nn.Tanh, "relu": torch.nn.ReLU}[n.activation]}
    own: dict[str, Any] = {}
    if isinstance(a, PPOSettings):
        own = {
            "n_epochs": a.epochs,
            "batch_size": a.minibatch_size,
            "clip_range": value_at(a.clip_range, 0.0),
            "clip_range_vf": a.clip_range_values,
            "target_kl": a.target_kl,
        }
    model = {"a2c": A2C, "ppo": PPO}[a.name](
        "CnnPolicy" if atari else "MlpPolicy",
        environments,
        learning_rate=value_at(a.lr, 0.0),
        n_steps=a.num_steps,
        gamma=a.gamma,
        ent_coef=value_at(a.entropy_coefficient, 0.0),
        vf_coef=a.value_coefficient,
        max_grad_norm=a.max_grad_norm,
        gae_lambda=a.gae_lambda,
        normalize_advantage=a.normalize_advantage,
        seed=config.run.seed,
        device=config.node.device,
        policy_kwargs=policy,
        **own,
    )
    try:
        model.learn(ENDLESS, callback=callback)
    finally:
        environments.close()


def _atari(config: Config, kind: dict[str, Any]) -> Any:
    import ale_py
    import gymnasium
    from stable_baselines3.common.env_util import make_atari_env
    from stable_baselines3.common.vec_env import VecFrameStack

    gymnasium.register_envs(ale_py)
    e, atari, game = config.environment, config.environment.atari_settings(), resolve(config.environment.id)
    assert isinstance(game, AtariGame)
    environments = make_atari_env(
        f"ALE/{''.join(part.capitalize() for part in game.rom.split('_'))}-v5",
        n_envs=e.num_envs,
        seed=config.run.seed,
        env_kwargs={
            "frameskip": 1,
            "repeat_action_probability": atari.sticky_action_probability,
            "full_action_space": atari.full_action_space,
            "max_num_frames_per_episode": atari.max_episode_frames,
        },
        wrapper_kwargs={
            "noop_max": atari.noop_max,
            "frame_skip": atari.frame_skip,
            "terminal_on_life_loss": False,
            "clip_reward": config.algorithm.clip_rewards,
        },
        **kind,
    )
    return VecFrameStack(environments, n_stack=4)


def _plain(config: Config, kind: dict[str, Any]) -> Any:
    from gymnasium.wrappers import TransformReward
    from stable_baselines3.common.env_util import make_vec_env

    e = config.environment

    def make() -> Any:
        env = plain_environment(e.id, e.args, e.max_episode_steps)
        if env is None:
            raise ConfigError(f"{e.id} is a vector environment; stable-baselines3 needs single ones")
        return TransformReward(env, lambda reward: min(1.0, max(-1.0, float(reward)))) if config.algorithm.clip_rewards else env

    return make_vec_env(make, n_envs=e.num_envs, seed=config.run.seed, **kind)


def write_rows(config: Config, metrics: Path) -> Callback:
    """Writes the speed to ``metrics`` as a node does, after whole updates."""
    began = last = 0.0
    steps = 0

    def callback(local_names: dict[str, Any], global_names: dict[str, Any]) -> bool:
        nonlocal began, last, steps
        steps += 1
        now = time.perf_counter()
        began = began or now
        if steps % config.algorithm.num_steps == 0 and now - last >= ROW_INTERVAL_S:
            last = now
            row = {"time_s": now - began, "env_steps": steps * config.environment.num_envs, "updates": steps // config.algorithm.num_steps}
            append_row(metrics, {"node": "sb3", **row, "system/cpu_share": 0.0, "system/rss_mb": 0.0})
        return True

    return callback


def sps(config: Config, threads: int, vector: str, seconds: float) -> float:
    """env_steps/s of stable-baselines3 in a process of its own. Raises RuntimeError."""
    with tempfile.TemporaryDirectory(prefix="zpala-bench-") as folder:
        run_file = Path(folder, "run.toml")
        run_file.write_text(endless(config).to_toml(), encoding="utf-8")
        code = "import sys; from examples.benchmarks.sb3 import learn; learn(*sys.argv[1:])"
        program = Program([sys.executable, "-c", code, str(run_file), str(threads), vector], Path(folder, "metrics.jsonl"))
        return measure([program], seconds=seconds, warmup_s=WARMUP_S)[0].sps


def learn(run_file: str, threads: str, vector: str) -> None:
    """The process of ``sps``."""
    config = load_config(Path(run_file), {}, {})
    train(config, int(threads), vector, write_rows(config, Path(run_file).with_name("metrics.jsonl")))


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("settings", nargs="*", metavar="SECTION.FIELD=VALUE", help="of the run file, for both (default: preset=gala)")
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10.0, help="length of one measurement")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_intermixed_args(arguments)
    if importlib.util.find_spec("stable_baselines3") is None:
        parser.error("stable-baselines3 isn't installed: pip install 'zpala[bench]'")
    config = load_config(None, {"preset": "gala", "environment.life_loss": False} | dict(map(parse_assignment, options.settings)), {})
    check(config)
    facts = machine()
    ways = [(threads, vector) for vector in VECTORS for threads in sorted({1, len(os.sched_getaffinity(0))})]
    tried = {way: sps(config, *way, options.seconds / 3) for way in ways}
    threads, vector = max(tried, key=lambda way: tried[way])
    zpala: list[float] = []
    sb3: list[float] = []
    for order in orders(options.pairs):
        for side in order:
            if side == "A":
                zpala.append(measure_nodes(config, 1, seconds=options.seconds, warmup_s=WARMUP_S)[0].sps)
            else:
                sb3.append(sps(config, threads, vector, options.seconds))
    if options.json:
        print(json.dumps({"zpala": zpala, "sb3": sb3, "sb3_threads": threads, "sb3_vector": vector, "machine": facts}))
        return
    print(f"{config.environment.id}, {config.environment.num_envs} environments, {config.algorithm.label}")
    print(f"zpala {statistics.median(zpala):>10,.0f} env_steps/s")
    print(f"sb3   {statistics.median(sb3):>10,.0f} env_steps/s ({threads} torch threads, {vector} environments)")
    print(f"zpala : sb3  {ratio(zpala, sb3)}")
    print(machine_text(facts))


if __name__ == "__main__":
    main()
