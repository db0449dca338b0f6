"""Simulators that crash are replaced, and mistakes in their code end the run."""

from __future__ import annotations

import os
import signal
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from gymnasium.wrappers import TransformReward

from tests.rl.environments.fragile import LENGTH, noted
from tests.system.test_child_process import must_end
from zpala.errors import EnvironmentFailed, Interrupted, UnsupportedEnvironment
from zpala.rl.environments import replacement
from zpala.rl.environments.crashes import REPLACEMENTS_MAX, Crash, CrashMonitor
from zpala.rl.environments.instances import numbered_instances
from zpala.rl.environments.make import make_environments
from zpala.rl.environments.stepping import Environments, Episode, StepRow
from zpala.rl.rollout import Rollout

HERE = "tests.rl.environments.fragile"
SLOW = pytest.mark.slow
PLACES = [0, pytest.param(1, marks=SLOW), pytest.param(3, marks=SLOW)]  # workers for three instances


class Run:
    """Steps environments with the action 0."""

    def __init__(self, environments: Environments) -> None:
        self.environments = environments
        self.columns = environments.spec.columns(environments.num_envs)
        self.row: StepRow = Rollout(environments.spec, 1, self.columns).row(0, 0, self.columns)
        environments.reset(self.row.next_observation)

    def steps(self, count: int) -> list[Episode]:
        return [episode for _ in range(count) for episode in self.environments.step(np.zeros(self.columns, np.int64), self.row)]


Start = Callable[..., Run]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    monkeypatch.setattr(replacement, "_PAUSE_S", 0.0)
    with ExitStack() as stack:

        def start(*faults: tuple[str, str], name: str = "Fragile", penalty: float | None = None, **options: Any) -> Run:
            args = options.pop("args", {}) | ({"folder": str(tmp_path), "faults": list(faults)} if faults else {})
            options["instances"] = numbered_instances(0, 3, tmp_path / "instances")
            environments = make_environments(f"{HERE}:{name}", 3, seeds=[1, 2, 3], args=args, monitor=CrashMonitor(3, penalty), **options)
            return Run(stack.enter_context(closing(environments)))

        yield start


@pytest.mark.parametrize("workers", PLACES)
@pytest.mark.parametrize("fault", ["raise", "nan"])
def test_only_the_crashed_instance_is_replaced(start: Start, tmp_path: Path, workers: int, fault: str) -> None:
    run = start((fault, "step 3"), workers=workers)
    assert run.steps(3) == [Episode(1, 2.0, 2, crashed=True)]
    assert run.row.valid.tolist() == [True, False, True]
    assert run.row.reward.tolist() == [1, 0, 1]
    assert not (run.row.terminated | run.row.truncated).any()
    assert run.row.next_observation[:, :2].tolist() == [[0, 3], [1, 0], [0, 3]]
    assert noted(tmp_path / "1.closed") == [0]
    assert len(set(noted(tmp_path / "1.seeds"))) == 2
    assert run.steps(LENGTH) == [Episode(environment, LENGTH, LENGTH) for environment in (0, 2, 1)]


@pytest.mark.parametrize("workers", PLACES)
def test_the_replacement_has_the_curriculum_and_the_state_of_the_wrappers(start: Start, workers: int) -> None:
    run = start(("raise", "step 4"), ("raise", "create"), ("raise", "reset 1"), workers=workers, wrappers=[f"{HERE}:Counter"])
    run.environments.set_args({"level": 7})
    run.steps(4)
    assert run.row.next_observation[1].tolist() == [3, 0, 7]
    assert run.environments.wrapper_states() == [{"Counter": [steps]} for steps in (4, 3, 4)]
    assert run.steps(LENGTH)[-1] == Episode(1, LENGTH, LENGTH, env_args={"level": 7})


def test_statistics_that_have_seen_nan_are_not_passed_on(start: Start) -> None:
    run = start(("nan", "step 3"), wrappers=["NormalizeReward"])
    assert [episode.crashed for episode in run.steps(3 + LENGTH)] == [True, False, False, False]


@pytest.mark.parametrize("workers", PLACES[::2])
def test_an_episode_stays_complete_if_the_reset_after_it_crashes(start: Start, workers: int) -> None:
    run = start(("raise", "reset 2"), workers=workers, penalty=10.0)
    assert run.steps(LENGTH) == [Episode(environment, LENGTH, LENGTH) for environment in range(3)]
    assert (run.row.valid & run.row.terminated).all()
    assert run.row.next_observation[:, 0].tolist() == [0, 1, 0]


def test_the_first_reset_is_repeated(start: Start) -> None:
    assert start(("raise", "reset 1")).row.next_observation[:, 0].tolist() == [0, 1, 0]


@SLOW
def test_a_worker_that_dies_at_its_start_is_started_again(start: Start) -> None:
    assert start(("exit", "create"), workers=3).row.next_observation[:, 0].tolist() == [0, 1, 0]


@SLOW
@pytest.mark.parametrize(("fault", "text"), [("exit", "exit status 3"), ("hang", "increase environment.timeout_s")])
def test_a_lost_worker_truncates_its_other_episodes_and_only_the_culprit_pays(
    start: Start, caplog: pytest.LogCaptureFixture, tmp_path: Path, fault: str, text: str
) -> None:
    run = start((fault, "step 3"), workers=2, penalty=10.0, timeout_s=1.0)  # the second worker has the environments 1 and 2
    assert run.steps(3) == [Episode(1, -8.0, 3, crashed=True), Episode(2, 2.0, 2, crashed=True)]
    assert run.row.valid.tolist() == [True, True, False]
    assert run.row.terminated.tolist() == [False, True, False]
    assert run.row.reward.tolist() == [1, -10, 0]
    assert run.row.next_observation[:, :2].tolist() == [[0, 3], [1, 0], [1, 0]]
    assert "environment 1 " in caplog.text
    assert text in caplog.text
    assert noted(tmp_path / "1.closed") == ([0] if fault == "hang" else [])


@SLOW
def test_a_request_to_stop_ends_the_wait_and_the_busy_simulator_is_closed(start: Start, tmp_path: Path) -> None:
    stop_at = float("inf")

    def alive() -> None:
        if time.monotonic() > stop_at:
            raise Interrupted

    run = start(("hang", "step 1"), workers=3, alive=alive)
    stop_at = time.monotonic() + 0.5
    with pytest.raises(Interrupted):
        run.steps(1)
    run.environments.close()
    assert time.monotonic() < stop_at + 10
    assert noted(tmp_path / "1.closed") == [0]


@pytest.mark.parametrize("workers", PLACES)
def test_the_programs_of_a_crashed_instance_end_even_in_a_session_of_their_own(start: Start, tmp_path: Path, workers: int) -> None:
    run = start(("raise", "step 1"), workers=workers, args={"program": True})
    with must_end(noted(tmp_path / "1.programs")):
        run.steps(1)
    living = [noted(tmp_path / f"{index}.programs")[-1] for index in range(3)]
    with must_end(living):
        run.environments.close()
        for pid in [] if workers else living:  # without workers, they end with the node
            os.kill(pid, signal.SIGKILL)


def test_with_many_agents_those_that_were_present_get_the_penalty(start: Start) -> None:
    run = start(name="Crowd", penalty=10.0)
    assert run.steps(2) == [Episode(environment, -9.0, 2, crashed=True) for environment in range(3)]
    assert run.row.valid.tolist() == run.row.terminated.tolist() == [False, True] * 3
    assert run.row.reward.tolist() == [0, -10] * 3
    run.steps(1)
    assert run.row.valid.all()


def test_a_vector_environment_is_replaced_as_a_whole(start: Start) -> None:
    run = start(("raise", "step 3"), name="make_vector")
    assert run.steps(3) == [Episode(environment, 2.0, 2, crashed=True) for environment in range(3)]
    assert not run.row.valid.any()
    assert run.row.next_observation[:, :2].tolist() == [[1, 0]] * 3
    assert run.steps(LENGTH) == [Episode(environment, LENGTH, LENGTH) for environment in range(3)]


def test_a_traceback_is_logged_once(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    start(*[("raise", "step 2")] * 3).steps(6)
    assert [("Traceback" in message, message.startswith("environment 1 ")) for message in caplog.messages] == [
        (True, True),
        (False, True),
        (False, True),
    ]


def test_a_mistake_in_the_interface_is_not_replaced(start: Start, tmp_path: Path) -> None:
    with pytest.raises(UnsupportedEnvironment, match="not a single number"):
        start(("raise", "step 9"), wrappers=[f"{__name__}:text_rewards"]).steps(1)
    assert len(noted(tmp_path / "0.created")) == 1


def text_rewards(env: Any) -> Any:
    return TransformReward(env, lambda reward: "much")  # type: ignore[arg-type,return-value]


def test_replacements_that_keep_failing_end_the_run(start: Start) -> None:
    run = start(("raise", "step 1"), *[("raise", "create")] * REPLACEMENTS_MAX)
    with pytest.raises(EnvironmentFailed, match=f"creating environment 1 .*ConnectionError.* {REPLACEMENTS_MAX} replacements in a row"):
        run.steps(1)


@pytest.mark.parametrize(
    ("args", "penalty", "steps"),
    [
        ({"step": 1}, None, 3),
        ({"step": 50}, None, 150),
        ({"step": 60}, None, 180),
        ({"second_reset": True}, None, 500),
        ({"second_reset": True}, 1.0, 500),
        ({"chance": 0.05}, None, 500),
        ({"step": 2}, 1.0, 140),
    ],
)
def test_a_bug_ends_the_run_with_its_traceback(start: Start, args: dict[str, Any], penalty: float | None, steps: int) -> None:
    run = start(name="Buggy", args=args, penalty=penalty)
    with pytest.raises(EnvironmentFailed, match="KeyError: 'a bug'") as caught:
        run.steps(steps)
    assert 'raise KeyError("a bug")' in "".join(traceback.format_exception(caught.value))


def test_a_typo_ends_the_run_early_also_with_a_penalty(start: Start) -> None:
    run = start(("raise", "step 9"), wrappers=[f"{__name__}:misspelt"], penalty=1.0)
    with pytest.raises(EnvironmentFailed, match="AttributeError"):
        run.steps(4)


def misspelt(env: Any) -> Any:
    return TransformReward(env, lambda reward: env.rewrad_scale * reward)


def test_with_a_penalty_nearly_all_episodes_may_crash_at_once(start: Start) -> None:
    episodes = start(name="Buggy", args={"chance": 0.95}, penalty=1.0).steps(150)
    assert len([episode for episode in episodes if episode.crashed and episode.length == 1]) > 350


def test_a_third_of_the_episodes_may_crash_for_a_long_time() -> None:
    monitor = CrashMonitor(1)
    crashed = np.random.default_rng(0).random(10_000) < 0.35
    for length, is_crash in enumerate(crashed):
        monitor.episode_reached(length)
        if is_crash:
            monitor.crashed(Crash(0, "crash", in_step=True), length)
        else:
            monitor.episodes_finished(1)


def test_the_first_episodes_to_end_may_all_be_crashed_ones() -> None:
    monitor = CrashMonitor(64)
    for _ in range(64):
        monitor.crashed(Crash(0, "crash", in_step=True), 0)
