"""Runs the real ``EnvironmentPool`` and ``EnvRunner`` on a simulated clock, with simulators that keep a ledger.

An actor carries out a whole request at once, and records how long each call would have taken. The
pool then sees these calls pass as the clock advances, and gets the reply after the last one.
"""

import itertools
import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from copy import copy
from dataclasses import dataclass, field, fields
from enum import Enum
from typing import Any, NamedTuple, cast

import gymnasium
import numpy as np
from gymnasium.vector import AutoresetMode, VectorEnv
from numpy.typing import NDArray
from pettingzoo import ParallelEnv

from zpala.environments.adapters.instance_identity import Instance
from zpala.environments.stepping.actor_threads import ActiveEnvCall, ActorRuntime, ActorThread
from zpala.environments.stepping.crashes import Crash
from zpala.environments.stepping.env_runner import EnvRunner, RunnerReply, RunnerRequest, RunnerSpec
from zpala.environments.stepping.timeouts import EnvCallKind, EnvCallTimeouts
from zpala.rl.step_outputs import EnvStepOutputs

ACTIONS = 7  # The right action is the observation modulo this number.
AGENTS = ("stays", "returns", "appears")
OBSERVATION_SPACE = gymnasium.spaces.Box(-np.inf, np.inf, (1,), np.float32)
ACTION_SPACE: gymnasium.Space[Any] = gymnasium.spaces.Discrete(ACTIONS)


class Fault(Enum):
    EXCEPTION = "exception"
    NAN_OBSERVATION = "NaN observation"
    NAN_REWARD = "NaN reward"
    DEATH = "death of the worker"
    HANG = "hang"


class Point(NamedTuple):
    """A call of an environment. ``number`` counts its earlier calls of this kind, in all instances."""

    environment: int
    call: EnvCallKind
    number: int


@dataclass
class Step:
    """One agent's step. The successor of a terminal step is None, because nothing learns from it."""

    observation: float
    action: int
    reward: float
    successor: float | None
    terminated: bool
    truncated: bool


class Result(NamedTuple):
    return_: float
    length: int
    crashed: bool


class Stopped(BaseException):
    """Ends a call in which the process dies or hangs. An ``EnvRunner`` lets it pass."""

    def __init__(self, fault: Fault) -> None:
        self.fault = fault


def no_fault(point: Point, now: float) -> Fault | None:
    return None


def quick(call: EnvCallKind, environment: int) -> float:
    return 0.1 + 0.02 * environment if call is EnvCallKind.STEP else 0.06


@dataclass
class World(ActorRuntime):
    """The clock, the plan of faults, and the ledger.

    Attributes:
        fault_at: Gets each call and its time, and returns the fault that it shall have.
        duration_s: Returns the duration of an environment's call.
        penalty: The crash penalty that the ledger expects.
        calls: The time of each call so far.
        steps: The finished steps of each slot.
        results: The ended episodes of each environment.
        games: The newest game of each environment.
        violations: The broken rules. An exception would only count as a crash of the simulator.
        abandoned: The calls that the pool gave up, each with its age at that time.
    """

    fault_at: Callable[[Point, float], Fault | None] = no_fault
    duration_s: Callable[[EnvCallKind, int], float] = quick
    penalty: float | None = None
    time: float = 0.0
    calls: dict[Point, float] = field(default_factory=dict)
    faults: dict[Point, Fault] = field(default_factory=dict)
    steps: dict[int, list[Step]] = field(default_factory=lambda: defaultdict(list))
    results: dict[int, list[Result]] = field(default_factory=lambda: defaultdict(list))
    games: dict[int, Game] = field(default_factory=dict)
    violations: list[str] = field(default_factory=list)
    abandoned: list[tuple[EnvCallKind, float]] = field(default_factory=list)
    counts: Counter[tuple[int, EnvCallKind]] = field(default_factory=Counter)
    observations: Iterator[int] = field(default_factory=lambda: itertools.count(1))
    actors: list[SimulatedActor] = field(default_factory=list)

    def now(self) -> float:
        return self.time

    def actor(self, job: RunnerSpec, in_worker: bool, limits: EnvCallTimeouts) -> ActorThread:
        first = sum(actor.job.simulators * actor.job.size for actor in self.actors)
        self.actors.append(SimulatedActor(self, job, in_worker, limits, first))
        return cast(ActorThread, self.actors[-1])

    def answered(self, actors: Sequence[ActorThread], wait_s: float) -> list[ActorThread]:
        busy = cast(Sequence[SimulatedActor], actors)
        self.advance(min([self.time + wait_s, *(actor.done_at for actor in busy)]))
        return [cast(ActorThread, actor) for actor in busy if actor.done_at <= self.time]

    def advance(self, until: float) -> None:
        self.time = max(self.time, until)
        for actor in self.actors:
            actor.catch_up()


class SimulatedActor:
    """Has the interface of ``ActorThread``, and treats a worker process as ``ActorThread`` and ``WorkerProcess`` do.

    Attributes:
        done_at: The time at which the last call of the current work returns.
        games: The games in the actor's process.
    """

    working: SimulatedActor  # The actor whose runner is active. A new game finds its world here.

    def __init__(
        self, world: World, job: RunnerSpec, in_worker: bool, limits: EnvCallTimeouts, first_environment: int
    ) -> None:
        self.world = world
        self.job = job
        self.limits = limits
        self.active_call: ActiveEnvCall | None = None
        self.done_at = 0.0
        self.is_stopping = False
        self.games: list[Game] = []
        self.latest: ActiveEnvCall  # the call that the runner is making
        self._in_worker = in_worker
        self._first_environment = first_environment
        self._runner: EnvRunner | None = None
        self._is_spoilt = False
        self._timeline: deque[tuple[ActiveEnvCall, float, bool]] = deque()  # a call, its end, and whether it returns
        self._work: Iterator[None] = iter(())  # It pauses in a call that hangs.
        self._problem = ""
        self._reply = RunnerReply.empty(job)
        self._send_progress: Callable[[], None] = lambda: None
        self._worker_row: EnvStepOutputs | None = None
        self._stepping: int | None = None

    def send(self, request: RunnerRequest, row: EnvStepOutputs | None) -> None:
        assert not self._timeline, "the actor is busy"
        self._work = self._serve(request, row)
        self._resume()

    def take_reply(self) -> RunnerReply:
        assert not self._timeline, "the actor is busy"
        return self._reply

    def abandon(self, active_call: ActiveEnvCall, problem: str) -> None:
        assert self._in_worker
        assert self._timeline.popleft() == (active_call, math.inf, False), f"{active_call} would have returned"
        self.world.abandoned.append((active_call.call, self.world.time - active_call.since))
        self._problem = problem
        self._resume()

    def stop(self) -> None:
        self.is_stopping = True
        if self.done_at == math.inf:
            if not self._in_worker:
                return
            self._kill()
        self._timeline.clear()
        self._work = self._close()
        self._resume()

    def has_ended(self, wait_s: float) -> bool:
        self.world.advance(min(self.done_at, self.world.time + wait_s))
        return not self._timeline

    def catch_up(self) -> None:
        """Removes the calls that have ended by now."""
        while self._timeline and self._timeline[0][1] <= self.world.time:
            active_call, end, has_returned = self._timeline.popleft()
            if has_returned:
                self.limits.returned(active_call.call, end - active_call.since)
        self.active_call = self._timeline[0][0] if self._timeline else None

    def _resume(self) -> None:
        SimulatedActor.working = self
        self.done_at = self.world.time
        next(self._work, None)
        self.catch_up()

    def _serve(self, request: RunnerRequest, row: EnvStepOutputs | None) -> Iterator[None]:
        if self._is_spoilt:
            yield from self._close()
        self._runner = env_runner = self._runner or EnvRunner(self.job, self._announce)
        self._reply = reply = RunnerReply.empty(self.job)
        runner_row = row
        if self._in_worker:
            if self._worker_row is None and env_runner.format is not None:
                self._worker_row = env_runner.format.empty_row(self.job.simulators * self.job.size)
            runner_row = self._worker_row
            self._send_progress = lambda: self._copy_results(reply, row)
        try:
            env_runner.serve(request, runner_row, reply)
            self._send_progress()
        except Stopped as stopped:
            yield from self._lose(stopped.fault)
            self._reply.crashes.append(Crash(self.latest.simulator, self.latest.call, self._problem, ended_worker=True))
        self._send_progress = lambda: None
        self._is_spoilt = self._in_worker and any(
            crash.ended_worker or self.job.simulators == 1 for crash in self._reply.crashes
        )

    def _copy_results(self, reply: RunnerReply, row: EnvStepOutputs | None) -> None:
        """Passes on the content of a worker's ``WorkerReply``."""
        self._reply = RunnerReply(*(copy(getattr(reply, part.name)) for part in fields(reply)))
        if self._stepping is not None and row is not None and self._worker_row is not None:
            width = len(row.valid) // self.job.simulators
            columns = slice(self._stepping * width, (self._stepping + 1) * width)
            for destination, values in zip(row, self._worker_row, strict=True):
                destination[columns] = values[columns]
        self._stepping = None

    def _announce(self, simulator: int, call: EnvCallKind) -> None:
        self._send_progress()
        if call in (EnvCallKind.STEP, EnvCallKind.RESET):
            self._stepping = simulator
        self.latest = ActiveEnvCall(simulator, call, self.done_at)
        self.done_at += self.world.duration_s(call, self._first_environment + simulator * self.job.size)
        self._timeline.append((self.latest, self.done_at, True))

    def _close(self) -> Iterator[None]:
        try:
            if self._runner is not None:
                self._runner.close()
        except Stopped as stopped:
            yield from self._lose(stopped.fault)
        if any(game.is_open for game in self.games):
            self.world.violations.append("a simulator was not closed")
        self._kill()

    def _lose(self, fault: Fault) -> Iterator[None]:
        """Ends the process in its latest call: at once, or when the pool abandons the call."""
        self._problem = "its worker was killed by SIGSEGV"
        if fault is Fault.HANG:
            self.done_at = math.inf
        self._timeline[-1] = (self.latest, self.done_at, False)
        if fault is Fault.HANG:
            yield
        self._kill()

    def _kill(self) -> None:
        for game in self.games:
            game.is_open = False
        self.games = []
        self._runner = self._worker_row = self._stepping = None
        self._is_spoilt = False


class Game:
    """One instance of an environment. It writes all that it does into the ledger.

    Every observation is a new number, so a step can't be mistaken for another. Episodes end by
    termination and truncation in turn. The agent "returns" ends in step 1, begins a new episode at
    once, and leaves in step 3. The agent "appears" comes in step 1, leaves in 2, and comes back in 3.
    """

    def __init__(
        self, environment: int, agents: Sequence[str] = AGENTS[:1], siblings: list[Game] | None = None
    ) -> None:
        self.actor = SimulatedActor.working
        self.world = self.actor.world
        self.environment = environment
        self.agents = agents
        self.siblings = [] if siblings is None else siblings  # the games of the same simulator
        self.is_open = False
        self.is_lost = False
        self.observations: dict[str, float] = {}  # of the active agents
        self.length = 0
        self._episodes = 0
        self._returns: dict[str, float] = {}
        self._unfinished: dict[str, Step] = {}
        predecessor = self.world.games.get(environment)
        if predecessor is not None and predecessor.is_open:
            self.world.violations.append(f"environment {environment} was created while its predecessor was open")
        self.enter(EnvCallKind.CREATE)
        self.siblings.append(self)

    def open(self) -> None:
        self.is_open = True
        self.world.games[self.environment] = self
        self.actor.games.append(self)

    @property
    def return_(self) -> float:
        return sum(self._returns.values()) / len(self._returns) if self.length else 0.0

    @property
    def is_last_step(self) -> bool:
        return self.length + 1 == len(self.agents) + 1 + (self.environment + self._episodes) % 2

    def enter(self, call: EnvCallKind) -> Fault | None:
        """Begins a call. It returns a NaN that the caller must produce, and raises any other fault."""
        world = self.world
        point = Point(self.environment, call, world.counts[self.environment, call])
        world.counts[self.environment, call] += 1
        world.calls[point] = self.actor.latest.since
        if call is not EnvCallKind.CLOSE and self.is_lost:
            world.violations.append(f"{point} was made after a crash")
        fault = world.fault_at(point, self.actor.latest.since)
        if fault is None:
            return None
        world.faults[point] = fault
        if fault in (Fault.NAN_OBSERVATION, Fault.NAN_REWARD):
            return fault
        if call is EnvCallKind.STEP and len(self.siblings) == 1:  # A vector environment's error has no culprit.
            self._penalise()
        for game in self.siblings if fault is Fault.EXCEPTION else self.actor.games:
            game.cut_off()
        if fault is Fault.EXCEPTION:
            raise ConnectionError(f"planned for {call.name}")
        raise Stopped(fault)

    def enter_reset(self, seed: int | None) -> Fault | None:
        return self.enter(EnvCallKind.RESET if seed is None else EnvCallKind.FIRST_RESET)

    def reset(self, fault: Fault | None) -> dict[str, NDArray[np.float32]]:
        if self.length:
            self.world.violations.append(f"environment {self.environment} was reset within an episode")
        self.observations = {agent: next(self.world.observations) for agent in self.agents[:2]}
        self._returns = dict.fromkeys(self.observations, 0.0)
        if fault is not None:
            self.is_lost = True
        return _arrays(self.observations, has_nan=fault is not None)

    def step(self, actions: dict[str, Any], fault: Fault | None) -> tuple[dict[str, Any], ...]:
        """Returns the observations, rewards, terminations and truncations by agent."""
        is_last = self.is_last_step
        number = self.length + 1
        terminated = {agent: agent == "returns" and number in (1, 3) for agent in self.observations}
        truncated = {agent: agent == "appears" and number == 2 for agent in self.observations}
        if is_last:
            (truncated if self._episodes % 2 else terminated).update(dict.fromkeys(self.observations, True))
        successors: dict[str, float] = {agent: next(self.world.observations) for agent in self.observations}
        rewards = {agent: successor / 4 for agent, successor in successors.items()}
        if "appears" in self.agents and number in (1, 3):
            successors["appears"] = next(self.world.observations)
        returned_rewards = rewards | {AGENTS[0]: math.nan} if fault is Fault.NAN_REWARD else rewards
        returned = (
            _arrays(successors, has_nan=fault is Fault.NAN_OBSERVATION),
            returned_rewards,
            terminated,
            truncated,
        )
        # A terminal observation may be NaN.
        if fault is Fault.NAN_REWARD or (fault is not None and not terminated[AGENTS[0]]):
            self._penalise()
            self.cut_off()
            return returned

        self.length += 1
        self._unfinished = {}
        for agent, observation in self.observations.items():
            successor = None if terminated[agent] else successors[agent]
            step = Step(
                observation, int(actions[agent]), rewards[agent], successor, terminated[agent], truncated[agent]
            )
            self._steps_of(agent).append(step)
            if not (step.terminated or step.truncated):
                self._unfinished[agent] = step
            elif (agent, number) != ("returns", 1):
                del successors[agent]
        for agent in successors.keys() | rewards.keys():
            self._returns[agent] = self._returns.get(agent, 0.0) + rewards.get(agent, 0.0)
        self.observations = successors
        if is_last:
            self._end(self.return_, crashed=False)
        return returned

    def close(self) -> None:
        self.is_open = False
        if not (self.is_lost or self.actor.is_stopping):
            self.world.violations.append(f"environment {self.environment} was closed although it works")

    def cut_off(self) -> None:
        """Records that the instance is lost, with its running episode."""
        self.is_lost = True
        if self.actor.is_stopping:
            return
        for step in self._unfinished.values():
            step.truncated = True
        if self.length:
            self._end(self.return_, crashed=True)

    def _penalise(self) -> None:
        if (penalty := self.world.penalty) is not None:
            for agent, observation in self.observations.items():
                self._steps_of(agent).append(Step(observation, int(observation) % ACTIONS, -penalty, None, True, False))
            return_ = self.return_ - penalty
            self.length += 1
            self._end(return_, crashed=True)

    def _end(self, return_: float, crashed: bool) -> None:
        self.world.results[self.environment].append(Result(return_, self.length, crashed))
        self.length = 0
        self.observations = {}
        self._episodes += 1
        self._unfinished = {}

    def _steps_of(self, agent: str) -> list[Step]:
        return self.world.steps[self.environment * len(self.agents) + self.agents.index(agent)]


def _arrays(observations: dict[str, float], has_nan: bool) -> dict[str, NDArray[np.float32]]:
    if has_nan:
        observations = observations | {AGENTS[0]: math.nan}
    return {agent: np.array([value], np.float32) for agent, value in observations.items()}


class Single(gymnasium.Env[Any, Any]):
    observation_space = OBSERVATION_SPACE
    action_space = ACTION_SPACE

    def __init__(self, zpala_instance: Instance) -> None:
        self._game = Game(zpala_instance.index)
        self._game.open()

    def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
        return self._game.reset(self._game.enter_reset(seed))[AGENTS[0]], {}

    def step(self, action: Any) -> Any:
        returned = self._game.step({AGENTS[0]: action}, self._game.enter(EnvCallKind.STEP))
        return *(values[AGENTS[0]] for values in returned), {}

    def close(self) -> None:
        self._game.close()
        self._game.enter(EnvCallKind.CLOSE)


class Team(ParallelEnv):  # type: ignore[misc]
    def __init__(self, zpala_instance: Instance) -> None:
        self.possible_agents = list(AGENTS)
        self._game = Game(zpala_instance.index, AGENTS)
        self._game.open()

    def observation_space(self, agent: str) -> gymnasium.Space[Any]:
        return OBSERVATION_SPACE

    def action_space(self, agent: str) -> gymnasium.Space[Any]:
        return ACTION_SPACE

    def reset(self, seed: int | None = None, options: Any = None) -> Any:
        observations = self._game.reset(self._game.enter_reset(seed))
        self.agents = list(observations)
        return observations, {}

    def step(self, actions: dict[str, Any]) -> Any:
        returned = self._game.step(actions, self._game.enter(EnvCallKind.STEP))
        if not self._game.is_lost:
            self.agents = list(self._game.observations)
        return *returned, {}

    def close(self) -> None:
        self._game.close()
        self._game.enter(EnvCallKind.CLOSE)


class Vector(VectorEnv[Any, Any, Any]):
    """A vector environment. It raises before any game moves, because nobody could see half a step."""

    single_observation_space = OBSERVATION_SPACE
    single_action_space = ACTION_SPACE

    def __init__(self, num_envs: int, mode: str, zpala_instance: Instance) -> None:
        self.num_envs = num_envs
        self.metadata = {"autoreset_mode": AutoresetMode[mode]}
        self._is_same_step = mode == "SAME_STEP"
        self._games: list[Game] = []
        for index in range(num_envs):
            Game(zpala_instance.index + index, siblings=self._games)
        for game in self._games:
            game.open()

    def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
        faults = [game.enter_reset(seed) for game in self._games]
        observations = [game.reset(fault)[AGENTS[0]] for game, fault in zip(self._games, faults, strict=True)]
        self._share_loss()
        return np.stack(observations), {}

    def step(self, actions: Any) -> Any:
        games = self._games
        stepping = {game: game.enter(EnvCallKind.STEP) for game in games if game.observations}
        resetting = {
            game: game.enter(EnvCallKind.RESET)
            for game in games
            if game not in stepping or (self._is_same_step and game.is_last_step)
        }
        rows = []
        final_observations = []
        for game, action in zip(games, actions, strict=True):
            row: list[Any] = [None, 0.0, False, False]
            if game in stepping:
                row = [values[AGENTS[0]] for values in game.step({AGENTS[0]: action}, stepping[game])]
            final_observations.append(row[0])
            if game in resetting:
                row[0] = game.reset(resetting[game])[AGENTS[0]]
            rows.append(row)
        self._share_loss()
        return *(np.array(values) for values in zip(*rows, strict=True)), {"final_obs": final_observations}

    def close(self, **kwargs: Any) -> None:
        for game in self._games:
            game.close()
        self._games[0].enter(EnvCallKind.CLOSE)

    def _share_loss(self) -> None:
        if any(game.is_lost for game in self._games):
            for game in self._games:
                game.cut_off()
