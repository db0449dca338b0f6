import copy
import itertools
import re
from typing import NamedTuple

import numpy as np
import pytest
import torch
from torch import Tensor

from tests.rl.q_agents import FOUR, q_agent
from tests.rl.rollouts import act_everywhere, fill_with_noise, noisy_rollout
from zpala.config.precedence import load_config
from zpala.errors import ConfigError
from zpala.node.setup.build import NODE_BYTES, check_memory
from zpala.rl.action_spaces import Discrete
from zpala.rl.algorithms.dqn import DQN, DQNSettings
from zpala.rl.learning.algorithm import learn_from
from zpala.rl.learning.off_policy import JOINING_STEPS
from zpala.rl.learning.replay_buffer import bytes_needed
from zpala.rl.rollout import Rollout
from zpala.rl.spec import EnvironmentSpec


def going_on(agent: DQN, before: Rollout | None, seed: int, steps: int = 6, envs: int = 4) -> Rollout:
    """A rollout of noise that begins where ``before`` ended.

    A truncated game ends with an observation of its own; the next one is not.
    """
    rollout = Rollout(FOUR, steps, envs, extra=agent.per_step())
    fill_with_noise(rollout, seed)
    if before is not None:
        rollout.observations[0] = before.observations[-1]
    act_everywhere(agent, rollout)
    return rollout


def played(agent: DQN, rollouts: int = 3) -> list[Rollout]:
    found: list[Rollout] = []
    for seed in range(rollouts):
        found.append(going_on(agent, found[-1] if found else None, seed))
        assert learn_from(agent, found[-1], 3e-2, 0.0).finite
    return found


class Followed(NamedTuple):
    """What a transition of up to n steps is, read from the rollouts."""

    reward: float  # discounted sum
    behind: Tensor  # the observation after it
    discount: float  # of what that is worth
    steps: int
    end: str


def follow(rollouts: list[Rollout], index: int, constants: DQNSettings) -> Followed:
    """The slow reference: from the cell ``index`` of the rollouts, one after the other, step by step."""
    num_steps, envs = rollouts[0].num_steps, rollouts[0].num_envs
    total, (first, n) = 0.0, divmod(index, envs)
    for row in itertools.count(first):
        rollout, t, steps = rollouts[row // num_steps], row % num_steps, row - first + 1
        reward, discount = float(rollout.rewards[t, n]), constants.gamma**steps
        total += constants.gamma ** (steps - 1) * (min(max(reward, -1.0), 1.0) if constants.clip_rewards else reward)
        if rollout.terminated[t, n]:
            return Followed(total, torch.zeros(3), 0.0, steps, "terminated")
        if rollout.truncated[t, n]:
            return Followed(total, rollout.final_observations[t, n], discount, steps, "truncated")
        newest = row + 1 == num_steps * len(rollouts)
        if steps == constants.n_steps or newest or not rollouts[(row + 1) // num_steps].valid[(row + 1) % num_steps, n]:
            return Followed(total, rollout.observations[t + 1, n], discount, steps, "goes on")
    raise AssertionError("nothing comes behind an endless count")


@pytest.mark.parametrize(
    ("double", "loss", "clip", "n_steps"),
    [
        (False, "huber", False, 1),
        (True, "huber", True, 1),
        (True, "squared", False, 1),
        (True, "huber", False, 2),
        (False, "squared", True, 3),
        (True, "huber", True, 8),
    ],
)
def test_the_gradient_is_that_of_a_slow_reference(double: bool, loss: str, clip: bool, n_steps: int) -> None:
    """One optimiser step of many: the same batch, drawn with a copy of the random stream, transition by transition."""
    constants = DQNSettings(
        gamma=0.9,
        double=double,
        loss=loss,
        clip_rewards=clip,
        max_grad_norm=1e9,
        learning_starts=0,
        train_frequency=6.0,
        batch_size=40,
        target_update_steps=1000,
        capacity=1000,
        n_steps=n_steps,
    )
    agent = q_agent(DQN, constants, optimizer="adam")
    target = copy.deepcopy(agent.network)
    rollouts = played(agent)
    assert agent.optimizer.steps > 5
    network = copy.deepcopy(agent.network)
    assert agent.replay is not None
    stream = torch.Generator()
    stream.set_state(agent.batch_generator.get_state())
    batch = agent.replay.sample(40, stream)
    terms, chosen, errors = [], [], []
    transitions = [follow(rollouts, index, constants) for index in batch.indices.tolist()]
    for i, transition in enumerate(transitions):
        with torch.no_grad():
            worth, own = target(transition.behind[None])[0], network(transition.behind[None])[0]
        best = float(worth[own.argmax()] if double else worth.max())
        total = transition.reward + transition.discount * best
        value = network(batch.observations[i][None])[0, batch.actions[i]]
        error = total - value
        each = 0.5 * error**2 if loss == "squared" or error.abs() <= 1.0 else error.abs() - 0.5
        terms.append(each)
        chosen.append(value.item())
        errors.append(error.item())
    assert 3 < sum(abs(error) > 1.0 for error in errors) < 37
    assert {transition.end for transition in transitions} == {"terminated", "truncated", "goes on"}
    assert len({transition.steps for transition in transitions}) >= min(n_steps, 4)
    mean = torch.stack(terms).mean()
    mean.backward()  # type: ignore[no-untyped-call]
    expected = torch.cat([parameter.grad.flatten() for parameter in network.parameters()])  # type: ignore[union-attr]
    agent._means.clear()
    assert agent._step_once(agent.replay, 0.0, 0.25)
    found = torch.cat([view.flatten() for view in agent.flat.views(agent.flat.gradients).values()])
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-6)
    assert agent._means["td_loss"] == pytest.approx(mean.item(), rel=1e-4)
    assert agent._means["mean_q"] == pytest.approx(np.mean(chosen), rel=1e-4, abs=1e-6)
    assert agent._means["grad_norm"] == pytest.approx(expected.norm().item(), rel=1e-4)


def test_steps_begin_late_and_come_as_often_as_asked() -> None:
    """24 cells a rollout, some of them resets: one step for every 10 valid ones, from the rollout that brings their
    number to 50.
    """
    agent = q_agent(DQN, DQNSettings(learning_starts=50, train_frequency=10.0, capacity=1000))
    rollout, stored, counted, taken = None, 0, 0, []
    for seed in range(8):
        rollout = going_on(agent, rollout, seed)
        before = agent.flat.parameters.clone()
        statistics = agent.update(rollout, 1e-2, 0.0)
        valid = int(rollout.valid.sum())
        assert 10 < valid < 24
        stored += valid
        counted += valid if stored >= 50 else 0
        taken.append(agent.optimizer.steps)
        assert agent.optimizer.steps == counted // 10
        assert torch.equal(before, agent.flat.parameters) == (counted == 0)
        assert statistics.named["td_loss"] > 0.0 if counted else "td_loss" not in statistics.named
        assert statistics.named["replay_fill"] == pytest.approx(stored / 1000)
    assert taken[1] == 0
    assert taken[-1] > 8


def test_a_rollout_may_ask_for_no_step_or_for_many() -> None:
    for frequency, steps in ((1e6, 0), (0.5, 48)):
        agent = q_agent(DQN, DQNSettings(learning_starts=0, train_frequency=frequency, capacity=100))
        rollout = Rollout(FOUR, 6, 4)
        fill_with_noise(rollout, 0)
        rollout.valid.fill_(True)
        act_everywhere(agent, rollout)
        assert agent.update(rollout, 1e-3, 0.0).finite
        assert agent.optimizer.steps == steps


def test_steps_run_while_environments_step_and_more_of_them_if_there_is_time() -> None:
    """Rollouts of 24 env_steps: 6 optimiser steps are due in each, and 24 allowed."""
    agent = q_agent(DQN, DQNSettings(learning_starts=0, train_frequency=4.0, min_train_frequency=1.0, capacity=1000))
    rollout: Rollout | None = None

    def steps_of(time_left: float, env_steps: int) -> tuple[int, int]:
        """Optimiser steps while the environments make their ``env_steps``, and in the update afterwards."""
        nonlocal rollout
        rollout = going_on(agent, rollout, 1)
        rollout.valid.fill_(True)
        before = agent.optimizer.steps
        assert agent.learn_meanwhile(env_steps, 1e-3, 0.0, lambda: time_left)
        meanwhile = agent.optimizer.steps
        statistics = agent.update(rollout, 1e-3, 0.0)
        assert statistics.named["replay_ratio"] == (agent.optimizer.steps - before) / 24
        return meanwhile - before, agent.optimizer.steps - meanwhile

    assert steps_of(1e9, 24) == (0, 6)  # nothing to learn from yet
    assert steps_of(0.0, 12) == (3, 3)
    assert steps_of(1e9, 12) == (12, 0)
    assert steps_of(1e9, 24) == (24, 0)
    assert steps_of(0.0, 24) == (6, 0)  # the extra steps before don't replace later ones


@pytest.mark.slow
@pytest.mark.parametrize(
    ("time_left", "lines"), [(0.0, 1), (1e9, 0), (None, 0)], ids=["no spare time", "enough", "deterministic"]
)
def test_too_little_spare_time_is_logged_once(
    time_left: float | None, lines: int, caplog: pytest.LogCaptureFixture
) -> None:
    agent = q_agent(DQN, DQNSettings(learning_starts=100, train_frequency=24.0, min_train_frequency=8.0, capacity=1000))
    caplog.set_level("INFO", "zpala")
    rollout = None
    for seed in range(30):
        rollout = going_on(agent, rollout, seed)
        rollout.valid.fill_(True)
        if time_left is not None:
            assert agent.learn_meanwhile(24, 1e-3, 0.0, lambda: time_left)
        assert agent.update(rollout, 1e-3, 0.0).finite
    assert len(caplog.messages) == lines
    assert all("only 0.0417 of the 0.125 optimiser steps per env_step" in message for message in caplog.messages)


def test_epsilon_is_one_number_that_falls() -> None:
    agent = q_agent(DQN, DQNSettings(epsilon=(1.0, 0.2, 0.5), capacity=1000))
    rollout, epsilons = None, []
    for seed, progress in enumerate((0.0, 0.25, 0.5, 1.0)):
        rollout = going_on(agent, rollout, seed)
        agent.begin(rollout, progress)
        epsilons.append(agent.update(rollout, 0.0, progress).named["epsilon"])
    assert epsilons == pytest.approx([1.0, 0.6, 0.2, 0.2])


def test_a_bad_batch_ends_the_update() -> None:
    agent = q_agent(
        DQN,
        DQNSettings(learning_starts=0, train_frequency=1.0, capacity=1000, batch_size=1, loss="squared"),
    )
    rollout = played(agent, 2)[-1]
    steps, parameters = agent.optimizer.steps, agent.flat.parameters.clone()
    rollout = going_on(agent, rollout, 9)
    rollout.valid.fill_(True)
    rollout.rewards[3:, :2] = 1e30  # its square is not finite
    statistics = agent.update(rollout, 1e-3, 0.0)
    assert not statistics.finite
    assert agent.last_batch is not None
    assert (agent.last_batch.rewards > 1e29).any(), "the saved batch has no cause"
    assert 0 < agent.optimizer.steps - steps < 24  # what came before it was made, and nothing after it
    assert agent.flat.parameters.isfinite().all()
    assert not torch.equal(parameters, agent.flat.parameters)


@pytest.mark.parametrize("restart_at", [None, 192])
def test_a_node_that_joins_fills_its_replay_buffer_before_it_changes_the_trained_model(restart_at: int | None) -> None:
    def joined() -> DQN:
        agent = q_agent(DQN, DQNSettings(learning_starts=24, train_frequency=24.0, capacity=2000))
        agent.env_steps = 12_000  # as copied from a peer
        agent.optimizer.steps = 500
        return agent

    agent = joined()
    rollout = None
    stored = 0
    while agent.optimizer.steps == 500:
        assert agent.lacks_steps
        if stored == restart_at:
            saved = agent.replay_state()
            agent = joined()
            agent.load_replay_state(saved)
        rollout = going_on(agent, rollout, stored)
        rollout.valid.fill_(True)
        agent.update(rollout, 1e-3, 0.0)
        stored += rollout.valid_steps()
    assert JOINING_STEPS <= stored < JOINING_STEPS + 24


def test_a_replay_buffer_that_is_too_large_is_rejected_with_a_capacity_that_fits() -> None:
    pong = EnvironmentSpec("ALE/Pong-v5", (4, 84, 84), np.dtype(np.uint8), Discrete(6), 4, True, "pong")

    def check(capacity: int, free_mb: int) -> None:
        settings = {"algorithm.name": "dqn", "algorithm.capacity": capacity, "environment.num_envs": 8}
        config = load_config(None, {**settings, "node.max_memory_mb": NODE_BYTES // 1_000_000 + free_mb})
        check_memory(config, pong, nodes_here=1, available=10**12)

    check(1_000_000, free_mb=10_000)
    with pytest.raises(
        ConfigError, match=re.escape("algorithm.capacity = 1,000,000 env_steps of ALE/Pong-v5 need 7.")
    ) as refused:
        check(1_000_000, free_mb=2_000)
    fits = int(re.findall(r"Use at most about ([\d,]+)", str(refused.value))[0].replace(",", ""))
    assert 1_600_000_000 < bytes_needed(pong, fits, 8) <= 2_000_000_000
    check(fits, free_mb=2_000)


def test_nothing_is_kept_for_evaluation() -> None:
    """An agent that only chooses has no replay, however large that would be."""
    agent = q_agent(DQN, DQNSettings(capacity=10**12))
    assert agent.choose(torch.zeros(2, 3), torch.ones(2, dtype=torch.bool), None).shape == (2,)
    assert agent.replay is None
    assert noisy_rollout(agent, 3, 2, FOUR).actions.min() >= 0
