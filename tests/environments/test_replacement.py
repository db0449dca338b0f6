"""Simulators that crash or hang in real threads and processes. ``test_ledger.py`` uses a simulated clock."""

import os
import re
import signal
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import pytest
from gymnasium.wrappers import TransformReward

from tests.environments.fragile import LEAK_BYTES, LENGTH, RELEASE, noted
from tests.environments.pools import started
from tests.system.test_child_process import must_end
from tests.waiting import LIMIT_S, wait_until
from zpala.environments.adapters.instance_identity import numbered_instances
from zpala.environments.stepping import worker
from zpala.environments.stepping.episodes import Episode
from zpala.environments.stepping.pool import EnvironmentPool, PoolOptions
from zpala.environments.wrapping.attribute_overrides import AttributeOverride
from zpala.errors import EnvironmentFailed, Interrupted, UnsupportedEnvironment
from zpala.system.child_process import ChildProcess, open_children
from zpala.system.memory import MemoryLimitCheck
from zpala.system.process_memory import bytes_by_owner

HERE = "tests.environments.fragile"
SLOW = pytest.mark.slow
PLACES = [0, pytest.param(1, marks=SLOW), pytest.param(3, marks=SLOW)]  # workers for three instances

Start = Callable[..., EnvironmentPool]


def steps(pool: EnvironmentPool, count: int) -> list[Episode]:
    """Steps with the action 0."""
    return [episode for _ in range(count) for episode in pool.step(np.zeros(len(pool.row.valid), np.int64))]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    def start(
        *faults: tuple[str, str], name: str = "Fragile", check: Callable[[], None] = lambda: None, **settings: Any
    ) -> EnvironmentPool:
        args = settings.pop("args", {}) | ({"folder": str(tmp_path), "faults": list(faults)} if faults else {})
        instances = numbered_instances(0, 3, tmp_path / "instances")
        return started(
            f"{HERE}:{name}",
            3,
            [1, 2, 3],
            instances,
            PoolOptions(deterministic=True, check=check),
            args=args,
            **settings,
        )

    RELEASE.clear()
    yield start
    RELEASE.set()


@pytest.mark.parametrize("workers", PLACES)
@pytest.mark.parametrize("fault", ["raise", "nan"])
def test_only_the_crashed_instance_is_replaced(start: Start, tmp_path: Path, workers: int, fault: str) -> None:
    pool = start((fault, "step 3"), workers=workers)
    assert steps(pool, 3) == [Episode(1, 2.0, 2, crashed=True)]
    assert pool.row.valid.tolist() == [True, False, True]
    assert pool.row.reward.tolist() == [1, 0, 1]
    assert not (pool.row.terminated | pool.row.truncated).any()
    assert pool.row.next_observation[:, :2].tolist() == [[0, 3], [1, 0], [0, 3]]
    assert noted(tmp_path / "1.closed") == [0]
    assert len(set(noted(tmp_path / "1.seeds"))) == 2
    assert steps(pool, LENGTH) == [Episode(environment, LENGTH, LENGTH) for environment in (0, 2, 1)]


@pytest.mark.parametrize("workers", PLACES)
def test_the_replacement_has_the_curriculum_and_the_state_of_the_wrappers(start: Start, workers: int) -> None:
    pool = start(
        ("raise", "step 4"), ("raise", "create"), ("raise", "reset 1"), workers=workers, wrappers=[f"{HERE}:Counter"]
    )
    pool.set_args({"level": AttributeOverride(7, 1)})
    steps(pool, 4)
    deadline = time.monotonic() + LIMIT_S
    while pool.down():
        assert time.monotonic() < deadline
        steps(pool, 1)
    assert pool.row.next_observation[1].tolist() == [3, 0, 7]
    assert pool.states()[1] == {"Counter": [3]}
    assert Episode(1, LENGTH, LENGTH, env_args={"level": 7}) in steps(pool, LENGTH)


def test_statistics_that_have_seen_nan_are_not_passed_on(start: Start) -> None:
    pool = start(("nan", "step 3"), wrappers=["NormalizeReward"])
    assert [episode.crashed for episode in steps(pool, 3 + LENGTH)] == [True, False, False, False]


@pytest.mark.parametrize("workers", PLACES[::2])
def test_an_episode_stays_complete_if_the_reset_after_it_crashes(start: Start, workers: int) -> None:
    pool = start(("raise", "reset 2"), workers=workers, crash_penalty=10.0)
    assert steps(pool, LENGTH) == [Episode(environment, LENGTH, LENGTH) for environment in range(3)]
    assert (pool.row.valid & pool.row.terminated).all()
    assert pool.row.next_observation[:, 0].tolist() == [0, 1, 0]


@SLOW
def test_a_simulator_that_leaks_is_replaced_without_a_penalty(
    start: Start, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool = start(("leak", "step 2"), workers=3, crash_penalty=10.0)
    steps(pool, 1)
    # The size of the test's own process is unknown, so the machine is given 100 MB more than is now in use.
    machine = bytes_by_owner(open_children()).total() + LEAK_BYTES // 2
    monkeypatch.setattr("zpala.system.memory.free_bytes", lambda: machine - bytes_by_owner(open_children()).total())
    limit = MemoryLimitCheck("auto", available=LEAK_BYTES)
    assert not limit.exceeded(0.0)
    assert steps(pool, 1) == []
    assert not limit.exceeded(1000.0)
    assert steps(pool, 1) == [Episode(1, 2.0, 2, crashed=True)]
    assert pool.row.next_observation[:, :2].tolist() == [[0, 3], [1, 0], [0, 3]]
    assert re.search(r"environment 1 .* has grown from \d+ MB to \d+ MB", caplog.text)
    assert not limit.exceeded(2000.0)


@SLOW
def test_a_worker_that_dies_at_its_start_is_started_again(start: Start) -> None:
    pool = start(("exit", "create"), workers=3)
    deadline = time.monotonic() + LIMIT_S
    while pool.down():  # The others don't wait for the replacement.
        assert time.monotonic() < deadline
        steps(pool, 1)
    assert pool.row.next_observation[:, 0].tolist() == [0, 1, 0]


@SLOW
@pytest.mark.parametrize(("fault", "text"), [("exit", "exit status 3"), ("hang", "increase environment.timeout_s")])
def test_a_lost_worker_truncates_its_other_episodes_and_only_the_culprit_pays(
    start: Start, caplog: pytest.LogCaptureFixture, tmp_path: Path, fault: str, text: str
) -> None:
    pool = start(
        (fault, "step 3"), workers=2, crash_penalty=10.0, timeout_s=4.0
    )  # the second worker has the environments 1 and 2
    assert steps(pool, 3) == [Episode(1, -8.0, 3, crashed=True), Episode(2, 2.0, 2, crashed=True)]
    assert pool.row.valid.tolist() == [True, True, False]
    assert pool.row.terminated.tolist() == [False, True, False]
    assert pool.row.reward.tolist() == [1, -10, 0]
    assert pool.row.next_observation[:, :2].tolist() == [[0, 3], [1, 0], [1, 0]]
    assert "environment 1 " in caplog.text
    assert text in caplog.text
    assert noted(tmp_path / "1.closed") == ([0] if fault == "hang" else [])


@SLOW
def test_a_request_to_stop_ends_the_wait_and_the_busy_simulator_is_closed(start: Start, tmp_path: Path) -> None:
    def check() -> None:
        if noted(tmp_path / "1.hangs"):
            raise Interrupted

    pool = start(("hang", "step 1"), workers=3, check=check, timeout_s=2 * LIMIT_S)
    began = time.monotonic()
    with pytest.raises(Interrupted):
        steps(pool, 1)
    pool.close()
    assert time.monotonic() < began + LIMIT_S
    assert noted(tmp_path / "1.closed") == [0]


@SLOW
def test_a_thread_that_hangs_ends_the_run_and_is_left_behind(start: Start) -> None:
    pool = start(("hang", "step 2"), timeout_s=2.0)
    with pytest.raises(EnvironmentFailed, match=r"environment 1 .* for 2 s.*environment.timeout_s.*--workers"):
        steps(pool, 2)
    assert not pool.close()


@SLOW
@pytest.mark.parametrize("workers", [0, 1])
def test_a_slow_close_may_finish(start: Start, tmp_path: Path, workers: int) -> None:
    assert start(("slow", "close"), workers=workers).close()
    assert [noted(tmp_path / f"{index}.closed") for index in range(3)] == [[0]] * 3


@SLOW
@pytest.mark.parametrize("workers", [0, 1])
def test_a_close_that_hangs_is_given_up(start: Start, workers: int) -> None:
    pool = start(("hang", "close"), workers=workers, timeout_s=4.0)
    began = time.monotonic()
    assert pool.close() is bool(workers)
    assert time.monotonic() < began + LIMIT_S


@pytest.mark.parametrize("workers", PLACES)
def test_the_programs_of_a_crashed_instance_end_even_in_a_session_of_their_own(
    start: Start, tmp_path: Path, workers: int
) -> None:
    pool = start(("raise", "step 1"), workers=workers, args={"program": True})
    with must_end(noted(tmp_path / "1.programs")):
        steps(pool, 1)
    living = [noted(tmp_path / f"{index}.programs")[-1] for index in range(3)]
    with must_end(living):
        pool.close()
        for pid in [] if workers else living:  # without workers, they end with the node
            os.kill(pid, signal.SIGKILL)


def test_with_many_agents_those_that_were_present_get_the_penalty(start: Start) -> None:
    pool = start(name="Crowd", crash_penalty=10.0)
    assert steps(pool, 2) == [Episode(environment, -9.0, 2, crashed=True) for environment in range(3)]
    assert pool.row.valid.tolist() == pool.row.terminated.tolist() == [False, True] * 3
    assert pool.row.reward.tolist() == [0, -10] * 3
    steps(pool, 1)
    assert pool.row.valid.all()


def test_a_vector_environment_is_replaced_as_a_whole(start: Start) -> None:
    pool = start(("raise", "step 3"), name="make_vector")
    assert steps(pool, 3) == [Episode(environment, 2.0, 2, crashed=True) for environment in range(3)]
    assert not pool.row.valid.any()
    assert pool.row.next_observation[:, :2].tolist() == [[1, 0]] * 3
    assert steps(pool, LENGTH) == [Episode(environment, LENGTH, LENGTH) for environment in range(3)]


def test_a_traceback_is_logged_once(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    steps(start(*[("raise", "step 2")] * 3), 6)
    assert [("Traceback" in message, message.startswith("environment 1 ")) for message in caplog.messages] == [
        (True, True),
        (False, True),
        (False, True),
    ]


def test_a_mistake_in_the_interface_is_not_replaced(start: Start, tmp_path: Path) -> None:
    with pytest.raises(UnsupportedEnvironment, match="not a single number"):
        steps(start(("raise", "step 9"), wrappers=[f"{__name__}:text_rewards"]), 1)
    assert len(noted(tmp_path / "0.created")) == 1


def text_rewards(env: Any) -> Any:
    return TransformReward(env, lambda reward: "much")  # type: ignore[arg-type,return-value]


@pytest.mark.parametrize(
    ("step", "penalty"),
    [(1, None), pytest.param(50, None, marks=pytest.mark.slow), pytest.param(2, 1.0, marks=pytest.mark.slow)],
)
def test_a_bug_ends_the_run_with_its_traceback(start: Start, step: int, penalty: float | None) -> None:
    pool = start(name="Buggy", args={"step": step}, crash_penalty=penalty)
    with pytest.raises(EnvironmentFailed, match="KeyError: 'a bug'") as caught:
        steps(pool, 200)
    assert 'raise KeyError("a bug")' in "".join(traceback.format_exception(caught.value))


def test_a_typo_ends_the_run_early_also_with_a_penalty(start: Start) -> None:
    pool = start(("raise", "step 9"), wrappers=[f"{__name__}:misspelt"], crash_penalty=1.0)
    with pytest.raises(EnvironmentFailed, match="AttributeError"):
        steps(pool, 4)


def misspelt(env: Any) -> Any:
    return TransformReward(env, lambda reward: env.rewrad_scale * reward)


class FailsInSecondStep(gymnasium.Wrapper[Any, Any, Any, Any]):
    has_stepped = False

    def step(self, action: Any) -> Any:
        if self.has_stepped:
            raise RuntimeError("diverged")
        self.has_stepped = True
        return super().step(action)


def test_crashes_in_one_step_end_no_run_whose_episodes_have_finished_before_a_resume() -> None:
    def crashed_episodes(has_finished: bool) -> int:
        options = PoolOptions(deterministic=True, has_finished=has_finished)
        return len(steps(started("CartPole-v1", 1, options=options, wrappers=(f"{__name__}:FailsInSecondStep",)), 20))

    with pytest.raises(EnvironmentFailed, match="crash_penalty"):
        crashed_episodes(has_finished=False)
    assert crashed_episodes(has_finished=True) == 10


@SLOW
def test_a_worker_that_is_killed_while_it_is_forked_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    errors = [BrokenPipeError(), EOFError()]  # multiprocessing raises these if the child or the fork server dies.

    def start_process(*arguments: Any, **options: Any) -> ChildProcess:
        with suppress(IndexError):
            raise errors.pop()
        return ChildProcess(*arguments, **options)

    monkeypatch.setattr(worker, "ChildProcess", start_process)
    pool = started("CartPole-v1", 2, options=PoolOptions(has_worked=lambda: True), workers=2)
    wait_until(lambda: not pool.recv().groups and not pool.down())
    steps(pool, 1)
    assert not errors
    assert pool.row.valid.all()
