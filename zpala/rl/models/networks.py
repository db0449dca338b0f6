"""Networks: trunks with heads. Policy-gradient algorithms call ``ActorCritic``, Q-learning ``ActionValues``, SAC ``TwinCritics``.

``ActorCritic`` and ``ActionValues`` apply the action masks that come with observations, so algorithms need no code for them.

Networks are initialised from one seed and a separate generator, so that all nodes start with equal parameters. Weights are orthogonal (gain
sqrt 2; 0.01 for the policy head, 1 for value heads), biases 0, unless a trunk changes them.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple, cast

import torch
from torch import Tensor, nn

from zpala.rl.environments.action_spaces import Box, Discrete
from zpala.rl.environments.observations import ObservationPart
from zpala.rl.environments.stepping import EnvironmentSpec, MaskedRow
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
from zpala.rl.models.user_network import OwnTrunk

# logit or value of a masked action; finite, because entropies and targets multiply it by 0
ILLEGAL = -1e30

Core = Literal["none", "lstm"]
Heads = Literal["actor_critic", "action_values", "twin_critics"]
# limits, where the network outputs the standard deviation (code of Haarnoja et al. 2018)
LOG_STD = -20.0, 2.0
_HEAD_GAINS = {"policy": 0.01, "value": 1.0, "advantage": 1.0}


# Input of a trunk: one observation [B, ...], or of a packed row its vectors as one f32[B, D] and then its images [B, C, H, W].
Prepared = Tensor | tuple[Tensor, ...]


class Inputs(nn.Module):
    """Observations [B, ...] as the rollout has them -> ``Prepared``.

    Args:
        parts: of a packed row; empty where an observation is one array.
        images: names of the parts that stay images. All others are concatenated to one vector, bytes scaled to [0, 1].
        normalizer: for the vector, including bytes that are not images.
        masked: position of observation and action mask, if there are masks.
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
        observation = self._seen(observation)
        if not self._packed and self.normalizer is None:
            return observation
        vector, *images = self._split(observation)
        if self.normalizer is not None:
            vector = self.normalizer(vector)
        return (vector, *images) if self._packed else vector

    def start(self, observation: Tensor) -> None:
        """The first observations [B, ...] of a run: running statistics, if there are any, are relative to them."""
        if self.normalizer is not None:
            self.normalizer.start(self._split(self._seen(observation))[0])

    def observe(self, observation: Tensor, valid: Tensor) -> None:
        """Adds observations [B, ...] where ``valid`` bool[B] to the running statistics, if there are any."""
        if self.normalizer is not None:
            self.normalizer.observe(self._split(self._seen(observation))[0], valid)

    def legal(self, outputs: Tensor, observation: Tensor) -> Tensor:
        """``outputs`` f32[B, A], one for each action, with ``ILLEGAL`` for actions that the masks of the observations [B, ...] forbid."""
        return (
            outputs
            if self.masked is None
            else torch.where(part_of(observation, self.masked.mask) != 0, outputs, ILLEGAL)
        )

    def describe(self) -> str:
        return "" if self.normalizer is None else "normalized "

    def _seen(self, observation: Tensor) -> Tensor:
        """The observations without their masks."""
        if self.masked is None:
            return observation
        part = self.masked.observation
        return part_of(observation, part).reshape(-1, *part.shape)

    def _split(self, observation: Tensor) -> tuple[Tensor, ...]:
        if not self._packed:
            return (observation.flatten(1).to(torch.float32),)
        numbers = [as_numbers(part_of(observation, part)) for part in self._vectors]
        images = [part_of(observation, part).reshape(-1, *part.shape) for part in self._images]
        numbers = numbers or [images[0].new_empty((images[0].shape[0], 0), dtype=torch.float32)]
        return torch.cat(numbers, dim=-1), *images


class Network(nn.Module, ABC):
    """Base of all networks. Parts are registered in the order of the forward pass, which becomes the order of the flat vector.

    Attributes:
        trunk: the only one, or the policy's.
        activations: the trunk's outputs from acting, for learning.
    """

    def __init__(self, inputs: Inputs, trunk: Trunk) -> None:
        super().__init__()
        self.inputs = inputs
        self.trunk = trunk
        self.activations = Activations(trunk)

    @abstractmethod
    def describe(self) -> str:
        """Layers and sizes in one line; nodes whose lines differ must not average."""

    def freeze(self, patterns: Sequence[str]) -> None:
        """Parameters that match (see ``flat.matching``) never change, statistics of observations included.

        Raises:
            ValueError: a pattern matches nothing, or nothing is left to learn.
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
        """Sets every parameter from ``seed`` alone, independent of torch's global generator. An ``OwnTrunk`` keeps its own."""
        generator = torch.Generator().manual_seed(seed)
        own = {
            layer
            for trunk in self.modules()
            if isinstance(trunk, OwnTrunk)
            for layer in trunk.modules()
        }
        for name, layer in self.named_modules():
            if isinstance(layer, nn.Linear | nn.Conv2d) and layer not in own:
                nn.init.orthogonal_(
                    layer.weight,
                    gain=_HEAD_GAINS.get(name.partition(".")[0], math.sqrt(2.0)),
                    generator=generator,
                )
                nn.init.zeros_(cast(Tensor, layer.bias))
        for module in self.modules():
            if isinstance(module, Trunk):
                module.emphasise()
            elif isinstance(module, LSTM | TwinMLP):
                module.initialise(generator)


class Output(NamedTuple):
    """Output of an ``ActorCritic``."""

    policy: Tensor  # f32[B, P], see ``policies``
    values: Tensor  # f32[B]


class Step(NamedTuple):
    """Output of an ``ActorCritic`` with a core, for one observation of N environments."""

    policy: Tensor  # f32[N, P]
    values: Tensor  # f32[N]
    state: Tensor  # f32[N, S]


class ActorCritic(Network):
    """A policy head and a value head, on a shared trunk or a trunk each; a core (LSTM) between trunk and heads is optional.

    Args:
        critic: the trunk of the value; None: shared with the policy.
        core_size: units of the core after each trunk; 0: none.
    Attributes:
        distribution: the meaning of the policy head's outputs.
        state_size: S, floats of the core's state; 0 without a core.
    """

    def __init__(
        self,
        inputs: Inputs,
        trunk: Trunk,
        distribution: Distribution,
        *,
        critic: Trunk | None = None,
        core_size: int = 0,
    ) -> None:
        super().__init__(inputs, trunk)
        self.core = LSTM(trunk.size, core_size) if core_size else None
        self.critic = critic
        self.critic_core = (
            LSTM(critic.size, core_size) if critic is not None and core_size else None
        )
        self.distribution = distribution
        width = core_size or trunk.size
        gaussian = isinstance(distribution, Gaussian)
        self.policy = linear(width, distribution.outputs // 2 if gaussian else distribution.outputs)
        self.log_std = (
            nn.Parameter(torch.zeros(distribution.outputs // 2, dtype=torch.float32))
            if gaussian
            else None
        )
        self.value = linear(core_size or (trunk if critic is None else critic).size, 1)
        self._cores = [core for core in (self.core, self.critic_core) if core is not None]
        self.state_size = sum(core.state_size for core in self._cores)

    def forward(self, observation: Tensor) -> Output:
        """Observations [B, ...] -> policy outputs and values. Not with a core."""
        x = self.inputs(observation)
        features = self.trunk(x)
        policy = self._policy(features, observation)
        return Output(
            policy, self.value(features if self.critic is None else self.critic(x)).squeeze(-1)
        )

    def policies(self, observation: Tensor) -> Tensor:
        """Observations [B, ...] -> policy outputs f32[B, P], without the value."""
        return self._policy(self.trunk(self.inputs(observation)), observation)

    def values(self, observation: Tensor) -> Tensor:
        """Observations [B, ...] -> values f32[B], without the policy."""
        trunk = self.trunk if self.critic is None else self.critic
        values: Tensor = self.value(trunk(self.inputs(observation)))
        return values.squeeze(-1)

    def step(self, observation: Tensor, fresh: Tensor, state: Tensor) -> Step:
        """One observation of N environments, with a core.

        Args:
            observation: [N, ...].
            fresh: bool[N], this observation begins an episode, so the state before it counts as 0.
            state: f32[N, S], before this observation.
        """
        x = self.inputs(observation)
        states = [core.step(tower(x), fresh, part) for core, tower, part in self._memories(state)]
        features = [after.chunk(2, dim=-1)[0] for after in states]
        return Step(
            self._policy(features[0], observation),
            self.value(features[-1]).squeeze(-1),
            torch.cat(states, dim=-1),
        )

    def unroll(self, observations: Tensor, begins: Tensor, states: Tensor) -> Output:
        """Returns the T * N outputs of ``step`` for ``observations`` [T, N, ...]. For the other arguments, see ``LSTM.forward``."""
        flat = observations.flatten(0, 1)
        x = self.inputs(flat)
        features = [
            core(tower(x).view(*begins.shape, -1), begins, part).flatten(0, 1)
            for core, tower, part in self._memories(states)
        ]
        return Output(self._policy(features[0], flat), self.value(features[-1]).squeeze(-1))

    def describe(self) -> str:
        twice = "" if self.critic is None else "2 x "
        core = f", lstm {self.core.size}" if self.core is not None else ""
        return f"{self.inputs.describe()}{self.trunk.name} {twice}{self.trunk.layers()}{core}, policy {self.distribution.describe()}, value 1"

    def _memories(self, state: Tensor) -> Iterator[tuple[LSTM, Trunk, Tensor]]:
        """Each core with the trunk before it and its part of the state."""
        towers = [self.trunk] if self.critic is None else [self.trunk, self.critic]
        return zip(self._cores, towers, state.chunk(len(self._cores), dim=-1), strict=True)

    def _policy(self, features: Tensor, observation: Tensor) -> Tensor:
        outputs: Tensor = self.policy(features)
        if self.log_std is not None:
            return torch.cat([outputs, self.log_std.expand_as(outputs)], dim=-1)
        return self.inputs.legal(outputs, observation)


class ActionValues(Network):
    """One value for every action.

    Args:
        dueling: value + advantage - mean advantage, with separate heads (Wang et al. 2016, arXiv 1511.06581, equation 9).
    """

    def __init__(
        self, inputs: Inputs, trunk: Trunk, num_actions: int, *, dueling: bool = False
    ) -> None:
        super().__init__(inputs, trunk)
        self.advantage = linear(trunk.size, num_actions)
        self.value = linear(trunk.size, 1) if dueling else None

    def forward(self, observation: Tensor) -> Tensor:
        """Observations [B, ...] -> f32[B, A]."""
        features = self.trunk(self.inputs(observation))
        advantages: Tensor = self.advantage(features)
        if self.value is not None:
            advantages = self.value(features) + advantages - advantages.mean(-1, keepdim=True)
        return self.inputs.legal(advantages, observation)

    def describe(self) -> str:
        dueling = "" if self.value is None else "dueling "
        return f"{self.inputs.describe()}{self.trunk.name} {self.trunk.layers()}, {dueling}values {self.advantage.out_features}"


class TwinCritics(Network):
    """A squashed Gaussian policy and two critics Q(s, a), each with its own trunk (Haarnoja et al. 2018, arXiv 1812.05905).

    Attributes:
        log_temperature: f32[1], logarithm of the entropy's weight. It is a parameter, so it is averaged and saved like the others.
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
        """Observations [B, ...] and actions f32[B, D] in -1 .. 1 -> f32[2, B], the value by each critic."""
        values: Tensor = self.critics(self.critic_inputs(observation), actions)
        return values

    def critic_inputs(self, observation: Tensor) -> tuple[Tensor, ...]:
        """Observations [B, ...] -> the argument of ``Critics.features``."""
        x = self.inputs(observation)
        if isinstance(x, tuple):
            return x
        if isinstance(self.trunk, ImageTrunk | OwnTrunk):
            return x.new_empty((len(x), 0), dtype=torch.float32), x
        return (as_numbers(x.flatten(1)),)

    def policies(self, observation: Tensor) -> Tensor:
        """Observations [B, ...] -> policy outputs f32[B, 2 D]."""
        mean, log_std = self.policy(self.trunk(self.inputs(observation))).chunk(2, dim=-1)
        return torch.cat([mean, log_std.clamp(*LOG_STD)], dim=-1)

    def describe(self) -> str:
        policy = self.distribution.describe()
        return f"{self.inputs.describe()}{self.trunk.name} {self.trunk.layers()}, policy {policy}, 2 critics {self.critics.layers()}"


# PyTorch's layers draw weights from the global generator; ``initialise`` replaces them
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
    dueling: bool = False,
    critic_layer_norm: bool = False,
) -> Network:
    """The network for ``spec``, on the CPU, initialised from ``seed``.

    Args:
        name: "auto" is nature_cnn for images and mlp otherwise; see ``OwnTrunk`` for the user's networks.
        args: of an ``OwnTrunk``.
        channels_last, contrast: only for images.
        separate_critic: actor_critic: a separate trunk for the value; "auto": only for the mlp without a core. In a shared trunk for small
            observations, the value's gradient, which is large while returns grow, disturbs the policy's features.
        core, core_size: actor_critic: an LSTM of so many units between trunk and heads.
        normalize_observations: vectors get mean 0 and standard deviation 1, see ``Normalizer``.
        squash_actions: actor_critic: see ``SquashedGaussian``.
        dueling: action_values: see ``ActionValues``.
        critic_layer_norm: twin_critics: see ``TwinMLP``.
    Raises:
        ValueError: the network does not fit observations, actions or initial weights.
    """
    masked, spec = spec.masked, spec.without_masks()
    own = ":" in name
    if args and not own:
        raise ValueError(
            f"{name} has no arguments; network.args are for a network of your own, path/to/mine.py:Class"
        )
    images = [part for part in spec.parts if image_trunk(name, part.shape) is not None]
    if (
        name not in ("auto", "mlp")
        and not own
        and not images
        and image_trunk(name, spec.observation_shape) is None
    ):
        smallest = IMAGE_TRUNKS[name].SIZE_MIN
        raise ValueError(
            f"{name} needs images of at least {smallest} x {smallest} pixels, which {spec.id} doesn't have. Use mlp for vectors."
        )

    def of_one(shape: Sequence[int]) -> Trunk:
        kind = image_trunk(name, shape)
        return (
            MLP(shape, hidden_sizes, activation)
            if kind is None
            else kind(shape, channels_last=channels_last, contrast=contrast)
        )

    def trunk() -> Trunk:
        if own:
            return OwnTrunk(name, args or {}, spec)
        if not spec.parts:
            return of_one(spec.observation_shape)
        return Combined(
            spec.parts, {part.name: of_one(part.shape) for part in images}, hidden_sizes, activation
        )

    torch.default_generator.manual_seed(seed)  # an ``OwnTrunk`` keeps the weights that it draws
    first = trunk()
    normalizer = None
    if normalize_observations:
        vectors = [part.shape for part in spec.parts if part not in images]
        if own and (spec.parts or len(spec.observation_shape) > 1):
            raise ValueError(
                f"normalize_observations works only for single vectors if the network is your own. Normalise in {name}"
            )
        if own or isinstance(first, MLP):
            vectors = [spec.observation_shape]
        if not vectors:
            raise ValueError(
                f"normalize_observations works only for vectors, and {spec.id} has images. Set it to false or try contrast"
            )
        normalizer = Normalizer(sum(math.prod(shape) for shape in vectors))
    inputs = Inputs(() if own else spec.parts, [part.name for part in images], normalizer, masked)
    network: Network
    if heads == "action_values":
        network = ActionValues(inputs, first, cast(Discrete, spec.actions).n, dueling=dueling)
    elif heads == "twin_critics":
        box = cast(Box, spec.actions)
        shapes = [part.shape for part in spec.parts] or [spec.observation_shape]
        if own:
            trunks = [[trunk()] for _ in range(2)]
            vector_size = 0
        else:
            trunks = [
                [of_one(shape) for shape in shapes if image_trunk(name, shape) is not None]
                for _ in range(2)
            ]
            vector_size = sum(
                math.prod(shape) for shape in shapes if image_trunk(name, shape) is None
            )
        features = vector_size + sum(image.size for image in trunks[0])
        mlp = TwinMLP(features + len(box.low), hidden_sizes, activation, critic_layer_norm)
        network = TwinCritics(
            inputs, first, Critics(trunks, mlp), SquashedGaussian(box.low, box.high)
        )
    else:
        separate = (
            first.name == MLP.name and core == "none"
            if separate_critic == "auto"
            else separate_critic
        )
        distribution = distribution_for(spec.actions, squash=squash_actions)
        size = core_size if core == "lstm" else 0
        network = ActorCritic(
            inputs, first, distribution, critic=trunk() if separate else None, core_size=size
        )
    network.initialise(seed)
    return network
