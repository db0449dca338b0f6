"""Steps from disks and peers are checked, count once, and find their successors.

``node/test_collectors.py`` checks that they arrive unchanged.
"""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait

import numpy as np
import pytest
import torch
from gymnasium import spaces
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.node.test_collectors import Idle
from zpala.environments.spaces.storage_format import spec_of
from zpala.experience.log import ExperienceLog
from zpala.experience.progress_counters import ProgressCounters
from zpala.experience.replay import LogReplayBuffer
from zpala.experience.strategies.pending_steps import ALL_SLOTS
from zpala.experience.strategies.shared_batch import SharedBatch
from zpala.experience.strategies.shared_replay import SharedReplay
from zpala.experience.strategies.strategy import BatchRoundSettings
from zpala.experience.transition_records import EPISODE, NEXT, SLOT, STEP, VERSION, RolloutPacker, StepFormat, Steps
from zpala.gossip.budget import Budget
from zpala.gossip.events import TransitionChunk
from zpala.gossip.messages import ExperienceLogId
from zpala.gossip.transition_store import TransitionStore
from zpala.rl.learning.replay_buffer import EmptyReplayError, FrameReplayBuffer, ReplayBuffer
from zpala.rl.observation_layout import unpack
from zpala.rl.rollout import PerStep, Rollout

OBSERVATIONS = spaces.Dict({"count": spaces.Discrete(3), "position": spaces.Box(-1.0, 1.0, (2,))})
PLAIN = spec_of("Test", OBSERVATIONS, spaces.Discrete(3))
SPEC = PLAIN.with_masks()
FORMAT = StepFormat(SPEC, {"values": PerStep()})


NUMBERS = StepFormat(spec_of("Test", spaces.Box(0.0, 100.0, (1,)), spaces.Discrete(2)), {})
PEER = ExperienceLogId(1, 7)


def log_of(step_format: StepFormat, capacity: int = 100, held: int = 100) -> tuple[ExperienceLog, LogReplayBuffer]:
    round_settings = BatchRoundSettings(num_steps=2, slots=1, shortest=1, size_max=100, wait_s=1.0)
    replay = LogReplayBuffer(capacity, clips_rewards=False, pinned=False)
    strategy = SharedReplay(round_settings, ExperienceLogId(0, 1), 1, ProgressCounters(Budget(1000)), lambda: 0.0)
    return ExperienceLog(
        step_format, strategy, store=TransitionStore(step_format.dtype.itemsize, held, threading.RLock()), replay=replay
    ), replay


def arrive(log: ExperienceLog, chunks: list[TransitionChunk]) -> None:
    """Adds ``chunks`` to the store, as the proxy does."""
    assert log.store is not None
    for arrived in chunks:
        log.store.add(arrived)


def receive(log: ExperienceLog, chunks: list[TransitionChunk]) -> None:
    arrive(log, chunks)
    log.receive()


def numbered(numbers: list[int]) -> Steps:
    """Returns steps whose observation and reward are their number. Its tens are the episode, and its units the step."""
    steps = np.zeros(len(numbers), NUMBERS.dtype)
    steps["rewards"] = steps["observations"][:, 0] = steps[VERSION] = numbers
    steps[EPISODE], steps[STEP] = np.divmod(numbers, 10)
    steps[NEXT] = steps["observations"] + 1
    return steps


def targets(replay: ReplayBuffer) -> dict[int, tuple[int, int]]:
    """Returns the sum of up to three rewards, and the observation after them, for the number of each stored step."""
    batch = replay.sample(300, torch.Generator().manual_seed(0), n_steps=3)
    columns = zip(batch.observations, batch.rewards, batch.next_observations, strict=True)
    return {int(first): (int(reward), int(following)) for first, reward, following in columns}


def expected_targets(numbers: list[int]) -> dict[int, tuple[int, int]]:
    stops = {first: next(n for n in range(first, 100) if n == first + 3 or n not in numbers) for first in numbers}
    return {first: (sum(range(first, stop)), stop) for first, stop in stops.items()}


def chunk() -> Steps:
    steps = np.zeros(3, FORMAT.dtype)
    steps["actions"] = [0, 1, 2]
    masks(steps)[...] = 1
    steps[NEXT] = steps["observations"]
    return steps


def masks(steps: Steps) -> np.ndarray:
    assert SPEC.masked is not None
    mask = SPEC.masked.mask
    return steps["observations"][:, mask.offset : mask.offset + mask.nbytes]


def spoil_position(rows: np.ndarray) -> None:
    spoilt = rows.copy()
    unpack(PLAIN.parts, spoilt)["position"][-1] = np.inf
    rows[...] = spoilt


@pytest.mark.parametrize(
    ("spoil", "words"),
    [
        (lambda steps: steps["rewards"].fill(np.nan), "rewards are not finite"),
        (lambda steps: steps["rewards"].fill(-1e30), "a reward is beyond"),
        (lambda steps: steps["values"].fill(np.inf), "values are not finite"),
        (lambda steps: spoil_position(steps["observations"]), "observations position are not finite"),
        (lambda steps: spoil_position(steps[NEXT]), "next observations position are not finite"),
        (lambda steps: steps["actions"].fill(3), "outside of the action space"),
        (lambda steps: steps["actions"].fill(-1), "outside of the action space"),
        (lambda steps: steps[SLOT].fill(2**31), "invalid slot or policy version"),
        (lambda steps: masks(steps).fill(0), "mask forbids"),
    ],
)
def test_a_step_with_impossible_numbers_is_rejected(
    spoil: Callable[[Steps], None], words: str, caplog: pytest.LogCaptureFixture
) -> None:
    steps = chunk()
    spoil(steps[1:2])
    log, replay = log_of(FORMAT)
    receive(log, [TransitionChunk(PEER, 0, steps.tobytes())])
    assert words in caplog.text
    assert [step.position for new in log.strategy.batch().values() for step in new] == [0, 2]
    assert set(replay.sample(50, torch.Generator().manual_seed(0)).actions.tolist()) == {0, 2}


@settings(max_examples=200, deadline=None, derandomize=True, database=None)
@given(st.integers(0, 3 * FORMAT.dtype.itemsize - 8), st.binary(min_size=8, max_size=8))
def test_any_bytes_give_a_finite_rollout(position: int, inserted: bytes) -> None:
    data = chunk().tobytes()
    log, _ = log_of(FORMAT)
    receive(log, [TransitionChunk(PEER, 0, data[:position] + inserted + data[position + 8 :] + data)])
    rollout = Rollout(SPEC, 2, 1, extra=FORMAT.extra)
    log.pack(log.strategy.batch(), lambda rows, columns: rollout)
    assert all(np.isfinite(array).all() for name, array in rollout.copies().items() if name != "raw_rewards")
    assert not rollout.has_illegal_actions()


def test_a_node_that_loads_a_peers_state_finds_the_earlier_steps_in_the_log_and_cuts_no_fragment() -> None:
    """Three simulators have made six steps each, and the model has learned from four of each."""
    round_settings = BatchRoundSettings(num_steps=6, slots=1, shortest=4, size_max=100, wait_s=1.0)
    strategy = SharedBatch(round_settings, ExperienceLogId(0, 1), 1, ProgressCounters(Budget(1000)), lambda: 0.0)
    strategy.load_offsets({"learned": 12, "logs": [(PEER, {ALL_SLOTS: 12})]})
    log = ExperienceLog(NUMBERS, strategy, store=TransitionStore(NUMBERS.dtype.itemsize, 100))
    steps = numbered([10 * column + step for step in range(6) for column in range(3)])
    steps[SLOT] = steps[EPISODE]
    receive(log, [TransitionChunk(PEER, 0, steps.tobytes())])
    rollout = log.pack(log.strategy.batch(), lambda rows, columns: Rollout(NUMBERS.spec, rows, columns))
    assert rollout.rewards.T.tolist() == [[2, 3, 4, 5, 0, 0], [12, 13, 14, 15, 0, 0], [22, 23, 24, 25, 0, 0], 6 * [0]]
    assert rollout.rewards[rollout.valid & ~rollout.reused].tolist() == [4, 14, 24, 5, 15, 25]
    assert rollout.final_observations[rollout.truncated].flatten().tolist() == [6, 16, 26]
    assert rollout.batch_size == 6


def test_overlapping_chunks_count_once_and_a_target_ends_at_a_gap_or_a_crash() -> None:
    """The steps 5 and 6 were lost, and the simulator crashed after step 8."""
    numbers = [0, 1, 2, 3, 4, 5, 6, 7, 8, 10, 11, 12]
    log, replay = log_of(NUMBERS)
    for first, stop in ((0, 2), (1, 4), (0, 3), (4, 5), (7, 12)):
        receive(log, [TransitionChunk(PEER, first, numbered(numbers[first:stop]).tobytes())])
    assert len(replay) == log.strategy.steps.waiting.total() == 10
    assert targets(replay) == expected_targets([0, 1, 2, 3, 4, 7, 8, 10, 11, 12])


def test_a_full_buffer_has_the_steps_that_arrived_last() -> None:
    log, replay = log_of(NUMBERS, capacity=5)
    logs = {ExperienceLogId(2, 7): [0, 1, 2, 3], ExperienceLogId(3, 7): [10, 11, 12], PEER: [20, 21, 22]}
    receive(log, [TransitionChunk(name, 0, numbered(numbers).tobytes()) for name, numbers in logs.items()])
    assert targets(replay) == expected_targets([11, 12, 20, 21, 22])
    receive(log, [TransitionChunk(ExperienceLogId(3, 7), 3, numbered([13]).tobytes())])
    assert targets(replay) == expected_targets([12, 13, 20, 21, 22])


@pytest.mark.parametrize("held", [5, 8])
def test_a_step_that_the_proxy_has_overwritten_is_not_sampled(held: int) -> None:
    log, replay = log_of(NUMBERS, capacity=5, held=held)
    log.append(numbered([0, 1, 2, 3, 4]), is_new=False)
    arrive(log, [TransitionChunk(PEER, 0, numbered(list(range(10, 10 + held - 3))).tobytes())])
    assert targets(replay) == expected_targets([2, 3, 4])
    arrive(log, [TransitionChunk(ExperienceLogId(2, 7), 0, numbered(list(range(20, 29))).tobytes())])
    with pytest.raises(EmptyReplayError):
        targets(replay)
    log.receive()
    assert targets(replay) == expected_targets([24, 25, 26, 27, 28])


def test_the_proxy_overwrites_no_step_in_the_middle_of_a_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    log, replay = log_of(NUMBERS, capacity=5, held=5)
    log.append(numbered([0, 1, 2, 3, 4]), is_new=False)
    gather = replay._gather
    with ThreadPoolExecutor(1) as proxy, monkeypatch.context() as patch:

        def gather_after_an_arrival(cells: np.ndarray, last: np.ndarray) -> object:
            wait([proxy.submit(arrive, log, [TransitionChunk(PEER, 0, numbered([10, 11]).tobytes())])], timeout=0.1)
            return gather(cells, last)

        patch.setattr(replay, "_gather", gather_after_an_arrival)
        assert targets(replay) == expected_targets([0, 1, 2, 3, 4])
    assert targets(replay) == expected_targets([2, 3, 4])


def test_a_backlog_waits_in_the_store_and_each_of_its_steps_is_in_one_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    """The model has learned from the steps 0 to 3, and step 30 is impossible."""
    monkeypatch.setattr("zpala.experience.log.CHUNK_BYTES", 3 * NUMBERS.dtype.itemsize)
    monkeypatch.setattr("zpala.experience.log.NEW_BYTES_MAX", 0)
    log, replay = log_of(NUMBERS)
    log.strategy.load_offsets({"learned": 4, "logs": [(PEER, {ALL_SLOTS: 4})]})
    steps = numbered(list(range(61)))
    steps["actions"][30] = 9
    receive(
        log,
        [
            TransitionChunk(ExperienceLogId(2, 7), 500, steps[40:].tobytes()),
            TransitionChunk(PEER, 0, steps[:35].tobytes()),
        ],
    )
    receive(log, [TransitionChunk(PEER, 35, steps[35:40].tobytes())])
    assert len(replay) == 60
    learned = []
    while log.strategy.is_full:
        assert log.strategy.steps.waiting.total() < 12
        rollout = log.pack(batch := log.strategy.batch(), lambda rows, columns: Rollout(NUMBERS.spec, rows, columns))
        log.strategy.commit(batch, Idle(), 0.0)
        learned += rollout.rewards.flatten().tolist()
    assert sorted(learned) == [*range(4, 30), *range(31, 61)]
    assert (replay.added, log.rejected, log.new_steps) == (60, 1, 0)


def test_a_backlog_that_the_store_has_dropped_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zpala.experience.log.NEW_BYTES_MAX", 0)
    log, replay = log_of(NUMBERS, capacity=8, held=8)
    receive(log, [TransitionChunk(PEER, 0, numbered(list(range(8))).tobytes())])
    receive(log, [TransitionChunk(PEER, 8, numbered([8, 9]).tobytes())])
    assert log.backlog == {PEER: 2}
    log.strategy.commit(log.strategy.batch(), Idle(), 0.0)
    receive(log, [TransitionChunk(PEER, 10, numbered(list(range(10, 19))).tobytes())])
    assert [step.position for step in log.strategy.steps.streams[PEER, 0]] == [*range(2, 8), *range(11, 19)]
    assert targets(replay) == expected_targets(list(range(11, 19)))


def test_a_step_keeps_a_tensor_that_numpy_has_no_type_for() -> None:
    step_format = StepFormat(NUMBERS.spec, {"hint": PerStep(torch.bfloat16)})
    made, packed = (Rollout(NUMBERS.spec, 1, 1, extra=step_format.extra) for _ in range(2))
    made.extra["hint"].fill_(2.5)
    zero = np.zeros(1, np.int64)
    RolloutPacker().pack(zero, step_format.records(made, np.zeros((1, 1, 4), np.int64), zero, zero), packed)
    assert packed.extra["hint"].item() == 2.5


@pytest.mark.parametrize("rows", [2, 3])
def test_n_step_targets_follow_a_fragment_through_the_columns_of_a_rollout(rows: int) -> None:
    """Two fragments of five steps fill two rows of five columns."""
    numbers = [0, 1, 2, 3, 4, 10, 11, 12, 13, 14]
    rollout = Rollout(NUMBERS.spec, rows, 5)
    RolloutPacker().pack(np.zeros(10, np.int64), numbered(numbers), rollout)
    replay = FrameReplayBuffer(NUMBERS.spec, 100, 5)
    replay.add(rollout)
    assert targets(replay) == expected_targets(numbers)
