"""No learner uses the implausible transitions of a faulty node, and a healthy run loses none."""

from __future__ import annotations

import threading
from collections.abc import Callable

import numpy as np
import pytest
import torch
from gymnasium import spaces

from tests.node.test_collectors import Idle
from zpala.environments.spaces.storage_format import spec_of
from zpala.experience.log import ExperienceLog
from zpala.experience.progress_counters import ProgressCounters
from zpala.experience.replay import LogReplayBuffer
from zpala.experience.strategies.shared_batch import SharedBatch
from zpala.experience.strategies.shared_replay import SharedReplay
from zpala.experience.strategies.strategy import BatchRoundSettings
from zpala.experience.transition_records import IMPORTED, NEXT, SLOT, STEP, VERSION, StepFormat, Steps
from zpala.gossip.events import TransitionChunk
from zpala.gossip.messages import ExperienceLogId
from zpala.gossip.transition_store import TransitionStore
from zpala.rl.rollout import PerStep, Rollout

SPEC = spec_of("Test", spaces.Box(-np.inf, np.inf, (1,)), spaces.Box(-1.0, 1.0, (1,)))
FORMAT = StepFormat(SPEC, {"values": PerStep()})
SHARE = 40  # the transitions of one node in a round
ROUNDS = 8
HUGE = 1e6

Change = Callable[[int, Steps], None]  # It edits the whole log of a rank.


def scaled(name: str, start: int = 0, stop: int | None = None, ranks: tuple[int, ...] = (1,)) -> Change:
    def change(rank: int, steps: Steps) -> None:
        if rank in ranks:
            steps[name][start:stop] *= HUGE

    return change


def steps_of(rank: int, change: Change, size: int, count: int = ROUNDS * SHARE) -> Steps:
    steps = np.zeros(count, FORMAT.dtype)
    for name in ("rewards", "observations", NEXT, "actions", "values"):
        steps[name] = 1.0
    steps[STEP], steps[SLOT] = np.divmod(np.arange(count), 2)
    steps[VERSION] = np.arange(count) // SHARE * size
    change(rank, steps)
    return steps


class Learner:
    """The experience log of the node ``rank``, with the largest number that it has offered for learning."""

    def __init__(self, kind: str, rank: int = 0, nodes: int = 4) -> None:
        self.nodes = nodes
        self.largest = 0.0
        self.new_steps = 0
        shortest = SHARE if kind == "reusing" else 1
        settings = BatchRoundSettings(num_steps=SHARE, slots=nodes, shortest=shortest, size_max=10_000, wait_s=1.0)
        self.replay = LogReplayBuffer(20_000, clips_rewards=False, pinned=False) if kind == "replay" else None
        strategy = SharedBatch if self.replay is None else SharedReplay
        self.store = TransitionStore(FORMAT.dtype.itemsize, 20_000, threading.RLock())
        self.strategy = strategy(settings, ExperienceLogId(rank, 1), 2, ProgressCounters(10**6), lambda: 0.0)
        self.log = ExperienceLog(FORMAT, self.strategy, store=self.store, replay=self.replay)

    def add(self, rank: int, steps: Steps) -> None:
        log = ExperienceLogId(rank, 1)
        if log == self.strategy.log:
            self.log.append(steps, is_new=True)
        else:
            self.store.add(TransitionChunk(log, self.store.length(log), steps.tobytes()))
            self.log.receive()

    def learn(self) -> None:
        batch = {stream: list(steps) for stream, steps in sorted(self.strategy.steps.streams.items())}
        rollout = self.log.pack(batch, lambda rows, columns: Rollout(SPEC, rows, columns, extra=FORMAT.extra))
        self.strategy.commit(batch, Idle(), 0.0)
        self.new_steps += int((rollout.valid & ~rollout.reused).sum())
        cells = rollout.rewards, rollout.observations[:-1], rollout.actions, rollout.extra["values"]
        self._see(*(tensor[rollout.valid] for tensor in cells))
        self.sample()

    def sample(self) -> None:
        if self.replay is not None:
            sample = self.replay.sample(5000, torch.Generator().manual_seed(0), n_steps=3)
            self._see(sample.rewards, sample.observations, sample.next_observations, sample.actions)
            self._see(torch.tensor(self.replay.reward_magnitude()))

    def train(self, change: Change) -> Learner:
        logs = [steps_of(rank, change, self.nodes * SHARE) for rank in range(self.nodes)]
        for first in range(0, ROUNDS * SHARE, SHARE):
            for rank in reversed(range(self.nodes)):
                self.add(rank, logs[rank][first : first + SHARE])
            self.learn()
        return self

    def _see(self, *tensors: torch.Tensor) -> None:
        self.largest = max([self.largest, *(float(tensor.abs().max()) for tensor in tensors if tensor.numel())])


KINDS = pytest.mark.parametrize("kind", ["batch", "reusing", "replay"])


@KINDS
@pytest.mark.parametrize("rank", [0, 1], ids=["healthy", "faulty"])
@pytest.mark.parametrize(
    ("change", "bad_steps"),
    [
        pytest.param(scaled("rewards"), ROUNDS * SHARE, id="rewards from the start"),
        pytest.param(scaled("rewards", 3 * SHARE - 1), 5 * SHARE + 1, id="rewards from a batch's last step"),
        pytest.param(scaled("observations", 100, 120), 20, id="observations for a moment"),
        pytest.param(scaled(NEXT, 0, 1), 1, id="one next observation"),
        pytest.param(scaled("values", 100, 120), 20, id="values"),
        pytest.param(scaled("actions", 100, 120), 20, id="actions"),
    ],
)
def test_no_learner_uses_implausible_steps(
    kind: str, rank: int, change: Change, bad_steps: int, caplog: pytest.LogCaptureFixture
) -> None:
    learner = Learner(kind, rank).train(change)
    assert learner.largest <= 3.0
    assert learner.log.implausible_steps == bad_steps
    assert learner.new_steps == 4 * ROUNDS * SHARE - bad_steps
    assert learner.strategy.progress.learned == 4 * ROUNDS * SHARE
    assert caplog.text.count("implausible steps of") == caplog.text.count("implausible steps of rank 1:") == 1


def rare_reward(position: int, count: int) -> Change:
    return scaled("rewards", position, position + count)


def curriculum(name: str) -> Change:
    def change(rank: int, steps: Steps) -> None:
        first_round = 2 if rank == 1 else 4
        steps[name][first_round * SHARE :] *= HUGE

    return change


def sparse_rewards(rank: int, steps: Steps) -> None:
    steps["rewards"] = 0.0
    steps["rewards"][5] = 0.01
    steps["rewards"][50] = HUGE if rank == 1 else 0.0


def growing_observations(rank: int, steps: Steps) -> None:
    steps["observations"][:, 0] = (rank + 1) * 1.05 ** np.arange(len(steps))


@pytest.mark.parametrize("kind", ["batch", "reusing"])
@pytest.mark.parametrize("nodes", [2, 4])
@pytest.mark.parametrize(
    "change",
    [
        pytest.param(rare_reward(50, 1), id="a rare reward"),
        pytest.param(rare_reward(2 * SHARE - 10, 10), id="rare rewards at the end of a batch"),
        pytest.param(lambda rank, steps: scaled("rewards", 70 + 9 * rank, None, (rank,))(rank, steps), id="curriculum"),
        pytest.param(curriculum("observations"), id="observations that one node shows rounds before the others"),
        pytest.param(curriculum("rewards"), id="rewards that one node shows rounds before the others"),
        sparse_rewards,
        growing_observations,
    ],
)
def test_a_healthy_run_learns_from_every_step_once(kind: str, nodes: int, change: Change) -> None:
    learner = Learner(kind, nodes=nodes).train(change)
    assert (learner.new_steps, learner.log.implausible_steps) == (nodes * ROUNDS * SHARE, 0)
    assert learner.largest >= HUGE


def test_the_replay_buffer_gets_withheld_steps_back_when_the_others_catch_up() -> None:
    learner = Learner("replay")
    assert learner.replay is not None
    for rank in range(4):
        learner.add(rank, steps_of(rank, scaled("observations", 100), 1))
    assert len(learner.replay) == 3 * ROUNDS * SHARE + 100
    for rank in (0, 2):
        learner.add(rank, steps_of(1, scaled("observations"), 1))
    assert (len(learner.replay), learner.log.implausible_steps) == (6 * ROUNDS * SHARE, 0)


def test_a_rare_reward_enters_the_replay_buffer_after_the_next_usual_ones() -> None:
    learner = Learner("replay").train(rare_reward(ROUNDS * SHARE - 1, 1))
    assert learner.replay is not None
    assert len(learner.replay) == 4 * ROUNDS * SHARE - 1
    learner.add(1, steps_of(0, rare_reward(0, 0), 1, count=2))
    assert (len(learner.replay), learner.log.implausible_steps) == (4 * ROUNDS * SHARE + 2, 0)


@pytest.mark.parametrize("is_imported", [False, True])
def test_a_new_process_judges_the_logs_of_earlier_ones(is_imported: bool) -> None:
    learner = Learner("replay", rank=1)
    for rank in (1, 0, 2):
        steps = steps_of(rank, scaled("observations", 100, 120), 1)
        if is_imported:
            steps[VERSION] = IMPORTED
        learner.store.add(TransitionChunk(ExperienceLogId(rank, 0), 0, steps.tobytes()))
    imported: list[Steps] = []
    learner.log.receive(imported.append)
    learner.sample()
    assert (learner.largest, learner.log.implausible_steps) == (3.0, 20)
    assert sum(map(len, imported)) == (3 * ROUNDS * SHARE - 20 if is_imported else 0)


@pytest.mark.parametrize(("rank", "start", "left_out"), [(0, 100, 220), (1, 100, 220), (0, 0, 320), (1, 0, 0)])
def test_of_two_nodes_only_a_jump_makes_one_leave_out_its_own_steps(rank: int, start: int, left_out: int) -> None:
    assert Learner("batch", rank, nodes=2).train(scaled("rewards", start)).log.implausible_steps == left_out


def test_nodes_that_have_died_do_not_outvote_the_survivor() -> None:
    learner = Learner("replay").train(rare_reward(0, 0))
    steps = steps_of(1, scaled("observations"), 1)
    steps[VERSION] = 100_000
    learner.add(0, steps)
    assert learner.log.implausible_steps == 0


@KINDS
def test_a_batch_of_only_implausible_steps_is_empty(kind: str) -> None:
    learner = Learner(kind).train(rare_reward(0, 0))
    learner.add(1, steps_of(1, scaled("observations"), 1, count=4 * SHARE))
    learner.learn()
    assert (learner.new_steps, learner.log.implausible_steps) == (4 * ROUNDS * SHARE, 4 * SHARE)
