"""This version reads and continues the runs of released versions."""

from __future__ import annotations

import json
import shutil
from collections import Counter
from contextlib import closing
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import zpala
from tests.release.keep_run import KEPT, RUNS
from tests.simulators.pools import environment_spec
from zpala.config.precedence import load_config
from zpala.node.build import build_parts
from zpala.node.experience import import_saved_buffer, open_log, read_earlier_steps, restore_steps
from zpala.runs.record import make_record, newest_record
from zpala.runs.trust import settings_for_resuming

FOLDERS = sorted(str(folder.relative_to(KEPT)) for folder in KEPT.glob("*/*"))
FOLDERS_WITH_LOG = [folder for folder in FOLDERS if not folder.startswith("0.2.0/")]
SAVED_BUFFER = "run/nodes/n0/checkpoints/final/replay.safetensors"

Transition = tuple[bytes, bytes, float, bytes, bool]  # observation, action, reward, next observation, terminated


def saved_transitions(folder: str, n_steps: int) -> list[Transition]:
    """Follows the links in a replay buffer of 0.2.0, one step at a time, and sums the rewards."""
    saved = {name: tensor.numpy() for name, tensor in load_file(KEPT / folder / SAVED_BUFFER).items()}
    rows, num_envs, frames = saved["layout"]
    transitions = []
    for first in zip(*saved["valid"].nonzero(), strict=True):
        last = first
        reward = saved["rewards"][first]
        for _ in range(n_steps - 1):
            if not saved["ended"][last] and saved["following"][last] >= 0:
                last = divmod(saved["following"][last] % (rows * num_envs), num_envs)
                reward += saved["rewards"][last]
        before, after = saved["frames"][[saved["stacks"][first][0] % frames, saved["next_stacks"][last][0] % frames]]
        action = saved["actions"][first].tobytes()
        transitions.append((before.tobytes(), action, float(reward), after.tobytes(), bool(saved["terminated"][last])))
    return transitions


def restored_transitions(node: Path, algorithm: str, n_steps: int, saved: dict[str, Any]) -> list[Transition]:
    """Returns all transitions in the replay buffer of a process that starts in ``node`` with the buffer ``saved``."""
    config = load_config(None, {"algorithm.name": algorithm, "algorithm.keep_replay": True})
    spec = environment_spec(RUNS[algorithm]["env"])
    log = open_log(config, spec, build_parts(config, spec, 0, torch.device("cpu")).algorithm, columns=1, node=node)
    assert log.writer is not None
    assert log.replay is not None
    with closing(log.writer):
        import_saved_buffer(log, saved)
        restore_steps(log, read_earlier_steps(log, config, node, ""), None)
    batch = log.replay.sample(30 * len(log.replay), torch.Generator().manual_seed(0), n_steps=n_steps)
    _, unique = np.unique(batch.indices, return_index=True)
    fields = (batch.observations, batch.actions, batch.rewards, batch.next_observations, batch.terminated)
    return [
        (before.tobytes(), action.tobytes(), float(reward), after.tobytes(), bool(terminated))
        for before, action, reward, after, terminated in zip(*(field.numpy()[unique] for field in fields), strict=True)
    ]


@pytest.mark.parametrize("folder", FOLDERS)
def test_the_policy_takes_the_actions_that_it_took_then(folder: str, tmp_path: Path) -> None:
    kept = json.loads((KEPT / folder / "actions.json").read_text())
    policy = zpala.load_policy(shutil.copytree(KEPT / folder / "run", tmp_path / "run"))
    actions = [policy(observation) for observation in np.array(kept["observations"], np.float32)]
    np.testing.assert_allclose(actions, kept["actions"], rtol=1e-4)


@pytest.mark.parametrize(("algorithm", "n_steps"), [("sac", 1), ("dqn", 3)])
def test_a_saved_replay_buffer_keeps_its_transitions(algorithm: str, n_steps: int, tmp_path: Path) -> None:
    folder = f"0.2.0/{algorithm}"
    node = tmp_path / "n0"
    node.mkdir()
    expected = sorted(saved_transitions(folder, n_steps))
    saved = load_file(KEPT / folder / SAVED_BUFFER)
    for state in (saved, saved, {}):  # The first process is killed before its first checkpoint.
        assert sorted(restored_transitions(node, algorithm, n_steps, state)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("folder", FOLDERS_WITH_LOG)
def test_the_logged_steps_are_those_of_the_simulator(folder: str) -> None:
    options = RUNS[Path(folder).name]
    steps = zpala.Run(KEPT / folder / "run").steps()
    assert len(steps["step"]) >= options["total_env_steps"]
    observations, actions, next_observations = (
        np.column_stack([column for name, column in steps.items() if name.startswith(prefix)])
        for prefix in ("observation", "action", "next_observation")
    )
    simulator: Any = gymnasium.make(options["env"]).unwrapped
    for row, observation in enumerate(observations):
        simulator.reset()
        simulator.state = observation
        if options["env"] == "Pendulum-v1":
            cosine, sine, speed = observation
            simulator.state = np.array([np.arctan2(sine, cosine), speed])
        after, reward, terminated, *_ = simulator.step(actions[row].reshape(simulator.action_space.shape))
        np.testing.assert_allclose(next_observations[row], after, atol=1e-4)
        assert steps["reward"][row] == pytest.approx(reward, abs=1e-4)
        assert steps["terminated"][row] == terminated


def test_a_run_of_a_retired_preset_keeps_its_settings(tmp_path: Path) -> None:
    run = shutil.copytree(KEPT / "0.2.0/sac/run", tmp_path / "run")
    expected = settings_for_resuming(run, {}, trust=False).values()
    file = run / "config.toml"
    file.write_text(f'preset = "sac-droq"\n{file.read_text()}')
    assert settings_for_resuming(run, {}, trust=False).values() == expected | {"preset": "sac-droq"}


def test_a_new_setting_counts_as_a_change_unless_it_has_the_earlier_behaviour() -> None:
    run = KEPT / "0.2.0/sac/run"
    earlier = newest_record(run / "nodes/n0")
    assert earlier is not None
    for overrides in ({}, {"environment.action_memory": True}, {"algorithm.scale_rewards": True}):
        config = settings_for_resuming(run, overrides, trust=False)
        assert earlier.differences(make_record(config, None)).keys() == overrides.keys()


@pytest.mark.slow
@pytest.mark.parametrize("folder", FOLDERS)
def test_the_run_continues_twice_with_a_larger_budget(folder: str, tmp_path: Path) -> None:
    run = zpala.Run(shutil.copytree(KEPT / folder / "run", tmp_path / "run"))
    algorithm = Path(folder).name
    budget = RUNS[algorithm]["total_env_steps"]
    old = saved_transitions(folder, 1) if (KEPT / folder / SAVED_BUFFER).exists() else []
    logged = len(run.steps()["step"]) if folder in FOLDERS_WITH_LOG else len(old)
    unlogged = 0 if folder in FOLDERS_WITH_LOG else budget - len(old)
    for _ in range(2):
        before = run.metrics()["updates"]
        budget += 128
        zpala.train(run, resume=True, total_env_steps=budget)
        after = run.metrics()["updates"]
        assert after[: len(before)] == before
        assert after[-1] > before[-1]
        assert budget <= run.metrics()["env_steps"][-1] < budget + 128
        if algorithm != "ppo":
            assert f"has {logged} earlier env_steps" in (run / "nodes/n0/log.txt").read_text()
            assert not Counter(old) - Counter(restored_transitions(run / "nodes/n0", algorithm, 1, {}))
        logged = len(run.steps()["step"])
        assert logged >= budget - unlogged
