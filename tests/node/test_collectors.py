"""At any speeds, every step is learned from once, with the right successor, LSTM state and n-step target."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch

from tests.environments.pools import environment_spec, started
from tests.waiting import LIMIT_S
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.environments.adapters.instance_identity import Instance
from zpala.environments.stepping.pool import EnvironmentPool, PoolOptions
from zpala.environments.wrapping.attribute_overrides import AttributeOverride
from zpala.experience.log import ExperienceLog
from zpala.experience.strategies import strategy
from zpala.experience.strategies.pending_steps import ALL_SLOTS
from zpala.experience.transition_records import NEXT, SLOT, STEP
from zpala.gossip.events import ApplyAveragingDelta, ClusterView, TransitionChunk
from zpala.gossip.messages import BatchRoundStatus, ExperienceLogId
from zpala.node.loop import collectors
from zpala.node.loop.collectors import AsyncCollector, HybridCollector, LockStepCollector
from zpala.node.loop.updates import Updater
from zpala.node.reporting.metrics import MetricsAggregator
from zpala.node.setup.build import build_collector, create_algorithm
from zpala.node.setup.experience_log import open_log
from zpala.rl.action_spaces import Discrete
from zpala.rl.algorithms.dqn import DQN
from zpala.rl.algorithms.ppo import PPO
from zpala.rl.learning.algorithm import Algorithm, Statistics
from zpala.rl.learning.policy_gradient_base import LOG_PROBABILITIES, VALUES
from zpala.rl.learning.replay_buffer import FrameReplayBuffer
from zpala.rl.rollout import Rollout
from zpala.rl.spec import EnvironmentSpec

EPISODE_STEPS = 7
NUM_STEPS = 6
STEP_S = (0.0, 0.004, 0.0, 0.02)  # the mean duration of each environment's steps
ENVS: list[Numbered] = []  # the environments of the running test


@pytest.fixture(autouse=True)
def short_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes columns contain the steps of several environments, as those of long rollouts do."""
    monkeypatch.setattr(strategy, "SEGMENT_STEPS", 2)


class Numbered(gymnasium.Env[Any, Any]):
    """Shows its number, its steps so far, and the step of its episode. Even episodes terminate, odd ones are truncated.

    The reward is the number of steps before this one. While ``running`` is cleared, a step doesn't return.
    """

    observation_space = gymnasium.spaces.Box(0, np.inf, (3,), np.float32)
    action_space = gymnasium.spaces.Discrete(5)
    level = 0

    def __init__(self, number: int = 0) -> None:
        self.number = number
        self.actions: list[int] = []
        self.running = threading.Event()
        self.running.set()

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        return observation_at(self.number, len(self.actions)), {}

    def step(self, action: Any) -> Any:
        assert self.running.wait(LIMIT_S)
        time.sleep(self.np_random.exponential(STEP_S[self.number]))
        step = len(self.actions)
        self.actions.append(int(action))
        ended = step % EPISODE_STEPS == EPISODE_STEPS - 1
        return observation_after(self.number, step), step, terminates(step), ended and not terminates(step), {}


def observation_at(number: int, step: int) -> np.ndarray:
    return np.array([number, step, step % EPISODE_STEPS], np.float32)


def observation_after(number: int, step: int) -> np.ndarray:
    return np.array([number, step + 1, step % EPISODE_STEPS + 1], np.float32)


def terminates(step: int) -> bool:
    return step % (2 * EPISODE_STEPS) == EPISODE_STEPS - 1


class Idle:
    """The link of a node whose peers send nothing."""

    def __init__(self) -> None:
        self.view = ClusterView()
        self.applied: list[ApplyAveragingDelta] = []

    def average(self) -> None: ...
    def listen(self, wait_s: float) -> None: ...
    def offer(self, own_round: BatchRoundStatus) -> None: ...
    def catch_up(self) -> None: ...
    def copy_leader(self) -> None: ...
    def keep_state(self) -> None: ...
    def updated(self, version: int) -> None: ...


class Node:
    """Collects rollouts, and doesn't learn from them."""

    pool: EnvironmentPool

    def __init__(self, config: Config, algorithm: Algorithm, log: ExperienceLog) -> None:
        self.algorithm = algorithm
        self.log = log
        self.link = Idle()
        updates = Updater(algorithm, MetricsAggregator(log.strategy.progress, 1, 1.0, 0.0), Path("faults"))
        self.collector = build_collector(config, updates, log)

    def attach(self, pool: EnvironmentPool) -> None:
        self.pool = pool
        self.collector.attach(pool)

    def rollouts(self, count: int) -> Iterator[Rollout]:
        for _ in range(count):
            self.log.strategy.begin_round(self.link)
            rollout, batch = self.collector.collect(self.link, lambda: None)
            self.log.strategy.commit(batch, self.link, 0.0)
            yield rollout


def node_for(algorithm_name: str, **settings: object) -> Node:
    given = {
        "algorithm.name": algorithm_name,
        "algorithm.num_steps": NUM_STEPS,
        "environment.num_envs": 4,
        "environment.workers": 4,
    }
    config = load_config(None, given | {name.replace("__", "."): value for name, value in settings.items()})
    spec = environment_spec(f"{__name__}:Numbered")
    algorithm = create_algorithm(config, spec, 0, torch.device("cpu"))
    log = open_log(config, spec, algorithm, slots=len(STEP_S))
    return Node(config, algorithm, log)


@contextmanager
def running(node: Node) -> Iterator[list[Numbered]]:
    """Gives each environment an actor. Threads are enough here, because the environments only sleep."""
    envs = ENVS[:] = [Numbered(number) for number in range(len(STEP_S))]
    node.attach(started(f"{__name__}:numbered", len(envs), options=PoolOptions(actors=len(envs))))
    try:
        yield envs
    finally:
        for env in envs:
            env.running.set()
        assert node.pool.close()


def numbered(zpala_instance: Instance) -> Numbered:
    return ENVS[zpala_instance.index]


def steps_of(rollout: Rollout) -> Iterator[tuple[tuple[int, int], int, int]]:
    """Yields each valid cell with the number of its environment and of its step."""
    for t, n in rollout.valid.nonzero().tolist():
        number, step, _ = rollout.observations[t, n].int().tolist()
        yield (t, n), number, step


def check_step(rollout: Rollout, t: int, n: int, env: Numbered, step: int) -> None:
    assert rollout.actions[t, n] == env.actions[step]
    assert rollout.rewards[t, n] == step
    assert rollout.terminated[t, n] == terminates(step)
    following = rollout.final_observations[t, n] if rollout.truncated[t, n] else rollout.observations[t + 1, n]
    assert terminates(step) or following.tolist() == observation_after(env.number, step).tolist()


@pytest.mark.parametrize(
    ("algorithm", "segment_steps"),
    [
        ("ppo", 2),
        pytest.param("a2c", 4, marks=pytest.mark.slow),
        pytest.param("a2c", NUM_STEPS, marks=pytest.mark.slow),
    ],
)
def test_every_step_is_in_one_rollout_with_its_action_and_results(
    monkeypatch: pytest.MonkeyPatch, algorithm: str, segment_steps: int
) -> None:
    monkeypatch.setattr(strategy, "SEGMENT_STEPS", segment_steps)
    node = node_for(algorithm)
    seen: list[list[int]] = [[] for _ in STEP_S]
    splits = 0
    with running(node) as envs:
        for rollout in node.rollouts(30):
            # On a busy machine, its sleep alone would not make the last environment much slower than the first.
            if 4 * len(envs[3].actions) > len(envs[0].actions):
                envs[3].running.clear()
            else:
                envs[3].running.set()
            assert rollout.valid.all()
            splits += int(rollout.split.sum())
            for (t, n), number, step in steps_of(rollout):
                seen[number].append(step)
                check_step(rollout, t, n, envs[number], step)
    for env, steps in zip(envs, seen, strict=True):
        assert sorted(steps) == list(range(len(steps)))
        assert len(env.actions) - len(steps) <= NUM_STEPS + 1, "the others wait for the next rollout"
    assert 0 < len(seen[3]) < len(seen[0]) / 2
    assert (splits == 0) == (segment_steps == NUM_STEPS), (
        "where returns are cut off doesn't depend on which steps were slow"
    )


def test_a_step_that_lasts_for_several_updates_blocks_nothing_and_is_kept() -> None:
    node = node_for("ppo")
    with running(node) as envs:
        envs[0].running.clear()
        for rollout in node.rollouts(3):
            assert 0 not in [number for _, number, _ in steps_of(rollout)]
            node.pool.set_args({"level": AttributeOverride(3, 1)})
        assert isinstance(node.collector, AsyncCollector)
        first_log_probability = node.collector.buffer.extra[LOG_PROBABILITIES][0, 0].item()
        node.algorithm.flat.parameters.add_(0.1)
        envs[0].running.set()
        rollout = next(rollout for rollout in node.rollouts(50) if rollout.observations[0, 0, 0] == 0)
        assert rollout.observations[0, 0].tolist() == [0, 0, 0]
        assert rollout.extra[LOG_PROBABILITIES][0, 0] == first_log_probability, (
            "it is that of the policy that chose the action"
        )
        assert any(all(env.level == 3 for env in envs) for _ in node.rollouts(500))


@pytest.mark.slow
def test_an_lstm_remembers_exactly_the_episode_of_each_step() -> None:
    node = node_for("ppo", network__lstm_size=8)
    agent = node.algorithm
    assert isinstance(agent, PPO)

    @torch.no_grad()
    def value_of(number: int, step: int, *further: np.ndarray) -> float:
        """Plays the episode from its beginning up to ``step``."""
        episode = [observation_at(number, earlier) for earlier in range(step - step % EPISODE_STEPS, step + 1)]
        state = torch.zeros(1, agent.network.state_size)
        value = torch.zeros(1)
        for observation in [*episode, *further]:
            _, value, state = agent.network.step(
                torch.from_numpy(observation)[None], torch.zeros(1, dtype=torch.bool), state
            )
        return float(value)

    splits = 0
    with running(node):
        for rollout in node.rollouts(12):
            splits += int(rollout.split.sum())
            learned_values = agent._forward(agent._fixed(rollout)).values.detach().view(rollout.num_steps, -1)
            batch = agent._batch(rollout)
            for (t, n), number, step in steps_of(rollout):
                expected = pytest.approx(value_of(number, step), abs=1e-5)
                assert rollout.extra[VALUES][t, n] == expected
                assert learned_values[t, n] == expected
                expected_next = pytest.approx(value_of(number, step, observation_after(number, step)), abs=1e-5)
                if rollout.truncated[t, n]:
                    assert batch.final_values is not None
                    assert batch.final_values[t, n] == expected_next
                elif t == rollout.num_steps - 1 and not terminates(step):
                    assert batch.bootstrap_values[n] == expected_next
    assert splits > 0


@pytest.mark.slow
def test_n_step_targets_follow_an_environment_through_columns_and_rollouts() -> None:
    """Large images take this path, because their replay buffer is filled from rollouts."""
    node = node_for("dqn")
    replay = FrameReplayBuffer(node.log.format.spec, 200, len(STEP_S))
    stored = [0] * len(STEP_S)
    rollout_of: dict[tuple[int, int], int] = {}  # by the numbers of environment and step
    with running(node):
        for index, rollout in enumerate(node.rollouts(20)):
            replay.add(rollout)
            for _, number, step in steps_of(rollout):
                stored[number] += 1
                rollout_of[number, step] = index
    batch = replay.sample(2000, torch.Generator().manual_seed(0), n_steps=3, gamma=0.5)
    sampled: set[int] = set()
    shortened: set[int] = set()
    for observation, reward, following, discount in zip(
        batch.observations, batch.rewards, batch.next_observations, batch.discounts, strict=True
    ):
        number, first, position = observation.int().tolist()
        count = round(float(-discount.log2()))
        assert reward == sum(0.5**k * (first + k) for k in range(count))
        assert (
            terminates(first + count - 1) or following.tolist() == observation_after(number, first + count - 1).tolist()
        )
        sampled.add(rollout_of[number, first])
        if count != min(3, EPISODE_STEPS - position, stored[number] - first):
            shortened.add(rollout_of[number, first])
    assert shortened <= {min(sampled)}, "only in the oldest rollout, of which the buffer has dropped a part"


@pytest.mark.parametrize("workers", [pytest.param(0, marks=pytest.mark.slow), 4])
def test_the_replay_buffer_has_every_step_with_its_whole_n_step_target(workers: int) -> None:
    node = node_for("dqn", environment__workers=workers)
    replay = node.algorithm.replay  # type: ignore[attr-defined]
    with running(node):
        list(node.rollouts(8))
    batch = replay.sample(30 * len(replay), torch.Generator().manual_seed(0), n_steps=3, gamma=0.5)
    numbers, firsts, positions = batch.observations.int().numpy().T
    stored = [len(set(firsts[numbers == number])) for number in range(len(STEP_S))]
    assert sum(stored) == len(replay) >= 8 * NUM_STEPS * len(STEP_S)
    for index, (number, first, position) in enumerate(zip(numbers, firsts, positions, strict=True)):
        count = min(3, EPISODE_STEPS - position, stored[number] - first)
        assert batch.discounts[index] == 0.5**count
        assert batch.rewards[index] == sum(0.5**k * (first + k) for k in range(count))
        assert batch.terminated[index] == terminates(first + count - 1)
        assert batch.next_observations[index].tolist() == observation_after(number, first + count - 1).tolist()


def test_collectors_take_over_from_each_other_in_the_middle_of_episodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collectors, "FAST_STEP_S", np.inf)
    node = node_for("ppo", environment__workers=0)
    assert isinstance(node.collector, HybridCollector)
    seen: list[tuple[int, int]] = []
    with running(node) as envs:
        for successor_class in (AsyncCollector, LockStepCollector, AsyncCollector, LockStepCollector):
            node.link.view = ClusterView(joining=successor_class is AsyncCollector)
            for rollout in node.rollouts(2):
                assert isinstance(node.collector._current, successor_class)
                for (t, n), number, step in steps_of(rollout):
                    seen.append((number, step))
                    check_step(rollout, t, n, envs[number], step)
    assert len(set(seen)) == len(seen) == node.log.strategy.progress.learned == 8 * NUM_STEPS * len(STEP_S)
    assert (
        node.log.strategy.progress.env_steps
        == node.log.strategy.steps.lengths.total()
        == sum(len(env.actions) for env in envs)
    )


class OwnActing(PPO):
    def act(self, rollout: Rollout, t: int, start: int, stop: int) -> torch.Tensor:
        return super().act(rollout, t, start, stop)


class OwnUpdate(DQN):
    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        return super().update(rollout, learning_rate, progress)


class Counting:
    rollouts = 0

    def begin(self, rollout: Rollout, progress: float) -> None:
        self.rollouts += 1


class OwnBeginning(Counting, PPO):
    pass


def test_environments_stay_in_lock_step_where_results_would_change() -> None:
    assert isinstance(node_for("ppo").collector, AsyncCollector)
    assert isinstance(node_for("ppo", run__deterministic=True).collector, LockStepCollector)
    assert isinstance(node_for(f"{__name__}:OwnActing").collector, LockStepCollector)
    assert isinstance(node_for(f"{__name__}:OwnBeginning").collector, LockStepCollector)


def test_stacked_frames_of_uneven_environments_are_stored_about_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """The observation of an environment's step s has the frames s to s + 3, as in an Atari game."""
    monkeypatch.undo()  # It needs segments of the real length.
    spec = EnvironmentSpec("Frames", (4, 8, 8), np.dtype(np.uint8), Discrete(2), 4, True, "frames")
    config = load_config(None, {"algorithm.name": f"{__name__}:OwnUpdate", "environment.num_envs": 8})
    algorithm = create_algorithm(config, environment_spec("CartPole-v1"), 0, torch.device("cpu"))
    log = open_log(config, spec, algorithm, slots=8)
    rollout = Rollout(spec, 4, 8)
    replay = FrameReplayBuffer(spec, 4000, 8)
    rng = np.random.default_rng(0)
    ends = rng.uniform(0.7, 1.3, (250, 8)).cumsum(axis=0)
    for step, column in zip(*np.unravel_index(ends.argsort(axis=None), ends.shape), strict=True):
        record = np.zeros(1, log.format.dtype)
        record[SLOT], record[STEP] = column, step
        for name, first in (("observations", step), (NEXT, step + 1)):
            record[name][0, :, 0, 0], record[name][0, :, 0, 1] = first + np.arange(4), column
        log.append(record, is_new=True)
        if log.strategy.is_full:
            log.pack(batch := log.strategy.batch(), lambda rows, columns: rollout)
            log.strategy.commit(batch, Idle(), 0.0)
            replay.add(rollout)
    assert len(replay) > 1900
    assert replay._frame_count < 1.15 * len(replay)


def test_the_buffer_of_large_images_gets_the_steps_of_a_loaded_model_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zpala.node.setup.sharing_strategy.LOGGED_OBSERVATION_BYTES", 0)
    node = node_for("dqn")
    log, algorithm = node.log, node.algorithm
    assert isinstance(algorithm, DQN)
    assert log.replay is None
    peer = ExperienceLogId(1, 1)
    steps = np.zeros(40, log.format.dtype)
    steps[STEP] = np.arange(40)
    steps["observations"] = [observation_at(9, step) for step in range(40)]
    steps[NEXT] = [observation_after(9, step) for step in range(40)]

    def receive(first: int, stop: int) -> None:
        assert log.store is not None
        log.store.add(TransitionChunk(peer, first, steps[first:stop].tobytes()))
        log.receive()

    def copy_model(learned: int) -> None:
        log.strategy.load_offsets({"learned": learned, "logs": [(peer, {ALL_SLOTS: learned})]})

    copy_model(5)  # The buffer of a checkpoint has these steps.
    log.strategy.join(node.link)
    receive(0, 20)
    copy_model(30)
    receive(20, 40)  # Ten of these arrive after the model that has learned from them.
    with running(node):
        for rollout in node.rollouts(3):
            algorithm.update(rollout, 0.0, 0.0)
    assert algorithm.replay is not None
    batch = algorithm.replay.sample(5000, torch.Generator().manual_seed(0), n_steps=2, gamma=0.5)
    is_peers = batch.observations[:, 0] == 9
    firsts = batch.observations[is_peers, 1]
    assert set(firsts.tolist()) == set(range(5, 40))
    assert len(set(batch.indices[is_peers].tolist())) == 35
    assert torch.equal(batch.next_observations[is_peers, 1], (firsts + 2).clamp(max=40))
    assert algorithm.replay.added == algorithm.env_steps + 25
