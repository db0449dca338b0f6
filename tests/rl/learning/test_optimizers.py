from __future__ import annotations

import numpy as np
import pytest
import torch

from zpala.rl.learning.optimizers import Adam, OptimizerSettings, RMSprop, build_optimizer, clip_gradient_norm

NUMEL, STEPS = 64, 20


def gradients() -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(3)
    return [torch.randn(NUMEL, generator=generator) for _ in range(STEPS)]


@pytest.mark.parametrize("inside", [False, True])
@pytest.mark.parametrize("initial", [0.0, 1.0])
def test_rmsprop_equals_a_numpy_reference(inside: bool, initial: float) -> None:
    alpha, epsilon, lr = 0.9, 0.1, 0.03
    x, v = np.ones(NUMEL), np.full(NUMEL, initial)
    parameters = torch.ones(NUMEL)
    optimizer = RMSprop(
        NUMEL,
        settings=OptimizerSettings(
            alpha=alpha, epsilon=epsilon, epsilon_inside_root=inside, initial_square_average=initial
        ),
    )
    for gradient in gradients():
        optimizer.step(parameters, gradient, lr)
        g = gradient.numpy().astype(np.float64)
        v = alpha * v + (1 - alpha) * g * g
        x = x - lr * g / (np.sqrt(v + epsilon) if inside else np.sqrt(v) + epsilon)
    np.testing.assert_allclose(parameters.numpy(), x, rtol=1e-5)
    np.testing.assert_allclose(optimizer.state["square_average"].numpy(), v, rtol=1e-5)
    assert optimizer.steps == STEPS


def test_rmsprop_with_epsilon_outside_equals_torch() -> None:
    expected = torch.nn.Parameter(torch.ones(NUMEL))
    reference = torch.optim.RMSprop([expected], lr=0.01, alpha=0.99, eps=1e-5)
    parameters, optimizer = torch.ones(NUMEL), RMSprop(NUMEL, settings=OptimizerSettings(alpha=0.99, epsilon=1e-5))
    for gradient in gradients():
        expected.grad = gradient
        reference.step()
        optimizer.step(parameters, gradient, 0.01)
    torch.testing.assert_close(parameters, expected.detach())


def test_a_slot_that_starts_at_one_makes_the_first_step_small() -> None:
    """Without a history the first step is lr / sqrt(1 - alpha) = 10 lr; with v = 1 before, about lr for a gradient of 1."""
    steps = []
    for initial in (0.0, 1.0):
        parameters = torch.zeros(1)
        RMSprop(1, settings=OptimizerSettings(alpha=0.99, epsilon=1e-12, initial_square_average=initial)).step(
            parameters, torch.ones(1), 1.0
        )
        steps.append(-parameters.item())
    assert steps == pytest.approx([10.0, 1.0])


def test_adam_equals_torch() -> None:
    expected = torch.nn.Parameter(torch.ones(NUMEL))
    reference = torch.optim.Adam([expected], lr=0.01, betas=(0.8, 0.95), eps=1e-5)
    parameters, optimizer = (
        torch.ones(NUMEL),
        Adam(NUMEL, settings=OptimizerSettings(beta1=0.8, beta2=0.95, epsilon=1e-5)),
    )
    for gradient in gradients():
        expected.grad = gradient
        reference.step()
        optimizer.step(parameters, gradient, 0.01)
    torch.testing.assert_close(parameters, expected.detach())


def test_an_adopted_state_continues_exactly() -> None:
    stream = gradients()
    parameters, first = torch.ones(NUMEL), Adam(NUMEL)
    for gradient in stream[:10]:
        first.step(parameters, gradient, 0.01)
    adopted, second = parameters.clone(), Adam(NUMEL)
    for name, vector in first.state.items():
        second.state[name].copy_(vector)
    second.steps = first.steps
    for gradient in stream[10:]:
        first.step(parameters, gradient, 0.01)
        second.step(adopted, gradient, 0.01)
    assert torch.equal(parameters, adopted)


def test_settings_reach_the_optimizer() -> None:
    inside = build_optimizer(
        OptimizerSettings(epsilon=0.25, epsilon_inside_root=True, initial_square_average=0.75, alpha=0.0), 1
    )
    assert inside.state["square_average"].item() == 0.75
    parameters = torch.zeros(1)
    inside.step(parameters, torch.full((1,), 2.0), 1.0)
    assert parameters.item() == pytest.approx(-2.0 / 4.25**0.5)
    assert set(build_optimizer(OptimizerSettings(name="adam"), 1).state) == {"first_moment", "second_moment"}


def test_clipping() -> None:
    vector = torch.tensor([3.0, 4.0])
    assert clip_gradient_norm(vector, 10.0).item() == 5.0
    assert vector.tolist() == [3.0, 4.0]
    assert clip_gradient_norm(vector, 0.5).item() == 5.0
    assert vector.tolist() == pytest.approx([0.3, 0.4])


def test_a_limit_that_may_change_clips_to_the_same_bits() -> None:
    generator = torch.Generator().manual_seed(1)
    for limit in (0.5, 0.3, 1e-3):
        constant = torch.randn(1000, generator=generator)
        changing = constant.clone()
        clip_gradient_norm(constant, limit)
        clip_gradient_norm(changing, torch.full((), limit))
        assert torch.equal(constant, changing)


@pytest.mark.parametrize("kind", [Adam, RMSprop])
def test_frozen_parts_and_their_state_stay_and_the_others_step_as_ever(kind: type[Adam | RMSprop]) -> None:
    parts = [slice(0, NUMEL)]
    vectors = [torch.ones(NUMEL), torch.ones(NUMEL)]
    free, partly = kind(NUMEL), kind(NUMEL, learning=lambda: parts)
    before: list[torch.Tensor] = []
    for number, gradient in enumerate(gradients()):
        if number == 5:  # with moments that would still move them
            parts, before = (
                [slice(0, 16), slice(48, NUMEL)],
                [tensor.clone() for tensor in (vectors[1], *partly.state.values())],
            )
        for optimizer, vector in zip((free, partly), vectors, strict=True):
            optimizer.step(vector, gradient, 0.01)
    for expected, found, then in zip(
        (vectors[0], *free.state.values()), (vectors[1], *partly.state.values()), before, strict=True
    ):
        assert torch.equal(found[16:48], then[16:48])
        assert not torch.equal(expected[16:48], then[16:48])
        assert torch.equal(found[:16], expected[:16])
        assert torch.equal(found[48:], expected[48:])
