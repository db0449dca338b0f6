"""Which source wins, and which values another algorithm keeps."""

from pathlib import Path

import pytest

from tests.config.helpers import write
from zpala.config.precedence import load_config
from zpala.rl.algorithms.dqn import DQNSettings
from zpala.rl.algorithms.ppo import PPOSettings
from zpala.rl.algorithms.sac import SACSettings


def test_each_source_wins_over_the_ones_after_it(tmp_path: Path) -> None:
    run_file = write(tmp_path, 'preset = "ppo-cartpole"\n[algorithm]\nnum_steps = 20\n[environment]\nnum_envs = 3\n')
    assert load_config(None, {"algorithm.name": "ppo"}).algorithm.num_steps == PPOSettings().num_steps != 32
    from_preset = load_config(None, {"preset": "ppo-cartpole"})
    assert from_preset.algorithm.num_steps == 32
    from_file = load_config(run_file, {})
    assert (from_file.algorithm.num_steps, from_file.environment.num_envs, from_file.algorithm.gamma) == (20, 3, 0.98)
    from_option = load_config(run_file, {"algorithm.num_steps": 40})
    assert (from_option.algorithm.num_steps, from_option.environment.num_envs) == (40, 3)
    assert load_config(run_file, {"preset": "paac"}).algorithm.lr == (0.0224, 0.0)


def test_an_algorithm_has_its_own_defaults_in_every_section() -> None:
    config = load_config(None, {"algorithm.name": "sac"})
    assert config.algorithm == SACSettings()
    assert (config.environment.num_envs, config.network.hidden_sizes, config.network.activation) == (
        1,
        (256, 256),
        "relu",
    )


def test_another_algorithm_starts_from_its_own_defaults(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Preset and run file are tuned for A2C. The command line's values stay, and so do those of the task."""
    run_file = write(
        tmp_path, 'preset = "cartpole"\n[run]\nseed = 7\n[algorithm]\ngamma = 0.9\n[environment]\nworkers = 2\n'
    )
    config = load_config(run_file, {"algorithm.name": "dqn", "algorithm.batch_size": 64})
    assert config.algorithm == DQNSettings(batch_size=64)
    assert (config.network.hidden_sizes, config.environment.num_envs) == ((64, 64), 16)
    assert (config.run.seed, config.environment.workers, config.network.name) == (7, 2, "mlp")
    (message,) = caplog.messages
    assert message.startswith(
        f"dqn starts from its own defaults. Not used: the values for a2c in {run_file} and preset cartpole ("
    )
    assert "algorithm.gamma" in message
    caplog.clear()
    again = load_config(write(tmp_path, config.to_toml()), {})  # as the nodes of ``launch`` read it
    assert again == config
    assert not caplog.messages


def test_a_subclass_keeps_the_values_for_its_parent(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "mine.py").write_text("from zpala.rl.algorithms.ppo import PPO\n\n\nclass Mine(PPO): ...\n")
    config = load_config(None, {"preset": "ppo-cartpole", "algorithm.name": f"{tmp_path}/mine.py:Mine"})
    assert (config.algorithm.num_steps, config.algorithm.gamma) == (32, 0.98)
    assert not caplog.messages


def test_a_run_file_without_an_algorithm_is_for_all(tmp_path: Path) -> None:
    assert load_config(write(tmp_path, "[algorithm]\ngamma = 0.9\n"), {"algorithm.name": "ppo"}).algorithm.gamma == 0.9


def test_a_number_replaces_the_whole_schedule_of_a_default_a_preset_or_a_run_file(tmp_path: Path) -> None:
    assert load_config(None, {"algorithm.name": "dqn", "algorithm.epsilon": 0.5}).algorithm == DQNSettings(epsilon=0.5)
    assert load_config(None, {"preset": "cartpole", "algorithm.lr": 0.1}).algorithm.lr == 0.1
    assert load_config(write(tmp_path, "[algorithm]\nlr = [0.2, 0.0]\n"), {"algorithm.lr": 0.3}).algorithm.lr == 0.3


def test_arguments_of_the_environment_are_merged(tmp_path: Path) -> None:
    run_file = write(tmp_path, '[environment]\nargs = { size = 3, name = "a" }\n')
    config = load_config(run_file, {"environment.args.size": 8, "environment.args.deep": [1, 2]})
    assert config.environment.args == {"size": 8, "name": "a", "deep": [1, 2]}


def test_a_run_file_can_unset_what_its_preset_sets(tmp_path: Path) -> None:
    config = load_config(
        write(tmp_path, "[run]\ntarget_return = {none = true}\n[environment.args]\ngoal = {none = true}\n"), {}
    )
    assert (config.run.target_return, config.environment.args) == (None, {"goal": None})
