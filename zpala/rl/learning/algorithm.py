"""The interface between the learner and a learning algorithm.

An algorithm acts, learns, and has a state. The training loop (``node/loop/learner.py``) repeats this update:

    average the parameters with peers
    algorithm.begin(rollout, progress)
    for every step t, for every actor's environments [start, stop):
        rollout.set_actions(t, start, stop, algorithm.act(rollout, t, start, stop))
    statistics = learn_from(algorithm, rollout, learning_rate, progress)  # calls algorithm.update

``learn_from`` and the optimiser apply the settings that all algorithms share: ``clip_rewards``, ``max_grad_norm``,
``normalize_observations`` and ``freeze``. Only the learner's thread uses the algorithm.

Nodes average only the parameters. A checkpoint and a node that joins late also get the optimiser's state, and the
attributes that the algorithm names in ``keep``.
"""

import inspect
import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from zpala.rl.learning.executor import Executor, Fixed
from zpala.rl.learning.hyperparameters import AlgorithmSettings
from zpala.rl.learning.optimizers import Optimizer, apply_step, clip_gradient_norm
from zpala.rl.learning.persistent_attributes import PersistentAttributes
from zpala.rl.learning.replay_buffer import ReplayBuffer
from zpala.rl.learning.target_network import TargetNetwork
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import Heads, Network
from zpala.rl.rollout import PerStep, Rollout


@dataclass(frozen=True, slots=True)
class Statistics:
    """The result of ``Algorithm.update``: whether learning stayed finite, and the numbers to log.

    Attributes:
        finite: False if a loss or gradient was not finite. That optimiser step was skipped, and the
            node stops.
        named: Numbers that are logged as ``losses/<name>``. Leave out a number that is not known,
            or give nan.

    Example:
        ```python
        return zpala.Statistics(True, {"policy_loss": loss.item()})
        ```
    """

    finite: bool
    named: Mapping[str, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class Capabilities:
    """Declares the network that an algorithm needs, and the features that it can work with.

    Every default is safe: zpala then rejects the feature, or reports that it runs without the feature. A subclass that
    overrides ``act`` or ``begin`` inherits only ``heads`` and ``one_step``, because the other fields are guarantees
    about these two methods.

    Attributes:
        heads: The outputs of the network: "actor_critic", "action_values" or "twin_critics".
        one_step: An update is one optimiser step, so nodes may divide ``num_envs`` among them.
        uneven_steps: The algorithm keeps all data about a step in ``rollout.extra``, and accepts actions that were
            chosen before the last update. Collection can then be asynchronous, and nodes can share their transitions.
            ``begin`` and ``act`` get rollouts of one row.
        lstm: The algorithm passes an LSTM's state to ``ActorCritic.step`` and ``ActorCritic.unroll``.
        squashing: The algorithm learns from the samples before tanh, and acts with ``distribution.actions(samples)``.
        correction: All actions come from ``network.distribution``, so the policy can be a residual policy that corrects
            the user's controller.

    Example:
        ```python
        CAPABILITIES = zpala.Capabilities(heads="twin_critics", uneven_steps=True)
        ```
    """

    heads: Heads = "actor_critic"
    one_step: bool = False
    uneven_steps: bool = False
    lstm: bool = False
    squashing: bool = False
    correction: bool = False


@dataclass(frozen=True, slots=True)
class Context:
    """Everything that zpala gives an algorithm. A subclass passes it on to ``super().__init__``.

    Attributes:
        network: The neural network. Its parameters are views of ``flat``, on the same device.
        flat: All parameters in one vector, which nodes average, and their gradients.
        optimizer: The optimiser for the vectors of ``flat``.
        settings: An instance of the algorithm's ``Settings``.
        seed: The seed for the algorithm's random numbers. It differs on every node.
        executor: Speeds up the built-in algorithms with CUDA graphs or compiled code. None runs them eagerly.
        reuse_activations: Whether a built-in algorithm may reuse the activations from acting in its update.
        replay: A replay buffer backed by the experience log. With None, an ``OffPolicy`` creates its own buffer.
        steps_per_update: The number of optimiser steps among which A2C divides a rollout's environments.
        acts_ahead: Whether copies of the policy act during ``update``, so that rollouts come from older parameters.
    """

    network: Network
    flat: FlatParameters
    optimizer: Optimizer
    settings: Any
    seed: int
    executor: Executor | None = None
    reuse_activations: bool = False
    replay: ReplayBuffer | None = None
    steps_per_update: int = 1
    acts_ahead: bool = False


class Algorithm(ABC):
    """The base class of learning algorithms, which choose actions and learn from rollouts.

    A subclass defines ``act``, ``update`` and ``choose``. The other methods are optional. In the
    shapes, T is the number of steps in a rollout, N the number of environments, and B a batch size.
    ``progress`` is the fraction of the run that all nodes together have completed, in [0, 1].

    Attributes:
        CAPABILITIES: The network that the algorithm needs, and the features that it can work with.
        Settings: The class that describes the table ``[algorithm]`` of the run file.
        DEFAULTS: Defaults for settings in other tables, such as ``{"environment.num_envs": 1}``.
        network: The neural network.
        flat: All parameters in one vector, and their gradients.
        optimizer: The optimiser for the vectors of ``flat``.
        settings: An instance of ``Settings``.
        device: The device of the network.
        generator: A random generator on that device. It differs on every node, and after every resume.
        max_grad_norm: The L2 norm to which gradients are clipped, a f32 scalar on the device.

    Example:
        ``examples/custom_algorithm.py`` has a complete algorithm. This is its outline:

        ```python
        class Reinforce(zpala.Algorithm):
            class Settings(zpala.AlgorithmSettings):
                num_steps: int = 100
                lr: zpala.Schedule = 0.01

            def act(self, rollout, t, start, stop): ...
            def update(self, rollout, learning_rate, progress): ...
            def choose(self, observations, begins, sampler): ...
        ```
    """

    CAPABILITIES: ClassVar[Capabilities] = Capabilities()
    Settings: ClassVar[type[AlgorithmSettings]] = AlgorithmSettings
    DEFAULTS: ClassVar[Mapping[str, object]] = {}
    _has_lapsed_capabilities: ClassVar[bool]

    def __init_subclass__(cls, **arguments: Any) -> None:
        super().__init_subclass__(**arguments)
        # Skip classes whose capabilities this method has reset, so that a mixin doesn't shadow the capabilities that a
        # later base class declares.
        bases: list[Any] = [base for base in cls.__mro__ if "_has_lapsed_capabilities" not in vars(base)]
        declaring_class = next(base for base in bases if "CAPABILITIES" in vars(base))
        if overridden_methods(cls, declaring_class) & {"begin", "act"}:
            cls.CAPABILITIES = Capabilities(
                heads=declaring_class.CAPABILITIES.heads, one_step=declaring_class.CAPABILITIES.one_step
            )
            cls._has_lapsed_capabilities = True

    def __init__(self, context: Context) -> None:
        self.network = context.network
        self.flat = context.flat
        self.optimizer = context.optimizer
        self.settings = context.settings
        self.device = self.flat.parameters.device
        self.executor = context.executor or Executor(self.device)
        self.generator = torch.Generator(self.device).manual_seed(context.seed)
        self.max_grad_norm = torch.full((), self.settings.max_grad_norm, dtype=torch.float32, device=self.device)
        self.optimizer.max_grad_norm = self.max_grad_norm
        self.run_state = PersistentAttributes(self)
        self.node_state = PersistentAttributes(self)
        self._reuse_activations = context.reuse_activations
        self.steps_per_update = context.steps_per_update
        # whether ``update`` allows for actions that older parameters have chosen
        self.corrects_lag = context.acts_ahead or context.steps_per_update > 1
        self._target: TargetNetwork | None = None

    def keep(self, name: str, *, per_node: bool = False) -> None:
        """Includes the attribute ``name`` in checkpoints, and in the state transfer to a node that joins late.

        Call this method in ``__init__``. Nodes don't average the attribute.

        Args:
            name: An attribute with an int, a float, a tensor of a constant shape, or a ``torch.nn.Module``.
            per_node: Whether each node has its own value. A node that joins late then starts with the initial value.

        Raises:
            TypeError: The attribute has another type.

        Example:
            ```python
            self.highest_reward = 0.0
            self.keep("highest_reward")
            ```
        """
        (self.node_state if per_node else self.run_state).add(name)

    def add_target(self, module: nn.Module, update_steps: int, tau: float = 1.0) -> TargetNetwork:
        """Creates a target network, which is updated automatically after optimiser steps.

        Checkpoints include the target network. It is reset when this node loads a peer's state.

        Args:
            module: The whole network or a submodule.
            update_steps: Number of optimiser steps between two updates of the target network.
            tau: The weight of the current parameters in such an update. 1 copies them (Mnih et al.
                2015), and a smaller value gives a moving average (Lillicrap et al. 2016).

        Raises:
            ValueError: The algorithm has a target network already.
        """
        if self._target is not None:
            raise ValueError("an algorithm has one target network: add one for the whole network")
        self._target = TargetNetwork(module, self.flat, update_steps, tau)
        self.optimizer.hooks.append(self._target.after_optimizer_step)
        self.keep("_target", per_node=True)
        return self._target

    def minimize(self, loss: Tensor, learning_rate: float, **logged: Tensor) -> Statistics:
        """Makes one optimiser step on the scalar ``loss``, if it and its gradient are finite.

        Your own ``update`` or ``learn`` calls it. The shipped algorithms don't; to change their loss, see
        ``A2C.extra_loss``. The step trains only ``network``. Any other module needs an optimiser of its own.
        The result has the scalars ``logged``, and ``grad_norm``, the norm before clipping.
        """
        self.flat.set_gradients(loss)
        grad_norm = clip_gradient_norm(self.flat.gradients, self.max_grad_norm).item()
        finite = apply_step([loss.item(), grad_norm], self.flat, self.optimizer, learning_rate)
        named = {name: number.item() for name, number in logged.items()}
        return Statistics(finite, {**named, "grad_norm": grad_norm})

    def per_step(self) -> Mapping[str, PerStep]:
        """Declares extra tensors that the rollout stores for every step, such as log-probabilities.

        ``act`` writes them into ``rollout.extra``, and ``update`` reads them there.
        """
        return {}

    def shortest_rollout(self) -> int | None:
        """Returns the minimum fragment length (consecutive steps of one environment) in a shared batch, or None.

        With a number, the nodes collect each batch together, and ``update`` gets the transitions of all nodes. That
        needs ``Capabilities.uneven_steps``. With None, the default, each node learns from its own rollouts.

        With very many environments, each may contribute fewer new steps than this minimum. The rollout then also has
        the preceding steps, flagged as ``reused``. An ``OffPolicy`` gets a larger rollout instead.
        """
        return None

    def reevaluate(self, rollout: Rollout) -> None:  # noqa: B027 - optional
        """A hook that is called before ``update`` if the rollout has ``reused`` steps.

        Older models chose the actions of those steps. Override this hook to compute ``rollout.extra`` again with
        the current model, and to set ``rollout.weights``.
        """

    def begin(self, rollout: Rollout, progress: float) -> None:  # noqa: B027 - optional
        """A hook that is called before each rollout is collected, for example to draw noise.

        The parameters may have changed since the last rollout.
        """

    def state_loaded(self) -> None:  # noqa: B027 - optional
        """A hook that is called between two updates, after the parameters of another node or run have been loaded.

        Override this hook to refresh your own copies of the parameters. Gossip averaging doesn't call the hook.
        """

    @abstractmethod
    def act(self, rollout: Rollout, t: int, start: int, stop: int) -> Tensor:
        """Chooses the training actions for ``rollout.observations[t, start:stop]``.

        Within a rollout, it is called once for every step of every environment, in ascending order
        of ``t``. Environments may be treated differently by their index, for example in how much
        they explore.

        Returns:
            The actions [stop - start, ...] on any device. The caller stores them in the rollout.
        """

    @abstractmethod
    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        """Learns from a full rollout, with any number of optimiser steps.

        Don't learn from steps where ``rollout.valid`` is false: they are resets, crashes or absent
        agents. An optimiser step whose gradient is not finite must be skipped, as ``minimize``
        does.
        """

    @abstractmethod
    def choose(self, observations: Tensor, begins: Tensor, sampler: torch.Generator | None) -> Tensor:
        """Returns the actions [B, ...] for an evaluation. All tensors are on the CPU.

        Args:
            observations: The observations [B, ...].
            begins: Where an episode begins, bool[B]. A recurrent network resets its state there.
            sampler: A generator with which to sample from the policy. None asks for the best
                actions.
        """

    # Helpers for the built-in algorithms

    def _acting(self, rollout: Rollout, t: int, start: int, stop: int) -> AbstractContextManager[Any]:
        """Returns a context manager that disables autograd, and may cache activations for the update to reuse."""
        if not (self._reuse_activations and self.network.activations.possible):
            return torch.inference_mode()
        return self.network.activations.keeping(t * rollout.num_envs + start, rollout.num_steps * rollout.num_envs)

    def _learning(self) -> AbstractContextManager[None]:
        """Returns a context manager in which a forward pass over the rollout reuses the activations from acting."""
        reuses = self._reuse_activations and self.network.activations.possible
        return self.network.activations.recalling() if reuses else nullcontext()

    def _observation(self, rollout: Rollout, t: int, start: int, stop: int) -> Tensor:
        """Returns the observations at step ``t`` of the environments [start, stop), on the device.

        On a GPU, the copies are kept, so that learning needn't copy the rollout again.
        """
        observation = rollout.observations[t, start:stop]
        if self.device.type == "cpu":
            return observation
        if rollout.device_observations is None:
            with torch.inference_mode(False):  # autograd needs the copies in ``update``
                rollout.device_observations = torch.empty_like(rollout.observations[:-1], device=self.device)
        return rollout.device_observations[t, start:stop].copy_(observation, non_blocking=True)

    def _rollout_observations(self, rollout: Rollout) -> Tensor:
        """Returns the observations [T, N, ...] from which actions were chosen, on the device."""
        if self.device.type == "cpu":
            return rollout.observations[:-1]
        if rollout.device_observations is not None:
            return rollout.device_observations
        return self.executor.hold("observations", rollout.observations[:-1])

    def _observe(self, inputs: tuple[Tensor, Tensor | None], fixed: Fixed) -> None:
        is_new, limit = inputs
        self.network.inputs.collect(fixed["observations"].flatten(0, 1), is_new, math.inf if limit is None else limit)

    def _to_device(self, tensor: Tensor) -> Tensor:
        return tensor.to(self.device, non_blocking=True)


def overridden_methods(subclass: type, base: type) -> set[str]:
    """Returns the names of the methods in which ``subclass`` differs from ``base``, without special ones."""
    owner = base if issubclass(base, Algorithm) else Algorithm  # A mixin may declare the capabilities.
    methods = (name for name, _ in inspect.getmembers(owner, inspect.isfunction) if not name.startswith("__"))
    return {name for name in methods if getattr(subclass, name) is not getattr(base, name, None)}


def reseed(algorithm: Algorithm, seed: int) -> None:
    """Reseeds the algorithm's random generators, so that a restarted node doesn't repeat its random numbers."""
    for index, value in enumerate(vars(algorithm).values()):
        if isinstance(value, torch.Generator):
            value.manual_seed(seed + index)


def follow_new_parameters(algorithm: Algorithm) -> None:
    """Resets the target network, and then calls the hook ``algorithm.state_loaded``.

    The reset is outside the hook, so that an override can't omit it.
    """
    if (target := algorithm._target) is not None:  # noqa: SLF001 - this function belongs to the class
        target.copy()
    algorithm.state_loaded()


def learn_from(algorithm: Algorithm, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
    """Prepares the rollout, calls ``algorithm.update``, and then updates the observation normaliser."""
    if algorithm.settings.clip_rewards:
        rollout.rewards.clamp_(-1.0, 1.0)
    if rollout.reused.any():
        algorithm.reevaluate(rollout)
    statistics = algorithm.update(rollout, learning_rate, progress)
    if statistics.finite and algorithm.network.inputs.is_learning:
        _update_normalizer(algorithm, rollout)
    return statistics


def _update_normalizer(algorithm: Algorithm, rollout: Rollout) -> None:
    preprocessor = algorithm.network.inputs
    is_new = (rollout.valid & ~rollout.reused).flatten()
    # A user's ``act`` may have uploaded only some observations, but only built-in algorithms are recorded.
    if rollout.device_observations is None or not algorithm.executor.RECORDS:
        # This copy blocks, because the actors will soon overwrite the rollout.
        preprocessor.observe(rollout.observations[:-1].flatten(0, 1).to(algorithm.device), is_new.to(algorithm.device))
        return
    limit = None if preprocessor.limit == math.inf else torch.tensor(preprocessor.limit, dtype=torch.float32)
    fixed = {"observations": rollout.device_observations}
    algorithm.executor.run(algorithm._observe, (is_new, limit), fixed)  # noqa: SLF001 - see the class
    preprocessor.count(len(is_new))
