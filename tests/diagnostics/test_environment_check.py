"""``zpala env check`` reports every kind of mistake, and none for a correct environment."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import pytest

from tests.diagnostics.broken_environments import Walk
from tests.environments.pools import started
from tests.waiting import LIMIT_S
from zpala.diagnostics import environment_check
from zpala.diagnostics.environment_check import examine
from zpala.diagnostics.environment_report import EnvironmentCheckReport
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.stepping import preflight
from zpala.environments.stepping.pool import PoolOptions
from zpala.errors import ConfigError, Error

BROKEN = "tests.diagnostics.broken_environments"


@pytest.fixture
def _not_installed() -> Iterator[None]:
    gymnasium.register("NotInstalled-v0", entry_point=f"{BROKEN}:not_installed")
    yield
    del gymnasium.registry["NotInstalled-v0"]


def check(env_id: str, steps: int = 800, num_envs: int = 4, **settings: Any) -> EnvironmentCheckReport:
    """Runs in this process, unless ``settings`` have ``workers``."""
    config = EnvironmentConfig(id=env_id, num_envs=num_envs, **{"workers": 0, **settings})
    return examine(config, steps, in_process="workers" not in settings)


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
    found = check(f"{BROKEN}:{name}", steps=200)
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
        ("Blind", "env_step 3: the observation has the value"),
        ("NanReward", "env_step 9: the reward is nan"),
        (
            "FourValues",
            "not Gymnasium's 5 values (observation, reward, terminated, truncated, info). "
            "If it was written for the older package gym",
        ),
        ("OldReset", "the reset returned a ndarray, not Gymnasium's 2 values"),
        ("Raises", "env_step 8: ZeroDivisionError: a leg broke"),
        ("Quits", "env_step 8: SystemExit: the window was closed"),
        ("NoConstruction", "FileNotFoundError: track.png"),
        ("for_older_gymnasium", "Install another version of gymnasium."),
        ("for_older_numpy", "Install another version of numpy."),
        ("for_newer_cpp_library", "export LD_PRELOAD=$CONDA_PREFIX/lib/libstdc++.so.6."),
        ("for_older_setuptools", 'Install "setuptools<81".'),
        ("NoSpace", "action_space is slice(None, 2, None) (<class 'slice'>). Set it in __init__"),
        ("SharesItsPlace", "environments influence each other"),
        ("BlindDashboard", "it has the part 'camera'"),
        ("FarSide", "the observation 'dials.side' has the value"),
        ("SmallCamera", "the observation 'camera' has the shape (1, 4, 4), its space says (1, 8, 8)"),
        ("far_sides", "the observation 'dials.side' has the value"),
        ("forgets_the_mode", "its metadata has no autoreset_mode. Set"),
        ("nan_rewards", "the reward is nan"),
        ("disabled", "autoreset_mode is AutoresetMode.DISABLED"),
        ("ForMainThread", "signal only works in main thread"),
    ],
)
@pytest.mark.filterwarnings("ignore:.* encountered in divide:RuntimeWarning")
def test_a_mistake_is_named(name: str, words: str) -> None:
    found = check(f"{BROKEN}:{name}")
    assert not found.usable
    assert words in "\n".join(found.errors)
    json.loads(found.json(), parse_constant=lambda constant: pytest.fail(f"{constant} is no JSON"))
    assert found.verdict() == "usable       no"


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["auto", 0])
@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("Ends", "env_step 1: its worker ended with exit status 3"),
        ("killed", "its worker was killed by SIGKILL"),
        ("Hangs", "has not returned from a call for 4 s. If it is just slow, increase environment.timeout_s"),
    ],
)
def test_an_environment_that_ends_or_blocks_its_process_is_an_error(name: str, words: str, workers: object) -> None:
    (error,) = check(f"{BROKEN}:{name}", workers=workers, timeout_s=4).errors
    assert words in error


@pytest.mark.slow
def test_a_crash_in_gymnasiums_checker_is_a_warning() -> None:
    found = check(f"{BROKEN}:EndsInTheChecker", workers=0)
    assert found.usable
    assert "exit status 3" in found.warnings[0]


@pytest.mark.slow
def test_a_slow_simulator_starts_once_and_its_report_is_shown_at_once(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(preflight, "SLOW_START_S", 0.1)
    monkeypatch.setattr(environment_check, "SLOW_S", 0.1)
    monkeypatch.setattr(environment_check, "LIMIT_S", 0.1)
    ledger = tmp_path / "ledger"
    ledger.touch()
    calls_before: dict[str, list[str]] = {}
    settings = EnvironmentConfig(id=f"{BROKEN}:StartsSlowly", args={"ledger": str(ledger)}, num_envs=8)
    found = examine(settings, show=lambda line: calls_before.setdefault(line[:12].strip(), ledger.read_text().split()))
    assert (calls_before["environment"], calls_before["observation"]) == ([], ["start"])
    assert list(calls_before.items())[-1] == ("usable", ["start", "step", "step"])
    assert (found.errors, found.warnings) == ([], [])
    assert "not checked" in calls_before


@pytest.mark.slow
def test_a_warning_of_the_environment_is_printed_once() -> None:
    command = ["env", "check", f"{BROKEN}:Warns", "--num-envs", "2", "--steps", "100", "--set", "environment.workers=2"]
    root = Path(__file__).parents[2]
    ended = subprocess.run(
        [sys.executable, "-m", "zpala", *command], cwd=root, capture_output=True, text=True, timeout=LIMIT_S, check=True
    )
    assert (ended.stdout + ended.stderr).count("the licence ends soon") == 1
    assert ended.stdout.splitlines()[-1] == "usable       yes"


@pytest.mark.slow
def test_it_says_that_it_has_seen_no_end_unless_it_waits_for_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environment_check, "LIMIT_S", 0.0)
    monkeypatch.setattr(environment_check, "EPISODE_STEPS", 300)
    hurried = check(f"{BROKEN}:BothEnds")
    assert (hurried.warnings, hurried.verdict()) == ([], "usable       yes, as far as it was checked")
    assert "none came within 2 steps. --episode" in hurried.not_checked[0]

    def patient(name: str) -> EnvironmentCheckReport:
        return examine(EnvironmentConfig(id=f"{BROKEN}:{name}", workers=0), episode=True, in_process=True)

    whole = patient("BothEnds")
    assert (whole.episodes, whole.length_max, whole.not_checked) == (1, 40, [])
    assert "no episode ended within 300 steps" in patient("Endless").warnings[0]


def steps(env_id: str) -> bool:
    """Can a run step the environments?"""
    try:
        list(islice(preflight.random_steps(started(env_id, 2, options=PoolOptions(strict=True))), 100))
    except Error:
        return False
    return True


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "Doubles",
        "Lists",
        "Outside",
        "ArrayReward",
        "NumberForBool",
        "OtherDashboard",
        "rewards_its_resets",
        "doubles_in_a_vector",
    ],
)
def test_what_is_against_the_rules_is_an_error_only_where_a_run_fails(name: str) -> None:
    assert check(f"{BROKEN}:{name}").usable is steps(f"{BROKEN}:{name}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("GlobalDice", "Gymnasium's checker: Deterministic step observations are not equivalent"),
        ("OwnDice", "not deterministic: with the same seed and actions, step 0 differs"),
        ("BothEnds", "both terminated and truncated"),
        ("Loud", "observations reach 4,"),
        ("LoudDashboard", "'place': observations reach 4,"),
        ("Cinema", 'Shrink them to about 84 x 84, for example with --wrapper "ResizeObservation((84, 84))"'),
        ("CinemaAndCaption", "Shrink them to about 84 x 84, in the environment"),  # ResizeObservation takes no Dict
        ("ReusesItsBuffer", "share an object"),
        ("LongMask", "'action_mask' is no action mask: the agent may take any action"),
        ("MaskedSteering", "action masks are ignored"),
        ("Doubles", "not within the observation space"),
    ],
)
def test_what_is_no_mistake_and_worth_knowing_is_a_warning(name: str, words: str) -> None:
    found = check(f"{BROKEN}:{name}")
    assert found.usable
    assert words in "\n".join(found.warnings)
    assert any(line.startswith("warning") for line in found.lines())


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


@pytest.mark.slow
def test_the_wrappers_that_help_are_shown_and_do() -> None:
    found = check("tests.diagnostics.broken_environments:Captioned")
    assert not found.usable
    wrappers = re.findall(r'--wrapper "(.*?)"', found.errors[0])
    assert wrappers
    for wrapper in wrappers:
        assert check("tests.diagnostics.broken_environments:Captioned", wrappers=[wrapper]).usable


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("OnlyOne", "only one emulator per process"),
        ("SharesItsPlaceAndDice", "environments influence each other"),
    ],
)
def test_an_environment_that_needs_a_process_of_its_own_works_with_workers(name: str, error: str) -> None:
    (found,) = check(f"{BROKEN}:{name}", steps=8, num_envs=2, workers=0).errors
    assert error in found
    assert found.endswith("give each a worker: --set environment.workers=2")
    for workers in (2, "auto"):
        assert check(f"{BROKEN}:{name}", steps=8, num_envs=2, workers=workers).errors == []


@pytest.mark.slow
def test_a_constructor_that_ends_the_process_is_an_error_with_workers_too() -> None:
    assert "SystemExit: no licence" in "\n".join(check(f"{BROKEN}:unlicensed", workers=2).errors)


@pytest.mark.slow
def test_an_episode_with_a_registered_limit_may_be_longer_than_the_check() -> None:
    found = check("MountainCar-v0", steps=400)
    assert (found.episodes, found.warnings) == (0, [])


def test_a_name_that_nothing_has() -> None:
    with pytest.raises(ConfigError, match="CartPole-v1"):
        check("CartPol-v1")


@pytest.mark.parametrize(
    ("env_id", "observation"),
    [("CartPole-v1", "float32[4]"), pytest.param("breakout", "uint8[4,84,84]", marks=pytest.mark.slow)],
)
def test_native_vector_environments(env_id: str, observation: str) -> None:
    found = check(env_id, max_episode_steps=20)
    assert (found.errors, found.warnings, found.observation, found.length_max) == ([], [], observation, 20)


@pytest.mark.slow
def test_the_document_says_what_the_lines_say() -> None:
    found = check("MountainCar-v0")
    document = json.loads(found.json())
    assert (document["usable"], document["episodes"], document["length_min"]) == (True, 4, 200)
    assert document["steps_per_s"] > 0
    lines = found.lines()
    assert "observation  float32[2]" in lines
    assert "episodes     4 of 200 to 200 env_steps, mean return -200" in lines
