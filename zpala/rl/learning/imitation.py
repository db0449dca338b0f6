"""Starts training from the user's controller, without holding the agent at the controller's level.

1. The controller plays the first env_steps, which are called the *opening*, and the policy is fitted to its actions.
2. Then the agent plays. The controller still proposes an action for every observation, as in DAgger (Ross et al.
   2011, arXiv 1011.0686). The policy's loss has a further term, its distance from these proposals.
3. The weight of that term fades to 0, as in kickstarting (Schmitt et al. 2018, arXiv 1803.03835). But the fading
   starts again whenever the agent's episodes since its start are, on average, far worse than the controller's.
   That stops for good once they are as good as the controller's, over the fading and at least as long after it.

The third rule serves tasks in which a mistake costs far more than the controller could be improved by. An agent
that is left alone there forgets the controller, and never finds its way back. The rule doesn't apply to a controller
that always proposes the same action, because an agent can find that again by itself.
"""

from __future__ import annotations

import logging
import statistics
from collections import Counter
from collections.abc import Mapping
from enum import IntEnum

import torch
from torch import Tensor

from zpala.rl.rollout import PerStep, Rollout
from zpala.rl.spec import EnvironmentSpec

OPENING_STEPS = 500  # The opening has this many env_steps, or one batch if that is more.
FADING_OPENINGS = 2  # The fading lasts this many times as long as the opening.
FADINGS_UNTIL_RELEASE = 2  # An agent that learns alone may need some time to lose what it has imitated.
TOLERANCE = 0.5  # A return is far worse if it is below the controller's worst by this share of that one's size.
# If the controller has ended no episode in the opening, one simulator goes on, up to this share of the budget.
FIRST_EPISODE_SHARE = 0.2

# Names of the tensors that are stored with each step. Their spaces tell them from those of an algorithm.
PROPOSALS = "proposed actions"
GUIDANCE = "guidance of the controller"
# Through these two, nodes that share their steps fade together.
FADING_START = "start of the fading"
IS_RELEASED = "is released"
_STATE = "imitation"

_log = logging.getLogger(__name__)


class Guidance(IntEnum):
    """The controller's part in a step."""

    NONE = 0
    PROPOSED = 1
    PLAYED = 2


class Imitation:
    """Decides in which steps the controller plays, and how much the policy imitates it.

    ``batch_size`` is the number of env_steps in one update of the run. All other counts are those of all nodes, too.
    """

    def __init__(self, spec: EnvironmentSpec, batch_size: int) -> None:
        self._spec = spec
        self._opening = max(OPENING_STEPS, batch_size)
        # A batch has fewer env_steps than cells if an agent is absent, or a step only resets.
        self._opening_end = max(OPENING_STEPS, batch_size // 2)
        self._fading_start = self._opening
        self._is_released = False  # whether the fading can't start again
        # the number and the summed return of the agent's episodes since the fading has started
        self._episodes = 0
        self._total_return = 0.0
        self._controller_returns: list[float] = []
        self._first_proposal: Tensor | None = None
        self._proposals_vary = False
        self._played: Counter[int] = Counter()  # the controller's steps in each environment's running episode
        self._env_steps = 0
        self._progress = 0.0
        self._has_told_of_shortfall = False

    def per_step(self) -> dict[str, PerStep]:
        actions = self._spec.actions
        flag = PerStep(torch.uint8)
        proposals = PerStep(actions.dtype, actions.shape)
        return {PROPOSALS: proposals, GUIDANCE: flag, FADING_START: PerStep(torch.int64), IS_RELEASED: flag}

    @property
    def is_opening(self) -> bool:
        return self._env_steps < self._opening_end

    @property
    def is_over(self) -> bool:
        """Whether no further proposals are needed."""
        return self._is_released and not self.weight

    @property
    def openings(self) -> float:
        """The run's env_steps so far, as a multiple of the opening's."""
        return self._env_steps / self._opening

    @property
    def weight(self) -> float:
        """The weight of the imitation, which falls from 1 to 0."""
        return min(max(1.0 - self._fadings, 0.0), 1.0) ** 2

    def follow(self, env_steps: int, progress: float) -> None:
        """Notes the run's ``env_steps``, and the used share of its budget."""
        self._env_steps = env_steps
        self._progress = progress
        if self._wants_episode and self._played[0]:
            self._start_fading(env_steps)

    def hold(self) -> None:
        """Keeps the fading from passing its middle, because the algorithm can't learn from rewards yet."""
        self._start_fading(self._env_steps - FADING_OPENINGS * self._opening // 2)

    def guide(self, rollout: Rollout, t: int, columns: slice, proposals: Tensor) -> None:
        """Stores the ``proposals`` for these cells, and replaces their actions where the controller plays."""
        guidance = rollout.extra[GUIDANCE][t]
        guidance[columns] = Guidance.NONE if self.is_over else Guidance.PROPOSED
        rollout.extra[PROPOSALS][t, columns].copy_(proposals)
        rollout.extra[FADING_START][t, columns] = self._fading_start
        rollout.extra[IS_RELEASED][t, columns] = self._is_released
        agents = self._spec.agents
        if self.is_opening:
            stop = columns.stop
        elif columns.start == 0 and self._wants_episode:
            stop = agents
        else:
            return
        rollout.set_actions(t, columns.start, stop, proposals[: stop - columns.start])
        guidance[columns.start : stop] = Guidance.PLAYED
        self._played.update(range(columns.start // agents, stop // agents))
        if self._first_proposal is None:
            self._first_proposal = proposals[0].clone()
        self._proposals_vary |= bool((proposals != self._first_proposal).any())

    def episode_ended(self, environment: int, return_: float, length: int, has_crashed: bool) -> None:
        """Compares an episode of the agent with those of the controller, or adds it to these."""
        played = self._played.pop(environment, 0)
        if played >= length and not has_crashed:
            self._controller_returns.append(return_)
        elif not (played or self._is_released) and self._controller_returns:
            self._judge(return_, has_crashed)

    def restarted(self) -> None:
        self._played.clear()

    def forget_controller(self) -> None:
        """Forgets the controller's returns, because the controller or the task has changed."""
        self._controller_returns.clear()

    def learn_of_peers(self, rollout: Rollout) -> None:
        """Takes over the state of the nodes that have made the steps in ``rollout``."""
        valid = rollout.valid
        if not self._is_released and valid.any():
            self._start_fading(int(rollout.extra[FADING_START].cpu()[valid].max()))
            self._is_released = bool(rollout.extra[IS_RELEASED].cpu()[valid].any())

    def state(self) -> dict[str, Tensor]:
        integers = (self._fading_start, self._is_released, self._proposals_vary, self._episodes)
        return {_STATE: torch.tensor((*integers, self._total_return, *self._controller_returns), dtype=torch.float64)}

    def load_state(self, state: Mapping[str, Tensor]) -> None:
        if _STATE in state:  # The run may have had no controller so far.
            self._fading_start, is_released, proposals_vary, self._episodes = state[_STATE][:4].long().tolist()
            self._total_return, *self._controller_returns = state[_STATE][4:].tolist()
            self._is_released = bool(is_released)
            self._proposals_vary = bool(proposals_vary)

    @property
    def _wants_episode(self) -> bool:
        return not (self._controller_returns or self._is_released) and self._progress < FIRST_EPISODE_SHARE

    @property
    def _fadings(self) -> float:
        """The env_steps since the fading has started, as a multiple of its length."""
        return (self._env_steps - self._fading_start) / (FADING_OPENINGS * self._opening)

    def _start_fading(self, env_steps: int) -> None:
        if env_steps > self._fading_start:
            self._fading_start = env_steps
            self._episodes, self._total_return = 0, 0.0

    def _judge(self, return_: float, has_crashed: bool) -> None:
        controller_return = min(self._controller_returns)
        self._episodes += 1
        self._total_return += return_
        mean = self._total_return / self._episodes
        is_near = not has_crashed and mean >= controller_return - TOLERANCE * abs(controller_return)
        is_as_good = not has_crashed and mean >= statistics.fmean(self._controller_returns)
        if not self._proposals_vary or (is_as_good and self._fadings >= FADINGS_UNTIL_RELEASE):
            self._is_released = True
            _log.info("the policy will learn alone: its imitation of the controller fades for the last time")
        elif not is_near:
            self._start_fading(self._env_steps)
            if not self._has_told_of_shortfall:
                self._has_told_of_shortfall = True
                _log.info(
                    "the agent's %s is far worse than the controller's return of %.4g: the policy keeps imitating "
                    "while that is so. With --compare-only, the agent would learn alone",
                    "crash" if has_crashed else f"mean return of {mean:.4g}",
                    controller_return,
                )
