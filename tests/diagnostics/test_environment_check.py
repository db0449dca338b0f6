"""``zpala env check`` reports every kind of mistake, and none for a correct environment."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from typing import Any

import gymnasium
import numpy as np
import pytest
from zpala.simulators.make import make_environments

from tests.diagnostics.broken_environments import Hangs, Walk
from zpala.diagnostics.environment_check import examine
from zpala.diagnostics.environment_report import Examination
from zpala.errors import ConfigError
from zpala.rl.rollout import Rollout
from zpala.simulators.settings import EnvironmentConfig

BROKEN = "tests.diagnostics.broken_environments"


@pytest.fixture
def _not_installed() -> Iterator[None]:
    gymnasium.register("NotInstalled-v0", entry_point=f"{BROKEN}:not_installed")
    yield
    del gymnasium.registry["NotInstalled-v0"]


def check(env_id: str, steps: int = 800, num_envs: int = 4, **settings: Any) -> Examination:
    return examine(EnvironmentConfig(id=env_id, num_envs=num_envs, **settings), steps)


@pytest.mark.parametrize(
    ("name", "observation", "action"),
    [
        ("Walk", "float32[2]", "discrete 2"),
        (
            "Dashboard",
            "camera uint8[1,8,8], dials.place float32[1], dials.side float32[3]",
            "multi_discrete 3,2",
        ),
        ("Steered", "float32[2]", "box 2: (-1, 0) to (1, 5)"),
        ("vector", "float32[2]", "discrete 2"),
        ("dashboards", None, "multi_discrete 3,2"),
        ("Rounds", "float32[2]", "discrete 2"),
        ("Doubled", None, "discrete 2"),
    ],
)
def test_nothing_is_wrong_with_those_that_are_right(name: str, observation: str | None, action: str) -> None:
    found = check(f"{BROKEN}:{name}")
    assert (found.errors, found.warnings, found.usable) == ([], [], True)
    assert found.observation == observation or observation is None
    assert found.action == action
    assert found.episodes > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "args"),
    [
        *(("connect_four:make", {"masks": masks}) for masks in ("info", "method", "observation")),
        ("test_masks:make_vectors", {"mode": "SameStep"}),
    ],
)
def test_only_legal_actions_are_taken(name: str, args: dict[str, object]) -> None:
    """The environment raises at others."""
    found = check(f"tests.rl.{name}", args=args)
    assert found.errors == []
    assert found.observation is not None
    assert found.observation.endswith("float32[42], action mask 7")
    assert found.length_max is not None
    assert found.length_max > 7, "a column can be full"


def test_what_is_counted_is_what_was_played() -> None:
    """The same seeds and actions again, in a loop of its own."""
    found = check(f"{BROKEN}:Walk", steps=600, num_envs=3)
    rewards, episodes = [], []
    for i in range(3):
        env, total, length = Walk(), 0.0, 0
        env.reset(seed=1000 + i)
        for action in np.random.default_rng(i).integers(0, 2, 200):
            _, reward, terminated, truncated, _ = env.step(action)
            rewards.append(reward)
            total, length = total + reward, length + 1
            if terminated or truncated:
                episodes.append((total, length))
                total, length = 0.0, 0
                env.reset()
    returns, lengths = [episode[0] for episode in episodes], [episode[1] for episode in episodes]
    assert (found.steps, found.reward_min, found.reward_max) == (600, min(rewards), max(rewards))
    assert (found.episodes, found.length_min, found.length_max) == (len(episodes), min(lengths), max(lengths))
    assert found.return_mean == pytest.approx(sum(returns) / len(returns))


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("Objects", "has the type object, its space says float32"),
        ("Longer", "has the shape (3,), its space says (2,)"),
        ("Blind", "env_step 20: the observation has the value"),
        ("NanReward", "env_step 9: the reward is nan"),
        (
            "FourValues",
            "not Gymnasium's 5 values (observation, reward, terminated, truncated, info). If it was written for the older package gym",
        ),
        ("OldReset", "the reset returned a ndarray, not Gymnasium's 2 values"),
        ("Raises", "env_step 8: ZeroDivisionError: a leg broke"),
        ("Quits", "env_step 8: SystemExit: the window was closed"),
        ("NoConstruction", "FileNotFoundError: track.png"),
        ("for_older_gymnasium", "Install another version of gymnasium."),
        ("for_older_numpy", "Install another version of numpy."),
        ("for_older_setuptools", 'Install "setuptools<81".'),
        ("NoSpace", "action_space is slice(None, 2, None) (<class 'slice'>). Set it in __init__"),
        ("SharesItsPlace", "environments influence each other"),
        ("BlindDashboard", "it has the part 'camera'"),
        ("FarSide", "the observation 'dials.side' has the value"),
        ("SmallCamera", "the observation 'camera' has the shape (1, 4, 4), its space says (1, 8, 8)"),
        ("far_sides", "the observation 'dials.side' has the value"),
        ("forgets_the_final", "its info has no final_obs"),
        ("nan_rewards", "the reward is nan"),
        ("disabled", "autoreset_mode is AutoresetMode.DISABLED"),
        ("ForMainThread", "signal only works in main thread"),
    ],
)
def test_a_mistake_is_named(name: str, words: str) -> None:
    found = check(f"{BROKEN}:{name}")
    assert not found.usable
    assert words in "\n".join(found.errors)
    json.loads(found.json(), parse_constant=lambda constant: pytest.fail(f"{constant} is no JSON"))
    assert "usable       no" in found.text()


@pytest.mark.parametrize("call", ["reset", "step"])
def test_an_environment_that_hangs_is_an_error(call: str) -> None:
    Hangs.released.clear()
    Hangs.waits = 0
    found = check(f"{BROKEN}:Hangs", args={"call": call}, timeout_s=0.3)
    Hangs.released.set()
    assert Hangs.waits == 1, "the timeout is a minute"
    assert "has not returned from a call for 0.3 s. If it is just slow, increase environment.timeout_s" in "\n".join(found.errors)


def steps(env_id: str) -> bool:
    """Can a run step the environments?"""
    environments = make_environments(env_id, 2, seeds=[1, 2])
    rollout = Rollout(environments.spec, 1, 2)
    try:
        environments.reset(rollout.observation(0, 0, 2))
        for action in environments.spec.actions.sample(np.random.default_rng(0), 100, 2):
            environments.step(action, rollout.row(0, 0, 2))
    except Exception:
        return False
    return True


@pytest.mark.parametrize(
    "name", ["Doubles", "Lists", "Outside", "ArrayReward", "NumberForBool", "OtherDashboard", "rewards_its_resets", "doubles_in_a_vector"]
)
def test_what_is_against_the_rules_is_an_error_only_where_a_run_fails(name: str) -> None:
    assert check(f"{BROKEN}:{name}").usable is steps(f"{BROKEN}:{name}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("GlobalDice", "not deterministic: with the same seed and actions"),
        ("OwnDice", "not deterministic: with the same seed and actions, step 0 differs"),
        ("Endless", "no episode ended within 200 steps"),
        ("Loud", "observations reach 4,"),
        ("LoudDashboard", "'place': observations reach 4,"),
        ("Cinema", 'Shrink them to about 84 x 84, for example with --wrapper "ResizeObservation((84, 84))"'),
        ("CinemaAndCaption", "Shrink them to about 84 x 84, in the environment"),  # ResizeObservation takes no Dict
        ("ReusesItsBuffer", "share an object"),
        ("Waits", "ms. --workers N steps the environments in N processes"),
        ("LongMask", "'action_mask' is no action mask: the agent may take any action"),
        ("MaskedSteering", "action masks are ignored"),
        ("Doubles", "not within the observation space"),
    ],
)
def test_what_is_no_mistake_and_worth_knowing_is_a_warning(name: str, words: str) -> None:
    found = check(f"{BROKEN}:{name}")
    assert found.usable
    assert words in "\n".join(found.warnings)
    assert "\nwarning" in found.text()


@pytest.mark.parametrize(
    ("env_id", "words"),
    [
        ("tests.rl.scripted:make_levers", "action space is Tuple"),
        ("NotInstalled-v0", "pip install box"),
    ],
)
@pytest.mark.usefixtures("_not_installed")
def test_unsupported_spaces_are_rejected_with_the_reason(env_id: str, words: str) -> None:
    found = check(env_id)
    assert words in "\n".join(found.errors)
    assert not found.use


def test_the_wrappers_that_help_are_shown_and_do() -> None:
    found = check("tests.diagnostics.broken_environments:Captioned")
    assert not found.usable
    assert len(found.use) == 2
    for option in found.use:
        name, wrapper = shlex.split(option)
        assert name == "--wrapper"
        assert check("tests.diagnostics.broken_environments:Captioned", wrappers=[wrapper]).usable


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("OnlyOne", "only one emulator per process"),
        ("ForMainThread", "only works in main thread"),
        ("SharesItsPlaceAndDice", "environments influence each other"),
    ],
)
def test_an_environment_that_needs_a_process_of_its_own_works_with_workers(name: str, error: str) -> None:
    found = check(f"{BROKEN}:{name}", steps=8, num_envs=2)
    assert error in "\n".join(found.errors)
    assert found.use == ["--num-envs 2 --set environment.workers=2: as many processes as environments"]
    assert check(f"{BROKEN}:{name}", steps=8, num_envs=2, workers=2).errors == []


def test_a_constructor_that_ends_the_process_is_an_error_with_workers_too() -> None:
    assert "SystemExit: no licence" in "\n".join(check(f"{BROKEN}:unlicensed", workers=2).errors)


def test_an_episode_with_a_registered_limit_may_be_longer_than_the_check() -> None:
    found = check("MountainCar-v0", steps=400)
    assert (found.episodes, found.warnings) == (0, [])


def test_a_name_that_nothing_has() -> None:
    with pytest.raises(ConfigError, match="CartPole-v1"):
        check("CartPol-v1")


@pytest.mark.parametrize(
    ("env_id", "observation"), [("CartPole-v1", "float32[4]"), pytest.param("breakout", "uint8[4,84,84]", marks=pytest.mark.slow)]
)
def test_native_vector_environments(env_id: str, observation: str) -> None:
    found = check(env_id, max_episode_steps=20)
    assert (found.errors, found.warnings, found.observation, found.length_max) == ([], [], observation, 20)


def test_the_document_says_what_the_lines_say() -> None:
    found = check("MountainCar-v0")
    document = json.loads(found.json())
    assert (document["usable"], document["episodes"], document["length_min"]) == (True, 4, 200)
    assert document["steps_per_s"] > 0
    lines = found.text().splitlines()
    assert "observation  float32[2]" in lines
    assert "episodes     4 of 200 to 200 env_steps, mean return -200" in lines
