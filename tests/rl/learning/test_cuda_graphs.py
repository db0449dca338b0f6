"""CUDA graphs, with a recorder on the CPU and, if available, on CUDA."""

import gc
import logging
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
import torch
from torch import Tensor

from tests.rl import rollouts
from tests.rl.rollouts import assert_views, spec
from tests.rl.tape import TapeRecorder
from zpala.rl.action_spaces import Box
from zpala.rl.algorithms.a2c import A2C, A2CSettings
from zpala.rl.algorithms.dqn import DQN, DQNSettings
from zpala.rl.algorithms.nstep_q import NStepQ, NStepQSettings
from zpala.rl.algorithms.ppo import PPO, PPOSettings
from zpala.rl.algorithms.sac import SAC, SACSettings
from zpala.rl.learning.algorithm import Algorithm, learn_from
from zpala.rl.learning.cuda_graphs import SHAPES_MAX, WARM_UP_RUNS, CudaRecorder, GraphExecutor
from zpala.rl.learning.executor import Executor, Fixed
from zpala.rl.rollout import Rollout
from zpala.rl.spec import EnvironmentSpec

CPU = torch.device("cpu")
STEPS, ENVS, GROUPS, UPDATES = 4, 6, ((0, 3), (3, 6)), 10
BOX = EnvironmentSpec("test", (3,), spec().observation_dtype, Box((-1.0, -2.0), (1.0, 2.0)), 1, False, "test")
IMAGES = spec((4, 36, 36), "uint8", 3)
A2C_FUNCTIONS = {"PolicyGradient._act", "A2C._steps"}
PPO_FUNCTIONS = {"PolicyGradient._act", "PolicyGradient._values", "PPO._gae_returns", "PPO._gradient"}
NSTEP_FUNCTIONS = {"QLearning._act", "NStepQ._bootstrap", "NStepQ._gradient"}
NSTEP = NStepQSettings(target_update_steps=3)
FALLING_CLIP = PPOSettings(epochs=3, minibatch_size=8, clip_range=(0.2, 0.0))
REPLAY: dict[str, Any] = {"capacity": 600, "learning_starts": 30, "batch_size": 8}
# Class and settings of an algorithm, environment, options of the network, and the functions that graphs record.
Case = tuple[type[Algorithm], Any, EnvironmentSpec, dict[str, Any], set[str]]
CASES: dict[str, Case] = {
    "a2c": (A2C, A2CSettings(gae_lambda=0.9), spec(), {}, A2C_FUNCTIONS),
    "a2c images": (A2C, A2CSettings(clip_rewards=True), IMAGES, {"channels_last": True}, A2C_FUNCTIONS),
    "a2c normalized": (
        A2C,
        A2CSettings(),
        spec(),
        {"normalize_observations": True},
        A2C_FUNCTIONS | {"Algorithm._observe"},
    ),
    "a2c squashed": (A2C, A2CSettings(), BOX, {"squash_actions": True}, A2C_FUNCTIONS),
    "a2c lstm": (A2C, A2CSettings(), spec(), {"lstm_size": 8}, A2C_FUNCTIONS),
    "a2c resnet": (A2C, A2CSettings(), IMAGES, {"name": "impala_resnet"}, A2C_FUNCTIONS),
    "ppo": (PPO, FALLING_CLIP, spec(), {}, PPO_FUNCTIONS),
    "ppo squashed": (
        PPO,
        PPOSettings(epochs=3, minibatch_size=8, target_kl=0.002),
        BOX,
        {"squash_actions": True},
        PPO_FUNCTIONS,
    ),
    "ppo lstm": (PPO, FALLING_CLIP.model_copy(update={"epochs": 2}), spec(), {"lstm_size": 8}, PPO_FUNCTIONS),
    "nstep_q": (NStepQ, NSTEP, spec(), {}, NSTEP_FUNCTIONS),
    "nstep_q images": (NStepQ, NSTEP, IMAGES, {"channels_last": True, "dueling": True}, NSTEP_FUNCTIONS),
    "dqn": (
        DQN,
        DQNSettings(**REPLAY, target_update_steps=5),
        spec(),
        {"dueling": True},
        {"QLearning._act", "DQN._gradient"},
    ),
    "sac": (SAC, SACSettings(**REPLAY, train_frequency=4.0), BOX, {}, {"SAC._act", "SAC._gradient"}),
}


def agent_of(case: str | Case, device: torch.device, *, reuse_activations: bool = False) -> Algorithm:
    kind, settings, given, network, _ = CASES[case] if isinstance(case, str) else case
    optimizer = "adam" if kind is PPO else "rmsprop"
    return rollouts.agent_of(
        kind, settings, given, optimizer, device=device, reuse_activations=reuse_activations, **network
    )


class Slab:
    """One rollout after the other, as a node has them: the same memory, noise in it, every observation carried on."""

    def __init__(self, agent: Algorithm, given: EnvironmentSpec, device: torch.device) -> None:
        self.rollout = Rollout(given, STEPS, ENVS, extra=agent.per_step(), pinned=device.type == "cuda", device=device)
        self._generator = torch.Generator().manual_seed(3)
        self._noise(self.rollout.observations[0])

    def fill(self, number: int) -> None:
        """Games are truncated in every second rollout, and reset steps are there in one of three."""
        rollout = self.rollout
        for tensor in (rollout.observations[1:], rollout.final_observations, rollout.rewards):
            self._noise(tensor)
        for tensor, probability in (
            (rollout.terminated, 0.1),
            (rollout.truncated, 0.2 * (number % 2)),
            (rollout.valid, 0.8 if number % 3 == 2 else 1.0),
        ):
            tensor.copy_(torch.rand(tensor.shape, generator=self._generator) < probability)

    def _noise(self, tensor: Tensor) -> None:
        if tensor.dtype is torch.uint8:
            tensor.random_(0, 256, generator=self._generator)
        else:
            tensor.normal_(generator=self._generator)


def learn(
    agent: Algorithm, given: EnvironmentSpec, device: torch.device, updates: int = UPDATES
) -> Iterator[tuple[Tensor, ...]]:
    """Some updates; of every one actions, gradients, parameters, target (if any) and statistics."""
    columns = Slab(agent, given, device)
    rollout = columns.rollout
    for number in range(updates):
        progress = number / updates
        columns.fill(number)
        if getattr(agent.settings, "scale_with_nodes", False):
            agent.max_grad_norm.fill_((1.0 + progress) * agent.settings.max_grad_norm)  # a recording must follow it
        agent.begin(rollout, progress)
        for t in range(STEPS):
            for start, stop in GROUPS:
                rollout.set_actions(t, start, stop, agent.act(rollout, t, start, stop))
        statistics = learn_from(agent, rollout, 1e-2 * (1.0 - progress), progress)
        assert statistics.finite
        assert_views(agent.network, agent.flat)
        rollout.carry()
        local = [tensor.clone() for tensor in agent.node_state.state().values() if tensor.is_floating_point()]
        extra = [tensor.clone() for tensor in rollout.extra.values()]
        named = torch.tensor(list(statistics.named.values()))
        yield (
            rollout.actions.clone(),
            agent.flat.gradients.clone(),
            agent.flat.parameters.clone(),
            named,
            *local,
            *extra,
        )


@pytest.mark.cuda
@pytest.mark.parametrize("case", CASES)
def test_replaying_equals_computing_on_cuda(case: str) -> None:
    device = torch.device("cuda")
    given, expected = CASES[case][2], CASES[case][4]
    plain, replaying = agent_of(case, device), agent_of(case, device)
    replaying.executor = graphs = GraphExecutor(CudaRecorder(device))
    for one, other in zip(learn(plain, given, device), learn(replaying, given, device), strict=True):
        for found, wanted in zip(other, one, strict=True):
            torch.testing.assert_close(found, wanted, rtol=1e-3, atol=1e-4)
        # CUDA's sums don't repeat exactly. In a deep network, a few updates amplify one rounding error 10,000 times.
        replaying.flat.parameters.copy_(plain.flat.parameters)
    assert set(graphs.recorded) == expected
    assert not graphs.refused


@pytest.mark.cuda
def test_graphs_that_are_no_longer_needed_do_not_spoil_a_recording() -> None:
    """Garbage is collected all the time here, and a cycle with an old graph waits for it."""
    recorder, x = CudaRecorder(torch.device("cuda")), torch.ones(8, device="cuda")
    old: list[Any] = [recorder.record(lambda: x * 2.0)]
    old.append(old)
    del old
    threshold = gc.get_threshold()
    gc.set_threshold(1)
    try:
        replay = recorder.record(lambda: [x + float(i) for i in range(50)])
    finally:
        gc.set_threshold(*threshold)
    assert gc.isenabled()
    assert [float(y.sum()) for y in replay()] == [8.0 * (1 + i) for i in range(50)]


class Pair(NamedTuple):
    x: Tensor
    y: Tensor | None


class Counting:
    """Functions that leave a trace: every call adds ``x`` to ``total``."""

    def __init__(self) -> None:
        self.total = torch.zeros(())
        self.asked = 0  # how often Python came by

    def add(self, inputs: Pair, fixed: Fixed) -> Tensor:
        self.asked += 1
        self.total += inputs.x.sum()
        return self.total * 1.0 if inputs.y is None else self.total + inputs.y.sum()

    def look(self, inputs: Pair, fixed: Fixed) -> Tensor:
        self.total += inputs.x.sum()
        return inputs.x[inputs.x > 0]

    def read(self, inputs: Pair, fixed: Fixed) -> Tensor:
        return inputs.x + fixed["offset"]

    def fail(self, inputs: Pair, fixed: Fixed) -> Tensor:
        raise ValueError("a mistake of the function itself")


@pytest.fixture
def graphs() -> GraphExecutor:
    return GraphExecutor(TapeRecorder())


def test_every_run_counts_once_whether_it_warms_up_is_recorded_or_replayed(graphs: GraphExecutor) -> None:
    counting = Counting()
    for number in range(1, WARM_UP_RUNS + 5):
        assert graphs.run(counting.add, Pair(torch.ones(2), None), {}).item() == 2.0 * number
        assert counting.total.item() == 2.0 * number
    assert counting.asked == WARM_UP_RUNS + 1
    assert graphs.recorded == {"Counting.add": 1}


def test_another_shape_and_an_empty_place_are_other_recordings(graphs: GraphExecutor) -> None:
    counting = Counting()
    total = 0.0
    for number in range(WARM_UP_RUNS + 3):
        for inputs in (
            Pair(torch.ones(2), None),
            Pair(torch.ones(3), None),
            Pair(torch.ones(3), torch.full((1,), float(number))),
        ):
            total += float(inputs.x.sum())
            wanted = total if inputs.y is None else total + number
            assert graphs.run(counting.add, inputs, {}).item() == wanted
    assert graphs.recorded == {"Counting.add": 3}


def test_inputs_are_left_alone_and_may_be_anything_that_fits(graphs: GraphExecutor) -> None:
    counting = Counting()
    x = torch.arange(12.0).view(3, 4)
    for _ in range(WARM_UP_RUNS + 2):
        before = counting.total.item()
        graphs.run(counting.add, Pair(x[:, 1], None), {})  # not contiguous
        assert counting.total.item() == before + 1.0 + 5.0 + 9.0
    assert torch.equal(x, torch.arange(12.0).view(3, 4))


def test_a_fixed_tensor_that_moved_is_not_read_at_its_old_place(graphs: GraphExecutor) -> None:
    counting = Counting()
    first, second = torch.zeros(2), torch.full((2,), 5.0)
    for _ in range(WARM_UP_RUNS + 2):
        graphs.run(counting.read, Pair(torch.ones(2), None), {"offset": first})
    first += 1.0  # what lies there is read anew
    assert graphs.run(counting.read, Pair(torch.ones(2), None), {"offset": first}).tolist() == [2.0, 2.0]
    for _ in range(WARM_UP_RUNS + 2):
        assert graphs.run(counting.read, Pair(torch.ones(2), None), {"offset": second}).tolist() == [6.0, 6.0]


def test_what_cannot_be_recorded_runs_eagerly_and_says_so_once(
    graphs: GraphExecutor, caplog: pytest.LogCaptureFixture
) -> None:
    counting = Counting()
    with caplog.at_level(logging.WARNING, logger="zpala"):
        for number in range(1, WARM_UP_RUNS + 5):
            assert graphs.run(counting.look, Pair(torch.tensor([-1.0, 3.0]), None), {}).tolist() == [3.0]
            assert counting.total.item() == 2.0 * number
            graphs.run(counting.look, Pair(torch.ones(number + 2), None), {})
            counting.total -= number + 2
    assert graphs.refused == {"Counting.look"}
    assert graphs.recorded == {}
    assert [record.getMessage() for record in caplog.records] == [
        "Counting.look runs without a CUDA graph: aten.index.Tensor cannot be recorded"
    ]


def test_a_mistake_of_the_function_is_no_fallback(graphs: GraphExecutor) -> None:
    with pytest.raises(ValueError, match="of the function itself"):
        graphs.run(Counting().fail, Pair(torch.ones(1), None), {})


def test_too_many_shapes_run_eagerly_and_the_known_ones_are_replayed(
    graphs: GraphExecutor, caplog: pytest.LogCaptureFixture
) -> None:
    counting = Counting()
    total = 0
    for _ in range(WARM_UP_RUNS + 2):
        for size in range(1, SHAPES_MAX + 10):
            total += size
            assert graphs.run(counting.add, Pair(torch.ones(size), None), {}).item() == total
    assert graphs.recorded == {"Counting.add": SHAPES_MAX}
    assert [record.getMessage() for record in caplog.records] == [
        "Counting.add has inputs of more than 32 shapes: further ones run without a CUDA graph"
    ]


@pytest.mark.parametrize("executor", [Executor(CPU), GraphExecutor(TapeRecorder())], ids=["eager", "graphs"])
def test_what_is_held_has_the_values_of_the_last_one(executor: Executor) -> None:
    for number in range(3):
        assert executor.hold("returns", torch.full((4,), float(number))).tolist() == [number] * 4
    assert executor.hold("returns", torch.ones(2)).tolist() == [1.0, 1.0]


def test_what_is_held_stays_in_its_place(graphs: GraphExecutor) -> None:
    places = {graphs.hold("returns", torch.full((4,), float(number))).data_ptr() for number in range(3)}
    assert len(places) == 1
    assert graphs.hold("values", torch.zeros(4)).data_ptr() not in places


def test_a_rollout_that_is_not_finite_steps_nothing() -> None:
    """The device itself undoes the optimiser's step."""
    agent = agent_of("a2c", CPU)
    agent.executor = GraphExecutor(TapeRecorder())
    for _ in learn(agent, spec(), CPU, updates=4):
        pass
    columns = Slab(agent, spec(), CPU)
    columns.fill(0)
    agent.begin(columns.rollout, 0.0)
    for t in range(STEPS):
        for start, stop in GROUPS:
            columns.rollout.set_actions(t, start, stop, agent.act(columns.rollout, t, start, stop))
    columns.rollout.rewards[1, 2] = float("inf")
    before, state = agent.flat.parameters.clone(), [tensor.clone() for tensor in agent.optimizer.state.values()]
    assert not agent.update(columns.rollout, 1e-2, 0.0).finite
    assert torch.equal(agent.flat.parameters, before)
    assert all(torch.equal(now, then) for now, then in zip(agent.optimizer.state.values(), state, strict=True))


def test_a_layer_that_is_frozen_later_has_no_gradient_in_a_recording() -> None:
    agent = agent_of("a2c", CPU)
    agent.executor = GraphExecutor(TapeRecorder(), agent.flat.learning)
    for _ in learn(agent, spec(), CPU):
        pass
    gradient = agent.flat.views(agent.flat.gradients)["trunk.hidden.0.weight"]
    assert gradient.any()
    agent.network.trunk.requires_grad_(False)
    for _ in learn(agent, spec(), CPU):
        assert not gradient.any()
    agent.network.trunk.requires_grad_(True)
    for _ in learn(agent, spec(), CPU):
        assert gradient.any()


def test_the_tape_is_as_strict_as_a_device() -> None:
    """What is recorded on it depends on no value and on no random number."""
    recorder = TapeRecorder()
    x = torch.ones(3)
    for work in (
        lambda: x.sum().item(),
        lambda: x.nonzero(),
        lambda: x[x > 0],
        lambda: x.uniform_(),
        lambda: torch.randperm(3),
    ):
        with pytest.raises(RuntimeError, match="cannot be recorded"):
            recorder.record(work)
    assert x.tolist() == [1.0, 1.0, 1.0]
