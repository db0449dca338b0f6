"""The state of optimisers in a process that joins late."""

from collections.abc import Callable, Iterable
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim

from zpala.averaging.flat_model import FlatModel
from zpala.averaging.optimizer_state_transfer import OptimizerStateCopier


class Lion(optim.Optimizer):
    """An optimiser of one's own, with a moment and a counter that is no tensor."""

    def __init__(self, params: Iterable[Tensor]) -> None:
        super().__init__(params, {"lr": 0.01})

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> None:  # type: ignore[override]
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            state.setdefault("moment", torch.zeros_like(parameter))
            state["count"] = state.get("count", 0) + 1
            parameter.sub_(0.01 * (0.9 * state["moment"] + 0.1 * parameter.grad).sign())
            state["moment"].mul_(0.99).add_(parameter.grad, alpha=0.01)


class Tuned(optim.AdamW):
    pass


class Counting(Lion):
    """Counts its steps in the group, not for each parameter."""

    def step(self, closure: Callable[[], float] | None = None) -> None:  # type: ignore[override]
        super().step()
        self.param_groups[0]["steps"] = self.param_groups[0].get("steps", 0) + 1


class Wrapper(optim.Optimizer):
    """Forwards to another optimiser, as Accelerate's does."""

    def __init__(self, optimizer: optim.Optimizer) -> None:
        self.optimizer = optimizer

    state = property(lambda self: self.optimizer.state)
    param_groups = property(lambda self: self.optimizer.param_groups)

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        self.optimizer.step(closure)


OPTIMIZERS: dict[str, Callable[[Iterable[Tensor]], optim.Optimizer]] = {
    "Adam": lambda parameters: optim.Adam(parameters, amsgrad=True, fused=True),
    "NAdam": optim.NAdam,
    "Adamax": optim.Adamax,
    "Adagrad": lambda parameters: optim.Adagrad(parameters, initial_accumulator_value=0.1),
    "RMSprop": lambda parameters: optim.RMSprop(parameters, momentum=0.9, centered=True),
    "Rprop": optim.Rprop,
    "SGD": lambda parameters: optim.SGD(parameters, momentum=0.9),
    "subclass": Tuned,
    "wrapper": lambda parameters: Wrapper(Tuned(parameters)),
    "own": Lion,
}


def train(model: nn.Module, optimizer: optim.Optimizer, steps: int) -> None:
    for step in range(steps):
        for parameter in model.parameters():
            parameter.grad = torch.full_like(parameter, step - 1.5)
        optimizer.step()


def copy_state(donor: OptimizerStateCopier, joiner: OptimizerStateCopier) -> None:
    assert (donor.names, donor.sizes) == (joiner.names, joiner.sizes)
    vectors = {name: torch.full((size,), 7.0) for name, size in donor.sizes.items()}
    donor.capture(vectors)
    joiner.load(vectors)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_new_process_continues_with_the_state_of_the_other(name: str) -> None:
    """Both make the same next steps. A scheduler replaces ``step`` of its optimiser."""
    old, new = nn.Linear(3, 2), nn.Linear(3, 2)
    old_optimizer, new_optimizer = (OPTIMIZERS[name](model.parameters()) for model in (old, new))
    for optimizer in (old_optimizer, new_optimizer):
        optim.lr_scheduler.ConstantLR(getattr(optimizer, "optimizer", optimizer), factor=1.0)
    states = [
        OptimizerStateCopier([optimizer], FlatModel(model))
        for model, optimizer in ((old, old_optimizer), (new, new_optimizer))
    ]
    assert states[1].steps == 0
    train(old, old_optimizer, 4)
    copy_state(*states)
    new.load_state_dict(old.state_dict())
    for model, optimizer in ((old, old_optimizer), (new, new_optimizer)):
        train(model, optimizer, 3)
    torch.testing.assert_close(new.state_dict(), old.state_dict(), rtol=0, atol=0)
    assert OptimizerStateCopier([old_optimizer], FlatModel(old)).steps == (1 if name in ("SGD", "own") else 7)


def test_finding_the_state_of_an_optimizer_calls_none_of_its_hooks() -> None:
    model, calls = nn.Linear(3, 2), []
    optimizer = optim.Adam(model.parameters())
    optimizer.register_step_pre_hook(lambda *_: calls.append("before"))
    optimizer.register_step_post_hook(lambda *_: calls.append("after"))
    assert OptimizerStateCopier([optimizer], FlatModel(model)).names == "exp_avg exp_avg_sq step"
    assert not calls


def test_several_optimizers_have_a_part_of_the_model_each() -> None:
    """What has no state in the old process has none in the new one."""

    def build() -> tuple[nn.Sequential, list[optim.Optimizer], OptimizerStateCopier]:
        model = nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 3), nn.Linear(3, 1))
        optimizers = [
            optim.Adam(model[0].parameters()),
            optim.SGD(model[1].parameters(), momentum=0.9),
            optim.Adam(model[2].parameters()),
        ]
        return model, optimizers, OptimizerStateCopier(optimizers, FlatModel(model))

    (old, old_optimizers, donor), (new, new_optimizers, joiner) = build(), build()
    train(old, old_optimizers[0], 2)
    train(old, old_optimizers[1], 3)
    train(new, new_optimizers[2], 1)
    old_optimizers[0].load_state_dict(old_optimizers[0].state_dict())  # as from a checkpoint
    copy_state(donor, joiner)
    for before, after in zip(old_optimizers, new_optimizers, strict=True):
        torch.testing.assert_close(after.state_dict()["state"], before.state_dict()["state"], rtol=0, atol=0)


@pytest.mark.parametrize("optimizer", [optim.Adafactor, optim.LBFGS, Counting])
def test_a_state_that_cannot_be_copied_is_a_warning(
    optimizer: type[optim.Optimizer], caplog: pytest.LogCaptureFixture
) -> None:
    model = nn.Linear(3, 2)
    states = OptimizerStateCopier([optimizer(model.parameters())], FlatModel(model))  # type: ignore[call-arg]
    assert f"the state of the optimizer {optimizer.__name__} can't be copied" in caplog.text
    copy_state(states, states)
