"""Real nodes with a slow simulator divide PPO's batch, and average within their updates."""

from __future__ import annotations

from pathlib import Path

import pytest

import zpala

pytestmark = pytest.mark.slow

NODES = 3
BATCH = 2 * 96
OPTIMISER_STEPS = 4 * BATCH // 24  # of an update
UPDATES = 12


@pytest.mark.parametrize("workers", [0, 2])
def test_three_nodes_make_the_updates_of_one_together(tmp_path: Path, workers: int) -> None:
    run_file = tmp_path / "run.toml"
    run_file.write_text("[algorithm]\nname = 'ppo'\nnum_steps = 96\ngae_lambda = 0.9\nepochs = 4\nminibatch_size = 24\n", encoding="utf-8")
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
        assert last["gossip/exchanges"] / last["updates"] > OPTIMISER_STEPS / 8
        assert last["gossip/gate_forced"] == 0
