"""Starting from a controller: who plays, the weight of the imitation, and what the algorithms learn from it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch

from tests.node.test_collectors import Idle
from tests.rl.rollouts import spec
from tests.simulators.pools import started
from zpala.config.precedence import load_config
from zpala.node.build import build_collector, build_parts
from zpala.node.experience import open_log
from zpala.node.metrics import Report
from zpala.rl.learning.algorithm import Algorithm, learn_from, start_run
from zpala.rl.learning.imitation import GUIDANCE, Guidance, Imitation
from zpala.rl.rollout import Rollout
from zpala.simulators.pool import Options

SPEC = replace(spec(), agents=2)
BUDGET = 10_000


def players(imitation: Imitation, env_steps: int, proposals: tuple[int, ...] = (1, 0, 1, 1)) -> Rollout:
    """Returns one step of two environments with two agents, whose policy has chosen the action 0."""
    rollout = Rollout(SPEC, 1, 4, extra=imitation.per_step())
    rollout.valid.fill_(True)
    imitation.follow(env_steps, env_steps / BUDGET)
    imitation.guide(rollout, 0, slice(0, 4), torch.tensor(proposals))
    return rollout


def weight_at(imitation: Imitation, env_steps: int) -> float:
    imitation.follow(env_steps, env_steps / BUDGET)
    return imitation.weight


def test_the_controller_opens_and_finishes_one_episode() -> None:
    imitation = Imitation(SPEC, 16)
    assert players(imitation, 499).actions.tolist() == [[1, 0, 1, 1]]
    first_only = players(imitation, 1_900)
    assert first_only.actions.tolist() == [[1, 0, 0, 0]]
    assert first_only.extra[GUIDANCE].tolist() == [[Guidance.PLAYED] * 2 + [Guidance.PROPOSED] * 2]
    assert imitation.weight == 1.0, "the agent has hardly played yet"
    assert not players(imitation, 2_000).actions.any(), "the episode takes too much of the budget"
    assert [weight_at(imitation, env_steps) for env_steps in (2_400, 2_900)] == [0.25, 0.0]


def test_the_fading_starts_again_until_the_agent_is_as_good_and_peers_follow() -> None:
    imitation = Imitation(SPEC, 16)
    players(imitation, 0)
    imitation.episode_ended(0, -10.0, 1, has_crashed=False)
    imitation.episode_ended(1, -4.0, 1, has_crashed=False)
    for env_steps, return_, has_crashed in ((1_000, -15.1, False), (1_500, -1.0, True)):
        assert weight_at(imitation, env_steps) == 0.25
        imitation.episode_ended(0, return_, 5, has_crashed)
        assert imitation.weight == 1.0

    imitation.episode_ended(0, -10.0, 5, has_crashed=False)

    resumed, peer = Imitation(SPEC, 16), Imitation(SPEC, 16)
    resumed.load_state(imitation.state())
    peer.learn_of_peers(players(resumed, 2_000))
    resumed.episode_ended(0, -20.0, 5, has_crashed=False)
    assert (resumed.weight, weight_at(peer, 2_000)) == (0.25, 0.25), "the mean is just near enough"
    assert weight_at(resumed, 3_499) == 0.0
    for return_, weight in ((-15.0, 0.0), (-15.1, 1.0)):
        resumed.episode_ended(0, return_, 5, has_crashed=False)
        assert (resumed.weight, resumed.is_over) == (weight, False)
    resumed.follow(5_499, 0.5)
    for return_, is_over in ((-8.0, False), (-6.0, True), (-1e9, True)):  # The controller's mean is -7.
        resumed.episode_ended(0, return_, 5, has_crashed=False)
        assert resumed.is_over == is_over
    peer.learn_of_peers(players(resumed, 5_499))
    assert (weight_at(peer, 5_499), peer.is_over, resumed.is_over) == (0.0, True, True)


def test_a_constant_holds_no_agent() -> None:
    imitation = Imitation(SPEC, 16)
    players(imitation, 0, proposals=(1, 1, 1, 1))
    imitation.episode_ended(0, 0.0, 1, has_crashed=False)
    imitation.follow(1_500, 0.15)
    imitation.episode_ended(0, -1e9, 5, has_crashed=False)
    assert imitation.is_over


def upright(observation: Any) -> int:
    return int(observation[2] + observation[3] > 0)


@pytest.mark.parametrize(
    ("env", "controller", "settings"),
    [
        pytest.param(
            "tests.simulators.tank:Tank",
            "tests.simulators.tank:steady",
            {"name": "sac", "train_frequency": 2.0},
            marks=pytest.mark.slow,
        ),
        pytest.param(
            "tests.simulators.tank:Tank",
            "tests.simulators.tank:steady",
            {"name": "ppo", "epochs": 20},
            marks=pytest.mark.slow,
        ),
        ("CartPole-v1", f"{__name__}:upright", {"name": "a2c", "num_steps": 1}),
    ],
)
def test_the_opening_fits_the_policy_to_the_controller(env: str, controller: str, settings: dict[str, Any]) -> None:
    algorithm, collector = started_from(env, controller, settings)
    errors = []
    while collector.env_steps < 480:
        rollout = collector.collect(0.0, Idle())
        assert rollout is not None
        observations = rollout.observations[:-1][rollout.valid]
        chosen = algorithm.choose(observations, torch.zeros(len(observations), dtype=torch.bool), None)
        errors += (chosen - rollout.actions[rollout.valid]).abs().flatten().tolist()
        assert learn_from(algorithm, rollout, 0.003, 0.0).finite
        collector.commit(0.0)
    assert np.mean(errors[-100:]) < 0.3 * (0.5 if env == "CartPole-v1" else 0.125), "those of the best constant"


@pytest.mark.slow
def test_the_critics_wait_for_steps_that_the_controller_did_not_play() -> None:
    settings = {"name": "sac", "train_frequency": 16.0, "learning_starts": 800}
    algorithm, collector = started_from("tests.simulators.tank:Tank", "tests.simulators.tank:steady", settings)
    assert algorithm.imitation is not None
    critics = algorithm.flat.parameters[algorithm.flat.span(algorithm.network.get_submodule("critics"))]
    initial = critics.clone()
    steps_of_agent = 0
    while steps_of_agent < 800:
        assert torch.equal(critics, initial)
        algorithm.imitation.follow(collector.env_steps, 0.0)
        rollout = collector.collect(0.0, Idle())
        assert rollout is not None
        steps_of_agent += int((rollout.extra[GUIDANCE][rollout.valid] == Guidance.PROPOSED).sum())
        learn_from(algorithm, rollout, 0.003, 0.0)
        collector.commit(0.0)
    assert collector.env_steps >= 1_300
    assert algorithm.imitation.weight > 0.2, "the fading has waited, too"
    assert not torch.equal(critics, initial)


def started_from(env: str, controller: str, settings: dict[str, Any]) -> tuple[Algorithm, Any]:
    """Returns an algorithm that imitates ``controller``, and its collector."""
    pool = started(env, 4, options=Options(proposes=True), controller=controller)
    overrides = {f"algorithm.{name}": value for name, value in {"num_steps": 8, **settings}.items()}
    overrides |= {"environment.controller": controller, "environment.num_envs": 4, "environment.workers": 0}
    config = load_config(None, overrides | {"network.hidden_sizes": [32], "network.normalize_observations": True})
    algorithm = build_parts(config, pool.format.spec, 0, torch.device("cpu")).algorithm
    log = open_log(config, pool.format.spec, algorithm, columns=4)
    collector = build_collector(config, pool.format.spec, algorithm, log, Report(1, 1.0, 0.0))
    collector.attach(pool)
    start_run(algorithm, collector.buffer)
    return algorithm, collector
