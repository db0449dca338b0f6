"""``zpala export``: writes the trained policy as an ONNX file.

The file needs neither zpala nor PyTorch. It takes observations as the environment returns them, and
returns actions for ``env.step``. Before the file gets its final name, its results are compared with
those of ``zpala.load_policy``. With many agents, each row of a batch is the observation of one
agent.
"""

import logging
import math
import warnings
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
import torch
from gymnasium import spaces
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.onnx.errors import OnnxExporterError

from zpala.environments.spaces.action_memory import PART
from zpala.environments.spaces.actions import sizes, starts
from zpala.environments.spaces.observations import SINGLE_PART, BoxEncoder, LeafEncoder, OneHotEncoder
from zpala.environments.spaces.storage_format import StorageFormat
from zpala.errors import ConfigError
from zpala.results.output_files import writing
from zpala.results.policy import Policy
from zpala.results.rollouts import load_agent
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.models.distributions import ILLEGAL
from zpala.rl.models.networks import ActionValues, ActorCritic
from zpala.rl.spec import CONTROLLER_ACTION, MASK
from zpala.runs.trained_models import load_trained
from zpala.system.global_state import torch_threads

PROBABILITIES = "probabilities"  # the name of an output
OBSERVATIONS = 200  # number of observations for the comparison with PyTorch
EPISODE_STEPS = 20  # The state is reset after this many observations.
RANGE_MAX = 1000.0  # A wider Box is sampled from a Gaussian, because its bounds are not typical values.
TOLERANCE = 1e-4  # The tolerance is absolute for values below 1, and relative above.


class OnnxPolicy(nn.Module):
    """The trained policy as a module for ONNX export: from raw observations to greedy actions and their probabilities.

    The constructor modifies the network of ``agent``, so don't use the agent afterwards.
    """

    def __init__(self, agent: Algorithm, format: StorageFormat) -> None:
        super().__init__()
        self._network: Any = agent.network
        self._network.inputs.masked = None  # The file takes masks as a separate input.
        self._controller = _controller_leaf(format)
        self._takes_parts = bool(format.encoder.parts or self._controller)
        if format.encoder.parts or self._controller is None:
            self._network.inputs.bare_part = None
        self._encoder = format.encoder
        self._space = format.action_space
        self._masked = format.spec.masked is not None
        self._memory = format.memory
        self._lstm_size = agent.network.state_size if isinstance(agent.network, ActorCritic) else 0
        self.state_size = self._lstm_size + (format.memory.size if format.memory else 0)
        self.outputs = ["action", "policy"]
        if self.state_size:
            self.outputs.append("next_state")
        if not (isinstance(self._space, spaces.Box) or isinstance(agent.network, ActionValues)):
            self.outputs.append(PROBABILITIES)

    def forward(self, *inputs: Tensor) -> tuple[Tensor, ...]:
        """Returns the actions, the policy head's output f32[B, P], any next recurrent state, and any probabilities.

        The ``inputs`` are the observation's arrays [B, ...], then any action masks i8[B, A], then
        any actions of the user's hand-written controller, then any recurrent state f32[B, S]. That state is the LSTM's,
        followed by the past actions. The policy head's output holds logits, action values, or means and
        logarithms of standard deviations. Only logits have probabilities f32[B, P], which add up to 1 for each choice.
        """
        arrays = list(inputs)
        state = arrays.pop() if self.state_size else None
        controlled = {} if self._controller is None else {CONTROLLER_ACTION: stored(self._controller, arrays.pop())}
        mask = arrays.pop() if self._masked else None
        leaves = zip(self._encoder.leaves, arrays, strict=True)
        parts = {leaf.name or SINGLE_PART: stored(leaf, array) for leaf, array in leaves}
        if state is not None and self._memory is not None:
            parts[PART] = state[:, self._lstm_size :]
        observation: Any = parts | controlled if self._takes_parts else parts[SINGLE_PART]
        next_states = []
        if state is not None and self._lstm_size:
            fresh = torch.zeros_like(state[:, 0], dtype=torch.bool)
            policy, _, lstm_state = self._network.step(observation, fresh, state[:, : self._lstm_size])
            next_states.append(lstm_state)
        elif isinstance(self._network, ActionValues):
            policy = self._network(observation)
        else:
            policy = self._network.policies(observation)
        if mask is not None:
            choices = torch.split(mask != 0, list(sizes(self._space)), dim=-1)
            # A mask without a legal action allows all actions, as in ``StorageFormat.pack_mask``.
            legal = [choice | ~choice.any(dim=-1, keepdim=True) for choice in choices]
            policy = torch.where(torch.cat(legal, dim=-1), policy, ILLEGAL)
        actions = self.decide(policy)
        if self._memory is not None:
            numbers = actions.reshape(-1, math.prod(self._space.shape or ())).to(torch.float32)
            next_states.append(self._memory.after(parts[PART], numbers, torch.from_numpy))
        outputs = [actions, policy]
        if next_states:
            outputs.append(torch.cat(next_states, dim=-1))
        if PROBABILITIES in self.outputs:
            logits = torch.split(policy, list(sizes(self._space)), dim=-1)
            outputs.append(torch.cat([choice.softmax(dim=-1) for choice in logits], dim=-1))
        return tuple(outputs)

    def decide(self, policy: Tensor) -> Tensor:
        """Converts the policy head's output into greedy actions, with the action space's shape, dtype and bounds."""
        space, dtype = self._space, np.dtype(self._space.dtype)
        if isinstance(self._network, ActionValues):
            actions = policy.argmax(dim=-1)
        else:
            actions = self._network.distribution.actions(self._network.distribution.mode(policy))
        if isinstance(space, spaces.Box):
            # ``actions.for_simulator`` clips in the same dtype.
            clip_dtype = np.result_type(np.float32, dtype)
            low, high = (torch.from_numpy(bound.reshape(-1).astype(clip_dtype)) for bound in (space.low, space.high))
            actions = actions.to(low.dtype).clamp(low, high)
            actions = actions.round() if dtype.kind in "iu" else actions
        else:
            start = torch.from_numpy(starts(space))
            actions = actions.reshape(-1, len(start)) + start
        return actions.to(getattr(torch, dtype.name)).reshape(-1, *(space.shape or ()))


def _controller_leaf(format: StorageFormat) -> LeafEncoder | None:
    """Returns the encoder for the hand-written controller's action, an input of a residual policy, or else None."""
    space: Any = format.action_space
    if format.spec.controller is None:
        return None
    if isinstance(space, spaces.Box):
        return BoxEncoder((), spaces.Box(-np.inf, np.inf, format.spec.actions.shape))
    return OneHotEncoder((), space)


def stored(leaf: LeafEncoder, values: Tensor) -> Tensor:
    """Encodes one array of the observation [B, ...] as the network's input [B, *shape].

    It reimplements ``leaf.write`` in PyTorch, so that ONNX can export it.
    """
    if isinstance(leaf, OneHotEncoder):
        columns = values.reshape(-1, math.prod(leaf.space_shape))[:, torch.from_numpy(leaf.number)]
        return (columns == torch.from_numpy(leaf.value)).to(torch.float32)
    if isinstance(leaf, BoxEncoder) and leaf.order is not None:
        values = values.permute(0, *(axis + 1 for axis in leaf.order))
    values = values.reshape(-1, *leaf.shape)
    if isinstance(leaf, BoxEncoder) and leaf.divisor:
        exact = np.result_type(leaf.space_dtype, np.float32)  # NumPy divides in this dtype.
        values = values.to(getattr(torch, exact.name)) / torch.from_numpy(leaf.divisors)
    return values.to(getattr(torch, leaf.dtype.name))


class OnnxTestCase(NamedTuple):
    """A test case for the ONNX file: one observation, and the action of the PyTorch policy."""

    inputs: dict[str, NDArray[Any]]  # by name, each with shape [1, ...]
    action: Any
    begins: bool  # whether it is the first of an episode


@torch.no_grad()
@torch_threads(1)  # one observation at a time gains nothing from a second thread
def export(
    run: Path,
    out: Path,
    checkpoint: str | None = None,
    *,
    overrides: Mapping[str, object] = MappingProxyType({}),
    trust: bool = False,
) -> str:
    """Writes the policy of ``run`` to the ONNX file ``out``, and returns a description of its inputs and outputs."""
    if out.suffix.lower() != ".onnx":
        raise ConfigError(f"--out {out}: zpala export writes only ONNX files. Give a name that ends in .onnx.")
    try:
        import onnxruntime  # noqa: F401
        import onnxscript  # noqa: F401 - torch.onnx needs it
    except ImportError as error:
        raise ConfigError(
            f"zpala export needs onnxruntime and onnxscript ({error}). Install it: pip install 'zpala[onnx]'."
        ) from None
    agent = load_trained(run, checkpoint=checkpoint, overrides=overrides, trust=trust)
    settings = agent.config.environment
    policy = Policy(agent, stochastic=False)
    algorithm = load_agent(agent.config, policy.spec, agent.parameters, torch.device("cpu"))
    graph = OnnxPolicy(algorithm, policy.format).eval()
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "in training")  # The summary names these statistics.
        steps = list(_samples(policy))
    state = {"state": np.zeros((1, graph.state_size), np.float32)} if graph.state_size else {}
    example = {**steps[0].inputs, **state}
    with writing(out) as path:
        try:
            _write(graph, example, path)
        except OnnxExporterError as error:
            reason = error.__cause__ or error
            raise ConfigError(f"{settings.label}: the network can't be exported to ONNX: {reason}") from error
        difference, results = _compare(graph, state, steps, path)
        if not difference <= TOLERANCE:
            raise ConfigError(
                f"{out}: not written, because its results differ by {difference:.1e} from those of PyTorch."
            )
    missing = ""
    if policy.statistics:
        missing = (
            f"\nnot in the file: {', '.join(policy.statistics)}. Apply them to observations, "
            "or train with --set network.normalize_observations=true instead"
        )
    if policy.spec.controller is not None:
        missing += f"\nnot in the file: the controller {settings.controller_label}. "
        missing += f"Run it, and pass its action as {CONTROLLER_ACTION}"
    if agent.manifest.samples_actions:
        missing += "\nnot in the file: the sampling of this run's actions. "
        missing += "The output action is the best one, as in zpala eval --greedy"
        if PROBABILITIES in graph.outputs:
            missing += f". To play as the run does, sample from the output {PROBABILITIES}"
    return (
        f"{out}: policy for {' in '.join([settings.label, *settings.wrappers])}\n"
        f"inputs:  {_described(example)}\n"
        f"outputs: {_described(results)}\n"
        f"largest difference from PyTorch on {len(steps)} observations: {difference:.1e}{missing}"
    )


def _samples(policy: Policy) -> Iterator[OnnxTestCase]:
    """Yields random observations and action masks, with the policy's actions for them."""
    format = policy.format
    generator = np.random.default_rng(0)
    for step in range(OBSERVATIONS):
        begins = step % EPISODE_STEPS == 0
        if begins:
            policy.reset()
        observation = _random_observation(format.observation_space, generator)
        inputs = {}
        for leaf in format.encoder.leaves:
            name = f"observation.{leaf.name}" if leaf.name else "observation"
            inputs[name] = leaf.read(observation, 1).astype(leaf.space_dtype)
        mask = None
        if policy.spec.masked is not None:
            mask = generator.integers(2, size=sum(sizes(format.action_space)), dtype=np.int8)
            inputs[MASK] = mask[np.newaxis]
        given = None
        if policy.spec.controller is not None:
            row = format.empty_row(1).next_observation[:1]
            format.pack_mask(row[0], mask)
            inputs[CONTROLLER_ACTION] = format.for_simulator(format.random_actions(row, [generator]))
            given = inputs[CONTROLLER_ACTION][0]
        if format.agents:
            agent = format.agents[0]
            yield OnnxTestCase(
                inputs, policy({agent: observation}, {agent: mask}, controller_action={agent: given})[agent], begins
            )
        else:
            yield OnnxTestCase(inputs, policy(observation, mask, controller_action=given), begins)


def _random_observation(space: spaces.Space[Any], generator: np.random.Generator) -> Any:
    """Samples ``space``, but avoids huge numbers, whose rounding would fail the check of ONNX against PyTorch."""
    match space:
        case spaces.Dict():
            return {key: _random_observation(inner, generator) for key, inner in space.items()}
        case spaces.Tuple():
            return tuple(_random_observation(inner, generator) for inner in space.spaces)
        case spaces.Box() if (space.high > space.low.astype(np.float64) + RANGE_MAX).any():
            values = np.clip(generator.normal(size=space.shape), space.low, space.high)
            return np.asarray(values, space.dtype)
        case _:
            space.seed(int(generator.integers(2**31)))
            return space.sample()


def _write(graph: OnnxPolicy, example: dict[str, NDArray[Any]], path: Path) -> None:
    """Writes ``graph`` as ONNX, for inputs like ``example`` with any batch size."""
    from onnxscript.ir.passes.common import ClearMetadataAndDocStringPass

    # The example gets two rows, because the exporter treats a size of 1 as a constant.
    rows = [torch.from_numpy(np.repeat(array, 2, axis=0)) for array in example.values()]
    logger = logging.getLogger("torch.onnx")
    level = logger.level
    logger.setLevel(logging.ERROR)  # It warns of libraries that are not installed.
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # The warnings are about PyTorch's own code.
            program: Any = torch.onnx.export(
                graph,
                tuple(rows),
                input_names=list(example),
                output_names=graph.outputs,
                dynamic_shapes=(tuple({0: torch.export.Dim("batch")} for _ in rows),),
                verbose=False,
            )
    finally:
        logger.setLevel(level)
    ClearMetadataAndDocStringPass()(program.model)  # PyTorch's stack traces would reveal the user's paths.
    program.save(path, external_data=False)


def _compare(
    graph: OnnxPolicy, initial_state: dict[str, NDArray[Any]], steps: Sequence[OnnxTestCase], path: Path
) -> tuple[float, dict[str, NDArray[Any]]]:
    """Runs the ONNX file ``path`` and the PyTorch ``graph``. Returns the largest error, and the file's last outputs.

    Rounding can change the choice between two equally good actions. So the file's action is
    compared with the best action of the file's own output "policy", and that output is compared
    with PyTorch's.
    """
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(path, options, providers=["CPUExecutionProvider"])
    difference = 0.0
    previous_state = initial_state
    actual = []
    for step in steps:
        inputs = {**step.inputs, **(initial_state if step.begins else previous_state)}
        expected = [tensor.numpy() for tensor in graph(*map(torch.from_numpy, inputs.values()))]
        actual = session.run(graph.outputs, inputs)
        decided = graph.decide(torch.from_numpy(actual[1])).numpy()
        pairs = [(expected[0][0], step.action), (actual[0], decided), *zip(actual[1:], expected[1:], strict=True)]
        difference = max(difference, *(_difference(*pair) for pair in pairs))
        previous_state = {"state": expected[2]} if initial_state else {}
    return difference, dict(zip(graph.outputs, actual, strict=True))


def _difference(actual: NDArray[Any], expected: Any) -> float:
    """Returns the largest error: absolute where ``abs(expected) < 1``, otherwise relative."""
    actual = np.asarray(actual, np.float64)
    expected = np.asarray(expected, np.float64)
    return float(np.max(np.abs(actual - expected) / np.maximum(1.0, np.abs(expected))))


def _described(arrays: dict[str, NDArray[Any]]) -> str:
    """Returns names, dtypes and shapes, such as ``observation float32[batch, 4]``."""
    return ", ".join(
        f"{name} {array.dtype}[{', '.join(['batch', *map(str, array.shape[1:])])}]" for name, array in arrays.items()
    )
