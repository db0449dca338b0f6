"""All algorithms learn on a pretended CUDA device as on the CPU, without mixing devices and without unknown waits."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import torch

from examples.custom_algorithm import Reinforce, ReinforceSettings
from tests.rl.learning.test_cuda_graphs import BOX, CASES, GROUPS, STEPS, Case, agent_of, learn
from tests.rl.pretended_cuda import CPU, CUDA, PretendedCuda, install
from tests.rl.rollouts import spec
from zpala.config.precedence import load_config
from zpala.environments.stepping.preflight import find_format
from zpala.node.setup.build import create_algorithm
from zpala.node.state.averaged_model import TrainingStateAdapter
from zpala.node.state.training_state import TrainingState
from zpala.results.rollouts import load_agent
from zpala.rl.action_spaces import Box
from zpala.rl.learning.cuda_graphs import CudaRecorder
from zpala.rl.models.distributions import SquashedGaussian
from zpala.rl.models.normalizer import Normalizer
from zpala.rl.spec import EnvironmentSpec

UPDATES = 3  # without an end of an episode in time, with some, and with reset steps


def variant(
    name: str, given: EnvironmentSpec | None = None, network: dict[str, Any] | None = None, **settings: object
) -> Case:
    """A case of ``CASES`` with another environment, other options of the network or other settings."""
    kind, before, environment, options, functions = CASES[name]
    return (
        kind,
        before.model_copy(update=settings),
        given or environment,
        options if network is None else network,
        functions,
    )


BYTES = spec((3,), "uint8")  # noise is a mask, too
FAR = replace(BOX, actions=Box((0.0, -2.0), (1000.0, 2.0)))
NORMALIZED = {"normalize_observations": True}
VARIANTS: dict[str, Case] = {
    **CASES,
    "a2c far bounds": variant("a2c", FAR),
    "ppo values clipped": variant("ppo", clip_range_values=0.2),
    **{f"{name} normalized": variant(name, network=NORMALIZED) for name in ("ppo", "dqn", "sac")},
    **{f"{name} masked": variant(name, BYTES.with_masks()) for name in ("a2c", "ppo", "dqn")},
    "a2c background": variant("a2c images", network={"name": "small_cnn", **NORMALIZED}),
    "a2c soap": variant("a2c images", network={"name": "small_cnn", **NORMALIZED}, optimizer="soap"),
    "own": (Reinforce, ReinforceSettings(gamma=0.9), spec(), {}, set()),
}


def known_waits(optimizer_steps: int) -> Counter[str]:
    """Of acting and learning from one rollout, at most."""
    every_step = ("DQN.learn", "SAC.learn")  # is the gradient finite?
    return Counter(
        {
            "Rollout.set_actions": STEPS * len(GROUPS),
            **dict.fromkeys(("A2C.update", "NStepQ.update"), 1),
            **dict.fromkeys(
                ("", "learn_from", "Algorithm.minimize", "Algorithm.minimize.<locals>.<dictcomp>"), 100
            ),  # callers of the example's functions
            "_update_normalizer": 2,  # Without graphs, it uploads the observations and their mask.
            **dict.fromkeys(every_step, optimizer_steps + 1),
            "PPO.update": optimizer_steps + 2,  # the explained variance, and a last gradient that exceeds ``target_kl``
        }
    )


@pytest.fixture
def cuda(monkeypatch: pytest.MonkeyPatch) -> PretendedCuda:
    return install(monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("name", VARIANTS)
def test_learning_on_a_gpu_equals_learning_on_the_cpu(name: str, cuda: PretendedCuda) -> None:
    case = VARIANTS[name]
    expected = list(learn(agent_of(case, CPU), case[2], CPU, UPDATES))
    with cuda:
        agent = agent_of(case, CUDA)
        steps = 0
        for number, found in enumerate(learn(agent, case[2], CUDA, UPDATES)):
            unknown = cuda.waits - known_waits(agent.optimizer.steps - steps)
            assert number == 0 or not unknown, "the host waits for the device"  # at first constants are copied
            for one, other in zip(found, expected[number], strict=True):
                torch.testing.assert_close(one.cpu(), other, rtol=1e-4, atol=1e-5)
            cuda.waits.clear()
            steps = agent.optimizer.steps


@pytest.mark.slow
def test_damped_and_delayed_steps_on_a_gpu_reach_the_snapshot_as_on_the_cpu(cuda: PretendedCuda) -> None:
    case = VARIANTS["a2c soap"]

    def snapshot_on(device: torch.device) -> torch.Tensor:
        agent = agent_of(case, device)
        agent.optimizer.delay_steps(True)
        agent.optimizer.lr_multiplier = 4.0
        list(learn(agent, case[2], device, UPDATES))
        snapshot = torch.empty(agent.flat.numel)
        TrainingStateAdapter(TrainingState(agent)).copy_parameters(snapshot)
        assert not torch.equal(snapshot, agent.flat.parameters.cpu())
        return snapshot

    expected = snapshot_on(CPU)
    with cuda:
        torch.testing.assert_close(snapshot_on(CUDA), expected, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("name", ["a2c", "ppo", "dqn"])
def test_evaluation_on_a_gpu_equals_that_on_the_cpu(
    name: str, cuda: PretendedCuda, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.backends.cudnn, "allow_tf32", True)
    config = load_config(None, {"algorithm.name": name, "network.lstm_size": 128 if name == "ppo" else 0})
    given = find_format(config.environment).spec
    observations, begins = (
        torch.randn(5, 4, generator=torch.Generator().manual_seed(1)),
        torch.ones(5, dtype=torch.bool),
    )
    parameters = {
        name: tensor.numpy() for name, tensor in create_algorithm(config, given, 0, CPU).flat.named_parameters().items()
    }
    with cuda:
        agents = [load_agent(config, given, parameters, device) for device in (CPU, CUDA)]
        one, other = (
            [agent.choose(observations, begins, torch.Generator().manual_seed(2)) for _ in range(3)] for agent in agents
        )
    assert [actions.tolist() for actions in one] == [actions.tolist() for actions in other]
    assert torch.backends.cudnn.conv.fp32_precision == "ieee", "as in training"
    assert not torch.backends.cudnn.allow_tf32, "a user's code can still read it"


def test_a_deterministic_run_finds_the_origin_of_its_observations(cuda: PretendedCuda) -> None:
    torch.use_deterministic_algorithms(True)
    try:
        with cuda:
            normalizer = Normalizer(2).to(CUDA)
            normalizer.start(torch.tensor([[1.0, 9.0], [2.0, 4.0], [7.0, 5.0]]).to(CUDA))
            assert normalizer.origin.tolist() == [2.0, 5.0]
    finally:
        torch.use_deterministic_algorithms(False)


def test_actions_have_gradients_after_acting_in_inference_mode(cuda: PretendedCuda) -> None:
    distribution = SquashedGaussian([0.0], [6.0])
    with cuda:
        draws = torch.zeros(1, 1, device=CUDA, requires_grad=True)
        with torch.inference_mode():
            distribution.actions(draws)
        (gradient,) = torch.autograd.grad(distribution.actions(draws).sum(), draws)
        assert gradient.item() == 3.0


def test_learning_is_recorded_after_acting_and_each_keeps_its_mode(cuda: PretendedCuda) -> None:
    def modes() -> tuple[bool, bool]:
        return torch.is_inference_mode_enabled(), torch.is_grad_enabled()

    recorder = CudaRecorder(CUDA)
    for mode in (torch.inference_mode(), torch.no_grad(), torch.enable_grad()):
        with mode:
            assert recorder.record(modes)() == modes()


def test_the_pretended_device_mixes_nothing_and_notices_every_wait(cuda: PretendedCuda) -> None:
    with cuda:
        x, index = torch.ones(3, device=CUDA), torch.tensor([0, 2, 1])
        mixed: list[Callable[[], object]] = [
            lambda: x + index,
            lambda: x.clamp(max=torch.tensor(1.0)),
            lambda: index[x.long()],
            lambda: torch.cat([x, index]),
        ]
        for work in mixed:
            with pytest.raises(RuntimeError, match="mixes devices"):
                work()
        cuda.waits.clear()
        x.copy_(index, non_blocking=True)
        x[index.to(CUDA, non_blocking=True)] += 1.0
        assert not cuda.waits
        waits: list[Callable[[], object]] = [
            lambda: x.tolist(),
            lambda: x.sum().item(),
            lambda: x.nonzero(),
            lambda: x[x > 0],
            lambda: x[index],
            lambda: bool(x[1] > 0),
            lambda: x.copy_(index),
        ]
        for number, work in enumerate(waits, 1):
            work()
            assert cuda.waits.total() == number


def test_the_pretended_device_has_its_own_generators(cuda: PretendedCuda) -> None:
    with cuda:
        for device, other in ((CPU, CUDA), (CUDA, CPU)):
            torch.rand(1, device=device, generator=torch.Generator(device))
            with pytest.raises(RuntimeError, match="generator of the other device"):
                torch.rand(1, device=device, generator=torch.Generator(other))


def test_the_pretended_device_notices_pinned_memory_that_changes_during_a_copy(cuda: PretendedCuda) -> None:
    with cuda:
        for source in (torch.zeros(3, pin_memory=True), torch.zeros(3).pin_memory()):
            copy = source[1:].to(CUDA, non_blocking=True)
            source.numpy()[2] = 1.0
            with pytest.raises(RuntimeError, match="pinned memory has changed"):
                copy.cpu()


def test_the_pretended_device_records_no_copy_from_the_host(cuda: PretendedCuda) -> None:
    with cuda, pytest.raises(RuntimeError, match="cannot be recorded"):
        CudaRecorder(CUDA).record(lambda: torch.ones(1).to(CUDA, non_blocking=True))
