"""The networks that algorithms train. Each consists of a trunk and heads.

Policy-gradient algorithms use ``ActorCritic``, Q-learning uses ``ActionValues``, and SAC uses
``TwinCritics``. The first two apply the action masks that come with observations, so algorithms
need no code for them.

Networks are initialised from one seed with a separate generator, so that all nodes start with equal
parameters. Unless a trunk adjusts them, biases are 0 and weights are orthogonal, with the gain 0.01
in the policy head, 1 in value heads, and sqrt 2 elsewhere.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple, cast

import torch
from torch import Tensor, nn

from zpala.rl.action_spaces import Box, Discrete
from zpala.rl.models.activation_cache import Activations
from zpala.rl.models.critics import Critics, TwinMLP
from zpala.rl.models.distributions import Distribution, Gaussian, SquashedGaussian, distribution_for
from zpala.rl.models.flat_parameters import matching
from zpala.rl.models.lstm import LSTM
from zpala.rl.models.normalizer import STATISTICS, Normalizer
from zpala.rl.models.trunks import (
    IMAGE_TRUNKS,
    MLP,
    Activation,
    Combined,
    ImageTrunk,
    Trunk,
    as_numbers,
    image_trunk,
    linear,
    part_of,
)
from zpala.rl.models.user_network import UserTrunk
from zpala.rl.observations import ObservationPart
from zpala.rl.spec import EnvironmentSpec, MaskedRow

# The logit or value of a forbidden action. It is finite, because entropies and targets multiply
# it by 0.
ILLEGAL = -1e30

Core = Literal["none", "lstm"]
Heads = Literal["actor_critic", "action_values", "twin_critics"]
# The limits of a log standard deviation that the network outputs, from the code of Haarnoja et al.
# 2018.
LOG_STD = -20.0, 2.0
_HEAD_GAINS = {"policy": 0.01, "log_std_head": 0.01, "value": 1.0, "advantage": 1.0}


# The input of a trunk. It is a batch of observations [B, ...] if an observation is one array.
# Otherwise it is a tuple: all vector parts as one f32[B, D], then each image [B, C, H, W].
Prepared = Tensor | tuple[Tensor, ...]


class Inputs(nn.Module):
    """Preprocesses observations: removes action masks, unpacks Dicts, and normalises vectors.

    Args:
        parts: The entries of a Dict or Tuple observation, which the rollout packs into one row of
            bytes. It is empty if an observation is one array.
        images: The names of the entries that stay images. All others are concatenated to one
            vector, with bytes scaled to [0, 1].
        normalizer: The normaliser for that vector, or None.
        masked: The positions of observation and action mask in a row, or None without masks.
    """

    def __init__(
        self,
        parts: Sequence[ObservationPart],
        images: Collection[str],
        normalizer: Normalizer | None,
        masked: MaskedRow | None = None,
    ) -> None:
        super().__init__()
        self.masked = masked
        self._images = [part for part in parts if part.name in images]
        self._vectors = [part for part in parts if part.name not in images]
        self._packed = bool(parts)
        self.normalizer = normalizer

    def forward(self, observation: Tensor) -> Prepared:
        """Removes action masks, normalises vectors, and splits a Dict into (vector, *images)."""
        observation = self._without_masks(observation)
        if not self._packed and self.normalizer is None:
            return observation
        vector, *images = self._split(observation)
        if self.normalizer is not None:
            vector = self.normalizer(vector)
        return (vector, *images) if self._packed else vector

    def start(self, observation: Tensor) -> None:
        """Centres the observation normaliser, if there is one, on a run's first observations.

        Their median is subtracted from all later observations, to keep float32 sums precise.
        """
        if self.normalizer is not None:
            self.normalizer.start(self._split(self._without_masks(observation))[0])

    def observe(self, observation: Tensor, valid: Tensor) -> None:
        """Updates the normaliser's running mean and variance, if there is a normaliser.

        Only the observations [B, ...] where ``valid`` bool[B] is true count.
        """
        if self.normalizer is not None:
            self.normalizer.observe(self._split(self._without_masks(observation))[0], valid)

    def legal(self, outputs: Tensor, observation: Tensor) -> Tensor:
        """Returns ``outputs`` with -1e30 (``ILLEGAL``) for actions that the action masks forbid.

        Args:
            outputs: f32[B, A], a logit or a value for each action.
            observation: The observations [B, ...], with their action masks if there are any.
        """
        if self.masked is None:
            return outputs
        mask = part_of(observation, self.masked.mask)
        return torch.where(mask != 0, outputs, ILLEGAL)

    def describe(self) -> str:
        """Returns "normalized " if observations are normalised, else "", to prefix a summary."""
        return "" if self.normalizer is None else "normalized "

    def _without_masks(self, observation: Tensor) -> Tensor:
        """Returns the observations without their action masks."""
        if self.masked is None:
            return observation
        part = self.masked.observation
        return part_of(observation, part).reshape(-1, *part.shape)

    def _split(self, observation: Tensor) -> tuple[Tensor, ...]:
        """Splits observations into one vector f32[B, D] of the non-image entries, then images."""
        if not self._packed:
            return (observation.flatten(1).to(torch.float32),)
        numbers = [as_numbers(part_of(observation, part)) for part in self._vectors]
        images = [part_of(observation, part).reshape(-1, *part.shape) for part in self._images]
        numbers = numbers or [images[0].new_empty((images[0].shape[0], 0), dtype=torch.float32)]
        return torch.cat(numbers, dim=-1), *images


class Network(nn.Module, ABC):
    """The base class of the networks that algorithms train.

    zpala builds the network from the settings, and passes it to the algorithm. Submodules are
    registered in the order of the forward pass, which becomes their order in the flat vector.

    Attributes:
        inputs: The module that converts observations of the rollout to the input of a trunk.
        trunk: The module that computes features. If there are several trunks, it is the policy's.
        activations: The cache of the trunk's outputs from acting, which learning can reuse.

    Example:
        ```python
        network.freeze(["trunk"])  # Train only the heads.
        ```
    """

    def __init__(self, inputs: Inputs, trunk: Trunk) -> None:
        super().__init__()
        self.inputs = inputs
        self.trunk = trunk
        self.activations = Activations(trunk)

    @abstractmethod
    def describe(self) -> str:
        """Returns the architecture in one line. Nodes compare it before they average parameters."""

    def freeze(self, patterns: Sequence[str]) -> None:
        """Stops training the parameters that match ``patterns``.

        If the patterns match the observation normaliser, its statistics stop changing too.

        Args:
            patterns: Globs for the name of a parameter, or of a module that contains it, such as
                "trunk".

        Raises:
            ValueError: A pattern matches nothing, or no trainable parameter is left.
        """
        parameters = dict(self.named_parameters())
        for name in matching(list(parameters), patterns):
            parameters[name].requires_grad_(False)
            if name.startswith(STATISTICS) and self.inputs.normalizer is not None:
                self.inputs.normalizer.fixed = True
        if patterns and not any(parameter.requires_grad for parameter in parameters.values()):
            raise ValueError(
                f"{', '.join(patterns)} freezes the whole network. Leave out a part that learns"
            )

    @torch.no_grad()
    def initialise(self, seed: int) -> None:
        """Draws the initial weights from ``seed`` alone, without PyTorch's global generator.

        A user's network keeps the weights that its constructor has set.
        """
        generator = torch.Generator().manual_seed(seed)
        user_layers = {
            layer
            for trunk in self.modules()
            if isinstance(trunk, UserTrunk)
            for layer in trunk.modules()
        }
        for name, layer in self.named_modules():
            if isinstance(layer, nn.Linear | nn.Conv2d) and layer not in user_layers:
                gain = _HEAD_GAINS.get(name.partition(".")[0], math.sqrt(2.0))
                nn.init.orthogonal_(layer.weight, gain=gain, generator=generator)
                nn.init.zeros_(cast(Tensor, layer.bias))
        for module in self.modules():
            if isinstance(module, Trunk):
                module.adjust_initial_weights()
            elif isinstance(module, LSTM | TwinMLP):
                module.initialise(generator)


class Output(NamedTuple):
    """An actor-critic's outputs for B observations: action distribution parameters and values."""

    policy: Tensor  # f32[B, P], which ``ActorCritic.distribution`` interprets.
    values: Tensor  # f32[B]


class Step(NamedTuple):
    """A recurrent actor-critic's policy outputs, values and new LSTM state after one step."""

    policy: Tensor  # f32[N, P]
    values: Tensor  # f32[N]
    state: Tensor  # f32[N, S]


class ActorCritic(Network):
    """A network with a policy head and a value head, as A2C and PPO use it.

    The heads share one feature extractor (trunk) or have one each. An LSTM can follow each trunk.
    Then call ``step`` or ``unroll`` instead of ``forward``, ``policies`` and ``values``.

    Args:
        inputs: The module that converts observations to the input of the trunks.
        trunk: The trunk of the policy.
        distribution: The distribution over actions that the policy head describes.
        critic: The trunk of the value head, or None to share the policy's trunk.
        core_size: The number of LSTM units after each trunk, or 0 for no LSTM.
        log_std_init: The initial logarithm of a Gaussian's standard deviations.
        state_dependent_std: Whether a further head adds to these logarithms.

    Attributes:
        distribution: The object that turns policy outputs into actions and log-probabilities.
        state_size: The number S of floats in one environment's LSTM state, or 0 without an LSTM.

    Example:
        ```python
        policy, values = network(observations)
        actions = network.distribution.choose(policy, sampler=None)  # The most probable ones.
        ```
    """

    def __init__(
        self,
        inputs: Inputs,
        trunk: Trunk,
        distribution: Distribution,
        *,
        critic: Trunk | None = None,
        core_size: int = 0,
        log_std_init: float = 0.0,
        state_dependent_std: bool = False,
    ) -> None:
        super().__init__(inputs, trunk)
        self.core = LSTM(trunk.size, core_size) if core_size else None
        self.critic = critic
        self.critic_core = None
        if critic is not None and core_size:
            self.critic_core = LSTM(critic.size, core_size)
        self.distribution = distribution
        width = core_size or trunk.size
        self.log_std = self.log_std_head = None
        if isinstance(distribution, Gaussian):
            dimensions = distribution.outputs // 2
            self.policy = linear(width, dimensions)  # This head outputs only the means.
            initial = torch.full((dimensions,), log_std_init, dtype=torch.float32)
            self.log_std = nn.Parameter(initial)
            if state_dependent_std:
                self.log_std_head = linear(width, dimensions)
        else:
            self.policy = linear(width, distribution.outputs)
        value_trunk = trunk if critic is None else critic
        self.value = linear(core_size or value_trunk.size, 1)
        self._cores = [core for core in (self.core, self.critic_core) if core is not None]
        self.state_size = sum(core.state_size for core in self._cores)

    def forward(self, observation: Tensor) -> Output:
        """Returns the action distribution's parameters f32[B, P], and the state values f32[B]."""
        x = self.inputs(observation)
        features = self.trunk(x)
        policy = self._policy(features, observation)
        value_features = features if self.critic is None else self.critic(x)
        return Output(policy, self.value(value_features).squeeze(-1))

    def policies(self, observation: Tensor) -> Tensor:
        """Returns the policy's logits, or its means and log standard deviations, as f32[B, P]."""
        return self._policy(self.trunk(self.inputs(observation)), observation)

    def values(self, observation: Tensor) -> Tensor:
        """Returns only the critic's state values f32[B] for observations [B, ...]."""
        trunk = self.trunk if self.critic is None else self.critic
        values: Tensor = self.value(trunk(self.inputs(observation)))
        return values.squeeze(-1)

    def step(self, observation: Tensor, fresh: Tensor, state: Tensor) -> Step:
        """Runs a recurrent network on one observation of each of N environments.

        Args:
            observation: The observations [N, ...].
            fresh: bool[N], True where an episode begins. The previous state then counts as 0.
            state: f32[N, S], the LSTM state before this observation.

        Returns:
            The policy outputs f32[N, P], the values f32[N] and the new state f32[N, S].
        """
        x = self.inputs(observation)
        states = [
            core.step(trunk(x), fresh, part) for core, trunk, part in self._cores_with_inputs(state)
        ]
        features = [after.chunk(2, dim=-1)[0] for after in states]
        return Step(
            self._policy(features[0], observation),
            self.value(features[-1]).squeeze(-1),
            torch.cat(states, dim=-1),
        )

    def unroll(self, observations: Tensor, begins: Tensor, states: Tensor) -> Output:
        """Runs a recurrent network on T consecutive observations of N environments.

        Args:
            observations: The observations [T, N, ...].
            begins: bool[T, N], True where a sequence begins, with its state from ``states``. A
                sequence always begins in row 0.
            states: f32[T, N, S], the LSTM state before each step. It is only read where a sequence
                begins.

        Returns:
            The policy outputs f32[T * N, P] and the values f32[T * N].
        """
        flat = observations.flatten(0, 1)
        x = self.inputs(flat)
        features = [
            core(trunk(x).view(*begins.shape, -1), begins, part).flatten(0, 1)
            for core, trunk, part in self._cores_with_inputs(states)
        ]
        return Output(self._policy(features[0], flat), self.value(features[-1]).squeeze(-1))

    def critic_modules(self) -> list[nn.Module]:
        """Returns the modules that only the value depends on."""
        modules = self.critic, self.critic_core, self.value
        return [module for module in modules if module is not None and list(module.parameters())]

    def describe(self) -> str:
        """Returns the architecture, such as "mlp 2 x 4-64-64 tanh, policy 2, value 1"."""
        twice = "" if self.critic is None else "2 x "
        core = f", lstm {self.core.size}" if self.core is not None else ""
        trunk = f"{self.inputs.describe()}{self.trunk.name} {twice}{self.trunk.describe_layers()}"
        std = "" if self.log_std_head is None else " with state-dependent std"
        return f"{trunk}{core}, policy {self.distribution.describe()}{std}, value 1"

    def _cores_with_inputs(self, state: Tensor) -> Iterator[tuple[LSTM, Trunk, Tensor]]:
        """Returns (LSTM, its feature extractor, its part of ``state``) for each of the LSTMs.

        The policy's comes first. A second follows if the critic has its own.
        """
        trunks = [self.trunk] if self.critic is None else [self.trunk, self.critic]
        return zip(self._cores, trunks, state.chunk(len(self._cores), dim=-1), strict=True)

    def _policy(self, features: Tensor, observation: Tensor) -> Tensor:
        """Returns the action distribution's parameters f32[B, P] for the policy's ``features``.

        They are a Gaussian's means and log standard deviations, or logits. Actions that a mask in
        ``observation`` forbids get the logit ``ILLEGAL``.
        """
        outputs: Tensor = self.policy(features)
        if self.log_std is None:
            return self.inputs.legal(outputs, observation)
        log_std = self.log_std.expand_as(outputs)
        if self.log_std_head is not None:
            log_std = (log_std + self.log_std_head(features)).clamp(*LOG_STD)
        return torch.cat([outputs, log_std], dim=-1)


class ActionValues(Network):
    """A Q-network, which outputs one value for every discrete action.

    Args:
        inputs: The module that converts observations to the input of the trunk.
        trunk: The module that computes features.
        num_actions: The number A of actions.
        dueling: Whether to compute value + advantage - mean advantage from separate heads (Wang et
            al. 2016, arXiv 1511.06581, equation 9).

    Example:
        ```python
        greedy_actions = network(observations).argmax(dim=-1)
        ```
    """

    def __init__(
        self, inputs: Inputs, trunk: Trunk, num_actions: int, *, dueling: bool = False
    ) -> None:
        super().__init__(inputs, trunk)
        self.advantage = linear(trunk.size, num_actions)
        self.value = linear(trunk.size, 1) if dueling else None

    def forward(self, observation: Tensor) -> Tensor:
        """Returns the Q-values f32[B, A] for observations [B, ...]. Forbidden actions get -1e30."""
        features = self.trunk(self.inputs(observation))
        advantages: Tensor = self.advantage(features)
        if self.value is not None:
            advantages = self.value(features) + advantages - advantages.mean(-1, keepdim=True)
        return self.inputs.legal(advantages, observation)

    def describe(self) -> str:
        """Returns the architecture, such as "mlp 4-64-64 tanh, dueling values 2"."""
        dueling = "" if self.value is None else "dueling "
        trunk = f"{self.inputs.describe()}{self.trunk.name} {self.trunk.describe_layers()}"
        return f"{trunk}, {dueling}values {self.advantage.out_features}"


class TwinCritics(Network):
    """SAC's network: a squashed Gaussian policy and two critics Q(s, a).

    The policy and the critics share no layers (Haarnoja et al. 2018, arXiv 1812.05905).

    Args:
        inputs: The module that converts observations to the input of the trunks.
        trunk: The trunk of the policy.
        critics: The two critics.
        distribution: The distribution over actions that the policy head describes.

    Attributes:
        log_temperature: f32[1], the logarithm of the entropy's weight. It is a parameter, so it is
            averaged and saved like the others.

    Example:
        ```python
        outputs = network.policies(observations)
        actions, log_densities = network.distribution.sample_in_units(outputs, noise)
        values = network(observations, actions).min(dim=0).values
        ```
    """

    def __init__(
        self, inputs: Inputs, trunk: Trunk, critics: Critics, distribution: SquashedGaussian
    ) -> None:
        super().__init__(inputs, trunk)
        self.distribution = distribution
        self.policy = linear(trunk.size, distribution.outputs)
        self.critics = critics
        self.log_temperature = nn.Parameter(torch.zeros(1, dtype=torch.float32))

    def forward(self, observation: Tensor, actions: Tensor) -> Tensor:
        """Returns both critics' Q-values f32[2, B].

        Args:
            observation: The observations [B, ...].
            actions: f32[B, D], the actions scaled to -1 .. 1.
        """
        values: Tensor = self.critics(self.critic_inputs(observation), actions)
        return values

    def critic_inputs(self, observation: Tensor) -> tuple[Tensor, ...]:
        """Preprocesses observations [B, ...] into the tuple (vector, *images) that critics take.

        The vector f32[B, V] has all entries that aren't images, and may be empty. With a user's
        network, the whole observation takes the place of an image.
        """
        x = self.inputs(observation)
        if isinstance(x, tuple):
            return x
        if isinstance(self.trunk, ImageTrunk | UserTrunk):
            return x.new_empty((len(x), 0), dtype=torch.float32), x
        return (as_numbers(x.flatten(1)),)

    def policies(self, observation: Tensor) -> Tensor:
        """Returns the policy outputs f32[B, 2 D], means and log standard deviations."""
        mean, log_std = self.policy(self.trunk(self.inputs(observation))).chunk(2, dim=-1)
        return torch.cat([mean, log_std.clamp(*LOG_STD)], dim=-1)

    def describe(self) -> str:
        """Returns the layer sizes of the policy and of the critics in one line."""
        policy = self.distribution.describe()
        trunk = f"{self.inputs.describe()}{self.trunk.name} {self.trunk.describe_layers()}"
        return f"{trunk}, policy {policy}, 2 critics {self.critics.describe_layers()}"


# PyTorch's layers draw weights from the global generator, whose state must not change here.
@torch.random.fork_rng(devices=[])
def build_network(
    spec: EnvironmentSpec,
    name: str,
    hidden_sizes: Sequence[int],
    activation: Activation,
    channels_last: bool,
    seed: int,
    *,
    args: Mapping[str, Any] | None = None,
    heads: Heads = "actor_critic",
    contrast: bool = False,
    separate_critic: bool | Literal["auto"] = "auto",
    core: Core = "none",
    core_size: int = 128,
    normalize_observations: bool = False,
    squash_actions: bool = False,
    log_std_init: float = 0.0,
    state_dependent_std: bool = False,
    dueling: bool = False,
    critic_layer_norm: bool = False,
) -> Network:
    """Builds the network for an environment on the CPU, and initialises it from ``seed``.

    Args:
        spec: The description of the environment's observations and actions.
        name: The name of the trunk. "auto" means nature_cnn for images and mlp otherwise. A name
            with a colon is a user's network; see ``UserTrunk``.
        hidden_sizes: The widths of an MLP's hidden layers.
        activation: The activation function of an MLP.
        channels_last: Whether image trunks use the channels-last memory layout.
        seed: The seed of the initial weights.
        args: Keyword arguments for a user's network.
        heads: The type of network: ``ActorCritic``, ``ActionValues`` or ``TwinCritics``.
        contrast: Whether image trunks start with the weights that ``Convolutions`` describes.
        separate_critic: Whether an ``ActorCritic`` has a separate trunk for the value. "auto" means
            only for an MLP without LSTM. In a shared trunk for small observations, the value's
            gradient, which is large while returns grow, disturbs the policy's features.
        core: "lstm" gives an ``ActorCritic`` an LSTM between trunk and heads.
        core_size: The number of units of that LSTM.
        normalize_observations: Whether to normalise vectors to mean 0 and standard deviation 1; see
            ``Normalizer``.
        squash_actions: Whether an ``ActorCritic`` uses a ``SquashedGaussian`` for Box actions.
        log_std_init: See ``ActorCritic``.
        state_dependent_std: See ``ActorCritic``.
        dueling: Whether ``ActionValues`` has separate heads for value and advantage.
        critic_layer_norm: Whether the critics of ``TwinCritics`` use layer normalisation.

    Raises:
        ValueError: The network does not fit the observations, the actions or the initial weights.
    """
    masked = spec.masked
    spec = spec.without_masks()
    is_user_network = ":" in name
    if args and not is_user_network:
        raise ValueError(
            f"{name} has no arguments; network.args are for a network of your own, "
            "path/to/mine.py:Class"
        )
    images = [part for part in spec.parts if image_trunk(name, part.shape) is not None]
    if (
        name not in ("auto", "mlp")
        and not is_user_network
        and not images
        and image_trunk(name, spec.observation_shape) is None
    ):
        smallest = IMAGE_TRUNKS[name].SIZE_MIN
        raise ValueError(
            f"{name} needs images of at least {smallest} x {smallest} pixels, "
            f"which {spec.id} doesn't have. Use mlp for vectors."
        )

    def trunk_for_array(shape: Sequence[int]) -> Trunk:
        """Creates the image trunk for an array of ``shape`` if it fits, and an MLP otherwise."""
        trunk_class = image_trunk(name, shape)
        if trunk_class is None:
            return MLP(shape, hidden_sizes, activation)
        return trunk_class(shape, channels_last=channels_last, contrast=contrast)

    def new_trunk() -> Trunk:
        """Creates a trunk for the whole observation, from the user's module or built-in layers."""
        if is_user_network:
            return UserTrunk(name, args or {}, spec)
        if not spec.parts:
            return trunk_for_array(spec.observation_shape)
        image_trunks = {part.name: trunk_for_array(part.shape) for part in images}
        return Combined(spec.parts, image_trunks, hidden_sizes, activation)

    torch.default_generator.manual_seed(seed)  # A user's network keeps the weights that it draws.
    trunk = new_trunk()
    normalizer = None
    if normalize_observations:
        vectors = [part.shape for part in spec.parts if part not in images]
        if is_user_network and (spec.parts or len(spec.observation_shape) > 1):
            raise ValueError(
                "normalize_observations works only for single vectors if the network is your own. "
                f"Normalise in {name}"
            )
        if is_user_network or isinstance(trunk, MLP):
            vectors = [spec.observation_shape]
        if not vectors:
            raise ValueError(
                f"normalize_observations works only for vectors, and {spec.id} has images. "
                "Set it to false or try contrast"
            )
        normalizer = Normalizer(sum(math.prod(shape) for shape in vectors))
    parts = () if is_user_network else spec.parts  # A user's trunk unpacks the parts itself.
    inputs = Inputs(parts, [part.name for part in images], normalizer, masked)

    network: Network
    if heads == "action_values":
        network = ActionValues(inputs, trunk, cast(Discrete, spec.actions).n, dueling=dueling)
    elif heads == "twin_critics":
        box = cast(Box, spec.actions)
        if is_user_network:
            critic_trunks = [[new_trunk()] for _ in range(2)]
            vector_size = 0
        else:
            shapes = [part.shape for part in spec.parts] or [spec.observation_shape]
            image_shapes = [shape for shape in shapes if image_trunk(name, shape) is not None]
            critic_trunks = [[trunk_for_array(shape) for shape in image_shapes] for _ in range(2)]
            vector_size = sum(math.prod(shape) for shape in shapes if shape not in image_shapes)
        features = vector_size + sum(image.size for image in critic_trunks[0])
        mlp = TwinMLP(features + len(box.low), hidden_sizes, activation, critic_layer_norm)
        critics = Critics(critic_trunks, mlp)
        network = TwinCritics(inputs, trunk, critics, SquashedGaussian(box.low, box.high))
    else:
        if separate_critic == "auto":
            separate_critic = trunk.name == MLP.name and core == "none"
        distribution = distribution_for(spec.actions, squash=squash_actions)
        critic = new_trunk() if separate_critic else None
        network = ActorCritic(
            inputs,
            trunk,
            distribution,
            critic=critic,
            core_size=core_size if core == "lstm" else 0,
            log_std_init=log_std_init,
            state_dependent_std=state_dependent_std,
        )
    network.initialise(seed)
    return network
