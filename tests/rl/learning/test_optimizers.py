import numpy as np
import pytest
import torch

from tests.rl.rollouts import optimizer_of
from zpala.rl.learning.optimizers import Optimizer, clip_gradient_norm
from zpala.rl.models.flat_parameters import FlatParameters

NUMEL, STEPS = 64, 20


def gradients() -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(3)
    return [torch.randn(NUMEL, generator=generator) for _ in range(STEPS)]


def ones() -> torch.nn.ParameterList:
    """Returns three parameters, with 16, 32 and 16 elements."""
    return torch.nn.ParameterList(torch.ones(size) for size in (16, 32, 16))


def test_rmsprop_of_tensorflow_equals_a_numpy_reference() -> None:
    flat = FlatParameters(ones())
    optimizer = optimizer_of(flat, "rmsprop_tf", optimizer_epsilon=0.1, initial_square_average=0.75)
    x, v = np.ones(NUMEL), np.full(NUMEL, 0.75)
    for gradient in gradients():
        optimizer.step(flat.parameters, gradient, 0.03)
        g = gradient.numpy().astype(np.float64)
        v = 0.99 * v + 0.01 * g * g
        x = x - 0.03 * g / np.sqrt(v + 0.1)
    np.testing.assert_allclose(flat.parameters.numpy(), x, rtol=1e-5)
    np.testing.assert_allclose(optimizer.state["square_average"].numpy(), v, rtol=1e-5)
    assert optimizer.steps == STEPS


@pytest.mark.parametrize(("name", "has_kernel"), [("rmsprop", True), ("adam", True), ("adam", False)])
def test_it_equals_pytorchs_optimiser_also_without_the_private_kernel(
    name: str, has_kernel: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_kernel:
        monkeypatch.delattr(torch, "_fused_adam_")
    expected = torch.nn.Parameter(torch.ones(NUMEL))
    reference = (torch.optim.Adam if name == "adam" else torch.optim.RMSprop)([expected], lr=0.01, eps=0.1)
    flat = FlatParameters(ones())
    optimizer = optimizer_of(flat, name, optimizer_epsilon=0.1)
    for gradient in gradients():
        expected.grad = gradient
        reference.step()
        optimizer.step(flat.parameters, gradient, 0.01)
    torch.testing.assert_close(flat.parameters, expected.detach())


def test_soap_is_adam_in_the_eigenbasis_of_a_layers_inputs_and_a_copy_of_its_state_continues() -> None:
    """All gradients have the same singular vectors, of very different strength, so one power iteration finds them."""
    generator = torch.Generator().manual_seed(0)
    outputs, inputs = (torch.linalg.qr(torch.randn(size, 2, generator=generator)).Q for size in (3, 2))
    flat = FlatParameters(torch.nn.Linear(2, 3))
    flat.parameters.zero_()
    expected = torch.nn.Parameter(torch.zeros(3, 3))  # The last column is the bias.
    reference = torch.optim.Adam([expected], betas=(0.5, 0.99), eps=1e-8)
    optimizer = optimizer_of(flat, "soap", optimizer_epsilon=1e-8)
    for number in range(1, 101):
        rotated = outputs * (0.5 + torch.rand(2, generator=generator)) * torch.tensor([1.0, 1e-3])
        expected.grad = torch.cat([rotated, torch.randn(3, 1, generator=generator)], dim=1)
        reference.param_groups[0]["lr"] = 0.01 * min(1.0, number / 50)
        reference.step()
        weight, bias = flat.views(flat.gradients).values()
        weight.copy_(rotated @ inputs.T)
        bias.copy_(expected.grad[:, 2])
        optimizer.step(flat.parameters, flat.gradients, 0.01)
        if number == 60:  # A checkpoint and a peer give only these.
            earlier, optimizer = optimizer, optimizer_of(flat, "soap", optimizer_epsilon=1e-8)
            optimizer.steps = earlier.steps
            for name, vector in earlier.state.items():
                optimizer.state[name].copy_(vector)
    weight, bias = flat.named_parameters().values()
    torch.testing.assert_close(torch.cat([weight @ inputs, bias[:, None]], 1), expected.detach(), atol=2e-3, rtol=0)


def test_soap_gives_strong_directions_less_of_the_multiplier_but_at_least_the_rate_of_one_node() -> None:
    """The gradient is constant and diagonal, so each input is a direction, and Adam's step equals its learning rate."""
    squares = torch.tensor([75.0, 20.0, 4.0, 1.0])  # A quarter of their mean is 6.25.

    def step_with(multiplier: float) -> torch.Tensor:
        flat = FlatParameters(torch.nn.Linear(4, 4, bias=False))
        flat.parameters.zero_()
        optimizer = optimizer_of(flat, "soap", optimizer_epsilon=1e-8)
        optimizer.lr_multiplier = multiplier
        (gradient,) = flat.views(flat.gradients).values()
        gradient.copy_(squares.sqrt().diag())
        optimizer.step(flat.parameters, flat.gradients, multiplier)
        (weight,) = flat.named_parameters().values()
        return weight.diagonal()

    expected = torch.tensor([1.0, 3.0 * (6.25 / 20.0) ** 0.5, 3.0, 3.0])
    torch.testing.assert_close(step_with(3.0) / step_with(1.0), expected)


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


@pytest.mark.parametrize("name", ["adam", "rmsprop"])
def test_frozen_parts_and_their_state_stay_and_the_others_step_as_ever(name: str) -> None:
    module = ones()
    free, partly = FlatParameters(ones()), FlatParameters(module)
    optimizers = {flat: optimizer_of(flat, name) for flat in (free, partly)}
    vectors = {flat: [flat.parameters, *optimizer.state.values()] for flat, optimizer in optimizers.items()}
    before: list[torch.Tensor] = []
    for number, gradient in enumerate(gradients()):
        if number == 5:  # with moments that would still move them
            module[1].requires_grad_(False)
            before = [vector.clone() for vector in vectors[partly]]
        for flat, optimizer in optimizers.items():
            optimizer.step(flat.parameters, gradient, 0.01)
    for expected, found, then in zip(vectors[free], vectors[partly], before, strict=True):
        assert torch.equal(found[16:48], then[16:48])
        assert not torch.equal(expected[16:48], then[16:48])
        assert torch.equal(found[:16], expected[:16])
        assert torch.equal(found[48:], expected[48:])


def layers(name: str) -> tuple[FlatParameters, Optimizer]:
    torch.manual_seed(0)
    network = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Linear(4, 2))
    flat = FlatParameters(network)
    optimizer = optimizer_of(flat, name)
    optimizer.add_group(flat.span(network[1]), lr_factor=0.2)
    optimizer.delay_steps(True)
    optimizer.lr_multiplier = 3.0
    return flat, optimizer


@pytest.mark.parametrize("name", ["rmsprop", "adam", "soap"])
def test_planned_steps_equal_ordinary_ones_and_can_be_undone(name: str) -> None:
    (flat, planned), (expected, ordinary) = layers(name), layers(name)
    planned.steps = ordinary.steps = 1  # Only an ordinary first step would change SOAP's bases.
    plan = planned.plan(7, 0.1)
    for ahead in range(6):
        planned_gradients = flat.gradients.normal_()
        ordinary.step(expected.parameters, planned_gradients, 0.1)
        planned.planned_step(plan, ahead)
    backup = planned.backup()
    flat.gradients.fill_(torch.nan)
    planned.planned_step(plan, 6)
    planned.restore_unless(torch.tensor(False), backup)
    for optimizer in (planned, ordinary):
        optimizer.delay_steps(False)
    torch.testing.assert_close(flat.parameters, expected.parameters)
    assert all(vector.isfinite().all() for vector in planned.state.values())


def test_after_planned_steps_the_layers_take_turns_to_get_new_bases(monkeypatch: pytest.MonkeyPatch) -> None:
    _, soap = layers("soap")
    improved = []
    monkeypatch.setattr(soap, "_improve_basis", lambda matrix: improved.append((soap.steps, len(matrix.basis))))
    for _ in range(10):
        soap.count_planned(8)
        soap.catch_up()
    assert improved == [(8, 3), (8, 4), (24, 4), (48, 3), (64, 4)]
