"""The user's term in the loss of A2C and PPO: the tensors that it gets, and the checks around it.

The checks catch the mistakes with which a term would have no effect, or another effect in a CUDA graph.
"""

import logging
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from zpala.errors import ConfigError
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.executor import Executor

TERM = "extra_loss"  # the name under which the term itself is logged
_SHIPPED_STATISTICS = {
    "policy_loss",
    "value_loss",
    "entropy",
    "explained_variance",
    "grad_norm",
    "approx_kl",
    "clip_fraction",
    "minibatches",
}

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class LossBatch:
    """The B steps of one optimiser step, with the results of its forward pass. ``extra_loss`` gets it.

    For A2C, these are the steps of the rollout, or those of ``envs_per_step`` environments. For PPO, they are a
    minibatch. All tensors are on the network's device. Don't change them in place.

    Attributes:
        features: The input of the policy's head, f32[B, F]: the output of the trunk, or of its LSTM. It has a gradient.
        critic_features: The input of the value's head, f32[B, F]. Without a separate critic, it is ``features``.
        policy: The policy's outputs f32[B, P], such as logits, with a gradient. ``network.distribution`` reads them.
        values: The critic's values f32[B], with a gradient.
        observations: The observations [B, ...] as the rollout stores them. ``network.inputs`` prepares them.
        actions: The actions [B, ...]. With ``network.squash_actions``, they are the samples before tanh.
        rewards: The rewards f32[B], after any clipping or scaling.
        returns: The targets of the values, f32[B].
        terminated: Whether the step reached a terminal state, bool[B].
        truncated: Whether the trajectory is cut off after the step, bool[B].
        valid: Whether there is a step to learn from, bool[B]. ``mean`` leaves out the others.
        extra: The tensors [B, ...] of ``rollout.extra``, by name.
        progress: The completed share of the run, a f32 scalar from 0 to 1.
        num_steps: The number T of consecutive steps of each environment. It is 1 in PPO without an LSTM.
        logged: The values that ``log`` has got, by name.

    Example:
        ```python
        errors = self.network.extra_module(batch.features).squeeze(-1) - batch.rewards
        batch.log(reward_error=batch.mean(errors.abs()))
        return batch.mean(errors.square())
        ```
    """

    features: Tensor
    critic_features: Tensor
    policy: Tensor
    values: Tensor
    observations: Tensor
    actions: Tensor
    rewards: Tensor
    returns: Tensor
    terminated: Tensor
    truncated: Tensor
    valid: Tensor
    extra: Mapping[str, Tensor]
    progress: Tensor
    num_steps: int
    logged: dict[str, Tensor] = field(default_factory=dict)

    def mean(self, numbers: Tensor) -> Tensor:
        """Returns the mean of ``numbers`` [B] over the valid steps, as a f32 scalar.

        Raises:
            ValueError: ``numbers`` has another shape.
        """
        if numbers.shape != self.valid.shape:
            raise ValueError(f"mean needs one number per step, {list(self.valid.shape)}, not {list(numbers.shape)}")
        return torch.where(self.valid, numbers.float(), 0.0).sum() / self.valid.sum().clamp(min=1)

    def by_step(self, tensor: Tensor) -> Tensor:
        """Returns ``tensor`` [B, ...] as [T, N, ...], in which a row follows the previous one in time."""
        return tensor.reshape(self.num_steps, -1, *tensor.shape[1:])

    def log(self, **scalars: Tensor) -> None:
        """Logs each scalar tensor as ``losses/<name>``. Every call of ``extra_loss`` must log the same names."""
        self.logged.update(scalars)


class ExtraLoss:
    """Calls the ``hook`` of ``algorithm``, and checks its results. Create it before a subclass adds attributes."""

    def __init__(self, algorithm: Algorithm, hook: Callable[[LossBatch], Tensor | None]) -> None:
        self.progress = torch.zeros((), dtype=torch.float32, device=algorithm.device)
        self.names: list[str] = []  # the names of the logged values, known after the first call
        self._algorithm = algorithm
        self._hook = hook
        self._shipped_attributes = set(vars(algorithm))
        self._has_checked_modules = False

    def add_to(self, loss: Tensor, batch: LossBatch) -> tuple[Tensor, list[Tensor]]:
        """Returns ``loss`` plus the user's term, and the scalars to log in the order of ``names``."""
        algorithm = self._algorithm
        before = self.variant()
        term = self._hook(batch)
        if algorithm.executor.RECORDS and self.variant() != before:
            _log.warning("training runs without CUDA graphs, because extra_loss assigns to an attribute of self")
            algorithm.executor = Executor(algorithm.device)
        if term is None:
            return loss, self._logged(batch, torch.zeros_like(loss))
        logged = self._logged(batch, term)
        if batch.features.requires_grad and not term.requires_grad:
            raise self._error("returned a term without a gradient. Remove detach and no_grad, or return None")
        if term.requires_grad and not self._has_checked_modules:
            self._refuse_untrained_modules(term)
            self._has_checked_modules = True
        return loss + term, logged

    def split(self, numbers: Sequence[float]) -> tuple[list[float], dict[str, float]]:
        """Splits ``numbers`` into the algorithm's own, and the logged values at their end, by name."""
        start = len(numbers) - len(self.names)
        return list(numbers[:start]), dict(zip(self.names, numbers[start:], strict=True))

    def variant(self) -> Hashable:
        """Returns a key for CUDA graphs, which changes with the numbers and tensors that a subclass has added."""
        return tuple(
            (name, value.data_ptr() if isinstance(value, Tensor) else value)
            for name, value in vars(self._algorithm).items()
            if name not in self._shipped_attributes and isinstance(value, int | float | str | Tensor)
        )

    def _logged(self, batch: LossBatch, term: Tensor) -> list[Tensor]:
        if taken := batch.logged.keys() & {TERM, *_SHIPPED_STATISTICS}:
            raise self._error(f"logs {min(taken)}, which zpala logs already. Choose another name")
        scalars: dict[str, Any] = {TERM: term, **batch.logged}
        for name, scalar in scalars.items():
            if not isinstance(scalar, Tensor) or scalar.dim():
                given = f"has the shape {list(scalar.shape)}" if isinstance(scalar, Tensor) else f"is {scalar!r}"
                what = "its result" if name == TERM else f"the logged {name}"
                raise self._error(f"needs scalar tensors, but {what} {given}. batch.mean gives one")
        self.names = self.names or list(scalars)
        if scalars.keys() != set(self.names):
            changed = ", ".join(sorted(scalars.keys() ^ set(self.names)))
            raise self._error(f"logs {changed} only in some calls. Log it in all, with nan where it is unknown")
        return [scalars[name].detach().float() for name in self.names]

    def _refuse_untrained_modules(self, term: Tensor) -> None:
        """Raises ConfigError if ``term`` trains a module that is outside the network, and has no optimiser."""
        attributes = vars(self._algorithm)
        trained = set(self._algorithm.network.parameters())
        for optimizer in attributes.values():
            if isinstance(optimizer, torch.optim.Optimizer):
                trained.update(parameter for group in optimizer.param_groups for parameter in group["params"])
        for name, module in attributes.items():
            parameters = module.parameters() if isinstance(module, nn.Module) else ()
            outside = [parameter for parameter in parameters if parameter.requires_grad and parameter not in trained]
            gradients = torch.autograd.grad(term, outside, retain_graph=True, allow_unused=True) if outside else ()
            if any(gradient is not None for gradient in gradients):
                raise self._error(
                    f"uses self.{name}, which no optimiser trains. Return it from extra_module, and call "
                    f"self.network.extra_module. To keep it fixed, call self.{name}.requires_grad_(False)"
                )

    def _error(self, problem: str) -> ConfigError:
        return ConfigError(f"{self._algorithm.settings.label}: extra_loss {problem}.")
