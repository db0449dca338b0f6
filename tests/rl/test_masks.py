"""Action masks: from the environment to the rollout, policies and action values."""

import re
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium import spaces
from gymnasium.vector import AsyncVectorEnv, AutoresetMode
from numpy.typing import NDArray

from tests.environments.pools import environment_spec, started
from tests.rl.connect_four import COLUMNS, ROWS, ConnectFour
from tests.rl.models.test_inputs import PACKED
from tests.rl.models.test_inputs import rows as rows_of_parts
from tests.rl.rollouts import (
    first_rollout,
    network_of,
    optimizer_of,
    play,
    spec,
)
from zpala.errors import EnvironmentFailed, UnsupportedEnvironment
from zpala.rl.action_spaces import MultiDiscrete
from zpala.rl.algorithm_lookup import ALGORITHMS, build_algorithm
from zpala.rl.learning.algorithm import Algorithm, Context, learn_from
from zpala.rl.learning.exploration import epsilon_greedy_actions
from zpala.rl.models.distributions import ILLEGAL, MultiCategorical
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import ActionValues, ActorCritic
from zpala.rl.observation_layout import unpack
from zpala.rl.rollout import Rollout
from zpala.rl.spec import EnvironmentSpec

GAME = "tests.rl.connect_four:make"
ENVS = 4


def make_vectors(num_envs: int, mode: str) -> AsyncVectorEnv:
    return AsyncVectorEnv([ConnectFour] * num_envs, autoreset_mode=AutoresetMode(mode), context="fork")


class Locks(gymnasium.Env[NDArray[np.float32], Any]):
    """Two choices of 2 and 3. ``mask`` is what it says from env_step 2 on; before that the last of each is illegal.

    The first mask is a tuple, as ``MultiDiscrete.sample`` takes it.
    """

    observation_space = spaces.Box(0, 1, (1,), np.float32)
    action_space = spaces.MultiDiscrete([2, 3])

    def __init__(self, mask: Any = None) -> None:
        self.mask = mask

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> Any:
        self.steps = 0
        return np.zeros(1, np.float32), {"action_mask": (np.array([1, 0], np.int8), np.array([1, 1, 0], np.int8))}

    def step(self, action: Any) -> Any:
        assert tuple(action) in ((0, 0), (0, 1)), f"illegal action {action}"
        self.steps += 1
        info = {"action_mask": [1, 0, 1, 1, 0] if self.mask is None or self.steps < 2 else self.mask}
        return np.zeros(1, np.float32), 1.0, self.steps == 5, False, info


def make_locks(mask: Any = None) -> Locks:
    return Locks(mask)


def agent_for(name: str, given: EnvironmentSpec, **network: Any) -> Algorithm:
    made = network_of(given, ALGORITHMS[name].CAPABILITIES.heads, **network)
    flat = FlatParameters(made)
    values = {"learning_starts": 1, "capacity": 200, "batch_size": 8, "minibatch_size": 16, "epochs": 2}
    kind = ALGORITHMS[name].Settings
    settings = kind(**{field: value for field, value in values.items() if field in kind.model_fields})
    return build_algorithm(Context(made, flat, optimizer_of(flat), settings, seed=5))


@pytest.mark.parametrize(
    ("name", "args"),
    [
        (GAME, {}),
        pytest.param(GAME, {"masks": "method"}, marks=pytest.mark.slow),
        pytest.param(f"{__name__}:make_vectors", {"mode": "SameStep"}, marks=pytest.mark.slow),
        pytest.param(f"{__name__}:make_vectors", {"mode": "NextStep"}, marks=pytest.mark.slow),
    ],
    ids=["info", "method", "vector_same_step", "vector_next_step"],
)
def test_every_observation_has_its_own_mask(name: str, args: dict[str, Any]) -> None:
    """A column is legal while its highest place is empty, and all are after the end.

    The environment raises at an illegal action.
    """
    given = environment_spec(name, args=args)
    environments = started(name, ENVS, seeds=[1, 2, 3, 4], args=args)
    agent = agent_for("nstep_q", given)
    rollout = first_rollout(agent, environments, 200)
    play(agent, environments, rollout)  # epsilon is 1
    environments.close()
    assert given.masked is not None
    arrays = rollout.arrays()
    over = np.zeros((201, ENVS), np.bool_)
    if args.get("mode") == "NextStep":
        over[1:] = arrays["terminated"]
    for rows, ended in ((arrays["observations"], over), (arrays["final_observations"][arrays["terminated"]], np.True_)):
        found = unpack(given.masked, rows)
        board = found["observation"].reshape(*rows.shape[:-1], COLUMNS, ROWS)
        assert np.array_equal(found["action_mask"], (board[..., -1] == 0) | np.expand_dims(ended, -1))
    assert arrays["terminated"].any()
    assert (unpack(given.masked, arrays["observations"])["action_mask"] == 0).any()


@pytest.mark.parametrize(
    ("name", "network"),
    [
        ("ppo", {}),
        ("dqn", {}),
        *(pytest.param(name, {}, marks=pytest.mark.slow) for name in ALGORITHMS if name not in ("ppo", "dqn", "sac")),
        pytest.param("ppo", {"lstm_size": 8}, marks=pytest.mark.slow),
        pytest.param("a2c", {"normalize_observations": True}, marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize(
    "game", [GAME, pytest.param(f"{__name__}:make_locks", marks=pytest.mark.slow)], ids=["discrete", "multi_discrete"]
)
def test_algorithms_take_only_legal_actions(name: str, network: dict[str, Any], game: str) -> None:
    """Environments raise at illegal ones: while learning, and in stochastic and greedy evaluation."""
    given = environment_spec(game)
    if isinstance(given.actions, MultiDiscrete) and ALGORITHMS[name].CAPABILITIES.heads == "action_values":
        return
    agent = agent_for(name, given, **network)
    environments = started(game, ENVS, seeds=[1, 2, 3, 4])
    rollout = Rollout(given, 16, ENVS, extra=agent.per_step())
    rollout.observation(0, 0, ENVS)[...] = environments.row.next_observation
    for update in range(12):
        agent.begin(rollout, 0.05)
        sampler = [None, torch.Generator().manual_seed(1)][update % 2]
        for t in range(rollout.num_steps):
            actions = agent.act(rollout, t, 0, ENVS)
            if update > 7:
                observation = torch.from_numpy(rollout.observation(t, 0, ENVS))
                actions = agent.choose(observation, torch.ones(ENVS, dtype=torch.bool), sampler)
            rollout.set_actions(t, 0, ENVS, actions)
            environments.step(rollout.action(t, 0, ENVS), rollout.row(t, 0, ENVS))
        if update <= 7:
            assert learn_from(agent, rollout, 1e-2, 0.05).finite
        rollout.carry()
    environments.close()


def masked_rows(given: EnvironmentSpec, masks: torch.Tensor) -> torch.Tensor:
    """Observations of noise with these masks."""
    assert given.masked is not None
    rows = np.zeros((len(masks), *given.observation_shape), np.uint8)
    parts = unpack(given.masked, rows)
    parts["observation"][...] = np.random.default_rng(1).normal(size=parts["observation"].shape)
    parts["action_mask"][...] = masks
    return torch.from_numpy(rows)


def test_a_policy_is_the_softmax_of_the_legal_actions() -> None:
    given = spec(num_actions=5).with_masks()
    network = network_of(given, name="mlp")
    plain = network_of(given.bare(), name="mlp")
    assert isinstance(network, ActorCritic)
    assert isinstance(plain, ActorCritic)
    masks = torch.tensor([[1, 1, 1, 1, 1], [0, 1, 0, 1, 1], [0, 0, 0, 1, 0]])
    rows = masked_rows(given, masks)
    outputs, values = network(rows)
    logits, expected_values = plain(rows[:, :12].view(torch.float32))
    assert torch.equal(values, expected_values)
    for action in range(5):
        found = network.distribution.evaluate(outputs, torch.full((3,), action))
        for row, mask in enumerate(masks.bool()):
            legal = logits[row][mask].softmax(-1)
            torch.testing.assert_close(found.entropies[row], -(legal * legal.log()).sum())
            if mask[action]:
                torch.testing.assert_close(found.log_probabilities[row], legal[mask[:action].sum()].log())


def test_the_maximal_entropy_of_several_choices_counts_their_legal_combinations() -> None:
    logits = torch.tensor([[0.3, -1.0, 2.0, 0.0, 1.0], [0.3, ILLEGAL, 2.0, ILLEGAL, 1.0]])
    torch.testing.assert_close(MultiCategorical([2, 3]).max_entropies(logits), torch.tensor([6.0, 2.0]).log())


@pytest.mark.parametrize("name", ["auto", "mlp"])
def test_observations_of_parts_are_seen_as_without_masks(name: str) -> None:
    given = PACKED.with_masks()
    assert given.masked is not None
    packed, _ = rows_of_parts(3)
    stored = np.zeros((3, *given.observation_shape), np.uint8)
    parts = unpack(given.masked, stored)
    parts["observation"][...], parts["action_mask"][:, 1] = packed, 1
    outputs, expected = (
        network_of(each, name=name, hidden_sizes=(8,), normalize_observations=True)(rows)
        for each, rows in ((given, torch.from_numpy(stored)), (PACKED, packed))
    )
    assert torch.equal(outputs.values, expected.values)
    assert torch.equal(outputs.policy[:, 1], expected.policy[:, 1])
    assert (outputs.policy[:, 0] == ILLEGAL).all()


def test_targets_take_the_best_legal_value() -> None:
    given = spec(num_actions=5).with_masks()
    agent: Any = agent_for("dqn", given)
    masks = torch.tensor([[1, 1, 1, 1, 1], [0, 1, 0, 1, 1], [0, 0, 0, 1, 0], [1, 0, 0, 0, 1]])
    rows = masked_rows(given, masks)
    plain = network_of(given.bare(), "action_values")
    assert isinstance(plain, ActionValues)
    values = plain(rows[:, :12].view(torch.float32)).tolist()
    expected = [
        max(value for value, legal in zip(row, mask, strict=True) if legal)
        for row, mask in zip(values, masks, strict=True)
    ]
    assert agent._best_values(rows).tolist() == pytest.approx(expected)


def test_exploration_takes_all_legal_actions_alike() -> None:
    given = spec(num_actions=5).with_masks()
    network = network_of(given, "action_values", name="mlp")
    values = network(masked_rows(given, torch.tensor([[0, 1, 1, 0, 1]]))).expand(3000, 5)
    chosen = epsilon_greedy_actions(
        values, (torch.ones(3000, dtype=torch.bool), torch.arange(3000) / 3000), masked=True
    )
    assert chosen.bincount(minlength=5).tolist() == pytest.approx([0, 1000, 1000, 0, 1000], abs=1)


def test_a_choice_without_a_legal_action_may_take_any() -> None:
    environments = started(f"{__name__}:make_locks", 1, seeds=[1], args={"mask": [1, 0, 0, 0, 0]})
    rollout = Rollout(environments.format.spec, 2, 1)
    rollout.observation(0, 0, 1)[...] = environments.row.next_observation
    for t in range(2):
        environments.step(np.zeros((1, 2), np.int64), rollout.row(t, 0, 1))
    assert environments.format.spec.masked is not None
    assert unpack(environments.format.spec.masked, rollout.observation(2, 0, 1))["action_mask"].tolist() == [
        [1, 0, 1, 1, 1]
    ]


@pytest.mark.parametrize(
    ("mask", "text"),
    [
        ([1, 1, 1], "the action mask is [1, 1, 1]; it must have one number for each action, 5 in all"),
        ("open", "the action mask is 'open'"),
    ],
)
def test_a_wrong_mask_is_rejected_with_its_place(mask: Any, text: str) -> None:
    name = f"{__name__}:make_locks"
    environments = started(name, 1, seeds=[1], args={"mask": mask})
    rollout = Rollout(environments.format.spec, 1, 1)
    rollout.observation(0, 0, 1)[...] = environments.row.next_observation
    environments.step(np.zeros((1, 2), np.int64), rollout.row(0, 0, 1))
    with pytest.raises(
        (UnsupportedEnvironment, EnvironmentFailed), match=rf"environment 0 \({name}\), env_step 2: .*{re.escape(text)}"
    ):
        environments.step(np.zeros((1, 2), np.int64), rollout.row(0, 0, 1))
