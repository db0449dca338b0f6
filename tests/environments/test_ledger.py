"""The pool's steps and episodes equal the simulators' own ledger, whatever fails and whenever."""

import logging
import random
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

from tests.environments import simulation
from tests.environments.simulation import ACTIONS, Fault, Point, Step, World
from zpala.environments.adapters.instance_identity import numbered_instances
from zpala.environments.name_resolution import resolve
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.stepping.episodes import Episode
from zpala.environments.stepping.pool import EnvironmentPool, PoolOptions
from zpala.environments.stepping.timeouts import FIRST_PAUSE_S, LONGEST_PAUSE_S, EnvCallKind
from zpala.environments.wrapping.attribute_overrides import AttributeUpdater
from zpala.errors import ConfigError, EnvironmentFailed
from zpala.rl.rollout import Rollout
from zpala.system.threads import POLL_INTERVAL_S

PENALTY = 1000.0
TIMEOUT_S = 0.8  # It is short, because a hang costs ten of the pool's loops per simulated second.
SLACK_S = 3 * POLL_INTERVAL_S  # The pool looks at the clock only between its waits.
DEFAULTS = EnvironmentConfig()


class Layout(NamedTuple):
    factory: str
    num_envs: int
    workers: int
    args: Mapping[str, str] = {}


LAYOUTS = {
    "one thread": Layout("Single", 3, 0),
    "a worker each": Layout("Single", 2, 2),
    "shared workers": Layout("Single", 4, 2),
    "same-step vector": Layout("Vector", 3, 0, {"mode": "SAME_STEP"}),
    "next-step vector": Layout("Vector", 3, 0, {"mode": "NEXT_STEP"}),
    "agents in one thread": Layout("Team", 2, 0),
    "agents in shared workers": Layout("Team", 3, 2),
}
ALONE = Layout("Single", 1, 1)
# It fills a rollout, and returns the episodes.
Pace = Callable[[EnvironmentPool, Rollout], list[Episode]]
MakePool = Callable[..., EnvironmentPool]


@pytest.fixture
def make_pool(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MakePool:
    # Neither function affects the ledger, and they would take half the time of thousands of runs.
    monkeypatch.setattr(AttributeUpdater, "changeable", lambda self: frozenset())
    monkeypatch.setattr("zpala.environments.adapters.create.resolve", cache(resolve))

    def make(world: World, layout: Layout, options: PoolOptions = PoolOptions(), **settings: Any) -> EnvironmentPool:  # noqa: B008
        config = EnvironmentConfig(
            id=f"{simulation.__name__}:{layout.factory}",
            args=dict(layout.args),
            workers=layout.workers,
            crash_penalty=world.penalty,
            **settings,
        )
        instances = numbered_instances(0, layout.num_envs, tmp_path)
        return EnvironmentPool(config, instances, range(layout.num_envs), options, world)

    return make


@pytest.fixture
def _quiet() -> Iterator[None]:
    """pytest would keep the warnings of thousands of crashes."""
    logging.disable(logging.WARNING)
    yield
    logging.disable(logging.NOTSET)


def choose_actions(rollout: Rollout, t: int, columns: slice) -> None:
    observations = rollout.observation(t, 0, rollout.num_envs)[columns, 0]
    assert np.isfinite(observations).all(), "the policy gets an observation that is not finite"
    rollout.action(t, 0, rollout.num_envs)[columns] = observations % ACTIONS


def lock_step(pool: EnvironmentPool, rollout: Rollout) -> list[Episode]:
    episodes = []
    for t in range(rollout.num_steps):
        choose_actions(rollout, t, slice(None))
        episodes += pool.step(rollout.action(t, 0, rollout.num_envs), rollout.row(t, 0, rollout.num_envs))
    return episodes


def own_pace(pool: EnvironmentPool, rollout: Rollout) -> list[Episode]:
    episodes = []
    sent = dict.fromkeys(pool.groups, 0)
    stepping: set[Any] = set()
    while stepping or min(sent.values()) < rollout.num_steps:
        for group, t in sent.items():
            if group.is_ready and t < rollout.num_steps:
                assert group not in stepping, "recv has not returned the last step"
                if t == 0:  # The group may have started after ``carry``.
                    rollout.observation(0, 0, rollout.num_envs)[group.columns] = group.row.next_observation
                choose_actions(rollout, t, group.columns)
                pool.send([group], rollout.action(t, 0, rollout.num_envs), rollout.row(t, 0, rollout.num_envs))
                sent[group] += 1
                stepping.add(group)
        ready = pool.recv()
        episodes += ready.episodes
        for group in ready.groups:
            stepping.remove(group)
    return episodes


def play(pool: EnvironmentPool, world: World, num_steps: int, pace: Pace = lock_step) -> list[Episode]:
    """Starts the pool, fills a rollout, and compares everything with the ledger."""
    pool.start()
    spec = pool.format.spec
    rollout = Rollout(spec, num_steps, spec.num_slots(pool.num_envs))
    for name, array in rollout.arrays().items():  # Every cell that the pool forgets must show.
        array[...] = 1 if name == "actions" or array.dtype == np.bool_ else np.nan
    pool.write_into(rollout.row(num_steps - 1, 0, rollout.num_envs))
    rollout.carry()
    episodes = pace(pool, rollout)
    rollout.truncate_before_gaps()
    check_steps(rollout, world)
    check_episodes(pool, episodes, world)
    assert not world.violations
    return episodes


def check_steps(rollout: Rollout, world: World) -> None:
    arrays = rollout.arrays()
    valid, terminated, truncated = arrays["valid"], arrays["terminated"], arrays["truncated"]
    observations, final_observations = arrays["observations"][..., 0], arrays["final_observations"][..., 0]
    assert np.isfinite(observations).all()
    assert np.isfinite(final_observations[terminated | truncated]).all()
    assert not (terminated | truncated)[~valid].any()
    assert not arrays["rewards"][~valid].any()
    successors = np.where(truncated, final_observations, observations[1:])
    for column in range(rollout.num_envs):
        steps = [
            Step(
                float(observations[t, column]),
                int(arrays["actions"][t, column]),
                float(arrays["rewards"][t, column]),
                None if terminated[t, column] else float(successors[t, column]),
                bool(terminated[t, column]),
                bool(truncated[t, column]),
            )
            for t in valid[:, column].nonzero()[0]
        ]
        assert steps == world.steps[column], f"column {column}"


def check_episodes(pool: EnvironmentPool, episodes: list[Episode], world: World) -> None:
    for environment in range(pool.num_envs):
        reported = [episode for episode in episodes if episode.environment == environment]
        results = world.results[environment]
        assert [(episode.length, episode.crashed) for episode in reported] == [
            (result.length, result.crashed) for result in results
        ]
        assert [episode.return_ for episode in reported] == pytest.approx([result.return_ for result in results])
        running = pool.running(environment)
        game = world.games.get(environment)
        assert (running.return_, running.length) == pytest.approx((game.return_, game.length) if game else (0, 0))


def possible_faults(call: EnvCallKind, layout: Layout) -> list[Fault]:
    faults = [Fault.EXCEPTION, Fault.HANG]
    if call in (EnvCallKind.FIRST_RESET, EnvCallKind.RESET, EnvCallKind.STEP):
        faults.append(Fault.NAN_OBSERVATION)
    if call is EnvCallKind.STEP:
        faults.append(Fault.NAN_REWARD)
    if layout.workers:
        faults.append(Fault.DEATH)
    return faults


def planned(faults: Mapping[Point, Fault]) -> Callable[[Point, float], Fault | None]:
    return lambda point, now: faults.get(point)


# ---- a fault at every point ----------------------------------------------------------------------


def enumerated_cases() -> Iterator[Any]:
    for name, layout in LAYOUTS.items():
        for penalty in (None, PENALTY):
            for pace in (lock_step, own_pace) if layout.workers else (lock_step,):  # One group has only one pace.
                yield pytest.param(layout, penalty, pace, id=f"{name}-{penalty}-{pace.__name__}")


@pytest.mark.slow
@pytest.mark.usefixtures("_quiet")
@pytest.mark.parametrize(("layout", "penalty", "pace"), list(enumerated_cases()))
def test_a_fault_at_every_point(
    make_pool: MakePool,
    record_property: Callable[[str, object], None],
    layout: Layout,
    penalty: float | None,
    pace: Pace,
) -> None:
    def run(faults: Mapping[Point, Fault]) -> World:
        # Every run has this crash, too, so that the calls of a replacement are among the points.
        world = World(planned({Point(1, EnvCallKind.STEP, 2): Fault.EXCEPTION, **faults}), penalty=penalty)
        pool = make_pool(world, layout, timeout_s=TIMEOUT_S)
        thread_hangs = not layout.workers and Fault.HANG in faults.values()
        try:
            play(pool, world, 6, pace)
        except EnvironmentFailed as error:
            if not (thread_hangs and "has not returned from a call" in str(error)):
                raise
        assert pool.close() != thread_hangs
        assert not world.violations
        assert thread_hangs or not any(game.is_open for game in world.games.values())
        return world

    points = run({}).calls
    assert {point.call for point in points} == {
        EnvCallKind.CREATE,
        EnvCallKind.FIRST_RESET,
        EnvCallKind.STEP,
        EnvCallKind.RESET,
        EnvCallKind.CLOSE,
    }
    cases = [(point, fault) for point in points for fault in possible_faults(point.call, layout)]
    record_property("faults", len(cases))
    for point, fault in cases:
        try:
            assert run({point: fault}).faults[point] is fault
        except Exception as error:
            error.add_note(f"The fault was: {fault.value} at {point}")
            raise


@pytest.mark.usefixtures("_quiet")
@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 16), marks=pytest.mark.slow)], ids=["few", "many"])
@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
def test_many_random_faults_and_slow_calls(make_pool: MakePool, layout: Layout, seeds: range) -> None:
    def run(seed: int) -> None:
        generator = random.Random(seed)

        def fault_at(point: Point, now: float) -> Fault | None:
            faults = [
                fault for fault in possible_faults(point.call, layout) if layout.workers or fault is not Fault.HANG
            ]
            return generator.choice(faults) if generator.random() < 0.08 else None

        def duration_s(call: EnvCallKind, environment: int) -> float:
            # A few slow starts in a row would reach the limit of an outage, unless another worker goes on.
            limit_s = 20.0 if layout.workers and call in (EnvCallKind.CREATE, EnvCallKind.FIRST_RESET) else 2.0
            return 0.99 * limit_s if generator.random() < 0.03 else generator.uniform(0.0, 0.2)

        world = World(fault_at, duration_s, PENALTY if seed % 2 else None)
        options = PoolOptions(has_worked=lambda: True, deterministic=seed % 3 == 0)
        with make_pool(world, layout, options, timeout_s=2.0) as pool:
            play(pool, world, 40, own_pace if seed // 2 % 2 else lock_step)
        assert world.faults
        assert not world.violations

    for seed in seeds:
        try:
            run(seed)
        except Exception as error:
            error.add_note(f"The seed was {seed}")
            raise


# ---- time, with the default settings -------------------------------------------------------------


def away(begin: float, end: float) -> Callable[[Point, float], Fault | None]:
    return lambda point, now: Fault.EXCEPTION if begin <= now < end else None


def instant_but_steps(call: EnvCallKind, environment: int) -> float:
    return 1.0 if call is EnvCallKind.STEP else 0.0


def times_of(world: World, call: EnvCallKind, environment: int = 0) -> list[float]:
    return [time for point, time in world.calls.items() if point[:2] == (environment, call)]


@pytest.mark.parametrize(
    ("workers", "expected_s"), [(0, 2 * (300 + 5 * 60)), (1, 2 * (300 + 5 * 60)), (2, 300 + 5 * 60)]
)
def test_a_slow_simulator_is_never_given_up(make_pool: MakePool, workers: int, expected_s: float) -> None:
    world = World(
        duration_s=lambda call, environment: {EnvCallKind.CREATE: 300.0, EnvCallKind.STEP: 60.0}.get(call, 0.0)
    )
    episodes = play(make_pool(world, Layout("Single", 2, workers)), world, 5)
    assert world.time == expected_s
    assert [episode.crashed for episode in episodes] == [False] * 4
    assert [len(world.steps[column]) for column in (0, 1)] == [5, 5]


def test_pauses_grow_up_to_a_limit(make_pool: MakePool) -> None:
    world = World(away(1.5, 62.0), instant_but_steps)
    play(make_pool(world, ALONE), world, 5)
    attempts = times_of(world, EnvCallKind.CREATE)[1:]
    assert attempts[0] == 2.0  # The first attempt follows the failed reset at once.
    pauses = [later - earlier for earlier, later in pairwise(attempts)]
    expected = [FIRST_PAUSE_S * 2**doublings for doublings in range(6)] + [LONGEST_PAUSE_S] * 5
    assert pauses == pytest.approx(expected, abs=1.01 * POLL_INTERVAL_S)


@pytest.mark.slow
@pytest.mark.parametrize(
    "workers", [0, pytest.param(1, marks=pytest.mark.slow), pytest.param(2, marks=pytest.mark.slow)]
)
def test_the_others_go_on_while_one_is_down(make_pool: MakePool, workers: int) -> None:
    world = World(
        lambda point, now: Fault.EXCEPTION if point.environment == 1 else None,
        lambda call, _: 200 * instant_but_steps(call, 0),
    )
    pool = make_pool(world, Layout("Single", 2, workers))
    play(pool, world, 32)
    assert world.time == 32 * 200 > DEFAULTS.outage_limit_s
    assert len(world.steps[0]) == 32
    assert pool.down() == [1]
    assert len(times_of(world, EnvCallKind.CREATE, 1)) > 32  # It is still being tried.


@pytest.mark.slow
@pytest.mark.parametrize("penalty", [None, PENALTY])
@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
def test_an_absent_server_costs_only_its_absence(make_pool: MakePool, layout: Layout, penalty: float | None) -> None:
    world = World(away(3.0, 63.0), instant_but_steps, penalty)
    episodes = play(make_pool(world, layout, timeout_s=30.0), world, 25)
    resumed_at = min(
        time for point, time in world.calls.items() if point.call is EnvCallKind.FIRST_RESET and time >= 63
    )
    assert resumed_at <= 63 + LONGEST_PAUSE_S + SLACK_S
    for environment in range(layout.num_envs):
        assert max(times_of(world, EnvCallKind.STEP, environment)) > 63
        assert sum(episode.crashed for episode in episodes if episode.environment == environment) <= 1


@pytest.mark.slow
def test_the_pool_gives_up_only_after_the_limit_of_an_outage(make_pool: MakePool) -> None:
    world = World(away(2.0, np.inf), instant_but_steps)
    with pytest.raises(EnvironmentFailed, match=r"planned for CREATE.*No simulator has worked for 6,0\d\d s"):
        play(make_pool(world, LAYOUTS["a worker each"]), world, 5)
    assert 0 < world.time - 3.0 - DEFAULTS.outage_limit_s <= LONGEST_PAUSE_S + SLACK_S


@pytest.mark.parametrize(
    ("call", "fault", "error", "message"),
    [
        (EnvCallKind.CREATE, Fault.EXCEPTION, ConfigError, "planned for CREATE"),
        (EnvCallKind.FIRST_RESET, Fault.EXCEPTION, EnvironmentFailed, "planned for FIRST_RESET"),
        (EnvCallKind.STEP, Fault.EXCEPTION, EnvironmentFailed, "planned for STEP"),
        (EnvCallKind.STEP, Fault.NAN_REWARD, EnvironmentFailed, "not a finite number"),
    ],
)
@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
def test_a_simulator_that_has_never_worked_fails_at_once(
    make_pool: MakePool, layout: Layout, call: EnvCallKind, fault: Fault, error: type[Exception], message: str
) -> None:
    world = World(lambda point, now: fault if point.call is call else None)
    with pytest.raises(error, match=message):
        play(make_pool(world, layout), world, 20)
    assert world.time < 3.0


@pytest.mark.parametrize("call", [EnvCallKind.CREATE, EnvCallKind.FIRST_RESET, EnvCallKind.STEP])
def test_a_simulator_that_has_worked_elsewhere_is_awaited(make_pool: MakePool, call: EnvCallKind) -> None:
    world = World(lambda point, now: Fault.EXCEPTION if point.call is call and now < 100 else None)
    play(make_pool(world, ALONE, PoolOptions(has_worked=lambda: True)), world, 25)
    assert world.steps[0]


@pytest.mark.parametrize(
    ("point", "limit_s"),
    [
        (Point(0, EnvCallKind.CREATE, 0), DEFAULTS.start_limit_s),
        (Point(0, EnvCallKind.FIRST_RESET, 0), DEFAULTS.start_limit_s),
        (Point(0, EnvCallKind.STEP, 1), DEFAULTS.timeout_s),
        (Point(0, EnvCallKind.RESET, 0), DEFAULTS.timeout_s),
        (Point(0, EnvCallKind.CLOSE, 0), DEFAULTS.timeout_s),
    ],
)
def test_a_hanging_call_is_abandoned_at_its_limit(make_pool: MakePool, point: Point, limit_s: float) -> None:
    world = World(planned({point: Fault.HANG}))
    with make_pool(world, ALONE) as pool:
        play(pool, world, 5)
    [(call, waited_s)] = world.abandoned
    assert call is point.call
    assert limit_s <= waited_s <= limit_s + 2 * SLACK_S


def test_the_limit_grows_with_the_longest_step(make_pool: MakePool) -> None:
    step_durations = iter([200.0, 700.0, 1.0])
    world = World(
        planned({Point(0, EnvCallKind.STEP, 2): Fault.HANG}),
        lambda call, _: next(step_durations) if call is EnvCallKind.STEP else 0.0,
    )
    play(make_pool(world, ALONE), world, 3)
    ((call, waited_s),) = world.abandoned
    assert call is EnvCallKind.STEP
    assert waited_s == pytest.approx(4 * 700, abs=2 * SLACK_S)


@pytest.mark.parametrize(("seconds", "notices"), [(4.5, 0), (5.5, 1), (70.0, 3)])
@pytest.mark.parametrize(
    "slow_call", [EnvCallKind.CREATE, EnvCallKind.FIRST_RESET, EnvCallKind.STEP, EnvCallKind.RESET, EnvCallKind.CLOSE]
)
def test_a_long_wait_is_logged(
    make_pool: MakePool, caplog: pytest.LogCaptureFixture, slow_call: EnvCallKind, seconds: float, notices: int
) -> None:
    durations = iter([seconds])
    world = World(duration_s=lambda call, _: next(durations, 0.0) if call is slow_call else 0.0)
    with caplog.at_level(logging.INFO, "zpala"), make_pool(world, ALONE) as pool:
        play(pool, world, 3)
    assert len(caplog.messages) == notices
    assert all(
        message.startswith("waiting for environment 0 ") and slow_call.value in message for message in caplog.messages
    )


def test_a_long_wait_is_not_blamed_on_a_call_that_has_just_begun(
    make_pool: MakePool, caplog: pytest.LogCaptureFixture
) -> None:
    world = World(duration_s=lambda call, _: 4.8 if call is EnvCallKind.CREATE else 0.0)
    with caplog.at_level(logging.INFO, "zpala"), make_pool(world, Layout("Single", 2, 1)) as pool:
        play(pool, world, 3)
    assert caplog.messages == ["waiting for the simulators"]
