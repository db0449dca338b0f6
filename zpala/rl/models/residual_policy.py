"""A residual policy, which corrects the user's controller. The controller's action is stored with every observation.

The residual starts at 0, so a new agent acts like the controller, even if the controller is stateful. This is residual
reinforcement learning (Silver et al. 2018, arXiv 1812.06298; Johannink et al. 2019, arXiv 1812.03201).

These classes are stateless, so a node that resumes or joins late needs only the parameters.
"""

import math

import torch
from torch import Tensor, nn

from zpala.rl.action_spaces import ActionSpace, Box
from zpala.rl.models.distributions import LogProbsAndEntropy, SquashedGaussian
from zpala.rl.models.trunks import part_of
from zpala.rl.spec import ControllerObservationLayout

PREFERENCE = 9.0  # the odds with which a new policy takes the controller's discrete choice
INITIAL_LOG_STD = -1.5  # A new policy explores with about a tenth of the actions' range.


class ResidualGaussian(SquashedGaussian):
    """The action distribution of a residual policy: the action of the user's controller plus a squashed Gaussian.

    The residual is at most ``limit`` times the range of ``space``, and the sum is clipped to ``space``. The
    distribution's parameters f32[B, 3 D] and its samples f32[B, 2 D] end with the controller's action.
    """

    def __init__(self, space: Box, limit: float) -> None:
        if not space.is_bounded:
            raise ValueError("a correction of the controller needs actions with finite bounds. Add --compare-only")
        super().__init__(space.low, space.high)
        self._reach = 2.0 * limit  # the largest residual, in units of half the action range
        # If ``limit`` exceeds 0.5, the Gaussian is scaled down, so that it explores no more than with a limit of 0.5.
        self._stretch = max(1.0, self._reach)

    @property
    def draw_shape(self) -> tuple[int, ...]:
        return (2 * self._dimensions,)

    def around(self, outputs: Tensor, controller: Tensor) -> Tensor:
        """Appends the action of the user's controller to a policy head's ``outputs`` f32[B, 2 D], giving f32[B, 3 D].

        It also rescales the means and standard deviations, so that a new policy explores close to that action.
        """
        mean, log_std = outputs.chunk(2, dim=-1)
        return torch.cat([mean / self._stretch, log_std + (INITIAL_LOG_STD - math.log(self._stretch)), controller], -1)

    def draw(self, outputs: Tensor, noise: Tensor) -> Tensor:
        gaussian, controller = self._split(outputs)
        return torch.cat([super().draw(gaussian, noise), controller], dim=-1)

    def mode(self, outputs: Tensor) -> Tensor:
        gaussian, controller = self._split(outputs)
        return torch.cat([super().mode(gaussian), controller], dim=-1)

    def evaluate(self, outputs: Tensor, draws: Tensor) -> LogProbsAndEntropy:
        return super().evaluate(self._split(outputs)[0], self._split(draws)[0])

    def actions(self, draws: Tensor) -> Tensor:
        unsquashed, controller = self._split(draws)
        return self.bounds.shifted(controller, self._clipped(self._reach * unsquashed.tanh(), controller))

    def sample_in_units(self, outputs: Tensor, noise: Tensor) -> tuple[Tensor, Tensor]:
        """Returns clipped corrections f32[B, D] to the user's controller, and their log-densities.

        Their unit is half the action range. Noise that is clipped at an action bound doesn't explore. So the squared
        excess is added to the log-density, which reduces the entropy bonus.
        """
        gaussian, controller = self._split(outputs)
        squashed, log_densities = super().sample_in_units(gaussian, noise)
        wanted = self._reach * squashed
        corrections = self._clipped(wanted, controller)
        excess = 2.0 * (wanted - corrections).square().sum(-1)
        return corrections, log_densities - self._dimensions * math.log(self._stretch) + excess

    def penalty(self, outputs: Tensor, weights: Tensor) -> Tensor:
        """Returns an L2 penalty on the corrections c to the user's controller, to be weighted by the critic's noise.

            penalty = sum over actions mean(c^2) / (1 + 4 mean(c^2) / variance(controller's action))

        So the policy deviates from the controller only where the gain exceeds that noise. The divisor has no gradient.
        It weakens the penalty once the corrections are large compared with the standard deviation of the controller's
        action. If the controller is constant, its variance is 0, and the penalty vanishes. The means over the batch use
        the ``weights`` f32[B].
        """
        weights = weights.unsqueeze(-1)
        corrections = self._reach * outputs[..., : self._dimensions].tanh()
        squares = (weights * corrections.square()).sum(0)
        controller = self.bounds.in_units(self._split(outputs)[1]).detach()
        deviations = controller - (weights * controller).sum(0)
        variances = (weights * deviations.square()).sum(0) + 1e-8
        return (squares / (1.0 + 4.0 * squares.detach() / variances)).sum()

    def describe(self) -> str:
        return f"correction {self._dimensions} within {self._reach / 2:g}"

    def _split(self, tensor: Tensor) -> tuple[Tensor, Tensor]:
        return tensor[..., : -self._dimensions], tensor[..., -self._dimensions :]

    def _clipped(self, corrections: Tensor, controller: Tensor) -> Tensor:
        position = self.bounds.in_units(controller).clamp(-1.0, 1.0)
        return corrections.clamp(-1.0 - position, 1.0 - position)


class ControllerActionReader(nn.Module):
    """Reads the action of the user's controller from stored observations, and centres the policy on that action."""

    def __init__(self, row: ControllerObservationLayout, space: ActionSpace) -> None:
        super().__init__()
        self._part = row.action
        self.gaussian = ResidualGaussian(space, row.limit) if isinstance(space, Box) else None
        sizes = () if isinstance(space, Box) else space.sizes
        leads = [math.log(PREFERENCE * max(1, size - 1)) for size in sizes for _ in range(size)]
        self._leads: Tensor  # the logit bonus for the controller's discrete choices
        self.register_buffer("_leads", torch.tensor(leads, dtype=torch.float32), persistent=False)

    def forward(self, observation: Tensor) -> Tensor:
        """Returns the actions of the user's controller as f32[B, D], between -1 and 1 or as one-hot vectors."""
        actions = part_of(observation, self._part)
        return actions if self.gaussian is None else self.gaussian.bounds.in_units(actions)

    def centred(self, outputs: Tensor, observation: Tensor) -> Tensor:
        """Returns distribution parameters whose mode is the action of the user's controller if ``outputs`` are 0."""
        actions = part_of(observation, self._part)
        return outputs + self._leads * actions if self.gaussian is None else self.gaussian.around(outputs, actions)
