"""Runs the reconciler against simulated machines, and checks its guarantees.

    python -m tests.cluster.simulation --seeds 2000

Connections are lost, nodes are killed or hang, machines restart, the launcher is killed, and a second launcher or
``zpala stop`` runs beside it. Actions take time, may have their effect and still fail, and statuses arrive late.
Files are fetched by the real ``copy``.
"""

import argparse
import math
import random
import signal
import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import ModuleType
from typing import Any

import xxhash

from zpala.cluster import reconciler
from zpala.cluster.remote.file_sync import CHUNK_BYTES, FileChanged, FileInfo, LocalFolder, Range, copy
from zpala.errors import ConfigError, Error, NetworkError

FAULTS_UNTIL_S = 240.0
END_S = 20_000.0  # Every command must have ended by then.
STOP_S = 25.0
OUTAGES_S = (2, 2, 20, 20, 200, 200, 3000, math.inf)
START_TIMEOUT_S = 60.0  # After this time, a node without peers trains alone.
FAULTS = (
    "lost connection",
    "killed node",
    "hanging node",
    "restarted machine",
    "killed launcher",
    "second launcher",
    "stop",
    "Ctrl-C",
)


class Violation(AssertionError):
    """A guarantee of the reconciler doesn't hold."""


def require(condition: object, guarantee: str) -> None:
    if not condition:
        raise Violation(guarantee)


@dataclass
class Process:
    owner: Launcher
    ready_at: float
    held: bool = True  # It ends with the connection of its owner.
    joins_at: float = 0.0
    joined: bool = False
    ends_at: float | None = None
    exit_code: int = 0
    hangs: bool = False  # It needs minutes to end after a signal.


@dataclass
class Machine:
    """What the helper and the node leave on one machine. The version of its model grows with training."""

    is_broken: bool  # Its checks fail.
    down_until: float = 0.0
    process: Process | None = None
    generation: int | None = None
    exit_code: int | None = None
    version: int = 0
    locked_until: float = 0.0  # The process of a lost connection holds the lock until the helper notices the loss.

    def end(self, exit_code: int | None) -> None:
        self.process = None
        self.exit_code = exit_code


def model(version: int) -> bytes:
    """Returns the content of a model. Some need two messages."""
    return f"{version:08d}".encode() * (CHUNK_BYTES // 8 + 1 if version % 16 == 15 else 1)


class Source(LocalFolder):
    """The files of ``machine``. The connection may end before any message, and the node may replace its model."""

    def __init__(self, world: World, machine: Machine) -> None:
        self._world = world
        self._machine = machine

    def read(self, ranges: Sequence[Range]) -> list[bytes]:
        world = self._world
        if world.now < FAULTS_UNTIL_S and world.random.random() < 0.1:
            world.counts["copy cut off"] += 1
            raise NetworkError("lost")
        if self._machine.process and self._machine.process.joined and world.random.random() < 0.1:
            self._machine.version += 16
        return [model(self._machine.version)[offset : offset + size] for _, offset, size in ranges]


@dataclass
class Worker:
    """The thread of one node in ``NodeActionExecutor``."""

    free_at: float = 0.0
    action: Any = None
    report: tuple[Any, Error | None, Any] | None = None
    failure: Error | None = None
    listens: bool = False


class Launcher:
    """One command: ``zpala launch --peers``, or ``zpala stop``."""

    def __init__(self, world: World, goal: Any) -> None:
        self.world = world
        self.rules = rules = world.rules
        self.generation = world.generation
        self.workers = [Worker() for _ in world.machines]
        self.desired = rules.DesiredState(
            goal, world.now, STOP_S, kills=goal is not rules.Goal.STOP, wait_for=world.wait_for
        )
        self.restarts: list[list[float]] = [[] for _ in world.machines]
        self.saw_the_end_at: float | None = None
        observed_statuses = [self.try_observe(rank) for rank in range(len(world.machines))]
        self.begun = goal is rules.Goal.STOP or rules.must_attach(observed_statuses, may_fetch=bool(world.unfetched))
        if not self.begun:
            require(
                all(observed_status.stage is not rules.ProcessStage.TRAINING for observed_status in observed_statuses),
                "a running run is not started anew",
            )
            self.generation += 1
            observed_statuses = [rules.renewed(observed_status) for observed_status in observed_statuses]
        self.nodes = [
            rules.track_node(rank, seen, world.now, used=rank in world.unfetched)
            for rank, seen in enumerate(observed_statuses)
        ]

    def try_observe(self, rank: int) -> Any:
        rules, world = self.rules, self.world
        machine, worker = world.machines[rank], self.workers[rank]
        if world.now < machine.down_until:
            worker.listens = False
            return rules.ObservedNodeStatus(problem=NetworkError("lost"))
        process = machine.process
        if process and not process.held:
            stage = rules.ProcessStage.TRAINING
        elif machine.generation == self.generation:
            stage = rules.ProcessStage.ENDED
        elif process and process.held and process.owner is self:
            stage = rules.ProcessStage.READY if world.now >= process.ready_at else rules.ProcessStage.CHECKING
        else:
            stage = (
                rules.ProcessStage.OUTDATED if process or world.now < machine.locked_until else rules.ProcessStage.IDLE
            )
        exit_code = machine.exit_code if stage is rules.ProcessStage.ENDED else None
        fetched = world.copies[rank] == machine.version
        return rules.ObservedNodeStatus(stage, exit_code, worker.failure, fetched=fetched, listens=worker.listens)

    def perform(self, action: Any) -> None:
        rules, world = self.rules, self.world
        machine, worker = world.machines[action.rank], self.workers[action.rank]
        process = machine.process
        if world.now < machine.down_until:
            raise NetworkError("lost")
        if isinstance(action, rules.StartNode):
            if process or world.now < machine.locked_until:
                require(world.had_two_launchers, "never two copies of a node")
                raise ConfigError("its process is still running")  # The lock of the node's folder refuses it.
            worker.failure = None
            worker.listens = True
            machine.generation = None
            machine.process = Process(self, world.now + world.random.uniform(1, 20))
        elif isinstance(action, rules.AllowTraining) and process and process.held and process.owner is self:
            require(
                world.generation >= self.generation and action.rank in world.unfetched,
                "a later command finds every node",
            )
            process.held = worker.listens = False
            process.joins_at = world.now + world.random.uniform(1, 30)
            machine.generation = self.generation
        elif isinstance(action, rules.SignalNode) and process:
            if action.number == signal.SIGKILL:
                machine.end(128 + signal.SIGKILL)
            elif process.ends_at is None:
                process.ends_at = world.now + (500 if process.hangs else world.random.uniform(0, 10))
                process.exit_code = 75
        elif isinstance(action, rules.FetchFiles):
            world.fetch(action.rank)
        if world.now < FAULTS_UNTIL_S and world.random.random() < 0.02:  # The answer is lost.
            machine.down_until = world.now + world.random.choice((0, *OUTAGES_S))
            self.disconnect(action.rank)
            raise NetworkError("lost")

    def disconnect(self, rank: int) -> None:
        machine = self.world.machines[rank]
        self.workers[rank].listens = False
        if machine.process and machine.process.held and machine.process.owner is self:
            machine.end(None)
            machine.locked_until = self.world.now + self.world.random.choice((0, 30))

    def step(self) -> bool:
        """Collects the reports and performs the reconciler's actions. Returns whether the command goes on."""
        rules, world = self.rules, self.world
        for rank, worker in enumerate(self.workers):
            if world.now >= worker.free_at:
                self.work(rank, worker)
            node = self.nodes[rank]
            is_overdue = (
                node.signal == signal.SIGTERM
                and world.now > max(node.signalled_at, FAULTS_UNTIL_S, world.machines[rank].down_until) + 2 * STOP_S
            )
            require(
                not (is_overdue and node.last.is_alive and self.desired.kills and node.tries < rules.TRIES_MAX),
                "a node that doesn't end is killed",
            )
        observed = rules.ObservedState(world.now, tuple(self.nodes), self.begun)
        if rules.is_finished(observed) and self.saw_the_end_at is None:
            self.saw_the_end_at = world.now
        for action in rules.reconcile(self.desired, observed):
            if action is rules.LauncherAction.FINISH:
                self.finish(observed)
                return False
            if action is rules.LauncherAction.BEGIN:
                self.begin()
            else:
                self.submit(action)
        return True

    def work(self, rank: int, worker: Worker) -> None:
        rules, world = self.rules, self.world
        if worker.report is not None:
            action, error, observed_status = worker.report
            node = rules.after_action(self.nodes[rank], action, error, world.now) if action else self.nodes[rank]
            self.nodes[rank] = rules.after_status(node, observed_status, world.now)
            process = world.machines[rank].process
            if process and process.joined and observed_status.stage is rules.ProcessStage.TRAINING:
                self.nodes[rank] = rules.after_row(self.nodes[rank], frozenset(), world.now, int(world.now))
            worker.report = None
            return
        action, worker.action, error = worker.action, None, None
        try:
            if action is not None:
                self.perform(action)
        except Error as raised:
            error = raised
        worker.report = (action, error, self.try_observe(rank))
        worker.free_at = world.now + world.random.choice((0, 0, 0, 3))

    def submit(self, action: Any) -> None:
        rules, world = self.rules, self.world
        node = self.nodes[action.rank]
        require(not node.busy, "one action at a time for each node")
        if isinstance(action, rules.StartNode | rules.AllowTraining):
            require(self.saw_the_end_at is None or not action_trains(action, node), "no node is started after the end")
            require(self.desired.goal not in (rules.Goal.STOP, rules.Goal.KILL), "no node is started during a stop")
        if isinstance(action, rules.StartNode):
            starts = self.restarts[action.rank]
            # Only a start that lasts for ten minutes can reset the count.
            recent = sum(world.now - at < 600 for at in starts)
            require(recent <= 3, "restarts have a limit")
            require(not recent or world.now - starts[-1] >= 5 ** (recent - 1), "restarts have growing pauses")
            starts.append(world.now)
            world.counts["restart"] += len(starts) > 1
        if isinstance(action, rules.AllowTraining):
            require(self.begun, "no node trains before all have passed their checks")
            world.unfetched.add(action.rank)
        if (
            isinstance(action, rules.SignalNode)
            and action.number == signal.SIGKILL
            and self.desired.goal is not rules.Goal.KILL
        ):
            require(node.signal and world.now - node.signalled_at >= STOP_S, "a node gets its time for a checkpoint")
        if isinstance(action, rules.SignalNode) and not self.begun:
            process = world.machines[action.rank].process
            require(
                world.had_two_launchers or not process or process.held,
                "a launch that has not begun stops no node that trains",
            )
        if isinstance(action, rules.SignalNode) and action.dismisses:
            process = world.machines[action.rank].process
            is_member = process and process.joined and process.joins_at < world.now - 10 and not world.had_two_launchers
            require(not (is_member and node.rows), "a node that has trained is left to finish")
        self.nodes[action.rank] = rules.submitted(node, action)
        self.workers[action.rank].action = action

    def begin(self) -> None:
        world = self.world
        ready = [
            node for node in self.nodes if node.last.stage is self.rules.ProcessStage.READY and not node.last.problem
        ]
        require(
            len(ready) >= world.wait_for and all(node.probed for node in ready),
            "a run begins with enough connected machines",
        )
        require(
            not any(worker.failure for worker, node in zip(self.workers, self.nodes, strict=True) if node.failures),
            "a failed check ends the start",
        )
        self.begun = True
        world.generation = self.generation
        world.progress = min(world.progress, world.budget - 20)

    def finish(self, observed: Any) -> None:
        rules, world = self.rules, self.world
        for rank in range(len(self.nodes)):
            self.disconnect(rank)
        if not self.begun:
            return
        is_quiet = self.desired.since > FAULTS_UNTIL_S and not world.had_two_launchers
        for node, machine in zip(observed.nodes, world.machines, strict=True):
            is_training = machine.process is not None and not machine.process.held
            if rules.is_fetched(node) and not world.had_two_launchers:
                require(
                    not is_training and world.copies[node.rank] == machine.version,
                    "a node that counts as fetched is fetched",
                )
                world.unfetched.discard(node.rank)
            if (
                is_quiet
                and world.now > machine.down_until
                and (self.desired.goal is not rules.Goal.DETACH or rules.is_finished(observed))
            ):
                require(
                    not is_training and rules.is_fetched(node), "without faults, no node is left running or unfetched"
                )
        if self.desired.goal is rules.Goal.DETACH and is_quiet and not rules.is_finished(observed):
            require(any(machine.process for machine in world.machines), "a detached run trains")
        if self.desired.goal is rules.Goal.RUN:
            status = rules.exit_status(observed)
            require(status or world.has_finished, "status 0 means that the run has finished")
            world.counts[f"exit status {status}"] += 1


def action_trains(action: Any, node: Any) -> bool:
    """Returns False for the release of a first process, which may still meet the nodes that finish."""
    return type(action).__name__ == "StartNode" or bool(node.late)


@dataclass
class World:
    """The machines, the run directory and the commands of one seed."""

    rules: Any
    random: random.Random
    folder: Path
    counts: Counter[str]
    now: float = 0.0
    generation: int = 0
    progress: float = 0.0
    has_finished: bool = False
    had_two_launchers: bool = False
    unfetched: set[int] = field(default_factory=set)
    launchers: list[Launcher] = field(default_factory=list)

    def __post_init__(self) -> None:
        size = self.random.randint(1, 5)
        self.machines = [Machine(is_broken=self.random.random() < 0.02) for _ in range(size)]
        self.copies = [0] * size
        self.wait_for = self.random.choice((1, size))
        self.budget = size * self.random.uniform(20, 300)
        self.faults = self.random.sample(FAULTS, self.random.randint(1, len(FAULTS)))
        if self.random.random() < 0.2:
            self.machines[-1].down_until = self.random.choice((100, END_S * 2))

    def fetch(self, rank: int) -> None:
        machine = self.machines[rank]
        content = model(machine.version)
        file = self.folder / f"model-{rank}"
        try:
            with suppress(FileChanged):
                copy(
                    Source(self, machine),
                    LocalFolder(self.folder),
                    {file.name: FileInfo(len(content), xxhash.xxh3_128_hexdigest(content))},
                )
        finally:
            if file.exists():
                fetched = file.read_bytes()
                self.copies[rank] = int(fetched[:8])
                require(fetched == model(self.copies[rank]), "never a fetched file that is incomplete")

    def advance(self, seconds: float) -> None:
        """Lets the nodes check their machines, train and end."""
        self.now += seconds
        for rank, machine in enumerate(self.machines):
            process = machine.process
            if process is None:
                continue
            if process.ends_at is not None:
                if self.now >= process.ends_at:
                    machine.version += process.joined
                    machine.end(process.exit_code)
            elif process.held:
                if machine.is_broken and self.now >= process.ready_at - 1:
                    process.owner.workers[rank].failure = ConfigError("no such module")
                    machine.end(2)
            elif self.now >= process.joins_at:
                self.train(machine, process, seconds)

    def train(self, machine: Machine, process: Process, seconds: float) -> None:
        if self.progress < self.budget:
            process.joined = True
            self.progress += seconds
            machine.version += self.random.random() < 0.05
        elif process.joined or self.now > process.joins_at + START_TIMEOUT_S:
            seen_at = process.owner.saw_the_end_at
            could_act = (
                process.owner in self.launchers
                and seen_at is not None
                and self.now > max(seen_at, machine.down_until) + 40
            )
            require(
                process.joined or not could_act or self.now < FAULTS_UNTIL_S + 40, "no node spends the budget again"
            )
            self.has_finished = True
            process.ends_at = self.now + self.random.uniform(0, 40)

    def disturb(self) -> None:
        rules = self.rules
        fault = self.random.choice(self.faults)
        rank = self.random.randrange(len(self.machines))
        machine = self.machines[rank]
        if fault in ("lost connection", "restarted machine"):
            machine.down_until = max(machine.down_until, self.now + self.random.choice(OUTAGES_S))
            for launcher in self.launchers:
                launcher.disconnect(rank)
            if fault == "restarted machine" and machine.process:
                machine.end(None)
        elif fault == "killed node" and machine.process and not machine.process.held:
            machine.end(128 + signal.SIGKILL)
        elif fault == "hanging node" and machine.process:
            machine.process.hangs = True
        elif fault == "killed launcher" and self.launchers:
            launcher = self.launchers.pop()
            for other in range(len(self.machines)):
                launcher.disconnect(other)
        elif fault == "Ctrl-C" and self.launchers and self.launchers[0].desired.kills:
            desired = self.launchers[0].desired
            goal = rules.Goal.KILL if desired.goal in (rules.Goal.STOP, rules.Goal.KILL) else rules.Goal.STOP
            self.launchers[0].desired = replace(desired, goal=goal, since=self.now)
        elif fault in ("second launcher", "stop") and len(self.launchers) == 1 and self.generation:
            self.had_two_launchers = True
            self.launchers.append(Launcher(self, rules.Goal.STOP if fault == "stop" else rules.Goal.RUN))
        else:
            return
        self.counts[fault] += 1

    def run(self) -> None:
        """Launches until the faults are over. Then a last launch must finish the run, if its machines work."""
        goals = self.rules.Goal
        while self.now < FAULTS_UNTIL_S:
            if not self.launchers and (self.unfetched or not self.has_finished) and self.random.random() < 0.1:
                self.launchers.append(Launcher(self, self.random.choice((goals.RUN, goals.RUN, goals.DETACH))))
            if self.random.random() < 0.04:
                self.disturb()
            self.tick(1.0)
        self.run_to_the_end()
        self.had_two_launchers = False
        self.advance(3000.0)
        works = not any(machine.is_broken or machine.down_until > self.now for machine in self.machines)
        # A launch that finds some nodes stopping ends with them, so the user repeats it.
        for goal in (self.random.choice((goals.RUN, goals.DETACH)), goals.RUN, goals.RUN):
            if self.unfetched or not self.has_finished:
                self.launchers.append(Launcher(self, goal))
                self.run_to_the_end()
        require(
            not works or (self.has_finished and not self.unfetched),
            "after the faults, the same command finishes the run",
        )

    def run_to_the_end(self) -> None:
        began = self.now
        while self.launchers:
            require(self.now < began + END_S, "every command ends")
            is_idle = self.now > began + 600 and not any(machine.process for machine in self.machines)
            self.tick(20.0 if is_idle else 1.0)

    def tick(self, seconds: float) -> None:
        self.advance(seconds)
        self.launchers = [launcher for launcher in self.launchers if launcher.step()]


def simulate(seed: int, rules: ModuleType = reconciler) -> Counter[str]:
    """Runs one seed with the reconciler ``rules``, and returns how often each event happened. Raises ``Violation``."""
    counts: Counter[str] = Counter()
    with tempfile.TemporaryDirectory() as folder:
        try:
            World(rules, random.Random(seed), Path(folder), counts).run()
        except Violation as violation:
            violation.add_note(f"seed {seed}")
            raise
    return counts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0, help="first seed")
    parser.add_argument("--seeds", type=int, default=2000)
    options = parser.parse_args()
    counts: Counter[str] = sum(map(simulate, range(options.seed, options.seed + options.seeds)), Counter())
    print(f"{options.seeds} seeds without a violation: {dict(sorted(counts.items()))}")


if __name__ == "__main__":
    main()
