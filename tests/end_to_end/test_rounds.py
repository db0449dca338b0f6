"""Real nodes with a slow simulator divide the batch, and average within their updates."""

from __future__ import annotations

from pathlib import Path

import pytest

import zpala

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

NODES = 3
BATCH = 2 * 96
EPOCHS = 4
UPDATES = 12


@pytest.mark.parametrize(("workers", "lstm_size"), [(0, 0), (2, 0), (0, 8)])
def test_three_nodes_make_the_updates_of_one_together(tmp_path: Path, workers: int, lstm_size: int) -> None:
    run_file = tmp_path / "run.toml"
    algorithm = f"[algorithm]\nname = 'ppo'\nnum_steps = 96\ngae_lambda = 0.9\nepochs = {EPOCHS}\nminibatch_size = 24\n"
    run_file.write_text(f"{algorithm}[network]\nlstm_size = {lstm_size}\n", encoding="utf-8")
    # An LSTM's minibatch has at least all steps of one environment.
    optimiser_steps = EPOCHS * BATCH // (96 if lstm_size else 24)
    run = zpala.train(
        run_file,
        env="examples.benchmarks.slow_simulator:slow",
        env_args={"id": "CartPole-v1", "step_s": 0.01},
        nodes=NODES,
        num_envs=2,
        workers=workers,
        total_env_steps=UPDATES * BATCH,
        run_dir=tmp_path / "run",
    )
    for rank in range(NODES):
        last = {name: column[-1] for name, column in run.metrics(f"n{rank}").items()}
        assert UPDATES - 3 <= last["updates"] <= UPDATES + 3, "with whole batches, each node would make a third of the updates"
        assert last["gossip/exchanges"] / last["updates"] > optimiser_steps / 8
        assert last["gossip/staleness_timeouts"] == 0


def test_two_nodes_of_dqn_make_the_optimiser_steps_of_both_with_half_the_batch(tmp_path: Path) -> None:
    run_file = tmp_path / "run.toml"
    run_file.write_text("[algorithm]\nname = 'dqn'\nlearning_starts = 200\ntrain_frequency = 16\nmin_train_frequency = 8\n")
    run = zpala.train(
        run_file,
        env="examples.benchmarks.slow_simulator:slow",
        env_args={"id": "CartPole-v1", "step_s": 0.05},
        nodes=2,
        num_envs=8,
        workers=0,
        total_env_steps=2_000,
        run_dir=tmp_path / "run",
    )
    for name in ("n0", "n1"):
        assert "with 16 of the 32 transitions of a batch" in (run.path / "nodes" / name / "log.txt").read_text()
        assert run.metrics(name)["losses/replay_ratio"][-1] > 1 / 8, "more than one node alone makes"
