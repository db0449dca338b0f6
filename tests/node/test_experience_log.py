"""The settings decide whether nodes share their steps, and which earlier steps a node reads.

``end_to_end/test_rounds.py`` has real nodes that do.
"""

import math
import shutil
import tracemalloc
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
import torch

from tests.environments.pools import environment_spec
from tests.rl.rollouts import spec as spec_with
from zpala.config.precedence import load_config
from zpala.errors import ConfigError
from zpala.experience.files import CHUNK_BYTES, LogFileHeader, LogFileWriter, fields_of
from zpala.experience.log import ExperienceLog
from zpala.experience.strategies.pending_steps import ALL_SLOTS
from zpala.experience.transition_records import SLOT, STEP, VERSION, StepFormat
from zpala.gossip.events import TransitionChunk
from zpala.gossip.messages import ExperienceLogId
from zpala.gossip.transition_store import TransitionStore
from zpala.node.setup.build import NODE_BYTES, check_memory, create_algorithm
from zpala.node.setup.experience_log import open_log, read_earlier_steps, restore_steps
from zpala.node.setup.sharing_strategy import why_no_log


def log_for(
    settings: dict[str, object], env: str = "CartPole-v1", node: Path | None = None, task: str = ""
) -> ExperienceLog:
    config = load_config(None, {"algorithm.name": "ppo", "algorithm.num_steps": 256, **settings})
    spec = environment_spec(env)
    algorithm = create_algorithm(config, spec, 0, torch.device("cpu"))
    rank = 0 if node is None else int(node.name[1:])
    return open_log(config, spec, algorithm, slots=16, rank=rank, hosts=2, node=node, task=task)


def store_of(log: ExperienceLog) -> TransitionStore:
    assert log.store is not None
    return log.store


@pytest.mark.parametrize(
    ("settings", "shortest"),
    [
        ({"algorithm.gamma": 0.9, "algorithm.gae_lambda": 0.8}, 7),
        ({"algorithm.gamma": 0.9, "algorithm.gae_lambda": 0.8, "network.lstm_size": 8}, 32),
        ({"algorithm.gamma": 1.0, "algorithm.gae_lambda": 1.0}, 256),
    ],
)
def test_a_fragment_is_longer_than_its_returns_and_its_memory_reach(settings: dict[str, object], shortest: int) -> None:
    assert log_for(settings).strategy.settings.shortest == shortest


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        ({"algorithm.share_steps": False}, ""),
        ({"gossip.enabled": False}, ""),
        ({"algorithm.name": "a2c"}, ""),
        ({"algorithm.name": "tests.node.test_collectors:OwnActing"}, "declare uneven_steps=True"),
    ],
)
def test_each_node_learns_from_its_own_steps(
    caplog: pytest.LogCaptureFixture, settings: dict[str, object], warning: str
) -> None:
    assert not log_for(settings).strategy.SHARES_STEPS
    assert (warning in caplog.text) if warning else not caplog.text


@pytest.mark.slow
def test_a_batch_of_images_is_exchanged_only_on_request(caplog: pytest.LogCaptureFixture) -> None:
    assert not log_for({}, "ALE/Pong-v5").strategy.SHARES_STEPS
    assert "needs more env_steps: a batch has 231 MB" in caplog.text  # 16 x 256 steps with 2 x 4 x 84 x 84 bytes
    assert log_for({"gossip.max_batch_mb": 240}, "ALE/Pong-v5").strategy.SHARES_STEPS


@pytest.mark.parametrize(
    ("settings", "task", "ranks", "warning"),
    [
        ({}, "a", [0, 1], ""),
        ({"algorithm.share_steps": False}, "a", [0], ""),
        ({}, "b", [], "6 earlier env_steps: the environment has changed"),
        ({"algorithm.keep_replay": True}, "b", [0, 1], ""),
        ({"algorithm.keep_replay": False}, "a", [], "keep_replay is false"),
    ],
)
def test_a_node_reads_the_earlier_steps_that_it_can_learn_from(
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    settings: dict[str, object],
    task: str,
    ranks: list[int],
    warning: str,
) -> None:
    settings = {"algorithm.name": "dqn", **settings}
    for name in ("n0", "n1"):
        (tmp_path / name).mkdir()
        earlier = log_for(settings, node=tmp_path / name, task="a")
        earlier.append(np.zeros(3, earlier.format.dtype), is_new=True)
        assert earlier.writer is not None
        earlier.writer.close()
    log = log_for(settings, node=tmp_path / "n0", task=task)
    assert log.writer is not None
    log.writer.close()
    read_earlier_steps(log, load_config(None, settings), tmp_path / "n0", task)
    assert [log_id.rank for log_id in store_of(log).lengths()] == ranks
    assert (warning in caplog.text) if warning else not caplog.text


def test_a_node_reads_only_the_newest_steps_that_fit_into_its_memory(tmp_path: Path) -> None:
    settings: dict[str, object] = {"run.experience_mb": 2}
    for name, version in (("n0", 30), ("n1", 10), ("n2", 20)):
        (tmp_path / name).mkdir()
        log = log_for(settings, node=tmp_path / name)
        steps = np.zeros(1_200_000 // log.format.dtype.itemsize, log.format.dtype)
        steps[VERSION] = version
        log.append(steps, is_new=False)
        assert log.writer is not None
        log.writer.close()
    log = log_for(settings, node=tmp_path / "n0")
    assert log.writer is not None
    log.writer.close()
    read_earlier_steps(log, load_config(None, settings), tmp_path / "n0", "")
    chunks = [store_of(log).read(log_id, 0, 10**9)[0] for log_id in store_of(log).lengths()]
    read_mb = [sum(len(chunk.data) for chunk in chunks if chunk.log.rank == rank) / 1e6 for rank in range(3)]
    assert read_mb == pytest.approx([1.2, 0.0, 0.8], abs=0.001)


def test_a_node_leaves_room_for_the_newest_steps_of_other_machines(tmp_path: Path) -> None:
    settings: dict[str, object] = {"run.experience_mb": 2}
    (tmp_path / "n0").mkdir()
    earlier = log_for(settings, node=tmp_path / "n0")
    capacity = store_of(earlier).capacity
    steps = np.zeros(capacity // 2, earlier.format.dtype)
    steps[VERSION] = 4 * np.arange(len(steps))  # Each of three peers has made as many steps.
    earlier.append(steps, is_new=False)
    assert earlier.writer is not None
    earlier.writer.close()
    log = log_for(settings, node=tmp_path / "n0")
    assert log.writer is not None
    log.writer.close()
    read_earlier_steps(log, load_config(None, settings), tmp_path / "n0", "")
    chunk, _ = store_of(log).read(earlier.strategy.log, 0, 10**9)
    assert steps.tobytes().endswith(chunk.data)
    assert 0 <= len(chunk.data) - capacity // 4 * steps.itemsize <= CHUNK_BYTES


def test_an_algorithm_with_its_own_update_fills_its_own_replay_buffer() -> None:
    assert log_for({"algorithm.name": "dqn"}).replay is not None
    assert log_for({"algorithm.name": "tests.node.test_collectors:OwnUpdate"}).replay is None


@pytest.mark.parametrize(
    ("shape", "experience_mb", "has_log"),
    [((2, 8, 8), "auto", True), ((10_000,), "auto", False), ((10_000,), 50, True)],
)
def test_the_bytes_of_an_observation_decide_whether_it_is_logged(
    tmp_path: Path, shape: tuple[int, ...], experience_mb: object, has_log: bool
) -> None:
    config = load_config(
        None, {"algorithm.name": "dqn", "algorithm.capacity": 1000, "run.experience_mb": experience_mb}
    )
    spec = spec_with(shape)
    algorithm = create_algorithm(config, spec, 0, torch.device("cpu"))
    log = open_log(config, spec, algorithm, slots=1, node=tmp_path)
    if log.writer is not None:
        log.writer.close()
    assert (log.writer is not None) == (log.replay is not None) == has_log
    assert has_log or "40 kB" in why_no_log(config, spec, algorithm)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("floats", "capacity", "nodes", "learned_share"),
    [(250, 20_000, 1, 1.0), (250, 20_000, 3, 1.0), (250, 20_000, 3, 0.0), (4, 300_000, 1, 1.0), (4, 300_000, 2, 0.0)],
)
def test_resuming_a_full_log_needs_little_more_memory_than_was_checked(
    tmp_path: Path, floats: int, capacity: int, nodes: int, learned_share: float
) -> None:
    settings = {"algorithm.name": "dqn", "algorithm.capacity": capacity, "network.hidden_sizes": [4]}
    config = load_config(None, settings)
    spec = spec_with((floats,))
    steps = np.zeros(int(1.3 * capacity), StepFormat(spec, {}).dtype)
    steps[VERSION] = np.arange(len(steps))
    steps[STEP], steps[SLOT] = np.divmod(steps[VERSION], 8)
    logs = [ExperienceLogId(rank, 1 + rank) for rank in range(nodes)]
    for log_id in logs:
        node = tmp_path / f"n{log_id.rank}"
        node.mkdir()
        with closing(
            LogFileWriter(node, LogFileHeader(log=log_id, task="", fields=fields_of(steps.dtype)), 10**9)
        ) as writer:
            writer.append(TransitionChunk(log_id, 0, steps.tobytes()))
            writer.flush()
    learned = int(learned_share * len(steps))
    create_algorithm(config, spec, 0, torch.device("cpu"))  # The modules that this imports don't count.

    tracemalloc.start()
    try:
        algorithm = create_algorithm(config, spec, 0, torch.device("cpu"))
        log = open_log(config, spec, algorithm, slots=8, node=tmp_path / "n0")
        assert log.writer is not None
        log.writer.close()
        log.strategy.load_offsets(
            {"learned": nodes * learned, "logs": [(log_id, {ALL_SLOTS: learned}) for log_id in logs]}
        )
        read_earlier_steps(log, config, tmp_path / "n0", "")
        restore_steps(log, algorithm)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        shutil.rmtree(tmp_path)
    assert len(log.replay or ()) == capacity
    assert log.saved_new_steps == (0 if learned else capacity)
    too_little_mb = math.ceil((NODE_BYTES + peak / 1.2) / 1e6)
    with pytest.raises(ConfigError, match="GB of memory"):
        check_memory(load_config(None, {**settings, "node.max_memory_mb": too_little_mb}), spec, 1, 0)


def test_one_line_says_that_the_oldest_steps_go(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "n0").mkdir()
    log = log_for({"run.experience_mb": 2}, node=tmp_path / "n0")
    steps = np.zeros(600_000 // log.format.dtype.itemsize, log.format.dtype)
    assert log.writer is not None
    lines = []
    for _ in range(6):
        log.append(steps, is_new=False)
        log.writer.flush()
        lines.append(caplog.text.count("has reached 2 MB, so its oldest steps are deleted"))
    log.writer.close()
    assert lines == [0, 0, 0, 1, 1, 1]
