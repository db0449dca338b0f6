"""A simulator that holds a port until its process ends, in a run with two nodes and evaluations."""

import json
from collections import Counter
from pathlib import Path

import pytest

import zpala

SIMULATOR = """
import fcntl, json, os, threading
import gymnasium

assert threading.current_thread() is threading.main_thread(), "many simulators install signal handlers here"

def make(zpala_instance, log):
    port = os.open(f"{log}.{zpala_instance.index}", os.O_CREAT | os.O_RDWR)  # never closed
    fcntl.flock(port, fcntl.LOCK_EX | fcntl.LOCK_NB)
    assert zpala_instance.directory.is_dir()
    with open(log, "a") as file:
        print(json.dumps([zpala_instance.index, zpala_instance.evaluation, str(zpala_instance.directory)]), file=file)
    return gymnasium.make("CartPole-v1")
"""


@pytest.mark.slow
def test_live_instances_have_their_own_indices_and_folders(tmp_path: Path) -> None:
    (tmp_path / "simulator.py").write_text(SIMULATOR)
    log, run = tmp_path / "log", tmp_path / "run"
    env = f"{tmp_path}/simulator.py:make"
    zpala.train(
        env=env, env_args={"log": str(log)}, nodes=2, num_envs=2, total_env_steps=300, eval_every=300, run_dir=run
    )
    probe, *created = map(json.loads, log.read_text().splitlines())
    assert not Path(probe[2]).exists()
    assert Counter(index for index, evaluation, _ in created if not evaluation) == {0: 1, 1: 1, 256: 1, 257: 1}
    assert {index for index, evaluation, _ in created if evaluation} in ({224}, {224, 480}, {480})
    assert all(
        directory == str(run / "nodes" / f"n{index // 256}" / "instances" / str(index))
        for index, _, directory in created
    )
    assert "workers = 2, because" in (run / "nodes/n1/log.txt").read_text()
    assert "failed" not in (run / "nodes/n0/log.txt").read_text()
