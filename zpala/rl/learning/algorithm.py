"""The interface between the learner and a learning algorithm. ``registry.ALGORITHMS`` has zpala's own.

One turn of the loop (``node/learner.py``, which knows no algorithm by name) is one update:

    algorithm.begin(rollout, progress)
    for every step t, for every actor's environments [start, stop):
        rollout.set_actions(t, start, stop, algorithm.act(rollout, t, start, stop))
    statistics = learn_from(algorithm, rollout, learning_rate, progress)  # calls algorithm.update
    gossip averages the parameters, or replaces them by another node's: then algorithm.adopted()

With workers and ``SUPPORTS_UNEVEN_STEPS``, no environment waits for another. Then ``begin`` and ``act`` get a rollout of one row, again
for every batch of actions, and ``update`` gets a rollout that is assembled from those steps (``step_queue.py``). Such an algorithm keeps
everything that belongs to a step or an environment in ``rollout.extra``, and expects that some actions were chosen before the last update.

``start_run`` comes before the first turn of a new run. These two functions and the optimiser carry out the settings that all algorithms
share: ``clip_rewards``, ``max_grad_norm``, ``normalize_observations`` and ``freeze``.

The learner's thread alone uses it; environments step and gossip averages between these calls. State:

=============================  =====================================================================================================
``flat.parameters``            averaged with the neighbours between ``update`` and ``begin``; nothing else is
``optimizer.state``, ``steps`` local; a node that joins takes them over with the parameters
``local_state()``              local and in checkpoints: a target network, a random stream. ``adopted``: its parameters were replaced
``replay_state()``             local: a replay buffer, kept in one checkpoint only
``per_step()``                 for one rollout: values that ``act`` computes and ``update`` needs
=============================  =====================================================================================================

The algorithm owns all state that outlives an update. ``act`` gets the columns of the rollout, so environments can differ, for example in
their exploration rate.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, ClassVar, TypeVar, cast

import torch
from numpy.typing import NDArray
from torch import Tensor

from zpala.rl.environments.stepping import EnvironmentSpec
from zpala.rl.learning.hyperparameters import AlgorithmSettings
from zpala.rl.learning.optimizers import Optimizer
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import Heads, Network
from zpala.rl.rollout import PerStep, Rollout

Inputs = TypeVar("Inputs", bound=tuple[Tensor | None, ...])
Outputs = TypeVar("Outputs")
Fixed = Mapping[str, Tensor]

_STATISTICS = "observation_statistics"


@dataclass(frozen=True, slots=True)
class Statistics:
    """Statistics of one update.

    Attributes:
        finite: False if a loss or gradient was not finite. That optimiser step was skipped, and the node stops.
        named: logged as ``losses/<name>``. A number that is not known is left out, or nan.
    """

    finite: bool
    named: Mapping[str, float]


class Executor:
    """Runs an algorithm's functions on its device: this one directly, ``Graphs`` as CUDA graphs, and ``Compiler`` as compiled code.

    A function that can be recorded once and replayed

    * reads only its arguments and tensors with a constant address (parameters, gradients, a target network);
    * writes only such tensors: a counter on the host would count only once;
    * draws no random numbers, reads no tensor's value on the host, and has no shape that depends on one.

    Algorithms do everything else outside of it: values of truncated episodes, and the optimiser step, which needs a finite gradient.

    Attributes:
        acting_batches_vary: ``act`` gets batches of many sizes.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self.acting_batches_vary = False

    def run(
        self, function: Callable[[Inputs, Fixed], Outputs], inputs: Inputs, fixed: Fixed
    ) -> Outputs:
        """``function(inputs, fixed)`` with the inputs moved to the device. The result is valid until the executor is used again.

        Args:
            inputs: a tuple of tensors on any device; None where there is none.
            fixed: tensors on the device. A graph is recorded again when one has moved.
        """
        moved = [
            None if each is None else each.to(self._device, non_blocking=True) for each in inputs
        ]
        return function(rebuilt(inputs, moved), fixed)

    def act(
        self, function: Callable[[Inputs, Fixed], Outputs], inputs: Inputs, fixed: Fixed
    ) -> Outputs:
        """Does the same as ``run`` for the function that chooses actions, which may be compiled. It must write no tensor."""
        return self.run(function, inputs, fixed)

    def learn(
        self, function: Callable[[Inputs, Fixed], Outputs], inputs: Inputs, fixed: Fixed
    ) -> Outputs:
        """Does the same as ``run`` for a function that computes a gradient, which may be compiled. It must write only the gradient."""
        return self.run(function, inputs, fixed)

    def hold(self, name: str, tensor: Tensor) -> Tensor:
        """``tensor`` on the device, for ``fixed``. Its address is always the same for the same name and shape."""
        return tensor.to(self._device, non_blocking=True)


def rebuilt(inputs: Inputs, tensors: list[Tensor | None]) -> Inputs:
    """``tensors`` as a tuple of the type of ``inputs``."""
    kind: Any = type(inputs)
    return cast(Inputs, kind._make(tensors) if hasattr(kind, "_make") else kind(tensors))


class Algorithm(ABC):
    """Chooses actions for a rollout and learns from it.

    Args:
        network: its parameters are views of ``flat``, on the same device.
        flat: the parameters that nodes average.
        optimizer: for the vectors of ``flat``.
        settings: an instance of the class's ``Settings``. With a field ``scale_with_nodes`` that is true, the learning rate follows the
            number of live nodes.
        seed: of the algorithm's random numbers, different on every node (``seeding.torch_seed``).
    Attributes:
        executor: can be replaced before the first rollout.
        reuse_activations: keep the activations of acting for learning (``models.activation_cache``) instead of a second forward pass.
            The gradients are the same. Can be set before the first rollout.
        max_grad_norm: The L2 norm to which gradients are clipped, a f32 scalar on the device.
        average: averages the parameters with peers, and may wait for them. ``update`` may call it after each of its optimiser steps.
        nodes: With ``scale_with_nodes``, the number of live nodes that divide the run, this one included.
        share: With a ``shortest_rollout``, this node's share of the run's batch, in (0, 1]. Below 1, the rollout of ``update`` has
            about that share of ``settings.num_steps``, followed by invalid steps.
    """

    HEADS: ClassVar[Heads] = "actor_critic"  # the kind of network
    # it passes the state of an LSTM to ``ActorCritic.step`` and ``unroll``
    SUPPORTS_LSTM: ClassVar[bool] = False
    # it acts with ``distribution.actions(draws)``, and learns from the draws
    SUPPORTS_SQUASHING: ClassVar[bool] = False
    # see above; a subclass with another ``begin`` or ``act`` must set it again
    SUPPORTS_UNEVEN_STEPS: ClassVar[bool] = False
    LEARNS_MEANWHILE: ClassVar[bool] = False  # ``learn_meanwhile`` makes optimiser steps
    # one optimiser step per rollout: it can reuse the activations of acting, and nodes divide num_envs
    ONE_STEP: ClassVar[bool] = False
    # the table [algorithm] of the run file
    Settings: ClassVar[type[AlgorithmSettings]] = AlgorithmSettings
    DEFAULTS: ClassVar[Mapping[str, object]] = {}  # of other sections: {"environment.num_envs": 1}

    def __init_subclass__(cls, **arguments: Any) -> None:
        super().__init_subclass__(**arguments)
        declaring = next(base for base in cls.__mro__ if "SUPPORTS_UNEVEN_STEPS" in vars(base))
        if any(
            getattr(cls, method) is not getattr(declaring, method, None)
            for method in ("begin", "act")
        ):
            cls.SUPPORTS_UNEVEN_STEPS = False

    def __init__(
        self,
        network: Network,
        flat: FlatParameters,
        optimizer: Optimizer,
        settings: Any,
        *,
        seed: int,
    ) -> None:
        self.network = network
        self.flat = flat
        self.optimizer = optimizer
        self.settings = settings
        self.device = flat.parameters.device
        self.executor = Executor(self.device)
        self.max_grad_norm = torch.full(
            (), settings.max_grad_norm, dtype=torch.float32, device=self.device
        )
        self.average: Callable[[], None] = lambda: None
        self.nodes = 1
        self.share = 1.0
        self.reuse_activations = False
        # of the whole rollout, on a device that is not the CPU
        self._observations: Tensor | None = None
        self._acted_on: Rollout | None = None  # the rollout of ``_observations``
        # random streams, by their names in ``local_state``
        self._streams: dict[str, torch.Generator] = {}

    @classmethod  # noqa: B027 - optional
    def check_memory(
        cls, settings: Any, spec: EnvironmentSpec, num_envs: int, available_bytes: int
    ) -> None:
        """Raises ConfigError if the algorithm needs more than ``available_bytes``; the text names the field and a value that fits."""

    def per_step(self) -> Mapping[str, PerStep]:
        """Further tensors of the rollout, by name, which only the algorithm uses. They are in ``rollout.extra``."""
        return {}

    def shortest_rollout(self) -> int | None:
        """Returns the number of steps down to which nodes may divide ``num_steps``, or None if they must not.

        With a number, ``update`` must follow ``share`` and call ``average`` after every optimiser step.
        """
        return None

    def start(self, rollout: Rollout) -> None:  # noqa: B027 - optional
        """Called once, before a new run; row 0 of ``rollout`` has its first observations. A resumed run has started before."""

    def begin(self, rollout: Rollout, progress: float) -> None:  # noqa: B027 - optional
        """A new rollout begins; the parameters may have changed since the last one. ``progress``: of the cluster, in [0, 1]."""

    def adopted(self) -> None:  # noqa: B027 - optional
        """The parameters, and the optimiser's state if there was one, have been replaced by another node's.

        Called before ``begin``: when the run starts from another node's parameters, when this node joins late, and when it has diverged and
        copies another node. Averaging doesn't call it.
        """

    @abstractmethod
    def act(self, rollout: Rollout, t: int, start: int, stop: int) -> Tensor:
        """Chooses actions [stop - start, ...] for observation ``t`` in [0, T) of the environments [start, stop), on any device.

        The caller stores them in the rollout. Within one rollout, it asks once for every (t, environment), in ascending order of t.
        """

    def learn_meanwhile(
        self, env_steps: int, learning_rate: float, progress: float, time_left: Callable[[], float]
    ) -> bool:
        """Makes optimiser steps while environments step. Only called with ``LEARNS_MEANWHILE``, and not with ``run.deterministic``.

        Args:
            env_steps: of the present rollout so far.
            time_left: seconds until the environments have probably stepped; at most 0 when they have.
        Returns: False if a loss or gradient was not finite.
        """
        return True

    @abstractmethod
    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        """Learns from a full rollout, with any number of optimiser steps. Steps whose gradient is not finite must be skipped.

        Steps with ``rollout.valid`` False are resets, crashes or absent agents: don't learn from them.
        """

    def last_batch(self, rollout: Rollout) -> Mapping[str, NDArray[Any]]:
        """What the last optimiser step has learned from, by name; ``rollout`` is the newest one. Saved if the loss was not finite."""
        return rollout.copies()

    @abstractmethod
    def choose(
        self, observations: Tensor, begins: Tensor, sampler: torch.Generator | None
    ) -> Tensor:
        """Actions in evaluation: observations [B, ...] of the CPU -> actions [B, ...] on the CPU.

        Args:
            begins: bool[B] of the CPU, where an episode begins and a recurrent network resets its state.
            sampler: of the CPU, to draw from the policy; None: the best action.
        """

    def scale_max_grad_norm(self, factor: float) -> None:  # noqa: B027 - optional
        """Gradients are clipped to ``factor`` times the norm of the settings from now on. Only called with ``scale_with_nodes``."""

    def restarted(self) -> None:  # noqa: B027 - optional
        """All environments have been reset in the middle of their episodes."""

    def local_state(self) -> Mapping[str, Tensor]:
        """Local state for a checkpoint, by name: views or copies."""
        normalizer = self.network.inputs.normalizer
        streams = {name: stream.get_state() for name, stream in self._streams.items()}
        return streams if normalizer is None else {**streams, _STATISTICS: normalizer.state()}

    def load_local_state(self, state: Mapping[str, Tensor]) -> None:
        """Loads a result of ``local_state``. Raises KeyError or ValueError if it is of another algorithm."""
        for name, stream in self._streams.items():
            # the state of a GPU's generator doesn't fit the CPU's: a new stream begins
            if len(state[name]) == len(stream.get_state()):
                stream.set_state(state[name])
        normalizer = self.network.inputs.normalizer
        if normalizer is not None:
            normalizer.load_state(state[_STATISTICS])

    def replay_state(self) -> Mapping[str, Tensor]:
        """The replay buffer for a checkpoint, by name: views of CPU memory. Empty if the settings exclude it."""
        return {}

    def load_replay_state(self, state: Mapping[str, Tensor]) -> None:  # noqa: B027 - optional
        """Loads a result of ``replay_state``, which may be older than the checkpoint, or empty."""

    # -- for subclasses ----------------------------------------------------------------------------------------------------------------

    def _acting(
        self, rollout: Rollout, t: int, start: int, stop: int
    ) -> AbstractContextManager[Any]:
        """Context of the network's forward pass in ``act``: no graph, and activations are kept if learning reuses them."""
        if not (self.reuse_activations and self.network.activations.possible):
            return torch.inference_mode()
        return self.network.activations.keeping(
            t * rollout.num_envs + start, rollout.num_steps * rollout.num_envs
        )

    def _learning(self) -> AbstractContextManager[None]:
        """Context of the network's forward pass over a whole rollout in ``update``."""
        reuses = self.reuse_activations and self.network.activations.possible
        return self.network.activations.recalling() if reuses else nullcontext()

    def _observation(self, rollout: Rollout, t: int, start: int, stop: int) -> Tensor:
        """Observation ``t`` of the environments [start, stop) on the device."""
        observation = rollout.observations[t, start:stop]
        if self.device.type == "cpu":
            return observation
        self._acted_on = rollout
        if self._observations is None or self._observations.shape != rollout.observations.shape:
            with torch.inference_mode(False):  # autograd needs it in ``update``
                self._observations = torch.empty_like(rollout.observations, device=self.device)
        return self._observations[t, start:stop].copy_(observation, non_blocking=True)

    def _seen(self, rollout: Rollout) -> Tensor:
        """The observations [T, N, ...] that actions were chosen from, on the device."""
        if self.device.type == "cpu":
            return rollout.observations[:-1]
        if self._observations is not None and self._acted_on is rollout:
            return self._observations[:-1]
        return self.executor.hold("observations", rollout.observations[:-1])

    def _move(self, tensor: Tensor) -> Tensor:
        return tensor.to(self.device, non_blocking=True)


def start_run(algorithm: Algorithm, rollout: Rollout) -> None:
    """Prepares ``algorithm`` for a new run, whose first observations are in row 0 of ``rollout``."""
    algorithm.network.inputs.start(rollout.observations[0].to(algorithm.device))
    algorithm.start(rollout)


def learn_from(
    algorithm: Algorithm, rollout: Rollout, learning_rate: float, progress: float
) -> Statistics:
    """Calls ``algorithm.update``. Clips the rewards before it, and adds the observations to their running statistics after it."""
    if algorithm.settings.clip_rewards:
        rollout.rewards.clamp_(-1.0, 1.0)
    statistics = algorithm.update(rollout, learning_rate, progress)
    if statistics.finite and algorithm.network.inputs.normalizer is not None:
        _observe(algorithm, rollout)
    return statistics


def _observe(algorithm: Algorithm, rollout: Rollout) -> None:
    observations = rollout.observations[:-1].flatten(0, 1).to(algorithm.device, non_blocking=True)
    # waits for both copies: the actors write to the rollout again
    valid = rollout.valid.flatten().to(algorithm.device)
    algorithm.network.inputs.observe(observations, valid)
