"""``--steps-from``: the steps of earlier runs in a new run's log, and the logs that are refused."""

from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from tests.environments.pools import started
from tests.node.test_collectors import Node
from tests.results.test_transition_table import IMAGES, quarter, simulate
from zpala.config.precedence import load_config
from zpala.environments.spaces.storage_format import StorageFormat
from zpala.errors import Error
from zpala.experience.earlier_runs import step_files
from zpala.experience.log import ExperienceLog
from zpala.experience.transition_records import StepFormat, Steps
from zpala.node.loop.collectors import new_rollout
from zpala.node.setup.build import create_algorithm
from zpala.node.setup.experience_log import (
    import_earlier_runs,
    open_log,
    read_earlier_runs,
    read_earlier_steps,
    restore_steps,
)
from zpala.results.transition_table import read_steps, units_of
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.off_policy import OffPolicy

ARGS = {"observations": "floats", "actions": "integers"}
DIARIST = "tests.results.test_transition_table:Diarist"


def read(*runs: Path, task: str = "", args: Any = ARGS, **settings: Any) -> dict[Path, Steps]:
    algorithm = {f"algorithm.{name}": value for name, value in {"name": "sac", **settings}.items()}
    config = load_config(None, {"run.steps_from": list(map(str, runs)), **algorithm})
    parts = read_earlier_runs(config, started(DIARIST, 1, args=args).format, task)
    used_runs = dict.fromkeys(part.run for part in parts)
    return {run: np.concatenate([part.steps for part in parts if part.run == run]) for run in used_runs}


def start(
    run: Path, earlier: list[Path], environment: StorageFormat, settings: dict[str, Any]
) -> tuple[ExperienceLog, Algorithm]:
    """Starts the log of a new ``run`` with the steps of ``earlier`` ones, as a node does."""
    config = load_config(None, {"run.steps_from": list(map(str, earlier)), "algorithm.capacity": 1000, **settings})
    algorithm = create_algorithm(config, environment.spec, 0, torch.device("cpu"))
    node = run / "nodes/n0"
    node.mkdir(parents=True)
    log = open_log(config, environment.spec, algorithm, slots=1, node=node, units=units_of(environment))
    assert log.writer is not None
    with closing(log.writer):
        import_earlier_runs(log, read_earlier_runs(config, environment, ""))
    read_earlier_steps(log, config, node, "")
    restore_steps(log, algorithm)
    return log, algorithm


def transitions(*arrays: torch.Tensor) -> set[bytes]:
    return {b"".join(tensor.numpy().tobytes() for tensor in row) for row in zip(*arrays, strict=True)}


def sampled(log: ExperienceLog) -> set[bytes]:
    assert log.replay is not None
    batch = log.replay.sample(20 * len(log.replay), torch.Generator().manual_seed(0))
    return transitions(batch.observations, batch.actions)


def test_a_new_run_learns_from_the_steps_of_two_runs_of_ppo(tmp_path: Path) -> None:
    simulate(tmp_path / "a", args=ARGS, wrappers=(f"{quarter.__module__}:quarter",))
    simulate(tmp_path / "a", rank=1, args=ARGS)
    simulate(tmp_path / "b", args=ARGS)
    earlier = [read_steps(tmp_path / name) for name in "ab"]
    runs = read(tmp_path / "a", tmp_path / "b")
    assert [len(steps) for steps in runs.values()] == [32, 16]
    assert [len(steps) for steps in read(*runs, capacity=20).values()] == [4, 16]

    settings = {"algorithm.name": "sac", "algorithm.learning_starts": 40, "algorithm.num_steps": 4}
    settings |= {"network.hidden_sizes": [4], "network.normalize_observations": True}
    environment = started(DIARIST, 1, args=ARGS).format
    log, algorithm = start(tmp_path / "new", list(runs), environment, settings)

    imported = read_steps(tmp_path / "new")
    assert len(set(imported["simulator"])) == 6
    for name in (name for name in imported if name.startswith(("observation", "action", "reward", "terminated"))):
        assert sorted(imported[name]) == sorted(np.concatenate([steps[name] for steps in earlier])), name
    assert (imported["learned_reward"] == imported["reward"]).all(), "this run has no wrapper that scales them"
    assert (log.strategy.steps.waiting.total(), log.strategy.progress.learned) == (0, 0), (
        "they don't count for the budget"
    )

    rollout = new_rollout(algorithm, environment.spec, 4, 1)
    rollout.valid.fill_(True)
    optimizer_steps = []
    for _ in range(3):
        algorithm.update(rollout, 1e-3, 0.0)
        optimizer_steps.append(algorithm.optimizer.steps)
    assert optimizer_steps == [4 + 28, 8 + 48, 12 + 48]


@pytest.mark.parametrize("order", ["ab", "ba"])
@pytest.mark.parametrize("capacity", [20, 1000], ids=["a part", "all"])
def test_steps_count_once_although_another_run_has_imported_them(tmp_path: Path, order: str, capacity: int) -> None:
    environment = started(DIARIST, 1, args=ARGS).format
    for rank in (0, 1):
        simulate(tmp_path / "a", rank=rank, args=ARGS)
    start(tmp_path / "b", [tmp_path / "a"], environment, {"algorithm.name": "sac", "algorithm.capacity": capacity})
    simulate(tmp_path / "b", args=ARGS)
    runs = [tmp_path / name for name in order]
    assert sum(map(len, read(*runs).values())) == 48
    log, _ = start(tmp_path / "c", runs, environment, {"algorithm.name": "sac"})
    assert len(log.replay or ()) == len(sampled(log)) == len(read_steps(tmp_path / "c")["step"]) == 48


@pytest.mark.slow
@pytest.mark.parametrize("image", IMAGES)
@pytest.mark.parametrize("beside", ["", "masks", "the earlier controller", "the new controller"])
def test_a_new_run_learns_from_earlier_images(tmp_path: Path, image: str, beside: str) -> None:
    has_controller = "controller" in beside
    args = {"observations": image, "masks": beside == "masks", "actions": "cheetah" if has_controller else "discrete"}
    controllers = {beside: f"{__name__}:resting"}
    simulate(tmp_path / "a", args=args, controller=controllers.get("the earlier controller"))
    environment = started(DIARIST, 1, args=args, controller=controllers.get("the new controller")).format
    settings = {"algorithm.name": "sac" if has_controller else "dqn", "algorithm.batch_size": 4}
    log, algorithm = start(tmp_path / "b", [tmp_path / "a"], environment, settings)
    earlier, imported = ({name: column.tolist() for name, column in read_steps(tmp_path / run).items()} for run in "ab")
    assert imported == earlier
    assert len(sampled(log)) == 16
    assert log.replay is not None
    assert isinstance(algorithm, OffPolicy)
    assert algorithm.learn(log.replay.sample(4, algorithm.batch_generator), 1e-3, 0.0).finite


def resting(observation: Any) -> np.ndarray:
    return np.zeros(6, np.float32)


@pytest.mark.slow
def test_atari_frames_are_logged_and_imported_if_the_log_has_a_size(tmp_path: Path) -> None:
    pool = started("ALE/Pong-v5", 1)
    settings: dict[str, Any] = {"algorithm.name": "dqn", "algorithm.capacity": 100, "environment.num_envs": 1}
    with pytest.raises(Error, match=r"28 kB.*run\.experience_mb"):
        read_earlier_runs(load_config(None, {**settings, "run.steps_from": [str(tmp_path)]}), pool.format, "")
    settings |= {"run.experience_mb": 50, "algorithm.num_steps": 24}
    config = load_config(None, settings)
    algorithm = create_algorithm(config, pool.format.spec, 0, torch.device("cpu"))
    node = tmp_path / "a/nodes/n0"
    node.mkdir(parents=True)
    log = open_log(config, pool.format.spec, algorithm, slots=1, node=node, units=units_of(pool.format))
    assert log.writer is not None
    with closing(log.writer):
        process = Node(config, algorithm, log)
        process.attach(pool)
        rollout = next(process.rollouts(1))
    frames = rollout.observations[:, 0]
    steps = read_steps(tmp_path / "a")
    for name, expected in (("observation", frames[:-1]), ("next_observation", frames[1:])):
        columns = [steps[f"{name}.{frame}.{y}.{x}"] for frame, y, x in np.ndindex(4, 84, 84)]
        np.testing.assert_array_equal(np.stack(columns, axis=1), expected.flatten(1).numpy(), strict=True)
    imported, _ = start(tmp_path / "b", [tmp_path / "a"], pool.format, settings)
    assert sampled(imported) == transitions(frames[:-1], rollout.actions[:, 0])


def test_steps_move_between_runs_with_and_without_a_controller(tmp_path: Path) -> None:
    simulate(tmp_path, args=ARGS)
    (steps,) = read(tmp_path).values()
    spec = started(DIARIST, 1, args=ARGS).format.spec
    alone, corrected = StepFormat(spec, {}), StepFormat(spec.with_controller(), {})
    assert corrected.can_convert(alone.dtype)
    assert alone.can_convert(corrected.dtype)
    converted = corrected.converted(steps)
    np.testing.assert_array_equal(corrected.spec.controller_actions(converted["observations"]), steps["actions"])
    assert alone.converted(converted).tobytes() == steps.tobytes()


def test_foreign_and_damaged_logs_are_refused(tmp_path: Path) -> None:
    simulate(tmp_path, args=ARGS)
    with pytest.raises(Error, match="has no logged steps"):
        read(tmp_path / "typo")
    with pytest.raises(Error, match="have other observations than"):
        read(tmp_path, args={**ARGS, "observations": "discrete"})
    with pytest.raises(Error, match=r"other code.*keep_replay=true"):
        read(tmp_path, task="edited")
    assert read(tmp_path, task="edited", keep_replay=True)
    with pytest.raises(Error, match="use sac or dqn"):
        read(tmp_path, name="ppo")
    (file,) = step_files(tmp_path)
    file.write_bytes(file.read_bytes()[:-4] + b"torn")
    with pytest.raises(Error, match="bytes are damaged"):
        read(tmp_path)
