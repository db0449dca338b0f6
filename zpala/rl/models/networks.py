"""The networks that algorithms train. Each consists of a trunk and heads.

Policy-gradient algorithms use ``ActorCritic``, Q-learning uses ``ActionValues``, and SAC uses
``TwinCritics``. The first two apply the action masks that come with observations, so algorithms
need no code for them. A controller's action is also stored with the observation (``residual_policy.py``).

Networks are initialised from one seed with a separate generator, so that all nodes start with equal
parameters. Unless a trunk adjusts them, biases are 0 and weights are orthogonal, with the gain 0.01
in the policy head, 1 in value heads, and sqrt 2 elsewhere.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Sequence
from typing import Literal, NamedTuple, cast

import torch
from torch import Tensor, nn

from zpala.rl.action_spaces import Box, Discrete
from zpala.rl.models.activation_cache import ActivationCache, ImageScaling
from zpala.rl.models.distributions import ILLEGAL, Distribution, Gaussian, SquashedGaussian, distribution_for
from zpala.rl.models.flat_parameters import matching
from zpala.rl.models.lstm import LSTM
from zpala.rl.models.normalizer import STATISTICS, BackgroundSubtraction, Normalizer
from zpala.rl.models.residual_policy import ControllerActionReader
from zpala.rl.models.sac_critics import TwinMLP, TwinQNetworks
from zpala.rl.models.settings import NETWORK_NAMES, NetworkConfig
from zpala.rl.models.trunks import (
    MLP,
    CombinedTrunk,
    ImageTrunk,
    Trunk,
    as_numbers,
    image_trunk,
    linear,
    part_of,
)
from zpala.rl.models.user_network import UserTrunk
from zpala.rl.spec import EnvironmentSpec

Heads = Literal["actor_critic", "action_values", "twin_critics"]
# The limits of a log standard deviation that the network outputs, from the code of Haarnoja et al.
# 2018.
LOG_STD = -20.0, 2.0


# The input of a trunk. It is a batch of observations [B, ...] if an observation is one array.
# Otherwise it is a tuple: all vector parts as one f32[B, D], then each image [B, C, H, W].
Prepared = Tensor | tuple[Tensor, ...]


class Preprocessor(nn.Module):
    """Preprocesses observations: removes action masks, unpacks Dicts, and normalises vectors.

    All arrays of an observation that are not named in ``images`` are concatenated to one vector, with bytes scaled to
    [0, 1]. For a residual policy, that vector ends with the action of the user's controller. With ``unpacks`` false,
    the observation stays whole.
    """

    def __init__(
        self,
        spec: EnvironmentSpec,
        images: Collection[str],
        normalizer: Normalizer | BackgroundSubtraction | None,
        *,
        unpacks: bool,
    ) -> None:
        super().__init__()
        self.masked = spec.masked
        self.bare_part = spec.bare_part
        self.controller = None if spec.controller is None else ControllerActionReader(spec.controller, spec.actions)
        parts = spec.parts
        if self.controller is not None and self.bare_part is not None:
            parts = parts or (self.bare_part,)
        self._images = [part for part in parts if part.name in images]
        self._vectors = [part for part in parts if part.name not in images]
        self.is_packed = unpacks and bool(parts)
        self.normalizer = normalizer
        self.limit = math.inf  # Elements of observations that are larger stay out of the running statistics.

    def forward(self, observation: Tensor) -> Prepared:
        if self.is_packed:
            vector, *images = self._split(observation)
            return vector if self.normalizer is None else self.normalizer(vector), *images
        whole = self._bare(observation) if self.normalizer is None else self.normalizer(self._split(observation)[0])
        return whole if self.controller is None else (self.controller(observation), whole)

    def start(self, observation: Tensor) -> None:
        """Centres the normaliser, if there is one, on a run's first observations."""
        if self.normalizer is not None:
            self.normalizer.start(self._split(observation)[0])

    def observe(self, observation: Tensor, valid: Tensor) -> None:
        """Adds the observations [B, ...] where ``valid`` bool[B] is true to any normaliser."""
        self.collect(observation, valid, self.limit)
        self.count(len(valid))

    def collect(self, observation: Tensor, valid: Tensor, limit: float | Tensor) -> None:
        """Runs the part of ``observe`` that a CUDA graph can record."""
        if self.normalizer is not None:
            self.normalizer.collect(self._split(observation)[0], valid, limit)

    def count(self, observations: int) -> None:
        """Runs the rest of ``observe``, after ``collect`` has had this number of observations."""
        if isinstance(self.normalizer, Normalizer):
            self.normalizer.count(observations)

    @property
    def is_learning(self) -> bool:
        return self.normalizer is not None and not self.normalizer.fixed

    def legal(self, outputs: Tensor, observation: Tensor) -> Tensor:
        """Returns logits or Q-values f32[B, A], with -1e30 (``ILLEGAL``) for actions that the action mask forbids."""
        if self.masked is None:
            return outputs
        mask = part_of(observation, self.masked.mask)
        return torch.where(mask != 0, outputs, ILLEGAL)

    def for_distribution(self, outputs: Tensor, observation: Tensor) -> Tensor:
        """Converts a policy head's ``outputs`` f32[B, P] to the action distribution's parameters.

        A residual policy is centred on the action of the user's controller, and forbidden actions are masked.
        """
        if self.controller is not None:
            outputs = self.controller.centred(outputs, observation)
        return self.legal(outputs, observation)

    def _bare(self, observation: Tensor) -> Tensor:
        part = self.bare_part
        return observation if part is None else part_of(observation, part).reshape(-1, *part.shape)

    def _split(self, observation: Tensor) -> tuple[Tensor, ...]:
        """Splits observations into one vector f32[B, D] of the non-image entries, then images."""
        if isinstance(self.normalizer, BackgroundSubtraction):
            return (self._bare(observation),)
        if not self.is_packed:
            return (self._bare(observation).flatten(1).to(torch.float32),)
        numbers = [as_numbers(part_of(observation, part)) for part in self._vectors]
        images = [part_of(observation, part).reshape(-1, *part.shape) for part in self._images]
        if self.controller is not None:
            numbers.append(self.controller(observation))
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

    def __init__(self, inputs: Preprocessor, trunk: Trunk) -> None:
        super().__init__()
        self.inputs = inputs
        self.trunk = trunk
        self.activations = ActivationCache(nn.ModuleList([inputs, trunk]))

    @abstractmethod
    def describe(self) -> str:
        """Returns the architecture in one line. Nodes compare it before they average parameters."""

    def freeze(self, patterns: Sequence[str]) -> None:
        """Stops training the parameters that match ``patterns``.

        A pattern is a glob for the name of a parameter, or of a module that contains it, such as
        "trunk". If the patterns match the observation normaliser, its statistics stop changing too.

        Raises:
            ValueError: A pattern matches nothing, or no trainable parameter is left.
        """
        parameters = dict(self.named_parameters())
        for name in matching(list(parameters), patterns):
            parameters[name].requires_grad_(False)
            if name.startswith(STATISTICS) and self.inputs.normalizer is not None:
                self.inputs.normalizer.fixed = True
        if patterns and not any(parameter.requires_grad for parameter in parameters.values()):
            raise ValueError(f"{', '.join(patterns)} freezes the whole network. Leave at least one part trainable")

    @torch.no_grad()
    def initialise(self, seed: int) -> None:
        """Draws the initial weights from ``seed`` alone, without PyTorch's global generator.

        A user's network keeps the weights that its constructor has set.
        """
        generator = torch.Generator().manual_seed(seed)
        user_layers = {layer for trunk in self.modules() if isinstance(trunk, UserTrunk) for layer in trunk.modules()}
        value_gain = self.trunk.VALUE_GAIN
        head_gains = {"policy": 0.01, "log_std_head": 0.01, "value": value_gain, "advantage": value_gain}
        for name, layer in self.named_modules():
            if isinstance(layer, nn.Linear | nn.Conv2d) and layer not in user_layers:
                gain = head_gains.get(name.partition(".")[0], math.sqrt(2.0))
                nn.init.orthogonal_(layer.weight, gain=gain, generator=generator)
                nn.init.zeros_(cast(Tensor, layer.bias))
        for module in self.modules():
            if isinstance(module, Trunk):
                module.adjust_initial_weights()
            elif isinstance(module, LSTM | TwinMLP):
                module.initialise(generator)

    def _describe_trunk(self, count: str = "") -> str:
        normalized = "" if self.inputs.normalizer is None else "normalized "
        return f"{normalized}{self.trunk.name} {count}{self.trunk.describe_layers()}"


class ActorCriticOutput(NamedTuple):
    """An actor-critic's outputs for B observations: action distribution parameters and values."""

    policy: Tensor  # f32[B, P], which ``ActorCritic.distribution`` interprets.
    values: Tensor  # f32[B]


class ForwardPass(NamedTuple):
    """An actor-critic's outputs for B observations, and the inputs of its two heads."""

    policy: Tensor  # f32[B, P]
    values: Tensor  # f32[B]
    features: Tensor  # f32[B, F]
    critic_features: Tensor  # f32[B, F]


class RecurrentOutput(NamedTuple):
    """A recurrent actor-critic's policy outputs, values and new LSTM state after one step."""

    policy: Tensor  # f32[N, P]
    values: Tensor  # f32[N]
    state: Tensor  # f32[N, S]


class ActorCritic(Network):
    """A network with a policy head and a value head, as A2C and PPO use it.

    The heads share one feature extractor (trunk) or have one each. An LSTM can follow each trunk.
    Then call ``step`` or ``unroll`` instead of ``forward``, ``policies`` and ``values``.

    Attributes:
        distribution: The object that turns policy outputs into actions and log-probabilities.
        state_size: The number S of floats in one environment's LSTM state, or 0 without an LSTM.
        extra_module: The result of the algorithm's ``extra_module``, if it has one.

    Example:
        ```python
        policy, values = network(observations)
        actions = network.distribution.choose(policy, sampler=None)  # The most probable ones.
        ```
    """

    extra_module: nn.Module

    def __init__(
        self,
        inputs: Preprocessor,
        trunk: Trunk,
        critic: Trunk | None,
        distribution: Distribution,
        config: NetworkConfig,
    ) -> None:
        super().__init__(inputs, trunk)
        core_size = config.lstm_size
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
            initial = torch.full((dimensions,), config.log_std_init, dtype=torch.float32)
            self.log_std = nn.Parameter(initial)
            if config.state_dependent_std:
                self.log_std_head = linear(width, dimensions)
        else:
            self.policy = linear(width, distribution.outputs)
        value_trunk = trunk if critic is None else critic
        self.value = linear(core_size or value_trunk.size, 1)
        self._cores = [core for core in (self.core, self.critic_core) if core is not None]
        self.state_size = sum(core.state_size for core in self._cores)

    def forward(self, observation: Tensor) -> ActorCriticOutput:
        """Returns the action distribution's parameters f32[B, P], and the state values f32[B]."""
        return ActorCriticOutput(*self.forward_pass(observation)[:2])

    def forward_pass(self, observation: Tensor) -> ForwardPass:
        """Returns the two results of ``forward``, and then the inputs f32[B, F] of the two heads."""
        x = self.inputs(observation)
        features = self.trunk(x)
        policy = self._policy(features, observation)
        value_features = features if self.critic is None else self.critic(x)
        return ForwardPass(policy, self.value(value_features).squeeze(-1), features, value_features)

    def policies(self, observation: Tensor) -> Tensor:
        """Returns the policy's logits, or its means and log standard deviations, as f32[B, P]."""
        return self._policy(self.trunk(self.inputs(observation)), observation)

    def values(self, observation: Tensor) -> Tensor:
        """Returns only the critic's state values f32[B] for observations [B, ...]."""
        trunk = self.trunk if self.critic is None else self.critic
        values: Tensor = self.value(trunk(self.inputs(observation)))
        return values.squeeze(-1)

    def step(self, observation: Tensor, fresh: Tensor, state: Tensor) -> RecurrentOutput:
        """Runs a recurrent network on one observation of each of N environments.

        Args:
            observation: The observations [N, ...].
            fresh: bool[N], True where an episode begins. The previous state then counts as 0.
            state: f32[N, S], the LSTM state before this observation.

        Returns:
            The policy outputs f32[N, P], the values f32[N] and the new state f32[N, S].
        """
        x = self.inputs(observation)
        states = [core.step(trunk(x), fresh, part) for core, trunk, part in self._cores_with_inputs(state)]
        features = [after.chunk(2, dim=-1)[0] for after in states]
        return RecurrentOutput(
            self._policy(features[0], observation), self.value(features[-1]).squeeze(-1), torch.cat(states, dim=-1)
        )

    def unroll(self, observations: Tensor, begins: Tensor, states: Tensor) -> ActorCriticOutput:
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
        return ActorCriticOutput(*self.unrolled_pass(observations, begins, states)[:2])

    def unrolled_pass(self, observations: Tensor, begins: Tensor, states: Tensor) -> ForwardPass:
        """Returns the two results of ``unroll``, and then the inputs f32[T * N, F] of the two heads."""
        flat = observations.flatten(0, 1)
        x = self.inputs(flat)
        features = [
            core(trunk(x).view(*begins.shape, -1), begins, part).flatten(0, 1)
            for core, trunk, part in self._cores_with_inputs(states)
        ]
        policy = self._policy(features[0], flat)
        return ForwardPass(policy, self.value(features[-1]).squeeze(-1), features[0], features[-1])

    @torch.no_grad()
    def _centre_actions(self, space: Box) -> None:
        """Centres a new Gaussian policy in the action ``space``. A squashed Gaussian is already centred."""
        if self.log_std is not None and isinstance(self.distribution, Gaussian) and not self.distribution.latent:
            means, log_stds = self.distribution.initial(space)
            self.policy.bias.copy_(means)
            self.log_std.add_(log_stds)

    def critic_modules(self) -> list[nn.Module]:
        """Returns the modules that only the value depends on."""
        modules = self.critic, self.critic_core, self.value
        return [module for module in modules if module is not None and list(module.parameters())]

    def describe(self) -> str:
        """Returns the architecture, such as "mlp 2 x 4-64-64 tanh, policy 2, value 1"."""
        trunk = self._describe_trunk("" if self.critic is None else "2 x ")
        core = f", lstm {self.core.size}" if self.core is not None else ""
        std = "" if self.log_std_head is None else " with state-dependent std"
        extra = ""
        if hasattr(self, "extra_module"):
            extra = f", extra {sum(parameter.numel() for parameter in self.extra_module.parameters())} parameters"
        return f"{trunk}{core}, policy {self.distribution.describe()}{std}, value 1{extra}"

    def _cores_with_inputs(self, state: Tensor) -> Iterator[tuple[LSTM, Trunk, Tensor]]:
        """Returns each LSTM with its trunk and its part of ``state``, the policy's first."""
        trunks = [self.trunk] if self.critic is None else [self.trunk, self.critic]
        return zip(self._cores, trunks, state.chunk(len(self._cores), dim=-1), strict=True)

    def _policy(self, features: Tensor, observation: Tensor) -> Tensor:
        """Returns masked logits, or a Gaussian's means and log standard deviations, f32[B, P]."""
        outputs: Tensor = self.policy(features)
        if self.log_std is None:
            return self.inputs.for_distribution(outputs, observation)
        log_std = self.log_std.expand_as(outputs)
        if self.log_std_head is not None:
            log_std = (log_std + self.log_std_head(features)).clamp(*LOG_STD)
        return self.inputs.for_distribution(torch.cat([outputs, log_std], dim=-1), observation)


class ActionValues(Network):
    """A Q-network, which outputs one value for every discrete action.

    With ``dueling``, it computes value + advantage - mean advantage from separate heads (Wang et
    al. 2016, arXiv 1511.06581, equation 9).

    Example:
        ```python
        greedy_actions = network(observations).argmax(dim=-1)
        ```
    """

    def __init__(self, inputs: Preprocessor, trunk: Trunk, num_actions: int, dueling: bool) -> None:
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
        return f"{self._describe_trunk()}, {dueling}values {self.advantage.out_features}"


class TwinCritics(Network):
    """SAC's network: a squashed Gaussian policy and two critics Q(s, a).

    The policy and the critics share no layers (Haarnoja et al. 2018, arXiv 1812.05905).

    Attributes:
        distribution: The object that turns policy outputs into actions. Its ``bounds.in_units``
            scales the environment's actions to -1 .. 1, and ``bounds.stretched`` scales them back.
        critics: The module of both critics. It comes last in the flat vector.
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
        self, inputs: Preprocessor, trunk: Trunk, critics: TwinQNetworks, distribution: SquashedGaussian
    ) -> None:
        super().__init__(inputs, trunk)
        self.distribution = distribution
        self.policy = linear(trunk.size, distribution.outputs)
        self.critics = critics
        self.log_temperature = nn.Parameter(torch.zeros(1, dtype=torch.float32))

    def forward(self, observation: Tensor, actions: Tensor) -> Tensor:
        """Returns both critics' Q-values f32[2, B] for ``actions`` f32[B, D] in -1 .. 1."""
        values: Tensor = self.critics(self.critic_inputs(observation), actions)
        return values

    def values_for_policy(self, observation: Tensor, actions: Tensor) -> Tensor:
        """Returns the result of ``forward``, with a gradient that reaches only ``actions``.

        A loss on these values trains the policy that chose the actions, and not the critics.
        """
        features = self.critics.features(self.critic_inputs(observation))
        return self.critics.mlp.detached(features, actions)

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
        """Returns the policy outputs f32[B, 2 D]: the means, then the log standard deviations.

        For a residual policy, the action of the user's controller follows, and the outputs are f32[B, 3 D].
        """
        mean, log_std = self.policy(self.trunk(self.inputs(observation))).chunk(2, dim=-1)
        return self.inputs.for_distribution(torch.cat([mean, log_std.clamp(*LOG_STD)], dim=-1), observation)

    def describe(self) -> str:
        """Returns the layer sizes of the policy and of the critics in one line."""
        policy = self.distribution.describe()
        critics = self.critics.describe_layers()
        return f"{self._describe_trunk()}, policy {policy}, 2 critics {critics}"


# PyTorch's layers draw weights from the global generator, whose state must not change here.
@torch.random.fork_rng(devices=[])
def build_network(
    spec: EnvironmentSpec,
    config: NetworkConfig,
    heads: Heads = "actor_critic",
    *,
    seed: int,
    channels_last: bool = False,
    is_trial: bool = False,
) -> Network:
    """Builds the network for an environment on the CPU, and initialises it from ``seed``.

    With ``channels_last``, the activations of images have that memory layout. Parameters stay
    contiguous, and results are equal up to rounding. A network for a trial skips the slow
    orthogonal initialisation.

    Raises:
        ValueError: The network does not fit the observations or the actions.
    """
    torch.default_generator.manual_seed(seed)  # A user's network keeps the weights that it draws.
    builder = _Builder(spec, config)
    trunk = builder.trunk()
    inputs = builder.inputs()
    corrected = None if inputs.controller is None else inputs.controller.gaussian
    network: Network
    if heads == "action_values":
        network = ActionValues(inputs, trunk, cast(Discrete, spec.actions).n, config.dueling)
    elif heads == "twin_critics":
        box = cast(Box, spec.actions)
        critics = builder.critics(len(box.low))
        network = TwinCritics(inputs, trunk, critics, corrected or SquashedGaussian(box.low, box.high))
    else:
        separate_critic = config.separate_critic
        if separate_critic == "auto":
            # In a shared trunk for small observations, the value's gradient, which is large while
            # returns grow, disturbs the policy's features.
            separate_critic = trunk.name == MLP.name and not config.lstm_size
        critic = builder.trunk() if separate_critic else None
        distribution = corrected or distribution_for(spec.actions, squash=config.squash_actions)
        network = ActorCritic(inputs, trunk, critic, distribution, config)
    for layer in network.modules():
        if isinstance(layer, ImageScaling):
            layer.channels_last = channels_last and config.name in NETWORK_NAMES
            layer.is_skipped = isinstance(inputs.normalizer, BackgroundSubtraction) and layer is not inputs.normalizer
    if not is_trial:
        network.initialise(seed)
    if spec.controller is not None:
        network.get_parameter("policy.weight").detach().zero_()
    if isinstance(network, ActorCritic) and isinstance(spec.actions, Box):
        network._centre_actions(spec.actions)  # noqa: SLF001 - it is no part of the public class
    return network


class _Builder:
    """Divides an observation into images and one vector, and creates the modules that read them."""

    def __init__(self, spec: EnvironmentSpec, config: NetworkConfig) -> None:
        self._stored_spec = spec
        self._spec = spec.bare()
        self._config = config
        self._is_user_network = config.name not in NETWORK_NAMES
        shapes = {part.name: part.shape for part in spec.parts}
        self._images = {}  # the class of the trunk and the shape, by the name of the part
        self._vector_size = 0
        for name, shape in (shapes or {"observation": self._spec.observation_shape}).items():
            if trunk_class := image_trunk(config.name, shape):
                self._images[name] = trunk_class, shape
            elif not self._is_user_network:
                self._vector_size += math.prod(shape)
        if spec.controller is not None:
            self._vector_size += spec.controller.action.shape[0]

        if config.args and not self._is_user_network:
            raise ValueError(
                f"{config.name} has no arguments; network.args are for a network of your own, path/to/mine.py:Class"
            )

    def inputs(self) -> Preprocessor:
        normalizer = self._normalizer() if self._config.normalize_observations else None
        # A user's trunk unpacks the parts itself.
        unpacks = not (self._is_user_network or isinstance(normalizer, BackgroundSubtraction))
        return Preprocessor(self._stored_spec, self._images, normalizer, unpacks=unpacks)

    def trunk(self) -> Trunk:
        """Creates a trunk for the whole observation."""
        images = self._image_trunks()
        if (self._spec.parts and not self._is_user_network) or self._stored_spec.controller:
            return CombinedTrunk(self._vector_size, images, self._config)
        return images[0] if images else MLP(self._vector_size, self._config)

    def critics(self, action_size: int) -> TwinQNetworks:
        trunks = [self._image_trunks() for _ in range(2)]
        features = self._vector_size + sum(trunk.size for trunk in trunks[0])
        return TwinQNetworks(trunks, TwinMLP(features + action_size, self._config))

    def _image_trunks(self) -> list[Trunk]:
        """Creates a trunk for each image, or a single trunk from the user's network."""
        if self._is_user_network:
            return [UserTrunk(self._config.name, self._config.args, self._spec)]
        return [trunk_class(shape) for trunk_class, shape in self._images.values()]

    def _normalizer(self) -> Normalizer | BackgroundSubtraction | None:
        """Creates the observation normaliser.

        The result is None for a Dict of only images, and for a user's network whose input is neither one vector nor one
        image.
        """
        spec = self._spec
        if not spec.parts and spec.images and (self._is_user_network or self._images):
            return BackgroundSubtraction(spec.observation_shape)
        if self._is_user_network:
            is_vector = not spec.parts and len(spec.observation_shape) == 1
            return Normalizer(spec.observation_shape[0]) if is_vector else None
        return Normalizer(self._vector_size) if self._vector_size else None
